// Package ratelimit is a client for the distributed rate limiter's HTTP API, with middleware for
// net/http.
//
// A call ends at the client's timeout or at its context's deadline, whichever is earlier, and
// fails over between the endpoints until then. A denial is a result, not an error.
package ratelimit

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"math"
	"math/rand/v2"
	"net/http"
	"net/url"
	"time"
)

// A Fallback says what checks and reservations return during an outage. It never applies to
// invalid requests, wrong credentials or cancelled calls.
type Fallback int

const (
	Fail  Fallback = iota // return an error that matches ErrUnavailable
	Allow                 // allow, with SourceDegraded
	Deny                  // deny, with SourceDegraded
)

// degradedRetryAfter is the retry time of a denial that is due to an outage.
const degradedRetryAfter = time.Second

type config struct {
	token     string
	tls       *tls.Config
	timeout   time.Duration
	fallback  Fallback
	cacheSize int
}

// An Option configures a [Client].
type Option func(*config)

// WithToken sets the bearer token. Admin calls need an admin token.
func WithToken(token string) Option { return func(c *config) { c.token = token } }

// WithTLS sets the trusted CAs and the client certificate for https endpoints.
func WithTLS(tls *tls.Config) Option { return func(c *config) { c.tls = tls } }

// WithTimeout bounds each call, including its retries. The default of 3 s outlasts a failover.
func WithTimeout(timeout time.Duration) Option { return func(c *config) { c.timeout = timeout } }

// OnUnavailable sets what happens during an outage. The default is [Fail].
func OnUnavailable(fallback Fallback) Option { return func(c *config) { c.fallback = fallback } }

// WithDenialCacheSize sets how many denials the client remembers, each for at most a second.
// The default is 10,000, and 0 disables the cache.
func WithDenialCacheSize(size int) Option { return func(c *config) { c.cacheSize = size } }

// A Client talks to one cluster. It is safe for concurrent use, and should be shared so that
// concurrent checks are sent together.
type Client struct {
	transport *transport
	batcher   batcher
	denials   denialCache
	fallback  Fallback
}

// New returns a client for the nodes at the given URLs. It connects on first use.
func New(endpoints []string, options ...Option) (*Client, error) {
	cfg := config{timeout: 3 * time.Second, cacheSize: 10_000}
	for _, option := range options {
		option(&cfg)
	}
	t, err := newTransport(endpoints, cfg)
	if err != nil {
		return nil, err
	}
	return &Client{
		transport: t,
		batcher:   batcher{transport: t},
		denials:   denialCache{capacity: cfg.cacheSize, entries: map[string]denial{}},
		fallback:  cfg.fallback,
	}, nil
}

// Close closes the client's idle connections. It does not interrupt calls or close reservations.
func (c *Client) Close() {
	c.transport.http.CloseIdleConnections()
}

// Check counts a request of key against policy, if the limit allows it.
func (c *Client) Check(ctx context.Context, policy, key string, options ...CheckOption) (Decision, error) {
	result, err := c.CheckAll(ctx, NewCheck(policy, key, options...))
	if err != nil {
		return Decision{}, err
	}
	return result.Decisions[0], nil
}

// CheckAll counts all of 1 to 16 checks, or none of them.
func (c *Client) CheckAll(ctx context.Context, checks ...Check) (AtomicDecision, error) {
	body, err := encodeChecks(checks, 0, "")
	if err != nil {
		return AtomicDecision{}, err
	}
	if err := ctx.Err(); err != nil {
		return AtomicDecision{}, contextError(err, false)
	}
	start := time.Now()
	result, generation, ok := c.denials.get(body, start)
	if ok {
		return result, nil
	}
	err = c.transport.retry(ctx, true, func(ctx context.Context) (failure *Error) {
		result, failure = c.batcher.submit(ctx, body, len(checks))
		return failure
	})
	if err != nil {
		return c.degrade(checks, err)
	}
	c.denials.put(body, result, start, generation)
	return result, nil
}

// degrade applies the client's fallback if err is an outage.
func (c *Client) degrade(checks []Check, err error) (AtomicDecision, error) {
	if c.fallback == Fail || !errors.Is(err, ErrUnavailable) {
		return AtomicDecision{}, err
	}
	result := AtomicDecision{Allowed: c.fallback == Allow}
	if !result.Allowed {
		result.RetryAfter = degradedRetryAfter
	}
	for _, check := range checks {
		result.Decisions = append(result.Decisions, Decision{
			Policy:     check.policy,
			Allowed:    result.Allowed,
			RetryAfter: result.RetryAfter,
			Source:     SourceDegraded,
		})
	}
	return result, nil
}

// Wait repeats [Client.Check] until it is allowed, sleeping for the retry time plus jitter. It
// returns a denial if the key is blocked, or as soon as no retry can succeed before the deadline
// of ctx. Without a deadline it may wait indefinitely.
func (c *Client) Wait(ctx context.Context, policy, key string, options ...CheckOption) (Decision, error) {
	deadline, hasDeadline := ctx.Deadline()
	decision, err := c.Check(ctx, policy, key, options...)
	for err == nil && !decision.Allowed && decision.Source != SourceBlocked {
		delay := decision.RetryAfter + rand.N(min(decision.RetryAfter/10, time.Second)+10*time.Millisecond)
		if hasDeadline && delay >= time.Until(deadline) {
			break
		}
		sleep(ctx, delay)
		denied := decision
		decision, err = c.Check(ctx, policy, key, options...)
		// A retry that the end of the wait cut short is no outage, and must not fail open.
		isUndecided := err != nil || decision.Source == SourceDegraded
		if isUndecided && hasDeadline && time.Until(deadline) <= 0 {
			return denied, nil
		}
	}
	return decision, err
}

// Usage returns how much of each of its limits a key has used, and counts nothing. To address
// an inline policy, pass its limits.
func (c *Client) Usage(ctx context.Context, policy, key string, limits ...string) ([]Usage, error) {
	response, err := c.transport.call(ctx, keyRequest(http.MethodGet, policy, key, limits))
	if err != nil {
		return nil, err
	}
	return decodeUsage(response)
}

// Reset clears a key's counts. It needs an admin token. To address an inline policy, pass its
// limits.
func (c *Client) Reset(ctx context.Context, policy, key string, limits ...string) error {
	return c.changeKey(ctx, keyRequest(http.MethodDelete, policy, key, limits))
}

// KeepUsage makes [Client.SetUsage] leave a limit as it is.
const KeepUsage uint64 = math.MaxUint64

// SetUsage replaces a key's usage, with one value for each of its limits. That of a concurrency
// limit must be [KeepUsage]. It needs an admin token.
func (c *Client) SetUsage(ctx context.Context, policy, key string, used ...uint64) error {
	values := make([]*uint64, len(used))
	for i, value := range used {
		if value != KeepUsage {
			values[i] = &value
		}
	}
	request := keyRequest(http.MethodPut, policy, key, nil)
	request.body, _ = json.Marshal(map[string][]*uint64{"used": values}) // integers always encode
	return c.changeKey(ctx, request)
}

// changeKey sends an admin's change, which may make cached denials obsolete.
func (c *Client) changeKey(ctx context.Context, r request) error {
	defer c.denials.clear()
	r.atMostOnce = true
	r.noContent = true
	_, err := c.transport.call(ctx, r)
	return err
}

// keyRequest puts the key in the query, because proxies remove "." and ".." from paths.
func keyRequest(method, policy, key string, limits []string) request {
	query := url.Values{"key": {key}, "limit": limits}
	return request{method: method, path: "/v1/keys/" + url.PathEscape(policy), query: query.Encode()}
}

// Policies returns the cluster's policy file as TOML, and the ETag to pass to
// [Client.SetPolicies]. It needs an admin token.
func (c *Client) Policies(ctx context.Context) (toml, etag string, err error) {
	response, err := c.transport.call(ctx, request{method: http.MethodGet, path: "/v1/policies"})
	if err != nil {
		return "", "", err
	}
	if etag = response.header.Get("ETag"); etag == "" {
		return "", "", response.garbage()
	}
	return string(response.body), etag, nil
}

// SetPolicies replaces the policy file and returns its new ETag. It fails with
// [ErrPoliciesChanged] if etag is out of date. It needs an admin token.
func (c *Client) SetPolicies(ctx context.Context, toml, etag string) (string, error) {
	defer c.denials.clear()
	response, err := c.transport.call(ctx, request{
		method:     http.MethodPut,
		path:       "/v1/policies",
		header:     http.Header{"Content-Type": {"application/toml"}, "If-Match": {etag}},
		body:       []byte(toml),
		atMostOnce: true,
	})
	if err != nil {
		return "", err
	}
	return response.header.Get("ETag"), nil
}

// sleep returns early if ctx ends.
func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
}
