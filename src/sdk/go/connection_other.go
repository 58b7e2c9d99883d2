//go:build !unix

package ratelimit

const canPeek = false

// isQuiet cannot look at the socket without blocking here, so it trusts one that has just been used.
func (c *connection) isQuiet() bool { return c.idleTime() <= maxTrustedIdleTime }
