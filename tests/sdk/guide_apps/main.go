// Calls the functions of the guides for guides.py, and stands in for the reader's own code.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"reflect"
	"strconv"
	"strings"
	"time"

	"distributed-rate-limiter/ratelimit"
)

var (
	// guides.py appends the functions to this file, and registers them here.
	functions = map[string]any{}

	errRefused = errors.New("the work was refused")
	failures   = map[string]error{"failing": errors.New("the work failed"), "refused": errRefused}
)

type modelOptions struct {
	MaxTokens  int
	MaxRetries int
}

type modelAnswer struct {
	Text         string
	PromptTokens uint64
	Tokens       uint64
}

func callModel(_ context.Context, prompt string, options modelOptions) (modelAnswer, error) {
	if options != (modelOptions{MaxTokens: 1000}) {
		return modelAnswer{}, fmt.Errorf("the options %+v do not bound the cost", options)
	}
	if strings.Contains(prompt, "unmetered") {
		return modelAnswer{Text: "Hi"}, nil
	}
	return modelAnswer{Text: "Hi", PromptTokens: 10, Tokens: 100}, failures[prompt]
}

func exportPage(customer string) bool {
	time.Sleep(10 * time.Millisecond)
	return customer != "endless"
}

func passwordMatches(_, password string) bool { return password == "right" }

func runRenderer(scene string, _ int) (uint64, error) { return 45, failures[scene] }

func sendFile(file string) (uint64, error) {
	if err := failures[file]; err != nil {
		return 1_000_000, err
	}
	megabytes, err := strconv.ParseUint(file, 10, 64)
	return megabytes * 1_000_000, err
}

func main() {
	patient := ratelimit.WithTimeout(time.Minute)
	impatient := ratelimit.WithTimeout(100 * time.Millisecond)
	clients := map[string]*ratelimit.Client{
		"ordinary": connect("NODE_URL", patient),
		"admin":    connect("NODE_URL", patient, ratelimit.WithToken(os.Getenv("ADMIN_TOKEN"))),
		"offline":  connect("OFFLINE_URL", impatient, ratelimit.OnUnavailable(ratelimit.Allow)),
	}
	input := json.NewDecoder(os.Stdin)
	for {
		var request struct {
			Name   string
			Client string
			Args   []json.RawMessage
		}
		err := input.Decode(&request)
		if err == io.EOF {
			return
		}
		must(err)
		function := reflect.ValueOf(functions[request.Name])
		result := call(function, clients[request.Client], request.Args)
		must(json.NewEncoder(os.Stdout).Encode(result))
	}
}

func connect(variable string, options ...ratelimit.Option) *ratelimit.Client {
	client, err := ratelimit.New([]string{os.Getenv(variable)}, options...)
	must(err)
	return client
}

func call(function reflect.Value, client *ratelimit.Client, arguments []json.RawMessage) any {
	inputs := []reflect.Value{reflect.ValueOf(context.Background()), reflect.ValueOf(client)}
	for _, argument := range arguments {
		input := reflect.New(function.Type().In(len(inputs)))
		must(json.Unmarshal(argument, input.Interface()))
		inputs = append(inputs, input.Elem())
	}
	var results []any
	for _, output := range function.Call(inputs) {
		if err, failed := output.Interface().(error); failed {
			return map[string]string{"error": describe(err)}
		}
		if output.Interface() != nil {
			results = append(results, output.Interface())
		}
	}
	if len(results) == 1 {
		return results[0]
	}
	return results
}

func describe(err error) string {
	var detailed *ratelimit.Error
	switch {
	case errors.As(err, &detailed):
		return detailed.Code
	case errors.Is(err, ratelimit.ErrUnavailable):
		return "unavailable"
	default:
		return err.Error()
	}
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}
