// Package grpclimit provides gRPC server interceptors for the distributed rate limiter.
package grpclimit

import (
	"context"
	"net"
	"net/http"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"distributed-rate-limiter/ratelimit"
)

// An Interceptor limits calls, and sends the RateLimit headers as header metadata.
//
// Under a concurrency limit, a call holds a permit until its handler returns or panics, even if the
// caller cancels it earlier.
type Interceptor struct {
	Client ratelimit.Limiter

	// Checks returns the policies, keys, costs and inline limits of a call, which are counted all or
	// not at all. A call without checks is not limited. request is nil for a stream.
	Checks func(ctx context.Context, fullMethod string, request any) []ratelimit.Check

	// OmitHeaders leaves out RateLimit and RateLimit-Policy. A denial still has Retry-After.
	OmitHeaders bool

	// OnDenied returns the error of a denied call, or nil to let it proceed. The default is
	// [DenialError], which a hook that only logs must return.
	OnDenied func(context.Context, ratelimit.Denial) error

	// OnError returns the error of a call that could not be checked, or nil to let it proceed. The
	// default is Unavailable if [ratelimit.IsTemporary] and InvalidArgument if
	// [ratelimit.IsCallerError]; any other error becomes Internal. It is not called if the call's
	// context has ended, which its sender can bring about.
	OnError func(context.Context, error) error
}

// Unary is a [grpc.UnaryServerInterceptor].
func (i Interceptor) Unary(ctx context.Context, request any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	var response any
	err := i.limit(ctx, info.FullMethod, request, func() (err error) {
		response, err = handler(ctx, request)
		return err
	})
	return response, err
}

// Stream is a [grpc.StreamServerInterceptor]. It counts the start of a stream, not its messages.
func (i Interceptor) Stream(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	return i.limit(stream.Context(), info.FullMethod, nil, func() error { return handler(server, stream) })
}

// limit runs handler if the call may proceed, and holds the call's permits meanwhile.
func (i Interceptor) limit(ctx context.Context, method string, request any, handler func() error) error {
	checks := i.Checks(ctx, method, request)
	if len(checks) == 0 {
		return handler()
	}
	admission, err := i.Client.Admit(ctx, checks...)
	defer admission.Release()
	if refusal := i.refusal(ctx, checks, admission.AtomicDecision, err); refusal != nil {
		return refusal
	}
	return handler()
}

// refusal sets the headers for the limiter's answer, and returns the call's error, or nil to proceed.
func (i Interceptor) refusal(ctx context.Context, checks []ratelimit.Check, result ratelimit.AtomicDecision, err error) error {
	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	if err != nil {
		if i.OnError != nil {
			return i.OnError(ctx, err)
		}
		return errorStatus(err)
	}

	header := http.Header{}
	result.SetHeaders(header)
	if i.OmitHeaders {
		header.Del("RateLimit")
		header.Del("RateLimit-Policy")
	}
	md := metadata.MD{}
	for name, values := range header {
		md.Set(name, values...)
	}
	_ = grpc.SetHeader(ctx, md) // fails only if the headers have been sent already
	switch {
	case result.Allowed:
		return nil
	case i.OnDenied != nil:
		return i.OnDenied(ctx, ratelimit.NewDenial(checks, result))
	default:
		return DenialError(ratelimit.NewDenial(checks, result))
	}
}

// DenialError returns a status with [ratelimit.Denial.Message] and a RetryInfo detail. The code is
// ResourceExhausted, or Unavailable if the result is DeniedByOutage.
func DenialError(denial ratelimit.Denial) error {
	code := codes.ResourceExhausted
	if denial.Result.DeniedByOutage() {
		code = codes.Unavailable
	}
	s := status.New(code, denial.Message())
	retryInfo := &errdetails.RetryInfo{RetryDelay: durationpb.New(denial.Result.RetryAfter)}
	if detailed, err := s.WithDetails(retryInfo); err == nil {
		s = detailed
	}
	return s.Err()
}

func errorStatus(err error) error {
	switch {
	case ratelimit.IsTemporary(err):
		return status.Error(codes.Unavailable, "rate limiter unavailable")
	case ratelimit.IsCallerError(err):
		return status.Error(codes.InvalidArgument, "invalid rate limit key or cost")
	default:
		return status.Error(codes.Internal, "rate limit check failed")
	}
}

// PeerIP returns the address of the call's peer, for use as a key. Behind a proxy, that is the
// proxy's address: use [ForwardedIP].
func PeerIP(ctx context.Context) string {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return ""
	}
	if host, _, err := net.SplitHostPort(p.Addr.String()); err == nil {
		return host
	}
	return p.Addr.String()
}

// ForwardedIP is [ratelimit.ForwardedIP] for the call's x-forwarded-for metadata.
func ForwardedIP(ctx context.Context, proxies int) string {
	header := http.Header{"X-Forwarded-For": metadata.ValueFromIncomingContext(ctx, "x-forwarded-for")}
	return ratelimit.ForwardedIP(&http.Request{RemoteAddr: PeerIP(ctx), Header: header}, proxies)
}
