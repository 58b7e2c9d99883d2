package ratelimit_test

import (
	"crypto/rand"
	"errors"
	"io"
	"log"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/internal/testcluster"
	"distributed-rate-limiter/ratelimit/ratelimittest"
)

const longTimeout = testcluster.Timeout

// burst is the most checks that a test sends to a node together. However slow a node is, it admits
// this many, but it may shed more; see tests/sdk/README.md.
const burst = 128

// cluster is shared by the tests that leave its nodes running.
var cluster *testcluster.Cluster

func TestMain(m *testing.M) {
	os.Setenv("RATELIMIT_BIN_DIR", testcluster.BinDir())
	os.Unsetenv("RATELIMIT_ENDPOINTS")
	os.Unsetenv("RATELIMIT_TOKEN")
	var err error
	if cluster, err = testcluster.Start(); err != nil {
		log.Fatal(err)
	}
	defer cluster.Stop()
	m.Run()
}

func startCluster(t *testing.T, args ...string) *testcluster.Cluster {
	t.Helper()
	c, err := testcluster.Start(args...)
	check(t, err)
	t.Cleanup(c.Stop)
	return c
}

// startNode starts a node of the test's own, with the given policy file.
func startNode(t *testing.T, policies string) *ratelimittest.Node {
	t.Helper()
	path := filepath.Join(t.TempDir(), "limits.toml")
	check(t, os.WriteFile(path, []byte(policies), 0o600))
	return ratelimittest.New(t, ratelimittest.Config{Policies: path})
}

func newClient(t *testing.T, endpoints []string, options ...ratelimit.Option) *ratelimit.Client {
	t.Helper()
	client, err := ratelimit.New(endpoints, append([]ratelimit.Option{ratelimit.WithTimeout(longTimeout)}, options...)...)
	check(t, err)
	t.Cleanup(client.Close)
	return client
}

func newAdmin(t *testing.T, endpoints []string) *ratelimit.Client {
	return newClient(t, endpoints, ratelimit.WithToken(cluster.AdminToken))
}

func newKey() string { return rand.Text() }

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s = %v, want %v", what, got, want)
	}
}

func wantError(t *testing.T, err, kind error, text string) *ratelimit.Error {
	t.Helper()
	e, ok := errors.AsType[*ratelimit.Error](err)
	if !ok || !errors.Is(err, kind) || !strings.Contains(err.Error(), text) {
		t.Fatalf("got error %v, want %q that mentions %q", err, kind, text)
	}
	return e
}

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(longTimeout); !condition(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

func used(t *testing.T, policy, key string) uint64 {
	t.Helper()
	usage, err := newClient(t, cluster.Endpoints).Usage(t.Context(), policy, key)
	check(t, err)
	return usage.Limits[0].Used
}

// newRefusedClient returns a client of endpoints on which nothing listens.
func newRefusedClient(t *testing.T, fallback ratelimit.Fallback) *ratelimit.Client {
	endpoints := []string{"http://127.0.0.1:1", "http://127.0.0.1:2"}
	return newClient(t, endpoints,
		ratelimit.WithTimeout(10*time.Millisecond), ratelimit.OnUnavailable(fallback), ratelimit.WithDenialCacheSize(1))
}

// listen serves raw connections and returns the endpoint.
func listen(t *testing.T, serve func(net.Conn)) []string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			go func() {
				defer conn.Close()
				serve(conn)
			}()
		}
	}()
	return []string{"http://" + listener.Addr().String()}
}

// A relay forwards TCP to a real node, records the requests, and can lose responses.
type relay struct {
	endpoints []string
	dropNext  atomic.Bool // close the connection in place of the next response
	holdNext  atomic.Bool // never deliver the next response

	connections atomic.Int64

	mu   sync.Mutex
	sent strings.Builder
}

func newRelay(t *testing.T) *relay {
	r := &relay{}
	r.endpoints = listen(t, func(conn net.Conn) {
		r.connections.Add(1)
		node, err := net.Dial("tcp", strings.TrimPrefix(cluster.Endpoints[0], "http://"))
		if err != nil {
			return
		}
		defer node.Close()
		go func() {
			for buffer := make([]byte, 1<<16); ; {
				n, err := node.Read(buffer)
				if err != nil || r.dropNext.Swap(false) {
					conn.Close()
					return
				}
				if r.holdNext.Swap(false) {
					return
				}
				conn.Write(buffer[:n])
			}
		}()
		io.Copy(io.MultiWriter(r, node), conn)
	})
	return r
}

func (r *relay) Write(data []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.sent.Write(data)
}

func (r *relay) count(text string) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return strings.Count(r.sent.String(), text)
}
