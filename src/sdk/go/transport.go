package ratelimit

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"unicode"
)

const (
	maxNodeTimeout   = time.Minute // the largest timeout_ms that a node accepts
	maxResponseBytes = 16 << 20
	retryPause       = 50 * time.Millisecond // after as many failures as there are endpoints
)

// transport sends requests to the preferred endpoint, and moves to the next when that one fails.
type transport struct {
	http      *http.Transport
	endpoints []string
	preferred atomic.Int64 // an index into endpoints
	token     string
	timeout   time.Duration
}

func newTransport(endpoints []string, cfg config) (*transport, error) {
	t := &transport{token: strings.TrimSpace(cfg.token), timeout: cfg.timeout}
	switch {
	case len(endpoints) == 0:
		return nil, errors.New("ratelimit: no endpoints; pass the URL of at least one node")
	case t.timeout <= 0:
		return nil, fmt.Errorf("ratelimit: the timeout must be positive, but is %v", t.timeout)
	case strings.ContainsFunc(t.token, unicode.IsControl):
		return nil, errors.New("ratelimit: the token contains a control character")
	}
	for _, endpoint := range endpoints {
		u, err := url.Parse(endpoint)
		if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Host == "" || u.RawQuery != "" {
			return nil, fmt.Errorf("ratelimit: endpoint %q is not a URL such as http://127.0.0.1:7480", endpoint)
		}
		if endpoint = strings.TrimRight(endpoint, "/"); !slices.Contains(t.endpoints, endpoint) {
			t.endpoints = append(t.endpoints, endpoint)
		}
	}
	t.preferred.Store(rand.Int64N(int64(len(t.endpoints))))
	// This speaks HTTP/1.1, where abandoning a request also discards its possibly dead connection.
	t.http = &http.Transport{
		DialContext:         (&net.Dialer{Timeout: t.timeout}).DialContext,
		TLSClientConfig:     cfg.tls.Clone(),
		TLSHandshakeTimeout: t.timeout,
		MaxIdleConnsPerHost: 64,
		IdleConnTimeout:     90 * time.Second, // nodes close idle connections after 2 minutes
		DisableCompression:  true,
	}
	return t, nil
}

// leave stops preferring an endpoint, unless another call has already moved on.
func (t *transport) leave(endpoint int64) {
	t.preferred.CompareAndSwap(endpoint, (endpoint+1)%int64(len(t.endpoints)))
}

// retry calls attempt until it succeeds, fails for a reason other than an outage, or time is up.
// Unless canResend is set, it also stops after an attempt that may have been executed.
func (t *transport) retry(ctx context.Context, canResend bool, attempt func(context.Context) *Error) error {
	if err := ctx.Err(); err != nil {
		return contextError(err, false)
	}
	deadline := time.Now().Add(t.timeout)
	if d, ok := ctx.Deadline(); ok && d.Before(deadline) {
		deadline = d
	}
	// A silent node may use up only half of the time, so that another can still answer.
	attemptTimeout := time.Until(deadline)
	if canResend && len(t.endpoints) > 1 {
		attemptTimeout /= 2
	}

	mayHaveCounted := false
	refused := map[string]bool{}
	for attempts := 1; ; attempts++ {
		attemptCtx, cancel := context.WithTimeout(ctx, min(attemptTimeout, time.Until(deadline)))
		failure := attempt(attemptCtx)
		cancel()
		if failure == nil {
			return nil
		}

		mayHaveCounted = mayHaveCounted || failure.MayHaveCounted
		isFinal := failure.kind != ErrUnavailable || (mayHaveCounted && !canResend)
		if failure.refusedBy != "" {
			// Nothing was sent, so go on until every endpoint has refused.
			refused[failure.refusedBy] = true
			isFinal = len(refused) == len(t.endpoints)
		}

		// Pause after each round of the endpoints.
		if !isFinal && attempts%len(t.endpoints) == 0 {
			sleep(ctx, min(retryPause, time.Until(deadline)))
		}
		if err := ctx.Err(); errors.Is(err, context.Canceled) {
			return contextError(err, mayHaveCounted)
		}
		if isFinal || time.Until(deadline) <= 0 {
			last := *failure // the calls of a batch share their failure
			last.MayHaveCounted = mayHaveCounted
			return &last
		}
	}
}

type request struct {
	method, path, query string
	header              http.Header
	body                []byte
	atMostOnce          bool // repeating the request could undo somebody else's later change
	noContent           bool // success is 204
}

type response struct {
	endpoint string
	status   int
	header   http.Header
	body     []byte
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

// call sends a request with retries.
func (t *transport) call(ctx context.Context, r request) (resp *response, err error) {
	err = t.retry(ctx, !r.atMostOnce, func(ctx context.Context) (failure *Error) {
		resp, failure = t.send(ctx, t.preferred.Load(), r)
		if failure != nil && r.method == http.MethodGet {
			failure.MayHaveCounted = false
		}
		return failure
	})
	return resp, err
}

// send makes one attempt, which ends at the deadline of ctx. A denial is a response.
func (t *transport) send(ctx context.Context, endpoint int64, r request) (*response, *Error) {
	resp, err := t.roundTrip(ctx, t.endpoints[endpoint], r)
	if err != nil {
		t.leave(endpoint)
		return nil, networkError(ctx, t.endpoints[endpoint], err)
	}
	isSuccess := resp.status/100 == 2 && r.noContent == (resp.status == http.StatusNoContent)
	if isSuccess {
		return resp, nil
	}

	var p problem
	isDenial := json.Unmarshal(resp.body, &p) == nil && p.Code == "denied"
	if isDenial && !r.noContent {
		return resp, nil
	}

	failure := p.toError()
	if p.Code == "" || p.Status != resp.status {
		failure = resp.garbage()
		if resp.status >= http.StatusBadGateway && resp.status <= http.StatusGatewayTimeout {
			// A load balancer has responded in place of the node.
			failure.Code = "unreachable"
			failure.kind = ErrUnavailable
		}
	}
	if failure.kind == ErrUnavailable || failure.kind == ErrProtocol {
		t.leave(endpoint)
	}
	return nil, failure
}

func (t *transport) roundTrip(ctx context.Context, endpoint string, r request) (*response, error) {
	// The node gets a little less time than we have, so that its answer arrives.
	deadline, _ := ctx.Deadline()
	timeout := min(max(time.Until(deadline)/10*9, time.Millisecond), maxNodeTimeout)
	target := endpoint + r.path + "?timeout_ms=" + strconv.FormatInt(timeout.Milliseconds(), 10)
	if r.query != "" {
		target += "&" + r.query
	}

	req, err := http.NewRequestWithContext(ctx, r.method, target, bytes.NewReader(r.body))
	if err != nil {
		return nil, err
	}
	if r.body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if t.token != "" {
		req.Header.Set("Authorization", "Bearer "+t.token)
	}
	maps.Copy(req.Header, r.header)

	resp, err := t.http.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
	return &response{endpoint, resp.StatusCode, resp.Header, body}, err
}

// networkError classifies the failure to get an HTTP response. A misconfiguration is no outage:
// under the Allow fallback it would silently disable all limits.
func networkError(ctx context.Context, endpoint string, err error) *Error {
	e := &Error{Code: "unreachable", Detail: endpoint + ": " + err.Error(), kind: ErrUnavailable, cause: err}
	var op *net.OpError
	isOp := errors.As(err, &op)
	isUntrusted := errors.As(err, new(*tls.CertificateVerificationError))
	isNotTLS := errors.As(err, new(tls.RecordHeaderError))
	switch {
	case isOp && op.Op == "dial":
		e.refusedBy = endpoint
	case isUntrusted, isOp && op.Op == "remote error": // the latter is a TLS alert
		e.Code = "tls-failed"
		e.kind = ErrUnauthorized
		e.refusedBy = endpoint
	case ctx.Err() != nil:
		return contextError(ctx.Err(), true)
	case isNotTLS, strings.Contains(err.Error(), "malformed"): // net/http has no type for these
		e.Code = "protocol-error"
		e.kind = ErrProtocol
		e.MayHaveCounted = !isNotTLS
		e.Detail += "; check the endpoint's scheme and port"
	default:
		e.MayHaveCounted = true
	}
	return e
}
