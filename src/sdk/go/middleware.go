package ratelimit

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
)

// Middleware limits HTTP requests and sets the RateLimit headers.
type Middleware struct {
	Client *Client

	// Checks returns the policies, keys and costs of a request, which are counted all or not at
	// all. A request without checks is not limited.
	Checks func(*http.Request) []Check

	// OnDenied writes the response to a denied request, whose headers are already set. The default
	// is 429, or 503 if the result is [AtomicDecision.DeniedByOutage].
	OnDenied func(http.ResponseWriter, *http.Request, AtomicDecision)

	// OnError writes the response to a request that could not be checked. The default is 503 for
	// an outage and 400 if [IsCallerError]; any other error is logged and answered with 500.
	OnError func(http.ResponseWriter, *http.Request, error)
}

// Wrap returns a handler that passes allowed requests to next.
func (m Middleware) Wrap(next http.Handler) http.Handler {
	if m.OnDenied == nil {
		m.OnDenied = writeDenial
	}
	if m.OnError == nil {
		m.OnError = writeError
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if checks := m.Checks(r); len(checks) > 0 {
			// Only the client's timeout bounds the check. The request's deadline may come from its
			// sender, who could make it so short that the check falls back to allowing.
			result, err := m.Client.CheckAll(context.WithoutCancel(r.Context()), checks...)
			if err != nil {
				m.OnError(w, r, err)
				return
			}
			result.SetHeaders(w.Header())
			if !result.Allowed {
				m.OnDenied(w, r, result)
				return
			}
		}
		next.ServeHTTP(w, r)
	})
}

// RemoteIP returns the address of the request's peer, for use as a key. Behind a proxy, that is
// the proxy's address.
func RemoteIP(r *http.Request) string {
	if host, _, err := net.SplitHostPort(r.RemoteAddr); err == nil {
		return host
	}
	return r.RemoteAddr
}

// IsCallerError reports whether err is due to a key or a cost. These usually come from the
// incoming request, unlike policy names and credentials.
func IsCallerError(err error) bool {
	var e *Error
	return errors.As(err, &e) && (e.Code == "key-empty" || e.Code == "key-too-long" || e.Code == "key-not-utf8" || e.Code == "cost-above-limit")
}

func writeDenial(w http.ResponseWriter, _ *http.Request, result AtomicDecision) {
	status := http.StatusTooManyRequests
	if result.DeniedByOutage() {
		status = http.StatusServiceUnavailable
	}
	http.Error(w, http.StatusText(status), status)
}

func writeError(w http.ResponseWriter, r *http.Request, err error) {
	status := http.StatusInternalServerError
	switch {
	case errors.Is(err, ErrUnavailable):
		status = http.StatusServiceUnavailable
		w.Header().Set("Retry-After", ceilSeconds(degradedRetryAfter))
	case IsCallerError(err):
		status = http.StatusBadRequest
	default:
		slog.ErrorContext(r.Context(), "rate limit check failed", "error", err)
	}
	http.Error(w, http.StatusText(status), status)
}
