package ratelimit

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"
	"unicode"
)

// A Fallback says what checks and reservations return during an outage. It never applies to
// invalid requests, wrong credentials, or a call whose context has ended.
type Fallback int

const (
	// Fail returns an error that matches [ErrUnavailable].
	Fail Fallback = iota
	// Allow allows, with [SourceDegraded], if no node could answer. It never overrides a policy
	// that fails closed: a node's "counts-unavailable", "response-lost" or "storage-failed" remains
	// an error.
	Allow
	// Deny denies, with [SourceDegraded].
	Deny
)

type config struct {
	endpoints         []string
	token             string
	tls               *tls.Config
	timeout           time.Duration
	rebalanceInterval time.Duration
	fallback          Fallback
	cacheSize         int
	logger            *slog.Logger
	onOutcome         func(Outcome)
}

// An Option configures a [Client].
type Option func(*config)

// WithToken sets the bearer token. The default is $RATELIMIT_TOKEN. Admin calls need an admin token.
func WithToken(token string) Option { return func(c *config) { c.token = token } }

// WithTLS sets the trusted CAs and the client certificate for https endpoints.
func WithTLS(tls *tls.Config) Option { return func(c *config) { c.tls = tls } }

// WithTimeout bounds each call, including its retries. The default of 3 s outlasts a failover.
// Missing this timeout is an outage, whereas missing the deadline of a context is not.
func WithTimeout(timeout time.Duration) Option { return func(c *config) { c.timeout = timeout } }

// WithRebalanceInterval sets about how often the client measures its endpoints and chooses one of the
// nearest anew, so that clients spread out after nodes have restarted. It must be positive, and is a
// minute by default.
func WithRebalanceInterval(interval time.Duration) Option {
	return func(c *config) { c.rebalanceInterval = interval }
}

// OnUnavailable sets what happens during an outage. The default is [Fail].
func OnUnavailable(fallback Fallback) Option { return func(c *config) { c.fallback = fallback } }

// WithDenialCacheSize sets how many denials the client remembers, each for at most a second.
// The default is 0, which disables the cache.
//
// The cache saves requests while a denied key keeps trying. But no node sees the denials that it
// answers, so they are missing from the metrics, the console and the key's recent denials.
func WithDenialCacheSize(size int) Option { return func(c *config) { c.cacheSize = size } }

// WithLogger sets where failed checks and recoveries are logged. The default is [slog.Default].
func WithLogger(logger *slog.Logger) Option { return func(c *config) { c.logger = logger } }

// OnOutcome sets a callback for the application's metrics. It runs once for each check, atomic check,
// reservation and charge, on the caller's goroutine, so it must be quick and safe for concurrent use.
// If it panics, the call still returns its result.
func OnOutcome(callback func(Outcome)) Option { return func(c *config) { c.onOutcome = callback } }

// newConfig applies the defaults, the environment and the options, and validates the result.
func newConfig(endpoints []string, options []Option) (config, error) {
	cfg := config{timeout: 3 * time.Second, rebalanceInterval: time.Minute}
	for _, option := range options {
		option(&cfg)
	}
	cfg.token = strings.TrimSpace(cmp.Or(cfg.token, os.Getenv("RATELIMIT_TOKEN")))
	if len(endpoints) == 0 {
		endpoints = strings.Fields(strings.ReplaceAll(os.Getenv("RATELIMIT_ENDPOINTS"), ",", " "))
		// Entries without a scheme are QUIC addresses, for ratelimitctl.
		endpoints = slices.DeleteFunc(endpoints, func(entry string) bool { return !strings.Contains(entry, "://") })
	}

	switch {
	case len(endpoints) == 0:
		return cfg, errors.New("no endpoints; pass a URL such as http://127.0.0.1:7480, or add one to RATELIMIT_ENDPOINTS")
	case cfg.timeout < time.Millisecond:
		return cfg, fmt.Errorf("the timeout must be at least 1ms, but is %v", cfg.timeout)
	case cfg.rebalanceInterval <= 0:
		return cfg, fmt.Errorf("the rebalance interval must be positive, but is %v", cfg.rebalanceInterval)
	case strings.ContainsFunc(cfg.token, unicode.IsControl):
		return cfg, errors.New("the token contains a control character")
	}

	for _, endpoint := range endpoints {
		u, err := url.Parse(endpoint)
		if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Host == "" || u.RawQuery != "" {
			return cfg, fmt.Errorf("endpoint %q is not a URL such as http://127.0.0.1:7480", endpoint)
		}
		if u.User != nil {
			return cfg, fmt.Errorf("the URL of %s contains credentials; use WithToken or RATELIMIT_TOKEN", u.Host)
		}
		endpoint = strings.TrimRight(endpoint, "/")
		if !slices.Contains(cfg.endpoints, endpoint) {
			cfg.endpoints = append(cfg.endpoints, endpoint)
		}
	}
	return cfg, nil
}
