// Package ratelimittest runs a real rate limiter node for your application's tests. The node uses
// your own policy file, so a test also notices a misspelt policy. The package needs the ratelimitd
// binary; [Config] says where it looks for it.
//
// [New] starts a node for one test, and [Node.Client] returns a client for that node:
//
//	func TestFirstLoginIsAllowed(t *testing.T) {
//		node := ratelimittest.New(t, ratelimittest.Config{Policies: "limits.toml"})
//		decision, err := node.Client(t).Check(context.Background(), "login", "alice")
//		if err != nil || !decision.Allowed {
//			t.Fatalf("got %+v and error %v, want an allowed decision", decision, err)
//		}
//	}
//
// To share one node among several tests, call [Start] in TestMain, and [Node.Reset] at the start of
// each test.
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

// Config says which policies a [Node] has, and where its binary is.
type Config struct {
	// Policies is the path of a policy file. If it is empty, the node has the
	// default policies of "ratelimitd dev", and allows inline limits.
	Policies string

	// Binary is the path of ratelimitd. If it is empty, the binary is taken from the
	// directory in the environment variable RATELIMIT_BIN_DIR or, if that is not
	// set, from the PATH.
	Binary string
}

// A Node is a running "ratelimitd dev" process, which listens on free ports of 127.0.0.1. It stops
// when you call [Node.Close], or at the latest when the test process exits.
type Node struct {
	// Endpoints has the node's URL, in the form that ratelimit.New takes.
	Endpoints []string

	// AdminToken is the token for admin calls. Pass it to ratelimit.WithToken.
	// Checks need no token.
	AdminToken string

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

// Start starts a node, and waits until it is ready. Use it in TestMain to share a node among tests,
// and call [Node.Close] when they have run.
//
// Start returns an error if it cannot find the binary, or if the node is not ready within a minute.
// If the node rejects the policy file, the error says why.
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

// Client returns a client for the node, and closes it when the test ends. The client's timeout is
// one minute, so that a busy machine does not make the test fail. You can change it with
// [ratelimit.WithTimeout].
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

// Reset discards all of the node's counts, overrides and reservations. It also clears the denial
// cache of every client in this process. The node keeps its URL and its admin token.
//
// Tests that reset a shared node must not run in parallel.
func (n *Node) Reset(t testing.TB) {
	t.Helper()
	_, _ = io.WriteString(n.stdin, "reset\n") // if the node has exited, the next step says why
	if _, err := n.awaitReadiness(); err != nil {
		t.Fatal(err)
	}
	resets.Count.Add(1)
}

// Close stops the node, and waits for it to exit. You may call it more than once.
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
