package ratelimit

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"sync"
	"time"
)

// stallAfter is how long a request in flight may hold back the calls behind it.
const stallAfter = 20 * time.Millisecond

// batcher sends a lone call at once, and the calls that arrive meanwhile together in the next
// request. It makes single attempts; each caller retries by itself.
type batcher struct {
	transport *transport

	mu    sync.Mutex
	busy  bool // a request is in flight and has not stalled; if false, queue is empty
	queue []*call
}

type call struct {
	body     []byte
	checks   int
	deadline time.Time
	batch    *batch // nil while queued; guarded by batcher.mu

	done    chan struct{} // closed once result and failure are set
	result  AtomicDecision
	failure *Error
}

type batch struct {
	endpoint int64
	waiting  int // callers; guarded by batcher.mu
	cancel   context.CancelFunc
}

// submit sends an encoded request of so many checks. ctx must have a deadline.
func (b *batcher) submit(ctx context.Context, body []byte, checks int) (AtomicDecision, *Error) {
	deadline, _ := ctx.Deadline()
	c := &call{body: body, checks: checks, deadline: deadline, done: make(chan struct{})}
	b.mu.Lock()
	if !b.busy {
		b.busy = true
		b.mu.Unlock()
		b.send(ctx, b.transport.preferred.Load(), []*call{c})
		return c.result, c.failure
	}
	b.queue = append(b.queue, c)
	b.mu.Unlock()
	select {
	case <-c.done:
		return c.result, c.failure
	case <-ctx.Done():
		return AtomicDecision{}, contextError(ctx.Err(), b.abandon(c))
	}
}

// abandon withdraws a call and reports whether it had been sent. The last caller to leave a batch
// cancels its request.
func (b *batcher) abandon(c *call) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.batch == nil {
		b.queue = slices.DeleteFunc(b.queue, func(queued *call) bool { return queued == c })
		return false
	}
	b.transport.leave(c.batch.endpoint)
	if c.batch.waiting--; c.batch.waiting == 0 {
		c.batch.cancel()
	}
	return true
}

// sendQueued starts a request with as many queued calls as fit.
func (b *batcher) sendQueued() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.queue) == 0 {
		b.busy = false
		return
	}
	next := &batch{endpoint: b.transport.preferred.Load()}
	checks := 0
	size := len(`{"requests":[]}`)
	var deadline time.Time
	for i, c := range b.queue {
		checks, size = checks+max(c.checks, 1), size+len(c.body)+1
		if i > 0 && (checks > maxBatchChecks || size > maxBatchBytes) {
			break
		}
		if c.deadline.After(deadline) {
			deadline = c.deadline
		}
		c.batch = next
		next.waiting++
	}
	calls := b.queue[:next.waiting]
	b.queue = slices.Clone(b.queue[next.waiting:])
	ctx, cancel := context.WithDeadline(context.Background(), deadline)
	next.cancel = cancel
	go func() {
		defer cancel()
		b.send(ctx, next.endpoint, calls)
	}()
}

// send completes calls, and lets the queue proceed when it finishes or stalls.
func (b *batcher) send(ctx context.Context, endpoint int64, calls []*call) {
	stall := time.AfterFunc(stallAfter, b.sendQueued)
	resp, answers, failure := b.exchange(ctx, endpoint, calls)
	for i, c := range calls {
		if c.failure = failure; failure == nil {
			c.result, c.failure = answers[i].result(resp, c.checks)
		}
		if c.failure != nil && (c.failure.kind == ErrUnavailable || c.failure.kind == ErrProtocol) {
			b.transport.leave(endpoint)
		}
		close(c.done)
	}
	if stall.Stop() {
		b.sendQueued()
	}
}

// exchange returns one answer for each call.
func (b *batcher) exchange(ctx context.Context, endpoint int64, calls []*call) (*response, []answer, *Error) {
	var decoded struct {
		Results []answer `json:"results"`
	}
	r := request{method: http.MethodPost, path: "/v1/check", body: calls[0].body}
	var target any = &decoded
	if len(calls) == 1 {
		decoded.Results = make([]answer, 1)
		target = &decoded.Results[0]
	} else {
		r.path = "/v1/batch"
		r.body = []byte(`{"requests":[`)
		for _, c := range calls {
			r.body = append(append(r.body, c.body...), ',')
		}
		r.body = append(r.body[:len(r.body)-1], "]}"...)
	}
	resp, failure := b.transport.send(ctx, endpoint, r)
	if failure == nil && (json.Unmarshal(resp.body, target) != nil || len(decoded.Results) != len(calls)) {
		failure = resp.garbage()
	}
	return resp, decoded.Results, failure
}
