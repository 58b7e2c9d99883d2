// This calls the documentation's functions. TestExamples appends those that are tests themselves.
package main

import (
	"context"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/ratelimittest"
)

func TestFunctions(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	limiter, err := ratelimit.New(nil, ratelimit.WithTimeout(time.Minute))
	check(err)
	defer limiter.Close()
	check(crawl(t.Context(), limiter, "example.com"))
	isAllowed, err := mayProceed(t.Context(), "alice")
	check(err)
	if !isAllowed {
		t.Error("the first check of alice was denied")
	}

	admin, err := ratelimit.New(nil, ratelimit.WithTimeout(time.Minute), ratelimit.WithToken(os.Getenv("ADMIN_TOKEN")))
	check(err)
	defer admin.Close()
	check(admin.Block(t.Context(), "api", "blocked", time.Hour))
	for user, want := range map[string]int{"alice": 404, "blocked": 429} {
		request := httptest.NewRequest("GET", "/", nil)
		request.Header.Set("X-User", user)
		response := httptest.NewRecorder()
		perUser(limiter, http.NotFoundHandler()).ServeHTTP(response, request)
		if response.Code != want {
			t.Errorf("%s got status %d, want %d", user, response.Code, want)
		}
	}

	var log strings.Builder
	limit := ratelimit.Middleware{Client: limiter, Checks: func(*http.Request) []ratelimit.Check {
		return []ratelimit.Check{ratelimit.NewCheck("api", "blocked")}
	}}
	logged := logDenials(limit, slog.New(slog.NewTextHandler(&log, nil))).Wrap(http.NotFoundHandler())
	response := httptest.NewRecorder()
	logged.ServeHTTP(response, httptest.NewRequest("GET", "/", nil))
	if response.Code != 429 || !strings.Contains(log.String(), "policy=api key=blocked cause=admin_block") {
		t.Errorf("got status %d, and logged %q", response.Code, &log)
	}

	request := httptest.NewRequest("GET", "/", nil)
	request.Header.Set("X-User", "unlucky")
	refundFailures(limiter, func() error { return os.ErrNotExist }).ServeHTTP(httptest.NewRecorder(), request)
	usage, err := limiter.Usage(t.Context(), "api", "unlucky")
	check(err)
	if used := usage.Limits[0].Used; used != 0 {
		t.Errorf("a failed request has used %d permits", used)
	}

	failingOpen, err := newLimiter()
	check(err)
	defer failingOpen.Close()
	_, err = failingOpen.Check(t.Context(), "api", "alice")
	check(err)

	secure, err := newSecureLimiter(nil)
	check(err)
	secure.Close()

	for _, server := range []*grpc.Server{newServer(limiter), serverLimitedByAddress(limiter)} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		check(err)
		healthpb.RegisterHealthServer(server, health.NewServer())
		go server.Serve(listener)
		conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
		check(err)
		_, err = healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{})
		check(err)
	}
}

func TestPageOnAnotherOrigin(t *testing.T) {
	limiter, err := ratelimit.New(nil, ratelimit.WithTimeout(time.Minute))
	if err != nil {
		t.Fatal(err)
	}
	defer limiter.Close()
	served := 0
	handler := http.HandlerFunc(func(http.ResponseWriter, *http.Request) { served++ })
	app := withCORS(limited(limiter, handler))

	// Every request poses as a preflight.
	send := func(method string, want int) http.Header {
		t.Helper()
		const origin = "https://app.example.com"
		request := httptest.NewRequest(method, "/?user=page", nil)
		request.Header.Set("Origin", origin)
		request.Header.Set("Access-Control-Request-Method", "PUT")
		request.Header.Set("Access-Control-Request-Headers", "x-api-key")
		response := httptest.NewRecorder()
		app.ServeHTTP(response, request)
		header := response.Header()
		if response.Code != want || header.Get("Access-Control-Allow-Origin") != origin {
			t.Fatalf("%s got status %d and %v, want %d with CORS", method, response.Code, header, want)
		}
		return header
	}
	for range 5 {
		send("OPTIONS", 204)
		send("PUT", 200)
	}
	send("OPTIONS", 204)
	exposed := send("PUT", 429).Get("Access-Control-Expose-Headers")
	if served != 5 || !strings.Contains(exposed, "Retry-After") {
		t.Errorf("served %d requests, and exposed %q", served, exposed)
	}
}
