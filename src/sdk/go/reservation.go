package ratelimit

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// defaultTTL is the time to live that a node chooses, unless the policy's max_ttl is shorter.
const defaultTTL = time.Minute

const defaultMaxHold = time.Hour

type reserveConfig struct {
	ttl     *time.Duration // nil if the node is to choose
	maxHold time.Duration
	id      string
	maxWait *time.Duration // nil unless the call is a waiter
}

// A ReserveOption configures a call of [Client.Reserve].
type ReserveOption func(*reserveConfig)

// TTL sets a reservation's time to live, which is how long it stays open if it is not renewed. The
// client renews an open reservation automatically, so this matters mainly if your process crashes.
// The default is one minute, or the policy's max_ttl if that is shorter.
//
// The time to live must be between a millisecond and a day, and must not exceed the policy's
// max_ttl setting. Otherwise [Client.Reserve] returns [ErrInvalidRequest].
func TTL(ttl time.Duration) ReserveOption { return func(c *reserveConfig) { c.ttl = &ttl } }

// MaxHold sets for how long the client keeps renewing a reservation. It ensures that a reservation
// that you forget to close does not hold its permits forever. The duration must be positive, and
// the default is one hour.
func MaxHold(maxHold time.Duration) ReserveOption {
	return func(c *reserveConfig) { c.maxHold = maxHold }
}

// MaxWait makes [Client.Reserve] wait in line for its permits, as [Client.Wait] does. The call
// waits for at most maxWait, and for less if the deadline of its context comes first. If its turn
// does not come, it returns [ErrRateLimitExceeded]. The time to live starts when the reservation is
// granted.
//
// With a maxWait of zero or less, the call does not wait, but neither does it overtake the calls
// that are waiting.
func MaxWait(maxWait time.Duration) ReserveOption {
	return func(c *reserveConfig) { c.maxWait = &maxWait }
}

// ID gives a reservation a name of up to 256 bytes, so that you can safely repeat the call. While
// the reservation is open, reserving the same checks with the same ID returns that reservation
// again, and counts nothing more. By default, each call gets a random ID.
//
// If a call with your own ID fails or its context ends, the client does not cancel what it may have
// reserved, because you may be about to repeat the call.
func ID(id string) ReserveOption { return func(c *reserveConfig) { c.id = id } }

// A Reservation counts estimated costs until you know the real ones. While it is open, it also
// holds one permit of each concurrency limit of its keys. [Client.Reserve] returns it. It is safe
// for concurrent use.
//
// End a reservation with [Reservation.Settle] or [Reservation.Cancel], and always defer
// [Reservation.Close] in case you reach neither. Until then, the client keeps the reservation open
// by renewing it in the background, for at most the time of [MaxHold]. If a reservation expires,
// its estimates stay counted.
//
// If the reservation was allowed by the [Allow] fallback, it holds nothing, and you can call its
// methods without effect.
//
// Settle, Cancel and Close finish even if their context has ended, within the client's timeout. If
// one of them returns [ErrUnavailable], the client repeats it once in the background. While the
// circuit breaker skips all endpoints, they return nil at once, and the client tries them in the
// background. The client logs failures that happen in the background.
type Reservation struct {
	// AtomicDecision is the decision on the estimates. It is embedded, so you can
	// write reservation.Decisions.
	AtomicDecision

	client        *Client
	token         string  // empty if nothing is held
	checks        []Check // with the estimates
	stopRenewing  context.CancelFunc
	renewalErrors chan error
	ended         atomic.Bool

	mu       sync.Mutex // guards the fields below, and sending to renewalErrors
	deadline time.Time  // until when the holder may rely on the reservation
	isLost   bool
}

// Reserve opens a [Reservation] for work whose real cost you learn only later, or for work under a
// concurrency limit. It takes 1 to 16 checks, whose costs are your estimates, and counts either all
// of them or none.
//
// Reserve returns a nil error only if the work may go ahead. A denial is the error
// [ErrRateLimitExceeded]. To wait for the permits, pass [MaxWait]. If the error is not nil, the
// reservation is nil. During an outage, the result depends on [OnUnavailable].
//
// The context applies only to this call, so the reservation stays open after ctx has ended. If ctx
// ends or the call times out while the request is under way, the client finishes the request in the
// background and cancels the reservation, unless you have passed an [ID].
func (c *Client) Reserve(ctx context.Context, checks []Check, options ...ReserveOption) (*Reservation, error) {
	cfg := reserveConfig{maxHold: defaultMaxHold}
	for _, option := range options {
		option(&cfg)
	}
	operation := OperationReserve
	if cfg.maxWait != nil {
		operation = OperationWait
	}
	start := time.Now()
	checks = slices.Clone(checks)
	answer := c.reserve(ctx, checks, cfg)
	result, err := c.conclude(operation, checks, start, answer.result, answer.err)
	if err != nil {
		return nil, err
	}

	r := &Reservation{AtomicDecision: result, client: c, token: answer.token, checks: checks}
	if r.token != "" {
		r.renewalErrors = make(chan error, 1)
		ctx, r.stopRenewing = context.WithTimeout(context.Background(), cfg.maxHold)
		ttlStart := cmp.Or(answer.renewedAt, start)
		ttl := cfg.grantedTTL(answer)
		r.extend(ttlStart, ttl)
		go r.keepOpen(ctx, ttlStart, ttl)
	}
	return r, nil
}

// A reply is the result of a check, a waiter or a reservation.
type reply struct {
	result AtomicDecision
	token  string        // empty if nothing is known to be held
	ttl    time.Duration // of a reservation that a node has opened
	err    error

	renewedAt time.Time // when the renewal that confirmed a late grant was sent, if any
}

// reserve requests a reservation, and ensures that it is either returned or cancelled.
func (c *Client) reserve(ctx context.Context, checks []Check, cfg reserveConfig) reply {
	req, err := cfg.request(checks)
	if err != nil {
		return reply{err: err}
	}
	if err := ctx.Err(); err != nil {
		return reply{err: contextError(err, false)}
	}

	ask := func() reply {
		if cfg.maxWait == nil {
			return c.sendChecks(ctx, req, checks)
		}
		req.waitUntil = endOfWait(ctx, *cfg.maxWait)
		started := time.Now()
		answer := c.sendWaiter(ctx, req, checks)
		if answer.token != "" && time.Since(started) >= cfg.grantedTTL(answer)/3 {
			c.confirmLateGrant(ctx, &answer)
		}
		return answer
	}
	return c.awaitOrUndo(ctx, ask, func(unused reply) {
		if cfg.id == "" {
			c.undoReserve(req, checks, unused)
		}
	})
}

// awaitOrUndo is like [await], for a call that may open a reservation. If the reply is an error or
// comes too late for the caller, undo gets it in the background.
func (c *Client) awaitOrUndo(ctx context.Context, ask func() reply, undo func(reply)) reply {
	// Without a buffer, both sides agree on whether the caller has received the reply.
	replies := make(chan reply)
	c.cleanups.start(func() {
		reply := ask()
		select {
		case replies <- reply:
			if reply.err == nil {
				return
			}
		case <-ctx.Done():
		}
		undo(reply)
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
	reservation := Reservation{client: c, token: grant.token}
	if reservation.Renew(ctx) == nil {
		grant.renewedAt = sent
	}
}

func (cfg reserveConfig) grantedTTL(grant reply) time.Duration {
	if cfg.ttl == nil {
		return grant.ttl
	}
	return cfg.ttl.Truncate(time.Millisecond)
}

func (cfg reserveConfig) request(checks []Check) (request, error) {
	var ttl time.Duration // zero is not sent
	if cfg.ttl != nil {
		ttl = *cfg.ttl
		if ttl < time.Millisecond {
			return request{}, invalid("bad-request", "the time to live must be at least 1ms, but is %v", ttl)
		}
	}
	if cfg.maxHold <= 0 {
		return request{}, invalid("bad-request", "MaxHold must be positive, but is %v", cfg.maxHold)
	}
	body, err := encodeChecks(checks, ttl, cmp.Or(cfg.id, randomID()))
	return request{method: http.MethodPost, path: "/v1/reservations", body: body}, err
}

// randomID returns an ID that makes it safe to resend the request for a reservation.
func randomID() string { return fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64()) }

func reservationPath(token string) string { return "/v1/reservations/" + url.PathEscape(token) }

func settleRequest(token string, costs []uint64) request {
	type wireSettlement struct {
		Reservation string   `json:"reservation,omitempty"`
		Costs       []uint64 `json:"costs"`
	}
	r := request{method: http.MethodPost, path: reservationPath(token) + "/settle", noContent: true}
	r.body, _ = json.Marshal(wireSettlement{Costs: costs}) // strings and integers always encode
	entry, _ := json.Marshal(wireSettlement{token, costs})
	r.settlement = &settlement{body: entry, checks: max(len(costs), 1)}
	return r
}

func cancelRequest(token string) request {
	return request{method: http.MethodDelete, path: reservationPath(token), noContent: true}
}

func (c *Client) sendChecks(ctx context.Context, req request, checks []Check) reply {
	resp, err := c.transport.send(ctx, req)
	if err != nil {
		return reply{err: err}
	}
	return decodeReply(resp, len(checks))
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
	c.cancelInBackground(reply.token, checks)
}

func (c *Client) cancelInBackground(token string, checks []Check) {
	if token != "" {
		c.releaseInBackground(cancelRequest(token), checks)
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
	req.isUrgent = true
	_, err := c.transport.send(context.Background(), req)
	if errors.Is(err, ErrUnknownReservation) && mayHaveCounted(err) {
		return nil // an earlier attempt succeeded, but its response was lost
	}
	return err
}

// keepOpen renews until the reservation is lost or ctx ends, whose deadline is that of [MaxHold].
//
// The time to live counts from before a request was sent, so the holder gives up before the node does.
func (r *Reservation) keepOpen(ctx context.Context, sent time.Time, ttl time.Duration) {
	for {
		deadline, isHeld := r.checkDeadline()
		if !isHeld {
			return
		}
		sleep(ctx, min(time.Until(sent.Add(ttl/3)), time.Until(deadline)))
		sent = time.Now()
		renewCtx, cancel := context.WithDeadline(ctx, deadline)
		err := r.renew(renewCtx, callOptions{ignoreBreakers: true})
		cancel()
		switch {
		case r.ended.Load():
			return
		case ctx.Err() != nil:
			r.report(expiredError("the reservation has reached its MaxHold and is no longer renewed; stop its work"))
		case err == nil:
			r.extend(sent, ttl)
		case time.Now().Before(deadline):
			r.report(err)
		}
	}
}

// extend notes that a node has confirmed the request that was sent at the given time.
func (r *Reservation) extend(sent time.Time, ttl time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.deadline = sent.Add(ttl - ttl/10) // the rest allows for a late timer
}

// checkDeadline reports the loss of the reservation if its deadline has passed.
func (r *Reservation) checkDeadline() (deadline time.Time, isHeld bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Until(r.deadline) <= 0 {
		r.reportLocked(expiredError("the reservation was not renewed within its time to live; stop its work"))
	}
	return r.deadline, !r.isLost
}

// report delivers err to the holder. A loss is the last error.
func (r *Reservation) report(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.reportLocked(err)
}

func (r *Reservation) reportLocked(err error) {
	if r.isLost {
		return
	}
	r.isLost = errors.Is(err, ErrUnknownReservation)
	select {
	case <-r.renewalErrors: // replaced by the newer error
	default:
	}
	r.renewalErrors <- err
}

func expiredError(detail string) *Error {
	return &Error{Code: "reservation-expired", Detail: detail, kind: ErrUnknownReservation}
}

// RenewalErrors returns a channel that delivers the most recent failure to renew the reservation.
// Each error is delivered once, and the channel is never closed.
//
// An error that matches [ErrUnknownReservation] means that the reservation and its concurrency
// permits are lost, so you should stop the work. The client sends this error when the time of
// [MaxHold] has passed, or when no renewal has succeeded for 90% of the time to live. You therefore
// learn of an expiry before another caller can get the permits. RenewalErrors checks the clock, so
// if you call it between the steps of your work, that holds even after the process was suspended.
//
// After any other error, the client keeps trying to renew the reservation.
func (r *Reservation) RenewalErrors() <-chan error {
	if r.token != "" && !r.ended.Load() {
		r.checkDeadline()
	}
	return r.renewalErrors
}

// Renew restarts the reservation's time to live. You rarely need to call it, because the client
// does so each time a third of the time to live has passed. Renew returns [ErrUnknownReservation]
// if the reservation is no longer open.
func (r *Reservation) Renew(ctx context.Context) error { return r.renew(ctx, callOptions{}) }

func (r *Reservation) renew(ctx context.Context, options callOptions) error {
	if r.token == "" {
		return nil
	}
	req := request{method: http.MethodPost, path: reservationPath(r.token) + "/renew", noContent: true, callOptions: options}
	req.isUrgent = true
	_, err := r.client.transport.call(ctx, req)
	return err
}

// Settle closes the reservation, and replaces its estimates with the real costs. Pass one cost for
// each check, in the order of the checks. A cost may be lower or higher than its estimate.
//
// Settle finishes even if ctx has ended. It returns [ErrInvalidRequest] if the number of costs is
// wrong, and [ErrUnknownReservation] if the reservation is no longer open.
func (r *Reservation) Settle(ctx context.Context, costs ...uint64) error {
	if len(costs) != len(r.checks) {
		return invalid("bad-request", "got %d costs for a reservation of %d checks", len(costs), len(r.checks))
	}
	token := r.Detach()
	return r.client.end(token, settleRequest(token, costs), r.checks)
}

// Cancel closes the reservation, and gives back its estimates. Call it if the work did not take
// place.
//
// Cancel finishes even if ctx has ended. It returns [ErrUnknownReservation] if the reservation is
// no longer open.
func (r *Reservation) Cancel(ctx context.Context) error {
	token := r.Detach()
	return r.client.end(token, cancelRequest(token), r.checks)
}

// Close closes the reservation, and leaves its estimates counted. It does nothing if you have
// already called Settle, Cancel, Detach or Close, so you can always defer it.
func (r *Reservation) Close() error {
	if r.token == "" || r.ended.Swap(true) {
		return nil
	}
	estimates := make([]uint64, len(r.checks))
	for i, check := range r.checks {
		estimates[i] = check.cost
	}
	return r.Settle(context.Background(), estimates...)
}

// Detach stops renewing the reservation, and returns its token. Any process can pass the token to
// [Client.Settle] or [Client.Cancel] until the reservation expires, so choose a [TTL] that covers
// the work. The token is empty if the reservation holds nothing.
func (r *Reservation) Detach() string {
	if r.token != "" {
		r.ended.Store(true)
		r.stopRenewing()
	}
	return r.token
}

// Settle is like [Reservation.Settle], for a token from [Reservation.Detach]. Repeating the call
// changes nothing, and returns [ErrUnknownReservation]. With an empty token, it does nothing.
func (c *Client) Settle(ctx context.Context, token string, costs ...uint64) error {
	return c.end(token, settleRequest(token, costs), nil)
}

// Cancel is like [Reservation.Cancel], for a token from [Reservation.Detach]. Repeating the call
// changes nothing, and returns [ErrUnknownReservation]. With an empty token, it does nothing.
func (c *Client) Cancel(ctx context.Context, token string) error {
	return c.end(token, cancelRequest(token), nil)
}

// end settles or cancels on behalf of a caller. checks is nil if only the token is known.
func (c *Client) end(token string, req request, checks []Check) error {
	if token == "" {
		return nil
	}
	if c.transport.balancer.allOpen() {
		c.releaseInBackground(req, checks)
		return nil
	}
	req.ignoreBreakers = true // the last one may open in the meantime
	return c.cleanups.run(func() error {
		err := c.release(req, checks)
		if errors.Is(err, ErrUnavailable) {
			c.releaseInBackground(req, checks)
		}
		return err
	})
}
