//! Renders the response headers that describe a rate limit.
//!
//! The HTTP API, the Envoy service and the tower layer all use this renderer. The IETF headers
//! follow `draft-ietf-httpapi-ratelimit-headers-10`.

use std::fmt::{self, Display, Write as _};

use super::HeaderStyle;

/// The largest integer allowed in a structured field (RFC 9651).
const MAX_INTEGER: u64 = 999_999_999_999_999;

/// Initial capacity of a header value, which is enough for most policies.
const VALUE_CAPACITY: usize = 64;

/// One limit of a policy: an item of `RateLimit-Policy`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Quota<N> {
    /// Must not need escaping. Policy names are ASCII without quotes or backslashes.
    pub(crate) name: N,
    pub(crate) permits: u64,
    /// Rendered only if it is known and a whole number of seconds.
    pub(crate) window_ms: Option<u64>,
}

/// How much of a quota a key has left.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QuotaUsage {
    pub(crate) remaining: u64,
    pub(crate) reset_after_ms: u64,
    /// Set if the request was denied.
    pub(crate) retry_after_ms: Option<u64>,
}

/// The rate limit headers of one response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RateLimitHeaders<N> {
    /// The limit that decided the request.
    pub(crate) quota: Quota<N>,
    /// `None` for a degraded decision, which was made without the key's counts.
    pub(crate) usage: Option<QuotaUsage>,
}

impl<N: Display + Copy> RateLimitHeaders<N> {
    /// Calls `emit` with the lowercase name and the value of each header of `style`.
    pub(crate) fn render(&self, style: HeaderStyle, emit: impl FnMut(&'static str, String)) {
        self.render_with_quotas(style, [self.quota], emit);
    }

    /// Like [`Self::render`], but lists `quotas` in `RateLimit-Policy`, or omits that header if
    /// there are none.
    pub(crate) fn render_with_quotas(
        &self,
        style: HeaderStyle,
        quotas: impl IntoIterator<Item = Quota<N>>,
        mut emit: impl FnMut(&'static str, String),
    ) {
        if style.has_ietf() {
            if let Ok(policy) = policy_value(quotas)
                && !policy.is_empty()
            {
                emit("ratelimit-policy", policy);
            }
            if let Some(Ok(usage)) = self.usage.map(|usage| usage_value(self.quota.name, usage)) {
                emit("ratelimit", usage);
            }
        }
        if style.has_x_ratelimit() {
            emit("x-ratelimit-limit", self.quota.permits.to_string());
            if let Some(usage) = self.usage {
                let reset = ceil_seconds(usage.reset_after_ms);
                emit("x-ratelimit-remaining", usage.remaining.to_string());
                emit("x-ratelimit-reset", reset.to_string());
            }
        }
    }
}

/// Formats `"name";q=100;w=60` for each quota.
fn policy_value<N: Display>(
    quotas: impl IntoIterator<Item = Quota<N>>,
) -> Result<String, fmt::Error> {
    let mut value = String::with_capacity(VALUE_CAPACITY);
    for quota in quotas {
        if !value.is_empty() {
            value.push_str(", ");
        }
        let permits = quota.permits.min(MAX_INTEGER);
        write!(value, "\"{}\";q={permits}", quota.name)?;
        if let Some(window_ms) = quota.window_ms.filter(|ms| ms.is_multiple_of(1000)) {
            write!(value, ";w={}", window_ms / 1000)?;
        }
    }
    Ok(value)
}

/// Formats `"name";r=50;t=30`.
fn usage_value(name: impl Display, usage: QuotaUsage) -> Result<String, fmt::Error> {
    let remaining = usage.remaining.min(MAX_INTEGER);
    // The draft says that `Retry-After` should not be earlier than `t`.
    let seconds = ceil_seconds(usage.retry_after_ms.unwrap_or(usage.reset_after_ms));
    let mut value = String::with_capacity(VALUE_CAPACITY);
    write!(value, "\"{name}\";r={remaining};t={seconds}")?;
    Ok(value)
}

/// Converts milliseconds to seconds, rounding up so that a client that waits this long is not
/// early.
pub(crate) const fn ceil_seconds(ms: u64) -> u64 {
    ms.div_ceil(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(
        style: HeaderStyle,
        window_ms: Option<u64>,
        usage: Option<QuotaUsage>,
    ) -> Vec<String> {
        let quota = Quota {
            name: "login",
            permits: 5,
            window_ms,
        };
        let mut lines = Vec::new();
        RateLimitHeaders { quota, usage }
            .render(style, |name, value| lines.push(format!("{name}: {value}")));
        lines
    }

    #[test]
    fn window_is_omitted_unless_it_is_whole_seconds() {
        for (window_ms, expected) in [
            (Some(60_000), "ratelimit-policy: \"login\";q=5;w=60"),
            (Some(500), "ratelimit-policy: \"login\";q=5"),
            (Some(1500), "ratelimit-policy: \"login\";q=5"),
            (None, "ratelimit-policy: \"login\";q=5"),
        ] {
            assert_eq!(render(HeaderStyle::Ietf, window_ms, None), [expected]);
        }
    }

    #[test]
    fn denial_reports_the_retry_time_rounded_up() {
        let usage = QuotaUsage {
            remaining: 0,
            reset_after_ms: 59_001,
            retry_after_ms: Some(8001),
        };
        assert_eq!(
            render(HeaderStyle::Both, Some(60_000), Some(usage)),
            [
                "ratelimit-policy: \"login\";q=5;w=60",
                "ratelimit: \"login\";r=0;t=9",
                "x-ratelimit-limit: 5",
                "x-ratelimit-remaining: 0",
                "x-ratelimit-reset: 60",
            ]
        );
        assert!(render(HeaderStyle::None, Some(60_000), Some(usage)).is_empty());
    }
}
