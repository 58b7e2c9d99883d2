// Command example serves HTTP with a limit per user and a limit per address. It uses the
// policies that `tools/dev --policies config/limits.toml` serves.
//
//	go run ./example -endpoints http://127.0.0.1:7480
//	curl -i 'http://127.0.0.1:8080/?user=alice'
package main

import (
	"flag"
	"fmt"
	"log"
	"net/http"
	"strings"

	"distributed-rate-limiter/ratelimit"
)

func main() {
	endpoints := flag.String("endpoints", "http://127.0.0.1:7480", "comma-separated URLs of the nodes")
	listen := flag.String("listen", "127.0.0.1:8080", "address to serve on")
	flag.Parse()

	limiter, err := ratelimit.New(strings.Split(*endpoints, ","))
	if err != nil {
		log.Fatal(err)
	}
	limit := ratelimit.Middleware{Client: limiter, Checks: func(r *http.Request) []ratelimit.Check {
		return []ratelimit.Check{
			ratelimit.NewCheck("api", r.URL.Query().Get("user")),
			ratelimit.NewCheck("per-address", ratelimit.RemoteIP(r)),
		}
	}}
	hello := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "hello") })
	log.Fatal(http.ListenAndServe(*listen, limit.Wrap(hello)))
}
