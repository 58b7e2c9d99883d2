// Package ratelimit is a client for the distributed rate limiter's HTTP API, with middleware for
// net/http.
//
// A call that fails is retried at the other endpoints, with at most five requests and within the
// client's timeout. A denial is a result, not an error, unless the call waits: see [Client.Wait].
//
// If a call's context ends first, the call returns an error that matches the context's. That is
// never treated as an outage, because end users can set deadlines and hang up.
package ratelimit

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"time"
)

// defaultRetryAfter is the retry time of a denial for which no node has given one.
const defaultRetryAfter = time.Second

// A Client talks to one cluster. It is safe for concurrent use, and should be shared so that
// calls reuse connections, and concurrent checks are batched.
type Client struct {
	transport  *transport
	denials    denialCache
	policies   knownPolicies
	waitQueues *waitQueues
	reporter   reporter
	cleanups   cleanups
	fallback   Fallback
	background callOptions // of calls that nobody waits for

	open         context.Context // ends when Close is called, whereas the transport outlasts the clean-up
	startClosing context.CancelFunc
}

// New returns a client for the nodes at the given URLs or, if there are none, at those in
// $RATELIMIT_ENDPOINTS, separated by commas. It connects on first use.
func New(endpoints []string, options ...Option) (*Client, error) {
	cfg, err := newConfig(endpoints, options)
	if err != nil {
		return nil, fmt.Errorf("ratelimit: %w", err)
	}
	open, startClosing := context.WithCancel(context.Background())
	return &Client{
		transport:    newTransport(cfg),
		denials:      denialCache{capacity: cfg.cacheSize, entries: map[string]cachedDenial{}},
		waitQueues:   newWaitQueues(maxOpenFiles()),
		reporter:     reporter{logger: cfg.logger, onOutcome: cfg.onOutcome},
		fallback:     cfg.fallback,
		background:   callOptions{ignoreBreakers: true, timeout: max(cfg.timeout, minBackgroundTimeout)},
		open:         open,
		startClosing: startClosing,
	}, nil
}

// Close waits for charges, and for reservations that are being settled or cancelled, for at most 10 s
// or the client's timeout, whichever is longer. From then on, calls fail with [ErrClosed].
// Reservations that are still open expire after their time to live. Waiters fail at once.
func (c *Client) Close() {
	c.startClosing()
	c.cleanups.wait(c.background.timeout)
	c.transport.close()
	c.denials.clear()
}

// Check counts a request of key against policy, if the limit allows it.
func (c *Client) Check(ctx context.Context, policy, key string, options ...CheckOption) (Decision, error) {
	checks := []Check{NewCheck(policy, key, options...)}
	result, err := c.decide(OperationCheck, checks, func() (AtomicDecision, error) { return c.check(ctx, checks) })
	if err != nil {
		return Decision{}, err
	}
	return result.Decisions[0], nil
}

// CheckAll counts all of 1 to 16 checks, or none of them.
func (c *Client) CheckAll(ctx context.Context, checks ...Check) (AtomicDecision, error) {
	return c.decide(OperationCheckAll, checks, func() (AtomicDecision, error) { return c.check(ctx, checks) })
}

// check asks the denial cache, and then the nodes.
func (c *Client) check(ctx context.Context, checks []Check) (AtomicDecision, error) {
	body, err := encodeChecks(checks, 0, "")
	if err != nil {
		return AtomicDecision{}, err
	}
	if err := ctx.Err(); err != nil {
		return AtomicDecision{}, contextError(err, false)
	}
	start := time.Now()
	version := c.denials.version(checks)
	if result, ok := c.denials.get(body, version, start); ok {
		return result, nil
	}
	result, err := c.transport.check(ctx, body, len(checks))
	if err == nil {
		c.denials.put(body, version, start, result)
	}
	return result, err
}

// decide calls ask, and concludes the call with its answer.
func (c *Client) decide(operation Operation, checks []Check, ask func() (AtomicDecision, error)) (AtomicDecision, error) {
	start := time.Now()
	result, cause := ask()
	return c.conclude(operation, checks, start, result, cause)
}

// conclude applies the fallback to cause, which is the call's error if any, and reports the outcome.
// It turns the denial of a waiter into an error.
func (c *Client) conclude(operation Operation, checks []Check, start time.Time, result AtomicDecision, cause error) (AtomicDecision, error) {
	err := cause
	if c.fallbackCovers(cause) {
		result = degradedDecision(checks, c.fallback == Allow)
		err = nil
	}
	c.reporter.report(operation, checks, start, result, cause)
	if operation == OperationWait && err == nil && !result.Allowed {
		return result, deniedError(result)
	}
	return result, err
}

func (c *Client) fallbackCovers(err error) bool {
	var failure *Error
	if !errors.As(err, &failure) || failure.kind != ErrUnavailable {
		return false
	}
	return c.fallback == Deny || (c.fallback == Allow && failure.mayFailOpen())
}

func degradedDecision(checks []Check, allowed bool) AtomicDecision {
	result := AtomicDecision{Allowed: allowed}
	if !allowed {
		result.RetryAfter = defaultRetryAfter
	}
	for _, check := range checks {
		result.Decisions = append(result.Decisions, Decision{
			Policy:     check.policy,
			Allowed:    allowed,
			RetryAfter: result.RetryAfter,
			Source:     SourceDegraded,
		})
	}
	return result
}

// Usage returns how much of each of its limits a key has used, its tier and its block. It counts
// nothing. To address an inline policy, pass its limits.
func (c *Client) Usage(ctx context.Context, policy, key string, limits ...string) (UsageReport, error) {
	response, err := c.transport.call(ctx, keyRequest(http.MethodGet, policy, key, limits))
	if err != nil {
		return UsageReport{}, err
	}
	return decodeUsage(response)
}

// Reset clears a key's counts. To address an inline policy, pass its limits. Any other policy
// needs an admin token.
func (c *Client) Reset(ctx context.Context, policy, key string, limits ...string) error {
	return c.changeKey(ctx, keyRequest(http.MethodDelete, policy, key, limits))
}

// KeepUsage makes [Client.SetUsage] leave a limit as it is.
const KeepUsage uint64 = math.MaxUint64

// SetUsage replaces a key's usage, with one value for each of its limits. That of a concurrency
// limit must be [KeepUsage]. It needs an admin token. A range or a prefix is refused as the key; see
// [Client.SetUsageLiteral].
func (c *Client) SetUsage(ctx context.Context, policy, key string, used ...uint64) error {
	return c.setUsage(ctx, policy, key, used, false)
}

// SetUsageLiteral is like [Client.SetUsage], but allows a key that looks like a range or a prefix.
// It is still one key.
func (c *Client) SetUsageLiteral(ctx context.Context, policy, key string, used ...uint64) error {
	return c.setUsage(ctx, policy, key, used, true)
}

func (c *Client) setUsage(ctx context.Context, policy, key string, used []uint64, literal bool) error {
	values := make([]*uint64, len(used))
	for i, value := range used {
		if value != KeepUsage {
			values[i] = &value
		}
	}
	request := keyRequest(http.MethodPut, policy, key, nil)
	request.body, _ = json.Marshal(map[string]any{"used": values, "literal": literal}) // these always encode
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
		method:      http.MethodPut,
		path:        "/v1/policies",
		header:      http.Header{"Content-Type": {"application/toml"}, "If-Match": {etag}},
		body:        []byte(toml),
		callOptions: callOptions{atMostOnce: true},
	})
	if err != nil {
		return "", err
	}
	return response.header.Get("ETag"), nil
}
