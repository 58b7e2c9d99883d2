package ratelimit

import (
	"context"
	"encoding/json"
	"errors"
	"iter"
	"net/http"
	"net/url"
	"slices"
	"time"
)

// An OverrideLayer is one of the up to three overrides of a key. Each setting comes from the topmost
// layer that has it.
type OverrideLayer string

// The layers, from the top down.
const (
	LayerBlock     OverrideLayer = "block"     // its Limits are "blocked"
	LayerTemporary OverrideLayer = "temporary" // any other override that expires
	LayerPermanent OverrideLayer = "permanent"
)

// AnyLayer selects the topmost layer that a key has, or all layers in an [OverrideFilter].
const AnyLayer OverrideLayer = ""

// An Override gives one key settings that take precedence over the policy file. It needs at least one
// of Limits (or a Tier in their place), ResetDay and Timezone. The rest is left to the layers below.
type Override struct {
	Policy, Key string
	Limits      []string      // such as "600/min"
	Tier        string        // one of the policy's tiers
	ExpiresIn   time.Duration // the time until it is lifted, or 0 to keep it
	ResetDay    int           // when calendar-month quotas reset: 1 to 31
	Timezone    string        // the IANA time zone of calendar quotas, such as "Asia/Tokyo"

	Layer     OverrideLayer // follows from Limits and ExpiresIn, so it need not be set
	Automatic bool          // whether block_for or a pause has set this block; ignored when setting
}

func (o Override) impliedLayer() OverrideLayer {
	switch {
	case slices.Equal(o.Limits, []string{"blocked"}):
		return LayerBlock
	case o.ExpiresIn > 0:
		return LayerTemporary
	default:
		return LayerPermanent
	}
}

// An OverrideFilter narrows [Client.Overrides]. An empty field matches everything.
type OverrideFilter struct {
	Policy string
	Layer  OverrideLayer
}

type wireOverride struct {
	Policy    string        `json:"policy,omitempty"`
	Key       string        `json:"key,omitempty"`
	Limits    []string      `json:"limits,omitempty"`
	Tier      string        `json:"tier,omitempty"`
	ExpiresIn milliseconds  `json:"expires_in_ms,omitempty"`
	ResetDay  int           `json:"reset_day,omitempty"`
	Timezone  string        `json:"timezone,omitempty"`
	Layer     OverrideLayer `json:"layer,omitempty"`
	Automatic bool          `json:"automatic,omitempty"`
}

func (o wireOverride) override() Override {
	return Override{
		Policy:    o.Policy,
		Key:       o.Key,
		Limits:    o.Limits,
		Tier:      o.Tier,
		ExpiresIn: o.ExpiresIn.duration(),
		ResetDay:  o.ResetDay,
		Timezone:  o.Timezone,
		Layer:     o.Layer,
		Automatic: o.Automatic,
	}
}

// SetOverride replaces one [OverrideLayer] of a key, which keeps its other layers and its usage.
// It needs an admin token.
func (c *Client) SetOverride(ctx context.Context, o Override) error {
	if o.ExpiresIn < 0 {
		return invalid("invalid-argument", "the override expires in %v, which is in the past", o.ExpiresIn)
	}
	// LayerTemporary without ExpiresIn, for example, would replace the key's permanent plan.
	if implied := o.impliedLayer(); o.Layer != AnyLayer && o.Layer != implied {
		return invalid("invalid-argument", "Layer is %q, but Limits and ExpiresIn make the override %q; correct one of them", o.Layer, implied)
	}
	wire := wireOverride{Limits: o.Limits, Tier: o.Tier, ResetDay: o.ResetDay, Timezone: o.Timezone}
	if o.ExpiresIn > 0 {
		wire.ExpiresIn = milliseconds(max(o.ExpiresIn.Milliseconds(), 1))
	}
	request := overrideRequest(http.MethodPut, o.Policy, o.Key, AnyLayer)
	request.body, _ = json.Marshal(wire) // strings and integers always encode
	return c.changeKey(ctx, request)
}

// Block denies everything, on top of the key's other layers, for duration or, if that is 0,
// until [Client.Unblock]. It needs an admin token.
func (c *Client) Block(ctx context.Context, policy, key string, duration time.Duration) error {
	return c.SetOverride(ctx, Override{Policy: policy, Key: key, Limits: []string{"blocked"}, ExpiresIn: duration})
}

// Unblock lifts only a key's block, including one set by block_for. It needs an admin token.
func (c *Client) Unblock(ctx context.Context, policy, key string) error {
	return c.DeleteOverride(ctx, policy, key, LayerBlock)
}

// Override returns one layer of a key, or the top one for [AnyLayer], and whether the key has it.
// It needs an admin token.
func (c *Client) Override(ctx context.Context, policy, key string, layer OverrideLayer) (Override, bool, error) {
	response, err := c.transport.call(ctx, overrideRequest(http.MethodGet, policy, key, layer))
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

// DeleteOverride lifts one layer of a key, or the top one for [AnyLayer], if the key has it.
// It needs an admin token.
func (c *Client) DeleteOverride(ctx context.Context, policy, key string, layer OverrideLayer) error {
	return c.changeKey(ctx, overrideRequest(http.MethodDelete, policy, key, layer))
}

// Overrides yields each layer of each key that matches filter, in no order. The
// client's timeout applies to each page, and an error ends the sequence. It needs an admin token.
func (c *Client) Overrides(ctx context.Context, filter OverrideFilter) iter.Seq2[Override, error] {
	query := url.Values{}
	if filter.Policy != "" {
		query.Set("policy", filter.Policy)
	}
	if filter.Layer != AnyLayer {
		query.Set("layer", string(filter.Layer))
	}
	overrides := listing{path: "/v1/overrides", query: query, field: "overrides"}
	return list(ctx, c.transport, overrides, wireOverride.override)
}

func overrideRequest(method, policy, key string, layer OverrideLayer) request {
	query := url.Values{"key": {key}}
	if layer != AnyLayer {
		query.Set("layer", string(layer))
	}
	return request{method: method, path: "/v1/overrides/" + url.PathEscape(policy), query: query.Encode()}
}
