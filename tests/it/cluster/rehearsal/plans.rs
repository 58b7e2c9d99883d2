//! The limits that the customers are promised. They repeat `config/limits.toml`, so that the judge
//! does not depend on how the product reads that file.

use std::ops::Range;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    Window {
        permits: u64,
        seconds: u64,
    },
    Bucket {
        per_second: u64,
        burst: u64,
    },
    /// A quota that is not renewed during the run.
    Quota(u64),
    Concurrent(u64),
}

impl Limit {
    pub(super) const fn permits(self) -> u64 {
        match self {
            Self::Window { permits, .. } | Self::Quota(permits) | Self::Concurrent(permits) => {
                permits
            }
            Self::Bucket { burst, .. } => burst,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Plan {
    /// The policy's own limits, with which every key starts.
    Free,
    /// The same types of limit and the same windows, with more permits.
    Pro,
}

impl Plan {
    pub(super) fn limits(self, policy: &str) -> Vec<Limit> {
        let window = |permits, seconds| Limit::Window { permits, seconds };
        let bucket = |per_second, burst| Limit::Bucket { per_second, burst };
        match (policy, self) {
            ("api" | "per-api-key", Self::Free) => vec![window(100, 60)],
            ("api", Self::Pro) => vec![window(250, 60)],
            ("login", Self::Free) => vec![window(5, 60), window(20, 3600)],
            ("upload-bytes", Self::Free) => vec![window(1_000_000_000, 86_400)],
            ("llm", Self::Free) => vec![
                bucket(1000, 60_000),
                Limit::Quota(2_000_000),
                Limit::Concurrent(4),
            ],
            ("llm", Self::Pro) => vec![
                bucket(10_000, 600_000),
                Limit::Quota(50_000_000),
                Limit::Concurrent(32),
            ],
            _ => unreachable!("{policy} has no plan {self:?}"),
        }
    }

    /// The options with which `ratelimitctl override set` puts a key on this plan.
    pub(super) fn options(self, policy: &str) -> &'static str {
        match (policy, self) {
            ("api", Self::Free) => "--clear limit",
            ("api", Self::Pro) => "--limit 250/min",
            (_, Self::Free) => "--clear tier",
            (_, Self::Pro) => "--tier pro",
        }
    }
}

/// A command that changes the plan of a key.
#[derive(Debug, Clone)]
pub(super) struct PlanChange {
    pub(super) key: &'static str,
    pub(super) plan: Plan,
    pub(super) during_ns: Range<u64>,
    /// A command that has failed may have taken effect nevertheless.
    pub(super) error: Option<String>,
}
