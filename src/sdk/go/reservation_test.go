package ratelimit_test

import (
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
)

func reserve(t *testing.T, client *ratelimit.Client, key string, options ...ratelimit.ReserveOption) *ratelimit.Reservation {
	t.Helper()
	r, err := client.Reserve(t.Context(), []ratelimit.Check{ratelimit.NewCheck("tokens", key, ratelimit.Cost(600))}, options...)
	check(t, err)
	t.Cleanup(func() { r.Close() })
	return r
}

func TestReservationOutlivesItsTimeToLive(t *testing.T) {
	t.Parallel()
	relay, key := newRelay(t), newKey()
	r := reserve(t, newClient(t, relay.endpoints), key, ratelimit.TTL(3*time.Second))
	eventually(t, "it has been renewed four times", func() bool { return relay.count("/renew") >= 4 })
	check(t, r.Settle(t.Context(), 7))
	check(t, r.Close())
	equal(t, "used", used(t, "tokens", key), 7)
}

func TestCloseSettlesAtTheEstimateAndOtherHoldersAreTold(t *testing.T) {
	client, key := newClient(t, cluster.Endpoints), newKey()
	first := reserve(t, client, key, ratelimit.ID("id"), ratelimit.TTL(3*time.Second))
	second := reserve(t, client, key, ratelimit.ID("id"), ratelimit.TTL(3*time.Second))
	check(t, first.Close())
	equal(t, "used", used(t, "tokens", key), 600)
	select {
	case err := <-second.RenewalErrors():
		wantError(t, err, ratelimit.ErrUnknownReservation, "unknown-reservation")
	case <-time.After(longTimeout):
		t.Error("the failed renewal was not reported")
	}
}

func TestCancelInvalidatesCachedDenials(t *testing.T) {
	client, key := newClient(t, cluster.Endpoints), newKey()
	r := reserve(t, client, key)
	denied := reserve(t, client, key)
	equal(t, "allowed", denied.Allowed, false)
	check(t, denied.Close())
	d, err := client.Check(t.Context(), "tokens", key, ratelimit.Cost(600))
	check(t, err)
	equal(t, "allowed", d.Allowed, false)

	check(t, r.Cancel(t.Context()))
	d, err = client.Check(t.Context(), "tokens", key, ratelimit.Cost(600))
	check(t, err)
	equal(t, "allowed after cancelling", d.Allowed, true)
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
