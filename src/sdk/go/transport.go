package ratelimit

import (
	"cmp"
	"context"
	"net/http"
	"time"
)

// transport runs calls: sequences of attempts at the endpoints, within a timeout.
type transport struct {
	balancer balancer
	dialer   *dialer
	timeout  time.Duration
	lifetime context.Context // ends when the client is closed
	stop     context.CancelFunc
}

type callOptions struct {
	atMostOnce     bool          // repeating the request could count twice, or undo somebody else's later change
	readOnly       bool          // the request changes nothing although it is not a GET
	ignoreBreakers bool          // try even if all are open, to keep or release a reservation
	timeout        time.Duration // 0 for the client's
	waitUntil      time.Time     // the end of a waiter's wait, on top of which the timeout comes
	waitingSince   time.Time     // when the call began to wait, which is its rank in a node's queue
	onOutage       func(*Error)  // called for an outage during which a waiter keeps waiting
}

func (o callOptions) isWaiter() bool { return !o.waitUntil.IsZero() }

// waitLeft is 0 unless the call is a waiter with time left.
func (o callOptions) waitLeft() time.Duration { return max(time.Until(o.waitUntil), 0) }

func (o callOptions) waited() time.Duration {
	if o.waitingSince.IsZero() {
		return 0
	}
	return min(time.Since(o.waitingSince), longestWait)
}

func newTransport(cfg config) *transport {
	t := &transport{timeout: cfg.timeout, balancer: balancer{rebalanceInterval: cfg.rebalanceInterval}}
	t.balancer.measureAt = time.Now().Add(firstMeasurementDelay)
	t.lifetime, t.stop = context.WithCancel(context.Background())
	t.dialer = newDialer(cfg.timeout)
	for _, url := range cfg.endpoints {
		t.balancer.endpoints = append(t.balancer.endpoints, newEndpoint(t.lifetime, url, t.dialer, cfg))
	}
	return t
}

// hasAlternative reports whether a retry is known to have another node to go to.
func (t *transport) hasAlternative() bool {
	return len(t.balancer.endpoints) > 1 || t.dialer.order.hasSeveral.Load()
}

// close ends all attempts, probes and connections.
func (t *transport) close() {
	t.stop()
	for _, e := range t.balancer.endpoints {
		e.calls.closeIdle()
		e.fresh.closeIdle()
		e.unbounded.closeIdle()
	}
}

// call sends a request with retries. It returns as soon as ctx ends.
func (t *transport) call(ctx context.Context, r request) (*response, error) {
	return await(ctx, r.mayCount(), func() (*response, error) { return t.send(ctx, r) })
}

// send is like call, but the end of ctx only prevents further attempts, unless r is a waiter.
func (t *transport) send(ctx context.Context, r request) (*response, error) {
	// A node may close the connection on an oversized request, which would open the breaker.
	if size := len(r.path) + len(r.query); size > maxURLBytes {
		return nil, invalid("bad-request", "the URL has %d bytes, but at most %d are allowed; shorten the key", size, maxURLBytes)
	}
	// A request that cannot be resent has all of the time, but only once it is connected.
	r.connectsEarly = r.atMostOnce && t.hasAlternative()
	var resp *response
	failure := t.retry(ctx, r.callOptions, func(e *endpoint, deadline time.Time) (failure *Error) {
		switch {
		case r.isWaiter():
			resp, failure = e.sendWaiter(ctx, r, deadline)
		case r.settlement != nil:
			_, failure = e.settlements.submit(&call{ctx: ctx, alone: &r, body: r.settlement.body, checks: r.settlement.checks, deadline: deadline})
		default:
			resp, failure = e.send(r, deadline)
		}
		return failure
	})
	if failure != nil {
		failure.MayHaveCounted = failure.MayHaveCounted && r.mayCount()
		return nil, failure
	}
	return resp, nil
}

// check is like send, but its request may become part of a batch. checks is the number of checks
// that body encodes.
func (t *transport) check(ctx context.Context, body []byte, checks int) reply {
	var answer reply
	alone := &request{method: http.MethodPost, path: "/v1/check", body: body}
	failure := t.retry(ctx, callOptions{}, func(e *endpoint, deadline time.Time) (failure *Error) {
		answer, failure = e.checks.submit(&call{ctx: ctx, alone: alone, body: body, checks: checks, deadline: deadline})
		return failure
	})
	if failure != nil {
		return reply{err: failure}
	}
	return answer
}

// retry calls attempt until it succeeds, [retries] gives up, time is up or ctx has ended.
func (t *transport) retry(ctx context.Context, options callOptions, attempt func(*endpoint, time.Time) *Error) *Error {
	if t.lifetime.Err() != nil {
		return closedError(false)
	}
	t.sleepWhileDown(ctx, options)
	if !options.ignoreBreakers && options.waitLeft() == 0 && t.balancer.allOpen() {
		detail := "every endpoint has failed repeatedly, and is skipped until it answers a probe"
		return &Error{Code: "unavailable", Detail: detail, kind: ErrUnavailable}
	}

	timeout := cmp.Or(options.timeout, t.timeout)
	deadline := time.Now().Add(timeout)
	// A silent node may use up only half of the time, so that another can still answer.
	maxAttempt := timeout
	if !options.atMostOnce && t.hasAlternative() {
		maxAttempt /= 2
	}
	// An attempt in the last moment would time out even at a healthy endpoint, and count against it.
	minAttempt := timeout / 10

	history := retries{atMostOnce: options.atMostOnce, hasOneEndpoint: len(t.balancer.endpoints) == 1}
	e := t.balancer.first()
	for {
		started := time.Now()
		available := time.Until(deadline)
		isRetry := len(history.tried) > 0
		if isRetry && !options.atMostOnce && history.hasUntriedBesides(e, t.balancer.candidates()) {
			available /= 2 // of 3 s, three silent nodes get 1.5, 0.75 and 0.75
		}
		failure := attempt(e, time.Now().Add(min(maxAttempt, available)))
		if failure == nil {
			return nil
		}
		history.record(e, failure)
		if failure.suggestsOtherEndpoint() {
			t.balancer.leave(e)
		}

		e = t.balancer.next(e)
		if started.Before(options.waitUntil) && failure.kind == ErrUnavailable {
			history.renewBudget(!failure.wasNotSent && time.Since(started) >= minQueuedTime)
			shouldRetry := t.sitOut(ctx, options, &history, failure, e)
			overtime := max(time.Since(options.waitUntil), 0)
			deadline = time.Now().Add(timeout - overtime)
			if shouldRetry && time.Until(deadline) >= minAttempt {
				continue
			}
		} else {
			delay, shouldRetry := history.delay(failure, e)
			timeLeft := time.Until(deadline)
			if end, hasEnd := ctx.Deadline(); hasEnd && options.isWaiter() {
				timeLeft = min(timeLeft, time.Until(end)) // the fallback must decide before ctx ends
			}
			if shouldRetry && delay <= timeLeft-minAttempt && sleep(ctx, delay) {
				continue
			}
		}
		result := history.result()
		if err := ctx.Err(); err != nil {
			return contextError(err, result.MayHaveCounted)
		}
		return result
	}
}

// sitOut backs off after the failure of a waiter that had time left, and reports whether to try next.
func (t *transport) sitOut(ctx context.Context, waiter callOptions, history *retries, failure *Error, next *endpoint) bool {
	// One lost connection is no outage: a proxy may end each request after a minute.
	if history.isPersistent() || t.balancer.allOpen() {
		waiter.onOutage(failure)
	}
	delay, shouldRetry := history.delay(failure, next)
	if !shouldRetry || !sleep(ctx, min(delay, waiter.waitLeft())) {
		return false
	}
	t.sleepWhileDown(ctx, waiter)
	return waiter.waitLeft() > 0 || !t.balancer.allDown()
}

// sleepWhileDown holds a waiter until a probe is answered. A frozen node could count each resend later.
func (t *transport) sleepWhileDown(ctx context.Context, options callOptions) {
	for options.waitLeft() > 0 && t.balancer.allDown() && ctx.Err() == nil {
		sleep(ctx, min(watchInterval, options.waitLeft()))
	}
}

// await returns the result of work, or an error as soon as ctx ends.
//
// The attempt in flight then continues until the client's own timeout, because its outcome is what
// the breaker needs. Suppose that contexts end after 1 ms. If that counted as a failure, an end user
// could open the breakers of healthy nodes. If the attempt were dropped, a hung node would never be
// noticed.
func await[T any](ctx context.Context, mayCount bool, work func() (T, error)) (T, error) {
	var none T
	if err := ctx.Err(); err != nil {
		return none, contextError(err, false)
	}
	if ctx.Done() == nil {
		return work()
	}

	var result T
	done := make(chan error, 1)
	go func() {
		var err error
		result, err = work()
		done <- err
	}()
	select {
	case err := <-done:
		return result, err
	case <-ctx.Done():
		return none, contextError(ctx.Err(), mayCount)
	}
}

// sleep returns false, and early, if ctx ends.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
