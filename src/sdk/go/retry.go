package ratelimit

import (
	"math/rand/v2"
	"slices"
	"time"
)

const (
	maxRequests    = 5 // per call, not counting attempts that got no connection
	maxResends     = 2 // of a request that may have been counted
	initialBackoff = 50 * time.Millisecond
	maxBackoff     = time.Second
	minQueuedTime  = time.Second // a waiter that fails after this long has been in a queue
)

// retries is the history of one call's failures, and decides whether and when to try again:
//
//	failure                           retry
//	not sent                          until the deadline
//	may have been counted             at most twice, and never if atMostOnce
//	a lasting outage                  once at each other endpoint, since the node may be cut off
//	any other outage                  up to five requests in total
//	a certificate was rejected        once at each other endpoint
//	anything else                     never
//
// A retry follows a backoff, unless the failure was about one endpoint and another is left to try.
// A lone endpoint may be a load balancer, so a lasting outage there gets five requests, all at once.
// A waiter outlasts an outage: these bounds and its timeout count only from the end of its wait.
// A bug in a node ("internal") is no outage, so maxResends of those bounds the whole call.
type retries struct {
	atMostOnce     bool
	hasOneEndpoint bool

	failure        *Error // the one to report
	mayHaveCounted bool   // by any request, even of an earlier budget
	internalErrors int    // likewise of all budgets
	isLasting      bool   // a node has reported a lasting outage
	requests       int
	maybeCounted   int         // requests that may have been counted
	tried          []*endpoint // since the last backoff
	recorded       []*endpoint // whose breakers have counted this call
	backoff        time.Duration
	notBefore      time.Time // the latest retry time that a node has given
}

// record notes that an attempt at e failed.
func (r *retries) record(e *endpoint, failure *Error) {
	r.tried = append(r.tried, e)
	if !failure.wasNotSent {
		r.requests++
	}
	if failure.MayHaveCounted {
		r.maybeCounted++
		r.mayHaveCounted = true
	}
	if failure.Code == "internal" {
		r.internalErrors++
	}
	if failure.isLasting {
		r.isLasting = true
	} else if retryAt := time.Now().Add(failure.RetryAfter); retryAt.After(r.notBefore) {
		r.notBefore = retryAt
	}
	if failure.recordInBreaker != nil && !slices.Contains(r.recorded, e) {
		r.recorded = append(r.recorded, e)
		failure.recordInBreaker()
	}

	// Suppose that a node says that the policy fails closed, and the retry times out. Reporting the
	// timeout would let the Allow fallback override the policy.
	wouldWeaken := r.failure != nil && !r.failure.mayFailOpen() && failure.mayFailOpen()
	if !wouldWeaken {
		r.failure = failure
	}
}

// renewBudget allows as many requests as a new call has. The backoff starts afresh only if the latest
// one was queued at a node.
func (r *retries) renewBudget(wasQueued bool) {
	r.requests = 0
	r.maybeCounted = 0
	r.isLasting = false
	if wasQueued {
		r.backoff = 0
	}
}

// isPersistent reports whether so many attempts in a row have failed that the backoff is at its most.
func (r *retries) isPersistent() bool { return r.backoff == maxBackoff }

// delay returns how long to wait after the latest failure before trying next, or false to give up.
func (r *retries) delay(latest *Error, next *endpoint) (time.Duration, bool) {
	isRetryable := latest.wasNotSent || latest.kind == ErrUnavailable
	isExhausted := r.requests >= maxRequests || r.maybeCounted > maxResends || (r.atMostOnce && r.maybeCounted > 0)
	isAboutEndpoint := latest.wasNotSent || latest.isTransportFailure || latest.isLasting || latest.Code == "unavailable"
	switch {
	case !isRetryable, isExhausted, r.internalErrors > maxResends:
		return 0, false
	case isAboutEndpoint && !slices.Contains(r.tried, next):
		return 0, true
	case r.isLasting && slices.Contains(r.tried, next):
		return 0, r.hasOneEndpoint && latest.isLasting
	case r.failure.kind == ErrUnauthorized:
		return 0, false
	}

	r.tried = nil
	r.backoff = min(max(2*r.backoff, initialBackoff), maxBackoff)
	return max(r.backoff, time.Until(r.notBefore)) + jitter(r.backoff), true
}

// jitter returns a random time of up to half of backoff.
func jitter(backoff time.Duration) time.Duration { return rand.N(backoff / 2) }

// hasUntriedBesides reports whether one of the candidates would be left to try if e failed.
func (r *retries) hasUntriedBesides(e *endpoint, candidates []*endpoint) bool {
	return slices.ContainsFunc(candidates, func(other *endpoint) bool {
		return other != e && !slices.Contains(r.tried, other)
	})
}

// result returns the error of the whole call.
func (r *retries) result() *Error {
	result := *r.failure // the calls of a batch share their failure
	result.MayHaveCounted = r.mayHaveCounted
	return &result
}
