// Package grpclimit limits the calls of a gRPC server with the distributed rate limiter. It is a
// separate module, so that programs without gRPC do not depend on it.
//
// Create an [Interceptor], and install its Unary and Stream methods. This server limits each IP
// address under the policy "per-address":
//
//	func serverLimitedByAddress(limiter *ratelimit.Client) *grpc.Server {
//		checks := func(ctx context.Context, _ string, _ any) []ratelimit.Check {
//			address := grpclimit.PeerIP(ctx)
//			return []ratelimit.Check{ratelimit.NewCheck("per-address", address)}
//		}
//		limit := grpclimit.Interceptor{Client: limiter, Checks: checks}
//		return grpc.NewServer(
//			grpc.ChainUnaryInterceptor(limit.Unary),
//			grpc.ChainStreamInterceptor(limit.Stream),
//		)
//	}
//
// [PeerIP] and [ForwardedIP] return the caller's address for use as a key. [DenialError] builds the
// status with which a denied call fails.
package grpclimit

import (
	"context"
	"errors"
	"net/http"
	"sync"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"distributed-rate-limiter/ratelimit"
)

// An Interceptor limits the calls of a gRPC server. Set Client and Checks, and then install
// [Interceptor.Unary] and [Interceptor.Stream].
//
// A denied call fails with the code ResourceExhausted. A handler can read the decision with
// [ratelimit.DecisionFromContext], and refund the call or keep its permit with
// [ratelimit.AdmissionFromContext].
//
// The RateLimit and RateLimit-Policy headers are sent as header metadata. If a call fails before its
// first response, they are sent as trailer metadata instead, because a caller's retry policy does
// not apply to a call that has received a header.
//
// If a handler returns the denial of its own reservation or wait, even a wrapped one, the call fails
// with [DenialError]. If it returns an error of which [ratelimit.IsTemporary] is true, the code is
// Unavailable. The hooks are not called for these, and an error with a gRPC status is left as it is.
//
// If a key has a concurrency limit, the call holds one permit until its handler returns or panics,
// even if the caller cancels the call earlier.
type Interceptor struct {
	// Client decides the calls. It is required, and is normally a *ratelimit.Client.
	Client ratelimit.Limiter

	// Checks returns the checks for a call, and is required. Either all of the
	// checks are counted, or none is. If it returns no checks, the call is not
	// limited.
	//
	// fullMethod has the form "/package.Service/Method". request is the request
	// message of a unary call, and nil for a stream.
	Checks func(ctx context.Context, fullMethod string, request any) []ratelimit.Check

	// Headers chooses the rate limit metadata. The default is ratelimit.HeadersIETF.
	Headers ratelimit.HeaderStyle

	// OmitHeaders turns off the rate limit metadata, as ratelimit.HeadersNone does.
	OmitHeaders bool

	// OnDenied returns the error with which a denied call fails. If it returns nil,
	// the call fails with the result of DenialError. To let the call pass, return
	// Proceed.
	OnDenied func(context.Context, ratelimit.Denial) error

	// OnError returns the error with which a call fails if it could not be checked.
	// It receives the error that Client returned. If it returns nil, the code is
	// Unavailable if ratelimit.IsTemporary is true of the error, InvalidArgument if
	// ratelimit.IsCallerError is, and Internal otherwise. To let the call pass,
	// return Proceed.
	//
	// If the call's context has ended, the call fails without OnError being called.
	// A caller therefore cannot get past a hook that allows calls by setting a short
	// deadline.
	OnError func(context.Context, error) error
}

// Proceed is what a hook of an [Interceptor] returns to let a rejected call reach its handler.
var Proceed = errors.New("let the call proceed")

// Unary checks a unary call, and runs its handler if the call is allowed. It is a
// [grpc.UnaryServerInterceptor], so pass it to [grpc.ChainUnaryInterceptor].
func (i Interceptor) Unary(ctx context.Context, request any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	var response any
	err := i.limit(ctx, info.FullMethod, request, func(ctx context.Context, _ *pendingMetadata) (err error) {
		response, err = handler(ctx, request)
		return err
	})
	return response, err
}

// Stream checks a stream once, when it starts, and runs its handler if the stream is allowed. It
// does not count the stream's messages. It is a [grpc.StreamServerInterceptor], so pass it to
// [grpc.ChainStreamInterceptor].
func (i Interceptor) Stream(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	return i.limit(stream.Context(), info.FullMethod, nil, func(ctx context.Context, pending *pendingMetadata) error {
		return handler(server, limitedStream{stream, ctx, pending})
	})
}

type limitedStream struct {
	grpc.ServerStream
	ctx     context.Context
	pending *pendingMetadata
}

func (s limitedStream) Context() context.Context { return s.ctx }

func (s limitedStream) SendHeader(md metadata.MD) error {
	s.pending.addToHeader()
	return s.ServerStream.SendHeader(md)
}

func (s limitedStream) SendMsg(message any) error {
	s.pending.addToHeader()
	return s.ServerStream.SendMsg(message)
}

// pendingMetadata is held back until it is clear whether the call has a response. A caller retries
// only a failure that consists of a trailer alone (gRFC A6). The first of its methods to run decides.
type pendingMetadata struct {
	ctx   context.Context
	md    metadata.MD
	added sync.Once
}

func (p *pendingMetadata) addToHeader() {
	p.added.Do(func() {
		if grpc.SetHeader(p.ctx, p.md) != nil { // the handler has sent the header already
			_ = grpc.SetTrailer(p.ctx, p.md)
		}
	})
}

func (p *pendingMetadata) addToTrailer() {
	p.added.Do(func() { _ = grpc.SetTrailer(p.ctx, p.md) })
}

// limit runs handler if the call may proceed, and holds the call's permits meanwhile.
func (i Interceptor) limit(ctx context.Context, method string, request any, handler func(context.Context, *pendingMetadata) error) error {
	pending := &pendingMetadata{ctx: ctx}
	defer pending.addToTrailer()
	checks := i.Checks(ctx, method, request)
	if len(checks) == 0 {
		ctx = ratelimit.ContextWithAdmission(ctx, ratelimit.Admission{})
		return i.handlerStatus(ctx, handler(ctx, pending))
	}
	admission, err := i.Client.Admit(ctx, checks...)
	defer admission.Release()
	if err == nil {
		pending.md = i.metadataOf(admission.AtomicDecision)
	}
	if refusal := i.refusal(ctx, checks, admission.AtomicDecision, err); refusal != nil {
		return refusal
	}
	if err == nil {
		ctx = ratelimit.ContextWithDecision(ctx, admission.AtomicDecision)
	}
	ctx = ratelimit.ContextWithAdmission(ctx, admission)
	if err := handler(ctx, pending); err != nil {
		return i.handlerStatus(ctx, err)
	}
	pending.addToHeader()
	return nil
}

// handlerStatus gives a status to a denial or an outage that a handler has returned.
func (i Interceptor) handlerStatus(ctx context.Context, err error) error {
	if _, hasStatus := status.FromError(err); hasStatus {
		return err
	}
	failure, ok := errors.AsType[*ratelimit.Error](err)
	switch {
	case ok && errors.Is(failure, ratelimit.ErrRateLimitExceeded):
		_ = grpc.SetTrailer(ctx, i.metadataOf(failure.Result))
		return DenialError(ratelimit.NewDenial(nil, failure.Result))
	case ratelimit.IsTemporary(err):
		return errorStatus(err)
	default:
		return err
	}
}

// refusal returns the call's error for the limiter's answer, or nil to proceed.
func (i Interceptor) refusal(ctx context.Context, checks []ratelimit.Check, result ratelimit.AtomicDecision, err error) error {
	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	switch {
	case err != nil:
		return askHook(ctx, err, i.OnError, errorStatus)
	case !result.Allowed:
		return askHook(ctx, ratelimit.NewDenial(checks, result), i.OnDenied, DenialError)
	default:
		return nil
	}
}

// askHook returns the error of a rejected call, or nil if hook lets it proceed.
func askHook[Cause any](ctx context.Context, cause Cause, hook func(context.Context, Cause) error, defaultError func(Cause) error) error {
	var chosen error
	if hook != nil {
		chosen = hook(ctx, cause)
	}
	switch {
	case chosen == nil:
		return defaultError(cause)
	case errors.Is(chosen, Proceed):
		return nil
	default:
		return chosen
	}
}

func (i Interceptor) metadataOf(result ratelimit.AtomicDecision) metadata.MD {
	style := i.Headers
	if i.OmitHeaders {
		style = ratelimit.HeadersNone
	}
	header := http.Header{}
	style.Set(header, result)
	md := metadata.MD{}
	for name, values := range header {
		md.Set(name, values...)
	}
	return md
}

// DenialError returns the default error for a denied call. It is a gRPC status with the text of
// [ratelimit.Denial.Message], and with a RetryInfo detail that says when to retry. The code is
// ResourceExhausted, or Unavailable if the call was denied because of an outage.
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
		return status.Error(codes.InvalidArgument, "the rate limit key or cost is missing or invalid; "+
			"send the API key or other identifier that this service expects, or a smaller request")
	default:
		return status.Error(codes.Internal, "rate limit check failed")
	}
}

// PeerIP returns the IP address from which the call's connection comes, for use as a key. It
// returns an empty string if ctx does not belong to a gRPC call, or on a Unix socket (see
// [ratelimit.RemoteIP]). Behind a proxy or a load balancer, the address is the proxy's, so use
// [ForwardedIP] instead.
func PeerIP(ctx context.Context) string {
	return ratelimit.RemoteIP(&http.Request{RemoteAddr: peerAddress(ctx)})
}

func peerAddress(ctx context.Context) string {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return ""
	}
	return p.Addr.String()
}

// ForwardedIP returns the caller's IP address from the call's x-forwarded-for metadata, for use as
// a key. Set proxies to the number of your own proxies that append to that header. It follows the
// same rules as [ratelimit.ForwardedIP].
func ForwardedIP(ctx context.Context, proxies int) string {
	header := http.Header{"X-Forwarded-For": metadata.ValueFromIncomingContext(ctx, "x-forwarded-for")}
	return ratelimit.ForwardedIP(&http.Request{RemoteAddr: peerAddress(ctx), Header: header}, proxies)
}
