package grpclimit_test

import (
	"context"
	"log"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/grpclimit"
	"distributed-rate-limiter/ratelimit/internal/testcluster"
)

var cluster *testcluster.Cluster

// down is an endpoint that refuses connections.
var down = []string{"http://127.0.0.1:1"}

func TestMain(m *testing.M) {
	var err error
	if cluster, err = testcluster.Start(); err != nil {
		log.Fatal(err)
	}
	defer cluster.Stop()
	m.Run()
}

// perUser limits by the metadata "user", and by address.
func perUser(t *testing.T, policy string, endpoints []string, fallback ratelimit.Fallback) grpclimit.Interceptor {
	timeout := testcluster.Timeout
	if slices.Equal(endpoints, down) {
		timeout = 10 * time.Millisecond
	}
	client, err := ratelimit.New(endpoints, ratelimit.WithTimeout(timeout), ratelimit.OnUnavailable(fallback))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	return grpclimit.Interceptor{Client: client, Checks: func(ctx context.Context, _ string, _ any) []ratelimit.Check {
		return []ratelimit.Check{
			ratelimit.NewCheck(policy, metadata.ValueFromIncomingContext(ctx, "user")[0]),
			ratelimit.NewCheck("ip", grpclimit.PeerIP(ctx)),
		}
	}}
}

func serve(t *testing.T, limit grpclimit.Interceptor) healthpb.HealthClient {
	return serveService(t, limit, health.NewServer())
}

func serveService(t *testing.T, limit grpclimit.Interceptor, service healthpb.HealthServer, options ...grpc.DialOption) healthpb.HealthClient {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(grpc.ChainUnaryInterceptor(limit.Unary), grpc.ChainStreamInterceptor(limit.Stream))
	healthpb.RegisterHealthServer(server, service)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	options = append(options, grpc.WithTransportCredentials(insecure.NewCredentials()))
	conn, err := grpc.NewClient(listener.Addr().String(), options...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return healthpb.NewHealthClient(conn)
}

// unary returns the header of a call that succeeds, and the trailer of one that fails.
func unary(t *testing.T, app healthpb.HealthClient, user string) (metadata.MD, error) {
	ctx := metadata.AppendToOutgoingContext(t.Context(), "user", user)
	var header, trailer metadata.MD
	if _, err := app.Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Header(&header), grpc.Trailer(&trailer)); err != nil {
		return trailer, err
	}
	return header, nil
}

// stream is like unary, and succeeds with the first message.
func stream(t *testing.T, app healthpb.HealthClient, user string) (metadata.MD, error) {
	watch, err := app.Watch(metadata.AppendToOutgoingContext(t.Context(), "user", user), &healthpb.HealthCheckRequest{})
	if err != nil {
		return nil, err
	}
	if _, err := watch.Recv(); err != nil {
		return watch.Trailer(), err
	}
	return watch.Header()
}

var kinds = map[string]func(*testing.T, healthpb.HealthClient, string) (metadata.MD, error){"unary": unary, "stream": stream}

func TestTwoServersPassExactlyTheLimit(t *testing.T) {
	apps := make([]healthpb.HealthClient, 2)
	for i := range apps {
		apps[i] = serve(t, perUser(t, "five", cluster.Endpoints, ratelimit.Fail))
	}
	for kind, call := range kinds {
		headers, errs := make([]metadata.MD, 30), make([]error, 30)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() { headers[i], errs[i] = call(t, apps[i%2], kind) })
		}
		wg.Wait()

		got := map[codes.Code]int{}
		for i, err := range errs {
			got[status.Code(err)]++
			if want := []string{`"five";q=5;w=3600, "ip";q=1000;w=3600`}; !slices.Equal(headers[i]["ratelimit-policy"], want) {
				t.Errorf("%s: header = %v, want the policies %v", kind, headers[i], want)
			}
			if err == nil {
				continue
			}
			details := status.Convert(err).Details()
			if len(details) != 1 || details[0].(*errdetails.RetryInfo).GetRetryDelay().AsDuration() <= 0 || headers[i]["retry-after"] == nil {
				t.Errorf("%s: %v has no retry time: details %v, header %v", kind, err, details, headers[i])
			}
		}
		if want := (map[codes.Code]int{codes.OK: 5, codes.ResourceExhausted: 25}); !maps.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", kind, got, want)
		}
	}
}

// A fullLimiter has no room for any key.
type fullLimiter struct{}

func (fullLimiter) Admit(context.Context, ...ratelimit.Check) (ratelimit.Admission, error) {
	return ratelimit.Admission{}, &ratelimit.Error{Code: "new-key-refused"}
}

func TestStatusCodes(t *testing.T) {
	custom := perUser(t, "three", cluster.Endpoints, ratelimit.Fail)
	custom.OnDenied = func(context.Context, ratelimit.Denial) error { return status.Error(codes.PermissionDenied, "") }
	custom.OnError = func(context.Context, error) error { return status.Error(codes.Unauthenticated, "") }
	logging, lenient := custom, custom
	logging.OnDenied = func(context.Context, ratelimit.Denial) error { return nil }
	logging.OnError = func(context.Context, error) error { return nil }
	lenient.OnDenied = func(context.Context, ratelimit.Denial) error { return grpclimit.Proceed }
	lenient.OnError = func(context.Context, error) error { return grpclimit.Proceed }
	for _, c := range []struct {
		name  string
		limit grpclimit.Interceptor
		user  string
		want  codes.Code
	}{
		{"outage", perUser(t, "api", down, ratelimit.Fail), "u", codes.Unavailable},
		{"outage with Deny", perUser(t, "api", down, ratelimit.Deny), "u", codes.Unavailable},
		{"outage with Allow", perUser(t, "api", down, ratelimit.Allow), "u", codes.OK},
		{"oversized key", perUser(t, "api", down, ratelimit.Allow), strings.Repeat("u", 300), codes.InvalidArgument},
		{"unknown policy", perUser(t, "missing", cluster.Endpoints, ratelimit.Allow), "u", codes.Internal},
		{"no room", grpclimit.Interceptor{Client: fullLimiter{}, Checks: custom.Checks}, "u", codes.Unavailable},
		{"OnDenied", custom, "abuser", codes.PermissionDenied},
		{"OnError", custom, "", codes.Unauthenticated},
		{"OnDenied that only logs", logging, "abuser", codes.ResourceExhausted},
		{"OnError that only logs", logging, "", codes.InvalidArgument},
		{"OnDenied that proceeds", lenient, "abuser", codes.OK},
		{"OnError that proceeds", lenient, "", codes.OK},
	} {
		app := serve(t, c.limit)
		for kind, call := range kinds {
			if _, err := call(t, app, c.user); status.Code(err) != c.want {
				t.Errorf("%s, %s: got %v, want %v", c.name, kind, err, c.want)
			}
		}
	}
}

func TestShortDeadlineDoesNotBypassTheLimit(t *testing.T) {
	limit := perUser(t, "three", cluster.Endpoints, ratelimit.Allow)
	limit.OnError = func(context.Context, error) error { return grpclimit.Proceed }
	for timeout := time.Microsecond; timeout < 10*time.Millisecond; timeout *= 2 {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		limit.Checks = func(context.Context, string, any) []ratelimit.Check {
			return []ratelimit.Check{ratelimit.NewCheck("three", "abuser")}
		}
		_, err := limit.Unary(ctx, nil, &grpc.UnaryServerInfo{}, func(context.Context, any) (any, error) { return nil, nil })
		cancel()
		if err == nil {
			t.Errorf("a blocked key passed with a timeout of %v", timeout)
		}
	}
}

func TestOmitHeaders(t *testing.T) {
	limit := perUser(t, "three", cluster.Endpoints, ratelimit.Fail)
	limit.OmitHeaders = true
	app := serve(t, limit)
	for i := range 4 {
		header, _ := unary(t, app, "discreet")
		hasRetryTime := header["retry-after"] != nil
		if header["ratelimit"] != nil || header["ratelimit-policy"] != nil || hasRetryTime != (i == 3) {
			t.Errorf("call %d: header = %v", i, header)
		}
	}
}

func TestDenialSaysWhy(t *testing.T) {
	limit := perUser(t, "three", cluster.Endpoints, ratelimit.Fail)
	keys := make(chan string, 10)
	limit.OnDenied = func(_ context.Context, denial ratelimit.Denial) error {
		keys <- denial.Key
		return grpclimit.DenialError(denial)
	}
	app := serve(t, limit)
	for range 3 {
		unary(t, app, "eager")
	}
	for user, want := range map[string]string{
		"eager":  "Rate limit exceeded: 3/hour. Retry in ",
		"abuser": "Access is blocked.",
	} {
		for kind, call := range kinds {
			header, err := call(t, app, user)
			if message := status.Convert(err).Message(); !strings.HasPrefix(message, want) {
				t.Fatalf("%s, %s: got %v, want the message %q", user, kind, err, want)
			}
			if usage := strings.Join(header["ratelimit"], ""); !strings.HasPrefix(usage, `"three";r=0;t=`) {
				t.Errorf("%s, %s: header = %v, want no permits", user, kind, header)
			}
			if key := <-keys; key != user {
				t.Errorf("%s, %s: the hook got the key %q", user, kind, key)
			}
		}
	}
}

func TestHandlersErrorHasTheMetadata(t *testing.T) {
	app := serve(t, perUser(t, "api", cluster.Endpoints, ratelimit.Fail))
	ctx := metadata.AppendToOutgoingContext(t.Context(), "user", "mistaken")
	var trailer metadata.MD
	_, err := app.Check(ctx, &healthpb.HealthCheckRequest{Service: "missing"}, grpc.Trailer(&trailer))
	if status.Code(err) != codes.NotFound || trailer["ratelimit"] == nil {
		t.Errorf("got %v with the trailer %v", err, trailer)
	}
}

// usedPermits returns how many permits a key of the policy "one-at-a-time" holds.
func usedPermits(t *testing.T, limit grpclimit.Interceptor, user string) uint64 {
	usage, err := limit.Client.(*ratelimit.Client).Usage(t.Context(), "one-at-a-time", user)
	if err != nil {
		t.Fatal(err)
	}
	return usage.Limits[0].Used
}

func TestOpenStreamHoldsItsPermitUntilItIsCancelled(t *testing.T) {
	endpoints, releases := cluster.CountReleases(t)
	limit := perUser(t, "one-at-a-time", endpoints, ratelimit.Fail)
	app := serve(t, limit)
	ctx, hangUp := context.WithCancel(metadata.AppendToOutgoingContext(t.Context(), "user", "watcher"))
	defer hangUp()
	watch, err := app.Watch(ctx, &healthpb.HealthCheckRequest{})
	if err == nil {
		_, err = watch.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}

	for kind, call := range kinds {
		_, err := call(t, app, "watcher")
		if status.Convert(err).Message() != "Rate limit exceeded: 1 concurrent. Retry in 1 second." {
			t.Errorf("%s: got %v while the stream is open", kind, err)
		}
	}

	hangUp()
	for deadline := time.Now().Add(testcluster.Timeout); releases.Load() == 0; time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the permit was not released")
		}
	}
	if held := usedPermits(t, limit, "watcher"); held != 0 {
		t.Errorf("%d permits are held after the release", held)
	}
}

func TestForwardedIP(t *testing.T) {
	ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("x-forwarded-for", "10.0.0.1, 192.0.2.7"))
	if got := grpclimit.ForwardedIP(ctx, 1); got != "192.0.2.7" {
		t.Errorf("got %q", got)
	}
}

func TestUnixSocketHasNoAddress(t *testing.T) {
	ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.UnixAddr{Net: "unix", Name: "@"}})
	if got := grpclimit.PeerIP(ctx); got != "" {
		t.Errorf("all callers share the key %q", got)
	}
}
