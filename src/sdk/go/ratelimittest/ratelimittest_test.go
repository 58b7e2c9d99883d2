package ratelimittest_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/internal/testcluster"
	"distributed-rate-limiter/ratelimit/ratelimittest"
)

var binary = filepath.Join(testcluster.BinDir(), "ratelimitd")

func TestResetClearsCountsAndCachedDenials(t *testing.T) {
	node := ratelimittest.New(t, ratelimittest.Config{Binary: binary})
	client := node.Client(t, ratelimit.WithDenialCacheSize(1))
	for round := range 3 {
		node.Reset(t)
		for _, want := range []bool{true, false} {
			decision, err := client.Check(t.Context(), "inline", "k", ratelimit.Limits("1/hour"))
			if err != nil || decision.Allowed != want {
				t.Fatalf("round %d: got %+v, %v; want Allowed to be %v", round, decision, err, want)
			}
		}
	}
}

func TestARunningNodeGetsTheTestsPolicies(t *testing.T) {
	running := ratelimittest.New(t, ratelimittest.Config{Binary: binary})
	t.Setenv("RATELIMIT_TEST_URL", running.Endpoints[0])
	t.Setenv("RATELIMIT_BIN_DIR", t.TempDir())
	config := ratelimittest.Config{Policies: testcluster.RepoPath("config/limits.toml")}

	spendAll := func(t *testing.T, node *ratelimittest.Node) {
		for _, want := range []bool{true, false} {
			decision, err := node.Client(t).Check(t.Context(), "login", "k", ratelimit.Cost(5))
			if err != nil || decision.Allowed != want {
				t.Fatalf("got %+v, %v; want Allowed to be %v", decision, err, want)
			}
		}
	}
	for _, name := range []string{"first", "second"} {
		t.Run(name, func(t *testing.T) {
			node := ratelimittest.New(t, config)
			if node.AdminToken != running.AdminToken {
				t.Errorf("got the admin token %q, want %q", node.AdminToken, running.AdminToken)
			}
			spendAll(t, node)
			node.Reset(t)
			spendAll(t, node)
		})
	}
}

func TestStartSaysWhatIsWrong(t *testing.T) {
	policies := filepath.Join(t.TempDir(), "limits.toml")
	if err := os.WriteFile(policies, []byte(`policy.api.limit = "5/fortnight"`), 0o600); err != nil {
		t.Fatal(err)
	}
	durable, err := testcluster.Start()
	if err != nil {
		t.Fatal(err)
	}
	defer durable.Stop()

	t.Setenv("RATELIMIT_BIN_DIR", t.TempDir())
	for want, config := range map[string]ratelimittest.Config{
		"fortnight":         {Binary: binary, Policies: policies},
		"RATELIMIT_BIN_DIR": {},
		"not a test node":   {URL: durable.Endpoints[0]},
		"cannot reach":      {URL: "http://127.0.0.1:2"},
		"not an http://":    {URL: "localhost:7480"},
	} {
		if _, err := ratelimittest.Start(config); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want one that mentions %q", err, want)
		}
	}
}
