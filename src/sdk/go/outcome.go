package ratelimit

import (
	"cmp"
	"errors"
	"log/slog"
	"sync"
	"time"
)

// warningInterval is the least time between two warnings about failed checks.
const warningInterval = time.Minute

// An Operation is a kind of call that has an [Outcome].
type Operation string

const (
	OperationCheck    Operation = "check"     // Check, and each check of Wait
	OperationCheckAll Operation = "check_all" // CheckAll, which the middleware uses
	OperationReserve  Operation = "reserve"   // Reserve
)

// A Result says what a call returned.
type Result string

const (
	ResultAllowed Result = "allowed"
	ResultDenied  Result = "denied"
	ResultError   Result = "error"
)

// An Outcome describes a finished call to the callback of [OnOutcome].
type Outcome struct {
	Operation Operation
	Policies  []string // in the order of the checks
	Result    Result
	Degraded  bool          // the client's fallback or the policy's on_failure decided
	Err       error         // the call's error, or the cause of a degraded decision
	Duration  time.Duration // including retries
}

// A reporter tells the application about outcomes, through its callback and its log.
type reporter struct {
	logger    *slog.Logger // nil for the default, which may change after the client was created
	onOutcome func(Outcome)
	logPanic  sync.Once

	mu          sync.Mutex
	isFailing   bool // the last line was a warning
	warnedAt    time.Time
	recoveredAt time.Time
	suppressed  int
}

// report describes a call that started at start. result is empty if the call returned an error.
// cause is that error, or the one that the fallback replaced.
func (r *reporter) report(operation Operation, checks []Check, start time.Time, result AtomicDecision, cause error) {
	isDegraded := result.hasSource(SourceDegraded)
	if isDegraded && cause == nil {
		detail := "the counts are unavailable, and the policy fails open"
		cause = &Error{Code: "counts-unavailable", Detail: detail, kind: ErrUnavailable}
	}

	var failure *Error
	if errors.As(cause, &failure) {
		// An end user can cause these at will, and must not use up the warning of an outage.
		if failure.Code != "cancelled" && !IsCallerError(failure) {
			r.logFailure(start, failure, checks)
		}
	} else if result.hasSource(SourceOwner) || result.hasSource(SourceProxied) {
		r.logRecovery(start)
	}

	if r.onOutcome == nil {
		return
	}
	outcome := Outcome{
		Operation: operation,
		Policies:  policiesOf(checks),
		Result:    ResultDenied,
		Degraded:  isDegraded,
		Err:       cause,
		Duration:  time.Since(start),
	}
	if result.Allowed {
		outcome.Result = ResultAllowed
	} else if cause != nil && !isDegraded {
		outcome.Result = ResultError
	}
	r.callBack(outcome)
}

func (r *reporter) callBack(outcome Outcome) {
	defer func() {
		if value := recover(); value != nil {
			r.logPanic.Do(func() { r.log().Error("rate limiter's OnOutcome callback panicked", "panic", value) })
		}
	}()
	r.onOutcome(outcome)
}

// logFailure warns at most once per warningInterval. A recovery does not restart the interval, so a
// mix of good and bad keys cannot flood the log.
func (r *reporter) logFailure(start time.Time, failure *Error, checks []Check) {
	r.mu.Lock()
	defer r.mu.Unlock()
	isStraggler := start.Before(r.recoveredAt)
	if isStraggler || time.Since(r.warnedAt) < warningInterval {
		r.suppressed++
		return
	}

	attributes := []any{"cause", failure.Code, "policies", policiesOf(checks), "suppressed", r.suppressed}
	// Other details come from a response, which might repeat a key or a token.
	if failure.isTransportFailure || failure.wasNotSent {
		attributes = append(attributes, "detail", failure.Detail)
	}
	r.log().Warn("rate limiter check failed", attributes...)
	r.isFailing = true
	r.warnedAt = time.Now()
	r.suppressed = 0
}

// logRecovery logs the first success of a call that started after a warning.
func (r *reporter) logRecovery(start time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.isFailing || start.Before(r.warnedAt) {
		return
	}
	r.log().Info("rate limiter recovered", "suppressed", r.suppressed)
	r.isFailing = false
	r.recoveredAt = time.Now()
	r.suppressed = 0
}

func (r *reporter) log() *slog.Logger { return cmp.Or(r.logger, slog.Default()) }

func policiesOf(checks []Check) []string {
	policies := make([]string, len(checks))
	for i, check := range checks {
		policies[i] = check.policy
	}
	return policies
}
