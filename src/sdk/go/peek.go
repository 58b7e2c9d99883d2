package ratelimit

import (
	"context"
	"encoding/json"
	"net/http"
	"net/url"
)

// Peek returns the decision that [Client.Check] would make, without counting anything. Another
// caller can take the permits at any moment, so use Check to admit a request.
//
// Peek returns the same errors as Check, and [OnUnavailable] applies to it too. It never uses the
// denial cache, and it is always safe to repeat.
func (c *Client) Peek(ctx context.Context, policy, key string, options ...CheckOption) (Decision, error) {
	check := NewCheck(policy, key, options...)
	result, err := c.decide(OperationPeek, []Check{check}, func() reply { return c.peek(ctx, check) })
	if err != nil {
		return Decision{}, err
	}
	return result.Decisions[0], nil
}

// peek uses POST, because the key may be a secret and proxies log URLs.
func (c *Client) peek(ctx context.Context, check Check) reply {
	body, err := encodePeek(check)
	if err != nil {
		return reply{err: err}
	}
	response, err := c.transport.call(ctx, request{
		method:   http.MethodPost,
		path:     "/v1/peek/" + url.PathEscape(check.policy),
		body:     body,
		readOnly: true,
	})
	if err != nil {
		return reply{err: err}
	}

	var wire wireDecision
	if json.Unmarshal(response.body, &wire) != nil || !wire.isValid() {
		return reply{err: response.garbage()}
	}
	decision := wire.decision()
	return reply{result: AtomicDecision{decision.Allowed, decision.RetryAfter, []Decision{decision}}}
}

func encodePeek(check Check) ([]byte, error) {
	if err := check.validateKey(); err != nil {
		return nil, err
	}
	return encodeBody(struct {
		Key   string   `json:"key"`
		Cost  uint64   `json:"cost"`
		Limit []string `json:"limit,omitempty"`
	}{check.key, check.cost, check.limits})
}
