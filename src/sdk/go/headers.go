package ratelimit

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
)

// maxHeaderInteger is the largest integer of a structured field (RFC 9651).
const maxHeaderInteger = 999_999_999_999_999

// A HeaderStyle says which rate limit headers a response gets, like a node's setting headers. A denial
// has Retry-After in every style.
type HeaderStyle int

const (
	// HeadersIETF is RateLimit and RateLimit-Policy. It is the default.
	HeadersIETF HeaderStyle = iota

	// HeadersXRateLimit is X-RateLimit-Limit, X-RateLimit-Remaining and
	// X-RateLimit-Reset. They describe the request's tightest limit, and the reset is
	// in seconds from now.
	HeadersXRateLimit

	// HeadersBoth is both sets of headers.
	HeadersBoth

	// HeadersNone is neither set.
	HeadersNone
)

// Set is like [AtomicDecision.SetHeaders], for the headers of this style.
func (s HeaderStyle) Set(header http.Header, result AtomicDecision) {
	if s == HeadersIETF || s == HeadersBoth {
		setIETFHeaders(header, result.quotas())
	}
	if s == HeadersXRateLimit || s == HeadersBoth {
		setXRateLimitHeaders(header, result.quotas())
	}
	if !result.Allowed {
		header.Set("Retry-After", ceilSeconds(result.RetryAfter))
	}
}

// quota is one item of RateLimit-Policy and, if it decided, of RateLimit.
type quota struct {
	namedLimit
	decision *Decision // nil if the quota has no item in RateLimit
}

// compare orders the quota that constrains most first: the denial with the longest wait, or else
// the one with the fewest permits remaining.
func (q quota) compare(other quota) int {
	a, b := q.decision, other.decision
	order := 0
	switch {
	case a != nil && b != nil:
		order = cmp.Or(cmp.Compare(b.RetryAfter, a.RetryAfter), cmp.Compare(a.Remaining, b.Remaining))
	case a != nil:
		order = -1
	case b != nil:
		order = 1
	}
	return cmp.Or(order, cmp.Compare(q.Limit, other.Limit))
}

// quotas lists the limits of the decision's key. A blocked key has one, without permits.
func (d Decision) quotas() []quota {
	if d.Source == SourceBlocked && !d.Allowed {
		return []quota{{namedLimit{Name: d.Policy}, &d}}
	}
	if !d.hasLimit() {
		return nil
	}
	limits := d.limits
	if len(limits) == 0 {
		limits = []namedLimit{{d.Policy, d.Limit, milliseconds(d.Window.Milliseconds())}}
	}
	quotas := make([]quota, len(limits))
	for i, limit := range limits {
		quotas[i].namedLimit = limit
		if limit.Limit == d.Limit && limit.Window.duration() == d.Window {
			quotas[i].decision = &d
		}
	}
	return quotas
}

// quotas lists the limits involved, but only the tightest of those that share a name in any case.
func (r AtomicDecision) quotas() []quota {
	// A blocked caller cannot use the permits of its other policies, so they are not shown.
	showsOnlyBlocks := slices.ContainsFunc(r.Decisions, Decision.isBlocked)
	var quotas []quota
	for _, d := range r.Decisions {
		for _, q := range d.quotas() {
			if showsOnlyBlocks && !d.isBlocked() {
				q.decision = nil
			}
			sharesName := func(other quota) bool { return strings.EqualFold(other.Name, q.Name) }
			if i := slices.IndexFunc(quotas, sharesName); i >= 0 {
				if quotas[i].compare(q) <= 0 {
					continue
				}
				quotas = slices.Delete(quotas, i, i+1)
			}
			quotas = append(quotas, q)
		}
	}
	return quotas
}

// SetHeaders sets the response headers that describe the decision: RateLimit-Policy, RateLimit and,
// after a denial, Retry-After. They follow draft-ietf-httpapi-ratelimit-headers-12, and are the
// same as a node would send.
//
// The headers leave out unlimited keys and degraded decisions. If a key is blocked or paused,
// RateLimit lists only the policies under which it is blocked, and shows no remaining permits.
func (r AtomicDecision) SetHeaders(header http.Header) { HeadersIETF.Set(header, r) }

func setIETFHeaders(header http.Header, quotas []quota) {
	var policies, usages []string
	for _, q := range quotas {
		policy := fmt.Sprintf("%q;q=%d", q.Name, min(q.Limit, maxHeaderInteger))
		if q.Window == 0 && q.Limit > 0 {
			policy += `;qu="concurrent-requests"`
		} else if q.Window > 0 && q.Window%1000 == 0 {
			policy += fmt.Sprintf(";w=%d", q.Window/1000)
		}
		policies = append(policies, policy)
		if d := q.decision; d != nil {
			wait := d.ReplenishAfter
			if !d.Allowed {
				wait = d.RetryAfter
			}
			remaining := min(d.Remaining, maxHeaderInteger)
			if d.isBlocked() {
				remaining = 0
			}
			// Clients of drafts before the twelfth read r and t.
			const format = "%q;r=%d;t=%s;a=%[2]d;w=%[3]s"
			usages = append(usages, fmt.Sprintf(format, q.Name, remaining, ceilSeconds(wait)))
		}
	}
	if policies != nil {
		header.Set("RateLimit-Policy", strings.Join(policies, ", "))
	}
	if usages != nil {
		header.Set("RateLimit", strings.Join(usages, ", "))
	}
}

func setXRateLimitHeaders(header http.Header, quotas []quota) {
	if len(quotas) == 0 {
		return
	}
	if d := slices.MinFunc(quotas, quota.compare).decision; d != nil {
		header.Set("X-RateLimit-Limit", strconv.FormatUint(d.Limit, 10))
		header.Set("X-RateLimit-Remaining", strconv.FormatUint(d.Remaining, 10))
		header.Set("X-RateLimit-Reset", ceilSeconds(d.ResetAfter))
	}
}

func ceilSeconds(d time.Duration) string {
	return strconv.FormatInt(ceilUnits(d, time.Second), 10)
}
