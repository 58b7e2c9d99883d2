package ratelimit

import (
	"encoding/json"
	"net/http"
)

// A settlement is an entry of POST /v1/settlements.
type settlement struct {
	body   []byte
	checks int
}

// exchangeChecks is the exchange of an endpoint's [batcher] for checks.
func (e *endpoint) exchangeChecks(calls []*call) *Error {
	resp, failure := e.send(merge(calls, "/v1/batch"), calls[0].deadline)
	if failure != nil {
		return failure
	}
	var decoded struct {
		Results []answer `json:"results"`
	}
	var target any = &decoded
	if len(calls) == 1 {
		decoded.Results = make([]answer, 1)
		target = &decoded.Results[0]
	}
	if json.Unmarshal(resp.body, target) != nil || len(decoded.Results) != len(calls) {
		return resp.garbage()
	}
	for i, c := range calls {
		c.result, c.failure = decoded.Results[i].result(resp, c.checks)
	}
	return nil
}

// exchangeSettlements is the same for settlements.
func (e *endpoint) exchangeSettlements(calls []*call) *Error {
	resp, failure := e.send(merge(calls, "/v1/settlements"), calls[0].deadline)
	if failure != nil || len(calls) == 1 {
		return failure
	}
	var decoded struct {
		Results []*problem `json:"results"`
	}
	if json.Unmarshal(resp.body, &decoded) != nil || len(decoded.Results) != len(calls) {
		return resp.garbage()
	}
	for i, p := range decoded.Results {
		if p != nil {
			calls[i].failure = p.toError()
		}
	}
	return nil
}

// merge returns the request that carries calls, which goes to batchPath if there are several.
func merge(calls []*call, batchPath string) request {
	if len(calls) == 1 {
		return *calls[0].alone
	}
	body := []byte(`{"requests":[`)
	for _, c := range calls {
		body = append(append(body, c.body...), ',')
	}
	body = append(body[:len(body)-1], "]}"...)
	return request{method: http.MethodPost, path: batchPath, body: body, isUrgent: calls[0].alone.isUrgent}
}
