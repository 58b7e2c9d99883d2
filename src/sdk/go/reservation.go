package ratelimit

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"sync/atomic"
	"time"
)

// defaultTTL is the time to live that a reservation asks for, unless it is given another.
const defaultTTL = time.Minute

type reserveConfig struct {
	ttl     time.Duration
	maxHold time.Duration
	id      string
	maxWait *time.Duration // nil unless the call is a waiter

	logsLoss bool // nobody reads RenewalErrors
}

// A ReserveOption changes a call of [Client.Reserve].
type ReserveOption func(*reserveConfig)

// TTL sets how long a reservation stays open without renewal: a minute by default, and at most a
// day or the policy's max_ttl.
func TTL(ttl time.Duration) ReserveOption { return func(c *reserveConfig) { c.ttl = ttl } }

// MaxHold sets for how long a reservation renews itself, so that a forgotten one does not hold its
// permits forever. It must be positive, and is an hour by default.
func MaxHold(maxHold time.Duration) ReserveOption {
	return func(c *reserveConfig) { c.maxHold = maxHold }
}

// MaxWait makes a reservation wait for its turn for at most maxWait. As with [Client.Wait], a denial
// is then the error [ErrRateLimitExceeded]. With 0 or less it does not wait, but still does not
// overtake other waiters. The time to live starts when the reservation is granted.
func MaxWait(maxWait time.Duration) ReserveOption {
	return func(c *reserveConfig) { c.maxWait = &maxWait }
}

// ID names a reservation: while it is open, reserving the same checks with the same ID returns it
// again and counts nothing more. The default is random.
//
// A call with an ID that fails or is abandoned is not undone, since the application may repeat it.
func ID(id string) ReserveOption { return func(c *reserveConfig) { c.id = id } }

// A Reservation holds estimated costs until the real ones are known, and one permit of each
// concurrency limit. It renews itself until it is settled, cancelled or closed, or until [MaxHold],
// so always defer [Reservation.Close].
//
// Settling, cancelling and closing are clean-up: they finish, within the client's timeout, even if
// their context has ended. While every endpoint's circuit breaker is open, they return nil at once
// and are attempted in the background. If they return [ErrUnavailable], they are repeated once in
// the background. Failures in the background are logged.
//
// If it was denied, or allowed by a fallback, it holds nothing and its methods do nothing. It is
// safe for concurrent use.
type Reservation struct {
	AtomicDecision

	client        *Client
	path          string  // empty if nothing is held
	checks        []Check // with the estimates
	stopRenewing  context.CancelFunc
	renewalErrors chan error
	ended         atomic.Bool
}

// Reserve counts the costs of all checks as estimates, or none of them. The caller must test
// Allowed, unless it uses [MaxWait]. ctx bounds this call only, not the reservation.
//
// If ctx ends or the call times out while the request is in flight, the client finishes it in the
// background and cancels the reservation.
func (c *Client) Reserve(ctx context.Context, checks []Check, options ...ReserveOption) (*Reservation, error) {
	cfg := reserveConfig{ttl: defaultTTL, maxHold: time.Hour}
	for _, option := range options {
		option(&cfg)
	}
	operation := OperationReserve
	if cfg.maxWait != nil {
		operation = OperationWait
	}
	start := time.Now()
	r, cause := c.openReservation(ctx, checks, cfg)
	result, err := c.conclude(operation, checks, start, r.AtomicDecision, cause)
	if err != nil {
		return nil, err
	}
	r.AtomicDecision = result
	return r, nil
}

// openReservation reserves and starts renewing. With an error, it returns a reservation that holds nothing.
func (c *Client) openReservation(ctx context.Context, checks []Check, cfg reserveConfig) (*Reservation, error) {
	r := &Reservation{client: c, checks: slices.Clone(checks)}
	ttlStart := time.Now()
	reply := c.reserve(ctx, r.checks, cfg)
	if reply.err != nil {
		return r, reply.err
	}
	if !reply.renewedAt.IsZero() {
		ttlStart = reply.renewedAt
	}

	r.AtomicDecision = reply.result
	r.path = reply.path
	if r.path != "" {
		r.renewalErrors = make(chan error, 1)
		ctx, r.stopRenewing = context.WithTimeout(context.Background(), cfg.maxHold)
		go func() {
			loss := r.keepOpen(ctx, ttlStart, cfg.ttl.Truncate(time.Millisecond))
			if loss != nil && cfg.logsLoss {
				c.reporter.permitLost(loss, r.checks)
			}
		}()
	}
	return r, nil
}

// A reply is the result of a call that is never batched: a reservation or a waiter.
type reply struct {
	result AtomicDecision
	path   string // empty if nothing is known to be held
	err    error

	renewedAt time.Time // when the renewal that confirmed a late grant was sent, if any
}

// reserve asks the nodes, and sees to it that a reservation is either returned or cancelled.
func (c *Client) reserve(ctx context.Context, checks []Check, cfg reserveConfig) reply {
	req, err := cfg.request(checks)
	if err != nil {
		return reply{err: err}
	}
	if err := ctx.Err(); err != nil {
		return reply{err: contextError(err, false)}
	}

	// Without a buffer, both sides agree on whether the caller has received the reply.
	replies := make(chan reply)
	c.cleanups.start(func() {
		var reply reply
		if cfg.maxWait != nil {
			req.waitUntil = endOfWait(ctx, *cfg.maxWait)
			started := time.Now()
			reply = c.sendWaiter(ctx, req, checks)
			if reply.path != "" && time.Since(started) >= cfg.ttl/3 {
				c.confirmLateGrant(ctx, &reply)
			}
		} else {
			reply = c.sendChecks(ctx, req, checks)
		}
		select {
		case replies <- reply:
			if reply.err == nil {
				return
			}
		case <-ctx.Done():
		}
		if cfg.id == "" {
			c.undoReserve(req, checks, reply)
		}
	})
	select {
	case reply := <-replies:
		return reply
	case <-ctx.Done():
		return reply{err: contextError(ctx.Err(), true)}
	}
}

// confirmLateGrant renews, which gives the time to live a known start. A response that arrives after
// five minutes does not tell whether the grant is new or was held up on its way.
func (c *Client) confirmLateGrant(ctx context.Context, grant *reply) {
	sent := time.Now()
	reservation := Reservation{client: c, path: grant.path}
	if reservation.Renew(ctx) == nil {
		grant.renewedAt = sent
	}
}

func (cfg reserveConfig) request(checks []Check) (request, error) {
	if cfg.ttl < time.Millisecond {
		return request{}, invalid("bad-request", "the time to live must be at least 1ms, but is %v", cfg.ttl)
	}
	if cfg.maxHold <= 0 {
		return request{}, invalid("bad-request", "MaxHold must be positive, but is %v", cfg.maxHold)
	}
	id := cfg.id
	if id == "" {
		id = fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64()) // makes resending safe
	}
	body, err := encodeChecks(checks, cfg.ttl, id)
	return request{method: http.MethodPost, path: "/v1/reservations", body: body}, err
}

func (c *Client) sendChecks(ctx context.Context, req request, checks []Check) reply {
	resp, err := c.transport.send(ctx, req)
	if err != nil {
		return reply{err: err}
	}
	result, token, failure := decodeAtomicDecision(resp, len(checks))
	if failure != nil {
		return reply{err: failure}
	}
	if token == "" {
		return reply{result: result}
	}
	return reply{result: result, path: "/v1/reservations/" + url.PathEscape(token)}
}

// undoReserve cancels what req may have reserved. If that fails too, the time to live ends it.
func (c *Client) undoReserve(req request, checks []Check, reply reply) {
	if mayHaveCounted(reply.err) && !errors.Is(reply.err, ErrProtocol) {
		// Only the token can cancel a reservation, and the same ID yields the same token.
		wasWaiter := req.isWaiter()
		req.callOptions = c.background
		if wasWaiter {
			req.waitUntil = time.Now() // so that the repeat overtakes nobody, and starts no block
		}
		start := time.Now()
		reply = c.sendChecks(context.Background(), req, checks)
		c.reporter.cleanupFinished(start, reply.err, checks)
	}
	if reply.path != "" {
		cancel := request{method: http.MethodDelete, path: reply.path, noContent: true}
		c.releaseInBackground(cancel, checks)
	}
}

func (c *Client) releaseInBackground(req request, checks []Check) {
	req.callOptions = c.background
	c.cleanups.start(func() {
		start := time.Now()
		err := c.release(req, checks)
		c.reporter.cleanupFinished(start, err, checks)
	})
}

// release sends the request that settles or cancels a reservation of checks.
func (c *Client) release(req request, checks []Check) error {
	defer c.denials.invalidate(checks)
	_, err := c.transport.send(context.Background(), req)
	if errors.Is(err, ErrUnknownReservation) && mayHaveCounted(err) {
		return nil // an earlier attempt succeeded, but its response was lost
	}
	return err
}

// keepOpen renews until the reservation is lost or ctx ends, whose deadline is that of [MaxHold].
// It returns the loss, or nil if the application has ended the reservation.
//
// The time to live counts from before a request was sent, so the holder gives up before the node does.
func (r *Reservation) keepOpen(ctx context.Context, sent time.Time, ttl time.Duration) error {
	lifetime := ttl - ttl/10 // the rest allows for a late timer
	deadline := sent.Add(lifetime)
	for {
		sleep(ctx, min(time.Until(sent.Add(ttl/3)), time.Until(deadline)))
		sent = time.Now()
		renewCtx, cancel := context.WithDeadline(ctx, deadline)
		err := r.renew(renewCtx, callOptions{ignoreBreakers: true})
		cancel()
		switch {
		case r.ended.Load():
			return nil
		case ctx.Err() != nil:
			err = expiredError("the reservation has reached its MaxHold and is no longer renewed; stop its work")
		case err == nil:
			deadline = sent.Add(lifetime)
			continue
		case time.Until(deadline) <= 0:
			err = expiredError("the reservation was not renewed within its time to live; stop its work")
		}
		select {
		case <-r.renewalErrors: // replaced by the newer error
		default:
		}
		r.renewalErrors <- err
		if errors.Is(err, ErrUnknownReservation) {
			return err
		}
	}
}

func expiredError(detail string) *Error {
	return &Error{Code: "reservation-expired", Detail: detail, kind: ErrUnknownReservation}
}

// RenewalErrors delivers the latest failure to renew. [ErrUnknownReservation] means that the
// reservation and its concurrency permits are lost, and arrives before the time to live runs out.
// After any other error renewal continues. The channel is never closed.
func (r *Reservation) RenewalErrors() <-chan error { return r.renewalErrors }

// Renew restarts the time to live. This happens automatically after each third of it.
func (r *Reservation) Renew(ctx context.Context) error { return r.renew(ctx, callOptions{}) }

func (r *Reservation) renew(ctx context.Context, options callOptions) error {
	if r.path == "" {
		return nil
	}
	req := request{method: http.MethodPost, path: r.path + "/renew", noContent: true, callOptions: options}
	_, err := r.client.transport.call(ctx, req)
	return err
}

// Settle replaces the estimates with the real costs, lower or higher, one for each check. It does so
// even if ctx has ended.
func (r *Reservation) Settle(ctx context.Context, costs ...uint64) error {
	if len(costs) != len(r.Decisions) {
		return invalid("bad-request", "got %d costs for a reservation of %d checks", len(costs), len(r.Decisions))
	}
	body, _ := json.Marshal(map[string][]uint64{"costs": costs}) // integers always encode
	return r.end(request{method: http.MethodPost, path: r.path + "/settle", body: body, noContent: true})
}

// Cancel refunds the estimates, even if ctx has ended.
func (r *Reservation) Cancel(ctx context.Context) error {
	return r.end(request{method: http.MethodDelete, path: r.path, noContent: true})
}

// Close settles at the estimates, within the client's timeout, unless Settle or Cancel was called.
func (r *Reservation) Close() error {
	if r.path == "" || r.ended.Swap(true) {
		return nil
	}
	estimates := make([]uint64, len(r.checks))
	for i, check := range r.checks {
		estimates[i] = check.cost
	}
	return r.Settle(context.Background(), estimates...)
}

func (r *Reservation) end(req request) error {
	if r.path == "" {
		return nil
	}
	r.ended.Store(true)
	r.stopRenewing()

	c := r.client
	if c.transport.balancer.allOpen() {
		c.releaseInBackground(req, r.checks)
		return nil
	}
	req.ignoreBreakers = true // the last one may open in the meantime
	return c.cleanups.run(func() error {
		err := c.release(req, r.checks)
		if errors.Is(err, ErrUnavailable) {
			c.releaseInBackground(req, r.checks)
		}
		return err
	})
}
