package ratelimit

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"time"
)

// defaultRetryAfter is the retry time of a denial for which no node has given one.
const defaultRetryAfter = time.Second

// A Client sends requests to the nodes of one cluster. Create it with [New].
//
// A Client is safe for concurrent use. Share one client among all goroutines, so that calls reuse
// its connections, and checks that are made at the same moment travel in one request.
type Client struct {
	transport  *transport
	denials    denialCache
	waitQueues *waitQueues
	reporter   reporter
	cleanups   cleanups
	fallback   Fallback
	background callOptions // of calls that nobody waits for

	open         context.Context // ends when Close is called, whereas the transport outlasts the clean-up
	startClosing context.CancelFunc
}

// New returns a client for the nodes at the given URLs, such as "http://127.0.0.1:7480". You can
// list some or all of the nodes, or a load balancer in front of them.
//
// If endpoints is empty, New reads a comma-separated list from the environment variable
// RATELIMIT_ENDPOINTS. That list may also contain QUIC addresses for ratelimitctl, such as
// "127.0.0.1:7400". New uses only the URLs.
//
// The client connects when it is first used, so New succeeds even if no node is running. New
// returns an error if there is no URL, or if a URL or an option is invalid.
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

// Close shuts the client down. Call it before your program exits.
//
// Close first waits for charges in progress, and for reservations that are being settled or
// cancelled. It waits for at most 10 seconds, or for the client's timeout if that is longer.
//
// Calls that are waiting for their turn fail at once with [ErrClosed], and so do all calls that are
// made after Close has returned. Reservations that are still open expire when their time to live
// runs out.
func (c *Client) Close() {
	c.startClosing()
	c.cleanups.wait(c.background.timeout)
	c.transport.close()
	c.denials.clear()
}

// Check asks for permits for key under policy. It asks for one permit, unless you pass [Cost]. If
// the key has enough permits left, they are counted and the decision is allowed. Otherwise nothing
// is counted and the decision is denied. A denial is not an error.
//
// Check returns [ErrInvalidRequest] if the policy is unknown, the key is invalid (see [NewCheck]),
// or the cost is so high that it could never be allowed. It also does so if the key has a
// concurrency limit, which needs [Client.Reserve]. During an outage, the result depends on
// [OnUnavailable].
func (c *Client) Check(ctx context.Context, policy, key string, options ...CheckOption) (Decision, error) {
	checks := []Check{NewCheck(policy, key, options...)}
	result, err := c.decide(OperationCheck, checks, func() reply { return c.check(ctx, checks, "") })
	if err != nil {
		return Decision{}, err
	}
	return result.Decisions[0], nil
}

// CheckAll makes an atomic check: it counts the checks only if all of them are allowed. For
// example, a request that is over its user's limit uses up nothing of its team's limit.
//
// It takes 1 to 16 checks, and returns the same errors as [Client.Check].
func (c *Client) CheckAll(ctx context.Context, checks ...Check) (AtomicDecision, error) {
	return c.decide(OperationCheckAll, checks, func() reply { return c.check(ctx, checks, "") })
}

// check asks the denial cache, and then the nodes. Given a reservationID, a node reserves the keys
// that have a concurrency limit.
func (c *Client) check(ctx context.Context, checks []Check, reservationID string) reply {
	body, err := encodeChecks(checks, 0, "")
	if err != nil {
		return reply{err: err}
	}
	if err := ctx.Err(); err != nil {
		return reply{err: contextError(err, false)}
	}
	start := time.Now()
	version := c.denials.version(checks)
	if result, ok := c.denials.get(body, version, start); ok {
		return reply{result: result}
	}

	ask := func() reply { return c.transport.check(ctx, withReservationID(body, reservationID), len(checks)) }
	var answer reply
	if reservationID == "" {
		answer, err = await(ctx, true, func() (reply, error) { return ask(), nil })
		answer.err = cmp.Or(err, answer.err)
	} else {
		answer = c.awaitOrUndo(ctx, ask, func(unused reply) { c.cancelInBackground(unused.token, checks) })
	}
	if answer.err == nil {
		c.denials.put(body, version, start, answer.result)
	}
	return answer
}

// decide calls ask, and concludes the call with its answer.
func (c *Client) decide(operation Operation, checks []Check, ask func() reply) (AtomicDecision, error) {
	start := time.Now()
	answer := ask()
	return c.conclude(operation, checks, start, answer.result, answer.err)
}

// conclude applies the fallback to cause, which is the call's error if any, and reports the outcome.
// It turns the denial of a waiter or a reservation into an error.
func (c *Client) conclude(operation Operation, checks []Check, start time.Time, result AtomicDecision, cause error) (AtomicDecision, error) {
	err := cause
	if c.fallbackCovers(cause) {
		result = degradedDecision(checks, c.fallback == Allow)
		err = nil
	}
	c.reporter.report(operation, checks, start, result, cause)
	needsGrant := operation == OperationWait || operation == OperationReserve
	if needsGrant && err == nil && !result.Allowed {
		return result, deniedError(result)
	}
	return result, err
}

func (c *Client) fallbackCovers(err error) bool {
	failure, ok := errors.AsType[*Error](err)
	if !ok || failure.kind != ErrUnavailable {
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

// Usage returns how much of each limit a key has used, which tier the key is in, and whether it is
// blocked. It counts nothing, and needs no admin token.
//
// If you check the key with inline [Limits], pass the same limits here.
func (c *Client) Usage(ctx context.Context, policy, key string, options ...UsageOption) (UsageReport, error) {
	call := newKeyCall(policy, key, options)
	response, err := c.transport.call(ctx, call.keyRequest(http.MethodGet))
	if err != nil {
		return UsageReport{}, err
	}
	return decodeUsage(response)
}

// Reset deletes the counts and the open reservations of a key. The overrides that an admin has set
// stay in place.
//
// If you check the key with inline [Limits], pass the same limits here. In all other cases, Reset
// needs an admin token.
func (c *Client) Reset(ctx context.Context, policy, key string, options ...UsageOption) error {
	call := newKeyCall(policy, key, options)
	return c.changeKey(ctx, call.keyRequest(http.MethodDelete))
}

// KeepUsage is a value for [Client.SetUsage] that leaves the usage of one limit unchanged.
const KeepUsage uint64 = math.MaxUint64

// SetUsage replaces the usage of a key, for example with numbers from your billing records. It
// needs an admin token.
//
// Pass one value for each of the key's limits, in the order in which [Client.Usage] lists them.
// Pass [KeepUsage] for a limit that you do not want to change, and for every concurrency limit.
//
// SetUsage changes a single key. It returns [ErrInvalidRequest] if the key looks like an address
// range or a prefix, such as "10.0.0.0/8" or "trial-*". If your checks really use such a key, pass
// [Literal].
func (c *Client) SetUsage(ctx context.Context, policy, key string, used []uint64, options ...KeyOption) error {
	values := make([]*uint64, len(used))
	for i, value := range used {
		if value != KeepUsage {
			values[i] = &value
		}
	}
	call := newKeyCall(policy, key, options)
	request := call.keyRequest(http.MethodPut)
	request.body, _ = json.Marshal(map[string]any{"used": values, "literal": call.isLiteral()}) // these always encode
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

// Policies returns the cluster's policy file as TOML, and an ETag that identifies this version of
// the file. Pass the ETag to [Client.SetPolicies] when you change the file. Policies needs an admin
// token.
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

// SetPolicies replaces the cluster's policy file, and returns the ETag of the new version. It needs
// an admin token.
//
// Pass the etag that [Client.Policies] returned. If somebody else has changed the policies since
// then, SetPolicies changes nothing and returns [ErrPoliciesChanged]. If the file is invalid, it
// returns [ErrInvalidRequest], and the error's Detail lists the mistakes.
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
