package ratelimit

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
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

	hold         *hold      // nil unless it holds permits or can be refunded
	deniesRefund bool       // if its checks were not Refundable
	outer        *Admission // that of outer middleware, if any
}

// A hold closes a request's reservation when the request and all work that keeps it have ended.
type hold struct {
	reservation *Reservation
	holders     atomic.Int64
	endRequest  func()
	isRefunded  atomic.Bool
}

// addHolder returns the function that removes the holder again.
func (h *hold) addHolder() func() {
	h.holders.Add(1)
	return sync.OnceFunc(func() {
		if r := h.reservation; h.holders.Add(-1) == 0 {
			start := time.Now()
			r.client.reporter.cleanupFinished(start, r.Close(), r.checks)
		}
	})
}

// Release gives back the request's concurrency permits, if it holds any. The request stays counted
// against all other limits. You may call Release more than once, and also after Admit has returned
// an error. While work keeps the permits (see [Admission.Keep]), they stay held.
//
// Release waits for the node's answer, for at most the client's timeout, so that the same caller's
// next request finds the permit free. If it fails, the client logs a warning.
func (a Admission) Release() {
	if a.hold != nil {
		a.hold.endRequest()
	}
}

// Keep holds the request's concurrency permits, including those of outer middleware, for work that
// outlasts its handler. Call it before the handler returns, and call release when the work is over.
// If you never do, the permits are released after an hour.
func (a Admission) Keep() (release func()) {
	var removals []func()
	for layer := &a; layer != nil; layer = layer.outer {
		if layer.hold != nil {
			removals = append(removals, layer.hold.addHolder())
		}
	}
	removeAll := func() {
		for _, remove := range removals {
			remove()
		}
	}
	timer := time.AfterFunc(defaultMaxHold, removeAll)
	return func() {
		timer.Stop()
		removeAll()
	}
}

// Refund gives back the request's cost under all of its checks, and its concurrency permits. Call it
// before the handler returns, or while you [Admission.Keep] the request. Only the first call has an
// effect, and the headers still show the count from before it.
//
// Refund returns [ErrInvalidRequest] unless a check was [Refundable]. Its other errors are those of
// [Reservation.Cancel].
func (a Admission) Refund(ctx context.Context) error {
	if a.deniesRefund {
		return invalid("bad-request", "the request cannot be refunded; give a check the option Refundable")
	}
	if a.hold == nil || a.hold.isRefunded.Swap(true) {
		return nil
	}
	return a.hold.reservation.Cancel(ctx)
}

type admissionKey struct{}

// AdmissionFromContext returns the admission of the request to which ctx belongs, with which a handler
// can refund the request or keep its permits. If the request has passed several layers of middleware,
// it is that of the innermost one. For an exempt request, it has no decisions, and nothing to refund.
func AdmissionFromContext(ctx context.Context) Admission {
	admission, _ := ctx.Value(admissionKey{}).(Admission)
	return admission
}

// ContextWithAdmission returns a copy of ctx in which [AdmissionFromContext] finds admission. Use it
// in your own middleware, with the zero Admission for an exempt request.
func ContextWithAdmission(ctx context.Context, admission Admission) context.Context {
	if outer, ok := ctx.Value(admissionKey{}).(Admission); ok {
		admission.outer = &outer
	}
	return context.WithValue(ctx, admissionKey{}, admission)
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
	isRefundable := slices.ContainsFunc(checks, func(check Check) bool { return check.isRefundable })
	var answer reply
	if isRefundable { // over HTTP, only a reservation can be refunded
		answer = c.reserve(ctx, checks, reserveConfig{maxHold: defaultMaxHold})
	} else {
		answer = c.check(ctx, checks, randomID())
	}
	result, err := c.conclude(OperationCheckAll, checks, start, answer.result, answer.err)
	admission := Admission{AtomicDecision: result, deniesRefund: !isRefundable}
	if answer.token == "" {
		return admission, err
	}

	renewing, stopRenewing := context.WithCancel(context.Background())
	r := &Reservation{client: c, token: answer.token, checks: checks, stopRenewing: stopRenewing}
	go holdPermits(renewing, r, start, answer.ttl)
	admission.hold = &hold{reservation: r}
	admission.hold.endRequest = admission.hold.addHolder()
	return admission, nil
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
