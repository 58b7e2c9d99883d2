package ratelimit_test

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"distributed-rate-limiter/ratelimit/internal/testcluster"
)

// The manual's first page is followed step by step, against a node of tools/dev.
func TestFirstPage(t *testing.T) {
	t.Parallel()
	dev := startCluster(t, "--dev")
	page := readFirstPage(t)
	directory := t.TempDir()
	build := func(program string) {
		program = connectTo(dev, program)
		check(t, os.WriteFile(filepath.Join(directory, "main.go"), []byte(program), 0o600))
		runScript(t, directory, "go build -buildvcs=false")
	}

	runScript(t, directory, page.install)
	build(page.checker)
	wantShown(t, runScript(t, directory, "./app"), page.decisions)

	unused, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	address := unused.Addr().String()
	check(t, unused.Close())
	build(strings.Replace(page.server, "127.0.0.1:8080", address, 1))
	server := exec.Command(filepath.Join(directory, "app"))
	check(t, server.Start())
	defer server.Wait()
	defer server.Process.Kill()
	eventually(t, "the server listens", func() bool {
		conn, err := net.Dial("tcp", address)
		return err == nil && conn.Close() == nil
	})
	statuses := runScript(t, directory, strings.Replace(page.call, "127.0.0.1:8080", address, 1))
	wantShown(t, statuses, page.statuses)
}

// All other examples of the manual, the README and the package comments are functions, which run in
// one module.
func TestExamples(t *testing.T) {
	t.Parallel()
	dev := startCluster(t, "--dev", "--policies", testcluster.RepoPath("config/limits.toml"))
	page := readFirstPage(t)

	readme := codeBlocks(t, "README.md")
	equal(t, "the README installs as the manual does", strings.HasSuffix(page.install, readme[0].code), true)
	blocks := slices.Concat(
		page.others,
		readme[1:],
		packageExamples(t),
		codeBlocks(t, testcluster.RepoPath("src/docs/sdks/go-frameworks.md")))
	sharedPages := []string{
		"guides/browsers.md",
		"guides/testing.md",
		"sdks/clients.md",
		"sdks/middleware.md",
	}
	for _, shared := range sharedPages {
		for _, block := range codeBlocks(t, testcluster.RepoPath("src/docs/"+shared)) {
			if block.language == "go" || strings.HasPrefix(block.code, "go get") {
				blocks = append(blocks, block)
			}
		}
	}

	commands := page.install
	examples := readFile(t, "testdata/examples.go")
	tests := readFile(t, "testdata/examples_test.go")
	for _, block := range blocks {
		switch {
		case block.language == "sh":
			commands += block.code
		case block.language == "go" && strings.HasPrefix(block.code, "func Test"):
			tests += block.code
		case block.language == "go":
			examples += block.code
		default:
			t.Fatalf("nothing runs this block:\n%s", block.code)
		}
	}

	examples = connectTo(dev, examples)
	checksums := readFile(t, "grpclimit/go.sum") + readFile(t, "testdata/go.sum")

	directory := t.TempDir()
	for name, content := range map[string]string{
		"main.go":      examples,
		"main_test.go": tests,
		"limits.toml":  readFile(t, testcluster.RepoPath("config/limits.toml")),
		"go.sum":       checksums, // saves asking the checksum database
	} {
		check(t, os.WriteFile(filepath.Join(directory, name), []byte(content), 0o600))
	}
	check(t, os.Symlink(dev.Certs, filepath.Join(directory, "certs")))

	script := commands +
		"go test -vet=off -coverprofile=coverage\n" +
		"go tool cover -func=coverage"
	output := runScript(t, directory, script,
		"RATELIMIT_ENDPOINTS="+strings.Join(dev.Endpoints, ","),
		"ADMIN_TOKEN="+dev.AdminToken)
	for _, uncalled := range regexp.MustCompile(`(\w+)\s+0\.0%`).FindAllStringSubmatch(output, -1) {
		t.Errorf("make testdata/examples_test.go call %s", uncalled[1])
	}
}

// connectTo makes the clients in code use the given cluster instead of that of tools/dev.
func connectTo(cluster *testcluster.Cluster, code string) string {
	arguments := fmt.Sprintf("%#v, ratelimit.WithTimeout(%d)", cluster.Endpoints, longTimeout)
	return strings.ReplaceAll(code, `[]string{"http://127.0.0.1:7480"}`, arguments)
}

// A firstPage holds the blocks of the manual's first page on Go.
type firstPage struct {
	install   string
	checker   string
	decisions string
	server    string
	call      string
	statuses  string
	others    []codeBlock
}

func readFirstPage(t *testing.T) firstPage {
	blocks := codeBlocks(t, testcluster.RepoPath("src/docs/sdks/go.md"))
	return firstPage{
		install:   blocks[0].code + blocks[1].code,
		checker:   blocks[2].code,
		decisions: blocks[3].code,
		server:    blocks[4].code,
		call:      blocks[5].code,
		statuses:  blocks[6].code,
		others:    blocks[7:],
	}
}

// runScript returns the output of a shell script, which runs with additional variables.
func runScript(t *testing.T, directory, script string, variables ...string) string {
	t.Helper()
	script = strings.ReplaceAll(script, "/path/to/clone", testcluster.RepoPath("."))
	command := exec.Command("sh", "-euc", script)
	command.Dir = directory
	command.Env = append(command.Environ(), variables...)
	output, err := command.CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
	return string(output)
}

// wantShown compares output with what a page shows, where a line of dots stands for any lines.
func wantShown(t *testing.T, output, shown string) {
	t.Helper()
	start, end, _ := strings.Cut(shown, "...\n")
	if !strings.HasPrefix(output, start) || !strings.HasSuffix(output, end) {
		t.Errorf("got:\n%swant:\n%s", output, shown)
	}
}

type codeBlock struct {
	language string
	code     string
}

// codeBlocks returns all fenced blocks of a Markdown file.
func codeBlocks(t *testing.T, path string) []codeBlock {
	fenced := regexp.MustCompile("(?s)(?:```|~~~)(.*?)\n(.*?)(?:```|~~~)")
	var blocks []codeBlock
	for _, match := range fenced.FindAllStringSubmatch(readFile(t, path), -1) {
		blocks = append(blocks, codeBlock{language: match[1], code: match[2]})
	}
	return blocks
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	check(t, err)
	return string(content)
}
