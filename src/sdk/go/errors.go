package ratelimit

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
)

// The kinds of [Error], for use with [errors.Is].
var (
	// ErrRateLimitExceeded means that a waiter's turn did not come in time. The code is "denied",
	// and the error's Result has the decisions.
	ErrRateLimitExceeded = errors.New("rate limit exceeded")
	// ErrUnavailable is an outage: no node was reachable, none could decide within the client's
	// timeout, or the key's counts are unavailable.
	ErrUnavailable = errors.New("rate limiter unavailable")
	// ErrInvalidRequest covers an unknown policy, an oversized key, a cost above the limit and so on.
	// The code "reservation-required" means that the key has a concurrency limit, and
	// "invalid-argument" that an override, a usage or a time to live does not suit the policy.
	ErrInvalidRequest = errors.New("invalid request")
	// ErrUnauthorized means that a token or a certificate was missing or rejected.
	ErrUnauthorized = errors.New("unauthorized")
	// ErrUnknownReservation means that a reservation was settled or cancelled, or has expired.
	ErrUnknownReservation = errors.New("unknown reservation")
	// ErrPoliciesChanged means that somebody else changed the policies since they were read.
	ErrPoliciesChanged = errors.New("policies changed")
	// ErrProtocol means that a response was not that of a rate limiter node.
	ErrProtocol = errors.New("protocol error")
	// ErrClosed means that the client has been closed.
	ErrClosed = errors.New("client closed")
)

// Error is the type of every error that a call returns. With [errors.Is] it matches one of the
// kinds above or, if the call's context has ended, the context's error.
type Error struct {
	// Code is the HTTP API's problem code, such as "unknown-policy", or one of the client's own:
	// "unreachable", "tls-failed", "protocol-error", "key-not-utf8", "reservation-expired", "closed",
	// "too-many-open-files", and "cancelled" for a context that was cancelled or has expired.
	Code string
	// Detail says what happened.
	Detail string
	// MayHaveCounted is false if the call changed nothing, so that repeating it cannot count twice.
	MayHaveCounted bool
	// RetryAfter is how long the node asked to be left alone, or a denial's retry time, or 0.
	RetryAfter time.Duration
	// Result is the denial of an [ErrRateLimitExceeded], and otherwise empty.
	Result AtomicDecision

	kind               error
	cause              error
	wasNotSent         bool   // there was no connection
	isTransportFailure bool   // refused, lost or timed out, or a proxy's report of that
	recordInBreaker    func() // counts a transport failure, only once for all calls of a batch
}

func (e *Error) Error() string {
	message := fmt.Sprintf("ratelimit: %s: %s", e.Code, e.Detail)
	if e.MayHaveCounted {
		message += " (the request may have been counted)"
	}
	return message
}

// Is reports whether target is the kind of e.
func (e *Error) Is(target error) bool { return target == e.kind }

// Unwrap returns the underlying network or context error, if any.
func (e *Error) Unwrap() error { return e.cause }

// mayFailOpen reports whether the [Allow] fallback covers e. It does not cover unknown codes.
func (e *Error) mayFailOpen() bool {
	switch e.Code {
	case "unreachable", "unavailable", "overloaded", "deadline-exceeded", "body-timeout":
		return true
	default:
		return false
	}
}

// suggestsOtherEndpoint reports whether calls for other keys had better start elsewhere.
func (e *Error) suggestsOtherEndpoint() bool {
	return e.mayFailOpen() || e.wasNotSent || e.kind == ErrProtocol
}

func invalid(code, format string, args ...any) *Error {
	return &Error{Code: code, Detail: fmt.Sprintf(format, args...), kind: ErrInvalidRequest}
}

func deniedError(result AtomicDecision) *Error {
	var policies []string
	for _, decision := range result.Decisions {
		if !decision.Allowed {
			policies = append(policies, decision.Policy)
		}
	}
	detail := fmt.Sprintf("no turn under %s; retry in %v", strings.Join(policies, ", "), result.RetryAfter)
	return &Error{Code: "denied", Detail: detail, RetryAfter: result.RetryAfter, Result: result, kind: ErrRateLimitExceeded}
}

// contextError describes a call whose context has ended.
func contextError(cause error, mayHaveCounted bool) *Error {
	return &Error{Code: "cancelled", Detail: cause.Error(), MayHaveCounted: mayHaveCounted, cause: cause}
}

func closedError(mayHaveCounted bool) *Error {
	return &Error{Code: "closed", Detail: "the client has been closed", MayHaveCounted: mayHaveCounted, kind: ErrClosed}
}

func transportError(code, detail string, wasSent bool) *Error {
	return &Error{
		Code:               code,
		Detail:             detail,
		MayHaveCounted:     wasSent,
		kind:               ErrUnavailable,
		wasNotSent:         !wasSent,
		isTransportFailure: true,
	}
}

// hasCode reports whether err is an [Error] with one of codes.
func hasCode(err error, codes ...string) bool {
	var e *Error
	return errors.As(err, &e) && slices.Contains(codes, e.Code)
}

// mayHaveCounted reports whether err is that of a call that may have changed something.
func mayHaveCounted(err error) bool {
	var e *Error
	return errors.As(err, &e) && e.MayHaveCounted
}

// problem is the body of an error response (RFC 9457).
type problem struct {
	Status         int          `json:"status"`
	Code           string       `json:"code"`
	Detail         string       `json:"detail"`
	MayHaveCounted bool         `json:"may_have_counted"`
	RetryAfter     milliseconds `json:"retry_after_ms"`
	Errors         []struct {
		Line, Column  int
		Message, Hint string
	} `json:"errors"`
}

func (p *problem) toError() *Error {
	e := &Error{Code: p.Code, Detail: p.Detail, MayHaveCounted: p.MayHaveCounted, RetryAfter: p.RetryAfter.duration()}
	for _, item := range p.Errors {
		e.Detail += "\n"
		if item.Line > 0 {
			e.Detail += fmt.Sprintf("line %d, column %d: ", item.Line, item.Column)
		}
		e.Detail += item.Message
		if item.Hint != "" {
			e.Detail += " (" + item.Hint + ")"
		}
	}
	switch {
	case p.Status >= http.StatusInternalServerError, p.Status == http.StatusRequestTimeout:
		e.kind = ErrUnavailable
	case p.Status == http.StatusUnauthorized, p.Status == http.StatusForbidden:
		e.kind = ErrUnauthorized
	case p.Code == "unknown-reservation":
		e.kind = ErrUnknownReservation
	case p.Code == "policies-changed":
		e.kind = ErrPoliciesChanged
	default:
		e.kind = ErrInvalidRequest
	}
	return e
}
