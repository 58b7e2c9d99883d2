package ratelimit

// PreferFirstEndpoint replaces the random choice of the first endpoint.
func (c *Client) PreferFirstEndpoint() { c.transport.preferred.Store(0) }

// PreferredEndpoint returns the index of the endpoint that the next call tries first.
func (c *Client) PreferredEndpoint() int64 { return c.transport.preferred.Load() }

// CachedDenials returns the size of the denial cache.
func (c *Client) CachedDenials() int { return len(c.denials.entries) }
