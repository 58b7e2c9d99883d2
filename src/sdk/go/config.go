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

// A Fallback says what a check, a wait or a reservation returns during an outage. Choose one with
// [OnUnavailable].
//
// A fallback replaces only the error [ErrUnavailable]. An invalid request, a wrong token and a
// context that has ended are always errors. So is a charge that fails.
type Fallback int

const (
	// Fail returns an error that matches ErrUnavailable. This is the default.
	Fail Fallback = iota

	// Allow allows the request if no node is reachable, no node answers in time, or
	// the nodes are overloaded. The decision has the source SourceDegraded.
	//
	// Other outages remain errors. In particular, if a node reports that the key's
	// counts are unavailable, the policy's on_failure setting has already decided
	// that the request must fail, and Allow does not overrule it.
	Allow

	// Deny denies the request during any outage. The decision has the source
	// SourceDegraded, and a RetryAfter of one second.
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

// An Option configures a [Client]. Pass options to [New].
type Option func(*config)

// WithToken sets the access token that the client sends with each request. The default is the value
// of the environment variable RATELIMIT_TOKEN. The methods for administration need an admin token.
func WithToken(token string) Option { return func(c *config) { c.token = token } }

// WithTLS sets the TLS configuration for https endpoints. Use it to trust your own CA, or to
// present a client certificate. By default, the client trusts the system's CAs and presents no
// certificate.
func WithTLS(tls *tls.Config) Option { return func(c *config) { c.tls = tls } }

// WithTimeout sets how long a call may take, including its retries. The timeout must be at least a
// millisecond. The default is 3 seconds, which is long enough for the cluster to take over the keys
// of a node that has failed. A call that waits for its turn gets this time in addition to its wait.
//
// A call that exceeds this timeout counts as an outage, so [OnUnavailable] applies to it. A call
// that exceeds the deadline of its context does not.
func WithTimeout(timeout time.Duration) Option { return func(c *config) { c.timeout = timeout } }

// WithRebalanceInterval sets roughly how often the client chooses its endpoint again. The interval
// must be positive, and the default is one minute.
//
// A client sends all of its requests to one endpoint at a time. After each interval, it measures
// how fast the endpoints respond, and picks one of the fastest at random. This spreads the clients
// over the nodes again after a node has restarted.
func WithRebalanceInterval(interval time.Duration) Option {
	return func(c *config) { c.rebalanceInterval = interval }
}

// OnUnavailable sets what checks, waits and reservations return during an outage. The default is
// [Fail], which returns an error. See [Fallback] for the alternatives.
func OnUnavailable(fallback Fallback) Option { return func(c *config) { c.fallback = fallback } }

// WithDenialCacheSize turns on the denial cache, and sets how many denials it holds. The default is
// 0, which turns the cache off.
//
// The client remembers each denial for up to a second, and answers an identical check without
// asking a node. A caller who floods one key then costs the cluster about one check per second from
// each process. Reservations, calls that wait, and denials by a concurrency limit never use the
// cache.
//
// No node sees the denials that the cache answers, so they are missing from the metrics, the
// console and the key's recent denials. The callback of [OnOutcome] and the middleware's OnDenied
// hook still receive them.
//
// If you reset a key or change its overrides through this client, the client clears its cache. If
// another client does so, this client can repeat the old denial for up to a second.
func WithDenialCacheSize(size int) Option { return func(c *config) { c.cacheSize = size } }

// WithLogger sets the logger to which the client writes. The default is [slog.Default].
//
// While checks fail, the client logs the warning "rate limiter check failed" with the cause. It
// repeats a warning of the same kind at most once a minute. When checks succeed again, it logs
// "rate limiter recovered" at the info level.
func WithLogger(logger *slog.Logger) Option { return func(c *config) { c.logger = logger } }

// OnOutcome sets a callback with which you can record your own metrics. The client calls it once at
// the end of each check, atomic check, peek, wait, reservation request and charge, and passes an
// [Outcome]. By default there is no callback.
//
// The callback runs on the goroutine that made the call, so it must be quick and safe for
// concurrent use. If it panics, the call still returns its result, and the client logs the first
// such panic.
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
