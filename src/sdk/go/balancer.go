package ratelimit

import (
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// A balancer chooses endpoints. All calls start at the preferred one, so that they can share
// connections and batches. That is a random one of the nearest, so that clients spread out.
//
// Calls start the measurements, so an idle client sends nothing.
type balancer struct {
	endpoints         []*endpoint
	rebalanceInterval time.Duration

	mu          sync.Mutex
	preferred   *endpoint // nil before the first call
	rebalanceAt time.Time
	distances   distances
	measureAt   time.Time
	isMeasuring bool
}

// first returns the endpoint for a new call. Its breaker is open only if all are.
func (b *balancer) first() *endpoint {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now()
	if now.After(b.rebalanceAt) || b.preferred.breaker.isOpen() {
		b.chooseLocked()
		b.rebalanceAt = now.Add(b.rebalanceInterval)
	}
	if now.After(b.measureAt) && !b.isMeasuring && len(b.endpoints) > 1 {
		b.isMeasuring = true
		go b.measure()
	}
	return b.preferred
}

func (b *balancer) chooseLocked() {
	nearest := b.distances.nearest(b.candidates())
	b.preferred = nearest[rand.N(len(nearest))]
}

// measure renews the distances, and leaves the preferred endpoint if it turns out to be far.
func (b *balancer) measure() {
	measured := measureDistances(b.candidates())

	b.mu.Lock()
	defer b.mu.Unlock()
	b.distances = measured
	b.measureAt = time.Now().Add(b.rebalanceInterval)
	b.isMeasuring = false
	if !slices.Contains(measured.nearest(b.candidates()), b.preferred) {
		b.chooseLocked()
	}
}

// next returns the candidate that follows e, which is e itself if there is no other.
func (b *balancer) next(e *endpoint) *endpoint {
	return b.candidatesAfter(e)[0]
}

// leave moves on from e to the nearest other endpoint, unless another call has already moved on.
// Forgetting its distance keeps the client from alternating between the nodes of a failed zone.
func (b *balancer) leave(e *endpoint) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.distances, e)
	if b.preferred == e {
		b.preferred = b.distances.nearest(b.candidatesAfter(e))[0]
	}
}

// allOpen reports whether every endpoint's breaker is open.
func (b *balancer) allOpen() bool {
	return !slices.ContainsFunc(b.endpoints, func(e *endpoint) bool { return !e.breaker.isOpen() })
}

// allDown reports whether no endpoint answers its probes.
func (b *balancer) allDown() bool {
	return !slices.ContainsFunc(b.endpoints, func(e *endpoint) bool { return !e.breaker.isDown() })
}

// candidates returns the endpoints whose breakers are closed, or all if there are none.
func (b *balancer) candidates() []*endpoint {
	return usable(b.endpoints)
}

// candidatesAfter returns the candidates in turn, starting after e.
func (b *balancer) candidatesAfter(e *endpoint) []*endpoint {
	start := slices.Index(b.endpoints, e) + 1
	return usable(slices.Concat(b.endpoints[start:], b.endpoints[:start]))
}

func usable(endpoints []*endpoint) []*endpoint {
	closed := slices.DeleteFunc(slices.Clone(endpoints), func(e *endpoint) bool { return e.breaker.isOpen() })
	if len(closed) == 0 {
		return endpoints
	}
	return closed
}
