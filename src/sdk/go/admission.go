package ratelimit

import (
	"context"
	"errors"
	"slices"
	"time"
)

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

type decisionKey struct{}

// DecisionFromContext returns the decision that middleware has made on the request to which ctx
// belongs. If the request has passed several layers of middleware, it is that of the innermost one
// that has made a decision. The second result is false if none has, as for an exempt request.
func DecisionFromContext(ctx context.Context) (AtomicDecision, bool) {
	decision, ok := ctx.Value(decisionKey{}).(AtomicDecision)
	return decision, ok
}

// ContextWithDecision returns a copy of ctx in which [DecisionFromContext] finds decision. Use it in
// your own middleware, or to test a handler.
func ContextWithDecision(ctx context.Context, decision AtomicDecision) context.Context {
	return context.WithValue(ctx, decisionKey{}, decision)
}

// Admit decides a request on behalf of middleware. Use it to write middleware for a framework other
// than net/http, together with [AtomicDecision.SetHeaders] and [NewDenial].
//
// Admit is like [Client.CheckAll], but also works for keys that have a concurrency limit. For those
// the node opens a reservation, which the client renews for as long as the request takes. So always
// defer [Admission.Release].
func (c *Client) Admit(ctx context.Context, checks ...Check) (Admission, error) {
	start := time.Now()
	checks = slices.Clone(checks)
	answer := c.check(ctx, checks, randomID())
	result, err := c.conclude(OperationCheckAll, checks, start, answer.result, answer.err)
	if answer.token == "" {
		return Admission{AtomicDecision: result}, err
	}

	renewing, stopRenewing := context.WithCancel(context.Background())
	r := &Reservation{client: c, token: answer.token, checks: checks, stopRenewing: stopRenewing}
	go holdPermits(renewing, r, start, answer.ttl)
	return Admission{AtomicDecision: result, reservation: r}, nil
}

// holdPermits renews r until ctx ends. A request runs on even without its permits, so it needs no
// early warning, and only a node can say that they are lost.
func holdPermits(ctx context.Context, r *Reservation, sent time.Time, ttl time.Duration) {
	for sleep(ctx, time.Until(sent.Add(ttl/3))) {
		sent = time.Now()
		err := r.renew(ctx, callOptions{ignoreBreakers: true})
		if errors.Is(err, ErrUnknownReservation) && ctx.Err() == nil {
			r.client.reporter.permitLost(err, r.checks)
			return
		}
	}
}
