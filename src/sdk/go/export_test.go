package ratelimit

import "time"

// WaitAtMost is WaitAll without the deadline of a context, which a slow machine may miss.
var WaitAtMost = (*Client).wait

// PreferFirstEndpoint replaces the random choice of the first endpoint.
func (c *Client) PreferFirstEndpoint() {
	b := &c.transport.balancer
	b.first()
	b.preferred = b.endpoints[0]
}

// ProbeFirstEndpoint sends the probe of a circuit breaker, and reports whether it was answered.
func (c *Client) ProbeFirstEndpoint() bool {
	return c.transport.balancer.endpoints[0].breaker.probe(time.Now().Add(time.Minute)) == nil
}

// CachedDenials returns the size of the denial cache.
func (c *Client) CachedDenials() int { return len(c.denials.entries) }
