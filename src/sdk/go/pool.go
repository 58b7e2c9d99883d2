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
	maxIdle  time.Duration
	dials    chan struct{} // has an element for each connection that is being opened

	mu       sync.Mutex
	idle     []*connection      // the most recently used is last
	waiting  []chan *connection // the takers that found none idle, each with room for one connection
	hasTimer bool               // closeExpired is going to run
}

func newPool(lifetime context.Context, dialer *dialer, target target, maxDials int, maxIdle time.Duration) *pool {
	return &pool{lifetime: lifetime, dialer: dialer, target: target, maxIdle: maxIdle, dials: make(chan struct{}, maxDials)}
}

// take returns an idle connection, or else whichever comes first: a new one, or one that is put back.
func (p *pool) take(ctx context.Context) (*connection, error) {
	for ctx.Err() == nil {
		c, freed := p.popOrWait()
		if c == nil {
			var err error
			c, err = p.connect(ctx, freed)
			p.stopWaiting(freed)
			if err != nil {
				return nil, err
			}
		}
		// The timer is late if the process has been frozen.
		if !c.wasIdle || (c.idleTime() < p.maxIdle && c.isOpen()) {
			return c, nil
		}
		c.close()
	}
	return nil, ctx.Err()
}

// popOrWait returns either an idle connection, or a place in the line for one.
func (p *pool) popOrWait() (*connection, chan *connection) {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := len(p.idle) - 1
	if last < 0 {
		freed := make(chan *connection, 1)
		p.waiting = append(p.waiting, freed)
		return nil, freed
	}
	c := p.idle[last]
	p.idle = slices.Delete(p.idle, last, last+1)
	return c, nil
}

// stopWaiting leaves the line, and passes on a connection that came too late.
func (p *pool) stopWaiting(freed chan *connection) {
	p.mu.Lock()
	p.waiting = slices.DeleteFunc(p.waiting, func(each chan *connection) bool { return each == freed })
	p.mu.Unlock()
	if len(freed) > 0 {
		p.put(<-freed)
	}
}

// connect goes on in the background if ctx ends or freed delivers, and the connection then serves a
// later attempt. Otherwise a client whose timeout is shorter than a handshake would never get one.
func (p *pool) connect(ctx context.Context, freed <-chan *connection) (*connection, error) {
	select {
	case p.dials <- struct{}{}:
	case other := <-freed:
		return other, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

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
	case other := <-freed:
		return other, nil
	case <-ctx.Done():
		err = ctx.Err()
	}
	if address, ok := peer.Load().(string); ok {
		p.dialer.order.leave(address)
	}
	return nil, err
}

// put hands c to the taker that has waited longest, or else keeps it for later requests.
func (p *pool) put(c *connection) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c.wasIdle = true
	switch {
	case p.lifetime.Err() != nil, len(p.idle) == maxConnections:
		c.close()
	case len(p.waiting) > 0:
		p.waiting[0] <- c
		p.waiting = slices.Delete(p.waiting, 0, 1)
	default:
		p.idle = append(p.idle, c)
		if !p.hasTimer {
			p.hasTimer = true
			time.AfterFunc(p.maxIdle-c.idleTime(), p.closeExpired)
		}
	}
}

// closeExpired closes the connections that have been idle for too long, and runs again when the next has.
func (p *pool) closeExpired() {
	p.mu.Lock()
	defer p.mu.Unlock()
	next := p.maxIdle
	p.idle = slices.DeleteFunc(p.idle, func(c *connection) bool {
		left := p.maxIdle - c.idleTime()
		if left > 0 {
			next = min(next, left)
			return false
		}
		c.close()
		return true
	})
	p.hasTimer = len(p.idle) > 0
	if p.hasTimer {
		time.AfterFunc(next, p.closeExpired)
	}
}

func (p *pool) closeIdle() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range p.idle {
		c.close()
	}
	p.idle = nil
}
