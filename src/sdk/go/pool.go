package ratelimit

import (
	"context"
	"math"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// These bounds apply to each endpoint. A request in flight has a connection to itself.
const (
	maxOrdinaryRequests = 64
	// maxUrgentRequests is separate, so that renewals, closes and charges never wait behind a flood.
	maxUrgentRequests = 32
	maxConnections    = maxOrdinaryRequests + maxUrgentRequests
	// maxConnectingWaiters keeps a crowd's handshakes from taking the CPU from the application.
	maxConnectingWaiters = 16
	// unlimitedDials is for waiters and probes, which have bounds of their own.
	unlimitedDials = math.MaxInt32
)

const (
	maxIdleTime = 90 * time.Second // nodes close idle connections after 2 minutes
	// maxTrustedIdleTime is for calls that cannot be resent if their connection turns out to be dead.
	maxTrustedIdleTime = time.Second
)

// A pool opens connections to one endpoint, and keeps those that are idle.
type pool struct {
	lifetime context.Context // the client's
	dialer   *dialer
	target   target
	dials    chan struct{} // has an element for each connection that is being opened

	mu   sync.Mutex
	idle []*connection // the most recently used is last
}

func newPool(lifetime context.Context, dialer *dialer, target target, maxDials int) *pool {
	return &pool{lifetime: lifetime, dialer: dialer, target: target, dials: make(chan struct{}, maxDials)}
}

// take returns a connection that has been idle for at most maxIdle, or else a new one.
func (p *pool) take(ctx context.Context, maxIdle time.Duration) (*connection, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if c := p.takeIdle(maxIdle); c != nil {
		return c, nil
	}
	select {
	case p.dials <- struct{}{}:
		return p.connect(ctx)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (p *pool) takeIdle(maxIdle time.Duration) *connection {
	for {
		c := p.pop()
		if c == nil || (c.idleTime() <= maxIdle && c.isOpen()) {
			return c
		}
		c.close()
	}
}

func (p *pool) pop() *connection {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := len(p.idle) - 1
	if last < 0 {
		return nil
	}
	c := p.idle[last]
	p.idle = slices.Delete(p.idle, last, last+1)
	return c
}

// connect goes on in the background if ctx ends, and the connection then serves a later attempt.
// Otherwise a client whose timeout is shorter than a handshake would never get one.
func (p *pool) connect(ctx context.Context) (*connection, error) {
	var c *connection
	var peer atomic.Value // is known before the TLS handshake
	done := make(chan error)
	go func() {
		defer func() { <-p.dials }()
		var err error
		c, err = p.dialer.connect(p.lifetime, p.target, func(address net.Addr) { peer.Store(address.String()) })
		select {
		case done <- err:
		case <-ctx.Done():
			if err == nil {
				p.put(c)
			}
		}
	}()

	var err error
	select {
	case err = <-done:
		if err == nil {
			return c, nil
		}
	case <-ctx.Done():
		err = ctx.Err()
	}
	if address, ok := peer.Load().(string); ok {
		p.dialer.order.leave(address)
	}
	return nil, err
}

// put keeps c for later requests. It also closes the connections that a past burst has left behind.
func (p *pool) put(c *connection) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.lifetime.Err() != nil {
		c.close()
		return
	}
	c.wasIdle = true
	p.idle = append(p.idle, c)
	if oldest := p.idle[0]; len(p.idle) > maxConnections || oldest.idleTime() > maxIdleTime {
		oldest.close()
		p.idle = slices.Delete(p.idle, 0, 1)
	}
}

func (p *pool) closeIdle() {
	for c := p.pop(); c != nil; c = p.pop() {
		c.close()
	}
}
