//go:build unix

package ratelimit_test

import (
	"context"
	"errors"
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

func TestFailover(t *testing.T) {
	t.Parallel()
	doomed := startCluster(t, "--nodes", "3")
	client := newClient(t, doomed.Endpoints)
	client.PreferFirstEndpoint()
	checkThroughFailover(t, client, "k")

	check(t, syscall.Kill(doomed.PIDs[0], syscall.SIGKILL))
	var wg sync.WaitGroup
	for i := range 50 { // some of these keys belonged to the dead node
		wg.Go(func() { checkThroughFailover(t, client, fmt.Sprint(i)) })
	}
	wg.Wait()
}

// checkThroughFailover expects a grant. On a busy machine, a live node may first report that the key
// has no owner yet. Any other error is the client's fault.
func checkThroughFailover(t *testing.T, client *ratelimit.Client, key string) {
	deadline := time.Now().Add(longTimeout)
	for {
		d, err := client.Check(t.Context(), "load", key)
		if d.Allowed {
			return
		}
		e, ok := errors.AsType[*ratelimit.Error](err)
		isFailingOver := ok && (e.Code == "counts-unavailable" || e.Code == "response-lost")
		if !isFailingOver || time.Now().After(deadline) {
			t.Errorf("key %s: got %+v, %v", key, d, err)
			return
		}
	}
}

func TestFallbacks(t *testing.T) {
	_, err := newRefusedClient(t, ratelimit.Fail).Check(t.Context(), "api", "k")
	equal(t, "MayHaveCounted", wantError(t, err, ratelimit.ErrUnavailable, "").MayHaveCounted, false)

	for fallback, want := range map[ratelimit.Fallback]bool{ratelimit.Allow: true, ratelimit.Deny: false} {
		client := newRefusedClient(t, fallback)
		d, err := client.Check(t.Context(), "api", "k")
		check(t, err)
		equal(t, "allowed", d.Allowed, want)
		equal(t, "source", d.Source, ratelimit.SourceDegraded)
		equal(t, "cached denials", client.CachedDenials(), 0)
	}

	r := reserve(t, newRefusedClient(t, ratelimit.Allow), "k")
	check(t, r.Settle(t.Context(), 1))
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
	check := func() {
		_, err := client.Check(ctx, "api", "k")
		errs <- err
	}
	go check()
	eventually(t, "a lone call is in flight", func() bool { return open.Load() == 1 })
	for range calls - 1 {
		go check()
	}
	eventually(t, "several requests are in flight", func() bool { return open.Load() >= 2 })
	cancel()
	for range calls {
		wantError(t, <-errs, context.Canceled, "cancelled")
	}

	client.Close()
	_, err := client.Check(t.Context(), "api", "k")
	wantError(t, err, ratelimit.ErrClosed, "closed")
	eventually(t, "the connections are closed", func() bool { return open.Load() == 0 })
	eventually(t, "the goroutines have ended", func() bool {
		all := stacks()
		return !strings.Contains(all, "ratelimit.(*transport)") && !strings.Contains(all, "net/http.(*persistConn)")
	})
}
