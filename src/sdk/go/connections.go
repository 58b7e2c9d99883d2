package ratelimit

import (
	"net/http"
	"time"
)

// These bounds apply to each endpoint. A request in flight has a connection to itself.
const (
	maxOrdinaryRequests = 64
	// maxUrgentRequests is separate, so that renewals, closes and charges never wait behind a flood.
	maxUrgentRequests = 32
	// maxConnectingWaiters keeps a crowd's handshakes from taking the CPU from the application.
	maxConnectingWaiters = 16
)

// pools holds a client's connections. They speak HTTP/1.1, where a request that times out also
// discards its possibly dead connection.
type pools struct {
	calls *http.Transport
	// fresh serves calls that cannot be resent if their connection turns out to be dead. net/http
	// compares idle times by the wall clock, which advances even while the process is frozen.
	fresh *http.Transport
	// unbounded serves waiters and probes, which have bounds of their own.
	unbounded *http.Transport

	addressOrder *addressOrder
}

func newPools(cfg config) pools {
	const maxIdle = 90 * time.Second // nodes close idle connections after 2 minutes
	const maxConnections = maxOrdinaryRequests + maxUrgentRequests
	// Connecting may outlast the attempt that needed the connection, and then serves a later one.
	connectTimeout := max(cfg.timeout, minBackgroundTimeout)
	dialer := dialer{timeout: connectTimeout, headStart: min(cfg.timeout/8, maxHeadStart), order: new(addressOrder)}
	newPool := func(size int, idleTimeout time.Duration) *http.Transport {
		return &http.Transport{
			DialContext:         dialer.dial,
			TLSClientConfig:     cfg.tls.Clone(),
			TLSHandshakeTimeout: connectTimeout,
			MaxConnsPerHost:     size,
			MaxIdleConnsPerHost: maxConnections,
			IdleConnTimeout:     idleTimeout,
			DisableCompression:  true,
		}
	}
	return pools{
		calls:     newPool(maxConnections, maxIdle),
		fresh:     newPool(maxConnections, time.Second),
		unbounded: newPool(0, maxIdle),

		addressOrder: dialer.order,
	}
}

func (p pools) all() []*http.Transport { return []*http.Transport{p.calls, p.fresh, p.unbounded} }

func (p pools) choose(r request) *http.Transport {
	switch {
	case r.isWaiter(), r.isProbe:
		return p.unbounded
	case r.atMostOnce:
		return p.fresh
	default:
		return p.calls
	}
}
