package ratelimit

import (
	"fmt"
	"time"
)

// A CauseType is a kind of [Cause]. Treat one that is not listed here like a block.
type CauseType string

const (
	CauseLimit       CauseType = "limit"        // the cost did not fit into a limit
	CauseAdminBlock  CauseType = "admin_block"  // an admin has blocked the key
	CausePolicyBlock CauseType = "policy_block" // the policy file blocks the key, or its tier
	CauseBlockFor    CauseType = "block_for"    // the key has exceeded a limit earlier, and is blocked for a while
	CausePause       CauseType = "pause"        // the key is paused
)

// A Cause says what has denied a check, or would have if it were enforced. It is the zero value for
// any other grant, and for a degraded decision.
type Cause struct {
	Type  CauseType `json:"type"`
	Limit string    `json:"limit,omitempty"` // such as "100/min", for [CauseLimit]
}

// String returns the type and the limit, if any: "limit 100/min" or "admin_block", for example.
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

// A Denial is what middleware tells its hook about a denied request. Key and Decision belong to the
// denied check with the longest wait.
type Denial struct {
	Key string
	Decision
	Result AtomicDecision // the decisions of all checks
}

// NewDenial describes result, which is the denial of checks.
func NewDenial(checks []Check, result AtomicDecision) Denial {
	denial := Denial{Result: result}
	isFirst := true
	for i, decision := range result.Decisions {
		if !decision.Allowed && i < len(checks) && (isFirst || decision.RetryAfter > denial.RetryAfter) {
			denial.Key = checks[i].key
			denial.Decision = decision
			isFirst = false
		}
	}
	return denial
}

// Message tells the caller why it was denied and when to retry, as in "Rate limit exceeded: 100/min.
// Retry in 30 seconds." It never contains the key, or the note of a block.
func (d Denial) Message() string {
	var reason string
	switch {
	case d.Result.DeniedByOutage():
		reason = "The rate limiter is unavailable"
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
// and 121 s is "3 minutes".
func describeWait(wait time.Duration) string {
	const day = 24 * time.Hour
	wait = (wait + time.Second - 1).Truncate(time.Second) // as in Retry-After
	switch {
	case wait <= time.Second:
		return "1 second"
	case wait < 2*time.Minute:
		return fmt.Sprintf("%d seconds", ceilUnits(wait, time.Second))
	case wait < 2*time.Hour:
		return fmt.Sprintf("%d minutes", ceilUnits(wait, time.Minute))
	case wait < 2*day:
		return fmt.Sprintf("%d hours", ceilUnits(wait, time.Hour))
	default:
		return fmt.Sprintf("%d days", ceilUnits(wait, day))
	}
}

func ceilUnits(d, unit time.Duration) int64 { return int64((d + unit - 1) / unit) }
