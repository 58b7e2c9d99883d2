package ratelimit

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// maxWaitersInFlight is how many of a queue's waiters are at the nodes at once. Each needs a connection.
	maxWaitersInFlight = 4
	// maxPolls is how many polls are in flight at once. The time of thousands of waiters may be up together.
	maxPolls = 64
)

// waitQueues has a [waitQueue] for each set of keys that has waiters in this client.
type waitQueues struct {
	mu     sync.Mutex
	queues map[string]*waitQueue
	polls  semaphore
}

// queueID makes waiters share a queue only if they share all keys. Otherwise a crawler's waiters for
// one slow site would fill the queue of its overall limit, and hold up every other site.
func queueID(checks []Check) string {
	keys := make([]string, len(checks))
	for i, check := range checks {
		keys[i] = fmt.Sprintf("%q%q%q", check.policy, check.key, check.limits)
	}
	slices.Sort(keys)
	return strings.Join(keys, "")
}

// join returns the queue for the keys of checks. The caller must leave it.
func (w *waitQueues) join(checks []Check) *waitQueue {
	id := queueID(checks)
	w.mu.Lock()
	defer w.mu.Unlock()
	queue := w.queues[id]
	if queue == nil {
		queue = &waitQueue{id: id, inFlight: make(semaphore, maxWaitersInFlight)}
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

// A waitQueue lets a few waiters go to the nodes, and holds the others back in order.
type waitQueue struct {
	id       string
	waiters  int // including those in flight; guarded by the mutex of waitQueues
	inFlight semaphore
}

// A semaphore is fair, since a channel serves blocked senders in order.
type semaphore chan struct{}

// acquire waits for the caller's turn to send. It returns false if ctx ends or deadline passes first.
func (s semaphore) acquire(ctx context.Context, deadline time.Time) bool {
	// Even a waiter with no time to wait gets its turn, if there is room.
	select {
	case s <- struct{}{}:
		return true
	default:
	}

	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	select {
	case s <- struct{}{}:
		return true
	case <-ctx.Done():
		return false
	}
}

func (s semaphore) release() { <-s }
