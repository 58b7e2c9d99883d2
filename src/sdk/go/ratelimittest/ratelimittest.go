// Package ratelimittest runs a real node with an application's own policies, for its tests.
package ratelimittest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/internal/resets"
)

// timeout bounds whatever is expected to succeed, and is generous because test machines are busy.
const timeout = time.Minute

// Config says which node to run.
type Config struct {
	// Policies is the path of a policy file. Without one, the node has the default policies of
	// `ratelimitd dev`, and allows inline limits.
	Policies string
	// Binary is the path of ratelimitd. The default is the one in $RATELIMIT_BIN_DIR or, if that is
	// not set, in $PATH.
	Binary string
}

// A Node is a running `ratelimitd dev`, on free ports. It stops at the latest when this process
// exits. Tests that reset a shared node must not run in parallel.
type Node struct {
	Endpoints  []string // for [ratelimit.New]
	AdminToken string   // for [ratelimit.WithToken]; checks need no token

	process *exec.Cmd
	stdin   io.WriteCloser
	stdout  *json.Decoder
	stderr  bytes.Buffer
}

// readiness is what the node prints after starting, and after each reset.
type readiness struct {
	Endpoints  []string `json:"endpoints"`
	AdminToken string   `json:"admin_token"`
}

// New starts a node that stops when the test ends. It fails the test if the node does not start.
func New(t testing.TB, config Config) *Node {
	t.Helper()
	node, err := Start(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(node.Close)
	return node
}

// Start starts a node and waits until it is ready. Use it in TestMain, to share a node between tests.
// If the node rejects the policies, the error says why.
func Start(config Config) (*Node, error) {
	arguments := []string{"dev", "--listen", "127.0.0.1:0", "--json"}
	if config.Policies != "" {
		arguments = append(arguments, "--policies", config.Policies)
	}
	node := &Node{process: exec.Command(config.binary(), arguments...)}
	node.process.Stderr = &node.stderr
	stdin, err := node.process.StdinPipe()
	if err != nil {
		return nil, err
	}
	stdout, err := node.process.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := node.process.Start(); err != nil {
		return nil, fmt.Errorf("ratelimittest: %w; put ratelimitd in PATH, or set RATELIMIT_BIN_DIR", err)
	}
	node.stdin = stdin
	node.stdout = json.NewDecoder(stdout)

	ready, err := node.awaitReadiness()
	if err != nil {
		return nil, err
	}
	node.Endpoints = ready.Endpoints
	node.AdminToken = ready.AdminToken
	return node, nil
}

func (c Config) binary() string {
	if c.Binary != "" {
		return c.Binary
	}
	if directory := os.Getenv("RATELIMIT_BIN_DIR"); directory != "" {
		// filepath.Join would drop a directory of ".", and PATH would then be searched.
		return directory + string(filepath.Separator) + "ratelimitd"
	}
	return "ratelimitd"
}

// Client returns a client of the node, which is closed when the test ends. Its timeout is a minute,
// unless the options set another.
func (n *Node) Client(t testing.TB, options ...ratelimit.Option) *ratelimit.Client {
	t.Helper()
	defaults := []ratelimit.Option{ratelimit.WithTimeout(timeout)}
	client, err := ratelimit.New(n.Endpoints, append(defaults, options...)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	return client
}

// Reset discards all counts, overrides and reservations, and the cached denials of every client in
// this process. The endpoints and the token stay the same.
func (n *Node) Reset(t testing.TB) {
	t.Helper()
	_, _ = io.WriteString(n.stdin, "reset\n") // if the node has exited, the next step says why
	if _, err := n.awaitReadiness(); err != nil {
		t.Fatal(err)
	}
	resets.Count.Add(1)
}

// Close stops the node and waits for it to exit. It may be called repeatedly.
func (n *Node) Close() {
	watchdog := n.killAfterTimeout()
	defer watchdog.Stop()
	_ = n.stdin.Close()
	_ = n.process.Wait()
}

func (n *Node) awaitReadiness() (readiness, error) {
	watchdog := n.killAfterTimeout()
	defer watchdog.Stop()
	var ready readiness
	if err := n.stdout.Decode(&ready); err != nil {
		n.Close()
		return ready, fmt.Errorf("ratelimittest: ratelimitd did not become ready (%v):\n%s", n.process.ProcessState, &n.stderr)
	}
	return ready, nil
}

func (n *Node) killAfterTimeout() *time.Timer {
	return time.AfterFunc(timeout, func() { _ = n.process.Process.Kill() })
}
