package ratelimit

import (
	"context"
	"encoding/json"
	"errors"
	"iter"
	"net/http"
	"net/url"
	"time"
)

// An Override gives one key limits that take precedence over the policy file. It has either Limits
// or a Tier.
type Override struct {
	Policy, Key string
	Limits      []string      // such as "600/min"
	Tier        string        // one of the policy's tiers
	ExpiresIn   time.Duration // the time until it is removed, or 0 to keep it
	ResetDay    int           // when calendar-month quotas reset: 1 to 31, or 0 for the default
}

type wireOverride struct {
	Policy    string       `json:"policy,omitempty"`
	Key       string       `json:"key,omitempty"`
	Limits    []string     `json:"limits,omitempty"`
	Tier      string       `json:"tier,omitempty"`
	ExpiresIn milliseconds `json:"expires_in_ms,omitempty"`
	ResetDay  int          `json:"reset_day,omitempty"`
}

func (o wireOverride) override() Override {
	return Override{o.Policy, o.Key, o.Limits, o.Tier, o.ExpiresIn.duration(), o.ResetDay}
}

// SetOverride replaces a key's override. The key keeps its usage. It needs an admin token.
func (c *Client) SetOverride(ctx context.Context, o Override) error {
	if o.ExpiresIn < 0 {
		return invalid("invalid-argument", "the override expires in %v, which is in the past", o.ExpiresIn)
	}
	wire := wireOverride{Limits: o.Limits, Tier: o.Tier, ResetDay: o.ResetDay}
	if o.ExpiresIn > 0 {
		wire.ExpiresIn = milliseconds(max(o.ExpiresIn.Milliseconds(), 1))
	}
	request := overrideRequest(http.MethodPut, o.Policy, o.Key)
	request.body, _ = json.Marshal(wire) // strings and integers always encode
	return c.changeKey(ctx, request)
}

// Block replaces a key's override with one that denies everything, for duration or, if that is 0,
// until [Client.DeleteOverride]. It needs an admin token.
func (c *Client) Block(ctx context.Context, policy, key string, duration time.Duration) error {
	return c.SetOverride(ctx, Override{Policy: policy, Key: key, Limits: []string{"blocked"}, ExpiresIn: duration})
}

// Override returns a key's override, and whether it has one. It needs an admin token.
func (c *Client) Override(ctx context.Context, policy, key string) (Override, bool, error) {
	response, err := c.transport.call(ctx, overrideRequest(http.MethodGet, policy, key))
	var e *Error
	if errors.As(err, &e) && e.Code == "no-override" {
		return Override{}, false, nil
	}
	if err != nil {
		return Override{}, false, err
	}
	var wire wireOverride
	if json.Unmarshal(response.body, &wire) != nil || wire.Key == "" {
		return Override{}, false, response.garbage()
	}
	return wire.override(), true, nil
}

// DeleteOverride removes a key's override or block, if it has one. It needs an admin token.
func (c *Client) DeleteOverride(ctx context.Context, policy, key string) error {
	return c.changeKey(ctx, overrideRequest(http.MethodDelete, policy, key))
}

// Overrides yields the overrides of policy, or of all policies if that is empty, in no order. The
// client's timeout applies to each page, and an error ends the sequence. It needs an admin token.
func (c *Client) Overrides(ctx context.Context, policy string) iter.Seq2[Override, error] {
	return func(yield func(Override, error) bool) {
		query := url.Values{}
		if policy != "" {
			query.Set("policy", policy)
		}
		for {
			page, err := c.overridePage(ctx, query)
			if err != nil {
				yield(Override{}, err)
				return
			}
			for _, wire := range page.Overrides {
				if !yield(wire.override(), nil) {
					return
				}
			}
			if page.NextCursor == "" {
				return
			}
			query.Set("cursor", page.NextCursor)
		}
	}
}

// An overridePage may be empty even if it is not the last.
type overridePage struct {
	Overrides  []wireOverride `json:"overrides"`
	NextCursor string         `json:"next_cursor"`
}

func (c *Client) overridePage(ctx context.Context, query url.Values) (page overridePage, err error) {
	response, err := c.transport.call(ctx, request{method: http.MethodGet, path: "/v1/overrides", query: query.Encode()})
	if err != nil {
		return page, err
	}
	if json.Unmarshal(response.body, &page) != nil || page.Overrides == nil {
		return page, response.garbage()
	}
	return page, nil
}

func overrideRequest(method, policy, key string) request {
	query := url.Values{"key": {key}}
	return request{method: method, path: "/v1/overrides/" + url.PathEscape(policy), query: query.Encode()}
}
