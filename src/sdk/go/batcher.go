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
// request. It makes single attempts at one endpoint; each caller retries by itself.
//
// The queue is emptied at least every stallAfter, so no backlog can form.
type batcher struct {
	send  func(r request, deadline time.Time) (*response, *Error)
	slack time.Duration // how much of its time a call may lose by waiting, or by sharing a deadline

	mu    sync.Mutex
	busy  bool // a request is in flight and has not stalled; if false, queue is empty
	queue []*call
}

type call struct {
	ctx      context.Context
	body     []byte
	checks   int
	deadline time.Time

	done    chan struct{} // closed once result and failure are set
	result  AtomicDecision
	failure *Error
}

// submit sends an encoded request of so many checks, unless ctx ends while it is queued.
func (b *batcher) submit(ctx context.Context, body []byte, checks int, deadline time.Time) (AtomicDecision, *Error) {
	c := &call{ctx: ctx, body: body, checks: checks, deadline: deadline, done: make(chan struct{})}
	b.mu.Lock()
	isAlone := !b.busy
	if isAlone {
		b.busy = true
	} else {
		b.queue = append(b.queue, c)
	}
	b.mu.Unlock()

	if isAlone {
		b.completeAndProceed([]*call{c})
	}
	<-c.done
	return c.result, c.failure
}

// sendQueued starts requests for all queued calls.
func (b *batcher) sendQueued() {
	calls := b.takeQueued()
	slices.SortFunc(calls, func(a, b *call) int { return a.deadline.Compare(b.deadline) })
	for len(calls) > 0 {
		batch := b.firstBatch(calls)
		calls = calls[len(batch):]
		if len(calls) > 0 {
			go b.complete(batch)
		} else {
			go b.completeAndProceed(batch)
		}
	}
}

// takeQueued empties the queue, and returns the calls whose callers are still waiting.
func (b *batcher) takeQueued() []*call {
	b.mu.Lock()
	defer b.mu.Unlock()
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
	b.busy = len(calls) > 0
	return calls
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

// completeAndProceed completes calls, and sends the queue when that finishes or stalls.
func (b *batcher) completeAndProceed(calls []*call) {
	stall := time.AfterFunc(min(stallAfter, b.slack), b.sendQueued)
	b.complete(calls)
	if stall.Stop() {
		b.sendQueued()
	}
}

func (b *batcher) complete(calls []*call) {
	resp, answers, failure := b.exchange(calls)
	for i, c := range calls {
		if failure != nil {
			c.failure = failure
		} else {
			c.result, c.failure = answers[i].result(resp, c.checks)
		}
		close(c.done)
	}
}

// exchange returns one answer for each call.
func (b *batcher) exchange(calls []*call) (*response, []answer, *Error) {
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
	resp, failure := b.send(r, calls[0].deadline)
	if failure == nil && (json.Unmarshal(resp.body, target) != nil || len(decoded.Results) != len(calls)) {
		failure = resp.garbage()
	}
	return resp, decoded.Results, failure
}
