package ratelimit

import (
	"cmp"
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// maxWaitersInFlight is how many of a key's waiters are at the nodes at once. Each needs a connection.
const maxWaitersInFlight = 4

// waitQueues has a [waitQueue] for each key that has waiters in this client.
type waitQueues struct {
	mu     sync.Mutex
	queues map[queueID]*waitQueue
}

type queueID struct {
	policy string
	key    string
	limits string // of an inline policy
}

// join returns the queue for the key of check. The caller must leave it.
func (w *waitQueues) join(check Check) *waitQueue {
	id := queueID{policy: check.policy, key: check.key, limits: strings.Join(check.limits, ",")}
	w.mu.Lock()
	defer w.mu.Unlock()
	queue := w.queues[id]
	if queue == nil {
		queue = &waitQueue{id: id, inFlight: make(chan struct{}, maxWaitersInFlight)}
		w.queues[id] = queue
	}
	queue.waiters++
	return queue
}

func (w *waitQueues) leave(queue *waitQueue) {
	w.mu.Lock()
	defer w.mu.Unlock()
	queue.waiters--
	if queue.waiters == 0 {
		delete(w.queues, queue.id)
	}
}

// A waitQueue lets a few of one key's waiters go to the nodes, and holds the others back in order.
type waitQueue struct {
	id       queueID
	waiters  int           // including those in flight; guarded by the mutex of waitQueues
	inFlight chan struct{} // a fair semaphore, since a channel serves blocked senders in order
	latest   atomic.Pointer[Decision]
}

// acquire waits for the caller's turn to send. It returns false if ctx ends or deadline passes first.
func (q *waitQueue) acquire(ctx context.Context, deadline time.Time) bool {
	// Even a waiter with no time to wait gets to ask, if there is room.
	select {
	case q.inFlight <- struct{}{}:
		return true
	default:
	}

	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	select {
	case q.inFlight <- struct{}{}:
		return true
	case <-ctx.Done():
		return false
	}
}

// release ends a turn. result is the node's answer, or empty if there was none.
func (q *waitQueue) release(result AtomicDecision) {
	if len(result.Decisions) > 0 {
		decision := result.Decisions[0]
		q.latest.Store(&decision)
	}
	<-q.inFlight
}

// denial answers a waiter whose time ran out before it was sent.
func (q *waitQueue) denial() AtomicDecision {
	latest := cmp.Or(q.latest.Load(), &Decision{})
	decision := Decision{
		Policy:         q.id.policy,
		Limit:          latest.Limit,
		Window:         latest.Window,
		ResetAfter:     latest.ResetAfter,
		ReplenishAfter: latest.ReplenishAfter,
		RetryAfter:     cmp.Or(latest.RetryAfter, defaultRetryAfter),
		Source:         SourceCached,
		limits:         latest.limits,
	}
	return AtomicDecision{RetryAfter: decision.RetryAfter, Decisions: []Decision{decision}}
}
