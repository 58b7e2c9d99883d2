package ratelimit

import (
	"fmt"
	"log/slog"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	defaultPause = time.Second
	maxPause     = 366 * 24 * time.Hour // no node grants more
)

var (
	decimalSeconds = regexp.MustCompile(`^\d+(\.\d+)?$`)
	// The first unit that matches is taken, so "min" and "ms" precede "m".
	durationTerm  = regexp.MustCompile(`(\d+(?:\.\d+)?) *(d|h|min|ms|m|s|us|µs|ns) *`)
	wholeDuration = regexp.MustCompile(`^(` + durationTerm.String() + `)+$`)
	durationUnits = map[string]time.Duration{
		"d":   24 * time.Hour,
		"h":   time.Hour,
		"min": time.Minute,
		"m":   time.Minute,
		"s":   time.Second,
		"ms":  time.Millisecond,
		"us":  time.Microsecond,
		"µs":  time.Microsecond,
		"ns":  time.Nanosecond,
	}

	lastUnreadable atomic.Value // a string
)

// RetryAfter converts the value of a Retry-After header (RFC 9110, section 10.2.3) to a duration
// that you can pass to [Client.Pause].
//
// The value can be a number of seconds such as "20" or "1.5", an HTTP date, or a duration such as
// "6m0s". The result is at most 366 days, and is 0 for a date in the past.
//
// If the value is empty or unreadable, the result is one second. An unreadable value is also logged
// to [slog.Default] as a warning.
func RetryAfter(value string) time.Duration {
	value = strings.TrimSpace(value)
	if value == "" {
		return defaultPause
	}
	if decimalSeconds.MatchString(value) {
		return sumOfTerms(value + "s")
	}
	if wholeDuration.MatchString(value) {
		return sumOfTerms(value)
	}
	date, err := http.ParseTime(value)
	if err != nil {
		// Some providers send the date as in an email, with an offset in place of "GMT".
		date, err = time.Parse(time.RFC1123Z, value)
	}
	if err != nil {
		logUnreadable(value)
		return defaultPause
	}
	return max(0, min(time.Until(date), maxPause))
}

// sumOfTerms differs from [time.ParseDuration] in that it knows days, and caps what would overflow.
func sumOfTerms(duration string) time.Duration {
	var nanoseconds float64
	for _, term := range durationTerm.FindAllStringSubmatch(duration, -1) {
		number, _ := strconv.ParseFloat(term[1], 64) // infinite if out of range
		nanoseconds += number * float64(durationUnits[term[2]])
	}
	return time.Duration(min(nanoseconds, float64(maxPause)))
}

// logUnreadable logs only once if a provider keeps sending the same value.
func logUnreadable(value string) {
	value = fmt.Sprintf("%.64s", value)
	if lastUnreadable.Swap(value) == value {
		return
	}
	const advice = "pass seconds, an HTTP date, or a duration such as 6m0s"
	slog.Warn("rate limiter cannot read the duration, and pauses for 1 s; "+advice, "value", value)
}
