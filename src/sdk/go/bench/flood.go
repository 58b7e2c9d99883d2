package main

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	"distributed-rate-limiter/ratelimit"
)

// floodReport is described in benches/compare/overload.py.
type floodReport struct {
	Seconds   float64          `json:"seconds"`
	Outcomes  map[string]int   `json:"outcomes"`
	LatencyUs map[string]int64 `json:"latency_us"`
}

// flood sends checks through one client for each node, and goes on after errors.
func flood(opts options) floodReport {
	var clients []*ratelimit.Client
	for _, url := range opts.URLs {
		client, err := ratelimit.New([]string{url})
		exitOnError(err)
		clients = append(clients, client)
	}

	var lock sync.Mutex
	var latencies []time.Duration
	outcomes := map[string]int{}
	seconds := opts.RunSeconds[0]

	generate(opts, seconds, func() {
		client := clients[rand.IntN(len(clients))]
		key := "key-" + strconv.Itoa(rand.IntN(opts.Keys))
		sent := time.Now()
		decision, err := client.Check(context.Background(), opts.Policy, key)
		latency := time.Since(sent)

		lock.Lock()
		defer lock.Unlock()
		outcomes[outcomeOf(decision, err)]++
		if err == nil {
			latencies = append(latencies, latency)
		}
	})

	slices.Sort(latencies)
	percentiles := map[string]int64{"p50": 0, "p99": 0}
	if len(latencies) > 0 {
		percentiles["p50"] = latencies[len(latencies)/2].Microseconds()
		percentiles["p99"] = latencies[len(latencies)*99/100].Microseconds()
	}
	return floodReport{Seconds: seconds, Outcomes: outcomes, LatencyUs: percentiles}
}

func outcomeOf(decision ratelimit.Decision, err error) string {
	failure, ok := errors.AsType[*ratelimit.Error](err)
	switch {
	case ok:
		return failure.Code
	case decision.Source == ratelimit.SourceDegraded:
		return "degraded"
	case decision.Allowed:
		return "allowed"
	default:
		return "denied"
	}
}
