package ratelimit

import (
	"context"
	"errors"
	"fmt"
	"net/http"
)

// The kinds of [Error], for use with [errors.Is].
var (
	// ErrUnavailable is an outage: no node was reachable, or none could decide in time.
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
)

// Error is the type of every error that a call returns. With [errors.Is] it matches one of the
// kinds above or, if the call was cancelled, the context's error.
type Error struct {
	// Code is the HTTP API's problem code, such as "unknown-policy", or one of the client's own:
	// "unreachable", "tls-failed", "protocol-error", "key-not-utf8", "reservation-expired" and "cancelled".
	Code string
	// Detail says what happened.
	Detail string
	// MayHaveCounted is false if the call changed nothing, so that repeating it cannot count twice.
	MayHaveCounted bool

	kind      error
	cause     error
	refusedBy string // the endpoint, if it did not accept a connection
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

func invalid(code, format string, args ...any) *Error {
	return &Error{Code: code, Detail: fmt.Sprintf(format, args...), kind: ErrInvalidRequest}
}

// contextError describes a call whose context ended. A missed deadline is an outage.
func contextError(cause error, sent bool) *Error {
	if errors.Is(cause, context.Canceled) {
		return &Error{Code: "cancelled", Detail: cause.Error(), MayHaveCounted: sent, cause: cause}
	}
	return &Error{
		Code:           "deadline-exceeded",
		Detail:         "no node answered in time",
		MayHaveCounted: sent,
		kind:           ErrUnavailable,
		cause:          cause,
	}
}

// problem is the body of an error response (RFC 9457).
type problem struct {
	Status         int    `json:"status"`
	Code           string `json:"code"`
	Detail         string `json:"detail"`
	MayHaveCounted bool   `json:"may_have_counted"`
	Errors         []struct {
		Line, Column  int
		Message, Hint string
	} `json:"errors"`
}

func (p *problem) toError() *Error {
	e := &Error{Code: p.Code, Detail: p.Detail, MayHaveCounted: p.MayHaveCounted}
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
