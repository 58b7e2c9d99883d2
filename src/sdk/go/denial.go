package ratelimit

import (
	"fmt"
	"time"
)

// A CauseType says whether a limit, a block or a pause has denied a check. If you receive a type
// that is not listed here, treat it like a block.
type CauseType string

const (
	// CauseLimit means that a limit had too few permits left for the cost.
	CauseLimit CauseType = "limit"

	// CauseAdminBlock means that an admin has blocked the key.
	CauseAdminBlock CauseType = "admin_block"

	// CausePolicyBlock means that the policy file blocks the key or its tier.
	CausePolicyBlock CauseType = "policy_block"

	// CauseBlockFor means that the key exceeded a limit earlier, and that the
	// policy's block_for setting now blocks it for a while.
	CauseBlockFor CauseType = "block_for"

	// CausePause means that a client has paused the key.
	CausePause CauseType = "pause"
)

// A Cause says why a check was denied, or why a limit on trial would have denied it.
type Cause struct {
	// Type says whether the cause is a limit, a block or a pause.
	Type CauseType `json:"type"`

	// Limit is the limit that denied the check, such as "100/min". It is empty
	// unless Type is CauseLimit.
	Limit string `json:"limit,omitempty"`

	// Reserved reports whether the check would fit into the limit without the
	// estimates of the key's open reservations. They can be settled for less at any
	// moment, so the retry time is then only a short hint.
	Reserved bool `json:"reserved,omitempty"`

	// Tolerance reports whether the check would fit into the limit without the
	// share that the policy's tolerance setting gives up.
	Tolerance bool `json:"tolerance,omitempty"`
}

// String returns the type, followed by the limit if there is one. Examples are "limit 100/min" and
// "admin_block".
func (c Cause) String() string {
	if c.Limit == "" {
		return string(c.Type)
	}
	return string(c.Type) + " " + c.Limit
}

// isBlocked reports whether a block or a pause has denied the check.
func (d Decision) isBlocked() bool {
	return !d.Allowed && d.Cause.Type != "" && d.Cause.Type != CauseLimit
}

// A Denial describes a request that middleware has denied. The OnDenied hook of [Middleware]
// receives it.
//
// If several of the request's checks were denied, Key and Decision describe the check with the
// longest wait.
type Denial struct {
	// Key is the key of the denied check. Do not log it if your keys are secrets.
	Key string

	// Decision is the decision on that check. It is embedded, so you can write
	// denial.Policy, denial.Cause and denial.RetryAfter.
	Decision

	// Result has the decisions on all of the request's checks.
	Result AtomicDecision
}

// NewDenial returns the [Denial] for a request whose checks were denied with the given result. You
// need it only if you write your own middleware. If checks is nil, the denial has no Key.
func NewDenial(checks []Check, result AtomicDecision) Denial {
	denial := Denial{Result: result}
	isFirst := true
	for i, decision := range result.Decisions {
		if !decision.Allowed && (isFirst || decision.RetryAfter > denial.RetryAfter) {
			if i < len(checks) {
				denial.Key = checks[i].key
			}
			denial.Decision = decision
			isFirst = false
		}
	}
	return denial
}

// Message returns a text that tells the caller why the request was denied and when to retry. It
// never contains the key, or the [Note] that an admin has attached to a block. These are examples
// for a limit, a block, a pause and an outage:
//
//   - "Rate limit exceeded: 100/min. Retry in 30 seconds."
//   - "Access is blocked. Retry in 5 minutes."
//   - "Access is paused. Retry in 1 second."
//   - "The rate limiter is unavailable. Retry in 1 second."
func (d Denial) Message() string {
	var reason string
	switch {
	case d.Result.DeniedByOutage():
		reason = "The rate limiter is unavailable"
	case d.Result.hasPermanentBlock():
		return "Access is blocked."
	case d.Cause.Type == CauseLimit:
		reason = "Rate limit exceeded: " + d.Cause.Limit
	case d.Cause.Type == CausePause:
		reason = "Access is paused"
	case d.isBlocked():
		reason = "Access is blocked"
	default:
		reason = "Rate limit exceeded"
	}
	return fmt.Sprintf("%s. Retry in %s.", reason, describeWait(d.RetryAfter))
}

// describeWait rounds up, in the largest unit of which wait has at least two: 90 s is "90 seconds",
// and 130 s is "3 minutes".
//
// A sliding window can hold a permit for 1/120 longer than its length, and 1000/day should not
// say "25 hours". So a wait that is up to 1 % above the nearest whole number is "about 24 hours".
func describeWait(wait time.Duration) string {
	const day = 24 * time.Hour
	wait = (wait + time.Second - 1).Truncate(time.Second) // as in Retry-After
	inUnits := func(unit time.Duration, name string) string {
		if excess := wait % unit; excess > 0 && excess <= min(wait/100, unit/2) {
			return fmt.Sprintf("about %d %s", wait/unit, name)
		}
		return fmt.Sprintf("%d %s", ceilUnits(wait, unit), name)
	}
	switch {
	case wait <= time.Second:
		return "1 second"
	case wait < 2*time.Minute:
		return inUnits(time.Second, "seconds")
	case wait < 2*time.Hour:
		return inUnits(time.Minute, "minutes")
	case wait < 2*day:
		return inUnits(time.Hour, "hours")
	default:
		return inUnits(day, "days")
	}
}

func ceilUnits(d, unit time.Duration) int64 { return int64((d + unit - 1) / unit) }
