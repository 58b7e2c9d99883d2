package ratelimit

import (
	"context"
	"math"
	"slices"
	"sync"
	"time"
)

// maxKnownPolicies bounds [knownPolicies], since requests may choose the names of inline policies.
const maxKnownPolicies = 4096

// A Limiter decides requests on behalf of middleware. [Client] implements it. In a test that is not
// about limits, you can use a stub that returns an [Admission] whose Allowed field is true.
type Limiter interface {
	// Admit decides one request. See Client.Admit.
	Admit(ctx context.Context, checks ...Check) (Admission, error)
}

// An Admission is the decision on a request, together with any concurrency permits that the request
// holds. [Client.Admit] returns it.
type Admission struct {
	// AtomicDecision is the decision on the request's checks. It is embedded, so you
	// can write admission.Allowed.
	AtomicDecision

	reservation *Reservation // nil unless it holds permits
}

// Release gives back the request's concurrency permits, if it holds any. The request stays counted
// against all other limits. You may call Release more than once, and also after Admit has returned
// an error.
//
// Release waits for the node's answer, for at most the client's timeout, so that the same caller's
// next request finds the permit free. If it fails, the client logs a warning.
func (a Admission) Release() {
	if r := a.reservation; r != nil {
		start := time.Now()
		r.client.reporter.cleanupFinished(start, r.Close(), r.checks)
	}
}

// Admit decides a request on behalf of middleware. Use it to write middleware for a framework other
// than net/http, together with [AtomicDecision.SetHeaders] and [NewDenial].
//
// Admit is like [Client.CheckAll], but also works for keys that have a concurrency limit. For those
// it opens a reservation, which the client renews for as long as the request takes. So always defer
// [Admission.Release].
func (c *Client) Admit(ctx context.Context, checks ...Check) (Admission, error) {
	start := time.Now()
	operation, admission, err := c.admit(ctx, checks)
	admission.AtomicDecision, err = c.conclude(operation, checks, start, admission.AtomicDecision, err)
	return admission, err
}

// admit also returns the operation that has decided.
func (c *Client) admit(ctx context.Context, checks []Check) (Operation, Admission, error) {
	if !c.policies.needReservation(checks) {
		result, err := c.check(ctx, checks)
		if result.takesPermits() {
			admission, err := c.addPermits(ctx, checks, result)
			return OperationReserve, admission, err
		}
		if !hasCode(err, "reservation-required") {
			return OperationCheckAll, Admission{AtomicDecision: result}, err
		}
	}
	admission, err := c.takePermits(ctx, checks)
	return OperationReserve, admission, err
}

// addPermits completes a check that was allowed although some of its keys have concurrency limits. A
// node does that if the cost is 0 or the policy is in shadow mode, and counts nothing for those keys.
// The other keys have been counted, so they are left out of the reservation.
func (c *Client) addPermits(ctx context.Context, checks []Check, checked AtomicDecision) (Admission, error) {
	var uncounted []Check
	var positions []int
	for i, decision := range checked.Decisions {
		if decision.hasConcurrencyLimit() {
			uncounted = append(uncounted, checks[i])
			positions = append(positions, i)
		}
	}
	admission, err := c.takePermits(ctx, uncounted)
	if err != nil {
		return Admission{}, err
	}
	for i, position := range positions {
		checked.Decisions[position] = admission.Decisions[i]
	}
	admission.Decisions = checked.Decisions
	return admission, nil
}

// takePermits reserves checks, and keeps the reservation open only if it holds a concurrency permit.
func (c *Client) takePermits(ctx context.Context, checks []Check) (Admission, error) {
	cfg := reserveConfig{ttl: c.policies.ttl(checks), maxHold: math.MaxInt64, logsLoss: true}
	reservation, err := c.openReservation(ctx, checks, cfg)
	// A client cannot read a policy's max_ttl, and exceeding it is the only invalid argument here.
	for hasCode(err, "invalid-argument") && cfg.ttl >= 2*time.Millisecond {
		cfg.ttl /= 2
		reservation, err = c.openReservation(ctx, checks, cfg)
	}
	if err != nil {
		return Admission{}, err
	}
	c.policies.learn(reservation.Decisions, cfg.ttl)

	result := reservation.AtomicDecision
	held := Admission{AtomicDecision: result, reservation: reservation}
	if result.takesPermits() {
		return held, nil
	}
	if result.Allowed {
		c.cleanups.start(held.Release)
	}
	return Admission{AtomicDecision: result}, nil
}

// takesPermits reports whether the request may run, and counts against a concurrency limit while it does.
func (r AtomicDecision) takesPermits() bool {
	return r.Allowed && slices.ContainsFunc(r.Decisions, Decision.hasConcurrencyLimit)
}

func (d Decision) hasConcurrencyLimit() bool {
	isConcurrency := func(limit namedLimit) bool { return limit.Window == 0 }
	return d.hasLimit() && (d.Window == 0 || slices.ContainsFunc(d.limits, isConcurrency))
}

// knownPolicies remembers what [Client.Admit] has learnt from its reservations. This only saves
// round trips, so an entry may be wrong or missing.
type knownPolicies struct {
	mu      sync.RWMutex
	entries map[string]knownPolicy
}

type knownPolicy struct {
	hasConcurrencyLimit bool
	ttl                 time.Duration // is within its max_ttl
}

func (p *knownPolicies) needReservation(checks []Check) bool {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return slices.ContainsFunc(checks, func(check Check) bool { return p.entries[check.policy].hasConcurrencyLimit })
}

// ttl returns the time to live with which to try a reservation of checks.
func (p *knownPolicies) ttl(checks []Check) time.Duration {
	p.mu.RLock()
	defer p.mu.RUnlock()
	ttl := defaultTTL
	for _, check := range checks {
		if known, isKnown := p.entries[check.policy]; isKnown {
			ttl = min(ttl, known.ttl)
		}
	}
	return ttl
}

// learn records the decisions of a reservation whose time to live was accepted.
func (p *knownPolicies) learn(decisions []Decision, ttl time.Duration) {
	// Two keys of one policy may be in different tiers.
	hasConcurrencyLimit := map[string]bool{}
	for _, d := range decisions {
		if d.Source != SourceBlocked && d.Source != SourceDegraded { // these do not show the key's limits
			hasConcurrencyLimit[d.Policy] = hasConcurrencyLimit[d.Policy] || d.hasConcurrencyLimit()
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	if p.entries == nil || len(p.entries) >= maxKnownPolicies {
		p.entries = map[string]knownPolicy{}
	}
	for policy, hasLimit := range hasConcurrencyLimit {
		// A policy that merely accompanies one with a short max_ttl must not pass that on to others.
		if _, isKnown := p.entries[policy]; isKnown || hasLimit {
			p.entries[policy] = knownPolicy{hasConcurrencyLimit: hasLimit, ttl: ttl}
		}
	}
}
