package ratelimit_test

import (
	"context"
	"testing"

	"distributed-rate-limiter/ratelimit"
)

func reserve(t *testing.T, client *ratelimit.Client, key string, options ...ratelimit.ReserveOption) *ratelimit.Reservation {
	t.Helper()
	r, err := client.Reserve(t.Context(), []ratelimit.Check{ratelimit.NewCheck("tokens", key, ratelimit.Cost(600))}, options...)
	check(t, err)
	t.Cleanup(func() { r.Close() })
	return r
}

func TestCloseSettlesAtTheEstimateAndOtherHoldersAreTold(t *testing.T) {
	client, key := newClient(t, cluster.Endpoints), newKey()
	first := reserve(t, client, key, ratelimit.ID("id"))
	second := reserve(t, client, key, ratelimit.ID("id"))
	check(t, first.Close())
	equal(t, "used", used(t, "tokens", key), 600)
	wantError(t, second.Renew(t.Context()), ratelimit.ErrUnknownReservation, "unknown-reservation")
}

func TestCleanUpWithACancelledContext(t *testing.T) {
	client := newClient(t, cluster.Endpoints)
	key := newKey()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	check(t, reserve(t, client, key).Settle(ctx, 7))
	check(t, reserve(t, client, key).Cancel(ctx))
	equal(t, "used", used(t, "tokens", key), 7)
}

func TestReserveAndSettleSurviveLostResponses(t *testing.T) {
	relay, key := newRelay(t), newKey()
	relay.dropNext.Store(true)
	r := reserve(t, newClient(t, relay.endpoints), key)
	equal(t, "allowed", r.Allowed, true)
	relay.dropNext.Store(true)
	check(t, r.Settle(t.Context(), 7))
	equal(t, "requests", relay.count("POST /v1/reservations"), 4)
	equal(t, "used", used(t, "tokens", key), 7)
}

func TestChargeWithACancelledContext(t *testing.T) {
	key := newKey()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	charge, err := newClient(t, cluster.Endpoints).Charge(ctx, "tokens", key, ratelimit.Cost(1500))
	check(t, err)
	equal(t, "within the limit", charge.WithinLimit, false)
	equal(t, "used", used(t, "tokens", key), 1500)
}
