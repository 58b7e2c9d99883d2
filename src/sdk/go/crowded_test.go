package ratelimit_test

// The middleware in a site with a mounted application, static files, error pages and cache headers,
// behind a load balancer that writes address:port into X-Forwarded-For.

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"testing"

	"distributed-rate-limiter/ratelimit"
)

var crowdedStatuses = map[string]int{"/": 200, "/v1/": 200, "/static/go.mod": 200, "/missing": 404, "/bug": 500}

func crowdedSite(limit func(http.Handler) http.Handler) http.Handler {
	page := func(status int, text string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(status)
			fmt.Fprint(w, text)
		}
	}
	mounted := http.NewServeMux()
	mounted.Handle("/", page(200, "mounted"))
	mux := http.NewServeMux()
	mux.Handle("/{$}", page(200, "home"))
	mux.Handle("/bug", page(500, "our page"))
	mux.Handle("/v1/", http.StripPrefix("/v1", mounted))
	mux.Handle("/static/", http.StripPrefix("/static", http.FileServer(http.Dir("."))))
	limited := limit(mux)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Cache-Control", "public, max-age=60")
		w.Header().Set("CDN-Cache-Control", "max-age=60")
		w.Header().Set("Surrogate-Control", "max-age=60")
		limited.ServeHTTP(w, r)
	})
}

func visit(site http.Handler, path string) *httptest.ResponseRecorder {
	request := httptest.NewRequest(http.MethodGet, path, nil)
	request.Header.Set("X-Forwarded-For", fmt.Sprint("203.0.113.9, 192.0.2.1:", 1+rand.N(60_000)))
	response := httptest.NewRecorder()
	site.ServeHTTP(response, request)
	return response
}

func wantUncached(t *testing.T, response *httptest.ResponseRecorder, status int) {
	t.Helper()
	header := response.Result().Header
	equal(t, "status", response.Code, status)
	equal(t, "Cache-Control", header.Get("Cache-Control"), "no-store")
	equal(t, "headers for CDNs", header.Get("CDN-Cache-Control")+header.Get("Surrogate-Control"), "")
}

func TestEveryPathCountsOnceAndIsServedAsWithoutALimit(t *testing.T) {
	policy := newKey()
	limited := crowdedSite(ratelimit.Middleware{
		Client: newClient(t, cluster.Endpoints),
		Checks: func(r *http.Request) []ratelimit.Check {
			return []ratelimit.Check{ratelimit.NewCheck(policy, ratelimit.ForwardedIP(r, 1), ratelimit.Limits("5/hour"))}
		},
	}.Wrap)
	unlimited := crowdedSite(func(next http.Handler) http.Handler { return next })
	for path, status := range crowdedStatuses {
		got, want := visit(limited, path), visit(unlimited, path)
		got.Header().Del("RateLimit")
		got.Header().Del("RateLimit-Policy")
		equal(t, path, fmt.Sprint(got.Code, got.Header(), got.Body), fmt.Sprint(status, want.Header(), want.Body))
	}
	for path := range crowdedStatuses {
		wantUncached(t, visit(limited, path), 429)
	}
}

func TestHookThatOnlyLogsGetsTheDefaultRejection(t *testing.T) {
	client := newClient(t, cluster.Endpoints)
	for status, limit := range map[int]ratelimit.Middleware{
		429: limitBy(client, ratelimit.NewCheck("three", "abuser")),
		400: limitBy(client, ratelimit.NewCheck("three", "")),
		500: limitBy(client, ratelimit.NewCheck("unknown", "alice")),
		503: limitBy(newRefusedClient(t, ratelimit.Fail), ratelimit.NewCheck("three", "alice")),
	} {
		withoutHooks := visit(crowdedSite(limit.Wrap), "/")
		wantUncached(t, withoutHooks, status)

		calls := 0
		limit.OnDenied = func(http.ResponseWriter, *http.Request, ratelimit.Denial) { calls++ }
		limit.OnError = func(http.ResponseWriter, *http.Request, error) { calls++ }
		withHooks := visit(crowdedSite(limit.Wrap), "/")
		wantUncached(t, withHooks, status)
		equal(t, "calls", calls, 1)
		equal(t, "body", withHooks.Body.String(), withoutHooks.Body.String())
	}
}

func TestHooksOwnResponseIsSentAloneAndIsNotCached(t *testing.T) {
	limit := limitBy(newClient(t, cluster.Endpoints), ratelimit.NewCheck("three", "abuser"))
	limit.OnDenied = func(w http.ResponseWriter, _ *http.Request, _ ratelimit.Denial) {
		w.WriteHeader(http.StatusPaymentRequired)
		fmt.Fprint(w, "upgrade")
		w.(http.Flusher).Flush()
	}
	response := visit(crowdedSite(limit.Wrap), "/")
	wantUncached(t, response, http.StatusPaymentRequired)
	equal(t, "body", response.Body.String(), "upgrade")
	equal(t, "flushed", response.Flushed, true)
}

func TestNestedMiddlewareShowsEveryLimit(t *testing.T) {
	client, key := newClient(t, cluster.Endpoints), newKey()
	site := limitBy(client, ratelimit.NewCheck("five", key))
	route := limitBy(client, ratelimit.NewCheck("api", key))
	route.Headers = ratelimit.HeadersBoth
	header := call(site.Wrap(route.Wrap(http.NotFoundHandler()))).Header()
	equal(t, "policies", header.Get("RateLimit-Policy"), `"five";q=5;w=3600, "api";q=100;w=60`)
	equal(t, "tightest limit", header.Get("X-RateLimit-Limit"), "5")
}
