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

// Wait is like [Client.Check], but waits in line for the permits instead of being denied at once.
// The error is nil only if you may go ahead.
//
// All clients share one queue for each key, and the call that has waited longest goes first. Checks
// that do not wait can overtake the queue. To wait for a permit of a concurrency limit, use
// [Client.Reserve] with [MaxWait].
//
// The deadline of ctx sets how long the call waits, up to a maximum of one day. The wait ends a
// little before the deadline, so that the node's answer can arrive in time. The margin is a tenth
// of the time that is left, but at most a second. With a deadline in one minute, the call therefore
// waits for 59 seconds.
//
// Wait returns [ErrRateLimitExceeded] when its time is up, or earlier if the node can tell that the
// turn will not come in time. If ctx ends before the node's answer arrives, the call leaves the
// queue and returns the context's error.
//
// During an outage, Wait keeps trying. [OnUnavailable] applies only when its time is up.
//
// Any number of goroutines may wait. Each call that waits at a node needs a connection, and the
// client uses at most 1,000 of those, or half of the process's limit of open files if that is less.
// Further calls wait inside the client, as do calls for which the node's queue is full. A call
// whose key has permits left is still allowed at once.
func (c *Client) Wait(ctx context.Context, policy, key string, options ...CheckOption) (Decision, error) {
	result, err := c.WaitAll(ctx, NewCheck(policy, key, options...))
	if len(result.Decisions) == 0 {
		return Decision{}, err
	}
	return result.Decisions[0], err
}

// WaitAll is like [Client.Wait], but takes 1 to 16 checks, and waits until all of them can be
// counted at the same moment. It holds no permits while it waits.
func (c *Client) WaitAll(ctx context.Context, checks ...Check) (AtomicDecision, error) {
	return c.wait(ctx, checks, longestWait)
}

func (c *Client) wait(ctx context.Context, checks []Check, maxWait time.Duration) (AtomicDecision, error) {
	return c.decide(OperationWait, checks, func() reply {
		body, err := encodeChecks(checks, 0, "")
		if err != nil {
			return reply{err: err}
		}
		req := request{
			method:    http.MethodPost,
			path:      "/v1/check",
			body:      body,
			waitUntil: endOfWait(ctx, maxWait),
		}
		return c.sendWaiter(ctx, req, checks)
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

// Pause denies a key to all clients for the given duration. Call it when the API that you are
// calling answers with 429, and get the duration from [RetryAfter]. If you check the key with
// inline [Limits], pass the same limits here.
//
// Calls that are waiting for the key keep their places in the queue. A pause never shortens a block
// or an earlier pause. A duration of zero or less does nothing.
//
// Without an admin token, you can pause a key only if its policy sets max_pause, and a longer
// duration is cut to that value. For inline limits, the setting is max_inline_pause. If the setting
// is missing, Pause returns [ErrUnauthorized].
//
// Pause returns how long this pause lasts. That is 0 for an unlimited key, which cannot be paused.
//
// A pause applies to a single key. Pause returns [ErrInvalidRequest] if the key looks like an
// address range or a prefix, such as "10.0.0.0/8" or "trial-*". If your checks really use such a
// key, pass [Literal].
func (c *Client) Pause(ctx context.Context, policy, key string, duration time.Duration, options ...UsageOption) (time.Duration, error) {
	if duration <= 0 {
		return 0, nil
	}
	check := NewCheck(policy, key)
	if err := check.validateKey(); err != nil {
		return 0, err
	}
	call := newKeyCall(policy, key, options)
	if call.form == keyHash {
		defer c.denials.clear() // the cache knows keys only by their text
	} else {
		defer c.denials.invalidate([]Check{check})
	}

	req := call.keyRequest(http.MethodPost)
	req.path += "/pause"
	req.body = fmt.Appendf(nil, `{"duration_ms":%d,"literal":%t}`, max(duration.Milliseconds(), 1), call.isLiteral())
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
