package ratelimit

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

var quiet = WithLogger(slog.New(slog.DiscardHandler))

// reserveAtOnce returns how many of so many concurrent reservations were allowed.
func reserveAtOnce(t *testing.T, client *Client, calls int) int64 {
	var allowed atomic.Int64
	var wg sync.WaitGroup
	for range calls {
		wg.Go(func() {
			r, err := client.Reserve(t.Context(), []Check{NewCheck("p", "k")}, ID("id"))
			if err == nil && r.Allowed {
				allowed.Add(1)
			}
		})
	}
	wg.Wait()
	return allowed.Load()
}

func TestFloodFailsOpenOnlyIfTheNodeDecidesNothing(t *testing.T) {
	const calls = 1000
	for latency, want := range map[time.Duration]int64{200 * time.Millisecond: 0, time.Hour: calls} {
		synctest.Test(t, func(t *testing.T) {
			workers := make(chan struct{}, 64)
			client := stubClient(t, func(r *http.Request) string {
				workers <- struct{}{}
				defer func() { <-workers }()
				sleep(r.Context(), latency)
				return stubDenial(0)(r)
			}, WithTimeout(time.Second), OnUnavailable(Allow), quiet)
			if got := reserveAtOnce(t, client, calls); got != want {
				t.Errorf("at a latency of %v, %d calls failed open, want %d", latency, got, want)
			}
		})
	}
}

func TestCrowdSharesBatchesThatANodeAccepts(t *testing.T) {
	const calls = 3000
	const nodesLargestBatch = 1024
	type checks struct{ Checks []struct{ Key string } }
	grantFor := func(call checks) string {
		const grant = `{"allowed": true, "decisions": [{"allowed": true, "source": "owner", "remaining": %s}]}`
		return fmt.Sprintf(grant, call.Checks[0].Key)
	}

	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int64
		client := stubClient(t, func(r *http.Request) string {
			requests.Add(1)
			sleep(r.Context(), 10*time.Millisecond)
			var body struct {
				checks
				Requests []checks
			}
			json.NewDecoder(r.Body).Decode(&body)
			if r.URL.Path != "/v1/batch" {
				return grantFor(body.checks)
			}
			if len(body.Requests) > nodesLargestBatch {
				t.Errorf("a batch has %d calls", len(body.Requests))
			}
			var results []string
			for _, call := range body.Requests {
				results = append(results, grantFor(call))
			}
			return `{"results": [` + strings.Join(results, ",") + `]}`
		})

		var wg sync.WaitGroup
		for i := range uint64(calls) {
			wg.Go(func() {
				if d, err := client.Check(t.Context(), "p", fmt.Sprint(i)); err != nil || d.Remaining != i {
					t.Errorf("call %d: got %+v, %v", i, d, err)
				}
			})
		}
		wg.Wait()
		if got := requests.Load(); got > 100 {
			t.Errorf("%d concurrent calls took %d requests", calls, got)
		}
	})
}

func TestRenewalsClosesAndChargesOvertakeAFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var reserves atomic.Int64
		client := stubClient(t, func(r *http.Request) string {
			switch r.URL.Path {
			case "/v1/reservations":
				if reserves.Add(1) > 1 {
					<-r.Context().Done()
				}
				return stubGrant
			case "/v1/charge":
				return `{"charges": [{}]}`
			default:
				return ""
			}
		}, quiet)
		r, err := client.Reserve(t.Context(), []Check{NewCheck("p", "k")})
		if err != nil {
			t.Fatal(err)
		}
		go reserveAtOnce(t, client, 200)
		synctest.Wait()

		start := time.Now()
		_, chargeErr := client.Charge(t.Context(), "p", "k")
		for _, err := range []error{chargeErr, r.Renew(t.Context()), r.Close()} {
			if err != nil || time.Since(start) > 0 {
				t.Errorf("got %v after %v", err, time.Since(start))
			}
		}
		if got := reserves.Load(); got != 1+64 {
			t.Errorf("%d reservations were sent", got)
		}
	})
}

func TestChargesAreNotShed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := stubClient(t, func(r *http.Request) string {
			sleep(r.Context(), 300*time.Millisecond)
			return `{"charges": [{}]}`
		}, WithTimeout(time.Second))
		var wg sync.WaitGroup
		for range 10 * maxUrgentRequests {
			wg.Go(func() {
				if _, err := client.Charge(t.Context(), "p", "k"); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
	})
}

func TestCrowdOfWaitersConnectsAFewAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var dials atomic.Int64
		client := stubClient(t, nil, quiet)
		client.transport.dialer.dial = func(context.Context, string, string) (net.Conn, error) {
			dials.Add(1)
			<-t.Context().Done()
			return nil, net.ErrClosed
		}
		for site := range 300 {
			go client.WaitAll(t.Context(), NewCheck("overall", "all"), NewCheck("site", strconv.Itoa(site)))
		}
		synctest.Wait()
		if got := dials.Load(); got != 16 {
			t.Errorf("%d connections are being opened", got)
		}
	})
}
