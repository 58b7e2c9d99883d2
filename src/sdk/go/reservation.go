package ratelimit

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"
)

type reserveConfig struct {
	ttl time.Duration
	id  string
}

// A ReserveOption changes a call of [Client.Reserve].
type ReserveOption func(*reserveConfig)

// TTL sets how long a reservation stays open without renewal: a minute by default, and at most a
// day or the policy's max_ttl.
func TTL(ttl time.Duration) ReserveOption { return func(c *reserveConfig) { c.ttl = ttl } }

// ID names a reservation: while it is open, reserving the same checks with the same ID returns it
// again and counts nothing more. The default is random.
func ID(id string) ReserveOption { return func(c *reserveConfig) { c.id = id } }

// A Reservation holds estimated costs until the real ones are known, and one permit of each
// concurrency limit. It renews itself until it is settled, cancelled or closed, so always defer
// [Reservation.Close].
//
// If it was denied, or allowed by a fallback, it holds nothing and its methods do nothing. It is
// safe for concurrent use.
type Reservation struct {
	AtomicDecision

	client        *Client
	path          string // empty if nothing is held
	estimates     []uint64
	stopRenewing  context.CancelFunc
	renewalErrors chan error
	ended         atomic.Bool
}

// Reserve counts the costs of all checks as estimates, or none of them. The caller must test
// Allowed. ctx bounds this call only, not the reservation.
func (c *Client) Reserve(ctx context.Context, checks []Check, options ...ReserveOption) (*Reservation, error) {
	cfg := reserveConfig{ttl: time.Minute}
	for _, option := range options {
		option(&cfg)
	}
	if cfg.ttl < time.Millisecond {
		return nil, invalid("bad-request", "the time to live must be at least 1ms, but is %v", cfg.ttl)
	}
	if cfg.id == "" {
		cfg.id = rand.Text() // makes resending safe
	}
	body, err := encodeChecks(checks, cfg.ttl, cfg.id)
	if err != nil {
		return nil, err
	}
	if err := ctx.Err(); err != nil {
		return nil, contextError(err, false)
	}
	sent := time.Now()
	resp, err := c.transport.call(ctx, request{method: http.MethodPost, path: "/v1/reservations", body: body})
	if err != nil {
		result, err := c.degrade(checks, err)
		if err != nil {
			return nil, err
		}
		return &Reservation{AtomicDecision: result}, nil
	}
	result, token, failure := decodeAtomicDecision(resp, len(checks))
	if failure != nil {
		return nil, failure
	}
	r := &Reservation{AtomicDecision: result, client: c}
	if token == "" {
		return r, nil
	}
	r.path = "/v1/reservations/" + url.PathEscape(token)
	for _, check := range checks {
		r.estimates = append(r.estimates, check.cost)
	}
	r.renewalErrors = make(chan error, 1)
	ctx, r.stopRenewing = context.WithCancel(context.Background())
	go r.keepOpen(ctx, sent, cfg.ttl.Truncate(time.Millisecond))
	return r, nil
}

// keepOpen renews until ctx ends or the reservation is lost. The time to live counts from before a
// request was sent, so the holder gives up before the node does.
func (r *Reservation) keepOpen(ctx context.Context, sent time.Time, ttl time.Duration) {
	lifetime := ttl - ttl/10 // the rest allows for a late timer
	deadline := sent.Add(lifetime)
	for {
		sleep(ctx, min(time.Until(sent.Add(ttl/3)), time.Until(deadline)))
		sent = time.Now()
		renewCtx, cancel := context.WithDeadline(ctx, deadline)
		err := r.Renew(renewCtx)
		cancel()
		switch {
		case ctx.Err() != nil:
			return
		case err == nil:
			deadline = sent.Add(lifetime)
			continue
		case time.Until(deadline) <= 0:
			err = &Error{
				Code:   "reservation-expired",
				Detail: "the reservation was not renewed within its time to live; stop its work",
				kind:   ErrUnknownReservation,
			}
		}
		select {
		case <-r.renewalErrors: // replaced by the newer error
		default:
		}
		r.renewalErrors <- err
		if errors.Is(err, ErrUnknownReservation) {
			return
		}
	}
}

// RenewalErrors delivers the latest failure to renew. [ErrUnknownReservation] means that the
// reservation and its concurrency permits are lost, and arrives before the time to live runs out.
// After any other error renewal continues. The channel is never closed.
func (r *Reservation) RenewalErrors() <-chan error { return r.renewalErrors }

// Renew restarts the time to live. This happens automatically after each third of it.
func (r *Reservation) Renew(ctx context.Context) error {
	if r.path == "" {
		return nil
	}
	_, err := r.client.transport.call(ctx, request{method: http.MethodPost, path: r.path + "/renew", noContent: true})
	return err
}

// Settle replaces the estimates with the real costs, lower or higher, one for each check.
func (r *Reservation) Settle(ctx context.Context, costs ...uint64) error {
	if len(costs) != len(r.Decisions) {
		return invalid("bad-request", "got %d costs for a reservation of %d checks", len(costs), len(r.Decisions))
	}
	body, _ := json.Marshal(map[string][]uint64{"costs": costs}) // integers always encode
	return r.end(ctx, request{method: http.MethodPost, path: r.path + "/settle", body: body, noContent: true})
}

// Cancel refunds the estimates.
func (r *Reservation) Cancel(ctx context.Context) error {
	return r.end(ctx, request{method: http.MethodDelete, path: r.path, noContent: true})
}

// Close settles at the estimates, within the client's timeout, unless Settle or Cancel was called.
func (r *Reservation) Close() error {
	if r.path == "" || r.ended.Swap(true) {
		return nil
	}
	return r.Settle(context.Background(), r.estimates...)
}

func (r *Reservation) end(ctx context.Context, req request) error {
	if r.path == "" {
		return nil
	}
	r.ended.Store(true)
	r.stopRenewing()
	defer r.client.denials.clear()
	_, err := r.client.transport.call(ctx, req)
	var e *Error
	if errors.As(err, &e) && e.kind == ErrUnknownReservation && e.MayHaveCounted {
		return nil // an earlier attempt succeeded, but its response was lost
	}
	return err
}
