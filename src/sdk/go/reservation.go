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

// TTL sets how long a reservation stays open without renewal: a minute by default, a day at most.
func TTL(ttl time.Duration) ReserveOption { return func(c *reserveConfig) { c.ttl = ttl } }

// ID names a reservation: while it is open, reserving the same checks with the same ID returns it
// again and counts nothing more. The default is random.
func ID(id string) ReserveOption { return func(c *reserveConfig) { c.id = id } }

// A Reservation holds estimated costs until the real ones are known. It renews itself until it
// is settled, cancelled or closed, so always defer [Reservation.Close].
//
// If it was denied, or allowed by a fallback, it holds nothing and its methods do nothing. It is
// safe for concurrent use.
type Reservation struct {
	Result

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
	resp, err := c.transport.call(ctx, request{method: http.MethodPost, path: "/v1/reservations", body: body})
	if err != nil {
		result, err := c.degrade(checks, err)
		if err != nil {
			return nil, err
		}
		return &Reservation{Result: result}, nil
	}
	result, token, failure := decodeResult(resp, len(checks))
	if failure != nil {
		return nil, failure
	}
	r := &Reservation{Result: result, client: c}
	if token == "" {
		return r, nil
	}
	r.path = "/v1/reservations/" + url.PathEscape(token)
	for _, check := range checks {
		r.estimates = append(r.estimates, check.cost)
	}
	r.renewalErrors = make(chan error, 1)
	ctx, r.stopRenewing = context.WithCancel(context.Background())
	go r.keepOpen(ctx, cfg.ttl/3)
	return r, nil
}

func (r *Reservation) keepOpen(ctx context.Context, interval time.Duration) {
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		err := r.Renew(ctx)
		if err == nil || ctx.Err() != nil {
			continue
		}
		select {
		case <-r.renewalErrors: // replaced by the newer error
		default:
		}
		r.renewalErrors <- err
		if !errors.Is(err, ErrUnavailable) {
			return
		}
	}
}

// RenewalErrors delivers the latest failure to renew. After [ErrUnavailable] renewal continues;
// after [ErrUnknownReservation] the reservation is lost. The channel is never closed.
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
