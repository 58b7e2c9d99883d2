package ratelimit

import (
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const (
	defaultPause = time.Second
	maxPause     = 366 * 24 * time.Hour // no node grants more
)

var decimalSeconds = regexp.MustCompile(`^\d+(\.\d+)?$`)

// RetryAfter converts the value of a Retry-After header (RFC 9110, section 10.2.3) to a duration
// for [Client.Pause]:
//
//	limiter.Pause(ctx, policy, key, ratelimit.RetryAfter(response.Header.Get("Retry-After")))
//
// The value is a date, or seconds, which may have a fraction. A date in the past gives 0, and a
// value that is empty or unreadable gives 1 s. The result is at most 366 days.
func RetryAfter(value string) time.Duration {
	value = strings.TrimSpace(value)
	if decimalSeconds.MatchString(value) {
		seconds, _ := strconv.ParseFloat(value, 64) // infinite if out of range
		return time.Duration(min(seconds, maxPause.Seconds()) * float64(time.Second))
	}
	date, err := http.ParseTime(value)
	if err != nil {
		// Some providers send the date as in an email, with an offset in place of "GMT".
		date, err = time.Parse(time.RFC1123Z, value)
	}
	if err != nil {
		return defaultPause
	}
	return max(0, min(time.Until(date), maxPause))
}
