//! Renders the response headers that describe rate limits.
//!
//! The HTTP API, the Envoy service and the tower layer all use this renderer. The IETF headers
//! follow `draft-ietf-httpapi-ratelimit-headers-12`. `RateLimit` repeats its `a` and `w` as `r` and
//! `t`, which clients of earlier drafts read. A client ignores the parameters that it does not know.

use std::cmp::Reverse;
use std::fmt::{self, Display, Write as _};

use super::HeaderStyle;

/// The largest integer allowed in a structured field (RFC 9651).
const MAX_INTEGER: u64 = 999_999_999_999_999;

/// Initial capacity of a header value, which is enough for most policies.
const VALUE_CAPACITY: usize = 64;

/// One limit that applies to a request: an item of `RateLimit-Policy` and, if its usage is known,
/// of `RateLimit`.
#[derive(Debug, Clone, Copy)]
pub struct Quota<N> {
    /// Must not need escaping. Policy names are ASCII without quotes or backslashes.
    pub name: N,
    pub permits: u64,
    /// Rendered only if it is a positive whole number of seconds.
    pub window_ms: u64,
    /// Whether the permits are requests in progress, and not requests in a window.
    pub is_concurrency: bool,
    /// `None` if another limit of the policy decided.
    pub usage: Option<QuotaUsage>,
}

/// How much of a quota a key has left.
#[derive(Debug, Clone, Copy)]
pub struct QuotaUsage {
    pub remaining: u64,
    /// The time until the whole quota is available again, for `X-RateLimit-Reset`.
    pub reset_after_ms: u64,
    /// The time until more of the quota is available, for the `w` of `RateLimit`.
    pub replenish_after_ms: u64,
    /// Set if the request was denied.
    pub retry_after_ms: Option<u64>,
    /// Whether a block or a pause has denied it.
    pub is_blocked: bool,
}

impl<N> Quota<N> {
    fn is_blocked(&self) -> bool {
        self.usage.is_some_and(|usage| usage.is_blocked)
    }

    /// Sorts the quota that constrains the client most first: a block, then the denial with the
    /// longest wait, or else the one with the fewest permits remaining.
    fn slack(&self) -> impl Ord {
        let usage = self
            .usage
            .map(|usage| (Reverse(usage.retry_after_ms), usage.remaining));
        (!self.is_blocked(), usage.is_none(), usage, self.permits)
    }
}

/// Calls `emit` with the lowercase name and the value of each header of `style`.
///
/// The IETF headers list all `quotas`, but only the tightest of those whose names are equal or
/// differ only in case. The `X-RateLimit` headers describe the tightest of all.
///
/// If any quota is blocked, the usage of the others is left out, because the client cannot spend
/// their permits.
pub fn render_quotas<N: Display>(
    quotas: &[Quota<N>],
    style: HeaderStyle,
    mut emit: impl FnMut(&'static str, String),
) {
    if style.has_ietf()
        && let Ok((policies, usages)) = ietf_values(quotas)
    {
        for (name, value) in [("ratelimit-policy", policies), ("ratelimit", usages)] {
            if !value.is_empty() {
                emit(name, value);
            }
        }
    }

    if style.has_x_ratelimit()
        && let Some(tightest) = quotas.iter().min_by_key(|quota| quota.slack())
    {
        emit("x-ratelimit-limit", tightest.permits.to_string());
        if let Some(usage) = tightest.usage {
            let reset = ceil_seconds(usage.reset_after_ms);
            emit("x-ratelimit-remaining", usage.remaining.to_string());
            emit("x-ratelimit-reset", reset.to_string());
        }
    }
}

/// Formats the lists of `"name";q=100;w=60` and of `"name";r=50;t=30;a=50;w=30`.
fn ietf_values<N: Display>(quotas: &[Quota<N>]) -> Result<(String, String), fmt::Error> {
    let mut policies = String::with_capacity(VALUE_CAPACITY);
    let mut usages = String::with_capacity(VALUE_CAPACITY);
    let separator = |list: &str| if list.is_empty() { "" } else { ", " };
    let has_block = quotas.iter().any(Quota::is_blocked);
    // A lone quota has nothing to be compared with, and so needs no allocation.
    let compared = if quotas.len() > 1 { quotas } else { &[] };
    let names: Vec<_> = compared.iter().map(|it| it.name.to_string()).collect();
    for (index, quota) in quotas.iter().enumerate() {
        let name = &quota.name;
        // Of the quotas that share a name, list only the tightest. A tie goes to the first.
        let is_superseded = compared.iter().enumerate().any(|(other_index, other)| {
            names[other_index].eq_ignore_ascii_case(&names[index])
                && (other.slack(), other_index) < (quota.slack(), index)
        });
        if is_superseded {
            continue;
        }
        let permits = quota.permits.min(MAX_INTEGER);
        policies.push_str(separator(&policies));
        write!(policies, "\"{name}\";q={permits}")?;
        if quota.is_concurrency {
            policies.push_str(";qu=\"concurrent-requests\"");
        } else if quota.window_ms > 0 && quota.window_ms.is_multiple_of(1000) {
            write!(policies, ";w={}", quota.window_ms / 1000)?;
        }
        if let Some(usage) = quota.usage.filter(|usage| usage.is_blocked || !has_block) {
            let remaining = usage.remaining.min(MAX_INTEGER);
            // The draft says that `Retry-After` should not be earlier than `w`.
            let seconds = ceil_seconds(usage.retry_after_ms.unwrap_or(usage.replenish_after_ms));
            usages.push_str(separator(&usages));
            write!(usages, "\"{name}\";r={remaining};t={seconds}")?;
            write!(usages, ";a={remaining};w={seconds}")?;
        }
    }
    Ok((policies, usages))
}

/// Converts milliseconds to seconds, rounding up so that a client that waits this long is not
/// early.
#[inline]
pub const fn ceil_seconds(ms: u64) -> u64 {
    ms.div_ceil(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(name: &str, remaining: u64, retry_after_ms: Option<u64>) -> Quota<&str> {
        Quota {
            name,
            permits: 5,
            window_ms: 60_000,
            is_concurrency: false,
            usage: Some(QuotaUsage {
                remaining,
                reset_after_ms: 59_001,
                replenish_after_ms: 5001,
                retry_after_ms,
                is_blocked: false,
            }),
        }
    }

    fn render(style: HeaderStyle, quotas: &[Quota<&str>]) -> Vec<String> {
        let mut lines = Vec::new();
        render_quotas(quotas, style, |name, value| {
            lines.push(format!("{name}: {value}"));
        });
        lines
    }

    #[test]
    fn window_is_omitted_unless_it_is_whole_seconds() {
        for (window_ms, expected) in [
            (60_000, "ratelimit-policy: \"login\";q=5;w=60"),
            (500, "ratelimit-policy: \"login\";q=5"),
            (1500, "ratelimit-policy: \"login\";q=5"),
            (0, "ratelimit-policy: \"login\";q=5"),
        ] {
            let quota = Quota {
                window_ms,
                usage: None,
                ..quota("login", 0, None)
            };
            assert_eq!(render(HeaderStyle::Ietf, &[quota]), [expected]);
        }
    }

    #[test]
    fn concurrency_has_a_quota_unit_instead_of_a_window() {
        let quota = Quota {
            window_ms: 0,
            is_concurrency: true,
            ..quota("jobs", 0, Some(1000))
        };
        assert_eq!(
            render(HeaderStyle::Ietf, &[quota]),
            [
                "ratelimit-policy: \"jobs\";q=5;qu=\"concurrent-requests\"",
                "ratelimit: \"jobs\";r=0;t=1;a=0;w=1",
            ]
        );
    }

    #[test]
    fn denial_reports_the_retry_time_rounded_up() {
        let denied = [quota("login", 0, Some(8001))];
        assert_eq!(
            render(HeaderStyle::Both, &denied),
            [
                "ratelimit-policy: \"login\";q=5;w=60",
                "ratelimit: \"login\";r=0;t=9;a=0;w=9",
                "x-ratelimit-limit: 5",
                "x-ratelimit-remaining: 0",
                "x-ratelimit-reset: 60",
            ]
        );
        assert!(render(HeaderStyle::None, &denied).is_empty());
        assert!(render(HeaderStyle::Both, &[]).is_empty());
    }

    #[test]
    fn a_block_hides_the_permits_of_other_quotas() {
        let mut blocked = quota("user", 0, Some(2000));
        blocked.permits = 0;
        blocked.window_ms = 0;
        blocked.usage.as_mut().unwrap().is_blocked = true;
        let quotas = [
            quota("address", 4, None),
            quota("team", 2, Some(7000)),
            quota("user", 3, Some(9000)),
            blocked,
        ];
        assert_eq!(
            render(HeaderStyle::Both, &quotas),
            [
                "ratelimit-policy: \"address\";q=5;w=60, \"team\";q=5;w=60, \"user\";q=0",
                "ratelimit: \"user\";r=0;t=2;a=0;w=2",
                "x-ratelimit-limit: 0",
                "x-ratelimit-remaining: 0",
                "x-ratelimit-reset: 60",
            ]
        );
    }

    #[test]
    fn each_name_is_listed_once_with_its_tightest_quota() {
        let quotas = [
            quota("user", 4, None),
            quota("user", 1, None),
            quota("User", 1, None),
            quota("TEAM", 0, Some(1000)),
            quota("team", 2, Some(7000)),
        ];
        assert_eq!(
            render(HeaderStyle::Both, &quotas),
            [
                "ratelimit-policy: \"user\";q=5;w=60, \"team\";q=5;w=60",
                "ratelimit: \"user\";r=1;t=6;a=1;w=6, \"team\";r=2;t=7;a=2;w=7",
                "x-ratelimit-limit: 5",
                "x-ratelimit-remaining: 2",
                "x-ratelimit-reset: 60",
            ]
        );
    }
}
