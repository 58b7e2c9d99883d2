package ratelimit

// These tests need a controlled clock, or responses that a node does not give on demand.

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

const unknownReservation = `{"status": 404, "code": "unknown-reservation", "detail": "it was settled"}`
const internalError = `{"status": 500, "code": "internal", "detail": "a bug", "may_have_counted": true}`
const keyOverloaded = `{"status": 409, "code": "key-overloaded", "detail": "the key is hot"}`

// A stub returns the body of a response. The status follows from that.
type stub func(*http.Request) string

func (s stub) RoundTrip(r *http.Request) (*http.Response, error) {
	status, body := http.StatusOK, s(r)
	if err := r.Context().Err(); err != nil {
		return nil, err
	}
	switch body {
	case "":
		status = http.StatusNoContent
	case unknownReservation:
		status = http.StatusNotFound
	case keyOverloaded:
		status = http.StatusConflict
	case internalError:
		status = http.StatusInternalServerError
	}
	return &http.Response{StatusCode: status, Body: io.NopCloser(strings.NewReader(body))}, nil
}

func stubClient(t *testing.T, respond stub, options ...Option) *Client {
	return stubClientOf(t, []string{"http://node"}, respond, options...)
}

func stubClientOf(t *testing.T, endpoints []string, respond stub, options ...Option) *Client {
	return stubClientVia(t, endpoints, respond, options...)
}

func stubClientVia(t *testing.T, endpoints []string, respond http.RoundTripper, options ...Option) *Client {
	client, err := New(endpoints, append([]Option{WithTimeout(time.Hour)}, options...)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	client.transport.dialer.dial = func(context.Context, string, string) (net.Conn, error) {
		near, far := net.Pipe()
		go serveStub(far, respond)
		return near, nil
	}
	return client
}

// serveStub answers the requests on conn. Their context ends when the client hangs up.
func serveStub(conn net.Conn, respond http.RoundTripper) {
	ctx, hangUp := context.WithCancel(context.Background())
	defer hangUp()
	reader := bufio.NewReader(conn)
	for {
		request, err := http.ReadRequest(reader)
		if err != nil {
			return
		}
		body, _ := io.ReadAll(request.Body)
		request.Body = io.NopCloser(bytes.NewReader(body))
		go func() {
			response, err := respond.RoundTrip(request.WithContext(ctx))
			if err != nil {
				return
			}
			body, _ := io.ReadAll(response.Body)
			fmt.Fprintf(conn, "HTTP/1.1 %d \r\nContent-Length: %d\r\n\r\n%s", response.StatusCode, len(body), body)
		}()
	}
}

func stubDenial(window time.Duration) stub {
	return func(*http.Request) string {
		return fmt.Sprintf(`{"allowed": false, "retry_after_ms": 30000, "decisions": [
			{"policy": "p", "source": "owner", "limit": 2, "window_ms": %d, "retry_after_ms": 30000}]}`, window.Milliseconds())
	}
}

func TestLossIsReportedInTimeWhileARenewalHangs(t *testing.T) {
	// The seconds at which each request is sent, and then the loss reported, by successful renewals.
	for renewals, want := range [][]float64{{0, 10, 27}, {0, 10, 20, 37}} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			var got []float64
			client := stubClient(t, func(r *http.Request) string {
				got = append(got, time.Since(start).Seconds())
				time.Sleep(2 * time.Second)
				if len(got) == 1 {
					return `{"allowed": true, "reservation": "token", "decisions": [{"source": "owner"}]}`
				}
				if len(got) > 1+renewals {
					<-r.Context().Done()
				}
				return ""
			})
			r, err := client.Reserve(t.Context(), []Check{NewCheck("p", "k")}, TTL(30*time.Second))
			if err != nil {
				t.Fatal(err)
			}
			err = <-r.RenewalErrors()
			synctest.Wait() // for the abandoned renewal, which has appended too
			got = append(got, time.Since(start).Seconds())
			if !errors.Is(err, ErrUnknownReservation) || !slices.Equal(got, want) {
				t.Errorf("got %v at %v, want a loss at %v", err, got, want)
			}
		})
	}
}

func TestRefusedRenewalIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := stubClient(t, func(r *http.Request) string {
			if r.URL.Path == "/v1/reservations/token/renew" {
				return unknownReservation
			}
			return `{"allowed": true, "reservation": "token", "decisions": [{"source": "owner"}]}`
		})
		r, err := client.Reserve(t.Context(), []Check{NewCheck("p", "k")})
		if err != nil {
			t.Fatal(err)
		}
		var failure *Error
		if err := <-r.RenewalErrors(); !errors.As(err, &failure) || failure.Code != "unknown-reservation" {
			t.Errorf("got %v, want the node's refusal", err)
		}
	})
}

func TestReservationIsRenewedUntilMaxHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		renewals := 0
		client := stubClient(t, func(r *http.Request) string {
			if r.URL.Path == "/v1/reservations/token/renew" {
				renewals++
				return ""
			}
			return `{"allowed": true, "reservation": "token", "decisions": [{"source": "owner"}]}`
		})
		r, err := client.Reserve(t.Context(), []Check{NewCheck("p", "k")}, MaxHold(130*time.Second))
		if err != nil {
			t.Fatal(err)
		}
		if err := <-r.RenewalErrors(); !errors.Is(err, ErrUnknownReservation) || renewals != 6 {
			t.Errorf("got %v after %d renewals, want a loss after 6", err, renewals)
		}
	})
}

func TestHolderSeesAnExpiryBeforeTheRenewingGoroutineDoes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := stubClient(t, func(r *http.Request) string {
			if r.URL.Path == "/v1/reservations" {
				time.Sleep(time.Second)
			}
			return stubGrant
		})
		r, err := client.Reserve(t.Context(), []Check{NewCheck("p", "k")}, TTL(time.Second))
		if err != nil {
			t.Fatal(err)
		}
		if len(r.RenewalErrors()) == 0 || !errors.Is(<-r.RenewalErrors(), ErrUnknownReservation) {
			t.Error("the expired reservation is not reported as lost")
		}
		synctest.Wait()
		if len(r.RenewalErrors()) != 0 {
			t.Error("the loss is reported twice")
		}
	})
}

func TestDenialIsCachedForASecondAndKeepsItsRetryTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := stubClient(t, stubDenial(time.Minute), WithDenialCacheSize(1))
		for i, want := range []int64{30_000, 29_500, 30_000} {
			if d, err := client.Check(t.Context(), "p", "k"); d.RetryAfter.Milliseconds() != want {
				t.Errorf("check %d: got %+v, %v; want a retry after %d ms", i, d, err, want)
			}
			time.Sleep(500 * time.Millisecond)
		}
	})
}

func TestConcurrencyDenialHasNoWindowAndIsNotCached(t *testing.T) {
	client, header := stubClient(t, stubDenial(0), WithDenialCacheSize(1)), http.Header{}
	result, err := client.CheckAll(t.Context(), NewCheck("p", "k"))
	result.SetHeaders(header)
	if err != nil || header.Get("RateLimit-Policy") != `"p";q=2;qu="concurrent-requests"` || len(client.denials.entries) > 0 {
		t.Errorf("got %v, %v, and cached %v", header, err, client.denials.entries)
	}
}

func TestCauseSaysThatOnlyTheToleranceWasLeft(t *testing.T) {
	client := stubClient(t, func(*http.Request) string {
		return `{"allowed": false, "decisions": [{"policy": "p", "source": "owner",
			"cause": {"type": "limit", "limit": "100/min", "tolerance": true}}]}`
	})
	decision, err := client.Check(t.Context(), "p", "k")
	want := Cause{Type: CauseLimit, Limit: "100/min", Tolerance: true}
	if err != nil || decision.Cause != want {
		t.Errorf("cause = %#v, %v; want %#v", decision.Cause, err, want)
	}
}

func TestListingContinuesAfterAnEmptyPage(t *testing.T) {
	client := stubClient(t, func(r *http.Request) string {
		if strings.HasSuffix(r.URL.RawQuery, "&cursor=second&policy=p") {
			return `{"overrides": [{"policy": "p", "key": "k", "tier": "pro", "expires_in_ms": 2000}], "next_cursor": null}`
		}
		return `{"overrides": [], "next_cursor": "second"}`
	})
	var got []Override
	for override, err := range client.Overrides(t.Context(), OverrideFilter{Policy: "p"}) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, override)
	}
	if want := []Override{{Policy: "p", Key: "k", Tier: "pro", ExpiresIn: 2 * time.Second}}; !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestTemporaryOverrideWithoutExpiryDoesNotReplaceThePlan(t *testing.T) {
	client := stubClient(t, func(*http.Request) string { return `{"hidden_by": []}` })
	override := Override{Policy: "p", Key: "k", Tier: "trial", Layer: LayerTemporary}
	if _, err := client.SetOverride(t.Context(), override); !errors.Is(err, ErrInvalidRequest) {
		t.Errorf("without an expiry: got %v", err)
	}
	override.ExpiresIn = time.Hour
	if _, err := client.SetOverride(t.Context(), override); err != nil {
		t.Errorf("with an expiry: got %v", err)
	}
}

func TestShortBlockDoesNotBecomePermanent(t *testing.T) {
	var body []byte
	client := stubClient(t, func(r *http.Request) string {
		body, _ = io.ReadAll(r.Body)
		return `{"hidden_by": []}`
	})
	for _, duration := range []time.Duration{-time.Microsecond, 0} {
		if err := client.Block(t.Context(), "p", "k", duration); !errors.Is(err, ErrInvalidRequest) || body != nil {
			t.Errorf("a duration of %v sent %s, and gave %v", duration, body, err)
		}
	}
	if err := client.Block(t.Context(), "p", "k", time.Microsecond); string(body) != `{"expires_in_ms":1,"limits":["blocked"]}` {
		t.Errorf("sent %s, and got %v", body, err)
	}
}

// stubPermits grants every check a concurrency permit, and answers renewals with renew.
func stubPermits(renew func() string) stub {
	return func(r *http.Request) string {
		switch r.URL.Path {
		case "/v1/check":
			return `{"allowed": true, "reservation": "token", "ttl_ms": 60000, "decisions": [{"policy": "p", "source": "owner", "limit": 2}]}`
		case "/v1/reservations/token/renew":
			return renew()
		default:
			return ""
		}
	}
}

func TestAdmissionIsRenewedForAsLongAsItsRequestRuns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var renewals atomic.Int64
		client := stubClient(t, stubPermits(func() string {
			renewals.Add(1)
			return ""
		}))
		admission, err := client.Admit(t.Context(), NewCheck("p", "k"))
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(2*time.Hour + time.Second)
		admission.Release()
		time.Sleep(time.Hour)
		if got := renewals.Load(); got != 360 {
			t.Errorf("got %d renewals, want one every 20 s for two hours", got)
		}
	})
}

func TestAdmissionLogsTheLossOfItsPermit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		logger := slog.New(slog.NewTextHandler(&log, nil))
		client := stubClient(t, stubPermits(func() string { return unknownReservation }), WithLogger(logger))
		admission, err := client.Admit(t.Context(), NewCheck("p", "k"))
		if err != nil {
			t.Fatal(err)
		}
		defer admission.Release()
		time.Sleep(defaultTTL)
		synctest.Wait()
		if !strings.Contains(log.String(), "lost the concurrency permit") {
			t.Errorf("logged %q", &log)
		}
	})
}

func TestPermitOfACallerWhoHasGivenUpIsCancelled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, giveUp := context.WithCancel(t.Context())
		var requests []string
		client := stubClient(t, func(r *http.Request) string {
			requests = append(requests, r.Method+" "+r.URL.Path)
			giveUp()
			time.Sleep(time.Second)
			return stubPermits(nil)(r)
		})
		_, err := client.Admit(ctx, NewCheck("p", "k"))
		client.Close()
		want := []string{"POST /v1/check", "DELETE /v1/reservations/token"}
		if !errors.Is(err, context.Canceled) || !slices.Equal(requests, want) {
			t.Errorf("got %v after %v", err, requests)
		}
	})
}
