package grpclimit_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"distributed-rate-limiter/ratelimit"
)

// status waits for the end of the call.
func (j *job) status() *status.Status {
	for {
		if err := j.stream.RecvMsg(&emptypb.Empty{}); err != nil {
			return status.Convert(err)
		}
	}
}

func TestHandlersDenialBecomesAStatus(t *testing.T) {
	reserve := func(endpoints []string, fallback ratelimit.Fallback) error {
		client := perUser(t, "three", endpoints, fallback).Client.(*ratelimit.Client)
		_, err := client.Reserve(t.Context(), []ratelimit.Check{ratelimit.NewCheck("three", "abuser")})
		return fmt.Errorf("reserving: %w", err)
	}
	denial := reserve(cluster.Endpoints, ratelimit.Fail)
	cases := map[string]struct {
		err          error
		code         codes.Code
		hasRetryInfo bool
	}{
		"denial":      {denial, codes.ResourceExhausted, true},
		"degraded":    {reserve(down, ratelimit.Deny), codes.Unavailable, true},
		"outage":      {reserve(down, ratelimit.Fail), codes.Unavailable, false},
		"own status":  {errors.Join(status.Error(codes.Aborted, ""), denial), codes.Aborted, false},
		"other error": {errors.New("the handler fails"), codes.Unknown, false},
	}
	limit := perUser(t, "five", cluster.Endpoints, ratelimit.Fail)
	limit.Checks = func(context.Context, string, any) []ratelimit.Check { return nil }
	for _, style := range styles {
		for name, want := range cases {
			t.Run(style.StreamName+"/"+name, func(t *testing.T) {
				got := startJob(t, limit, style, func(context.Context) error { return want.err }).status()
				if got.Code() != want.code || (len(got.Details()) == 1) != want.hasRetryInfo {
					t.Errorf("got %v with %v, want %v", got, got.Details(), want.code)
				}
			})
		}
	}
}

func TestHandlerReadsItsDecision(t *testing.T) {
	limit := perUser(t, "five", cluster.Endpoints, ratelimit.Fail)
	for _, style := range styles {
		t.Run(style.StreamName, func(t *testing.T) {
			j := startJob(t, limit, style, func(ctx context.Context) error {
				result, _ := ratelimit.DecisionFromContext(ctx)
				return fmt.Errorf("%d remain", result.Decisions[0].Remaining)
			})
			if got := j.status().Message(); got != "4 remain" {
				t.Errorf("got %q, want 4 to remain", got)
			}
		})
	}
}
