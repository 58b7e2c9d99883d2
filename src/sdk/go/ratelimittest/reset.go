package ratelimittest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"time"

	"distributed-rate-limiter/ratelimit/internal/resets"
)

const (
	// connectTimeout allows for a container that is still starting.
	connectTimeout = 5 * time.Second
	retryInterval  = 10 * time.Millisecond
)

// suite lets the node notice when two test processes use it at once.
var suite = rand.Uint64()

// httpClient avoids http.DefaultTransport, which tests often replace.
var httpClient = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: timeout}

// A resetRequest is the body of PUT /dev/reset. The node carries out each only once.
type resetRequest struct {
	Suite    uint64  `json:"suite,string"`
	ID       uint64  `json:"id,string"`
	Policies *string `json:"policies"` // nil for those that the node was started with
}

func newResetRequest(policies *string) resetRequest {
	return resetRequest{Suite: suite, ID: rand.Uint64(), Policies: policies}
}

func (r resetRequest) send(url string) (adminToken string, err error) {
	status, _, err := retry(http.MethodGet, url+"/dev", nil, connectTimeout)
	if err != nil {
		return "", err
	}
	if status != http.StatusNoContent {
		return "", fmt.Errorf("ratelimittest: refusing to reset %s, which is not a test node: %s",
			url, advice)
	}

	body, err := json.Marshal(r)
	if err != nil {
		return "", err
	}
	status, text, err := retry(http.MethodPut, url+"/dev/reset", body, timeout)
	if err != nil {
		return "", err
	}
	if status != http.StatusOK {
		return "", fmt.Errorf("ratelimittest: cannot reset %s: %s", url, text)
	}
	resets.Count.Add(1)
	return text, nil
}

// retry repeats a request until there is a response, because a reset restarts the node.
func retry(method, url string, body []byte, limit time.Duration) (status int, text string, err error) {
	deadline := time.Now().Add(limit)
	for {
		status, text, err = attempt(method, url, body)
		if err == nil {
			return status, text, nil
		}
		if time.Now().After(deadline) {
			return 0, "", fmt.Errorf("ratelimittest: cannot reach a node (%w): %s", err, advice)
		}
		time.Sleep(retryInterval)
	}
}

func attempt(method, url string, body []byte) (status int, text string, err error) {
	request, err := http.NewRequest(method, url, bytes.NewReader(body))
	if err != nil {
		return 0, "", err
	}
	response, err := httpClient.Do(request)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	return response.StatusCode, string(content), err
}
