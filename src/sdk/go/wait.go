package ratelimit

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"time"
)

// maxAnswerMargin is the most time that a waiter sets aside for the node's answer to arrive.
const maxAnswerMargin = time.Second

// Wait is like [Client.Check], but waits for its turn in the key's wait queue, which all clients
// share. Checks that do not wait may pass the queue. To wait for a permit of a concurrency limit, use
// [Client.Reserve] with [MaxWait].
//
// The error is nil only if the call may go ahead. It waits until shortly before the deadline of ctx,
// and for a day at most. It returns [ErrRateLimitExceeded] when that time is up, or as soon as the node
// knows that it is too short. If ctx ends before the node's answer arrives, the waiter leaves the
// queue, and the call returns the context's error.
//
// It keeps trying during an outage, and the [Fallback] applies only when its time is up.
// Any number of goroutines may wait: the client holds back those that a node has no room for.
func (c *Client) Wait(ctx context.Context, policy, key string, options ...CheckOption) (Decision, error) {
	result, err := c.WaitAll(ctx, NewCheck(policy, key, options...))
	if len(result.Decisions) == 0 {
		return Decision{}, err
	}
	return result.Decisions[0], err
}

// WaitAll is like [Client.Wait], until all of 1 to 16 checks can be counted at the same moment. It
// holds no permits while it waits.
func (c *Client) WaitAll(ctx context.Context, checks ...Check) (AtomicDecision, error) {
	return c.wait(ctx, checks, longestWait)
}

func (c *Client) wait(ctx context.Context, checks []Check, maxWait time.Duration) (AtomicDecision, error) {
	return c.decide(OperationWait, checks, func() (AtomicDecision, error) {
		body, err := encodeChecks(checks, 0, "")
		if err != nil {
			return AtomicDecision{}, err
		}
		req := request{method: http.MethodPost, path: "/v1/check", body: body}
		req.waitUntil = endOfWait(ctx, maxWait)
		reply := c.sendWaiter(ctx, req, checks)
		return reply.result, reply.err
	})
}

// endOfWait returns when a wait of at most maxWait ends. That is a little before the deadline of ctx,
// because a grant at the last moment would be counted, but arrive too late to be used.
func endOfWait(ctx context.Context, maxWait time.Duration) time.Time {
	wait := min(maxWait, longestWait)
	if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
		left := time.Until(deadline)
		margin := min(left/10, maxAnswerMargin)
		wait = min(wait, left-margin)
	}
	return time.Now().Add(wait)
}

// sendWaiter sends req when it is its turn among this client's waiters for the keys of checks.
// It returns as soon as ctx ends or the client is closed.
func (c *Client) sendWaiter(ctx context.Context, req request, checks []Check) reply {
	if err := ctx.Err(); err != nil {
		return reply{err: contextError(err, false)}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stopWatching := context.AfterFunc(c.open, func() { cancel(ErrClosed) })
	defer stopWatching()

	req.waitingSince = time.Now()
	req.onOutage = func(failure *Error) { c.reporter.checkFailed(time.Now(), failure, checks) }
	w := waiter{client: c, request: req, checks: checks}
	answer := w.askInTurn(ctx)
	answer.err = w.finalError(answer.err)
	if answer.err != nil && context.Cause(ctx) == ErrClosed {
		answer.err = closedError(mayHaveCounted(answer.err))
	}
	return answer
}

// Pause denies a key to all clients for duration. Call it when the API that the key stands for
// answers 429, with the result of [RetryAfter]. Waiters keep their places, and a longer pause or
// block stays. A duration of zero or less does nothing. To address an inline policy, pass its limits.
//
// It returns how long this pause lasts, which is 0 for an unlimited key. Without an admin token, it
// is at most the policy's max_pause, or max_inline_pause for an inline policy. If that is not set,
// the call fails with [ErrUnauthorized]. A range or a prefix is refused as the key; see
// [Client.PauseLiteral].
func (c *Client) Pause(ctx context.Context, policy, key string, duration time.Duration, limits ...string) (time.Duration, error) {
	return c.pause(ctx, policy, key, duration, limits, false)
}

// PauseLiteral is like [Client.Pause], but allows a key that looks like a range or a prefix. It is
// still one key.
func (c *Client) PauseLiteral(ctx context.Context, policy, key string, duration time.Duration, limits ...string) (time.Duration, error) {
	return c.pause(ctx, policy, key, duration, limits, true)
}

func (c *Client) pause(ctx context.Context, policy, key string, duration time.Duration, limits []string, literal bool) (time.Duration, error) {
	if duration <= 0 {
		return 0, nil
	}
	check := NewCheck(policy, key)
	if err := check.validateKey(); err != nil {
		return 0, err
	}
	defer c.denials.invalidate([]Check{check})

	req := keyRequest(http.MethodPost, policy, key, limits)
	req.path += "/pause"
	req.body = fmt.Appendf(nil, `{"duration_ms":%d,"literal":%t}`, max(duration.Milliseconds(), 1), literal)
	response, err := c.transport.call(ctx, req)
	if err != nil {
		return 0, err
	}
	var body struct {
		PausedFor *milliseconds `json:"paused_for_ms"`
	}
	if json.Unmarshal(response.body, &body) != nil || body.PausedFor == nil {
		return 0, response.garbage()
	}
	return body.PausedFor.duration(), nil
}
