package ratelimit

import (
	"slices"
	"time"
	"unicode/utf8"
)

// A Check is a request for permits for one key under one policy. Create it with [NewCheck], and
// pass it to a method that takes several checks, such as [Client.CheckAll] or [Client.Reserve].
type Check struct {
	policy, key  string
	cost         uint64
	limits       []string
	isRefundable bool
}

// A CheckOption sets the [Cost] or the inline [Limits] of a [Check], or makes it [Refundable].
type CheckOption interface{ applyToCheck(*Check) }

type costOption uint64

func (o costOption) applyToCheck(check *Check) { check.cost = uint64(o) }

// Cost sets the number of permits that a check asks for. The default is 1. A cost of 0 counts
// nothing.
func Cost(cost uint64) CheckOption { return costOption(cost) }

type refundableOption struct{}

func (refundableOption) applyToCheck(check *Check) { check.isRefundable = true }

// Refundable lets a handler call [Admission.Refund]. If one of a request's checks has this option,
// all of them can be refunded. The request is then a reservation, so it takes a second round trip
// when it ends. Only middleware and [Client.Admit] read this option.
func Refundable() CheckOption { return refundableOption{} }

// A LimitsOption is the result of [Limits]. It is both a [CheckOption] and a [UsageOption].
type LimitsOption struct{ limits []string }

func (o LimitsOption) applyToCheck(check *Check)  { check.limits = o.limits }
func (o LimitsOption) applyToUsage(call *keyCall) { call.limits = o.limits }

// Limits sends up to four inline limits, such as "100/min", with a check, so that no policy has to
// be defined for them. The cluster's policy file must set allow_inline_limits.
//
// The check still needs a policy name, under which its keys are counted. These counts are separate
// from those of any policy of the same name in the policy file.
func Limits(limits ...string) LimitsOption { return LimitsOption{limits} }

// NewCheck returns a check of key under policy. It asks for one permit, unless you pass [Cost].
//
// The key must be 1 to 256 bytes of UTF-8. Otherwise, the call to which you pass the check returns
// [ErrInvalidRequest].
func NewCheck(policy, key string, options ...CheckOption) Check {
	check := Check{policy: policy, key: key, cost: 1}
	for _, option := range options {
		option.applyToCheck(&check)
	}
	return check
}

// Policy returns the name of the check's policy.
func (c Check) Policy() string { return c.policy }

// Key returns the check's key.
func (c Check) Key() string { return c.key }

// Cost returns the number of permits that the check asks for.
func (c Check) Cost() uint64 { return c.cost }

// Limits returns the check's inline limits, or nil if it has none.
func (c Check) Limits() []string { return slices.Clone(c.limits) }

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

// A Source says how a [Decision] was made.
type Source string

const (
	// SourceOwner means that the node that received the check decided it, because
	// that node is responsible for the key.
	SourceOwner Source = "owner"

	// SourceForwarded means that the node that received the check passed it on to
	// the node that is responsible for the key.
	SourceForwarded Source = "forwarded"

	// SourceCached means that the client repeated a denial from its denial cache.
	SourceCached Source = "cached"

	// SourceDegraded means that the decision was made during an outage, without the
	// key's counts. Either the client's Fallback or the policy made it.
	SourceDegraded Source = "degraded"

	// SourceUnlimited means that the policy or an override exempts the key from all
	// limits. Nothing was counted.
	SourceUnlimited Source = "unlimited"

	// SourceBlocked means that the policy, an override or a pause blocks the key.
	// Nothing was counted.
	SourceBlocked Source = "blocked"
)

// A Decision is the answer to one check.
//
// If the key has several limits, the decision describes one of them. After a denial, that is the
// limit with the longest wait. Otherwise it is the limit with the fewest permits left, not counting
// concurrency limits. If Source is [SourceUnlimited], [SourceBlocked] or [SourceDegraded], no limit
// was applied, so do not show Limit, Window or Remaining to your users.
//
// The three durations answer different questions. Suppose that a key has just used all of "10/min
// burst 100", and that a check with a cost of 5 is denied. ReplenishAfter is then about 6 seconds,
// RetryAfter about 30 seconds, and ResetAfter about 10 minutes.
type Decision struct {
	// Policy is the name of the policy that was checked.
	Policy string

	// Allowed reports whether the request may go ahead.
	Allowed bool

	// Limit is the number of permits per Window. For a token bucket it is the burst,
	// and for a concurrency limit it is the number of reservations that may be open
	// at once.
	Limit uint64

	// Window is the period to which Limit applies. A calendar month is given as 31
	// days, and a calendar year as 366. For a token bucket, Window is the time that
	// an empty bucket takes to refill. For a concurrency limit it is 0.
	Window time.Duration

	// Remaining is the number of permits that are left after this check.
	Remaining uint64

	// ResetAfter is the time until all of the limit's permits are available again.
	ResetAfter time.Duration

	// ReplenishAfter is the time until more permits become available. It is 0 if no
	// permits are in use.
	ReplenishAfter time.Duration

	// RetryAfter is the time until the same check could be allowed. It is 0 if the
	// check was allowed.
	RetryAfter time.Duration

	// Source says how the decision was made.
	Source Source

	// ShadowDenied reports whether the check was allowed although a limit on trial
	// would have denied it. A limit is on trial if it is a shadow limit, or if its
	// policy is in shadow mode.
	ShadowDenied bool

	// Cause says why the check was denied or, if ShadowDenied is true, why it would
	// have been. It is the zero value otherwise, and in a degraded decision.
	Cause Cause

	// PermanentBlock reports whether the key has a block that does not expire.
	// RetryAfter then only says when to ask again, in case it has been lifted.
	PermanentBlock bool

	limits []namedLimit // all of the policy's limits, if it has several
}

// hasLimit reports whether a limit took part in the decision, so that Limit and Window describe one.
func (d Decision) hasLimit() bool {
	return d.Source != SourceUnlimited && d.Source != SourceBlocked && d.Source != SourceDegraded
}

// An AtomicDecision is the answer to several checks, of which either all or none were counted.
type AtomicDecision struct {
	// Allowed reports whether all of the checks were allowed.
	Allowed bool

	// RetryAfter is the time until all of the checks could be allowed. It is 0 if
	// they were allowed.
	RetryAfter time.Duration

	// Decisions has one decision for each check, in the order of the checks.
	Decisions []Decision
}

// DeniedByOutage reports whether the checks were denied because the limiter was unavailable and the
// client uses the [Deny] fallback. A server should answer such a request with 503 instead of 429.
func (r AtomicDecision) DeniedByOutage() bool {
	return slices.ContainsFunc(r.Decisions, func(d Decision) bool {
		return !d.Allowed && d.Source == SourceDegraded
	})
}

func (r AtomicDecision) hasPermanentBlock() bool {
	return slices.ContainsFunc(r.Decisions, func(d Decision) bool { return d.PermanentBlock })
}

func (r AtomicDecision) hasSource(source Source) bool {
	return slices.ContainsFunc(r.Decisions, func(d Decision) bool { return d.Source == source })
}

// A LimitType is one of the four ways in which a limit can count.
type LimitType string

const (
	// SlidingWindow is a limit such as "100/min", which allows at most 100 permits
	// in any minute.
	SlidingWindow LimitType = "sliding_window"

	// TokenBucket is a limit such as "10/s burst 50", which allows 50 permits at
	// once and refills at 10 per second.
	TokenBucket LimitType = "token_bucket"

	// CalendarQuota is a limit such as "10000/calendar-month", which starts afresh
	// in each period of the calendar.
	CalendarQuota LimitType = "calendar_quota"

	// Concurrency is a limit such as "8 concurrent", which allows at most 8 open
	// reservations.
	Concurrency LimitType = "concurrency"
)

// A UsageReport describes the current state of one key. [Client.Usage] returns it.
type UsageReport struct {
	// Tier is the tier from which the key gets its limits. It is empty if the key
	// has the policy's limits, or limits of its own.
	Tier string

	// Limits has one entry for each of the key's limits, even while a block or a
	// pause denies the key. It is empty if the key has no limits to count, as when
	// the policy file makes the key "unlimited" or "blocked".
	Limits []Usage

	// Block is nil unless the key is blocked or paused. In that case the key's
	// checks are denied, however many permits remain.
	Block *Block
}

// A Block describes why all checks of a key are denied. A key can be blocked by an admin, by the
// policy file, by the policy's block_for setting, or by [Client.Pause].
type Block struct {
	// ExpiresIn is the time until the key is no longer blocked. It is 0 if the block
	// does not expire.
	ExpiresIn time.Duration

	// Automatic reports whether the key is blocked only by block_for or by a pause.
	Automatic bool
}

// Usage says how much of one limit a key has used.
type Usage struct {
	// Definition is the limit in the syntax of the policy file, such as
	// "1000/calendar-month".
	Definition string

	// Type is the type of the limit.
	Type LimitType

	// Limit is the number of permits that the limit allows, as in a Decision.
	Limit uint64

	// Window is the period to which Limit applies, as in a Decision.
	Window time.Duration

	// Used is the number of permits that currently count towards the limit. It can
	// exceed Limit, for example after a charge or a downgrade.
	Used uint64

	// Remaining is the number of permits that are left.
	Remaining uint64

	// ResetAfter is the time until all of the limit's permits are available again.
	ResetAfter time.Duration

	// ResetsAt is the end of a calendar quota's current period, even if nothing has
	// been used. It is the zero time for the other types of limit.
	ResetsAt time.Time
}
