package ratelimit

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
)

// These are the kinds of [Error]. Test for them with [errors.Is].
var (
	// ErrRateLimitExceeded means that a reservation was denied, or that a call that
	// waits did not get its turn in time. The error's Code is "denied", and its
	// Result has the decisions.
	ErrRateLimitExceeded = errors.New("rate limit exceeded")

	// ErrUnavailable means that there is an outage. No node was reachable, the nodes
	// were overloaded, no node answered within the client's timeout, or the key's
	// counts were unavailable. OnUnavailable applies only to this kind of error.
	ErrUnavailable = errors.New("rate limiter unavailable")

	// ErrInvalidRequest means that the client or a node refused the request. The
	// error's Code says why. These are the most common codes:
	//
	//   - "unknown-policy": no policy has this name.
	//   - "key-empty", "key-too-long", "key-not-utf8": the key is invalid.
	//   - "cost-above-limit": the cost is so high that it could never be allowed.
	//   - "reservation-required": the key has a concurrency limit, so use Reserve.
	//   - "invalid-argument": an override, a usage or a time to live does not suit
	//     the policy.
	//   - "new-key-refused", "queue-full", "too-many-reservations": the nodes have
	//     no room at the moment. See IsTemporary.
	//   - "key-overloaded": the nodes are overloaded, and this key has a large share
	//     of their load. It is temporary too.
	ErrInvalidRequest = errors.New("invalid request")

	// ErrUnauthorized means that a token or a certificate was missing or rejected,
	// or that the token does not permit the request.
	ErrUnauthorized = errors.New("unauthorized")

	// ErrUnknownReservation means that a reservation is no longer open, because it
	// was settled or cancelled or has expired.
	ErrUnknownReservation = errors.New("unknown reservation")

	// ErrPoliciesChanged means that the ETag given to SetPolicies is out of date,
	// because somebody else has changed the policies.
	ErrPoliciesChanged = errors.New("policies changed")

	// ErrProtocol means that a response did not come from a rate limiter node. Check
	// the URLs of the endpoints.
	ErrProtocol = errors.New("protocol error")

	// ErrClosed means that the client has been closed.
	ErrClosed = errors.New("client closed")
)

// Error is the type of the errors that the methods of [Client] and [Reservation] return. Use
// [errors.As] to read its fields.
//
// With [errors.Is], an Error matches one of this package's error variables, such as
// [ErrUnavailable]. If the call failed because its context ended, the Error matches the context's
// error instead.
type Error struct {
	// Code identifies the problem. It is either an error code of the HTTP API, such
	// as "unknown-policy", or one of the client's own codes:
	//
	//   - "unreachable": the client got no response from a node.
	//   - "tls-failed": a certificate was rejected.
	//   - "too-many-open-files": this process is out of file descriptors.
	//   - "client-overloaded": the call timed out behind this client's other calls.
	//   - "protocol-error": the response did not come from a node.
	//   - "key-not-utf8": the key is not valid UTF-8.
	//   - "reservation-expired": a reservation is no longer being renewed.
	//   - "cancelled": the context was cancelled, or its deadline has passed.
	//   - "closed": the client has been closed.
	Code string

	// Detail says in words what happened.
	Detail string

	// MayHaveCounted reports whether the call may have taken effect although it
	// failed. If it is false, you can repeat the call without counting twice.
	MayHaveCounted bool

	// RetryAfter is how long to wait before you repeat the call. It is 0 if no such
	// time is known.
	RetryAfter time.Duration

	// Result has the denial if the error matches ErrRateLimitExceeded. Otherwise it
	// is the zero value.
	Result AtomicDecision

	kind               error
	cause              error
	wasNotSent         bool   // there was no connection
	isTransportFailure bool   // refused, lost or timed out, or a proxy's report of that
	isLasting          bool   // the node expects no failover to end this outage
	recordInBreaker    func() // counts a transport failure, only once for all calls of a batch
}

// Error returns a message with the code and the detail. The message also says if the request may
// have been counted.
func (e *Error) Error() string {
	message := fmt.Sprintf("ratelimit: %s: %s", e.Code, e.Detail)
	if e.MayHaveCounted {
		message += " (the request may have been counted)"
	}
	return message
}

// Is reports whether target is the error variable that describes e, such as [ErrUnavailable].
// [errors.Is] calls it.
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
	advice := fmt.Sprintf("retry in %v", result.RetryAfter)
	if result.hasPermanentBlock() {
		advice = "the key is blocked"
	}
	detail := fmt.Sprintf("no permits under %s; %s", strings.Join(policies, ", "), advice)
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
	e, ok := errors.AsType[*Error](err)
	return ok && slices.Contains(codes, e.Code)
}

// mayHaveCounted reports whether err is that of a call that may have changed something.
func mayHaveCounted(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.MayHaveCounted
}

// problem is the body of an error response (RFC 9457).
type problem struct {
	Status         int          `json:"status"`
	Code           string       `json:"code"`
	Detail         string       `json:"detail"`
	MayHaveCounted bool         `json:"may_have_counted"`
	RetryAfter     milliseconds `json:"retry_after_ms"`
	Lasting        bool         `json:"lasting"`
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
		e.isLasting = p.Lasting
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
