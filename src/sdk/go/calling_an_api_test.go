//go:build go1.25

package ratelimit_test

// The hook of the guide "Calling a rate-limited API".

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/internal/testcluster"
	"distributed-rate-limiter/ratelimit/ratelimittest"
)

type throttle struct {
	limiter *ratelimit.Client
	account string
}

func (t throttle) RoundTrip(request *http.Request) (*http.Response, error) {
	ctx := request.Context()
	if _, err := t.limiter.Wait(ctx, "provider-requests", t.account); err != nil {
		if request.Body != nil {
			request.Body.Close() // as every RoundTripper must
		}
		return nil, err
	}
	response, err := http.DefaultTransport.RoundTrip(request)
	if err == nil && response.StatusCode == http.StatusTooManyRequests {
		retryAfter := ratelimit.RetryAfter(response.Header.Get("Retry-After"))
		if _, err := t.limiter.Pause(ctx, "provider-requests", t.account, retryAfter); err != nil {
			slog.Warn("cannot pause the other workers", "error", err)
		}
	}
	return response, err
}

func TestGuideQuotesTheHook(t *testing.T) {
	guide := readFile(t, testcluster.RepoPath("src/docs/guides/calling-an-api.md"))
	_, rest, hasBlock := strings.Cut(guide, "```go\n")
	block, _, _ := strings.Cut(rest, "```")
	equal(t, "quoted", hasBlock && strings.Contains(readFile(t, "calling_an_api_test.go"), block), true)
}

func TestHookCountsEveryAttemptAndSendsNoneDuringAPause(t *testing.T) {
	policies := testcluster.RepoPath("src/sdk/python/examples/calling_an_api/limits.toml")
	node := ratelimittest.New(t, ratelimittest.Config{Policies: policies})

	retryAfters := map[int32]string{1: "0", 3: "3600"}
	var calls atomic.Int32
	provider := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if retryAfter, isRefused := retryAfters[calls.Add(1)]; isRefused {
			w.Header().Set("Retry-After", retryAfter)
			w.WriteHeader(http.StatusTooManyRequests)
		}
	}))
	defer provider.Close()

	client := http.Client{Transport: throttle{node.Client(t), "our-account"}, Timeout: longTimeout}
	for _, status := range []int{429, 200, 429} {
		response, err := client.Get(provider.URL)
		check(t, err)
		response.Body.Close()
		equal(t, "status", response.StatusCode, status)
	}
	_, err := client.Get(provider.URL)
	wantError(t, err, ratelimit.ErrRateLimitExceeded, "provider-requests")
	equal(t, "calls", calls.Load(), 3)

	admin := node.Client(t, ratelimit.WithToken(node.AdminToken))
	check(t, admin.Unblock(t.Context(), "provider-requests", "our-account"))
	usage, err := admin.Usage(t.Context(), "provider-requests", "our-account")
	check(t, err)
	equal(t, "requests counted today", usage.Limits[1].Used, 3)
}
