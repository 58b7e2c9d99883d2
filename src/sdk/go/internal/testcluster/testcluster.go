// Package testcluster runs real nodes for tests, using tests/sdk/cluster.py.
package testcluster

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"time"
)

// Timeout is for whatever is expected to succeed, even on a busy machine.
const Timeout = time.Minute

// A Cluster is a set of running nodes.
type Cluster struct {
	Endpoints   []string `json:"endpoints"`
	PIDs        []int    `json:"pids"`
	Certs       string   `json:"certs"`
	AdminToken  string   `json:"admin_token"`
	ClientToken string   `json:"client_token"`
	Control     string   `json:"control"`

	script *exec.Cmd
	stdin  io.Closer
}

// RepoPath returns the absolute form of a path that is relative to the repository's root.
func RepoPath(path string) string {
	_, file, _, _ := runtime.Caller(0)
	return filepath.Join(filepath.Dir(file), "../../../../..", path)
}

// BinDir returns the directory of the nodes' binaries.
func BinDir() string { return cmp.Or(os.Getenv("RATELIMIT_BIN_DIR"), RepoPath("target/debug")) }

// Start passes args to cluster.py and waits until the cluster is ready. The nodes stop at the
// latest when this process exits.
func Start(args ...string) (*Cluster, error) {
	script := exec.Command("python3", append([]string{RepoPath("tests/sdk/cluster.py")}, args...)...)
	script.Stderr = os.Stderr
	stdin, err := script.StdinPipe()
	if err != nil {
		return nil, err
	}
	stdout, err := script.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := script.Start(); err != nil {
		return nil, err
	}
	cluster := &Cluster{script: script, stdin: stdin}
	if err := json.NewDecoder(stdout).Decode(cluster); err != nil {
		cluster.Stop()
		return nil, fmt.Errorf("cluster.py did not start a cluster: %w", err)
	}
	return cluster, nil
}

// Stop kills the nodes and waits for them to exit.
func (c *Cluster) Stop() {
	_ = c.stdin.Close()
	_ = c.script.Wait()
}
