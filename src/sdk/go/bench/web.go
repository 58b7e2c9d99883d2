package main

import (
	"io"
	"net/http"

	"distributed-rate-limiter/ratelimit"
)

const keyHeader = "X-User"

// serve runs an application behind the middleware that opts names, until it is killed.
func serve(opts options) {
	var handler http.Handler = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, "ok")
	})
	switch opts.Client {
	case "sdk":
		client, err := ratelimit.New(opts.URLs)
		exitOnError(err)
		checks := func(r *http.Request) []ratelimit.Check {
			return []ratelimit.Check{ratelimit.NewCheck("load", r.Header.Get(keyHeader))}
		}
		handler = ratelimit.Middleware{Client: client, Checks: checks}.Wrap(handler)
	case "redis":
		handler = limitWithRedis(opts, handler)
	}
	exitOnError(http.ListenAndServe(opts.Address, handler))
}

func limitWithRedis(opts options, next http.Handler) http.Handler {
	allow := newRedisLimiter(opts)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if allow(r.Context(), r.Header.Get(keyHeader)) {
			next.ServeHTTP(w, r)
		} else {
			w.WriteHeader(http.StatusTooManyRequests)
		}
	})
}

// connectApplication returns a function that sends a request to an application in any language.
func connectApplication(opts options) checkFunc {
	transport := &http.Transport{MaxIdleConnsPerHost: opts.InFlight}
	return func(key string) bool {
		request, err := http.NewRequest(http.MethodGet, opts.URLs[0], nil)
		exitOnError(err)
		request.Header.Set(keyHeader, key)
		response, err := transport.RoundTrip(request)
		exitOnError(err)
		defer response.Body.Close()
		_, err = io.Copy(io.Discard, response.Body)
		exitOnError(err)
		return response.StatusCode == http.StatusOK
	}
}
