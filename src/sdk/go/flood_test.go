package ratelimit_test

import (
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/ratelimittest"
)

// Both the client and the policy fail open, so a flood that overloaded either would get through.
func TestFloodOfADeniedKeyIsDeniedAndCountedInFull(t *testing.T) {
	node := startNode(t, `
		[policy]
		exhausted = { on_failure = "allow", limits = ["3/hour"] }
		reserving = { on_failure = "allow", limits = ["3/hour", "1000 concurrent"] }
		banned = { on_failure = "allow", limits = ["blocked"] }`)
	for policy, grants := range map[string]int{"exhausted": 3, "reserving": 3, "banned": 0} {
		t.Run(policy, func(t *testing.T) {
			var degraded atomic.Int64
			countDegraded := ratelimit.OnOutcome(func(outcome ratelimit.Outcome) {
				if outcome.Degraded {
					degraded.Add(1)
				}
			})
			client := node.Client(t, ratelimit.OnUnavailable(ratelimit.Allow), countDegraded)
			app := limitBy(client, ratelimit.NewCheck(policy, "flooder")).Wrap(
				http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
			deniedBefore := countedDenials(t, node)

			statuses := make(chan int, burst)
			for range burst {
				go func() { statuses <- call(app).Code }()
			}
			responses := map[int]int{}
			for range burst {
				responses[<-statuses]++
			}

			equal(t, "degraded decisions", degraded.Load(), 0)
			equal(t, "grants", responses[http.StatusOK], grants)
			equal(t, "denials", responses[http.StatusTooManyRequests], burst-grants)
			equal(t, "denials in the metrics", countedDenials(t, node)-deniedBefore, burst-grants)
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
