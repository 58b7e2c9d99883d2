package ratelimit_test

import (
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/ratelimittest"
)

// Both the client and the policy fail open, so a flood that overloaded either would get through.
func TestFloodOfADeniedKeyIsDeniedAndCountedInFull(t *testing.T) {
	const callers = 200
	const requestsEach = 5
	for name, c := range map[string]struct {
		limits  string
		granted int
	}{
		"over its limit": {`["3/hour"]`, 3},
		"reserving":      {`["3/hour", "1000 concurrent"]`, 3},
		"blocked":        {`["blocked"]`, 0},
	} {
		t.Run(name, func(t *testing.T) {
			node := startNode(t, "[policy.api]\non_failure = 'allow'\nlimits = "+c.limits)
			var degraded atomic.Int64
			countDegraded := ratelimit.OnOutcome(func(outcome ratelimit.Outcome) {
				if outcome.Degraded {
					degraded.Add(1)
				}
			})
			client := node.Client(t, ratelimit.OnUnavailable(ratelimit.Allow), countDegraded)
			var granted atomic.Int64
			app := limitBy(client, ratelimit.NewCheck("api", "flooder")).Wrap(
				http.HandlerFunc(func(http.ResponseWriter, *http.Request) { granted.Add(1) }))

			var wg sync.WaitGroup
			for range callers {
				wg.Go(func() {
					for range requestsEach {
						call(app)
					}
				})
			}
			wg.Wait()

			equal(t, "degraded decisions", degraded.Load(), 0)
			equal(t, "grants", int(granted.Load()), c.granted)
			equal(t, "denials in the metrics", countedDenials(t, node), callers*requestsEach-c.granted)
		})
	}
}

// countedDenials returns the sum of the node's ratelimit_denials_total.
func countedDenials(t *testing.T, node *ratelimittest.Node) int {
	response, err := http.Get(node.Endpoints[0] + "/metrics")
	check(t, err)
	defer response.Body.Close()
	metrics, err := io.ReadAll(response.Body)
	check(t, err)

	total := 0
	for line := range strings.Lines(string(metrics)) {
		if strings.HasPrefix(line, "ratelimit_denials_total{") {
			count, err := strconv.Atoi(strings.Fields(line)[1])
			check(t, err)
			total += count
		}
	}
	return total
}
