package ratelimittest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"time"
)

// A process runs "ratelimitd dev" until its standard input is closed.
type process struct {
	command *exec.Cmd
	stdin   io.Closer
}

// readiness is what the process prints when its node is ready.
type readiness struct {
	Endpoints  []string `json:"endpoints"`
	AdminToken string   `json:"admin_token"`
}

func startProcess(config Config) (*Node, error) {
	arguments := []string{"dev", "--for-tests", "--listen", "127.0.0.1:0", "--json"}
	if config.Policies != "" {
		arguments = append(arguments, "--policies", config.Policies)
	}
	var stderr bytes.Buffer
	command := exec.Command(config.binary(), arguments...)
	command.Stderr = &stderr
	stdin, err := command.StdinPipe()
	if err != nil {
		return nil, err
	}
	stdout, err := command.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := command.Start(); err != nil {
		return nil, fmt.Errorf("ratelimittest: %w; %s; or else put ratelimitd on the PATH, or set "+
			"RATELIMIT_BIN_DIR", err, advice)
	}

	started := &process{command: command, stdin: stdin}
	watchdog := started.killAfterTimeout()
	defer watchdog.Stop()
	var ready readiness
	if err := json.NewDecoder(stdout).Decode(&ready); err != nil {
		started.stop()
		return nil, fmt.Errorf("ratelimittest: ratelimitd did not become ready (%v):\n%s",
			command.ProcessState, &stderr)
	}
	return &Node{Endpoints: ready.Endpoints, AdminToken: ready.AdminToken, process: started}, nil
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

func (p *process) stop() {
	watchdog := p.killAfterTimeout()
	defer watchdog.Stop()
	_ = p.stdin.Close()
	_ = p.command.Wait()
}

func (p *process) killAfterTimeout() *time.Timer {
	return time.AfterFunc(timeout, func() { _ = p.command.Process.Kill() })
}
