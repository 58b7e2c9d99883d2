package ratelimit

import (
	"sync"
	"time"
)

// minBackgroundTimeout is the least time given to work that no caller waits for. The client's
// timeout may be much shorter, since it is chosen to bound the latency of the application.
const minBackgroundTimeout = 10 * time.Second

// cleanups counts the work that [Client.Close] waits for. Unlike a [sync.WaitGroup], it lets work
// start at any time, and bounds the wait.
type cleanups struct {
	mu      sync.Mutex
	running int
	idle    chan struct{} // closed when running drops to 0
}

// start runs work in a new goroutine.
func (c *cleanups) start(work func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.running == 0 {
		c.idle = make(chan struct{})
	}
	c.running++
	go func() {
		defer c.finish()
		work()
	}()
}

// run is like start, but waits for work and returns its error.
func (c *cleanups) run(work func() error) error {
	done := make(chan error)
	c.start(func() { done <- work() })
	return <-done
}

func (c *cleanups) finish() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.running--
	if c.running == 0 {
		close(c.idle)
	}
}

func (c *cleanups) wait(timeout time.Duration) {
	c.mu.Lock()
	idle := c.idle
	c.mu.Unlock()
	if idle == nil {
		return
	}
	select {
	case <-idle:
	case <-time.After(timeout):
	}
}
