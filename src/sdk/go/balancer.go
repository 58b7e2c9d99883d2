package ratelimit

import (
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// A balancer chooses endpoints. All calls start at the preferred one, so that they can be batched.
type balancer struct {
	endpoints         []*endpoint
	rebalanceInterval time.Duration

	mu          sync.Mutex
	preferred   *endpoint // nil before the first call
	rebalanceAt time.Time
}

// first returns the endpoint for a new call. Its breaker is open only if all are.
func (b *balancer) first() *endpoint {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now()
	if now.After(b.rebalanceAt) || b.preferred.breaker.isOpen() {
		candidates := b.candidates()
		b.preferred = candidates[rand.N(len(candidates))]
		b.rebalanceAt = now.Add(b.rebalanceInterval)
	}
	return b.preferred
}

// next returns the candidate that follows e, which is e itself if there is no other.
func (b *balancer) next(e *endpoint) *endpoint {
	candidates := b.candidates()
	for i := slices.Index(b.endpoints, e) + 1; ; i++ {
		next := b.endpoints[i%len(b.endpoints)]
		if slices.Contains(candidates, next) {
			return next
		}
	}
}

// leave stops preferring e, unless another call has already moved on.
func (b *balancer) leave(e *endpoint) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.preferred == e {
		b.preferred = b.next(e)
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
	closed := slices.DeleteFunc(slices.Clone(b.endpoints), func(e *endpoint) bool { return e.breaker.isOpen() })
	if len(closed) == 0 {
		return b.endpoints
	}
	return closed
}
