package ratelimit

import (
	"context"
	"encoding/json"
	"errors"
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
// It waits until shortly before the deadline of ctx, and for a day at most. It returns a denial when that
// time is up, or as soon as the node knows that it is too short. If ctx ends before the node's answer
// arrives, the waiter leaves the queue, and the call returns the context's error.
//
// If the queue is full, the error has the code "queue-full", whatever the [Fallback].
func (c *Client) Wait(ctx context.Context, policy, key string, options ...CheckOption) (Decision, error) {
	return c.wait(ctx, NewCheck(policy, key, options...), longestWait)
}

func (c *Client) wait(ctx context.Context, check Check, maxWait time.Duration) (Decision, error) {
	checks := []Check{check}
	result, err := c.decide(OperationWait, checks, func() (AtomicDecision, error) {
		body, err := encodeChecks(checks, 0, "")
		if err != nil {
			return AtomicDecision{}, err
		}
		req := request{method: http.MethodPost, path: "/v1/check", body: body}
		req.waitUntil = endOfWait(ctx, maxWait)
		reply := c.sendWaiter(ctx, req, check)
		return reply.result, reply.err
	})
	if err != nil {
		return Decision{}, err
	}
	return result.Decisions[0], nil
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

// sendWaiter sends req when it is its turn among this client's waiters for the key of check.
// It returns as soon as ctx ends or the client is closed.
func (c *Client) sendWaiter(ctx context.Context, req request, check Check) reply {
	if err := ctx.Err(); err != nil {
		return reply{err: contextError(err, false)}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stopWatching := context.AfterFunc(c.open, func() { cancel(ErrClosed) })
	defer stopWatching()

	queue := c.waitQueues.join(check)
	defer c.waitQueues.leave(queue)

	var answer reply
	switch {
	case queue.acquire(ctx, req.waitUntil):
		answer = c.sendChecks(ctx, req, []Check{check})
		queue.release(answer.result)
	case errors.Is(ctx.Err(), context.Canceled):
		answer.err = contextError(ctx.Err(), false)
	default:
		answer.result = queue.denial()
	}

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
// the call fails with [ErrUnauthorized].
func (c *Client) Pause(ctx context.Context, policy, key string, duration time.Duration, limits ...string) (time.Duration, error) {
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
	req.body = fmt.Appendf(nil, `{"duration_ms":%d}`, max(duration.Milliseconds(), 1))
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
