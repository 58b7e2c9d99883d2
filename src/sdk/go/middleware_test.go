package ratelimit_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"mime/multipart"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
)

func serve(t *testing.T, m ratelimit.Middleware) *httptest.Server {
	app := httptest.NewServer(m.Wrap(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusNoContent)
	})))
	t.Cleanup(app.Close)
	return app
}

func get(t *testing.T, app *httptest.Server, user string) *http.Response {
	resp, err := app.Client().Get(app.URL + "?user=" + user)
	if err != nil {
		t.Error(err)
		return &http.Response{}
	}
	resp.Body.Close()
	return resp
}

// limitBy returns middleware that makes the same checks for every request.
func limitBy(limiter ratelimit.Limiter, checks ...ratelimit.Check) ratelimit.Middleware {
	return ratelimit.Middleware{Client: limiter, Checks: func(*http.Request) []ratelimit.Check { return checks }}
}

// call passes a request to app, without a connection.
func call(app http.Handler) *httptest.ResponseRecorder {
	response := httptest.NewRecorder()
	app.ServeHTTP(response, httptest.NewRequest(http.MethodGet, "/", nil))
	return response
}

func perUser(r *http.Request) []ratelimit.Check {
	return []ratelimit.Check{ratelimit.NewCheck("five", r.URL.Query().Get("user"))}
}

func TestTwoApplicationsPassExactlyTheLimit(t *testing.T) {
	checks := func(r *http.Request) []ratelimit.Check {
		return append(perUser(r), ratelimit.NewCheck("ip", ratelimit.RemoteIP(r), ratelimit.Cost(2)))
	}
	apps := make([]*httptest.Server, 2)
	for i := range apps {
		apps[i] = serve(t, ratelimit.Middleware{Client: newClient(t, cluster.Endpoints), Checks: checks})
	}
	user := newKey()
	responses := make([]*http.Response, 40)
	var wg sync.WaitGroup
	for i := range responses {
		wg.Go(func() { responses[i] = get(t, apps[i%2], user) })
	}
	wg.Wait()

	statuses := map[int]int{}
	for _, resp := range responses {
		statuses[resp.StatusCode]++
		equal(t, "RateLimit-Policy", resp.Header.Get("RateLimit-Policy"), `"five";q=5;w=3600, "ip";q=1000;w=3600`)
		if resp.StatusCode == http.StatusTooManyRequests {
			want := fmt.Sprintf(`"five";r=0;t=%s;a=0;w=%[1]s, "ip";r=`, resp.Header.Get("Retry-After"))
			if got := resp.Header.Get("RateLimit"); !strings.HasPrefix(got, want) {
				t.Errorf("RateLimit = %s, want the prefix %s", got, want)
			}
		}
	}
	equal(t, "statuses", fmt.Sprint(statuses), "map[204:5 429:35]")
	equal(t, "used by the address", used(t, "ip", "127.0.0.1"), 10)
}

// Nothing is counted in these requests, so the headers do not depend on the time.
func TestHeadersEqualTheNodes(t *testing.T) {
	client, key := newClient(t, cluster.Endpoints), newKey()
	for _, pairs := range [][][2]string{
		{{"api", key}},
		{{"two-limits", key}, {"ip", key}},
		{{"five", key}, {"three", key}, {"five", key + "2"}},
		{{"three", "vip"}},
		{{"two-limits", key}, {"three", "abuser"}},
	} {
		var checks []ratelimit.Check
		var items []string
		for _, pair := range pairs {
			checks = append(checks, ratelimit.NewCheck(pair[0], pair[1], ratelimit.Cost(0)))
			items = append(items, fmt.Sprintf(`{"policy":%q,"key":%q,"cost":0}`, pair[0], pair[1]))
		}
		body := strings.NewReader(`{"checks":[` + strings.Join(items, ",") + `]}`)
		node, err := http.Post(cluster.Endpoints[0]+"/v1/check", "application/json", body)
		check(t, err)
		node.Body.Close()
		result, err := client.CheckAll(t.Context(), checks...)
		check(t, err)
		header := http.Header{}
		result.SetHeaders(header)
		for _, name := range []string{"RateLimit", "RateLimit-Policy", "Retry-After"} {
			equal(t, fmt.Sprint(name, pairs), header.Get(name), node.Header.Get(name))
		}
	}
	http.DefaultClient.CloseIdleConnections()
}

func TestMiddlewareDuringAnOutage(t *testing.T) {
	for fallback, want := range map[ratelimit.Fallback]int{ratelimit.Fail: 503, ratelimit.Deny: 503, ratelimit.Allow: 204} {
		app := serve(t, ratelimit.Middleware{Client: newRefusedClient(t, fallback), Checks: perUser})
		resp := get(t, app, "alice")
		equal(t, "status", resp.StatusCode, want)
		equal(t, "RateLimit-Policy", resp.Header.Get("RateLimit-Policy"), "")
		equal(t, "status for an oversized key", get(t, app, strings.Repeat("k", 300)).StatusCode, 400)
	}
}

func TestShortDeadlineDoesNotBypassTheLimit(t *testing.T) {
	handler := ratelimit.Middleware{
		Client: newClient(t, cluster.Endpoints, ratelimit.OnUnavailable(ratelimit.Allow)),
		Checks: func(*http.Request) []ratelimit.Check {
			return []ratelimit.Check{ratelimit.NewCheck("three", "abuser")}
		},
		OnError: func(w http.ResponseWriter, r *http.Request, _ error) { http.NotFound(w, r) },
	}.Wrap(http.NotFoundHandler())
	for timeout := time.Microsecond; timeout < 10*time.Millisecond; timeout *= 2 {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodGet, "/", nil))
		cancel()
		if w.Code != http.StatusTooManyRequests && w.Code != http.StatusServiceUnavailable {
			t.Errorf("a blocked key got status %d with a timeout of %v", w.Code, timeout)
		}
	}
}

func TestApplicationShapesTheResponse(t *testing.T) {
	app := serve(t, ratelimit.Middleware{
		Client: newClient(t, cluster.Endpoints),
		Checks: func(r *http.Request) []ratelimit.Check {
			if user := r.URL.Query().Get("user"); user != "exempt" {
				return []ratelimit.Check{ratelimit.NewCheck("three", user)}
			}
			return nil
		},
		OnDenied: func(w http.ResponseWriter, _ *http.Request, _ ratelimit.Denial) {
			w.WriteHeader(http.StatusForbidden)
		},
		OnError: func(w http.ResponseWriter, _ *http.Request, err error) {
			if errors.Is(err, ratelimit.ErrInvalidRequest) {
				w.WriteHeader(http.StatusUnauthorized)
			}
		},
	})
	for user, want := range map[string]int{"abuser": 403, "": 401, "exempt": 204} {
		equal(t, "status for "+user, get(t, app, user).StatusCode, want)
	}
}

func TestWebSocketHandshakesAreLimited(t *testing.T) {
	upgrade := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := w.(http.Hijacker).Hijack()
		if err != nil {
			t.Error(err)
			return
		}
		defer conn.Close()
		fmt.Fprint(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
	})
	app := httptest.NewServer(ratelimit.Middleware{Client: newClient(t, cluster.Endpoints), Checks: perUser}.Wrap(upgrade))
	defer app.Close()

	handshake, err := http.NewRequest(http.MethodGet, app.URL+"?user="+newKey(), nil)
	check(t, err)
	handshake.Header.Set("Connection", "Upgrade")
	handshake.Header.Set("Upgrade", "websocket")
	for _, want := range []int{101, 101, 101, 101, 101, 429} {
		resp, err := app.Client().Do(handshake)
		check(t, err)
		resp.Body.Close()
		equal(t, "status", resp.StatusCode, want)
	}
}

func TestLimitPerRequestWithoutHeaders(t *testing.T) {
	key := newKey()
	limits := map[string]string{"free": "1/hour", "pro": "2/hour"}
	app := serve(t, ratelimit.Middleware{
		Client:      newClient(t, cluster.Endpoints),
		OmitHeaders: true,
		Checks: func(r *http.Request) []ratelimit.Check {
			user := r.FormValue("user")
			return []ratelimit.Check{ratelimit.NewCheck("inline", key+user, ratelimit.Limits(limits[user]))}
		},
	})
	for user, statuses := range map[string][]int{"free": {204, 429}, "pro": {204, 204, 429}} {
		for _, want := range statuses {
			resp := get(t, app, user)
			equal(t, "status", resp.StatusCode, want)
			equal(t, "RateLimit headers", resp.Header.Get("RateLimit")+resp.Header.Get("RateLimit-Policy"), "")
			equal(t, "has Retry-After", resp.Header.Get("Retry-After") != "", want == 429)
		}
	}
}

// A fixedLimiter always gives the same decision.
type fixedLimiter ratelimit.Decision

func (f fixedLimiter) Admit(context.Context, ...ratelimit.Check) (ratelimit.Admission, error) {
	result := ratelimit.AtomicDecision{Allowed: f.Allowed, Decisions: []ratelimit.Decision{ratelimit.Decision(f)}}
	return ratelimit.Admission{AtomicDecision: result}, nil
}

func TestHeaderHasTheTimeUntilMorePermits(t *testing.T) {
	emptied := fixedLimiter{Policy: "p", Allowed: true, ResetAfter: 10 * time.Minute, ReplenishAfter: 5500 * time.Millisecond}
	app := serve(t, ratelimit.Middleware{Client: emptied, Checks: perUser})
	equal(t, "RateLimit", get(t, app, "alice").Header.Get("RateLimit"), `"p";r=0;t=6;a=0;w=6`)
}

func TestForwardedIPCountsFromTheRight(t *testing.T) {
	r := &http.Request{
		RemoteAddr: "192.0.2.1:80",
		Header:     http.Header{"X-Forwarded-For": {"forged, 2001:db8::1", "192.0.2.7:4711"}},
	}
	for proxies, want := range map[int]string{0: "192.0.2.1", 1: "192.0.2.7", 2: "2001:db8::1", 4: "192.0.2.1"} {
		equal(t, fmt.Sprint("address behind ", proxies), ratelimit.ForwardedIP(r, proxies), want)
	}
}

func TestUnixSocketHasNoAddress(t *testing.T) {
	var logged strings.Builder
	output := log.Writer()
	log.SetOutput(&logged)
	defer log.SetOutput(output)

	path := filepath.Join(t.TempDir(), "socket")
	listener, err := net.Listen("unix", path)
	check(t, err)
	defer listener.Close()
	checks := func(r *http.Request) []ratelimit.Check {
		return []ratelimit.Check{ratelimit.NewCheck("load", ratelimit.ForwardedIP(r, 1))}
	}
	limit := ratelimit.Middleware{Client: newClient(t, cluster.Endpoints), Checks: checks}
	go http.Serve(listener, limit.Wrap(http.NotFoundHandler()))

	dial := func(context.Context, string, string) (net.Conn, error) { return net.Dial("unix", path) }
	transport := http.Transport{DialContext: dial, DisableKeepAlives: true}
	status := func(header http.Header) int {
		request, err := http.NewRequest(http.MethodGet, "http://app/", nil)
		check(t, err)
		request.Header = header
		response, err := transport.RoundTrip(request)
		check(t, err)
		response.Body.Close()
		return response.StatusCode
	}
	equal(t, "status without an address", status(http.Header{}), http.StatusBadRequest)
	equal(t, "the log has advice", strings.Contains(logged.String(), "X-Forwarded-For"), true)
	equal(t, "status after following it", status(http.Header{"X-Forwarded-For": {"192.0.2.7"}}), http.StatusNotFound)
}

// A fullLimiter refuses every request with this code.
type fullLimiter string

func (code fullLimiter) Admit(context.Context, ...ratelimit.Check) (ratelimit.Admission, error) {
	return ratelimit.Admission{}, &ratelimit.Error{Code: string(code)}
}

func TestRequestWithoutAKeyIsToldToSendOne(t *testing.T) {
	client := newClient(t, cluster.Endpoints)
	response := call(limitBy(client, ratelimit.NewCheck("api", "")).Wrap(http.NotFoundHandler()))
	equal(t, "status", response.Code, http.StatusBadRequest)
	equal(t, "the body has advice", strings.Contains(response.Body.String(), "Send the API key"), true)
}

func TestLackOfRoomGets503(t *testing.T) {
	for _, code := range []string{"new-key-refused", "too-many-reservations", "key-overloaded"} {
		app := serve(t, ratelimit.Middleware{Client: fullLimiter(code), Checks: perUser})
		response := get(t, app, "alice")
		equal(t, "status for "+code, response.StatusCode, http.StatusServiceUnavailable)
		equal(t, "Retry-After", response.Header.Get("Retry-After"), "1")
	}
}

func TestHandlerReadsItsDecision(t *testing.T) {
	client := newClient(t, cluster.Endpoints)
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if result, ok := ratelimit.DecisionFromContext(r.Context()); ok {
			fmt.Fprint(w, result.Decisions[0].Remaining)
		}
	})
	limited := limitBy(client, ratelimit.NewCheck("five", newKey())).Wrap(handler)
	equal(t, "remaining", call(limited).Body.String(), "4")
	equal(t, "remaining if exempt", call(limitBy(client).Wrap(handler)).Body.String(), "")
}

func TestOuterHandlersSeeTheRouteAndTheUpload(t *testing.T) {
	form := &multipart.Form{}
	mux := http.NewServeMux()
	mux.HandleFunc("/{name}", func(_ http.ResponseWriter, r *http.Request) { r.MultipartForm = form })
	app := limitBy(fixedLimiter{Allowed: true}, ratelimit.NewCheck("api", "alice")).Wrap(mux)
	request := httptest.NewRequest(http.MethodPost, "/photo", nil)
	app.ServeHTTP(httptest.NewRecorder(), request)
	equal(t, "pattern", request.Pattern, "/{name}")
	equal(t, "form", request.MultipartForm, form)
}

func TestStubCanReadACheck(t *testing.T) {
	c := ratelimit.NewCheck("api", "alice", ratelimit.Cost(3), ratelimit.Limits("5/s"))
	equal(t, "check", fmt.Sprintln(c.Policy(), c.Key(), c.Cost(), c.Limits()), "api alice 3 [5/s]\n")
}

func TestHandlerAnswersItsOwnDenial(t *testing.T) {
	client := newClient(t, cluster.Endpoints)
	limit := limitBy(client, ratelimit.NewCheck("api", newKey()))
	reserve := func(client *ratelimit.Client, policy, key string) *httptest.ResponseRecorder {
		return call(limit.Wrap(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			reservation, err := client.Reserve(r.Context(), []ratelimit.Check{ratelimit.NewCheck(policy, key)})
			if err != nil {
				limit.WriteError(w, r, fmt.Errorf("reserving: %w", err))
				return
			}
			reservation.Close()
		})))
	}

	key := newKey()
	equal(t, "first status", reserve(client, "long-wait", key).Code, 200)
	denied := reserve(client, "long-wait", key)
	equal(t, "second status", denied.Code, 429)
	equal(t, "text", denied.Body.String(), "Rate limit exceeded: 1/150min. Retry in 3 hours.\n")
	equal(t, "policies", denied.Header().Get("RateLimit-Policy"), `"api";q=100;w=60, "long-wait";q=1;w=9000`)
	equal(t, "status if degraded", reserve(newRefusedClient(t, ratelimit.Deny), "api", key).Code, 503)
	equal(t, "status in an outage", reserve(newRefusedClient(t, ratelimit.Fail), "api", key).Code, 503)
	equal(t, "status for a mistake", reserve(client, "unknown", key).Code, 500)

	limit.OmitHeaders = true
	header := reserve(client, "three", "abuser").Header()
	equal(t, "RateLimit", header.Get("RateLimit"), "")
	equal(t, "Retry-After", header.Get("Retry-After"), "60")
}

func TestWorkKeepsThePermitsOfEveryLayer(t *testing.T) {
	client, key := newClient(t, cluster.Endpoints), newKey()
	var first, second func()
	handler := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		admission := ratelimit.AdmissionFromContext(r.Context())
		wantError(t, admission.Refund(r.Context()), ratelimit.ErrInvalidRequest, "Refundable")
		first, second = admission.Keep(), admission.Keep()
	})
	site := limitBy(client, ratelimit.NewCheck("one-at-a-time", key))
	route := limitBy(client, ratelimit.NewCheck("one-at-a-time", key+"-route"))
	call(site.Wrap(route.Wrap(handler)))

	held := func() uint64 { return used(t, "one-at-a-time", key) + used(t, "one-at-a-time", key+"-route") }
	first()
	first()
	equal(t, "permits while work runs", held(), 2)
	second()
	equal(t, "permits afterwards", held(), 0)
}

func TestExemptRequestRefundsNoOuterLimit(t *testing.T) {
	client, key := newClient(t, cluster.Endpoints), newKey()
	handler := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		check(t, ratelimit.AdmissionFromContext(r.Context()).Refund(r.Context()))
	})
	site := limitBy(client, ratelimit.NewCheck("five", key, ratelimit.Refundable()))
	call(site.Wrap(limitBy(client).Wrap(handler)))
	equal(t, "used", used(t, "five", key), 1)
}
