//! The headers that the layer adds to a response.

use std::time::Duration;

use http::header::{CACHE_CONTROL, HeaderValue, RETRY_AFTER};
use http::{HeaderMap, Response};
use ratelimit_core::decision::Decision;
use ratelimit_core::types::{HeaderStyle, Quota, QuotaUsage, Source, ceil_seconds, render_quotas};

/// The shortest `Retry-After`, which is also used when no retry time is known.
pub(super) const MIN_RETRY_AFTER: Duration = Duration::from_secs(1);

/// Marks the response to a blocked request, so that outer layers omit their remaining counts too.
#[derive(Debug, Clone, Copy)]
pub(super) struct BlockedRequest;

/// Returns the retry time to show for a denial, and `None` for a grant.
pub(super) fn retry_after(decision: &Decision) -> Option<Duration> {
    (!decision.allowed).then(|| decision.retry_after.max(MIN_RETRY_AFTER))
}

/// Adds the headers of the decisions that have a quota, to those that inner layers have added.
pub(super) fn add_quota_headers<'a, B>(
    response: &mut Response<B>,
    style: HeaderStyle,
    policies: impl IntoIterator<Item = &'a str>,
    decisions: &[Decision],
) {
    let is_blocked = response.extensions().get::<BlockedRequest>().is_some();
    let headers = response.headers_mut();
    let quotas: Vec<_> = policies
        .into_iter()
        .zip(decisions)
        .filter(|(_, decision)| has_quota(decision))
        .map(|(name, decision)| Quota {
            name,
            permits: decision.limit,
            window_ms: ceil_millis(decision.window),
            is_concurrency: decision.window.is_zero() && decision.limit > 0,
            usage: (decision.is_blocked() || !is_blocked).then(|| QuotaUsage {
                remaining: decision.remaining,
                reset_after_ms: ceil_millis(decision.reset_after),
                replenish_after_ms: ceil_millis(decision.replenish_after),
                retry_after_ms: retry_after(decision).map(ceil_millis),
                is_blocked: decision.is_blocked(),
            }),
        })
        .collect();
    let mut single_limit = HeaderMap::new();
    render_quotas(&quotas, style, |name, value| {
        let Ok(value) = HeaderValue::try_from(value) else {
            return;
        };
        // The IETF's headers are lists.
        if name.starts_with("x-") {
            single_limit.insert(name, value);
        } else {
            headers.append(name, value);
        }
    });

    // The `X-RateLimit` headers describe the limit that has denied, or has the fewest permits left.
    let is_denied = decisions.iter().any(|decision| !decision.allowed);
    if is_denied || remaining(&single_limit) < remaining(headers) {
        headers.extend(single_limit);
    }
}

/// Without the header, there is no limit.
fn remaining(headers: &HeaderMap) -> u64 {
    let value = headers.get("x-ratelimit-remaining");
    let number = value.and_then(|value| value.to_str().ok()?.parse().ok());
    number.unwrap_or(u64::MAX)
}

const fn has_quota(decision: &Decision) -> bool {
    match decision.source {
        Source::Degraded | Source::Unlimited => false,
        Source::Blocked => !decision.allowed,
        _ => true,
    }
}

pub(super) fn add_retry_after(headers: &mut HeaderMap, retry_after: Duration) {
    let seconds = ceil_seconds(ceil_millis(retry_after));
    headers.entry(RETRY_AFTER).or_insert_with(|| seconds.into());
}

/// Keeps a cache from serving one caller's rejection to the next.
pub(super) fn forbid_caching(headers: &mut HeaderMap) {
    // CDNs prefer their own headers, such as `CDN-Cache-Control` (RFC 9213), to `Cache-Control`.
    const ENDINGS: [&str; 3] = ["cache-control", "surrogate-control", "expires"];
    let is_for_caches = |name: &str| ENDINGS.iter().any(|ending| name.ends_with(ending));
    let names = headers.keys().filter(|name| is_for_caches(name.as_str()));
    let names: Vec<_> = names.cloned().collect();
    for name in names {
        headers.remove(name);
    }
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
}

pub(super) fn ceil_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_headers_of_a_denial_give_the_same_retry_time_rounded_up() {
        for (retry_after_ms, expected) in [(0, "1"), (1000, "1"), (1001, "2"), (13_500, "14")] {
            let mut decision = Decision::deny(100, Duration::from_millis(retry_after_ms));
            decision.reset_after = Duration::from_secs(60);
            let mut response = Response::new(());
            add_quota_headers(&mut response, HeaderStyle::Ietf, ["api"], &[decision]);
            add_retry_after(response.headers_mut(), retry_after(&decision).unwrap());
            let headers = response.headers();
            let usage = format!("\"api\";r=0;t={expected};a=0;w={expected}");
            assert_eq!(headers["ratelimit"], usage);
            assert_eq!(headers["retry-after"], expected);
        }
    }
}
