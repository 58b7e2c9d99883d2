package ratelimit

import (
	"log"
	"strings"
	"testing"
)

// The conformance table covers the durations.
func TestUnreadableDurationIsLoggedOnce(t *testing.T) {
	var output strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&output)

	for _, value := range []string{"", "6m0s", "soon", "soon", "a\nwhile"} {
		RetryAfter(value)
	}
	lines := strings.Split(strings.TrimSpace(output.String()), "\n")
	if len(lines) != 2 || !strings.HasSuffix(lines[0], "value=soon") || !strings.HasSuffix(lines[1], `value="a\nwhile"`) {
		t.Errorf("got the log %q", lines)
	}
}
