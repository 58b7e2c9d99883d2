package ratelimit

import (
	"errors"
	"net"
	"net/http"
	"strings"
)

// Middleware limits HTTP requests, including WebSocket handshakes, and sets the RateLimit headers.
//
// Under a concurrency limit, a request holds a permit until its handler returns or panics, even if
// the caller hangs up earlier. A WebSocket also holds it until its connection is closed.
type Middleware struct {
	Client Limiter

	// Checks returns the policies, keys, costs and inline limits of a request, which are counted all
	// or not at all. A request without checks is not limited.
	Checks func(*http.Request) []Check

	// OmitHeaders leaves out RateLimit and RateLimit-Policy. A denial still has Retry-After.
	OmitHeaders bool

	// OnDenied writes the response to a denied request, whose headers are already set. The default
	// is [WriteDenial], which a hook that only logs should call.
	OnDenied func(http.ResponseWriter, *http.Request, Denial)

	// OnError writes the response to a request that could not be checked. The default is 503 if
	// [IsTemporary], 400 if [IsCallerError], and otherwise 500. It is not called if the request's
	// context has ended, which its sender can bring about; that request gets 503.
	OnError func(http.ResponseWriter, *http.Request, error)
}

// Wrap returns a handler that passes allowed requests to next.
func (m Middleware) Wrap(next http.Handler) http.Handler {
	if m.OnDenied == nil {
		m.OnDenied = WriteDenial
	}
	if m.OnError == nil {
		m.OnError = writeError
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		admission := m.admit(w, r)
		if !admission.Allowed {
			return
		}
		if admission.reservation != nil && mayUpgrade(r) {
			serveUpgrade(next, w, r, admission)
			return
		}
		defer admission.Release()
		next.ServeHTTP(w, r)
	})
}

// admit decides r, and responds to it unless it is allowed.
func (m Middleware) admit(w http.ResponseWriter, r *http.Request) Admission {
	checks := m.Checks(r)
	if len(checks) == 0 {
		return Admission{AtomicDecision: AtomicDecision{Allowed: true}}
	}
	admission, err := m.Client.Admit(r.Context(), checks...)
	if err != nil {
		if r.Context().Err() != nil {
			writeStatus(w, http.StatusServiceUnavailable)
		} else {
			m.OnError(w, r, err)
		}
		return Admission{}
	}

	result := admission.AtomicDecision
	if m.OmitHeaders {
		result.setRetryAfter(w.Header())
	} else {
		result.SetHeaders(w.Header())
	}
	if !result.Allowed {
		m.OnDenied(w, r, NewDenial(checks, result))
	}
	return admission
}

// RemoteIP returns the address of the request's peer, for use as a key. Behind a proxy, that is
// the proxy's address: use [ForwardedIP].
func RemoteIP(r *http.Request) string { return withoutPort(r.RemoteAddr) }

// ForwardedIP returns the caller's address behind the given number of proxies, each of which appends
// its peer to X-Forwarded-For. The application must not be reachable except through them.
//
// It counts from the right, because the caller controls the rest. Behind one proxy,
// "10.0.0.1, 192.0.2.7" comes from 192.0.2.7, who claims to be 10.0.0.1. If the header has too few
// entries, or proxies is less than 1, the result is [RemoteIP].
func ForwardedIP(r *http.Request, proxies int) string {
	var addresses []string
	for _, line := range r.Header.Values("X-Forwarded-For") {
		addresses = append(addresses, strings.Split(line, ",")...)
	}
	if proxies < 1 || proxies > len(addresses) {
		return RemoteIP(r)
	}
	return withoutPort(strings.TrimSpace(addresses[len(addresses)-proxies]))
}

func withoutPort(address string) string {
	if host, _, err := net.SplitHostPort(address); err == nil {
		return host
	}
	return address
}

// IsCallerError reports whether err is due to a key or a cost. These usually come from the
// incoming request, unlike policy names and credentials.
func IsCallerError(err error) bool {
	return hasCode(err, "key-empty", "key-too-long", "key-not-utf8", "cost-above-limit")
}

// IsTemporary reports whether the same call may succeed later: err is an outage, or the nodes have
// no room for a new key, another waiter or another reservation.
func IsTemporary(err error) bool {
	isFull := hasCode(err, "new-key-refused", "queue-full", "too-many-reservations")
	return isFull || errors.Is(err, ErrUnavailable)
}

// WriteDenial responds with [Denial.Message] as plain text. The status is 429, or 503 if the result
// is [AtomicDecision.DeniedByOutage].
func WriteDenial(w http.ResponseWriter, _ *http.Request, denial Denial) {
	status := http.StatusTooManyRequests
	if denial.Result.DeniedByOutage() {
		status = http.StatusServiceUnavailable
	}
	http.Error(w, denial.Message(), status)
}

func writeError(w http.ResponseWriter, _ *http.Request, err error) {
	status := http.StatusInternalServerError
	switch {
	case IsTemporary(err):
		status = http.StatusServiceUnavailable
		w.Header().Set("Retry-After", ceilSeconds(defaultRetryAfter))
	case IsCallerError(err):
		status = http.StatusBadRequest
	}
	writeStatus(w, status)
}

func writeStatus(w http.ResponseWriter, status int) { http.Error(w, http.StatusText(status), status) }
