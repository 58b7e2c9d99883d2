//go:build go1.25

package ratelimit_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"distributed-rate-limiter/ratelimit/internal/testcluster"
)

// The examples of this module's README and of the repository's are installed as the former says,
// and run against the cluster of tools/dev.
func TestReadmes(t *testing.T) {
	t.Parallel()
	dev := startCluster(t, "--dev")

	commands := ""
	examples := readFile(t, "testdata/readme.go")
	tests := readFile(t, "testdata/readme_test.go")
	for _, block := range codeBlocks(t, testcluster.RepoPath("src/docs/sdks/go.md")) {
		switch {
		case block.language == "sh":
			commands += block.code
		case block.language == "go" && strings.HasPrefix(block.code, "func Test"):
			tests += block.code
		case block.language == "go":
			examples += block.code
		default:
			t.Fatalf("nothing runs this block of README.md:\n%s", block.code)
		}
	}
	for _, block := range codeBlocks(t, testcluster.RepoPath("README.md")) {
		if block.language == "go" {
			_, statements, _ := strings.Cut(block.code, "\n") // without its import
			examples += "func frontPage(ctx context.Context) {\n" + statements + "}\n"
		}
	}
	arguments := fmt.Sprintf("%#v, ratelimit.WithTimeout(time.Minute)", dev.Endpoints)
	examples = regexp.MustCompile(`\[\]string\{("http://127.0.0.1:748[0-2]",? ?)+\}`).ReplaceAllString(examples, arguments)

	directory := t.TempDir()
	for name, content := range map[string]string{
		"main.go":      examples,
		"main_test.go": tests,
		"limits.toml":  readFile(t, testcluster.RepoPath("config/limits.toml")),
		"go.sum":       readFile(t, "grpclimit/go.sum"), // saves asking the checksum database
	} {
		check(t, os.WriteFile(filepath.Join(directory, name), []byte(content), 0o600))
	}

	script := "go mod init app\n" + commands +
		"go test -vet=off -timeout=2m -coverprofile=coverage\n" +
		"go tool cover -func=coverage"
	command := exec.Command("sh", "-euc", script)
	command.Dir = directory
	command.Env = append(command.Environ(),
		"CLONE="+testcluster.RepoPath("."),
		"RATELIMIT_ENDPOINTS="+strings.Join(dev.Endpoints, ","),
		"ADMIN_TOKEN="+dev.AdminToken)
	output, err := command.CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
	for _, uncalled := range regexp.MustCompile(`(\w+)\s+0\.0%`).FindAllSubmatch(output, -1) {
		t.Errorf("make testdata/readme_test.go call %s", uncalled[1])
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
