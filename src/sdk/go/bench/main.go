// Command bench generates load for `tools/bench`, through this SDK or through redis_rate.
// benches/compare/sdks.py describes the argument and the output.
package main

import (
	"context"
	"encoding/json"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/go-redis/redis_rate/v10"
	"github.com/redis/go-redis/v9"

	"distributed-rate-limiter/ratelimit"
)

type options struct {
	Client        string    `json:"client"`
	URLs          []string  `json:"urls"`
	InFlight      int       `json:"in_flight"`
	Rate          int       `json:"rate"`
	Keys          int       `json:"keys"`
	Policy        string    `json:"policy"`
	RunSeconds    []float64 `json:"run_seconds"`
	Permits       int       `json:"permits"`
	WindowSeconds int       `json:"window_seconds"`
	Address       string    `json:"address"`
}

type report struct {
	Checks              int64   `json:"checks"`
	Allowed             int64   `json:"allowed"`
	Seconds             float64 `json:"seconds"`
	TotalLatencySeconds float64 `json:"total_latency_seconds"`
	CPUSeconds          float64 `json:"cpu_seconds"`
}

// A checkFunc sends one check, and reports whether it was granted.
type checkFunc func(key string) bool

func main() {
	if len(os.Args) != 2 {
		log.Fatal("expected one argument; run this program through `tools/bench sdks`")
	}
	var opts options
	exitOnError(json.Unmarshal([]byte(os.Args[1]), &opts))

	output := json.NewEncoder(os.Stdout)
	if opts.Client == "flood" {
		exitOnError(output.Encode(flood(opts)))
		return
	}

	if opts.Address != "" {
		serve(opts)
		return
	}

	connect := map[string]func(options) checkFunc{"sdk": connectSDK, "redis": connectRedis, "web": connectApplication}
	check := connect[opts.Client](opts)
	for _, seconds := range opts.RunSeconds {
		exitOnError(output.Encode(measure(opts, check, seconds)))
	}
}

func connectSDK(opts options) checkFunc {
	client, err := ratelimit.New(opts.URLs)
	exitOnError(err)

	return func(key string) bool {
		decision, err := client.Check(context.Background(), "load", key)
		exitOnError(err)
		return decision.Allowed
	}
}

func connectRedis(opts options) checkFunc {
	allow := newRedisLimiter(opts)
	return func(key string) bool { return allow(context.Background(), key) }
}

func newRedisLimiter(opts options) func(ctx context.Context, key string) bool {
	config, err := redis.ParseURL(opts.URLs[0])
	exitOnError(err)
	limiter := redis_rate.NewLimiter(redis.NewClient(config))
	limit := redis_rate.Limit{Rate: opts.Permits, Burst: opts.Permits, Period: time.Duration(opts.WindowSeconds) * time.Second}

	return func(ctx context.Context, key string) bool {
		result, err := limiter.Allow(ctx, key, limit)
		exitOnError(err)
		return result.Allowed > 0
	}
}

func measure(opts options, check checkFunc, seconds float64) report {
	var checks atomic.Int64
	var allowed atomic.Int64
	var totalLatency atomic.Int64
	started := time.Now()
	cpuBefore := cpuTime()

	generate(opts, seconds, func() {
		sent := time.Now()
		if check("key-" + strconv.Itoa(rand.IntN(opts.Keys))) {
			allowed.Add(1)
		}
		totalLatency.Add(int64(time.Since(sent)))
		checks.Add(1)
	})

	return report{
		Checks:              checks.Load(),
		Allowed:             allowed.Load(),
		Seconds:             time.Since(started).Seconds(),
		TotalLatencySeconds: time.Duration(totalLatency.Load()).Seconds(),
		CPUSeconds:          (cpuTime() - cpuBefore).Seconds(),
	}
}

// generate calls checkRandomKey on a schedule or in a closed loop, and waits for all calls.
func generate(opts options, seconds float64, checkRandomKey func()) {
	var callers sync.WaitGroup
	started := time.Now()
	if opts.Rate > 0 {
		interval := time.Second / time.Duration(opts.Rate)
		for due := time.Duration(0); max(due, time.Since(started)).Seconds() < seconds; due += interval {
			time.Sleep(due - time.Since(started))
			callers.Go(checkRandomKey)
		}
	} else {
		for range opts.InFlight {
			callers.Go(func() {
				for time.Since(started).Seconds() < seconds {
					checkRandomKey()
				}
			})
		}
	}
	callers.Wait()
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	exitOnError(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func exitOnError(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
