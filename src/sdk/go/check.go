package ratelimit

import (
	"slices"
	"time"
	"unicode/utf8"
)

// A Check asks for permits from one key of one policy. Create it with [NewCheck].
type Check struct {
	policy, key string
	cost        uint64
	limits      []string
}

// A CheckOption changes a [Check].
type CheckOption func(*Check)

// Cost sets the number of permits, which is 1 by default. A cost of 0 counts nothing.
func Cost(cost uint64) CheckOption { return func(c *Check) { c.cost = cost } }

// Limits sets inline limits such as "100/min". The cluster must have allow_inline_limits.
func Limits(limits ...string) CheckOption { return func(c *Check) { c.limits = limits } }

// NewCheck returns a check of key, which must be 1 to 256 bytes of UTF-8.
func NewCheck(policy, key string, options ...CheckOption) Check {
	check := Check{policy: policy, key: key, cost: 1}
	for _, option := range options {
		option(&check)
	}
	return check
}

func (c Check) validateKey() error {
	switch {
	case c.key == "":
		return invalid("key-empty", "the key for policy %q is empty", c.policy)
	case len(c.key) > maxKeyBytes:
		return invalid("key-too-long", "the key for policy %q has %d bytes, but at most %d are allowed; hash it",
			c.policy, len(c.key), maxKeyBytes)
	case !utf8.ValidString(c.key):
		// JSON would replace the invalid bytes, and so merge different keys.
		return invalid("key-not-utf8", "the key for policy %q is not UTF-8; encode it as hex", c.policy)
	}
	return nil
}

// A Source says who made a decision.
type Source string

const (
	SourceOwner     Source = "owner"     // the node that owns the key
	SourceForwarded Source = "forwarded" // the owner, reached through another node
	SourceCached    Source = "cached"    // this client's cache of denials
	SourceDegraded  Source = "degraded"  // a fallback, because the counts were unavailable
	SourceUnlimited Source = "unlimited" // the policy or an override, which exempts the key
	SourceBlocked   Source = "blocked"   // the policy, an override or a pause, which blocks the key
)

// A Decision answers one check. If the policy has several limits, it describes the one that decided.
type Decision struct {
	Policy         string
	Allowed        bool
	Limit          uint64        // permits per Window, a token bucket's burst, or concurrent reservations
	Window         time.Duration // for a token bucket, the time to refill it; for a concurrency limit, 0
	Remaining      uint64
	ResetAfter     time.Duration // until the whole limit is available again
	ReplenishAfter time.Duration // until more permits are available; 0 if none are used
	RetryAfter     time.Duration // until a denied check can succeed
	Source         Source
	ShadowDenied   bool  // allowed, but a shadow limit or a policy in shadow mode would have denied
	Cause          Cause // of the denial or the would-be denial

	limits []namedLimit // all of the policy's limits, if it has several
}

// hasLimit reports whether a limit took part in the decision, so that Limit and Window describe one.
func (d Decision) hasLimit() bool {
	return d.Source != SourceUnlimited && d.Source != SourceBlocked && d.Source != SourceDegraded
}

// An AtomicDecision answers checks that were counted all or not at all.
type AtomicDecision struct {
	Allowed    bool
	RetryAfter time.Duration // until all of the checks can succeed
	Decisions  []Decision    // in the order of the checks
}

// DeniedByOutage reports whether the denial is that of the [Deny] fallback, and not of a limit.
func (r AtomicDecision) DeniedByOutage() bool {
	return slices.ContainsFunc(r.Decisions, func(d Decision) bool {
		return !d.Allowed && d.Source == SourceDegraded
	})
}

func (r AtomicDecision) hasSource(source Source) bool {
	return slices.ContainsFunc(r.Decisions, func(d Decision) bool { return d.Source == source })
}

// A LimitType says how a limit counts.
type LimitType string

const (
	SlidingWindow LimitType = "sliding_window" // such as "100/min"
	TokenBucket   LimitType = "token_bucket"   // such as "10/s burst 50"
	CalendarQuota LimitType = "calendar_quota" // such as "10000/calendar-month"
	Concurrency   LimitType = "concurrency"    // such as "8 concurrent"
)

// A UsageReport is a key's tier, its usage of its limits, and its block.
type UsageReport struct {
	Tier   string  // from which the key has its limits; empty if it has none
	Limits []Usage // one for each limit, even beneath a block; none if the limits are unlimited or blocked
	Block  *Block  // if not nil, the key's checks are denied, however many permits remain
}

// A Block denies all checks of a key. It comes from an admin, the policy file, block_for or a pause.
type Block struct {
	ExpiresIn time.Duration // until the key is no longer blocked, or 0 if the block does not expire
	Automatic bool          // whether only block_for or a pause blocks the key
}

// Usage is how much of one limit a key has used. Limit and Window are as in a [Decision].
type Usage struct {
	Type       LimitType
	Limit      uint64
	Window     time.Duration
	Used       uint64
	Remaining  uint64
	ResetAfter time.Duration // until the whole limit is available again
	ResetsAt   time.Time     // when a calendar quota's period ends, even if nothing is used; zero for other types
}
