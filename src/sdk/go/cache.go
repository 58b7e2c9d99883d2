package ratelimit

import (
	"hash/fnv"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"distributed-rate-limiter/ratelimit/internal/resets"
)

// maxDenialAge bounds how long a reset, a refund or an override by another client goes unnoticed.
const maxDenialAge = time.Second

// denialCache remembers denials by request body, so an entry answers only the same policies,
// keys, limits and costs.
type denialCache struct {
	capacity int

	// These count invalidations. Keys that share a counter merely cause each other cache misses.
	allChanges atomic.Uint64
	keyChanges [4096]atomic.Uint64

	mu      sync.Mutex
	entries map[string]cachedDenial
}

type cachedDenial struct {
	result            AtomicDecision
	version           uint64
	received, expires time.Time
}

// version returns a number that grows whenever one of the checks' keys is invalidated. Take it before
// sending the checks, so that an invalidation also covers a denial that is still in flight.
func (c *denialCache) version(checks []Check) uint64 {
	version := c.allChanges.Load() + resets.Count.Load()
	for _, check := range checks {
		version += c.changesOf(check).Load()
	}
	return version
}

func (c *denialCache) changesOf(check Check) *atomic.Uint64 {
	hash := fnv.New32a()
	hash.Write([]byte(check.policy))
	hash.Write([]byte(check.key))
	return &c.keyChanges[hash.Sum32()%uint32(len(c.keyChanges))]
}

// get returns a cached denial, with its times reduced by its age.
func (c *denialCache) get(body []byte, version uint64, now time.Time) (result AtomicDecision, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	entry, ok := c.entries[string(body)]
	if !ok || entry.version != version || !now.Before(entry.expires) {
		return AtomicDecision{}, false
	}

	age := max(now.Sub(entry.received), 0)
	result = AtomicDecision{RetryAfter: entry.result.RetryAfter - age, Decisions: slices.Clone(entry.result.Decisions)}
	for i := range result.Decisions {
		d := &result.Decisions[i]
		d.RetryAfter = max(d.RetryAfter-age, 0)
		d.ResetAfter = max(d.ResetAfter-age, 0)
		d.ReplenishAfter = max(d.ReplenishAfter-age, 0)
		if d.Source != SourceUnlimited {
			d.Source = SourceCached
		}
	}
	return result, true
}

// put remembers result if it is a denial that was based on counts, other than by a concurrency
// limit, which has no window, or by open reservations. Their permits may return at any moment.
func (c *denialCache) put(body []byte, version uint64, sent time.Time, result AtomicDecision) {
	isUncacheable := func(d Decision) bool {
		return d.Source == SourceDegraded || d.Source == SourceBlocked || (!d.Allowed && d.Window == 0) || d.Cause.Reserved
	}
	if result.Allowed || c.capacity <= 0 || slices.ContainsFunc(result.Decisions, isUncacheable) {
		return
	}
	result.Decisions = slices.Clone(result.Decisions)
	c.mu.Lock()
	defer c.mu.Unlock()
	for key := range c.entries { // evicts at random
		if len(c.entries) < c.capacity {
			break
		}
		delete(c.entries, key)
	}
	c.entries[string(body)] = cachedDenial{
		result:   result,
		version:  version,
		received: time.Now(),
		expires:  sent.Add(min(result.RetryAfter, maxDenialAge)),
	}
}

// invalidate forgets the denials that involve the key of any of checks.
func (c *denialCache) invalidate(checks []Check) {
	for _, check := range checks {
		c.changesOf(check).Add(1)
	}
}

// clear forgets all denials.
func (c *denialCache) clear() { c.allChanges.Add(1) }
