// Command bench measures the client's CPU time per check, beside go-redis running a Lua limiter.
// It starts its own node and redis-server.
//
//	RATELIMIT_BIN_DIR=$PWD/../../../../target/release go run .
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os/exec"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/internal/testcluster"
)

var fixedWindow = redis.NewScript(`
local used = redis.call("INCR", KEYS[1])
if used == 1 then redis.call("PEXPIRE", KEYS[1], ARGV[2]) end
return {used <= tonumber(ARGV[1]) and 1 or 0, ARGV[1] - used, redis.call("PTTL", KEYS[1])}`)

var (
	duration  = flag.Duration("duration", 2*time.Second, "length of each measurement")
	redisPort = flag.String("redis-port", "16399", "a free port for redis-server")
)

func main() {
	flag.Parse()
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	server := exec.Command("redis-server", "--bind", "127.0.0.1", "--port", *redisPort, "--save", "")
	if err := server.Start(); err != nil {
		return err
	}
	defer server.Process.Kill()
	cluster, err := testcluster.Start()
	if err != nil {
		return err
	}
	defer cluster.Stop()
	limiter, err := ratelimit.New(cluster.Endpoints)
	if err != nil {
		return err
	}
	rdb := redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + *redisPort})

	for _, inFlight := range []int{1, 100} {
		if err := measure("ratelimit", inFlight, func(key string) error {
			_, err := limiter.Check(ctx, "load", key)
			return err
		}); err != nil {
			return err
		}
		if err := measure("go-redis", inFlight, func(key string) error {
			return fixedWindow.Run(ctx, rdb, []string{key}, 1_000_000_000, 60_000).Err()
		}); err != nil {
			return err
		}
	}
	return nil
}

func measure(name string, inFlight int, check func(key string) error) error {
	var checks atomic.Int64
	var wg sync.WaitGroup
	errs := make(chan error, inFlight)
	start, end := cpuTime(), time.Now().Add(*duration)
	for i := range inFlight {
		wg.Go(func() {
			for key := fmt.Sprint("user-", i); time.Now().Before(end); checks.Add(1) {
				if err := check(key); err != nil {
					errs <- err
					return
				}
			}
		})
	}
	wg.Wait()
	if len(errs) > 0 {
		return <-errs
	}
	n := float64(checks.Load())
	fmt.Printf("%-9s %3d in flight: %6.1f µs of CPU per check, %7.0f checks/s\n",
		name, inFlight, float64((cpuTime()-start).Microseconds())/n, n/duration.Seconds())
	return nil
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
