//go:build unix

package ratelimit_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
)

func TestFailoverAndOutage(t *testing.T) {
	t.Parallel()
	doomed := startCluster(t)
	client := newClient(t, doomed.Endpoints)
	client.PreferFirstEndpoint()
	_, err := client.Check(t.Context(), "load", "k")
	check(t, err)

	check(t, syscall.Kill(doomed.PIDs[0], syscall.SIGKILL))
	var wg sync.WaitGroup
	for i := range 50 { // some of these keys belonged to the dead node
		wg.Go(func() {
			if d, err := client.Check(t.Context(), "load", fmt.Sprint(i)); err != nil || !d.Allowed {
				t.Errorf("after killing the preferred node: got %+v, %v", d, err)
			}
		})
	}
	wg.Wait()

	check(t, syscall.Kill(doomed.PIDs[1], syscall.SIGKILL))
	check(t, syscall.Kill(doomed.PIDs[2], syscall.SIGKILL))
	for _, endpoint := range doomed.Endpoints {
		eventually(t, "the node is gone", func() bool {
			conn, err := net.Dial("tcp", strings.TrimPrefix(endpoint, "http://"))
			if err == nil {
				conn.Close()
			}
			return err != nil
		})
	}
	// With this timeout, the test ends only if refusals fail early.
	testFallbacks(t, doomed.Endpoints, time.Hour, false)
}

func TestFallbacksWhenEveryNodeIsSilent(t *testing.T) {
	silent := listen(t, func(conn net.Conn) { io.Copy(io.Discard, conn) })
	testFallbacks(t, silent, 200*time.Millisecond, true)
}

func testFallbacks(t *testing.T, endpoints []string, timeout time.Duration, mayHaveCounted bool) {
	_, err := newClient(t, endpoints, ratelimit.WithTimeout(timeout)).Check(t.Context(), "api", "k")
	equal(t, "MayHaveCounted", wantError(t, err, ratelimit.ErrUnavailable, "").MayHaveCounted, mayHaveCounted)

	for fallback, want := range map[ratelimit.Fallback]bool{ratelimit.Allow: true, ratelimit.Deny: false} {
		client := newClient(t, endpoints, ratelimit.WithTimeout(timeout), ratelimit.OnUnavailable(fallback))
		d, err := client.Check(t.Context(), "api", "k")
		check(t, err)
		equal(t, "allowed", d.Allowed, want)
		equal(t, "source", d.Source, ratelimit.SourceDegraded)
		equal(t, "cached denials", client.CachedDenials(), 0)

		r := reserve(t, client, "k")
		equal(t, "reserved", r.Allowed, want)
		check(t, r.Settle(t.Context(), 1))
	}
}

func TestSilentEndpointIsLeftWithinOneCall(t *testing.T) {
	t.Parallel()
	silent := listen(t, func(conn net.Conn) { io.Copy(io.Discard, conn) })
	client := newClient(t, append(silent, cluster.Endpoints[0]), ratelimit.WithTimeout(6*time.Second))
	client.PreferFirstEndpoint()
	var wg sync.WaitGroup
	for range 20 {
		wg.Go(func() {
			if _, err := client.Check(t.Context(), "load", "k"); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	equal(t, "preferred endpoint", client.PreferredEndpoint(), 1)
}

func TestResetIsNotResent(t *testing.T) {
	relay := newRelay(t)
	admin := newAdmin(t, append(refusing[:1:1], relay.endpoints...))
	admin.PreferFirstEndpoint()
	relay.dropNext.Store(true)
	wantError(t, admin.Reset(t.Context(), "three", newKey()), ratelimit.ErrUnavailable, "may have been counted")
	equal(t, "requests", relay.count("DELETE"), 1)
}

func TestGarbageIsAProtocolError(t *testing.T) {
	ok := func(body string) string {
		return fmt.Sprintf("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
	}
	for _, garbage := range []string{
		"-ERR unknown command\r\n",
		"HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
		ok("<html>"), ok("{}"), ok("null"), ok(`{"allowed":true,"decisions":[]}`), ok(`{"allowed":true,"decisions":[{}]}`),
	} {
		endpoints := listen(t, func(conn net.Conn) {
			conn.Read(make([]byte, 1))
			io.WriteString(conn, garbage)
			io.Copy(io.Discard, conn)
		})
		client := newClient(t, endpoints, ratelimit.OnUnavailable(ratelimit.Allow))
		_, err := client.Check(t.Context(), "api", "k")
		wantError(t, err, ratelimit.ErrProtocol, endpoints[0])
		_, err = client.Usage(t.Context(), "api", "k")
		wantError(t, err, ratelimit.ErrProtocol, endpoints[0])
		wantError(t, client.Reset(t.Context(), "api", "k"), ratelimit.ErrProtocol, endpoints[0])
	}
}

func TestCancelledCallsLeakNothing(t *testing.T) {
	var open atomic.Int64
	silent := listen(t, func(conn net.Conn) {
		open.Add(1)
		defer open.Add(-1)
		io.Copy(io.Discard, conn)
	})
	client := newClient(t, silent, ratelimit.WithTimeout(time.Hour), ratelimit.OnUnavailable(ratelimit.Allow))
	stacks := func() string {
		buffer := make([]byte, 4<<20)
		return string(buffer[:runtime.Stack(buffer, true)])
	}
	const calls = 100
	ctx, cancel := context.WithCancel(t.Context())
	errs := make(chan error)
	for range calls {
		go func() {
			_, err := client.Check(ctx, "api", "k")
			errs <- err
		}()
	}
	eventually(t, "a lone call and a batch are in flight", func() bool { return open.Load() >= 2 })
	cancel()
	for range calls {
		wantError(t, <-errs, context.Canceled, "cancelled")
	}

	// A dial that had not finished leaves an idle connection, which is all that Close closes.
	client.Close()
	eventually(t, "the connections are closed", func() bool { return open.Load() == 0 })
	eventually(t, "the goroutines have ended", func() bool {
		all := stacks()
		return !strings.Contains(all, "ratelimit.(*") && !strings.Contains(all, "net/http.(*persistConn)")
	})
}
