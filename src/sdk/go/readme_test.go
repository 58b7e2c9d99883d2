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
	"distributed-rate-limiter/ratelimit/ratelimittest"
)

// The examples of this module's README and of the repository's are installed as the former says,
// and run against the policies of tools/dev.
func TestReadmes(t *testing.T) {
	t.Parallel()
	policies := testcluster.RepoPath("config/limits.toml")
	node := ratelimittest.New(t, ratelimittest.Config{Policies: policies})

	_, frontPage, _ := strings.Cut(codeBlocks(t, testcluster.RepoPath("README.md"), "go"), "\n") // without its import
	examples := codeBlocks(t, "README.md", "go")
	examples += "func Example_frontPage() {\nctx := context.Background()\n" + frontPage + "// Output:\n}\n"
	arguments := fmt.Sprintf("%#v, ratelimit.WithTimeout(time.Minute)", node.Endpoints)
	examples = regexp.MustCompile(`\[\]string\{("http://127.0.0.1:748[0-2]",? ?)+\}`).ReplaceAllString(examples, arguments)

	directory := t.TempDir()
	for name, content := range map[string]string{
		"main_test.go": readFile(t, "testdata/readme_test.go") + examples,
		"limits.toml":  readFile(t, policies),
		"go.sum":       readFile(t, "grpclimit/go.sum"), // saves asking the checksum database
	} {
		check(t, os.WriteFile(filepath.Join(directory, name), []byte(content), 0o600))
	}

	script := "go mod init app\n" + codeBlocks(t, "README.md", "sh") + "go test -vet=off -timeout=2m"
	command := exec.Command("sh", "-euc", script)
	command.Dir = directory
	command.Env = append(command.Environ(),
		"CLONE="+testcluster.RepoPath("."), "RATELIMIT_ENDPOINTS="+node.Endpoints[0], "RATELIMIT_TOKEN="+node.AdminToken)
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
}

// codeBlocks joins the blocks of one language in a Markdown file.
func codeBlocks(t *testing.T, path, language string) string {
	code := ""
	for _, block := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(readFile(t, path), -1) {
		code += block[1]
	}
	return code
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	check(t, err)
	return string(content)
}
