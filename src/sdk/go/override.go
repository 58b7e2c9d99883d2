package ratelimit

import (
	"context"
	"encoding/json"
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

// AnyLayer reads the topmost layer that a key has, or selects all layers in an [OverrideFilter].
const AnyLayer OverrideLayer = ""

// An Override gives one key settings that take precedence over the policy file. It needs at least one
// of Limits (or a Tier in their place), ResetDay and Timezone. The rest is left to the layers below.
type Override struct {
	Policy, Key string
	Limits      []string      // such as "600/min"
	Tier        string        // one of the policy's tiers, or [NoTier] to clear it
	ExpiresIn   time.Duration // the time until it is lifted, or 0 to keep it
	ResetDay    int           // when calendar-month quotas reset: 1 to 31
	Timezone    string        // the IANA time zone of calendar quotas, such as "Asia/Tokyo"
	Note        string        // why the key is blocked; only for a block, see [Note]

	Layer     OverrideLayer // follows from Limits and ExpiresIn, so it need not be set
	Automatic bool          // whether block_for or a pause has set this block; such a block cannot be set

	// Only for [Client.SetOverride]:
	Clear   []OverrideField // the fields to remove
	Literal bool            // allows a Key that looks like a range or a prefix; it is still one key
}

// NoTier, as the Tier of an [Override], downgrades a key: it clears the tier. An empty Tier leaves it
// as it is. No tier can have this name.
const NoTier = "(none)"

// An OverrideField is a field of an [Override] that can be cleared.
type OverrideField string

// The fields that can be cleared.
const (
	FieldLimits   OverrideField = "limits"
	FieldTier     OverrideField = "tier"
	FieldResetDay OverrideField = "reset_day"
	FieldTimezone OverrideField = "timezone"
)

// An OverrideChange is what [Client.SetOverride] has done.
type OverrideChange struct {
	Override *Override  // what the layer holds now, or nil if its last field was cleared
	HiddenBy []Override // the higher layers that hide all or part of the change until they expire or are lifted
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
	Policy    string        `json:"policy"`
	Key       string        `json:"key"`
	Limits    []string      `json:"limits"`
	Tier      string        `json:"tier"`
	ExpiresIn milliseconds  `json:"expires_in_ms"`
	ResetDay  int           `json:"reset_day"`
	Timezone  string        `json:"timezone"`
	Note      string        `json:"note"`
	Layer     OverrideLayer `json:"layer"`
	Automatic bool          `json:"automatic"`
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
		Note:      o.Note,
		Layer:     o.Layer,
		Automatic: o.Automatic,
	}
}

// patch returns the body of the request that sets o.
func (o Override) patch() ([]byte, error) {
	if o.ExpiresIn < 0 {
		return nil, invalid("invalid-argument", "the override expires in %v, which is in the past", o.ExpiresIn)
	}
	// LayerTemporary without ExpiresIn, for example, would replace the key's permanent plan.
	if implied := o.impliedLayer(); o.Layer != AnyLayer && o.Layer != implied {
		return nil, invalid("invalid-argument", "Layer is %q, but Limits and ExpiresIn make the override %q; correct one of them", o.Layer, implied)
	}
	if o.Automatic {
		return nil, invalid("invalid-argument", "only block_for and pauses are automatic; unset Automatic")
	}

	fields := map[OverrideField]any{}
	if len(o.Limits) > 0 {
		fields[FieldLimits] = o.Limits
	}
	if o.Tier == NoTier {
		fields[FieldTier] = nil
	} else if o.Tier != "" {
		fields[FieldTier] = o.Tier
	}
	if o.ResetDay != 0 {
		fields[FieldResetDay] = o.ResetDay
	}
	if o.Timezone != "" {
		fields[FieldTimezone] = o.Timezone
	}
	if o.Note != "" {
		fields["note"] = o.Note
	}
	if o.ExpiresIn > 0 {
		fields["expires_in_ms"] = max(o.ExpiresIn.Milliseconds(), 1)
	}
	if o.Literal {
		fields["literal"] = true
	}
	for _, field := range o.Clear {
		if fields[field] != nil {
			return nil, invalid("invalid-argument", "%s is both set and cleared; do one of them", field)
		}
		fields[field] = nil
	}
	if len(fields) == 0 {
		return nil, invalid("invalid-argument", "the override changes nothing; set a field or, to downgrade the key, set Tier to NoTier")
	}
	return json.Marshal(fields)
}

// SetOverride changes one [OverrideLayer] of a key. Fields that are zero in o stay as they are, unless
// they are in o.Clear. The key keeps its other layers and its usage. It needs an admin token.
func (c *Client) SetOverride(ctx context.Context, o Override) (OverrideChange, error) {
	body, err := o.patch()
	if err != nil {
		return OverrideChange{}, err
	}
	request := overrideRequest(http.MethodPatch, o.Policy, o.Key, AnyLayer)
	request.body = body
	request.atMostOnce = true
	defer c.denials.clear()
	response, err := c.transport.call(ctx, request)
	if err != nil {
		return OverrideChange{}, err
	}

	var wire struct {
		Override *wireOverride  `json:"override"`
		HiddenBy []wireOverride `json:"hidden_by"`
	}
	if json.Unmarshal(response.body, &wire) != nil || wire.HiddenBy == nil {
		return OverrideChange{}, response.garbage()
	}
	var change OverrideChange
	if wire.Override != nil {
		override := wire.Override.override()
		change.Override = &override
	}
	for _, upper := range wire.HiddenBy {
		change.HiddenBy = append(change.HiddenBy, upper.override())
	}
	return change, nil
}

// A BlockOption changes a call of [Client.Block].
type BlockOption func(*Override)

// Note records why a key is blocked, in up to 200 bytes without control characters. It is shown with
// the key's overrides, and never to the callers that the block denies.
func Note(note string) BlockOption { return func(o *Override) { o.Note = note } }

// Block denies everything, on top of the key's other layers, for duration or, if that is 0,
// until [Client.Unblock]. It needs an admin token. A range or a prefix is refused. If that text
// really is the key, call [Client.SetOverride] with the limit "blocked" and Literal.
func (c *Client) Block(ctx context.Context, policy, key string, duration time.Duration, options ...BlockOption) error {
	block := Override{Policy: policy, Key: key, Limits: []string{"blocked"}, ExpiresIn: duration}
	for _, option := range options {
		option(&block)
	}
	_, err := c.SetOverride(ctx, block)
	return err
}

// Unblock lifts only a key's block, including one set by block_for. It needs an admin token.
func (c *Client) Unblock(ctx context.Context, policy, key string) error {
	return c.DeleteOverride(ctx, policy, key, LayerBlock)
}

// Override returns one layer of a key, or the top one for [AnyLayer], and whether the key has it.
// It needs an admin token.
func (c *Client) Override(ctx context.Context, policy, key string, layer OverrideLayer) (Override, bool, error) {
	response, err := c.transport.call(ctx, overrideRequest(http.MethodGet, policy, key, layer))
	if hasCode(err, "no-override") {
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

// DeleteOverride lifts one layer of a key, if the key has it. [AnyLayer] is refused.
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
