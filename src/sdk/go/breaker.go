package ratelimit

import (
	"context"
	"sync"
	"time"
)

const (
	failuresToOpen = 3 // calls in a row with a transport failure
	probePause     = time.Second
	probeTimeout   = 3 * time.Second
	watchInterval  = time.Second
	// Requests that were in flight together and fail within this time count as one failure. Otherwise
	// a load balancer that loses one of its nodes would be skipped as a whole.
	sameFailureWindow = 100 * time.Millisecond
	// An endpoint that holds waiters is suspect if it has not responded to anything for this long.
	maxSilence = 2 * time.Second
	// If a probe is overdue by more than this, as in a frozen process, calls try the endpoint again.
	maxOverdue = 5 * time.Second
)

// A breaker is the circuit breaker of one endpoint. While it is open, calls skip the endpoint and
// one goroutine probes it. Probing does not depend on calls, so the first call after a quiet hour
// does not fail because of an outage that has long ended.
type breaker struct {
	lifetime context.Context // the client's
	// probe sends a request, whose response leads to recordResponse.
	probe func(deadline time.Time) *Error

	mu           sync.Mutex
	failures     int
	failedProbes int
	lastResponse time.Time
	lastFailure  time.Time // of a call or a probe
	isSuspect    bool      // it is probed until it responds
	isProbing    bool
}

func (b *breaker) isOpen() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.failures >= failuresToOpen && time.Since(b.lastFailure) < probePause+probeTimeout+maxOverdue
}

// isDown reports whether waiters should leave. Only probes count, since calls may have short timeouts.
func (b *breaker) isDown() bool {
	isOpen := b.isOpen()
	b.mu.Lock()
	defer b.mu.Unlock()
	return isOpen && b.failedProbes >= failuresToOpen
}

// watch calls hangUp once the endpoint is down, unless ctx ends first. To a waiter, a frozen node
// looks like a long queue. Probes tell them apart.
func (b *breaker) watch(ctx context.Context, hangUp func()) {
	for sleep(ctx, watchInterval) {
		b.suspectIfSilent()
		if b.isDown() {
			hangUp()
			return
		}
	}
}

func (b *breaker) suspectIfSilent() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if time.Since(b.lastResponse) >= maxSilence {
		b.suspectLocked()
	}
}

// recordResponse closes the breaker.
func (b *breaker) recordResponse() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.failures = 0
	b.failedProbes = 0
	b.isSuspect = false
	b.lastResponse = time.Now()
}

// recordFailure counts the transport failure of a request, unless the endpoint has responded to
// another since that request started, or another has just failed with it.
func (b *breaker) recordFailure(started time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	isSameFailure := started.Before(b.lastFailure) && time.Since(b.lastFailure) < sameFailureWindow
	if started.Before(b.lastResponse) || isSameFailure {
		return
	}
	b.failures++
	b.lastFailure = time.Now()
	if b.failures >= failuresToOpen {
		b.suspectLocked()
	}
}

func (b *breaker) suspectLocked() {
	b.isSuspect = true
	if !b.isProbing {
		b.isProbing = true
		go b.probeWhileSuspect()
	}
}

func (b *breaker) probeWhileSuspect() {
	for sleep(b.lifetime, probePause) && b.continueProbing() {
		started := time.Now()
		deadline := started.Add(probeTimeout)
		failure := b.probe(deadline)
		// A probe that was frozen in flight fails long after its deadline, which is no news.
		if failure != nil && failure.isTransportFailure && time.Since(deadline) < maxOverdue {
			b.recordFailedProbe(started)
		}
	}
}

func (b *breaker) recordFailedProbe(started time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if started.Before(b.lastResponse) {
		return
	}
	b.failures++
	b.failedProbes++
	b.lastFailure = time.Now()
}

func (b *breaker) continueProbing() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.isProbing = b.isSuspect
	return b.isProbing
}
