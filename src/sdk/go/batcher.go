package ratelimit

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"time"
)

const (
	// maxCallsInFlight is twice what 2,000 checks a second need at a round trip of 8 ms. It counts
	// calls rather than requests, or a saturated client would keep nearly this many lone requests in
	// flight beside one batch, at several times the CPU.
	maxCallsInFlight = 32
	// queueTimePerRequest bounds a call's time in the queue, for each request in flight. With the six
	// batches of a busy client that is 1.5 ms, while a slow node gets ever larger batches.
	queueTimePerRequest = 250 * time.Microsecond
)

// batcher sends calls without waiting for a response, until maxCallsInFlight are in flight. Those that
// are made at the same moment share a request. Further calls are queued, and sent together when there
// is room or their time in the queue is up, so no backlog can form.
//
// It makes single attempts at one endpoint; each caller retries by itself.
type batcher struct {
	exchange func(calls []*call) *Error // sends calls in one request; fails them all, or sets their results
	slack    time.Duration              // how much of its time a call may lose by waiting, or by sharing a deadline

	mu               sync.Mutex
	callsInFlight    int
	requestsInFlight int
	queue            []*call
	queueTimer       *time.Timer // runs while the queue waits for room
}

type call struct {
	ctx      context.Context
	alone    *request // what is sent if there are no other calls
	body     []byte   // what stands for the call in a batch
	checks   int
	deadline time.Time

	isInFlight bool
	isLeader   bool // the first call of its request

	done    chan struct{} // closed once result and failure are set
	result  reply
	failure *Error
}

// submit sends c, unless its context ends while it is queued.
func (b *batcher) submit(c *call) (reply, *Error) {
	c.done = make(chan struct{})
	switch b.admit(c) {
	case sendAlone:
		b.complete([]*call{c})
	case yieldAndFlush:
		// The goroutines that are ready to run, such as the other callers of a batch that has just
		// been answered, add their calls meanwhile. grpc-go's writer yields for the same reason.
		runtime.Gosched()
		b.flush()
	case awaitFlush:
	}
	<-c.done
	b.finish(c)
	return c.result, c.failure
}

// A duty is what a caller must do to get its call sent.
type duty int

const (
	sendAlone duty = iota
	yieldAndFlush
	awaitFlush
)

// admit starts or queues c.
func (b *batcher) admit(c *call) duty {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.queue) > 0 {
		b.queue = append(b.queue, c)
		return awaitFlush
	}
	// Nothing suggests that there are other callers, so yielding would only cost time.
	if b.callsInFlight == 0 {
		b.startLocked([]*call{c})
		return sendAlone
	}

	b.queue = append(b.queue, c)
	if b.callsInFlight < maxCallsInFlight {
		return yieldAndFlush
	}
	queueTime := min(time.Duration(b.requestsInFlight)*queueTimePerRequest, b.slack)
	b.queueTimer = time.AfterFunc(queueTime, b.flush)
	return awaitFlush
}

func (b *batcher) startLocked(batch []*call) {
	for _, c := range batch {
		c.isInFlight = true
	}
	batch[0].isLeader = true
	b.callsInFlight += len(batch)
	b.requestsInFlight++
}

// finish makes room for another call. Each caller does so for itself, so that the first caller of a
// batch to call again sees that others are about to.
func (b *batcher) finish(c *call) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.isInFlight {
		b.callsInFlight--
	}
	if c.isLeader {
		b.requestsInFlight--
	}
	if b.queueTimer != nil && b.callsInFlight < maxCallsInFlight {
		b.flushLocked()
	}
}

// flush starts requests for all queued calls whose callers are still waiting.
func (b *batcher) flush() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.flushLocked()
}

func (b *batcher) flushLocked() {
	if b.queueTimer != nil {
		b.queueTimer.Stop()
		b.queueTimer = nil
	}
	calls := b.queue[:0]
	for _, c := range b.queue {
		if err := c.ctx.Err(); err != nil {
			c.failure = contextError(err, false)
			close(c.done)
		} else {
			calls = append(calls, c)
		}
	}
	b.queue = nil

	slices.SortFunc(calls, func(a, b *call) int { return a.deadline.Compare(b.deadline) })
	for len(calls) > 0 {
		batch := b.firstBatch(calls)
		calls = calls[len(batch):]
		b.startLocked(batch)
		go b.complete(batch)
	}
}

// firstBatch returns as many of calls, which are sorted by deadline, as can share a request. That
// ends at the earliest deadline, so a retry with little time left is not sent with new calls.
func (b *batcher) firstBatch(calls []*call) []*call {
	latest := calls[0].deadline.Add(b.slack)
	checks := 0
	size := len(`{"requests":[]}`)
	for i, c := range calls {
		checks += c.checks
		size += len(c.body) + len(",")
		if i > 0 && (checks > maxBatchChecks || size > maxBatchBytes || c.deadline.After(latest)) {
			return calls[:i]
		}
	}
	return calls
}

func (b *batcher) complete(calls []*call) {
	failure := b.exchange(calls)
	for _, c := range calls {
		if failure != nil {
			c.failure = failure
		}
		close(c.done)
	}
}
