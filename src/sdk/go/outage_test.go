package ratelimit

// These tests of outages run on a controlled clock. The conformance table has those with real nodes.

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// A slowNode denies each check after 10 ms, unless it hangs.
type slowNode struct {
	hangs atomic.Bool
	log   strings.Builder
}

// client returns a client that fails open, so each grant is that of the fallback.
func (n *slowNode) client(t *testing.T) *Client {
	respond := func(r *http.Request) string {
		if n.hangs.Load() {
			<-r.Context().Done()
		}
		sleep(r.Context(), 10*time.Millisecond)
		return stubDenial(0)(r)
	}
	logger := slog.New(slog.NewTextHandler(&n.log, nil))
	return stubClient(t, respond, WithTimeout(3*time.Second), OnUnavailable(Allow), WithLogger(logger))
}

// checkImpatiently gives a check 1 ms, and then pauses for 100 ms.
func checkImpatiently(client *Client) (Decision, error) {
	defer time.Sleep(100 * time.Millisecond)
	ctx, cancel := context.WithTimeout(context.Background(), time.Millisecond)
	defer cancel()
	return client.Check(ctx, "p", "k")
}

func TestShortContextsAreNoOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var node slowNode
		client := node.client(t)
		for range 100 {
			d, err := checkImpatiently(client)
			if d.Allowed || !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, ErrUnavailable) {
				t.Fatalf("got %+v, %v; want the context's error", d, err)
			}
		}
		if node.log.Len() > 0 {
			t.Errorf("logged %s", &node.log)
		}
	})
}

func TestHungNodeIsNoticedDespiteShortContextsAndRecoversWithoutCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var node slowNode
		client := node.client(t)
		for range 2 {
			node.hangs.Store(true)
			for range 40 {
				checkImpatiently(client)
			}
			if d, err := checkImpatiently(client); d.Source != SourceDegraded {
				t.Fatalf("during the outage: got %+v, %v", d, err)
			}

			node.hangs.Store(false)
			time.Sleep(10 * time.Second)
			if d, err := client.Check(t.Context(), "p", "k"); d.Source != SourceOwner {
				t.Fatalf("after the outage: got %+v, %v", d, err)
			}
		}
	})
}

func TestRequestsThatFailTogetherCountOnceTowardsTheBreaker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var node slowNode
		node.hangs.Store(true)
		client := node.client(t)
		var wg sync.WaitGroup
		for range 50 { // a lone check, and batches of the others
			wg.Go(func() { client.Check(t.Context(), "p", "k") })
		}
		wg.Wait()

		node.hangs.Store(false)
		if d, err := client.Check(t.Context(), "p", "k"); d.Source != SourceOwner {
			t.Errorf("got %+v, %v", d, err)
		}
	})
}

func TestChecksBelowTheBoundWaitForNeitherAResponseNorATimer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int64
		client := stubClient(t, func(r *http.Request) string {
			requests.Add(1)
			<-r.Context().Done()
			return ""
		}, WithLogger(slog.New(slog.DiscardHandler)))
		for sent := range int64(maxCallsInFlight) {
			go client.Check(t.Context(), "p", "k")
			synctest.Wait() // The clock stands still meanwhile.
			if got := requests.Load(); got != sent+1 {
				t.Fatalf("%d checks made %d requests", sent+1, got)
			}
		}
	})
}

func TestHungNodeGetsFewConnectionsAndIsSoonSkipped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int64
		client := stubClient(t, func(r *http.Request) string {
			requests.Add(1)
			<-r.Context().Done()
			return ""
		}, WithTimeout(3*time.Second), WithLogger(slog.New(slog.DiscardHandler)))
		for range 3500 {
			go client.Check(t.Context(), "p", "k")
			time.Sleep(time.Millisecond)
		}
		if isOpen := client.transport.balancer.allOpen(); !isOpen || requests.Load() > 200 {
			t.Errorf("after %d requests, the breaker is open: %v", requests.Load(), isOpen)
		}
	})
}

func TestLongOutageIsLoggedOncePerMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var node slowNode
		node.hangs.Store(true)
		client := node.client(t)
		for range 150 {
			client.Check(t.Context(), "p", "k")
			time.Sleep(time.Second)
		}
		log := node.log.String()
		if strings.Count(log, "\n") != 3 || !strings.HasSuffix(log, "cause=unavailable policies=[p] suppressed=59\n") {
			t.Errorf("logged:\n%s", log)
		}
	})
}

func TestSilentEndpointIsLeftWithinOneCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hosts := make(chan string, 10)
		client := stubClientOf(t, []string{"http://silent", "http://node"}, func(r *http.Request) string {
			hosts <- r.Host
			if r.Host == "silent" {
				<-r.Context().Done()
			}
			return stubDenial(0)(r)
		}, WithTimeout(time.Second))
		client.PreferFirstEndpoint()
		client.Check(t.Context(), "p", "k")
		client.Check(t.Context(), "p", "k")
		got := ""
		for len(hosts) > 0 {
			got += " " + <-hosts
		}
		if got != " silent node node" {
			t.Errorf("the requests went to: %s", got)
		}
	})
}

func TestMeasuringHoldsUpNoCallAndEndsWithTheCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var samples atomic.Int64
		client := stubClientOf(t, []string{"http://silent", "http://node"}, func(r *http.Request) string {
			if r.URL.Path == "/healthz" {
				samples.Add(1)
				if r.Host == "silent" {
					<-r.Context().Done()
				}
			}
			return stubDenial(0)(r)
		})
		time.Sleep(2 * firstMeasurementDelay)
		started := time.Now()
		client.Check(t.Context(), "p", "k")
		client.Check(t.Context(), "p", "k")
		took := time.Since(started)
		time.Sleep(time.Hour)
		if took > 0 || samples.Load() != 1+distanceSamples {
			t.Errorf("the checks took %v, and %d health requests were sent", took, samples.Load())
		}
	})
}

func TestBreakerStaysOpenOnlyWhileProbesRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isFrozen atomic.Bool
		b := breaker{lifetime: t.Context()}
		b.probe = func(time.Time) *Error {
			if isFrozen.Load() {
				sleep(t.Context(), time.Minute)
			}
			return transportError("unreachable", "refused", false)
		}
		for range failuresToOpen {
			b.recordFailure(time.Now())
		}
		time.Sleep(time.Minute)
		if !b.isOpen() {
			t.Error("closed although the probes fail")
		}

		isFrozen.Store(true)
		time.Sleep(time.Minute + 2*probePause)
		if b.isOpen() {
			t.Error("open after a freeze")
		}
	})
}

func TestLackOfFileDescriptorsDoesNotFailOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := stubClient(t, nil, WithTimeout(time.Second), OnUnavailable(Allow))
		client.transport.dialer.dial = func(context.Context, string, string) (net.Conn, error) {
			return nil, &net.OpError{Op: "dial", Err: syscall.EMFILE}
		}
		for range 5 {
			if d, err := client.Check(t.Context(), "p", "k"); !errors.Is(err, syscall.EMFILE) {
				t.Fatalf("got %+v, %v", d, err)
			}
		}
	})
}
