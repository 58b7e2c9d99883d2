package ratelimit

import (
	"context"
	"encoding/json"
	"net/http"
	"time"
)

// A Charge is the state of a key after usage has been counted. If the policy has several limits, it
// describes the tightest. Limit and Window are as in a [Decision].
type Charge struct {
	Policy      string
	WithinLimit bool // false if the cost did not fit, or the key is blocked; it was counted anyway
	Limit       uint64
	Window      time.Duration
	Remaining   uint64
	ResetAfter  time.Duration // until the whole limit is available again
}

// Charge counts usage that is known only afterwards, such as tokens or bytes, in full and even beyond
// the limit. It is never denied, takes no concurrency permit, and starts no block. To keep concurrent
// calls from overshooting a limit, use [Client.Reserve] instead.
//
// It finishes, within the client's timeout, even if ctx has ended, so that an end user cannot avoid
// the charge by hanging up. An outage is an error, whatever the [Fallback]. The client never resends
// a charge that may have been counted; you can safely repeat it if the error's MayHaveCounted is false.
func (c *Client) Charge(ctx context.Context, policy, key string, options ...CheckOption) (Charge, error) {
	charges, err := c.ChargeAll(ctx, NewCheck(policy, key, options...))
	if err != nil {
		return Charge{}, err
	}
	return charges[0], nil
}

// ChargeAll is like [Client.Charge] for 1 to 16 checks, and returns their charges in the same order.
// They are independent: after an error with MayHaveCounted, some may have been counted and others not.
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
	req := request{method: http.MethodPost, path: "/v1/charge", body: body}
	req.atMostOnce = true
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
