package ratelimit

import (
	"context"
	"encoding/json"
	"net/http"
	"time"
)

// A Charge describes a key after [Client.Charge] has counted a cost. If the key has several limits,
// it describes the tightest one.
type Charge struct {
	// Policy is the name of the policy that was charged.
	Policy string

	// WithinLimit is false if the cost exceeded the permits that were left, or if
	// the key is blocked or paused. The cost was counted all the same, unless the
	// policy file blocks the key.
	WithinLimit bool

	// Limit is the number of permits that the limit allows, as in a Decision.
	Limit uint64

	// Window is the period to which Limit applies, as in a Decision.
	Window time.Duration

	// Remaining is the number of permits that are left after the charge.
	Remaining uint64

	// ResetAfter is the time until all of the limit's permits are available again.
	ResetAfter time.Duration
}

// Charge counts the cost of work that has already been done, such as the bytes of an upload. Pass
// the cost with [Cost]. The cost is counted even if it takes the key beyond its limit, and the
// key's checks are then denied until it has permits again.
//
// A charge is never denied. It takes no permit of a concurrency limit, and does not trigger the
// policy's block_for setting. Calls that run at the same time can overshoot a limit before any of
// them is charged. To prevent that, use [Client.Reserve] instead.
//
// Charge finishes even if ctx has ended, so your users cannot avoid a charge by hanging up. The
// client's timeout still applies.
//
// During an outage, Charge returns an error whatever [OnUnavailable] says. The client never resends
// a charge that may have been counted. You can safely repeat the call if the error's MayHaveCounted
// is false.
func (c *Client) Charge(ctx context.Context, policy, key string, options ...CheckOption) (Charge, error) {
	charges, err := c.ChargeAll(ctx, NewCheck(policy, key, options...))
	if err != nil {
		return Charge{}, err
	}
	return charges[0], nil
}

// ChargeAll is like [Client.Charge], but takes 1 to 16 checks. It returns one [Charge] for each
// check, in the same order.
//
// The charges are independent of each other. If ChargeAll returns an error whose MayHaveCounted is
// true, some of them may have been counted and others not.
func (c *Client) ChargeAll(ctx context.Context, checks ...Check) ([]Charge, error) {
	start := time.Now()
	var charges []Charge
	err := c.cleanups.run(func() (err error) {
		charges, err = c.charge(context.WithoutCancel(ctx), checks)
		return err
	})
	c.reporter.report(OperationCharge, checks, start, AtomicDecision{Allowed: err == nil}, err)
	return charges, err
}

func (c *Client) charge(ctx context.Context, checks []Check) ([]Charge, error) {
	body, err := encodeChecks(checks, 0, "")
	if err != nil {
		return nil, err
	}
	req := request{
		method:     http.MethodPost,
		path:       "/v1/charge",
		body:       body,
		isUrgent:   true,
		atMostOnce: true,
	}
	response, err := c.transport.send(ctx, req)
	if err != nil {
		return nil, err
	}
	return decodeCharges(response, len(checks))
}

func decodeCharges(r *response, checks int) ([]Charge, error) {
	var body struct {
		Charges []struct {
			Policy      string       `json:"policy"`
			WithinLimit bool         `json:"within_limit"`
			Limit       uint64       `json:"limit"`
			Window      milliseconds `json:"window_ms"`
			Remaining   uint64       `json:"remaining"`
			ResetAfter  milliseconds `json:"reset_after_ms"`
		} `json:"charges"`
	}
	if json.Unmarshal(r.body, &body) != nil || len(body.Charges) != checks {
		return nil, r.garbage()
	}
	charges := make([]Charge, checks)
	for i, wire := range body.Charges {
		charges[i] = Charge{
			Policy:      wire.Policy,
			WithinLimit: wire.WithinLimit,
			Limit:       wire.Limit,
			Window:      wire.Window.duration(),
			Remaining:   wire.Remaining,
			ResetAfter:  wire.ResetAfter.duration(),
		}
	}
	return charges, nil
}
