package ratelimit

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
)

// Middleware limits the requests of a net/http server, including WebSocket handshakes. Set Client
// and Checks, and then call [Middleware.Wrap].
//
// The middleware passes an allowed request to your handler, and answers a denied request with 429.
// It sets the rate limit headers before your handler runs. The handler can read the decision with
// [DecisionFromContext], and refund the request or keep its permit with [AdmissionFromContext].
//
// If a key has a concurrency limit, the request holds one permit until your handler returns or
// panics, even if the caller hangs up earlier. To limit open WebSockets, return from the handler
// only when the connection has ended. If the permit cannot be renewed, as in a long outage, the
// request continues and the client logs a warning.
type Middleware struct {
	// Client decides the requests. It is required, and is normally a *Client.
	Client Limiter

	// Checks returns the checks for a request, and is required. Either all of the
	// checks are counted, or none is. If it returns no checks, the request is not
	// limited.
	Checks func(*http.Request) []Check

	// Headers chooses the rate limit headers. The default is HeadersIETF.
	Headers HeaderStyle

	// OmitHeaders turns off the rate limit headers, as HeadersNone does.
	OmitHeaders bool

	// OnDenied is called for each denied request, and may write the response. The
	// rate limit headers are already set when it runs. If it writes nothing,
	// WriteDenial answers the request.
	OnDenied func(http.ResponseWriter, *http.Request, Denial)

	// OnError is called for each request that could not be checked, and may write
	// the response. It receives the error that Client returned. If it writes nothing,
	// the status is 503 if IsTemporary is true of the error, 400 if IsCallerError is,
	// and 500 otherwise.
	//
	// If the request's context has ended, the middleware answers 503 without calling
	// OnError. A caller therefore cannot get past a hook that allows requests by
	// hanging up.
	OnError func(http.ResponseWriter, *http.Request, error)
}

// Wrap returns a handler that checks each request, and passes the allowed requests to next.
func (m Middleware) Wrap(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		m.serve(w, r, next)
	})
}

func (m Middleware) serve(w http.ResponseWriter, r *http.Request, next http.Handler) {
	checks := m.Checks(r)
	if len(checks) == 0 {
		serveWithContext(ContextWithAdmission(r.Context(), Admission{}), w, r, next)
		return
	}
	admission, err := m.Client.Admit(r.Context(), checks...)
	// The server ends the response only after this, so the caller's next request finds the permit free.
	defer admission.Release()
	if err != nil {
		if r.Context().Err() != nil {
			writeStatus(w, http.StatusServiceUnavailable)
		} else {
			reject(w, r, err, m.OnError, writeError)
		}
		return
	}

	result := admission.AtomicDecision
	ctx := m.setHeaders(r.Context(), w, result)
	if !result.Allowed {
		reject(w, r, NewDenial(checks, result), m.OnDenied, WriteDenial)
		return
	}
	ctx = ContextWithAdmission(ContextWithDecision(ctx, result), admission)
	serveWithContext(ctx, w, r, next)
}

// WriteError answers a request whose handler has got err from a call of its own, such as
// [Client.Reserve]. Call it before you write anything else.
//
// A denial gets the headers and the response of [WriteDenial], and any other error gets the default
// response of OnError. WriteError does not call the hooks, and also works on a zero Middleware.
func (m Middleware) WriteError(w http.ResponseWriter, r *http.Request, err error) {
	failure, ok := errors.AsType[*Error](err)
	if !ok || failure.kind != ErrRateLimitExceeded {
		writeError(w, r, err)
		return
	}
	m.setHeaders(r.Context(), w, failure.Result)
	WriteDenial(w, r, NewDenial(nil, failure.Result))
}

// shownKey finds the decisions that the response's headers already describe.
type shownKey struct{}

// setHeaders describes result together with the decisions of outer middleware. It returns the context
// in which inner middleware finds them all.
func (m Middleware) setHeaders(ctx context.Context, w http.ResponseWriter, result AtomicDecision) context.Context {
	if m.OmitHeaders || m.Headers == HeadersNone {
		HeadersNone.Set(w.Header(), result)
		return ctx
	}
	outer, _ := ctx.Value(shownKey{}).([]Decision)
	result.Decisions = slices.Concat(outer, result.Decisions)
	m.Headers.Set(w.Header(), result)
	return context.WithValue(ctx, shownKey{}, result.Decisions)
}

// serveWithContext has to give next a copy of r. It passes back what others look for in the original:
// the server deletes the temporary files of MultipartForm, and metrics are labelled with Pattern.
func serveWithContext(ctx context.Context, w http.ResponseWriter, r *http.Request, next http.Handler) {
	inner := r.WithContext(ctx)
	defer func() {
		r.MultipartForm = inner.MultipartForm
		r.Pattern = inner.Pattern
	}()
	next.ServeHTTP(w, inner)
}

// RemoteIP returns the IP address from which the request's connection comes, for use as a key.
// Behind a proxy or a load balancer, that is the proxy's address, so use [ForwardedIP] instead.
//
// A connection over a Unix socket has no IP address. RemoteIP then returns the empty string, which
// every check refuses as a key. The first time, it also logs an error to the default logger.
func RemoteIP(r *http.Request) string {
	address := r.RemoteAddr
	isUnixSocket := strings.HasPrefix(address, "@") || strings.HasPrefix(address, "/")
	if address == "" || isUnixSocket {
		logMissingAddress()
		return ""
	}
	return withoutPort(address)
}

var logMissingAddress = sync.OnceFunc(func() {
	slog.Error("rate limiter cannot limit a request by address, because its connection has none, " +
		"as on a Unix socket; have your proxy send X-Forwarded-For, and use ForwardedIP as the key")
})

// ForwardedIP returns the caller's IP address from the X-Forwarded-For header, for use as a key.
// Set proxies to the number of your own proxies that append to that header. Callers must not be
// able to reach your application except through those proxies.
//
// ForwardedIP counts entries from the right, because the caller can forge the entries on the left.
// With one proxy and the header "10.0.0.1, 192.0.2.7", the result is "192.0.2.7". If the header has
// too few entries, or proxies is less than 1, ForwardedIP returns the same as [RemoteIP].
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
	return strings.Trim(address, "[]")
}

// IsCallerError reports whether err was caused by an invalid key, or by a cost that exceeds the
// limit. Keys and costs usually come from the incoming request, so a server should answer such an
// error with 400.
func IsCallerError(err error) bool {
	return hasCode(err, "key-empty", "key-too-long", "key-not-utf8", "cost-above-limit")
}

// IsTemporary reports whether the call that returned err may succeed if you repeat it later. That
// is true during an outage, and when the nodes have no room for a new key, another waiting call,
// another reservation, or more checks of a key that floods them. A server should answer such an
// error with 503.
func IsTemporary(err error) bool {
	isFull := hasCode(err, "new-key-refused", "queue-full", "too-many-reservations", "key-overloaded")
	return isFull || errors.Is(err, ErrUnavailable)
}

// WriteDenial writes the default response to a denied request, with [Denial.Message] as plain text.
// The status is 429, or 503 if the request was denied because of an outage (see
// [AtomicDecision.DeniedByOutage]).
//
// It does not set Retry-After or the rate limit headers, because [Middleware] has already set them.
// Anywhere else, call [AtomicDecision.SetHeaders] first.
func WriteDenial(w http.ResponseWriter, _ *http.Request, denial Denial) {
	status := http.StatusTooManyRequests
	if denial.Result.DeniedByOutage() {
		status = http.StatusServiceUnavailable
	}
	writeRejection(w, status, denial.Message())
}

const invalidInputMessage = "The rate limit key or cost is missing or invalid. " +
	"Send the API key or other identifier that this service expects, or a smaller request."

func writeError(w http.ResponseWriter, _ *http.Request, err error) {
	status := http.StatusInternalServerError
	switch {
	case IsTemporary(err):
		status = http.StatusServiceUnavailable
		w.Header().Set("Retry-After", ceilSeconds(defaultRetryAfter))
	case IsCallerError(err):
		writeRejection(w, http.StatusBadRequest, invalidInputMessage)
		return
	}
	writeStatus(w, status)
}

func writeStatus(w http.ResponseWriter, status int) {
	writeRejection(w, status, http.StatusText(status))
}

func writeRejection(w http.ResponseWriter, status int, message string) {
	forbidCaching(w.Header())
	http.Error(w, message, status)
}
