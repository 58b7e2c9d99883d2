package ratelimit

import (
	"context"
	"sync"
	"time"
)

const (
	failuresToOpen = 3 // calls in a row with a transport failure
	probePause     = time.Second
	// If a probe is overdue by more than this, as in a frozen process, calls try the endpoint again.
	maxOverdue = 5 * time.Second
)

// A breaker is the circuit breaker of one endpoint. While it is open, calls skip the endpoint and
// one goroutine probes it. Probing does not depend on calls, so the first call after a quiet hour
// does not fail because of an outage that has long ended.
type breaker struct {
	lifetime     context.Context // the client's
	probeTimeout time.Duration
	// probe sends a request, whose response leads to recordResponse.
	probe func(deadline time.Time) *Error

	mu           sync.Mutex
	failures     int
	lastResponse time.Time
	lastFailure  time.Time // of a call or a probe
	isProbing    bool
}

func (b *breaker) isOpen() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.failures >= failuresToOpen && time.Since(b.lastFailure) < probePause+b.probeTimeout+maxOverdue
}

// recordResponse closes the breaker.
func (b *breaker) recordResponse() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.failures = 0
	b.lastResponse = time.Now()
}

// recordFailure counts the transport failure of a request, unless the endpoint has responded to
// another since that request started.
func (b *breaker) recordFailure(started time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if started.Before(b.lastResponse) {
		return
	}
	b.failures++
	b.lastFailure = time.Now()
	if b.failures >= failuresToOpen && !b.isProbing {
		b.isProbing = true
		go b.probeWhileOpen()
	}
}

func (b *breaker) probeWhileOpen() {
	for sleep(b.lifetime, probePause) && b.continueProbing() {
		deadline := time.Now().Add(b.probeTimeout)
		failure := b.probe(deadline)
		// A probe that was frozen in flight fails long after its deadline, which is no news.
		if failure != nil && failure.isTransportFailure && time.Since(deadline) < maxOverdue {
			b.keepOpen()
		}
	}
}

func (b *breaker) keepOpen() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lastFailure = time.Now()
}

func (b *breaker) continueProbing() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.isProbing = b.failures >= failuresToOpen
	return b.isProbing
}
