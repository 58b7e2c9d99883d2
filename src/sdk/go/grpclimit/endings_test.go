package grpclimit_test

import (
	"context"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/grpclimit"
)

var styles = []grpc.StreamDesc{
	{StreamName: "Unary"},
	{StreamName: "ServerStream", ServerStreams: true},
	{StreamName: "ClientStream", ClientStreams: true},
	{StreamName: "Bidirectional", ServerStreams: true, ClientStreams: true},
}

// A job is one call, to a server of its own.
type job struct {
	server *grpc.Server
	conn   *grpc.ClientConn
	stream grpc.ClientStream
	cancel context.CancelFunc
	ended  chan struct{} // closed when the interceptor has returned
}

// recovering does what a recovery interceptor in front of the limit would do.
func (j *job) recovering(err *error) {
	if recover() != nil {
		*err = status.Error(codes.Internal, "the handler panicked")
	}
	close(j.ended)
}

func (j *job) serve(limit grpclimit.Interceptor, style grpc.StreamDesc, work func(context.Context) error) {
	service := grpc.ServiceDesc{ServiceName: "Jobs"}
	if style.ServerStreams || style.ClientStreams {
		style.Handler = func(_ any, stream grpc.ServerStream) error {
			stream.SendMsg(&emptypb.Empty{})
			return work(stream.Context())
		}
		service.Streams = []grpc.StreamDesc{style}
	} else {
		handler := func(ctx context.Context, _ any) (any, error) { return &emptypb.Empty{}, work(ctx) }
		method := func(_ any, ctx context.Context, _ func(any) error, intercept grpc.UnaryServerInterceptor) (_ any, err error) {
			defer j.recovering(&err)
			return intercept(ctx, nil, &grpc.UnaryServerInfo{}, handler)
		}
		service.Methods = []grpc.MethodDesc{{MethodName: style.StreamName, Handler: method}}
	}

	recovery := func(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) (err error) {
		defer j.recovering(&err)
		return next(server, stream)
	}
	j.server = grpc.NewServer(grpc.ChainUnaryInterceptor(limit.Unary), grpc.ChainStreamInterceptor(recovery, limit.Stream))
	j.server.RegisterService(&service, nil)
}

// startJob uses the test's name as the key.
func startJob(t *testing.T, limit grpclimit.Interceptor, style grpc.StreamDesc, work func(context.Context) error) *job {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	j := &job{ended: make(chan struct{})}
	j.serve(limit, style, work)
	go j.server.Serve(listener)
	t.Cleanup(j.server.Stop)

	j.conn, err = grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { j.conn.Close() })
	ctx := metadata.AppendToOutgoingContext(t.Context(), "user", t.Name())
	ctx, j.cancel = context.WithCancel(ctx)
	j.stream, err = j.conn.NewStream(ctx, &style, "/Jobs/"+style.StreamName)
	if err != nil {
		t.Fatal(err)
	}
	j.stream.SendMsg(&emptypb.Empty{})
	return j
}

func TestPermitIsHeldUntilTheHandlerStopsHoweverTheCallEnds(t *testing.T) {
	succeed := func() error { return nil }
	endings := map[string]struct {
		interrupt func(*job)
		exit      func() error
	}{
		"success":         {exit: succeed},
		"error":           {exit: func() error { return status.Error(codes.NotFound, "") }},
		"panic":           {exit: func() error { panic("the handler fails") }},
		"cancellation":    {exit: succeed, interrupt: func(j *job) { j.cancel() }},
		"lost connection": {exit: succeed, interrupt: func(j *job) { j.conn.Close() }},
		"stopped server":  {exit: succeed, interrupt: func(j *job) { j.server.Stop() }},
	}
	for _, style := range styles {
		for name, ending := range endings {
			t.Run(style.StreamName+"/"+name, func(t *testing.T) {
				t.Parallel()
				endpoints, releases := cluster.CountReleases(t)
				limit := perUser(t, "one-at-a-time", endpoints, ratelimit.Fail)
				running := make(chan context.Context)
				proceed := make(chan struct{})
				j := startJob(t, limit, style, func(ctx context.Context) error {
					running <- ctx
					<-proceed
					return ending.exit()
				})
				select {
				case ctx := <-running:
					if ending.interrupt != nil {
						ending.interrupt(j)
						<-ctx.Done()
					}
				case <-j.ended:
					t.Fatal("the handler did not run")
				}

				during := usedPermits(t, limit, t.Name())
				close(proceed)
				if ending.interrupt != nil {
					<-j.ended
				}
				// A caller who gets the call's status must find the permit free.
				for j.stream.RecvMsg(&emptypb.Empty{}) == nil {
				}
				if after := usedPermits(t, limit, t.Name()); during != 1 || after != 0 {
					t.Errorf("%d permits were held during the call, and %d after it", during, after)
				}
				if releases.Load() != 1 {
					t.Error("no release has returned the permit")
				}
			})
		}
	}
}
