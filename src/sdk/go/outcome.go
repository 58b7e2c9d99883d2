package ratelimit

import (
	"cmp"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"
)

// warningInterval is the least time between two warnings of one kind.
const warningInterval = time.Minute

// An Operation says which kind of call an [Outcome] describes.
type Operation string

const (
	// OperationCheck is a call of Check.
	OperationCheck Operation = "check"

	// OperationCheckAll is a call of CheckAll or Admit.
	OperationCheckAll Operation = "check_all"

	// OperationPeek is a call of Peek.
	OperationPeek Operation = "peek"

	// OperationReserve is a call of Reserve without MaxWait.
	OperationReserve Operation = "reserve"

	// OperationWait is a call of Wait or WaitAll, or of Reserve with MaxWait.
	OperationWait Operation = "wait"

	// OperationCharge is a call of Charge or ChargeAll.
	OperationCharge Operation = "charge"
)

// A Result says how the call that an [Outcome] describes has ended.
type Result string

const (
	// ResultAllowed means that the request was allowed. A charge that succeeds
	// always has this result, even if its cost exceeded the limit.
	ResultAllowed Result = "allowed"

	// ResultDenied means that the request was denied, or that a call that waits did
	// not get its turn in time.
	ResultDenied Result = "denied"

	// ResultError means that the call failed without a decision.
	ResultError Result = "error"
)

// An Outcome describes a call that has ended. The callback of [OnOutcome] receives it.
type Outcome struct {
	// Operation is the kind of call.
	Operation Operation

	// Policies has the policy of each check, in the order of the checks.
	Policies []string

	// Result says whether the call was allowed, was denied or failed.
	Result Result

	// Degraded reports whether the decision was made during an outage, by the
	// client's Fallback or by the policy.
	Degraded bool

	// Err is the call's error if Result is ResultError. If Degraded is true, Err
	// describes the outage. Otherwise it is nil.
	Err error

	// Duration is how long the call took, including its retries. For OperationWait
	// it includes the wait, so leave those calls out of your latency metrics.
	Duration time.Duration
}

// A reporter tells the application about outcomes, through its callback and its log.
type reporter struct {
	logger    *slog.Logger // nil for the default, which may change after the client was created
	onOutcome func(Outcome)
	logPanic  sync.Once

	// Each kind of warning has its own throttle, so that none can hide an outage.
	outages      throttledWarning
	rejections   throttledWarning
	reservations throttledWarning
}

// report describes a call that started at start. result is empty if the call returned an error.
// cause is that error, or the one that the fallback replaced.
func (r *reporter) report(operation Operation, checks []Check, start time.Time, result AtomicDecision, cause error) {
	isDegraded := result.hasSource(SourceDegraded)
	if isDegraded && cause == nil {
		detail := "the counts are unavailable, and the policy fails open"
		cause = &Error{Code: "counts-unavailable", Detail: detail, kind: ErrUnavailable}
	}

	if failure, ok := errors.AsType[*Error](cause); ok {
		// An end user can cause these at will, and must not use up a warning.
		if failure.Code != "cancelled" && !IsCallerError(failure) {
			r.checkFailed(start, failure, checks)
		}
	} else if operation == OperationCharge || result.hasSource(SourceOwner) || result.hasSource(SourceForwarded) {
		r.outages.logRecovery(r.log(), start, checks)
		r.rejections.logRecovery(r.log(), start, checks)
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

func (r *reporter) checkFailed(start time.Time, failure *Error, checks []Check) {
	warning := &r.rejections
	if failure.kind == ErrUnavailable {
		warning = &r.outages
	}
	warning.logFailure(r.log(), "rate limiter check failed", start, failure, checks)
}

// cleanupFinished logs the error, if any, of clean-up that no caller waits for.
func (r *reporter) cleanupFinished(start time.Time, err error, checks []Check) {
	failure, ok := errors.AsType[*Error](err)
	if !ok || failure.kind == ErrUnknownReservation {
		return // nothing is held any more
	}
	const problem = "could not close a reservation"
	if failure.kind == ErrUnavailable {
		r.outages.logFailure(r.log(), "rate limiter check failed: "+problem, start, failure, checks)
	} else {
		r.reservations.logFailure(r.log(), "rate limiter "+problem, start, failure, checks)
	}
}

// permitLost logs that a request of the middleware continues without its concurrency permits.
func (r *reporter) permitLost(err error, checks []Check) {
	if failure, ok := errors.AsType[*Error](err); ok {
		const message = "rate limiter lost the concurrency permit of a running request"
		r.reservations.logFailure(r.log(), message, time.Now(), failure, checks)
	}
}

func (r *reporter) log() *slog.Logger { return cmp.Or(r.logger, slog.Default()) }

// A node's details for these codes say what to change, and never quote a key.
var configurationErrors = []string{"inline-limits-disabled", "invalid-limit", "reservation-required"}

// A throttledWarning logs at most one warning per warningInterval, and one recovery for each. A
// recovery does not restart the interval, so a mix of good and bad keys cannot flood the log.
type throttledWarning struct {
	mu          sync.Mutex
	isFailing   bool     // the last line was a warning
	affected    []string // the policies that a call must have to show a recovery
	warnedAt    time.Time
	recoveredAt time.Time
	suppressed  int
}

func (w *throttledWarning) logFailure(logger *slog.Logger, message string, start time.Time, failure *Error, checks []Check) {
	w.mu.Lock()
	defer w.mu.Unlock()
	isStraggler := start.Before(w.recoveredAt)
	if isStraggler || time.Since(w.warnedAt) < warningInterval {
		w.suppressed++
		return
	}

	policies := policiesOf(checks)
	attributes := []any{"cause", failure.Code, "policies", policies, "suppressed", w.suppressed}
	// Other details come from a response, which might repeat a key or a token.
	if failure.isTransportFailure || failure.wasNotSent || slices.Contains(configurationErrors, failure.Code) {
		attributes = append(attributes, "detail", failure.Detail)
	}
	logger.Warn(message, attributes...)
	w.isFailing = true
	w.warnedAt = time.Now()
	w.suppressed = 0

	// Any decision shows that the nodes are back, but not that an unknown policy now exists.
	w.affected = nil
	if !failure.mayFailOpen() {
		w.affected = policies
	}
}

// logRecovery logs the first success of a call that started after a warning.
func (w *throttledWarning) logRecovery(logger *slog.Logger, start time.Time, checks []Check) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.isFailing || start.Before(w.warnedAt) {
		return
	}
	policies := policiesOf(checks)
	for _, policy := range w.affected {
		if !slices.Contains(policies, policy) {
			return
		}
	}
	logger.Info("rate limiter recovered", "suppressed", w.suppressed)
	w.isFailing = false
	w.recoveredAt = time.Now()
	w.suppressed = 0
}

func policiesOf(checks []Check) []string {
	policies := make([]string, len(checks))
	for i, check := range checks {
		policies[i] = check.policy
	}
	return policies
}
