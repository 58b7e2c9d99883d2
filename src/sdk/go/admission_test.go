//go:build go1.25

package ratelimit_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"slices"
	"testing"

	"distributed-rate-limiter/ratelimit"
)

func admit(t *testing.T, client *ratelimit.Client, checks ...ratelimit.Check) ratelimit.Admission {
	t.Helper()
	admission, err := client.Admit(t.Context(), checks...)
	check(t, err)
	t.Cleanup(admission.Release)
	return admission
}

// A job is a key of the policy "one-at-a-time", behind the middleware.
type job struct {
	t     *testing.T
	key   string
	ended chan struct{} // closed when the middleware has returned
	app   *httptest.Server
}

func newJob(t *testing.T, handler http.HandlerFunc) *job {
	j := &job{t: t, key: newKey(), ended: make(chan struct{})}
	limited := limitBy(newClient(t, cluster.Endpoints), ratelimit.NewCheck("one-at-a-time", j.key)).Wrap(handler)
	j.app = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer close(j.ended)
		limited.ServeHTTP(w, r)
	}))
	t.Cleanup(j.app.Close)
	return j
}

// start sends the job's one request, and returns when the response has begun.
func (j *job) start(ctx context.Context, header http.Header) *http.Response {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, j.app.URL, nil)
	check(j.t, err)
	request.Header = header
	response, err := j.app.Client().Do(request)
	check(j.t, err)
	j.t.Cleanup(func() { response.Body.Close() })
	return response
}

func (j *job) permits() uint64 { return used(j.t, "one-at-a-time", j.key) }

func TestStreamHoldsItsPermitUntilItsHandlerHasStopped(t *testing.T) {
	for _, callerHangsUp := range []bool{false, true} {
		for ending, end := range map[string]func(){
			"returns": func() {},
			"panics":  func() { panic(http.ErrAbortHandler) },
			"exits":   runtime.Goexit,
		} {
			t.Run(fmt.Sprintf("handler %s, caller hangs up %t", ending, callerHangsUp), func(t *testing.T) {
				contexts := make(chan context.Context, 1)
				working, stop := context.WithCancel(t.Context())
				defer stop()
				j := newJob(t, func(w http.ResponseWriter, r *http.Request) {
					contexts <- r.Context()
					w.(http.Flusher).Flush()
					<-working.Done()
					end()
				})

				response := j.start(t.Context(), http.Header{})
				equal(t, "RateLimit-Policy", response.Header.Get("RateLimit-Policy"), `"one-at-a-time";q=1;qu="concurrent-requests"`)
				if callerHangsUp {
					response.Body.Close()
					<-(<-contexts).Done()
				}
				equal(t, "permits while the handler runs", j.permits(), 1)
				stop()
				<-j.ended
				equal(t, "permits afterwards", j.permits(), 0)
			})
		}
	}
}

// upgradeJob starts a job whose handler hijacks the connection, hands it over, and then calls rest.
func upgradeJob(t *testing.T, rest func()) (*job, net.Conn) {
	conns := make(chan net.Conn, 1)
	j := newJob(t, func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := w.(http.Hijacker).Hijack()
		if err != nil {
			t.Error(err)
			return
		}
		conns <- conn
		io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
		rest()
	})
	response := j.start(t.Context(), http.Header{"Connection": {"Upgrade"}, "Upgrade": {"websocket"}})
	if response.StatusCode != http.StatusSwitchingProtocols {
		t.Fatalf("got status %d", response.StatusCode)
	}
	return j, <-conns
}

func TestWebSocketHoldsItsPermitUntilItIsClosedAndItsHandlerHasReturned(t *testing.T) {
	for _, order := range [][]string{
		{"return", "close", "close"},
		{"close", "return", "close"},
		{"close", "close", "return"},
	} {
		working, stop := context.WithCancel(t.Context())
		defer stop()
		j, conn := upgradeJob(t, func() { <-working.Done() })
		for i, event := range order {
			if event == "close" {
				conn.Close()
			} else {
				stop()
				<-j.ended
			}
			past := order[:i+1]
			isOver := slices.Contains(past, "close") && slices.Contains(past, "return")
			equal(t, fmt.Sprint("released after ", past), j.permits() == 0, isOver)
		}
	}
}

func TestWebSocketThatNobodyClosesReleasesItsPermit(t *testing.T) {
	panicked, conn := upgradeJob(t, func() { panic(http.ErrAbortHandler) })
	defer conn.Close()
	<-panicked.ended
	equal(t, "permits after a panic", panicked.permits(), 0)

	dropped, _ := upgradeJob(t, func() {})
	eventually(t, "the dropped connection is collected", func() bool {
		runtime.GC()
		return dropped.permits() == 0
	})
}

func TestRequestWithoutCostTakesAPermit(t *testing.T) {
	key := newKey()
	checks := []ratelimit.Check{ratelimit.NewCheck("five", key), ratelimit.NewCheck("one-at-a-time", key, ratelimit.Cost(0))}
	first := admit(t, newClient(t, cluster.Endpoints), checks...)
	equal(t, "the first is allowed", first.Allowed, true)
	equal(t, "permits remaining", first.Decisions[1].Remaining, 0)
	equal(t, "requests counted", used(t, "five", key), 1)
	equal(t, "the second is allowed", admit(t, newClient(t, cluster.Endpoints), checks...).Allowed, false)
}

func TestShadowModeReportsOnlyTheRequestsAboveAConcurrencyLimit(t *testing.T) {
	client := newClient(t, cluster.Endpoints)
	jobs := ratelimit.NewCheck("shadow-jobs", newKey())
	first := admit(t, client, jobs)
	second := admit(t, client, jobs)
	first.Release()
	second.Release()
	third := admit(t, client, jobs)
	for i, admission := range []ratelimit.Admission{first, second, third} {
		equal(t, "allowed", admission.Allowed, true)
		equal(t, fmt.Sprint("would-be denial of request ", i), admission.Decisions[0].ShadowDenied, i == 1)
	}
}

func TestClientRemembersHowToReserveForAPolicy(t *testing.T) {
	relay := newRelay(t)
	var operations []ratelimit.Operation
	record := ratelimit.OnOutcome(func(outcome ratelimit.Outcome) { operations = append(operations, outcome.Operation) })
	client := newClient(t, relay.endpoints, record)
	admit(t, client, ratelimit.NewCheck("brief-jobs", newKey())).Release()
	firstAttempts := relay.count("POST /v1/reservations?")

	// The decision of a blocked key shows no limits, which is no reason to forget them.
	admin := newAdmin(t, cluster.Endpoints)
	blocked := newKey()
	check(t, admin.Block(t.Context(), "brief-jobs", blocked, 0))
	equal(t, "allowed", admit(t, client, ratelimit.NewCheck("brief-jobs", blocked)).Allowed, false)
	check(t, admin.Unblock(t.Context(), "brief-jobs", blocked))

	equal(t, "allowed", admit(t, client, ratelimit.NewCheck("brief-jobs", newKey())).Allowed, true)
	equal(t, "checks", relay.count("POST /v1/check"), 1)
	equal(t, "later reservations", relay.count("POST /v1/reservations?")-firstAttempts, 2)
	equal(t, "outcomes", fmt.Sprint(operations), "[reserve reserve reserve]")
}
