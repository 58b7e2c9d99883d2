package ratelimit_test

// This file runs the cases of tests/sdk/conformance.json, as the README beside it specifies.

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/internal/testcluster"
)

type tableCase struct {
	Name   string
	Needs  []string
	Setup  string
	Steps  []json.RawMessage
	Client *struct { // only in fault cases
		OnUnavailable     string `json:"on_unavailable"`
		Timeout           millis `json:"timeout_ms"`
		RebalanceInterval millis `json:"rebalance_interval_ms"`
		DenialCacheSize   *int   `json:"denial_cache_size"`
		CallbackFails     bool   `json:"callback_fails"`
	}
}

// needsNodeToItself reports whether c fills the node's queue of waiters, or starts a crowd of calls.
func (c tableCase) needsNodeToItself(t *testing.T) bool {
	startsCrowd := func(raw json.RawMessage) bool {
		var s struct{ Steps []struct{ Start string } }
		check(t, json.Unmarshal(raw, &s))
		return len(s.Steps) > 0 && s.Steps[0].Start != ""
	}
	return c.Setup == "crowded" || slices.ContainsFunc(c.Steps, startsCrowd)
}

func TestConformance(t *testing.T) {
	var cases []json.RawMessage
	check(t, json.Unmarshal([]byte(readFile(t, testcluster.RepoPath("tests/sdk/conformance.json"))), &cases))
	direct := newClient(t, cluster.Endpoints, ratelimit.WithToken(cluster.AdminToken), ratelimit.WithDenialCacheSize(1000))
	for _, raw := range cases {
		var c tableCase
		check(t, json.Unmarshal(raw, &c))
		if slices.Contains(c.Needs, "reconnect") {
			continue
		}
		t.Run(c.Name, func(t *testing.T) {
			r := &runner{
				t:            t,
				direct:       direct,
				client:       direct,
				reservations: map[string]*ratelimit.Reservation{},
				tokens:       map[string]string{},
				started:      map[string]startedCall{},
				held:         map[string]func() object{},
			}
			if c.Client != nil {
				if !c.needsNodeToItself(t) {
					t.Parallel()
				}
				c.Steps = r.useProxy(c, raw)
			}
			check(t, r.runAll(c.Steps))
		})
	}
}

// A runner holds the state of one case.
type runner struct {
	t            *testing.T
	direct       *ratelimit.Client // bypasses the proxy
	client       *ratelimit.Client
	newClient    func() *ratelimit.Client
	proxy        string
	reservations map[string]*ratelimit.Reservation
	tokens       map[string]string // of the detached reservations
	started      map[string]startedCall
	held         map[string]func() object // each lets a request's handler return, and yields the response

	mu       sync.Mutex
	log      string
	outcomes []any
}

type startedCall struct {
	op     string
	cancel context.CancelFunc
	join   func() (object, error)
}

// useProxy sets up a fault case, and returns its steps.
func (r *runner) useProxy(c tableCase, raw json.RawMessage) []json.RawMessage {
	var setup struct {
		Endpoints    []string
		Token, Proxy string
		Steps        []json.RawMessage
	}
	body, err := post(cluster.Control, raw)
	check(r.t, err)
	check(r.t, json.Unmarshal(body, &setup))

	fallbacks := map[string]ratelimit.Fallback{"allow": ratelimit.Allow, "deny": ratelimit.Deny}
	options := []ratelimit.Option{
		ratelimit.WithToken(setup.Token),
		ratelimit.WithTimeout(cmp.Or(c.Client.Timeout.duration(), longTimeout)),
		ratelimit.WithRebalanceInterval(cmp.Or(c.Client.RebalanceInterval.duration(), time.Minute)),
		ratelimit.WithLogger(slog.New(slog.NewTextHandler(r, nil))),
		ratelimit.OnUnavailable(fallbacks[c.Client.OnUnavailable]),
		ratelimit.OnOutcome(func(outcome ratelimit.Outcome) {
			if c.Client.CallbackFails {
				panic("the callback fails")
			}
			r.mu.Lock()
			defer r.mu.Unlock()
			r.outcomes = append(r.outcomes, outcomeObject(outcome))
		}),
	}
	if size := c.Client.DenialCacheSize; size != nil {
		options = append(options, ratelimit.WithDenialCacheSize(*size))
	}
	r.newClient = func() *ratelimit.Client { return newClient(r.t, setup.Endpoints, options...) }
	r.client = r.newClient()
	r.proxy = setup.Proxy
	return setup.Steps
}

// Write records the client's log.
func (r *runner) Write(line []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.log += string(line)
	return len(line), nil
}

func (r *runner) runAll(steps []json.RawMessage) error {
	for i, raw := range steps {
		var s step
		check(r.t, json.Unmarshal(raw, &s))
		if err := s.verify(r.run(s, raw)); err != nil {
			return fmt.Errorf("step %d (%s): %w", i, s.Op, err)
		}
	}
	return nil
}

func (r *runner) run(s step, raw json.RawMessage) (result object, err error) {
	if token, isDetached := r.tokens[s.Reservation]; isDetached {
		return r.callOrStart(s, func(ctx context.Context, client *ratelimit.Client) (object, error) {
			if s.Op == "settle" {
				return nil, client.Settle(ctx, token, s.Costs...)
			}
			return nil, client.Cancel(ctx, token)
		})
	}
	switch s.Op {
	case "detach":
		r.tokens[s.Reservation] = r.reservations[s.Reservation].Detach()
		err = r.reservations[s.Reservation].Close() // as if deferred, which must now do nothing
	case "fault", "requests":
		_, err = post(r.proxy, raw)
	case "repeat":
		for i := 0; i < s.Times && err == nil; i++ {
			err = r.runAll(s.Steps)
		}
	case "eventually":
		deadline := time.Now().Add(longTimeout)
		for err = r.runAll(s.Steps); err != nil && time.Now().Before(deadline); err = r.runAll(s.Steps) {
			time.Sleep(20 * time.Millisecond)
		}
	case "join":
		return r.started[s.Call].join()
	case "abandon":
		call := r.started[s.Call]
		call.cancel()
		if call.op != "settle" && call.op != "cancel" {
			call.join()
		}
	case "request":
		return r.request(s)
	case "finish":
		return r.held[s.Request](), nil
	case "close":
		r.client.Close()
	case "reopen":
		r.client.Close()
		r.client = r.newClient()
	case "logs", "clear_logs", "outcomes":
		return r.observe(s.Op)
	case "usage":
		return s.call(r.t.Context(), r.direct, nil)
	default:
		return r.callOrStart(s, func(ctx context.Context, client *ratelimit.Client) (object, error) {
			return s.call(ctx, client, r.reservations)
		})
	}
	return nil, err
}

func (r *runner) callOrStart(s step, call func(context.Context, *ratelimit.Client) (object, error)) (object, error) {
	client := r.client
	if s.Start == "" {
		return call(r.t.Context(), client)
	}
	ctx, cancel := context.WithCancel(r.t.Context())
	join := sync.OnceValues(func() (object, error) { return call(ctx, client) })
	go join()
	r.started[s.Start] = startedCall{op: s.Op, cancel: cancel, join: join}
	return nil, nil
}

// request passes a request through the middleware.
func (r *runner) request(s step) (object, error) {
	limit := limitBy(r.client, s.checks()...)
	limit.Headers = map[string]ratelimit.HeaderStyle{
		"x-ratelimit": ratelimit.HeadersXRateLimit,
		"both":        ratelimit.HeadersBoth,
		"none":        ratelimit.HeadersNone,
	}[s.Headers]
	if s.Hold == "" {
		var err error
		response := call(limit.Wrap(http.HandlerFunc(func(_ http.ResponseWriter, request *http.Request) {
			if ctx := request.Context(); s.Refund != nil && *s.Refund {
				admission := ratelimit.AdmissionFromContext(ctx)
				err = errors.Join(admission.Refund(ctx), admission.Refund(ctx))
			}
		})))
		return responseObject(response), err
	}

	running := make(chan struct{})
	holding, finish := context.WithCancel(r.t.Context())
	app := limit.Wrap(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		close(running)
		<-holding.Done()
	}))
	responses := make(chan object, 1)
	go func() { responses <- responseObject(call(app)) }()
	r.held[s.Hold] = func() object {
		finish()
		return <-responses
	}
	select {
	case <-running:
		return nil, nil
	case response := <-responses:
		return nil, fmt.Errorf("the handler did not run: %v", response)
	}
}

func (r *runner) observe(op string) (object, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if strings.Contains(r.log, "secret") {
		return nil, errors.New("a key or a token was logged: " + r.log)
	}
	if op == "clear_logs" {
		r.log = ""
	}
	return object{
		"warnings":   strings.Count(r.log, `level=WARN msg="rate limiter check failed`),
		"recoveries": strings.Count(r.log, `level=INFO msg="rate limiter recovered`),
		"outcomes":   r.outcomes,
	}, nil
}

func post(url string, body []byte) ([]byte, error) {
	request, err := http.NewRequest(http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Close = true
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", response.Status, answer)
	}
	return answer, err
}
