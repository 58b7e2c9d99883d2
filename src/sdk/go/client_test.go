package ratelimit_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
)

func TestConcurrentChecksEachGetTheirOwnAnswer(t *testing.T) {
	client, key := newClient(t, cluster.Endpoints), newKey()
	var allowed atomic.Int64
	var wg sync.WaitGroup
	for i := range uint64(burst / 3) {
		wg.Go(func() {
			d, err := client.Check(t.Context(), "tokens", fmt.Sprint(key, i), ratelimit.Cost(i))
			if err != nil || d.Remaining != 1000-i {
				t.Errorf("cost %d: got %+v, %v", i, d, err)
			}
		})
		wg.Go(func() {
			if d, err := client.Check(t.Context(), "five", key); err != nil {
				t.Error(err)
			} else if d.Allowed {
				allowed.Add(1)
			}
		})
		wg.Go(func() {
			if _, err := client.Check(t.Context(), "missing", key); !strings.Contains(fmt.Sprint(err), "unknown-policy") {
				t.Errorf("got error %v, want unknown-policy", err)
			}
		})
	}
	wg.Wait()
	equal(t, "allowed", allowed.Load(), 5)
}

func TestStalledRequestDoesNotBlockLaterCalls(t *testing.T) {
	relay := newRelay(t)
	client := newClient(t, relay.endpoints, ratelimit.WithTimeout(time.Hour))
	relay.holdNext.Store(true)
	go client.Check(t.Context(), "load", "stalled")
	eventually(t, "the response is held", func() bool { return !relay.holdNext.Load() })
	ctx, cancel := context.WithTimeout(t.Context(), longTimeout)
	defer cancel()
	_, err := client.Check(ctx, "load", "later")
	check(t, err)
}

func TestDenialCache(t *testing.T) {
	deny := func(client *ratelimit.Client, key string) ratelimit.Decision {
		d, err := client.Check(t.Context(), "three", key, ratelimit.Cost(2))
		if d.Allowed {
			d, err = client.Check(t.Context(), "three", key, ratelimit.Cost(2))
		}
		check(t, err)
		equal(t, "allowed", d.Allowed, false)
		return d
	}
	client, key := newClient(t, cluster.Endpoints, ratelimit.WithDenialCacheSize(2)), newKey()
	eventually(t, "a denial is cached", func() bool { return deny(client, key).Source == ratelimit.SourceCached })

	check(t, newAdmin(t, cluster.Endpoints).Reset(t.Context(), "three", key))
	eventually(t, "another client's reset takes effect", func() bool {
		d, _ := client.Check(t.Context(), "three", key, ratelimit.Cost(2))
		return d.Allowed
	})

	disabled := newClient(t, cluster.Endpoints)
	for range 4 {
		deny(client, newKey())
		deny(disabled, key)
		equal(t, "source", deny(client, "abuser").Source, ratelimit.SourceBlocked)
	}
	equal(t, "entries", client.CachedDenials(), 2)
	equal(t, "entries by default", disabled.CachedDenials(), 0)
}

func TestWait(t *testing.T) {
	relay := newRelay(t)
	client, key := newClient(t, relay.endpoints), newKey()
	ctx, cancel := context.WithTimeout(t.Context(), longTimeout)
	defer cancel()
	for range 2 {
		d, err := client.Wait(ctx, "one-per-second", key)
		check(t, err)
		equal(t, "allowed", d.Allowed, true)
	}
	equal(t, "requests", relay.count("POST"), 2)

	_, err := client.Wait(ctx, "three", key, ratelimit.Cost(3))
	check(t, err)
	_, err = client.Wait(ctx, "three", key, ratelimit.Cost(3))
	wantError(t, err, ratelimit.ErrRateLimitExceeded, "three")

	d, err := client.Wait(t.Context(), "three", "abuser")
	wantError(t, err, ratelimit.ErrRateLimitExceeded, "three")
	equal(t, "source", d.Source, ratelimit.SourceBlocked)

	ctx, cancel = context.WithCancel(t.Context())
	time.AfterFunc(100*time.Millisecond, cancel)
	_, err = client.Wait(ctx, "three", key)
	wantError(t, err, context.Canceled, "cancelled")
}

func TestPause(t *testing.T) {
	admin := newAdmin(t, cluster.Endpoints)
	client := newClient(t, cluster.Endpoints)
	for _, key := range []string{"https://example.com/a b?c", "..", "pause"} {
		pausedFor, err := client.Pause(t.Context(), "upstream", key, 5*time.Hour)
		check(t, err)
		equal(t, "the pause, capped at max_pause", pausedFor, time.Hour)
		d, err := client.Check(t.Context(), "upstream", key)
		check(t, err)
		equal(t, "source", d.Source, ratelimit.SourceBlocked)
		check(t, admin.Unblock(t.Context(), "upstream", key)) // other tests list all overrides
	}

	_, err := client.Pause(t.Context(), "three", newKey(), time.Second)
	wantError(t, err, ratelimit.ErrUnauthorized, "max_pause")
}

func TestInvalidRequestsNeverFallBack(t *testing.T) {
	client := newClient(t, cluster.Endpoints, ratelimit.OnUnavailable(ratelimit.Allow))
	for text, c := range map[string]ratelimit.Check{
		"missing":          ratelimit.NewCheck("missing", "k"),
		"at most 256":      ratelimit.NewCheck("api", strings.Repeat("k", 2<<20)),
		"not UTF-8":        ratelimit.NewCheck("api", "\xff"),
		"body-too-large":   ratelimit.NewCheck(strings.Repeat("p", 2<<20), "k"),
		"cost-above-limit": ratelimit.NewCheck("api", "k", ratelimit.Cost(101)),
	} {
		_, err := client.CheckAll(t.Context(), c)
		equal(t, "MayHaveCounted", wantError(t, err, ratelimit.ErrInvalidRequest, text).MayHaveCounted, false)
	}
}

func TestNewRejectsBadEndpoints(t *testing.T) {
	for _, endpoints := range [][]string{nil, {"localhost:7480"}, {"http://"}, {"http://user:password@node"}} {
		if _, err := ratelimit.New(endpoints); err == nil {
			t.Errorf("New(%q) succeeded", endpoints)
		}
	}
}

func TestTLSAndTokens(t *testing.T) {
	t.Parallel()
	secure := startCluster(t, "--secure")
	ca, err := os.ReadFile(filepath.Join(secure.Certs, "ca.pem"))
	check(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	try := func(config *tls.Config, token string) (ratelimit.Decision, error) {
		client := newClient(t, secure.Endpoints,
			ratelimit.WithTLS(config), ratelimit.WithToken(token), ratelimit.OnUnavailable(ratelimit.Allow))
		return client.Check(t.Context(), "api-key", "sk-1")
	}

	d, err := try(&tls.Config{RootCAs: roots}, secure.ClientToken+"\n")
	check(t, err)
	equal(t, "source", d.Source, ratelimit.SourceOwner)
	equal(t, "first allowed", d.Allowed, true)
	d, err = try(&tls.Config{RootCAs: roots}, secure.ClientToken)
	check(t, err)
	equal(t, "second allowed", d.Allowed, false)
	_, err = try(&tls.Config{RootCAs: roots}, "wrong")
	wantError(t, err, ratelimit.ErrUnauthorized, "token")
	_, err = try(nil, secure.ClientToken)
	wantError(t, err, ratelimit.ErrUnauthorized, "certificate")
}

func TestPolicies(t *testing.T) {
	admin := newAdmin(t, cluster.Endpoints)
	toml, etag, err := admin.Policies(t.Context())
	check(t, err)
	_, err = admin.SetPolicies(t.Context(), "x=", etag)
	wantError(t, err, ratelimit.ErrInvalidRequest, "line 1, column 3")

	newETag, err := admin.SetPolicies(t.Context(), toml+"[policy.added]\nlimit = \"7/min\"\n", etag)
	check(t, err)
	d, err := admin.Check(t.Context(), "added", "k")
	check(t, err)
	equal(t, "limit", d.Limit, 7)

	_, err = admin.SetPolicies(t.Context(), toml, etag)
	wantError(t, err, ratelimit.ErrPoliciesChanged, "policies-changed")
	_, etag, err = admin.Policies(t.Context())
	check(t, err)
	equal(t, "ETag", etag, newETag)
}

func TestEnvironmentIsTheDefault(t *testing.T) {
	t.Setenv("RATELIMIT_ENDPOINTS", "127.0.0.1:7400,http://127.0.0.1:1, "+cluster.Endpoints[0]+",")
	t.Setenv("RATELIMIT_TOKEN", cluster.AdminToken)
	_, _, err := newClient(t, nil).Policies(t.Context())
	check(t, err)
	_, _, err = newClient(t, nil, ratelimit.WithToken("wrong")).Policies(t.Context())
	wantError(t, err, ratelimit.ErrUnauthorized, "token")
}

func TestNodesAdviceOnItsConfigurationIsLogged(t *testing.T) {
	node := startNode(t, "[policy.api]\nlimit = \"5/min\"\n")
	var log strings.Builder
	client := newClient(t, node.Endpoints, ratelimit.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
	_, err := client.Check(t.Context(), "inline", "k", ratelimit.Limits("1/min"))
	wantError(t, err, ratelimit.ErrInvalidRequest, "inline-limits-disabled")
	if !strings.Contains(log.String(), "set allow_inline_limits") {
		t.Errorf("the log has no advice: %s", &log)
	}
}
