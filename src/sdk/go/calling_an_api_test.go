package ratelimit_test

// The transport of the guide "Calling a rate-limited API".

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/internal/testcluster"
	"distributed-rate-limiter/ratelimit/ratelimittest"
)

const (
	account       = "our-account"
	defaultTokens = 250
)

type throttle struct {
	limiter *ratelimit.Client
}

func (t throttle) RoundTrip(request *http.Request) (*http.Response, error) {
	ctx := request.Context()
	request = request.Clone(ctx) // because peekJSON replaces the body
	var call struct {
		MaxTokens uint64 `json:"max_completion_tokens"`
	}
	size, err := peekJSON(request.Header, &request.Body, &call)
	if err != nil {
		return nil, err
	}
	estimate := uint64(size/4) + cmp.Or(call.MaxTokens, defaultTokens)
	checks := []ratelimit.Check{
		ratelimit.NewCheck("provider-requests", account),
		ratelimit.NewCheck("provider-tokens", account, ratelimit.Cost(estimate)),
	}

	maxWait := ratelimit.MaxWait(10 * time.Minute)
	reservation, err := t.limiter.Reserve(ctx, checks, maxWait)
	if err != nil {
		if request.Body != nil {
			request.Body.Close() // as every RoundTripper must
		}
		return nil, err
	}
	defer reservation.Close()

	response, err := http.DefaultTransport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	var answer struct {
		Usage struct {
			TotalTokens uint64 `json:"total_tokens"`
		}
	}
	if _, err := peekJSON(response.Header, &response.Body, &answer); err != nil {
		return nil, err
	}
	tokens := cmp.Or(answer.Usage.TotalTokens, estimate)

	// Errors of the limiter are only logged here, so that the response is not lost.
	if response.StatusCode == http.StatusTooManyRequests {
		tokens = 0
		delay := ratelimit.RetryAfter(response.Header.Get("Retry-After"))
		_, err := t.limiter.Pause(ctx, "provider-requests", account, delay)
		if err != nil {
			slog.Warn("cannot pause the other workers", "error", err)
		}
	}
	if err := reservation.Settle(ctx, 1, tokens); err != nil {
		slog.Warn("cannot settle the reservation", "error", err)
	}
	return response, nil
}

// peekJSON decodes a JSON body into value, and returns the size of the body.
// It replaces the body with a copy, which can be read again.
func peekJSON(header http.Header, body *io.ReadCloser, value any) (int, error) {
	isJSON := strings.Contains(header.Get("Content-Type"), "application/json")
	if !isJSON || *body == nil {
		return 0, nil
	}
	defer (*body).Close()
	content, err := io.ReadAll(*body)
	*body = io.NopCloser(bytes.NewReader(content))
	_ = json.Unmarshal(content, value) // a body of another shape leaves value empty
	return len(content), err
}

const apiExample = "src/sdk/python/examples/calling_an_api/"

func TestGuideQuotesTheTransport(t *testing.T) {
	guide := readFile(t, testcluster.RepoPath("src/docs/guides/calling-an-api.md"))
	_, rest, hasBlock := strings.Cut(guide, "```go\n")
	block, _, _ := strings.Cut(rest, "```")
	equal(t, "quoted", hasBlock && strings.Contains(readFile(t, "calling_an_api_test.go"), block), true)
}

func TestTransportKeepsWithinTheProvidersLimitsAndPausesWhenItIsBusy(t *testing.T) {
	t.Parallel()
	policies := testcluster.RepoPath(apiExample + "limits.toml")
	limiter := ratelimittest.New(t, ratelimittest.Config{Policies: policies}).Client(t)
	client := &http.Client{Transport: throttle{limiter}}
	usedToday := func(policy string) uint64 {
		usage, err := limiter.Usage(t.Context(), policy, account)
		check(t, err)
		return usage.Limits[1].Used
	}

	provider := startProvider(t, "0")
	busy, err := complete(t.Context(), client, provider, false)
	check(t, err)
	equal(t, "status of the first call", busy.status, http.StatusTooManyRequests)

	// The provider refuses more than 2 calls at a time, and more than 10 in a second.
	const calls = 12
	var tokens atomic.Uint64
	var workers sync.WaitGroup
	for range calls {
		workers.Go(func() {
			answer, err := complete(t.Context(), client, provider, false)
			if err != nil || answer.status != http.StatusOK {
				t.Errorf("got the status %d and the error %v", answer.status, err)
			}
			tokens.Add(answer.tokens)
		})
	}
	workers.Wait()
	equal(t, "requests", usedToday("provider-requests"), 1+calls)
	equal(t, "settled tokens", usedToday("provider-tokens"), tokens.Load())

	_, err = complete(t.Context(), client, provider, true)
	check(t, err)
	const estimate = 200 + 11 // the longest answer, and a quarter of the request's 46 bytes
	equal(t, "tokens after a stream", usedToday("provider-tokens"), tokens.Load()+estimate)

	busyForAnHour := startProvider(t, "3600")
	_, err = complete(t.Context(), client, busyForAnHour, false)
	check(t, err)
	_, err = complete(t.Context(), client, busyForAnHour, false)
	wantError(t, err, ratelimit.ErrRateLimitExceeded, "provider-requests")
}

// startProvider returns the URL of the guide's stub, which answers its first call with a 429.
func startProvider(t *testing.T, retryAfter string) string {
	command := exec.Command("python3", testcluster.RepoPath(apiExample+"provider.py"), retryAfter)
	command.Stderr = os.Stderr
	input, err := command.StdinPipe()
	check(t, err)
	output, err := command.StdoutPipe()
	check(t, err)
	check(t, command.Start())
	t.Cleanup(func() {
		input.Close()
		command.Wait()
	})
	url, err := bufio.NewReader(output).ReadString('\n')
	check(t, err)
	return strings.TrimSpace(url)
}

type completion struct {
	status int
	tokens uint64 // 0 for a stream or a refusal
}

func complete(ctx context.Context, client *http.Client, url string, stream bool) (completion, error) {
	body := fmt.Sprintf(`{"max_completion_tokens": 200, "stream": %t}`, stream)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		return completion{}, err
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := client.Do(request)
	if err != nil {
		return completion{}, err
	}
	defer response.Body.Close()

	var answer struct {
		Usage map[string]uint64
	}
	if response.StatusCode == http.StatusOK && !stream {
		err = json.NewDecoder(response.Body).Decode(&answer)
	}
	return completion{status: response.StatusCode, tokens: answer.Usage["total_tokens"]}, err
}
