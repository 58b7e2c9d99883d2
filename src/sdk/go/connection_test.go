package ratelimit

import (
	"context"
	"net"
	"net/http"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// A network lies between a client and a node that charges, or denies a check, after 10 ms.
type network struct {
	dials, open atomic.Int64
	dialsHang   atomic.Bool
	silent      atomic.Int64 // the connections of the first so many dials lose what is written
	cutNext     chan int     // the next write fails after so many bytes
}

// client returns a client that fails open, so each grant is that of the fallback.
func (n *network) client(t *testing.T, timeout time.Duration) *Client {
	n.cutNext = make(chan int, 1)
	client := stubClient(t, func(r *http.Request) string {
		sleep(r.Context(), 10*time.Millisecond)
		if r.URL.Path == "/v1/charge" {
			return `{"charges": [{}]}`
		}
		return stubDenial(0)(r)
	}, WithTimeout(timeout), OnUnavailable(Allow), quiet)

	dial := client.transport.dialer.dial
	client.transport.dialer.dial = func(ctx context.Context, protocol, address string) (net.Conn, error) {
		number := n.dials.Add(1)
		if n.dialsHang.Load() {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		n.open.Add(1)
		conn, err := dial(ctx, protocol, address)
		return &socket{conn, n, number}, err
	}
	return client
}

type socket struct {
	net.Conn
	network *network
	number  int64 // of its dial, from 1
}

func (s *socket) Write(data []byte) (int, error) {
	if s.number <= s.network.silent.Load() {
		return len(data), nil
	}
	select {
	case written := <-s.network.cutNext:
		s.Conn.Close()
		return written, syscall.EPIPE
	default:
		return s.Conn.Write(data)
	}
}

func (s *socket) Close() error {
	s.network.open.Add(-1)
	return s.Conn.Close()
}

func TestCallThatIsConnectingTakesAConnectionThatBecomesFree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n network
		client := n.client(t, time.Second)
		reserveAtOnce(t, client, 2)
		n.dialsHang.Store(true)
		for range 20 { // The later calls find no room for another dial.
			if got := reserveAtOnce(t, client, 10); got != 0 {
				t.Fatalf("%d calls failed open", got)
			}
		}
	})
}

func TestSilentPooledConnectionTakesTheOthersWithIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n network
		client := n.client(t, time.Second)
		reserveAtOnce(t, client, 8)
		n.silent.Store(n.dials.Load())
		reserveAtOnce(t, client, 1) // This one meets a silent connection.
		if reserveAtOnce(t, client, 1) != 0 {
			t.Error("the next call has failed open, instead of being denied on a new connection")
		}
	})
}

func TestIdleConnectionsAreClosedWithoutFurtherCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n network
		client := n.client(t, time.Second)
		for range 2 {
			reserveAtOnce(t, client, 3)
			time.Sleep(maxIdleTime / 2)
			reserveAtOnce(t, client, 1)
			for _, want := range []int64{1, 0} {
				time.Sleep(maxIdleTime / 2)
				if got := n.open.Load(); got != want {
					t.Fatalf("%d connections are open, want %d", got, want)
				}
			}
		}
	})
}

func TestChargeIsResentOnlyIfNoneOfItWasWritten(t *testing.T) {
	for _, c := range []struct {
		name    string
		isWarm  bool
		timeout time.Duration
		written int
	}{
		{"old connection, without time for a backoff", true, initialBackoff / 2, 0},
		{"new connection", false, time.Second, 0},
		{"partly written", true, time.Second, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			var n network
			client := n.client(t, c.timeout)
			if c.isWarm {
				client.Charge(t.Context(), "p", "k")
			}
			n.cutNext <- c.written
			_, err := client.Charge(t.Context(), "p", "k")
			if (c.written == 0 && err != nil) || (c.written > 0 && !mayHaveCounted(err)) {
				t.Errorf("%s: got %v", c.name, err)
			}
		})
	}
}

func TestChargeAfterAPauseConnectsAnewAndLeavesTheOtherConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n network
		client := n.client(t, time.Second)
		reserveAtOnce(t, client, 5)
		for charges := int64(1); charges <= 3; charges++ {
			time.Sleep(2 * maxTrustedIdleTime)
			if _, err := client.Charge(t.Context(), "p", "k"); err != nil {
				t.Fatal(err)
			}
			reserveAtOnce(t, client, 5)
			if dials, open := n.dials.Load(), n.open.Load(); dials != 5+charges || open != 5+1 {
				t.Fatalf("after %d charges, %d of %d connections are open", charges, open, dials)
			}
		}
	})
}
