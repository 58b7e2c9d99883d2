package ratelimit_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"testing"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/internal/testcluster"
)

type object = map[string]any

type tableCheck struct {
	Policy, Key string
	Cost        *uint64
	Limit       []string
}

func (c tableCheck) options() []ratelimit.CheckOption {
	options := []ratelimit.CheckOption{ratelimit.Limits(c.Limit...)}
	if c.Cost != nil {
		options = append(options, ratelimit.Cost(*c.Cost))
	}
	return options
}

type step struct {
	tableCheck
	Op, ID, As, Reservation, Error string
	Checks                         []tableCheck
	Costs                          []uint64
	Expect                         object
}

func TestConformance(t *testing.T) {
	data, err := os.ReadFile(testcluster.RepoPath("tests/sdk/conformance.json"))
	check(t, err)
	var cases []struct {
		Name  string
		Steps []step
	}
	check(t, json.Unmarshal(data, &cases))
	client := newAdmin(t, cluster.Endpoints)
	for _, c := range cases {
		t.Run(c.Name, func(t *testing.T) {
			reservations := map[string]*ratelimit.Reservation{}
			for i, s := range c.Steps {
				got, err := s.run(t.Context(), client, reservations)
				if s.Error != "" {
					var e *ratelimit.Error
					if !errors.As(err, &e) || e.Code != s.Error {
						t.Fatalf("step %d: got error %v, want %s", i, err, s.Error)
					}
				} else if err != nil || !isSubset(s.Expect, got) {
					t.Fatalf("step %d: got %v, %v; want %v", i, got, err, s.Expect)
				}
			}
		})
	}
}

func (s step) run(ctx context.Context, client *ratelimit.Client, reservations map[string]*ratelimit.Reservation) (object, error) {
	var checks []ratelimit.Check
	for _, c := range s.Checks {
		checks = append(checks, ratelimit.NewCheck(c.Policy, c.Key, c.options()...))
	}
	switch s.Op {
	case "check":
		decision, err := client.Check(ctx, s.Policy, s.Key, s.options()...)
		return decisionObject(decision), err
	case "check_all":
		result, err := client.CheckAll(ctx, checks...)
		var decisions []any
		for _, d := range result.Decisions {
			decisions = append(decisions, decisionObject(d))
		}
		return object{"allowed": result.Allowed, "decisions": decisions}, err
	case "usage":
		usage, err := client.Usage(ctx, s.Policy, s.Key, s.Limit...)
		var limits []any
		for _, u := range usage {
			limits = append(limits, object{"limit": u.Limit, "window_ms": u.Window.Milliseconds(), "used": u.Used, "remaining": u.Remaining})
		}
		return object{"limits": limits}, err
	case "reserve":
		reservation, err := client.Reserve(ctx, checks, ratelimit.ID(s.ID))
		if err != nil {
			return nil, err
		}
		reservations[s.As] = reservation
		return object{"allowed": reservation.Allowed}, nil
	case "settle":
		return nil, reservations[s.Reservation].Settle(ctx, s.Costs...)
	case "renew":
		return nil, reservations[s.Reservation].Renew(ctx)
	case "cancel":
		return nil, reservations[s.Reservation].Cancel(ctx)
	case "reset":
		return nil, client.Reset(ctx, s.Policy, s.Key, s.Limit...)
	}
	return nil, fmt.Errorf("unknown op %q", s.Op)
}

func decisionObject(d ratelimit.Decision) object {
	return object{
		"policy": d.Policy, "allowed": d.Allowed, "limit": d.Limit, "window_ms": d.Window.Milliseconds(),
		"remaining": d.Remaining, "retry_after_ms": d.RetryAfter.Milliseconds(),
		"source": d.Source, "shadow_denied": d.ShadowDenied,
	}
}

func isSubset(want, got any) bool {
	switch want := want.(type) {
	case object:
		for name, value := range want {
			if !isSubset(value, got.(object)[name]) {
				return false
			}
		}
		return true
	case []any:
		got := got.([]any)
		for i := range min(len(want), len(got)) {
			if !isSubset(want[i], got[i]) {
				return false
			}
		}
		return len(want) == len(got)
	case float64:
		return fmt.Sprintf("%.0f", want) == fmt.Sprint(got)
	}
	return fmt.Sprint(want) == fmt.Sprint(got)
}
