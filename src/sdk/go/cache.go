package ratelimit

import (
	"slices"
	"sync"
	"time"
)

// maxDenialAge bounds how long a reset, a refund or an override by another client goes unnoticed.
const maxDenialAge = time.Second

// denialCache remembers denials by request body, so an entry answers only the same policies,
// keys, limits and costs.
type denialCache struct {
	capacity int

	mu         sync.Mutex
	entries    map[string]denial
	generation uint64 // incremented by clear, to reject denials that were in flight then
}

type denial struct {
	result            AtomicDecision
	received, expires time.Time
}

// get returns a cached denial, or else the generation to pass to put.
func (c *denialCache) get(body []byte, now time.Time) (result AtomicDecision, generation uint64, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	entry, ok := c.entries[string(body)]
	if !ok || !now.Before(entry.expires) {
		return AtomicDecision{}, c.generation, false
	}

	age := max(now.Sub(entry.received), 0)
	result = AtomicDecision{RetryAfter: entry.result.RetryAfter - age, Decisions: slices.Clone(entry.result.Decisions)}
	for i := range result.Decisions {
		d := &result.Decisions[i]
		d.RetryAfter = max(d.RetryAfter-age, 0)
		d.ResetAfter = max(d.ResetAfter-age, 0)
		if d.Source != SourceUnlimited {
			d.Source = SourceCached
		}
	}
	return result, c.generation, true
}

// put remembers result if it is a denial that was based on counts, other than by a concurrency
// limit. That has no window: any holder may release its permit at any moment.
func (c *denialCache) put(body []byte, result AtomicDecision, sent time.Time, generation uint64) {
	isUncacheable := func(d Decision) bool {
		return d.Source == SourceDegraded || d.Source == SourceBlocked || (!d.Allowed && d.Window == 0)
	}
	if result.Allowed || c.capacity <= 0 || slices.ContainsFunc(result.Decisions, isUncacheable) {
		return
	}
	result.Decisions = slices.Clone(result.Decisions)
	c.mu.Lock()
	defer c.mu.Unlock()
	if generation != c.generation {
		return
	}
	for key := range c.entries { // evicts at random
		if len(c.entries) < c.capacity {
			break
		}
		delete(c.entries, key)
	}
	c.entries[string(body)] = denial{
		result:   result,
		received: time.Now(),
		expires:  sent.Add(min(result.RetryAfter, maxDenialAge)),
	}
}

// clear forgets everything, since only the nodes know which keys share their counts.
func (c *denialCache) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.entries)
	c.generation++
}
