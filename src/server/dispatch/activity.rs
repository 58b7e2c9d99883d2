//! Counts checks by policy and outcome, as their callers see them, and measures their latency.
//!
//! A check is counted when its result is final, and only by the node that its caller is connected
//! to. So it counts once in the cluster, however often nodes forward or retry it, and a grant that
//! is replaced because it did not become durable counts as failed or degraded. The engine counts
//! decisions where they are made instead.

use std::collections::BTreeMap;
use std::mem;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam::utils::CachePadded;
use ratelimit_core::policy::MAX_POLICY_NAME_BYTES;
use ratelimit_core::protocol::admin::{
    ActivitySample, CheckCounts, DomainActivity, FailingCaller, FailureCounts, FailureReason,
    LatencyBucket, PolicyActivity, UNKNOWN_POLICIES_LABEL,
};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyRef, ResponseBody, WireDecision, WireSource,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Mutex;
use ratelimit_core::telemetry::{Histogram, HistogramSnapshot};
use ratelimit_engine::{CheckResult, INLINE_POLICIES_LABEL, Resolver};
use smallvec::SmallVec;

use super::failing_callers::FailingCallers;
use crate::auth::{Caller, refusals};

/// Once a stripe has this many policies, the checks of others count as those of unknown policies.
/// That rarely affects a busy policy, because its first check comes early in each sample.
const MAX_POLICIES_PER_STRIPE: usize = 16_384;

/// The inclusive upper bounds of the latency buckets, from 10 µs to 100 s: 10, 11, …, 20, 22, …,
/// 50, 55, …, 100, 110 and so on.
///
/// A percentile is shown as the bound of its bucket, so each is at most 10 % above the one before.
/// The histograms of the metrics are much coarser, because there each bucket is a time series.
static LATENCY_BOUNDS_US: [u32; LATENCY_BUCKETS] = {
    let mut bounds = [10_u32; LATENCY_BUCKETS];
    let mut bucket = 1;
    while bucket < LATENCY_BUCKETS {
        let previous = bounds[bucket - 1];
        let scale = 10_u32.pow(previous.ilog10() - 1);
        let step = match previous / scale {
            ..20 => 1,
            20..50 => 2,
            50.. => 5,
        };
        bounds[bucket] = previous + step * scale;
        bucket += 1;
    }
    bounds
};

/// The first bucket, and 35 for each power of ten.
const LATENCY_BUCKETS: usize = 1 + 7 * 35;

type PolicyName = SmallVec<u8, 32>;

const STRIPES: usize = 16;

static NEXT_STRIPE: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD_STRIPE: usize = NEXT_STRIPE.fetch_add(1, Ordering::Relaxed) % STRIPES;
}

/// The frontend that a request has arrived at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Frontend {
    Quic,
    Http,
    Envoy,
    Resp,
}

const FRONTEND_COUNT: usize = Frontend::Resp as usize + 1;

/// How a check ended for its caller. See [`CheckCounts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallerOutcome {
    Allowed,
    /// Allowed, but a would-be denial.
    ShadowDenied,
    Denied,
    Degraded,
    Failed(FailureReason),
    /// The request is at fault.
    Uncounted,
}

impl CallerOutcome {
    #[inline]
    pub(crate) const fn of(result: &CheckResult) -> Self {
        match result {
            Ok(decision) => Self::of_decision(decision),
            Err(error) => Self::of_error(error),
        }
    }

    pub(crate) const fn of_response(response: &ResponseBody) -> Self {
        match response {
            ResponseBody::Reserved { decision, .. } | ResponseBody::Leased { decision, .. } => {
                Self::of_decision(decision)
            }
            // A charge is never denied, even if it does not fit.
            ResponseBody::Charged { .. } => Self::Allowed,
            ResponseBody::Failed(error) => Self::of_error(error),
            _ => Self::Uncounted,
        }
    }

    pub(crate) fn of_waiter(response: &ResponseBody) -> Self {
        match response {
            ResponseBody::Decisions(results) => results.first().map_or(Self::Uncounted, Self::of),
            _ => Self::of_response(response),
        }
    }

    const fn of_decision(decision: &WireDecision) -> Self {
        match decision.source {
            WireSource::Degraded => Self::Degraded,
            _ if !decision.allowed => Self::Denied,
            _ if decision.shadow_denied => Self::ShadowDenied,
            _ => Self::Allowed,
        }
    }

    pub(crate) const fn of_error(error: &WireError) -> Self {
        match FailureReason::of(error) {
            Some(reason) => Self::Failed(reason),
            None if matches!(error, WireError::CostAboveLimit { .. }) => Self::Denied,
            None => Self::Uncounted,
        }
    }
}

/// The outcomes of one policy's checks. It allocates only for failures.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tally {
    pub(crate) checks: CheckCounts,
    pub(crate) failures: FailureCounts,
}

impl Tally {
    #[inline]
    fn record(&mut self, outcome: CallerOutcome) {
        match outcome {
            CallerOutcome::Allowed => self.checks.allowed += 1,
            CallerOutcome::ShadowDenied => {
                self.checks.allowed += 1;
                self.checks.shadow_denied += 1;
            }
            CallerOutcome::Denied => self.checks.denied += 1,
            CallerOutcome::Degraded => self.checks.degraded += 1,
            CallerOutcome::Failed(reason) => {
                self.checks.failed += 1;
                self.failures.record(reason, 1);
            }
            CallerOutcome::Uncounted => {}
        }
    }
}

impl AddAssign<&Self> for Tally {
    fn add_assign(&mut self, other: &Self) {
        self.checks += other.checks;
        self.failures += &other.failures;
    }
}

/// The policies of a request's checks, as runs of `(name, checks)`. They outlive the buffer that
/// the request borrows from. Empty if the request is not counted.
#[derive(Debug, Clone, Default)]
pub(crate) struct CheckPolicies(SmallVec<(PolicyName, usize), 1>);

impl CheckPolicies {
    #[inline]
    pub(crate) fn of<'a>(checks: impl IntoIterator<Item = &'a CheckRequest<'a>>) -> Self {
        let mut policies = Self::default();
        for check in checks {
            let name = match check.target.policy {
                PolicyRef::Named(name) => bounded(name),
                PolicyRef::Inline { .. } => INLINE_POLICIES_LABEL.as_bytes(),
            };
            match policies.0.last_mut() {
                Some((last, count)) if last.as_slice() == name => *count += 1,
                _ => policies.0.push((PolicyName::from(name), 1)),
            }
        }
        policies
    }

    /// Stands for a request that counts as one check. Its `name` is empty if that is not known.
    pub(crate) fn single(name: &str) -> Self {
        let name = PolicyName::from(bounded(name));
        Self(SmallVec::from([(name, 1)]))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Cuts `name` to one byte more than the longest valid name, so that it never matches a real policy.
#[inline]
fn bounded(name: &str) -> &[u8] {
    &name.as_bytes()[..name.len().min(MAX_POLICY_NAME_BYTES + 1)]
}

/// The node's traffic. Each thread has its own stripe, so that threads share no cache line.
#[derive(Debug, Default)]
pub(crate) struct ActivityRecorder {
    stripes: [CachePadded<Stripe>; STRIPES],
    /// No request takes this lock.
    collected: Mutex<Collected>,
    /// Since the last sample. See [`ActivitySample::unreadable`].
    unreadable: AtomicU64,
}

#[derive(Debug, Default)]
struct Stripe {
    recent: Mutex<RecentActivity>,
    /// For the metrics. They also cover the requests that are not counted, such as forwarded ones.
    latencies: [Histogram; FRONTEND_COUNT],
}

impl ActivityRecorder {
    /// Records `requests` of one `caller` that have ended together. Each has one outcome per check,
    /// in order. `lacks_concurrency_limit` is asked only about the policy of a check that has failed
    /// for want of a reservation.
    #[inline]
    pub(crate) fn record<'a>(
        &self,
        frontend: Frontend,
        caller: Option<&Caller>,
        requests: impl IntoIterator<Item = (&'a CheckPolicies, impl IntoIterator<Item = CallerOutcome>)>,
        latency: Option<Duration>,
        lacks_concurrency_limit: impl Fn(&str) -> bool,
    ) {
        let stripe = THREAD_STRIPE.with(|&index| &self.stripes[index]);
        let mut recent = stripe.recent.lock();
        let mut timed_requests = 0;
        let mut timed_with_checks = 0;
        for (policies, outcomes) in requests {
            let mut outcomes = outcomes.into_iter().peekable();
            // Quick refusals would hide how long the admitted requests take.
            if outcomes.peek() != Some(&CallerOutcome::Failed(FailureReason::Overloaded)) {
                timed_requests += 1;
                timed_with_checks += u64::from(!policies.is_empty());
            }
            recent.record(caller, policies, outcomes, &lacks_concurrency_limit);
        }
        if let Some(latency) = latency {
            stripe.latencies[frontend as usize].record_many(timed_requests, latency);
            recent.record_latency(timed_with_checks, latency);
        }
    }

    /// Records a request for an Envoy `domain` of the policy file.
    pub(crate) fn record_envoy_request(&self, domain: &str, has_matched: bool) {
        let stripe = THREAD_STRIPE.with(|&index| &self.stripes[index]);
        let mut recent = stripe.recent.lock();
        let domains = &mut recent.envoy_domains;
        let counts = match domains.get_mut(domain) {
            Some(counts) => counts,
            None => domains
                .entry(domain.to_owned())
                .or_insert_with(|| DomainActivity {
                    domain: domain.to_owned(),
                    ..DomainActivity::default()
                }),
        };
        counts.matched += u64::from(has_matched);
        counts.unmatched += u64::from(!has_matched);
    }

    pub(crate) fn record_unreadable(&self) {
        self.unreadable.fetch_add(1, Ordering::Relaxed);
    }

    /// The latencies of all requests to `frontend` since the node started.
    pub(crate) fn latencies(&self, frontend: Frontend) -> HistogramSnapshot {
        Histogram::sum(
            self.stripes
                .iter()
                .map(|it| &it.latencies[frontend as usize]),
        )
    }

    /// Returns the outcomes since the node started, for each of the `active` policies that has had
    /// a check.
    pub(crate) fn totals(&self, active: &Resolver) -> BTreeMap<String, Tally> {
        let mut collected = self.collected.lock();
        collected.drain(&self.stripes, active);
        collected.totals.clone()
    }

    /// Returns the traffic since the previous call, with the policies sorted by name. The sample's
    /// times are zero.
    pub(crate) fn take(&self, active: &Resolver) -> ActivitySample {
        let mut collected = self.collected.lock();
        collected.drain(&self.stripes, active);
        collected.add_grants_from_memory(active);

        let mut sample = ActivitySample::default();
        for (policy, Tally { checks, failures }) in mem::take(&mut collected.unsampled) {
            sample.checks += checks;
            sample.policies.push(PolicyActivity {
                policy,
                checks,
                failures,
            });
        }
        for (up_to_us, requests) in mem::take(&mut collected.latencies) {
            sample.latencies.push(LatencyBucket { up_to_us, requests });
        }
        sample.failing_callers = mem::take(&mut collected.failing_callers);
        sample.envoy_domains = mem::take(&mut collected.envoy_domains);
        sample.unreadable = self.unreadable.swap(0, Ordering::Relaxed);
        sample.refused = refusals() - collected.sampled_refusals;
        collected.sampled_refusals += sample.refused;
        sample
    }
}

/// What has been moved out of the stripes. Here, names that callers have made up appear only in
/// `failing_callers`.
#[derive(Debug, Default)]
struct Collected {
    /// Since the node started.
    totals: BTreeMap<String, Tally>,
    /// Since the last sample.
    unsampled: BTreeMap<String, Tally>,
    /// The requests since the last sample, by the upper bound of their latency.
    latencies: BTreeMap<u64, u64>,
    /// Since the last sample.
    failing_callers: Vec<FailingCaller>,
    /// Since the last sample.
    envoy_domains: Vec<DomainActivity>,
    sampled_refusals: u64,
    /// By policy, the engine's count of grants from memory at the last sample.
    sampled_from_memory: BTreeMap<String, u64>,
}

impl Collected {
    fn drain(&mut self, stripes: &[CachePadded<Stripe>], active: &Resolver) {
        let is_label = |name: &str| {
            matches!(name, INLINE_POLICIES_LABEL | UNKNOWN_POLICIES_LABEL)
                || active.has_policy(name)
        };
        self.totals.retain(|name, _| is_label(name));

        for stripe in stripes {
            let recent = mem::take(&mut *stripe.recent.lock());
            self.add(UNKNOWN_POLICIES_LABEL, &recent.unknown);
            let failing = self
                .failing_callers
                .iter()
                .chain(recent.failing_callers.entries());
            self.failing_callers = FailingCaller::merge(failing);
            let domains = self
                .envoy_domains
                .iter()
                .chain(recent.envoy_domains.values());
            self.envoy_domains = DomainActivity::merge(domains);
            for (name, tally) in recent.by_policy {
                let name = String::from_utf8_lossy(&name);
                // An overloaded node rejects a request without validating it.
                let label = if is_label(&name) {
                    &name
                } else {
                    UNKNOWN_POLICIES_LABEL
                };
                self.add(label, &tally);
            }
            for (&bound, count) in LATENCY_BOUNDS_US.iter().zip(recent.latencies) {
                if count > 0 {
                    *self.latencies.entry(bound.into()).or_default() += count;
                }
            }
        }
    }

    /// A decision does not say that it was made from memory, so the engine counts these.
    fn add_grants_from_memory(&mut self, active: &Resolver) {
        let policies = active.policies();
        if !policies.current().has_tolerance() {
            return;
        }
        let earlier = mem::take(&mut self.sampled_from_memory);
        for metrics in policies.metrics() {
            let sampled = earlier.get(&metrics.policy).copied().unwrap_or(0);
            if metrics.from_memory > sampled {
                let tally = self.unsampled.entry(metrics.policy.clone()).or_default();
                tally.checks.from_memory = metrics.from_memory - sampled;
            }
            self.sampled_from_memory
                .insert(metrics.policy, metrics.from_memory);
        }
    }

    fn add(&mut self, label: &str, tally: &Tally) {
        if tally.checks.total() > 0 {
            *self.totals.entry(label.to_owned()).or_default() += tally;
            *self.unsampled.entry(label.to_owned()).or_default() += tally;
        }
    }
}

/// The traffic of one stripe that has not been [`Collected`] yet.
#[derive(Debug)]
struct RecentActivity {
    by_policy: BTreeMap<PolicyName, Tally>,
    unknown: Tally,
    failing_callers: FailingCallers,
    envoy_domains: BTreeMap<String, DomainActivity>,
    /// The number of requests for each of [`LATENCY_BOUNDS_US`].
    latencies: [u64; LATENCY_BUCKETS],
}

impl Default for RecentActivity {
    fn default() -> Self {
        Self {
            by_policy: BTreeMap::new(),
            unknown: Tally::default(),
            failing_callers: FailingCallers::default(),
            envoy_domains: BTreeMap::new(),
            latencies: [0; LATENCY_BUCKETS],
        }
    }
}

impl RecentActivity {
    /// Counts the checks of one request. `outcomes` has one item for each, in order.
    #[inline]
    fn record(
        &mut self,
        caller: Option<&Caller>,
        policies: &CheckPolicies,
        outcomes: impl IntoIterator<Item = CallerOutcome>,
        lacks_concurrency_limit: impl Fn(&str) -> bool,
    ) {
        let mut outcomes = outcomes.into_iter();
        for (name, checks) in &policies.0 {
            let mut tally = self.by_policy.get_mut(name);
            for outcome in outcomes.by_ref().take(*checks) {
                if let (CallerOutcome::Failed(reason), Some(caller)) = (outcome, caller) {
                    self.failing_callers.record(reason, caller, name);
                }
                match (outcome, &mut tally) {
                    // The policy has no concurrency limit, so this key's override has added one.
                    // That is no failure: the HTTP API reacts to this error by reserving.
                    (CallerOutcome::Failed(FailureReason::ReservationRequired), _)
                        if lacks_concurrency_limit(&String::from_utf8_lossy(name)) => {}
                    // `name` is an Envoy domain here, so it must not count for a policy of that name.
                    (CallerOutcome::Failed(FailureReason::UnknownDomain), _) => {
                        self.unknown.record(outcome);
                    }
                    (_, Some(tally)) => tally.record(outcome),
                    (_, None) => {
                        self.record_first(name, outcome);
                        tally = self.by_policy.get_mut(name);
                    }
                }
            }
        }
    }

    /// Counts a check of a policy that may have no entry yet. Names that do not exist get none, so
    /// that they cannot crowd out the others.
    fn record_first(&mut self, name: &PolicyName, outcome: CallerOutcome) {
        let tally = match outcome {
            CallerOutcome::Uncounted => return,
            CallerOutcome::Failed(FailureReason::UnknownPolicy) => &mut self.unknown,
            _ if self.by_policy.len() >= MAX_POLICIES_PER_STRIPE => &mut self.unknown,
            _ => self.by_policy.entry(name.clone()).or_default(),
        };
        tally.record(outcome);
    }

    /// Records that `requests` with checks were answered after `latency`.
    fn record_latency(&mut self, requests: u64, latency: Duration) {
        let ns = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        let us = ns.div_ceil(1000);
        let bucket = LATENCY_BOUNDS_US.partition_point(|&bound| u64::from(bound) < us);
        // The last bucket also takes anything longer.
        self.latencies[bucket.min(LATENCY_BUCKETS - 1)] += requests;
    }
}
