package ratelimit

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

const stubGrant = `{"allowed": true, "reservation": "token", "decisions": [{"allowed": true, "source": "owner", "limit": 7}]}`

type waiterBody struct {
	Checks []struct{ Cost int }
	Wait   milliseconds `json:"wait_ms"`
	Waited milliseconds `json:"waited_ms"`
}

func decodeWaiter(r *http.Request) (body waiterBody) {
	json.NewDecoder(r.Body).Decode(&body)
	return body
}

func TestWaitersAreSentInOrderAndFewAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const waiters = 100
		sent := make(chan int, waiters)
		answers := make(chan string)
		client := stubClient(t, func(r *http.Request) string {
			sent <- decodeWaiter(r).Checks[0].Cost
			return <-answers
		})
		for cost := range uint64(waiters) {
			go client.Wait(t.Context(), "p", "k", Cost(cost))
			synctest.Wait()
		}
		for want := range waiters {
			if len(sent) != min(4, waiters-want) {
				t.Errorf("%d waiters are in flight", len(sent))
			}
			if got := <-sent; got != want {
				t.Errorf("waiter %d was sent in place of %d", got, want)
			}
			answers <- stubGrant
			synctest.Wait()
		}
		if len(client.waitQueues.queues) > 0 {
			t.Error("the empty queue was kept")
		}
	})
}

func TestTimeUpInTheLocalQueueAsksANode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := stubClient(t, func(r *http.Request) string {
			if r.URL.Path == "/healthz" {
				return "ok"
			}
			if body := decodeWaiter(r); body.Wait == 0 && body.Waited.duration() == 59*time.Second {
				return stubDenial(time.Minute)(r)
			}
			sleep(r.Context(), 40*time.Second)
			return stubGrant
		}, OnUnavailable(Allow))
		for range 2 * maxWaitersInFlight {
			go client.Wait(t.Context(), "p", "k")
		}
		synctest.Wait()

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		d, err := client.Wait(ctx, "p", "k")
		if !errors.Is(err, ErrRateLimitExceeded) || d.Source != SourceOwner {
			t.Errorf("got %+v, %v; want the node's denial", d, err)
		}
	})
}

func TestWaitersBeyondTheConnectionsPoll(t *testing.T) {
	for _, c := range []struct{ maxOpenFiles, connections int }{{1 << 20, 1000}, {64, 32}} {
		synctest.Test(t, func(t *testing.T) {
			const roomCost = 7
			var atNode, granted atomic.Int32
			overallHasRoom := make(chan struct{})
			client := stubClient(t, func(r *http.Request) string {
				if r.URL.Path == "/healthz" {
					return "ok"
				}
				body := decodeWaiter(r)
				if body.Checks[0].Cost == roomCost {
					return stubGrant
				}
				if body.Wait == 0 {
					return `{"allowed": true, "decisions": [{"allowed": true, "source": "degraded"}]}`
				}
				atNode.Add(1)
				<-overallHasRoom
				return stubGrant
			})
			client.waitQueues = newWaitQueues(uint64(c.maxOpenFiles))
			waiters := c.connections + 100
			for site := range waiters {
				go func() {
					d, err := client.Wait(t.Context(), "p", strconv.Itoa(site))
					if err != nil || d.Source != SourceOwner {
						t.Errorf("got %+v, %v", d, err)
					}
					granted.Add(1)
				}()
			}
			time.Sleep(10 * time.Second)

			start := time.Now()
			if _, err := client.Wait(t.Context(), "p", "room", Cost(roomCost)); err != nil || time.Since(start) > 0 {
				t.Errorf("a key with room got %v after %v", err, time.Since(start))
			}
			if int(atNode.Load()) != c.connections || granted.Load() > 0 {
				t.Errorf("%d waiters are at the node, and %d have ended", atNode.Load(), granted.Load())
			}
			close(overallHasRoom)
			synctest.Wait()
			if int(granted.Load()) != waiters {
				t.Errorf("%d of %d waiters were granted", granted.Load(), waiters)
			}
		})
	}
}

// An impatientProxy answers every request with a 504 after a minute, until the wait fits in that time.
type impatientProxy struct{ waits []float64 }

func (p *impatientProxy) RoundTrip(r *http.Request) (*http.Response, error) {
	wait := decodeWaiter(r).Wait.duration()
	if r.URL.Path != "/healthz" {
		p.waits = append(p.waits, wait.Round(time.Minute).Minutes())
	}
	if wait < time.Minute {
		return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader(stubGrant))}, nil
	}
	time.Sleep(time.Minute)
	return &http.Response{StatusCode: http.StatusGatewayTimeout, Body: http.NoBody}, nil
}

func TestLongWaitOutlastsManyConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		proxy := &impatientProxy{}
		client := stubClientVia(t, []string{"http://node"}, proxy, WithTimeout(3*time.Second))

		ctx, cancel := context.WithTimeout(t.Context(), 7*time.Minute)
		defer cancel()
		d, err := client.Wait(ctx, "p", "k")
		if !d.Allowed || !slices.Equal(proxy.waits, []float64{7, 6, 5, 4, 3, 2, 1}) {
			t.Errorf("got %+v, %v after requests to wait for %v minutes", d, err, proxy.waits)
		}
	})
}

func TestTimeToLiveStartsAfterTheWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := stubClient(t, func(r *http.Request) string {
			if r.URL.Path != "/v1/reservations" {
				return ""
			}
			time.Sleep(10 * time.Minute)
			return stubGrant
		}, WithTimeout(time.Second))
		r, err := client.Reserve(t.Context(), []Check{NewCheck("p", "k")}, MaxWait(time.Hour))
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		select {
		case err := <-r.RenewalErrors():
			t.Error(err)
		case <-time.After(5 * time.Minute):
		}
	})
}

func TestCloseEndsWaitersAndCancelsWhatTheyMayHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const waiters = 10
		cancelled := make(chan struct{}, waiters)
		client := stubClient(t, func(r *http.Request) string {
			if r.Method == http.MethodDelete {
				cancelled <- struct{}{}
				return ""
			}
			sleep(r.Context(), decodeWaiter(r).Wait.duration())
			return stubGrant
		})
		for range waiters {
			go func() {
				_, err := client.Reserve(t.Context(), []Check{NewCheck("p", "k")}, MaxWait(time.Minute))
				if !errors.Is(err, ErrClosed) {
					t.Errorf("got %v, want ErrClosed", err)
				}
			}()
		}
		synctest.Wait()
		client.Close()
		synctest.Wait()
		if len(cancelled) < maxWaitersInFlight {
			t.Errorf("only %d reservations were cancelled", len(cancelled))
		}
	})
}

func TestGrantThatExpiredOnItsWayIsLostAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := stubClient(t, func(r *http.Request) string {
			if r.URL.Path != "/v1/reservations" {
				return unknownReservation
			}
			time.Sleep(10 * time.Minute)
			return stubGrant
		})
		r, err := client.Reserve(t.Context(), []Check{NewCheck("p", "k")}, MaxWait(time.Hour))
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		synctest.Wait()
		if len(r.RenewalErrors()) == 0 || !errors.Is(<-r.RenewalErrors(), ErrUnknownReservation) {
			t.Error("the loss was not reported")
		}
	})
}

func TestWaiterStaysAtASlowNodeAndSitsOutAFrozenOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var probes, waiters atomic.Int32
		freezesAt := time.Now().Add(time.Minute)
		client := stubClient(t, func(r *http.Request) string {
			if r.URL.Path != "/healthz" {
				waiters.Add(1)
			} else if probes.Add(1)%3 == 0 && time.Now().Before(freezesAt) {
				return "ok"
			}
			<-r.Context().Done()
			return ""
		}, WithTimeout(time.Second))

		ctx, cancel := context.WithDeadline(t.Context(), freezesAt.Add(time.Minute))
		defer cancel()
		_, err := client.Wait(ctx, "p", "k")
		delay := time.Since(freezesAt)
		if !errors.Is(err, ErrUnavailable) || waiters.Load() != 1 || delay != 59*time.Second {
			t.Errorf("got %v after %d requests, %v after the freeze", err, waiters.Load(), delay)
		}
	})
}

func TestFallbackDecidesBetweenTheEndOfTheWaitAndThatOfTheContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := stubClient(t, nil, WithTimeout(3*time.Second), OnUnavailable(Allow))
		client.transport.dialer.dial = func(context.Context, string, string) (net.Conn, error) {
			return nil, errors.New("connection refused")
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		start := time.Now()
		d, err := client.Wait(ctx, "p", "k")
		if err != nil || d.Source != SourceDegraded || time.Since(start) < 59*time.Second {
			t.Errorf("got %+v, %v after %v", d, err, time.Since(start))
		}
	})
}

func TestDegradedGrantIsCancelledAndEndsThePolling(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var methods []string
		client := stubClient(t, func(r *http.Request) string {
			methods = append(methods, r.Method)
			if r.URL.Path != "/v1/reservations" {
				return ""
			}
			return `{"allowed": true, "reservation": "token", "decisions": [
				{"allowed": true, "source": "owner"}, {"allowed": true, "source": "degraded"}]}`
		})
		client.waitQueues.connections.maxInFlight = 0

		start := time.Now()
		checks := []Check{NewCheck("p", "healthy"), NewCheck("p", "down")}
		r, err := client.Reserve(t.Context(), checks, MaxWait(time.Minute), TTL(time.Hour))
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		if !slices.Equal(methods, []string{"POST", "DELETE", "POST"}) || time.Since(start) != time.Minute {
			t.Errorf("sent %v in %v", methods, time.Since(start))
		}
	})
}

func TestPollingWaiterOutlastsTheRefusalsOfAHotKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		requests := 0
		client := stubClient(t, func(*http.Request) string {
			if requests++; requests <= 2 {
				return keyOverloaded
			}
			return `{"allowed": true, "decisions": [{"allowed": true, "source": "owner"}]}`
		})
		client.waitQueues.connections.maxInFlight = 0

		result, err := client.wait(t.Context(), []Check{NewCheck("p", "k")}, time.Minute)
		if err != nil || !result.Allowed {
			t.Errorf("got %v, %v after %d requests", result, err, requests)
		}
	})
}

func TestWaiterIsResentTwiceAfterAnInternalError(t *testing.T) {
	// Without a connection, the waiter polls.
	for _, connections := range []int{0, 1} {
		synctest.Test(t, func(t *testing.T) {
			requests := 0
			client := stubClient(t, func(*http.Request) string {
				requests++
				return internalError
			}, OnUnavailable(Allow))
			client.waitQueues.connections.maxInFlight = connections

			_, err := client.wait(t.Context(), []Check{NewCheck("p", "k")}, time.Minute)
			failure, ok := errors.AsType[*Error](err)
			if !ok || failure.Code != "internal" || !failure.MayHaveCounted || requests != 3 {
				t.Errorf("with %d connections, got %v after %d requests", connections, err, requests)
			}
		})
	}
}
