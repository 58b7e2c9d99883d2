package ratelimit

import (
	"context"
	"errors"
	"time"
)

const (
	maxPollInterval = 5 * time.Second
	// retrySpacing is the average time between two retries, however many waiters are retrying.
	retrySpacing = 3 * time.Millisecond
)

// A waiter is one call that waits. It goes to a node when there is room for it.
//
// Only a node decides. A waiter that cannot stay at a node polls: it asks with no time to wait, which
// is answered at once and overtakes no older waiter. There are three reasons to be held back:
//
//	no room                                  meanwhile
//	among the waiters with the same keys     it sends nothing, since those ahead of it are asking
//	among this client's connections          it polls, since its keys may have room
//	at the node, which says "queue-full"     it is resent with backoff, and keeps its connection
type waiter struct {
	client  *Client
	request request
	checks  []Check

	// What it has learned from the requests that did not end it.
	mayHaveCounted bool
	failedClosed   *Error
}

// askInTurn returns when a node has decided the call, its time is up, or ctx has ended.
func (w *waiter) askInTurn(ctx context.Context) reply {
	queues := w.client.waitQueues
	id := queueID(w.checks)
	inQueue := queues.join(id)
	defer queues.leave(id, inQueue)
	sleepUntilTurn(ctx, w.request.waitLeft(), inQueue.turn, nil)
	if !inQueue.hasTurn() {
		return w.pollLast(ctx)
	}

	connection := queues.connections.join()
	defer connection.leave()
	if answer, isDecided := w.pollUntilConnected(ctx, connection); isDecided {
		return answer
	}
	if !connection.hasTurn() {
		return w.pollLast(ctx)
	}
	return w.stayAtNode(ctx)
}

// pollUntilConnected returns a grant, or an error that further waiting cannot resolve. It returns false
// as soon as the waiter has a connection or its time is up.
func (w *waiter) pollUntilConnected(ctx context.Context, connection *place) (reply, bool) {
	backoff := initialBackoff
	polls := w.client.waitQueues.polls
	for w.request.waitLeft() > 0 && !connection.hasTurn() && ctx.Err() == nil {
		inPolls := polls.join()
		sleepUntilTurn(ctx, w.request.waitLeft(), inPolls.turn, connection.turn)
		if !inPolls.hasTurn() {
			inPolls.leave()
			break
		}
		answer := w.poll(ctx)
		inPolls.leave()
		retryAfter, keepsWaiting := w.recordPoll(answer)
		if !keepsWaiting {
			return answer, true
		}
		if answer.result.Allowed {
			// A degraded grant has counted the healthy keys, and so would each further poll.
			w.discard(answer)
			sleepUntilTurn(ctx, w.request.waitLeft(), connection.turn, nil)
			break
		}

		delay := retryDelay(backoff, connection.queue.heldCount())
		interval := min(max(retryAfter, delay), maxPollInterval)
		sleepUntilTurn(ctx, min(interval, w.request.waitLeft()), connection.turn, nil)
		// A poll before the retry time was bound to fail, and must not delay the one after it.
		if retryAfter <= interval {
			backoff = min(2*backoff, maxPollInterval)
		}
		polls = w.client.waitQueues.repeatedPolls
	}
	return reply{}, false
}

// recordPoll reports whether a waiter with time left goes on after this answer. Its wait is not ended
// by an outage, a flood or a policy's on_failure.
func (w *waiter) recordPoll(answer reply) (retryAfter time.Duration, keepsWaiting bool) {
	if failure, ok := errors.AsType[*Error](answer.err); ok {
		w.recordFailure(failure)
		isOutage := failure.kind == ErrUnavailable && failure.Code != "internal"
		return failure.RetryAfter, isOutage || hasNoRoom(failure)
	}
	result := answer.result
	w.mayHaveCounted = w.mayHaveCounted || result.Allowed
	return result.RetryAfter, !result.Allowed || result.hasSource(SourceDegraded)
}

func (w *waiter) recordFailure(failure *Error) {
	w.mayHaveCounted = w.mayHaveCounted || failure.MayHaveCounted
	failsClosed := failure.kind == ErrUnavailable && !failure.mayFailOpen()
	if failsClosed || failure.Code == "key-overloaded" {
		w.failedClosed = failure
	}
}

// discard cancels the reservation, if any, of a grant that does not end the wait. The next request has
// the same ID, so a cancellation in the background could hit its grant.
func (w *waiter) discard(grant reply) {
	if grant.token == "" {
		return
	}
	start := time.Now()
	err := w.client.release(cancelRequest(grant.token), w.checks)
	w.client.reporter.cleanupFinished(start, err, w.checks)
}

// stayAtNode resends a waiter that the node has no room for. Other processes may have taken it all.
//
// Even then the node grants a key that has room, and it refuses no waiter whose time is up.
func (w *waiter) stayAtNode(ctx context.Context) reply {
	for backoff := initialBackoff; ; backoff = min(2*backoff, maxBackoff) {
		hadTimeLeft := w.request.waitLeft() > 0
		answer := w.send(ctx, w.request)
		failure, ok := errors.AsType[*Error](answer.err)
		if !ok || !hasNoRoom(failure) || !hadTimeLeft {
			return answer
		}
		w.recordFailure(failure)
		delay := retryDelay(backoff, w.client.waitQueues.connections.inFlightCount())
		sleep(ctx, min(delay, w.request.waitLeft()))
	}
}

// pollLast gets a node's decision for a waiter whose time is up before its turn.
func (w *waiter) pollLast(ctx context.Context) reply {
	inPolls := w.client.waitQueues.polls.join()
	defer inPolls.leave()
	// If even this turn does not come, the caller is still owed a node's answer.
	sleepUntilTurn(ctx, w.client.transport.timeout, inPolls.turn, nil)
	return w.poll(ctx)
}

func (w *waiter) poll(ctx context.Context) reply {
	poll := w.request
	poll.waitUntil = time.Now()
	return w.send(ctx, poll)
}

func (w *waiter) send(ctx context.Context, req request) reply {
	if err := ctx.Err(); err != nil {
		return reply{err: contextError(err, false)}
	}
	return w.client.sendChecks(ctx, req, w.checks)
}

// finalError returns the error of a call whose last request has failed with err. Once a node has said
// that the policy fails closed or that the key is hot, a later outage must not fail open.
func (w *waiter) finalError(err error) error {
	last, ok := errors.AsType[*Error](err)
	if !ok {
		return err
	}
	final := *last
	if w.failedClosed != nil && last.mayFailOpen() {
		final = *w.failedClosed
	}
	final.MayHaveCounted = w.mayHaveCounted || last.MayHaveCounted
	return &final
}

// hasNoRoom reports whether a node has refused a waiter for now.
func hasNoRoom(err error) bool {
	return hasCode(err, "queue-full", "key-overloaded")
}

// retryDelay grows with the number of waiters. A thousand that retried after 50 ms would flood the node.
func retryDelay(backoff time.Duration, retryingWaiters int) time.Duration {
	delay := max(backoff, time.Duration(retryingWaiters)*retrySpacing)
	return delay + jitter(delay)
}

// sleepUntilTurn ends early if ctx ends or either turn comes. otherTurn may be nil.
func sleepUntilTurn(ctx context.Context, duration time.Duration, turn, otherTurn <-chan struct{}) {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-turn:
	case <-otherTurn:
	case <-timer.C:
	case <-ctx.Done():
	}
}
