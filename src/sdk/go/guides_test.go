package ratelimit_test

import (
	"testing"

	"distributed-rate-limiter/ratelimit/internal/testcluster"
)

func TestTabsDoWhatTheGuidesSay(t *testing.T) {
	t.Parallel()
	const script = `
		python3 "$DRIVER" write go "$DIRECTORY"
		go build -buildvcs=false -o "$DIRECTORY/app" "$DIRECTORY/main.go"
		python3 "$DRIVER" run "$DIRECTORY/app"`
	driver := testcluster.RepoPath("tests/sdk/guides.py")
	runScript(t, ".", script, "DRIVER="+driver, "DIRECTORY="+t.TempDir())
}
