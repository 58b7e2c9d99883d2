package ratelimit

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const maxNodeTimeout = time.Minute // the largest timeout_ms that a node accepts

// outagePattern finds a degraded decision or an outage's error, also in a batch. Quotes in a key are
// escaped.
var outagePattern = regexp.MustCompile(`"source":"degraded"|"status":50[34]`)

// An endpoint makes single attempts at one URL. Only the node and the network decide whether an
// attempt counts against its breaker, never a caller's context.
type endpoint struct {
	url      string
	token    string
	lifetime context.Context // the client's
	breaker  breaker

	checks      batcher
	settlements batcher // apart from the checks, which may be shed

	calls     *pool
	fresh     *pool // serves calls that cannot be resent
	unbounded *pool // serves waiters and probes
	addresses *addressOrder

	ordinary   waitQueue
	urgent     waitQueue
	connecting waitQueue     // of waiters
	served     atomic.Uint64 // counts the responses with a decision, and the urgent requests that succeeded
}

func newEndpoint(lifetime context.Context, url string, dialer *dialer, cfg config) *endpoint {
	e := &endpoint{url: url, token: cfg.token, lifetime: lifetime, addresses: &dialer.order}
	target := newTarget(url, cfg.tls)
	e.calls = newPool(lifetime, dialer, target, maxConnections, maxIdleTime)
	e.fresh = newPool(lifetime, dialer, target, maxConnections, maxTrustedIdleTime)
	e.unbounded = newPool(lifetime, dialer, target, unlimitedDials, maxIdleTime)
	e.ordinary.maxInFlight = maxOrdinaryRequests
	e.urgent.maxInFlight = maxUrgentRequests
	e.connecting.maxInFlight = maxConnectingWaiters
	probe := func(deadline time.Time) *Error {
		_, failure := e.sendNow(request{method: http.MethodGet, path: "/healthz", isProbe: true}, deadline)
		return failure
	}
	e.breaker = breaker{lifetime: lifetime, probe: probe}
	e.checks = batcher{exchange: e.exchangeChecks, slack: cfg.timeout / 20}
	e.settlements = batcher{exchange: e.exchangeSettlements, slack: cfg.timeout / 20}
	return e
}

type request struct {
	method, path, query string
	header              http.Header
	body                []byte
	settlement          *settlement // what stands for the request in a batch of settlements, if it is one
	noContent           bool        // success is 204
	isUrgent            bool        // a renewal, a close or a charge
	isProbe             bool
	connectsEarly       bool   // connecting may take only half of the time, so that another endpoint can be tried
	onConnection        func() // is called once the attempt has a connection, unless it is nil
	callOptions
}

func (r request) mayCount() bool { return !r.readOnly && r.method != http.MethodGet }

type response struct {
	endpoint string
	status   int
	header   http.Header
	body     []byte
}

// send makes one attempt, once a connection is free. A denial is a response.
func (e *endpoint) send(r request, deadline time.Time) (*response, *Error) {
	if r.isUrgent {
		return e.sendUrgent(r, time.Until(deadline))
	}
	connection := e.ordinary.join()
	defer connection.leave()
	if connection.hasTurn() {
		return e.sendNow(r, deadline)
	}

	// The node keeps half of the time. Otherwise a flood would have each request sent at its last
	// moment, and a healthy node would decide none of them.
	servedBefore := e.served.Load()
	sleepUntilTurn(e.lifetime, time.Until(deadline)/2, connection.turn, nil)
	var resp *response
	var failure *Error
	if connection.hasTurn() {
		resp, failure = e.sendNow(r, deadline)
	} else {
		failure = e.noConnectionError()
	}
	if failure != nil && failure.Code == "deadline-exceeded" && e.served.Load() > servedBefore {
		// This code never fails open, or end users could switch a limit off with a flood.
		failure.Code = "client-overloaded"
		failure.Detail = "the call ran out of time behind this client's other calls to " + e.url +
			"; make fewer calls at once, or raise the timeout"
	}
	return resp, failure
}

// sendUrgent waits for a connection for as long as the node serves other calls. A charge that was shed
// would make a flood free.
func (e *endpoint) sendUrgent(r request, timeout time.Duration) (*response, *Error) {
	connection := e.urgent.join()
	defer connection.leave()
	for !connection.hasTurn() {
		servedBefore := e.served.Load()
		deadline := time.Now().Add(timeout)
		sleepUntilTurn(e.lifetime, timeout, connection.turn, nil)
		if e.served.Load() > servedBefore {
			continue
		}
		if connection.hasTurn() {
			return e.sendNow(r, deadline)
		}
		return nil, e.noConnectionError()
	}
	return e.sendNow(r, time.Now().Add(timeout))
}

func (e *endpoint) noConnectionError() *Error {
	if e.lifetime.Err() != nil {
		return closedError(false)
	}
	return transportError("deadline-exceeded", e.url+" did not answer earlier calls in time", false)
}

func (e *endpoint) sendNow(r request, deadline time.Time) (*response, *Error) {
	ctx, cancel := context.WithDeadline(e.lifetime, deadline)
	defer cancel()
	if r.connectsEarly {
		connecting := time.AfterFunc(time.Until(deadline)/2, cancel)
		defer connecting.Stop()
		r.onConnection = func() { connecting.Stop() }
	}
	return e.attempt(ctx, r, deadline)
}

// sendWaiter is like send, but the response may be later by the time that r has left to wait. The end
// of caller closes the connection, which takes the waiter out of the node's queue.
func (e *endpoint) sendWaiter(caller context.Context, r request, deadline time.Time) (*response, *Error) {
	if err := caller.Err(); err != nil {
		return nil, contextError(err, false)
	}
	timeout := time.Until(deadline)
	ctx, cancel := context.WithDeadline(e.lifetime, deadline.Add(r.waitLeft()))
	defer cancel()
	stopWatching := context.AfterFunc(caller, cancel)
	defer stopWatching()
	go e.breaker.watch(ctx, cancel)

	toConnect := e.connecting.join()
	letNextConnect := sync.OnceFunc(toConnect.leave)
	defer letNextConnect()
	sleepUntilTurn(ctx, r.waitLeft(), toConnect.turn, nil)
	r.body = withWait(r.body, r.waitLeft(), r.waited())

	// Connecting gets no extra time.
	connecting := time.AfterFunc(timeout, cancel)
	defer connecting.Stop()
	r.onConnection = func() {
		connecting.Stop()
		letNextConnect()
	}

	resp, failure := e.attempt(ctx, r, time.Now().Add(timeout))
	switch {
	case failure == nil:
		return resp, nil
	case caller.Err() != nil:
		return nil, contextError(caller.Err(), failure.MayHaveCounted)
	case !failure.wasNotSent:
		failure.recordInBreaker = nil // a proxy may end a long request to a healthy node
	}
	return nil, failure
}

// attempt runs until ctx ends. The node's timeout follows from deadline.
func (e *endpoint) attempt(ctx context.Context, r request, deadline time.Time) (*response, *Error) {
	started := time.Now()
	resp, failure := e.roundTrip(ctx, r, deadline)
	if failure == nil {
		failure = resp.failure(r)
	}
	// The status does not tell, since a batch succeeds even if all of its calls fail.
	if failure == nil && (bytes.Contains(resp.body, []byte(`"decisions":`)) || r.isUrgent && !outagePattern.Match(resp.body)) {
		e.served.Add(1)
	}
	if failure != nil && failure.isTransportFailure {
		failure.recordInBreaker = sync.OnceFunc(func() { e.breaker.recordFailure(started) })
	} else if failure == nil || failure.Code != "too-many-open-files" {
		// A rejected certificate closes the breaker too. An open breaker would report it as an outage,
		// which may fail open.
		e.breaker.recordResponse()
	}
	return resp, failure
}

func (e *endpoint) roundTrip(ctx context.Context, r request, deadline time.Time) (*response, *Error) {
	req, err := e.encode(r, deadline)
	if err != nil {
		return nil, invalid("bad-request", "%v", err)
	}
	pool := e.calls
	if r.isWaiter() || r.isProbe {
		pool = e.unbounded
	} else if r.atMostOnce {
		pool = e.fresh
	}
	conn, err := pool.take(ctx)
	if err != nil {
		if !r.isProbe { // A probe on an old connection would keep closing the breaker.
			e.unbounded.closeIdle()
		}
		return nil, e.networkError(ctx, err, false)
	}
	if r.onConnection != nil {
		r.onConnection()
	}

	resp, body, isReusable, err := conn.exchange(ctx, req)
	switch {
	case err != nil:
		if ctx.Err() != context.Canceled {
			e.addresses.leave(conn.socket.RemoteAddr().String())
			if conn.wasIdle { // The others may lead to the same node, and would each fail a call.
				pool.closeIdle()
			}
		}
		if conn.wasIdle && !conn.output.hasWritten && ctx.Err() == nil {
			return e.roundTrip(ctx, r, deadline) // A stale connection is no reason to back off.
		}
		return nil, e.networkError(ctx, err, conn.output.hasWritten)
	case isReusable:
		pool.put(conn)
	case resp.Close && (resp.StatusCode == http.StatusServiceUnavailable || outagePattern.Match(body)):
		// A healthy node also closes connections, when they are old.
		e.addresses.leave(conn.socket.RemoteAddr().String())
		pool.closeIdle()
	}
	return &response{e.url, resp.StatusCode, resp.Header, body}, nil
}

func (e *endpoint) encode(r request, deadline time.Time) (*http.Request, error) {
	// The node gets less time than we have, so that its answer arrives even if the policy fails closed.
	timeout := min(max(time.Until(deadline)/5*4, time.Millisecond), maxNodeTimeout)
	target := e.url + r.path
	if r.path != readinessPath { // It rejects timeout_ms, and we send it no query.
		target += "?timeout_ms=" + strconv.FormatInt(timeout.Milliseconds(), 10)
	}
	if r.query != "" {
		target += "&" + r.query
	}
	req, err := http.NewRequest(r.method, target, bytes.NewReader(r.body))
	if err != nil {
		return nil, err
	}
	if r.body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if e.token != "" {
		req.Header.Set("Authorization", "Bearer "+e.token)
	}
	maps.Copy(req.Header, r.header)
	return req, nil
}

// networkError classifies the failure to get an HTTP response. A misconfiguration is no outage:
// under the Allow fallback it would silently disable all limits.
func (e *endpoint) networkError(attempt context.Context, err error, wasSent bool) *Error {
	op, isOp := errors.AsType[*net.OpError](err)
	isTLSAlert := isOp && op.Op == "remote error"
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	_, isNotTLS := errors.AsType[tls.RecordHeaderError](err)
	isNotHTTP := strings.Contains(err.Error(), "malformed")              // net/http has no type for this
	isOutOfFiles := strings.Contains(err.Error(), "too many open files") // a DNSError hides the errno

	detail := e.url + ": " + err.Error()
	switch {
	case e.lifetime.Err() != nil:
		return closedError(wasSent)
	case isUntrusted, isTLSAlert:
		return &Error{Code: "tls-failed", Detail: detail, kind: ErrUnauthorized, cause: err, wasNotSent: true}
	case isNotTLS, isNotHTTP:
		detail += "; check the endpoint's scheme and port"
		return &Error{Code: "protocol-error", Detail: detail, MayHaveCounted: wasSent, kind: ErrProtocol, cause: err}
	case isOutOfFiles:
		// End users can cause this by holding connections open, so it must not fail open.
		detail += "; raise the limit on open files"
		return &Error{Code: "too-many-open-files", Detail: detail, kind: ErrUnavailable, cause: err, wasNotSent: true}
	case attempt.Err() != nil:
		// This does not wrap context.DeadlineExceeded, which stands for the caller's own deadline.
		return transportError("deadline-exceeded", e.url+" did not answer in time", wasSent)
	default:
		failure := transportError("unreachable", detail, wasSent)
		failure.cause = err
		return failure
	}
}

// proxyFailures are the statuses with which a proxy reports that no node has answered. Those from 520
// are Cloudflare's. Its 525 and 526 are failures of TLS, which are no outage.
var proxyFailures = []int{408, 502, 503, 504, 520, 521, 522, 523, 524, 530}

// failure returns the error that r stands for as the response to req, if any.
func (r *response) failure(req request) *Error {
	isSuccess := r.status/100 == 2 && req.noContent == (r.status == http.StatusNoContent)
	if isSuccess {
		return nil
	}

	var p problem
	isFromNode := json.Unmarshal(r.body, &p) == nil && p.Code != "" && p.Status == r.status
	var failure *Error
	switch {
	case isFromNode && p.Code == "denied" && !req.noContent:
		return nil
	case isFromNode:
		failure = p.toError()
	case slices.Contains(proxyFailures, r.status):
		// Even a 503 may have been counted: Envoy sends it when the node resets the connection.
		detail := fmt.Sprintf("a proxy at %s could not reach a node (status %d)", r.endpoint, r.status)
		failure = transportError("unreachable", detail, true)
	default:
		return r.garbage()
	}

	seconds, err := strconv.ParseUint(r.header.Get("Retry-After"), 10, 32)
	if err == nil && failure.RetryAfter == 0 {
		failure.RetryAfter = time.Duration(seconds) * time.Second
	}
	return failure
}

func (r *response) garbage() *Error {
	return &Error{
		Code: "protocol-error",
		Detail: fmt.Sprintf("unexpected response from %s (status %d, body %.100q); is it a node's HTTP address?",
			r.endpoint, r.status, r.body),
		MayHaveCounted: true,
		kind:           ErrProtocol,
	}
}
