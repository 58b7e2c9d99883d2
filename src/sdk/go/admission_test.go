package ratelimit_test

import (
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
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

func TestBurstUnderAConcurrencyLimitSharesConnections(t *testing.T) {
	relay := newRelay(t)
	client := newClient(t, relay.endpoints, ratelimit.OnUnavailable(ratelimit.Allow))
	limits := ratelimit.Limits("10/hour", "2 concurrent")
	var handlers atomic.Int64
	handler := http.HandlerFunc(func(http.ResponseWriter, *http.Request) { handlers.Add(1) })
	app := limitBy(client, ratelimit.NewCheck("burst", newKey(), limits)).Wrap(handler)

	var wg sync.WaitGroup
	for range burst {
		wg.Go(func() { call(app) })
	}
	wg.Wait()
	t.Logf("%d handlers ran, over %d connections", handlers.Load(), relay.connections.Load())
	equal(t, "2 to 10 handlers ran", handlers.Load() >= 2 && handlers.Load() <= 10, true)
	equal(t, "the connections are bounded", relay.connections.Load() <= 96, true)
	equal(t, "separate reservations", relay.count("POST /v1/reservations?"), 0)
}
