package ratelimit

import (
	"context"
	"sync"
	"time"
)

const (
	failuresToOpen = 3 // calls in a row with a transport failure
	probePause     = time.Second
)

// A breaker is the circuit breaker of one endpoint. While it is open, calls skip the endpoint and
// one goroutine probes it. Probing does not depend on calls, so the first call after a quiet hour
// does not fail because of an outage that has long ended.
type breaker struct {
	lifetime context.Context // the client's
	probe    func()          // sends a request, whose response leads to recordResponse

	mu           sync.Mutex
	failures     int
	lastResponse time.Time
	isProbing    bool
}

func (b *breaker) isOpen() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.failures >= failuresToOpen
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
	if b.failures >= failuresToOpen && !b.isProbing {
		b.isProbing = true
		go b.probeWhileOpen()
	}
}

func (b *breaker) probeWhileOpen() {
	for sleep(b.lifetime, probePause) && b.continueProbing() {
		b.probe()
	}
}

func (b *breaker) continueProbing() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.isProbing = b.failures >= failuresToOpen
	return b.isProbing
}
