//go:build go1.25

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

func TestStartSaysWhatIsWrong(t *testing.T) {
	policies := filepath.Join(t.TempDir(), "limits.toml")
	if err := os.WriteFile(policies, []byte(`policy.api.limit = "5/fortnight"`), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("RATELIMIT_BIN_DIR", t.TempDir())
	for want, config := range map[string]ratelimittest.Config{
		"fortnight":         {Binary: binary, Policies: policies},
		"RATELIMIT_BIN_DIR": {},
	} {
		if _, err := ratelimittest.Start(config); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want one that mentions %q", err, want)
		}
	}
}
