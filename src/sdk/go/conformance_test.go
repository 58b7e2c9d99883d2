package ratelimit_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"time"

	"distributed-rate-limiter/ratelimit"
)

type object = map[string]any

type tableCheck struct {
	Policy, Key string
	Cost        *uint64
	Limit       []string
}

func (c tableCheck) options() []ratelimit.CheckOption {
	options := []ratelimit.CheckOption{ratelimit.Limits(c.Limit...)}
	if c.Cost != nil {
		options = append(options, ratelimit.Cost(*c.Cost))
	}
	return options
}

func (c tableCheck) key() string {
	if c.Key == "*" {
		return newKey()
	}
	return c.Key
}

// A tableTier tells null from an absent tier.
type tableTier string

func (tier *tableTier) UnmarshalJSON(data []byte) error {
	*tier = ratelimit.NoTier // null leaves this as it is
	return json.Unmarshal(data, (*string)(tier))
}

type millis int64

func (ms millis) duration() time.Duration { return time.Duration(ms) * time.Millisecond }

type step struct {
	Op string

	// The arguments of calls.
	tableCheck
	ID, As, Reservation string
	Checks              []tableCheck
	Costs               []uint64
	Headers             string
	Refund              *bool
	Limits              []string
	Tier                tableTier
	Timezone, Note      string
	Layer               ratelimit.OverrideLayer
	Clear               []ratelimit.OverrideField
	Literal             bool
	EntryOf             string `json:"entry_of"`
	By                  string
	Used                []*uint64
	TTL                 millis  `json:"ttl_ms"`
	MaxHold             millis  `json:"max_hold_ms"`
	MaxWait             *millis `json:"max_wait_ms"`
	Duration            *millis `json:"duration_ms"`
	RetryAfter          string  `json:"retry_after"`
	ExpiresIn           millis  `json:"expires_in_ms"`
	ResetDay            int     `json:"reset_day"`

	// Control flow.
	Start, Call   string
	Hold, Request string
	Steps         []json.RawMessage
	Times         int
	MS            millis

	Expect         object
	Error          any   // a code, or true for any
	MayHaveCounted *bool `json:"may_have_counted"`
}

// verify compares the result of s with what it expects.
func (s step) verify(got object, err error) error {
	var failure *ratelimit.Error
	switch {
	case s.Error == nil:
		if err == nil && !isSubset(s.Expect, got) {
			return fmt.Errorf("got %v, want %v", got, s.Expect)
		}
		return err
	case !errors.As(err, &failure), s.Error != true && s.Error != failure.Code:
		return fmt.Errorf("got %v, %v; want the error %v", got, err, s.Error)
	case !isSubset(s.Expect, waitObject(failure.Result)):
		return fmt.Errorf("got the denial %+v, want %v", failure.Result, s.Expect)
	case s.MayHaveCounted != nil && *s.MayHaveCounted != failure.MayHaveCounted:
		return fmt.Errorf("got %v, want MayHaveCounted to be %v", err, *s.MayHaveCounted)
	}
	return nil
}

func (s step) checks() []ratelimit.Check {
	var checks []ratelimit.Check
	for _, c := range s.Checks {
		options := c.options()
		if s.Refund != nil {
			options = append(options, ratelimit.Refundable())
		}
		checks = append(checks, ratelimit.NewCheck(c.Policy, c.key(), options...))
	}
	return checks
}

// listedKeys returns the keys of the listing that the step takes its key from.
func (s step) listedKeys(ctx context.Context, client *ratelimit.Client) (keys []string, err error) {
	if s.EntryOf == "usage" {
		for entry, failure := range client.ListUsage(ctx, s.Policy, ratelimit.UsageFilter{}) {
			keys = append(keys, entry.Key)
			err = failure
		}
		return keys, err
	}
	for entry, failure := range client.Overrides(ctx, ratelimit.OverrideFilter{Policy: s.Policy}) {
		keys = append(keys, entry.Key)
		err = failure
	}
	return keys, err
}

func (s step) keyOptions() []ratelimit.KeyOption {
	switch {
	case s.Literal:
		return []ratelimit.KeyOption{ratelimit.Literal()}
	case s.By == "hash":
		return []ratelimit.KeyOption{ratelimit.ByHash()}
	case s.EntryOf != "" && s.By != "text":
		return []ratelimit.KeyOption{ratelimit.Listed()}
	}
	return nil
}

func (s step) call(ctx context.Context, client *ratelimit.Client, reservations map[string]*ratelimit.Reservation) (object, error) {
	if s.EntryOf != "" {
		keys, err := s.listedKeys(ctx, client)
		if err != nil || len(keys) != 1 {
			return nil, fmt.Errorf("listed %q, %v; want one key", keys, err)
		}
		s.Key = keys[0]
	}
	keyOptions := s.keyOptions()
	usageOptions := []ratelimit.UsageOption{ratelimit.Limits(s.Limit...)}
	blockOptions := []ratelimit.BlockOption{ratelimit.Note(s.Note)}
	for _, option := range keyOptions {
		usageOptions = append(usageOptions, option)
		blockOptions = append(blockOptions, option)
	}

	checks := s.checks()
	expiresIn := s.ExpiresIn.duration()
	switch s.Op {
	case "check":
		decision, err := client.Check(ctx, s.Policy, s.key(), s.options()...)
		return decisionObject(decision), err
	case "peek":
		decision, err := client.Peek(ctx, s.Policy, s.key(), s.options()...)
		return decisionObject(decision), err
	case "wait":
		check := ratelimit.NewCheck(s.Policy, s.key(), s.options()...)
		result, err := ratelimit.WaitAtMost(client, ctx, []ratelimit.Check{check}, s.MaxWait.duration())
		return waitObject(result), err
	case "wait_all":
		result, err := ratelimit.WaitAtMost(client, ctx, checks, s.MaxWait.duration())
		return resultObject(result), err
	case "pause":
		duration := ratelimit.RetryAfter(s.RetryAfter)
		if s.Duration != nil {
			duration = s.Duration.duration()
		}
		pausedFor, err := client.Pause(ctx, s.Policy, s.Key, duration, usageOptions...)
		return object{"paused_for_ms": pausedFor.Milliseconds()}, err
	case "check_all":
		result, err := client.CheckAll(ctx, checks...)
		return resultObject(result), err
	case "charge":
		charge, err := client.Charge(ctx, s.Policy, s.key(), s.options()...)
		return chargeObject(charge), err
	case "charge_all":
		charges, err := client.ChargeAll(ctx, checks...)
		var objects []any
		for _, charge := range charges {
			objects = append(objects, chargeObject(charge))
		}
		return object{"charges": objects}, err
	case "usage":
		usage, err := client.Usage(ctx, s.Policy, s.Key, usageOptions...)
		var limits []any
		for _, u := range usage.Limits {
			limit := object{"type": u.Type, "limit": u.Limit, "window_ms": u.Window.Milliseconds(), "used": u.Used, "remaining": u.Remaining}
			if !u.ResetsAt.IsZero() {
				limit["resets_at_ms"] = u.ResetsAt.UnixMilli()
			}
			limits = append(limits, limit)
		}
		report := object{"limits": limits, "tier": nullIfEmpty(usage.Tier)}
		if usage.Block != nil {
			block := object{"automatic": usage.Block.Automatic}
			if usage.Block.ExpiresIn > 0 {
				block["expires_in_ms"] = usage.Block.ExpiresIn.Milliseconds()
			}
			report["block"] = block
		}
		return report, err
	case "reserve":
		options := []ratelimit.ReserveOption{ratelimit.ID(s.ID)}
		if s.TTL > 0 {
			options = append(options, ratelimit.TTL(s.TTL.duration()))
		}
		if s.MaxHold > 0 {
			options = append(options, ratelimit.MaxHold(s.MaxHold.duration()))
		}
		if s.MaxWait != nil {
			options = append(options, ratelimit.MaxWait(s.MaxWait.duration()))
		}
		reservation, err := client.Reserve(ctx, checks, options...)
		if err != nil {
			return nil, err
		}
		if s.As != "" {
			reservations[s.As] = reservation
		}
		return resultObject(reservation.AtomicDecision), nil
	case "settle":
		return nil, reservations[s.Reservation].Settle(ctx, s.Costs...)
	case "look":
		failures := reservations[s.Reservation].RenewalErrors()
		return object{"lost": len(failures) > 0 && errors.Is(<-failures, ratelimit.ErrUnknownReservation)}, nil
	case "renew":
		return nil, reservations[s.Reservation].Renew(ctx)
	case "cancel":
		return nil, reservations[s.Reservation].Cancel(ctx)
	case "reset":
		return nil, client.Reset(ctx, s.Policy, s.Key, usageOptions...)
	case "set_usage":
		used := slices.Repeat([]uint64{ratelimit.KeepUsage}, len(s.Used))
		for i, value := range s.Used {
			if value != nil {
				used[i] = *value
			}
		}
		return nil, client.SetUsage(ctx, s.Policy, s.Key, used, keyOptions...)
	case "set_override":
		change, err := client.SetOverride(ctx, ratelimit.Override{
			Policy: s.Policy, Key: s.Key, Limits: s.Limits, Tier: string(s.Tier),
			ExpiresIn: expiresIn, ResetDay: s.ResetDay, Timezone: s.Timezone,
			Clear: s.Clear,
		}, keyOptions...)
		return changeObject(change), err
	case "block":
		return nil, client.Block(ctx, s.Policy, s.Key, cmp.Or(expiresIn, ratelimit.Forever), blockOptions...)
	case "unblock":
		return nil, client.Unblock(ctx, s.Policy, s.Key, keyOptions...)
	case "get_override":
		override, ok, err := client.Override(ctx, s.Policy, s.Key, s.Layer, keyOptions...)
		if !ok {
			return nil, err
		}
		return object{"override": overrideObject(override)}, err
	case "delete_override":
		return nil, client.DeleteOverride(ctx, s.Policy, s.Key, s.Layer, keyOptions...)
	case "list_overrides":
		var overrides []any
		for override, err := range client.Overrides(ctx, ratelimit.OverrideFilter{Policy: s.Policy, Layer: s.Layer}) {
			if err != nil {
				return nil, err
			}
			overrides = append(overrides, overrideObject(override))
		}
		key := func(override any) string { return override.(object)["key"].(string) }
		slices.SortFunc(overrides, func(a, b any) int { return strings.Compare(key(a), key(b)) })
		return object{"overrides": overrides}, nil
	case "sleep":
		time.Sleep(s.MS.duration())
		return nil, nil
	}
	return nil, fmt.Errorf("unknown op %q", s.Op)
}

func changeObject(change ratelimit.OverrideChange) object {
	hiddenBy := []any{}
	for _, upper := range change.HiddenBy {
		hiddenBy = append(hiddenBy, overrideObject(upper))
	}
	result := object{"hidden_by": hiddenBy}
	if change.Override != nil {
		result["override"] = overrideObject(*change.Override)
	}
	return result
}

func overrideObject(o ratelimit.Override) object {
	fields := object{"policy": o.Policy, "key": o.Key, "layer": o.Layer, "automatic": o.Automatic, "expires": o.ExpiresIn > 0}
	if o.Limits != nil {
		fields["limits"] = o.Limits
	}
	fields["tier"] = nullIfEmpty(o.Tier)
	fields["timezone"] = nullIfEmpty(o.Timezone)
	fields["note"] = nullIfEmpty(o.Note)
	if o.ResetDay != 0 {
		fields["reset_day"] = o.ResetDay
	}
	return fields
}

func resultObject(result ratelimit.AtomicDecision) object {
	var decisions []any
	for _, d := range result.Decisions {
		decisions = append(decisions, decisionObject(d))
	}
	return object{"allowed": result.Allowed, "decisions": decisions}
}

// waitObject has the fields of the first decision too, which is what a wait step expects.
func waitObject(result ratelimit.AtomicDecision) object {
	if len(result.Decisions) == 0 {
		return nil
	}
	fields := decisionObject(result.Decisions[0])
	maps.Copy(fields, resultObject(result))
	return fields
}

func decisionObject(d ratelimit.Decision) object {
	return object{
		"policy": d.Policy, "allowed": d.Allowed, "limit": d.Limit, "window_ms": d.Window.Milliseconds(),
		"remaining": d.Remaining, "retry_after_ms": d.RetryAfter.Milliseconds(),
		"replenish_after_ms": d.ReplenishAfter.Milliseconds(), "reset_after_ms": d.ResetAfter.Milliseconds(),
		"source": d.Source, "shadow_denied": d.ShadowDenied, "cause": causeObject(d.Cause),
	}
}

func causeObject(cause ratelimit.Cause) any {
	if cause == (ratelimit.Cause{}) {
		return nil
	}
	return object{"type": cause.Type, "limit": nullIfEmpty(cause.Limit), "reserved": cause.Reserved}
}

func chargeObject(c ratelimit.Charge) object {
	return object{
		"policy": c.Policy, "within_limit": c.WithinLimit, "limit": c.Limit, "window_ms": c.Window.Milliseconds(),
		"remaining": c.Remaining, "reset_after_ms": c.ResetAfter.Milliseconds(),
	}
}

func responseObject(response *httptest.ResponseRecorder) object {
	headers := object{}
	for name, values := range response.Result().Header {
		headers[strings.ToLower(name)] = strings.Join(values, ", ")
	}
	return object{"status": response.Code, "message": strings.TrimSuffix(response.Body.String(), "\n"), "headers": headers}
}

func nullIfEmpty(text string) any {
	if text == "" {
		return nil
	}
	return text
}

func outcomeObject(o ratelimit.Outcome) object {
	fields := object{"operation": o.Operation, "policies": o.Policies, "result": o.Result, "degraded": o.Degraded}
	if failure, ok := errors.AsType[*ratelimit.Error](o.Err); ok {
		fields["error"] = failure.Code
	}
	return fields
}

func isSubset(want, got any) bool {
	switch want := want.(type) {
	case object:
		if least, isRange := want["min"].(float64); isRange {
			number, err := strconv.ParseFloat(fmt.Sprint(got), 64)
			return err == nil && least <= number && number <= want["max"].(float64)
		}
		got, _ := got.(object)
		for name, value := range want {
			if !isSubset(value, got[name]) {
				return false
			}
		}
		return true
	case []any:
		got, ok := got.([]any)
		if !ok {
			break // a list of strings is compared as text
		}
		for i := range min(len(want), len(got)) {
			if !isSubset(want[i], got[i]) {
				return false
			}
		}
		return len(want) == len(got)
	case float64:
		return fmt.Sprintf("%.0f", want) == fmt.Sprint(got)
	}
	return fmt.Sprint(want) == fmt.Sprint(got)
}
