package ratelimit_test

import (
	"net/http"
	"regexp"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
)

func matches(t *testing.T, what, got, pattern string) {
	t.Helper()
	if !regexp.MustCompile("^" + pattern + "$").MatchString(got) {
		t.Errorf("%s = %q, want a match of %q", what, got, pattern)
	}
}

func TestResponseSaysWhyAndShowsOnlyUsablePermits(t *testing.T) {
	node := startNode(t, `
		[policy]
		address.limit = "1000/hour"
		rate.limits = ["1/hour", "5/day"]
		quota.limit = "1/calendar-year"
		admin.limit = "1/hour"
		file.limit = "blocked"
		login = { limits = ["1/hour", "5/day"], block_for = "1day" }
		paused.limit = "1/hour"`)
	admin := node.Client(t, ratelimit.WithToken(node.AdminToken))
	check(t, admin.Block(t.Context(), "admin", "alice", time.Hour, ratelimit.Note("a chargeback")))
	_, err := admin.Pause(t.Context(), "paused", "alice", time.Hour)
	check(t, err)

	for _, c := range []struct {
		policy   string
		reason   string
		usages   string
		policies string
	}{
		{"rate", "Rate limit exceeded: 1/hour", `"address";r=\d+;t=\d+;a=\d+;w=\d+, "rate:1/hour";r=0;t=\d+;a=0;w=\d+`, `"rate:1/hour";q=1;w=3600, .*`},
		{"quota", "Rate limit exceeded: 1/calendar-year", `"address";r=\d+;t=\d+;a=\d+;w=\d+, "quota";r=0;t=\d+;a=0;w=\d+`, `"quota";q=1;w=\d+`},
		{"admin", "Access is blocked", `"admin";r=0;t=\d+;a=0;w=\d+`, `"admin";q=0`},
		{"file", "Access is blocked", `"file";r=0;t=\d+;a=0;w=\d+`, `"file";q=0`},
		{"login", "Access is blocked", `"login:[^"]+";r=0;t=\d+;a=0;w=\d+`, `"login:1/hour";q=1;w=3600, .*`},
		{"paused", "Access is paused", `"paused";r=0;t=\d+;a=0;w=\d+`, `"paused";q=0`},
	} {
		t.Run(c.policy, func(t *testing.T) {
			limit := limitBy(admin, ratelimit.NewCheck("address", "192.0.2.1"), ratelimit.NewCheck(c.policy, "alice"))
			app := limit.Wrap(http.NotFoundHandler())
			call(app) // uses up the limit
			call(app) // starts the block of block_for

			response := call(app)
			equal(t, "status", response.Code, http.StatusTooManyRequests)
			matches(t, "body", response.Body.String(), c.reason+`\.( Retry in (about )?\d+ \w+\.)?\n`)
			matches(t, "RateLimit", response.Header().Get("RateLimit"), c.usages)
			matches(t, "RateLimit-Policy", response.Header().Get("RateLimit-Policy"), `"address";q=1000;w=3600, `+c.policies)
		})
	}
}

func TestMessageRoundsTheWaitUp(t *testing.T) {
	for wait, want := range map[time.Duration]string{
		time.Millisecond:          "1 second",
		1001 * time.Millisecond:   "2 seconds",
		119 * time.Second:         "119 seconds",
		119500 * time.Millisecond: "2 minutes",
		2 * time.Minute:           "2 minutes",
		130 * time.Second:         "3 minutes",
		3630 * time.Second:        "about 60 minutes",
		7199 * time.Second:        "120 minutes",
		87120 * time.Second:       "about 24 hours",
		87300 * time.Second:       "25 hours",
		119 * time.Minute:         "119 minutes",
		2 * time.Hour:             "2 hours",
		47 * time.Hour:            "47 hours",
		48 * time.Hour:            "2 days",
		49 * time.Hour:            "3 days",
	} {
		decision := ratelimit.Decision{RetryAfter: wait, Cause: ratelimit.Cause{Type: "of_a_later_release"}}
		equal(t, "message", ratelimit.Denial{Decision: decision}.Message(), "Access is blocked. Retry in "+want+".")
	}
}

func TestHookGetsTheKeyWithTheLongestWait(t *testing.T) {
	user := newKey()
	limit := limitBy(newClient(t, cluster.Endpoints, ratelimit.WithDenialCacheSize(1)),
		ratelimit.NewCheck("api", newKey()),
		ratelimit.NewCheck("three", newKey(), ratelimit.Cost(3)),
		ratelimit.NewCheck("inline", user, ratelimit.Limits("1/day")),
		ratelimit.NewCheck("five", newKey(), ratelimit.Cost(5)))
	var denial ratelimit.Denial
	limit.OnDenied = func(_ http.ResponseWriter, _ *http.Request, d ratelimit.Denial) { denial = d }
	app := limit.Wrap(http.NotFoundHandler())

	eventually(t, "a denial is cached", func() bool {
		call(app)
		return denial.Source == ratelimit.SourceCached
	})
	equal(t, "key", denial.Key, user)
	equal(t, "policy", denial.Policy, "inline")
	equal(t, "cause", denial.Cause.String(), "limit 1/day")
	equal(t, "decisions", len(denial.Result.Decisions), 4)
}

func TestHandlersOwnResponsesHaveTheHeaders(t *testing.T) {
	client := newClient(t, cluster.Endpoints)
	for name, handler := range map[string]http.Handler{
		"error":        http.NotFoundHandler(),
		"redirect":     http.RedirectHandler("/elsewhere", http.StatusFound),
		"missing file": http.FileServer(http.Dir(t.TempDir() + "/missing")),
		"own buffer":   http.TimeoutHandler(http.NotFoundHandler(), longTimeout, ""),
	} {
		response := call(limitBy(client, ratelimit.NewCheck("five", newKey())).Wrap(handler))
		matches(t, name, response.Result().Header.Get("RateLimit"), `"five";r=4;t=\d+;a=4;w=\d+`)
	}
}
