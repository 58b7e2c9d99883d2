//! A node's recent checks: their numbers, their latencies and their busiest keys.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{FailingCaller, FailureCounts};
use crate::encoding::extensible::extensible;
use crate::policy::DenialCause;

/// A node's recent traffic. Summed over all nodes, every check counts exactly once: at the node
/// that its caller sent it to. Reservations count as checks; peeks and invalid checks do not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NodeActivity {
    /// The latest samples of the last 15 minutes, oldest first, about 5 seconds each.
    pub samples: Vec<ActivitySample>,
}
extensible!(NodeActivity);

/// A node's traffic during one period.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ActivitySample {
    /// The time from the end of the period until the response was built.
    pub age_ms: u64,
    /// The length of the period.
    pub span_ms: u64,
    /// The checks of all policies.
    pub checks: CheckCounts,
    /// A histogram of request latencies, in ascending order and without empty buckets.
    pub latencies: Vec<LatencyBucket>,
    /// The policies with failed checks and then the others, each with the busiest first: up to 256
    /// policies in the node's latest sample, and up to 64 in earlier ones.
    pub policies: Vec<PolicyActivity>,
    /// The requests and connections that were refused for their credentials.
    pub refused: u64,
    /// The HTTP/2 requests that were reset as malformed, before their sender was known.
    pub unreadable: u64,
    /// The callers whose checks have failed by their own fault, with the most checks first.
    pub failing_callers: Vec<FailingCaller>,
    /// The Envoy domains with rules that have had requests, with the most unmatched ones first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub envoy_domains: Vec<DomainActivity>,
}
extensible!(ActivitySample);

/// The requests for one Envoy domain during one period.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct DomainActivity {
    /// The first 64 characters of the domain.
    pub domain: String,
    /// The requests in which a descriptor has matched a rule, or had a limit of its own.
    pub matched: u64,
    /// The others, which have passed without a limit.
    pub unmatched: u64,
}
extensible!(DomainActivity);

impl DomainActivity {
    /// The most entries in a list.
    pub const MAX: usize = 16;

    /// Returns one entry per domain, in the order of [`ActivitySample::envoy_domains`].
    pub fn merge<'a>(entries: impl IntoIterator<Item = &'a Self>) -> Vec<Self> {
        let mut sums = BTreeMap::<&str, Self>::new();
        for entry in entries {
            sums.entry(&entry.domain)
                .and_modify(|sum| {
                    sum.matched = sum.matched.saturating_add(entry.matched);
                    sum.unmatched = sum.unmatched.saturating_add(entry.unmatched);
                })
                .or_insert_with(|| entry.clone());
        }
        let mut sums: Vec<_> = sums.into_values().collect();
        sums.sort_by_key(|it| Reverse(it.unmatched));
        sums.truncate(Self::MAX);
        sums
    }
}

/// What a node's callers have got in about the last [`Self::SPAN`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RecentChecks {
    /// Up to 64 policies, in the order of [`ActivitySample::policies`].
    pub policies: Vec<PolicyActivity>,
    /// See [`ActivitySample::refused`].
    pub refused: u64,
    /// See [`ActivitySample::unreadable`].
    pub unreadable: u64,
    /// See [`ActivitySample::failing_callers`].
    pub failing_callers: Vec<FailingCaller>,
    /// See [`ActivitySample::envoy_domains`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub envoy_domains: Vec<DomainActivity>,
}
extensible!(RecentChecks);

impl RecentChecks {
    /// The period that is covered.
    pub const SPAN: Duration = Duration::from_secs(30);
}

/// One bucket of a histogram of latencies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyBucket {
    /// The inclusive upper bound.
    pub up_to_us: u64,
    /// The number of requests that took at most this long, and fit no lower bucket.
    pub requests: u64,
}

/// The checks of one policy during one period.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct PolicyActivity {
    /// The policy's name, `(inline)` or `(unknown)`.
    pub policy: String,
    /// Its checks.
    pub checks: CheckCounts,
    /// The reasons for its failed checks.
    pub failures: FailureCounts,
}
extensible!(PolicyActivity);

impl PolicyActivity {
    /// Returns one entry per policy, in the order of [`ActivitySample::policies`].
    pub fn merge<'a>(entries: impl IntoIterator<Item = &'a Self>) -> Vec<Self> {
        let mut sums: BTreeMap<&str, Self> = BTreeMap::new();
        for entry in entries {
            sums.entry(&entry.policy)
                .and_modify(|sum| {
                    sum.checks += entry.checks;
                    sum.failures += &entry.failures;
                })
                .or_insert_with(|| entry.clone());
        }
        let mut sums: Vec<_> = sums.into_values().collect();
        Self::sort(&mut sums);
        sums
    }

    /// Puts `policies` into the order of [`ActivitySample::policies`].
    pub fn sort(policies: &mut [Self]) {
        policies.sort_by_key(|it| Reverse((it.checks.failed > 0, it.checks.total())));
    }
}

/// Numbers of checks by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct CheckCounts {
    /// Allowed by the key's counts, or by shadow mode. It includes `shadow_denied`.
    pub allowed: u64,
    /// Denied by the key's counts, or because the key is blocked.
    pub denied: u64,
    /// Allowed by the policy's `on_failure`, because the key's counts were unavailable.
    pub degraded: u64,
    /// Answered with an error that has a [`FailureReason`](super::FailureReason).
    pub failed: u64,
    /// The would-be denials: allowed only because a limit or the policy is not enforced.
    pub shadow_denied: u64,
    /// Granted from this node's memory, under a tolerance. If another node has forwarded such a
    /// check, that one counts it as `allowed`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub from_memory: u64,
}
extensible!(CheckCounts);

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl CheckCounts {
    /// The number of checks with any outcome.
    pub const fn total(self) -> u64 {
        let decided = self.allowed.saturating_add(self.denied);
        decided
            .saturating_add(self.degraded)
            .saturating_add(self.failed)
    }
}

impl AddAssign for CheckCounts {
    fn add_assign(&mut self, other: Self) {
        self.allowed = self.allowed.saturating_add(other.allowed);
        self.denied = self.denied.saturating_add(other.denied);
        self.degraded = self.degraded.saturating_add(other.degraded);
        self.failed = self.failed.saturating_add(other.failed);
        self.shadow_denied = self.shadow_denied.saturating_add(other.shadow_denied);
        self.from_memory = self.from_memory.saturating_add(other.from_memory);
    }
}

/// The most active keys among the checks that a node decided.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct HotKeys {
    /// The period of `requested`: 60 to 90 seconds, unless the node started more recently.
    pub span_ms: u64,
    /// The keys with the most checks, in descending order, estimated from one check in 128.
    pub requested: Vec<HotKey>,
    /// The period of the other two lists: 15 minutes, unless the node started more recently. The
    /// minute in which it begins counts in full.
    pub denied_span_ms: u64,
    /// The keys with the most denials, in descending order. The policies share the list as in
    /// [`HotKeys::merge`].
    pub denied: Vec<DeniedKey>,
    /// Likewise, the keys with the most would-be denials.
    pub shadow_denied: Vec<DeniedKey>,
    /// For how long the shadow limits have counted every request. Of earlier requests, they may
    /// know only what they have inherited. `None` if no limit is on trial.
    pub trial_complete_for_ms: Option<u64>,
}
extensible!(HotKeys);

impl HotKeys {
    /// The most keys in each list of a node's report.
    pub const MAX_KEYS: usize = 64;

    /// The [`Self::denied_span_ms`] of a node that has run for long enough.
    pub const MAX_DENIED_SPAN_MS: u64 = 15 * 60_000;

    /// Sums the reports of several nodes, and keeps at most `limit` keys in each list.
    ///
    /// The lists of denied keys are filled round-robin by policy, so that one with many denied keys
    /// cannot displace the most denied key of another.
    pub fn merge<'a>(reports: impl IntoIterator<Item = &'a Self>, limit: usize) -> Self {
        let reports: Vec<_> = reports.into_iter().collect();
        let mut requested = sum_by_key(reports.iter().flat_map(|report| &report.requested));
        requested.truncate(limit);

        let denied = sum_denials(reports.iter().flat_map(|report| &report.denied));
        let shadow_denied = sum_denials(reports.iter().flat_map(|report| &report.shadow_denied));
        let spans = reports.iter().map(|report| report.span_ms);
        let denied_spans = reports.iter().map(|report| report.denied_span_ms);
        let trials = reports
            .iter()
            .filter_map(|report| report.trial_complete_for_ms);
        Self {
            span_ms: spans.max().unwrap_or(0),
            requested,
            denied_span_ms: denied_spans.max().unwrap_or(0),
            denied: share_by_policy(&denied, limit),
            shadow_denied: share_by_policy(&shadow_denied, limit),
            trial_complete_for_ms: trials.min(),
        }
    }

    /// Keeps only the keys of the policies for which `keep` returns `true`.
    pub fn retain_policies(&mut self, keep: impl Fn(&str) -> bool) {
        self.requested.retain(|hot| keep(&hot.policy));
        self.denied.retain(|hot| keep(&hot.policy));
        self.shadow_denied.retain(|hot| keep(&hot.policy));
    }
}

/// Returns one entry per policy and key, in descending order of denials. A key that several nodes
/// have denied gets the cause from the one that has denied it most.
fn sum_denials<'a>(keys: impl Iterator<Item = &'a DeniedKey>) -> Vec<DeniedKey> {
    let mut keys: Vec<_> = keys.collect();
    keys.sort_by_key(|hot| Reverse(hot.count));

    let mut sums: BTreeMap<_, DeniedKey> = BTreeMap::new();
    for hot in keys {
        sums.entry((&hot.policy, &hot.key))
            .and_modify(|sum| {
                sum.count = sum.count.saturating_add(hot.count);
                sum.estimated |= hot.estimated;
            })
            .or_insert_with(|| hot.clone());
    }
    let mut sums: Vec<_> = sums.into_values().collect();
    sums.sort_by_key(|hot| Reverse(hot.count));
    sums
}

/// Chooses up to `limit` of `keys`, which are in descending order: the first key of each policy,
/// then the second of each, and so on. The result is in the same order as `keys`.
fn share_by_policy(keys: &[DeniedKey], limit: usize) -> Vec<DeniedKey> {
    let mut ranks = BTreeMap::new();
    let mut turns: Vec<(usize, usize)> = Vec::new();
    for (index, hot) in keys.iter().enumerate() {
        let rank = ranks.entry(&hot.policy).or_insert(0);
        *rank += 1;
        turns.push((*rank, index));
    }

    turns.sort_unstable();
    turns.truncate(limit);
    turns.sort_unstable_by_key(|&(_, index)| index);
    turns.iter().map(|&(_, n)| keys[n].clone()).collect()
}

/// Returns one entry per policy and key, in descending order of checks.
fn sum_by_key<'a>(keys: impl Iterator<Item = &'a HotKey>) -> Vec<HotKey> {
    let mut sums: BTreeMap<_, HotKey> = BTreeMap::new();
    for hot in keys {
        sums.entry((&hot.policy, &hot.key))
            .and_modify(|sum| {
                sum.checks = sum.checks.saturating_add(hot.checks);
                sum.denied = sum.denied.saturating_add(hot.denied);
            })
            .or_insert_with(|| hot.clone());
    }
    let mut sums: Vec<_> = sums.into_values().collect();
    sums.sort_by_key(|hot| Reverse(hot.checks));
    sums
}

/// One entry of [`HotKeys::requested`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct HotKey {
    /// The policy's name.
    pub policy: String,
    /// The key.
    pub key: String,
    /// The number of checks in the period.
    pub checks: u64,
    /// How many of the checks were denied. Would-be denials are not included.
    pub denied: u64,
}
extensible!(HotKey);

/// One entry of [`HotKeys::denied`] or [`HotKeys::shadow_denied`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct DeniedKey {
    /// The policy's name.
    pub policy: String,
    /// The key.
    pub key: String,
    /// The number of denials in the period.
    pub count: u64,
    /// The most frequent cause of these denials.
    pub cause: DenialCause,
    /// Whether `count` may be too low, because of a flood of denied keys.
    pub estimated: bool,
}
extensible!(DeniedKey);
