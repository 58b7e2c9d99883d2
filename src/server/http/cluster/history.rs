//! The recent traffic of all nodes, on one time axis.
//!
//! Nodes report the ages of their samples, which are converted to this node's monotonic clock on
//! arrival. No wall clock is involved.

use std::collections::{BTreeMap, VecDeque};

use ratelimit_cluster::activity::append_sample;
use ratelimit_core::protocol::admin::{
    ActivitySample, CheckCounts, FailureCounts, LatencyBucket, NodeActivity, PolicyActivity,
};
use ratelimit_presentation::overview::DisplayNodeId;
use schemars::JsonSchema;
use serde::Serialize;

/// The distance between points, which is about the length of a sample.
pub(super) const INTERVAL_MS: i64 = 5000;

const WINDOW_MS: i64 = 15 * 60 * 1000;

/// Enough samples to cover all of [`WINDOW_MS`].
const MAX_SAMPLES: u16 = 256;

/// Network delays shift samples, so a gap this short between two is no gap in the traffic.
const MAX_JITTER_MS: i64 = 2000;

/// For how long a node's latest sample stands in for the one that it is still collecting.
const MAX_SAMPLE_AGE_MS: i64 = 3 * INTERVAL_MS;

/// What a node reported in one poll.
#[derive(Debug)]
pub(super) struct NodeTraffic {
    pub(super) boot_counter: u64,
    pub(super) uptime_ms: u64,
    pub(super) activity: NodeActivity,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, JsonSchema)]
pub(super) struct Rates {
    /// Checks per second.
    allowed: f64,
    /// Checks per second.
    denied: f64,
    /// Checks per second that `on_failure` allowed without their counts.
    degraded: f64,
    /// Checks per second that got an error, apart from invalid ones.
    failed: f64,
    /// Would-be denials per second. They are part of `allowed`.
    shadow_denied: f64,
    /// Checks per second that were answered from memory. They are part of `allowed`.
    from_memory: f64,
}

impl Rates {
    fn add(&mut self, checks: CheckCounts, span_ms: u64) {
        let rate = |count| per_second(count, span_ms);
        self.allowed += rate(checks.allowed);
        self.denied += rate(checks.denied);
        self.degraded += rate(checks.degraded);
        self.failed += rate(checks.failed);
        self.shadow_denied += rate(checks.shadow_denied);
        self.from_memory += rate(checks.from_memory);
    }

    pub(super) fn total(self) -> f64 {
        self.allowed + self.denied + self.degraded + self.failed
    }
}

#[expect(clippy::cast_precision_loss, reason = "rates are approximate")]
fn per_second(count: u64, span_ms: u64) -> f64 {
    count as f64 * 1000.0 / span_ms.max(1) as f64
}

/// The traffic of the whole cluster at one time.
#[derive(Debug, PartialEq, Serialize, JsonSchema)]
#[schemars(rename = "TrafficPoint")]
pub(super) struct Point {
    age_ms: i64,
    #[serde(flatten)]
    rates: Rates,
    /// Requests and connections per second that were refused for their credentials.
    refused: f64,
    /// Null without traffic, or if most checks were degraded or failed.
    p50_us: Option<u64>,
    /// Null without traffic, or if most checks were degraded or failed.
    p99_us: Option<u64>,
}

/// The traffic of one policy at one time.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "PolicyTrafficPoint")]
pub(super) struct PolicyPoint {
    age_ms: i64,
    #[serde(flatten)]
    rates: Rates,
}

/// The samples of all nodes. They outlive the node that reported them.
#[derive(Debug, Default)]
pub(super) struct History(BTreeMap<DisplayNodeId, NodeHistory>);

#[derive(Debug, Default)]
struct NodeHistory {
    /// The samples, oldest first, each with the time at which it ended.
    samples: VecDeque<(i64, ActivitySample)>,
    /// Whether the node answered the last poll.
    is_responding: bool,
    boot_counter: u64,
    polled_ms: Option<i64>,
    /// A restart has lost samples from before this time, which had not been fetched.
    lost_until_ms: Option<i64>,
    /// The node has samples from before this time that were not fetched, and has not answered
    /// since. They are lost only if it turns out to have restarted.
    unfetched_until_ms: Option<i64>,
}

impl History {
    /// Returns how many of a node's latest samples may be new.
    pub(super) fn samples_wanted(&self, node: DisplayNodeId, now_ms: i64) -> u16 {
        let Some((latest_end, _)) = self.0.get(&node).and_then(|node| node.samples.back()) else {
            return MAX_SAMPLES;
        };
        match u16::try_from((now_ms - latest_end) / INTERVAL_MS) {
            // The extra samples allow for rounding and for network delays.
            Ok(missed) => missed.min(MAX_SAMPLES) + 2,
            Err(_) => MAX_SAMPLES,
        }
    }

    /// Records the result of polling `node`; `None` if it did not respond.
    pub(super) fn record(
        &mut self,
        node: DisplayNodeId,
        now_ms: i64,
        traffic: Option<NodeTraffic>,
    ) {
        let node = self.0.entry(node).or_default();
        let previous_poll = node.polled_ms.replace(now_ms);
        let was_watched = previous_poll.is_some_and(|at| now_ms - at <= MAX_SAMPLE_AGE_MS);
        let Some(traffic) = traffic else {
            node.is_responding = false;
            if !was_watched {
                node.unfetched_until_ms = Some(now_ms);
            }
            return;
        };

        // A restart loses the node's samples. That leaves a gap unless they had been fetched.
        let has_restarted = traffic.boot_counter > node.boot_counter.max(1);
        let started_ms = now_ms - clamp(traffic.uptime_ms);
        let unfetched_until_ms = node.unfetched_until_ms.take();
        if has_restarted && !was_watched {
            node.lost_until_ms = Some(started_ms);
        } else if has_restarted && let Some(until_ms) = unfetched_until_ms {
            node.lost_until_ms = Some(until_ms.min(started_ms));
        }

        node.boot_counter = traffic.boot_counter;
        node.is_responding = true;
        for sample in traffic.activity.samples {
            let end = now_ms - clamp(sample.age_ms);
            // A sample that is fetched twice gets two slightly different end times, so its middle
            // decides whether it is new.
            let middle = end - clamp(sample.span_ms) / 2;
            if node.samples.back().is_none_or(|(last, _)| middle > *last) {
                append_sample(&mut node.samples, end, sample);
            }
        }
    }

    /// Forgets everything that is too old to be shown.
    pub(super) fn expire(&mut self, now_ms: i64) {
        let oldest = now_ms - WINDOW_MS;
        self.0.retain(|_, node| {
            node.samples.retain(|(end, _)| *end > oldest);
            // The node has left the cluster.
            if node.polled_ms < Some(now_ms - MAX_SAMPLE_AGE_MS) {
                node.is_responding = false;
            }
            node.polled_ms > Some(oldest)
        });
    }

    /// Returns the age beyond which `points` lack the node's traffic, if any of them is that old.
    ///
    /// Suppose that three nodes restart a minute apart, while nobody watches. The points then begin
    /// when the first one started, so they lack nothing of that node, the first minute of the
    /// second, and the first two minutes of the third.
    pub(super) fn missing_before_age_ms(
        &self,
        node: DisplayNodeId,
        points: &[Point],
        now_ms: i64,
    ) -> Option<i64> {
        let node = self.0.get(&node)?;
        let until_ms = node.unfetched_until_ms.or(node.lost_until_ms)?;
        let age_ms = now_ms - until_ms;
        // The first point can be slightly older than the first sample; see `sample_at`.
        let oldest_age_ms = points.first()?.age_ms - INTERVAL_MS;
        (age_ms < oldest_age_ms).then_some(age_ms)
    }

    /// Returns the points since the first sample, oldest first. The last one is always at `now_ms`.
    pub(super) fn points(&self, now_ms: i64) -> Vec<Point> {
        self.plot(now_ms, Point::new)
    }

    /// Like [`Self::points`], for one policy.
    pub(super) fn policy_points(&self, policy: &str, now_ms: i64) -> Vec<PolicyPoint> {
        self.plot(now_ms, |age_ms, samples| {
            let mut rates = Rates::default();
            for sample in samples {
                let found = sample.policies.iter().find(|entry| entry.policy == policy);
                if let Some(activity) = found {
                    rates.add(activity.checks, sample.span_ms);
                }
            }
            PolicyPoint { age_ms, rates }
        })
    }

    /// Calls `point` with the age of each point, and the nodes' samples at that time.
    fn plot<P>(&self, now_ms: i64, point: impl Fn(i64, &[&ActivitySample]) -> P) -> Vec<P> {
        let mut points = Vec::new();
        for age_ms in (0..WINDOW_MS / INTERVAL_MS).rev().map(|n| n * INTERVAL_MS) {
            let samples: Vec<_> = self
                .0
                .values()
                .filter_map(|node| node.sample_at(now_ms - age_ms))
                .collect();
            if !samples.is_empty() || !points.is_empty() || age_ms == 0 {
                points.push(point(age_ms, &samples));
            }
        }
        points
    }

    /// Returns the current rates and failures of the busiest policies, by name.
    pub(super) fn policy_rates(&self) -> BTreeMap<&str, (Rates, FailureCounts)> {
        let mut rates: BTreeMap<&str, (Rates, FailureCounts)> = BTreeMap::new();
        for node in self.0.values() {
            if node.is_responding
                && let Some((_, sample)) = node.samples.back()
            {
                for PolicyActivity {
                    policy,
                    checks,
                    failures,
                } in &sample.policies
                {
                    let (sum, reasons) = rates.entry(policy).or_default();
                    sum.add(*checks, sample.span_ms);
                    *reasons += failures;
                }
            }
        }
        rates
    }
}

impl NodeHistory {
    /// Returns the sample that covers `time_ms`.
    ///
    /// Nodes end their samples at different times, so the latest sample of a node that responds
    /// also covers the time since. Otherwise the newest point would lack some nodes' traffic.
    fn sample_at(&self, time_ms: i64) -> Option<&ActivitySample> {
        let index = self.samples.partition_point(|(end, _)| *end < time_ms);
        if let Some((end, sample)) = self.samples.get(index) {
            let start = end - clamp(sample.span_ms);
            return (time_ms > start - MAX_JITTER_MS).then_some(sample);
        }
        let (end, sample) = self.samples.back()?;
        let is_recent = time_ms - end <= MAX_SAMPLE_AGE_MS;
        (self.is_responding && is_recent).then_some(sample)
    }
}

impl Point {
    fn new(age_ms: i64, samples: &[&ActivitySample]) -> Self {
        let mut rates = Rates::default();
        let mut refused = 0.0;
        let mut latencies: Vec<LatencyBucket> = Vec::new();
        for sample in samples {
            rates.add(sample.checks, sample.span_ms);
            refused += per_second(sample.refused, sample.span_ms);
            latencies.extend(&sample.latencies);
        }
        // Checks fail fast, so an outage would look like excellent latency.
        if rates.degraded + rates.failed > rates.total() / 2.0 {
            latencies.clear();
        }
        latencies.sort_unstable_by_key(|bucket| bucket.up_to_us);
        Self {
            age_ms,
            rates,
            refused,
            p50_us: percentile(&latencies, 50),
            p99_us: percentile(&latencies, 99),
        }
    }
}

/// Returns the upper bound of the bucket that contains the percentile.
fn percentile(buckets: &[LatencyBucket], percent: u128) -> Option<u64> {
    let total: u128 = buckets
        .iter()
        .map(|bucket| u128::from(bucket.requests))
        .sum();
    let mut seen = 0;
    buckets.iter().find_map(|bucket| {
        seen += u128::from(bucket.requests);
        (seen * 100 >= total * percent).then_some(bucket.up_to_us)
    })
}

/// Converts a duration from a peer, so that no arithmetic on it overflows.
fn clamp(ms: u64) -> i64 {
    i64::try_from(ms).map_or(2 * WINDOW_MS, |ms| ms.min(2 * WINDOW_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: DisplayNodeId = DisplayNodeId(1);
    const B: DisplayNodeId = DisplayNodeId(2);

    /// Returns consecutive samples with these allowed checks per second. The last is `age_ms` old.
    fn traffic(boot_counter: u64, age_ms: u64, rates: &[u64]) -> NodeTraffic {
        let checks = |rate: u64| CheckCounts {
            allowed: rate * 5,
            ..CheckCounts::default()
        };
        let ages = (0..rates.len() as u64).rev().map(|n| age_ms + n * 5000);
        let samples = ages.zip(rates).map(|(age_ms, &rate)| ActivitySample {
            age_ms,
            span_ms: 5000,
            checks: checks(rate),
            latencies: vec![LatencyBucket {
                up_to_us: rate,
                requests: rate,
            }],
            policies: vec![PolicyActivity {
                policy: "api".to_owned(),
                checks: checks(rate),
                failures: FailureCounts::default(),
            }],
            ..ActivitySample::default()
        });
        NodeTraffic {
            boot_counter,
            uptime_ms: age_ms + 5000 * rates.len() as u64,
            activity: NodeActivity {
                samples: samples.collect(),
            },
        }
    }

    fn allowed(history: &History, now_ms: i64) -> Vec<f64> {
        let points = history.points(now_ms);
        points.iter().map(|point| point.rates.allowed).collect()
    }

    fn missing(history: &History, node: DisplayNodeId, now_ms: i64) -> Option<i64> {
        history.missing_before_age_ms(node, &history.points(now_ms), now_ms)
    }

    #[test]
    fn nodes_that_sample_at_different_times_add_up_to_a_steady_rate() {
        for (age_a, age_b) in [(0, 4999), (100, 2500), (4900, 4900)] {
            let mut history = History::default();
            history.record(A, 0, Some(traffic(1, age_a, &[100; 9])));
            history.record(B, 0, Some(traffic(1, age_b, &[1; 9])));
            let rates = allowed(&history, 0);
            assert_eq!(rates[rates.len() - 8..], [101.0; 8], "{age_a} {age_b}");
            let newest = history.points(0).pop().unwrap();
            assert_eq!((newest.age_ms, newest.p50_us), (0, Some(100)));
            assert_eq!(history.policy_rates()["api"].0, newest.rates);
        }
    }

    #[test]
    fn a_policy_has_its_own_past_traffic_of_all_nodes() {
        let mut mixed = traffic(1, 2500, &[10, 20]);
        mixed.activity.samples[0].policies[0].policy = "login".to_owned();
        let mut history = History::default();
        history.record(A, 0, Some(traffic(1, 2500, &[1, 2])));
        history.record(B, 0, Some(mixed));

        let rates = |policy| -> Vec<f64> {
            let points = history.policy_points(policy, 0);
            points.iter().map(|point| point.rates.allowed).collect()
        };
        assert_eq!(rates("api"), [1.0, 22.0, 22.0]);
        assert_eq!(rates("login"), [10.0, 0.0, 0.0]);
    }

    #[test]
    fn would_be_denials_add_up_over_the_nodes_and_are_no_further_checks() {
        let mut history = History::default();
        for node in [A, B] {
            let mut report = traffic(1, 0, &[10]);
            report.activity.samples[0].policies[0].checks.shadow_denied = 15;
            history.record(node, 0, Some(report));
        }
        let newest = history.policy_points("api", 0).pop().unwrap().rates;
        assert_eq!((newest.shadow_denied, newest.total()), (6.0, 20.0));
    }

    #[test]
    fn a_sample_that_is_fetched_again_counts_once() {
        let mut history = History::default();
        assert_eq!(history.samples_wanted(A, 0), MAX_SAMPLES);
        history.record(A, 0, Some(traffic(1, 2500, &[1, 2])));
        assert_eq!(history.samples_wanted(A, 5000), 3);
        // The response took 300 ms longer this time.
        history.record(A, 5300, Some(traffic(1, 2500, &[1, 2, 3])));
        assert_eq!(history.0[&A].samples.len(), 3);
        assert_eq!(allowed(&history, 5000), [1.0, 2.0, 3.0, 3.0]);
    }

    #[test]
    fn fetched_samples_outlive_a_restart_until_they_expire() {
        let mut history = History::default();
        history.record(A, 0, Some(traffic(1, 2500, &[1, 2])));
        history.record(A, 10_000, None);
        assert_eq!(allowed(&history, 10_000), [1.0, 2.0, 0.0, 0.0, 0.0]);
        assert!(history.policy_rates().is_empty());
        history.record(A, 20_000, Some(traffic(2, 2500, &[7])));
        let expected = [1.0, 2.0, 0.0, 0.0, 0.0, 7.0, 7.0];
        assert_eq!(allowed(&history, 20_000), expected);
        assert_eq!(missing(&history, A, 20_000), None);

        history.expire(WINDOW_MS);
        assert_eq!(history.0[&A].samples.len(), 1);
        history.expire(WINDOW_MS + 20_000);
        assert!(history.0.is_empty());
        assert_eq!(history.points(0), [Point::new(0, &[])]);
    }

    #[test]
    fn a_node_that_died_or_restarted_while_nobody_asked_is_missing_until_then() {
        for (report, expected) in [
            (None, Some(0)),
            (Some(traffic(2, 0, &[1])), Some(5000)),
            (Some(traffic(1, 0, &[1])), None),
            // It restarted too long ago to matter.
            (Some(traffic(2, 0, &[1; 181])), None),
        ] {
            let mut history = History::default();
            history.record(A, 0, Some(traffic(1, 0, &[1; 180])));
            history.record(B, 0, report);
            history.expire(0);
            assert_eq!(missing(&history, B, 0), expected);
        }
    }

    #[test]
    fn after_a_rolling_restart_only_the_time_before_a_later_restart_is_missing() {
        for age_ms in [0, 1, 2500, 4999] {
            let mut history = History::default();
            history.record(A, 0, Some(traffic(2, age_ms, &[1; 24])));
            history.record(B, 0, Some(traffic(2, 0, &[1; 12])));
            assert_eq!(missing(&history, A, 0), None, "{age_ms}");
            assert_eq!(missing(&history, B, 0), Some(60_000), "{age_ms}");
        }
    }

    #[test]
    fn nothing_is_missing_after_all_nodes_have_restarted_together() {
        let mut history = History::default();
        history.record(A, 0, Some(traffic(2, 4000, &[1; 12])));
        history.record(B, 0, Some(traffic(5, 3000, &[1; 12])));
        assert_eq!([A, B].map(|node| missing(&history, node, 0)), [None; 2]);
    }

    #[test]
    fn a_node_that_missed_the_first_poll_stays_missing_only_if_it_has_restarted() {
        for (report, expected) in [
            (traffic(1, 0, &[1; 14]), None),
            // It was down at the first poll, and had no traffic from then until it started.
            (traffic(2, 0, &[1]), Some(10_000)),
            (traffic(2, 0, &[1; 6]), Some(30_000)),
        ] {
            let mut history = History::default();
            history.record(A, 0, Some(traffic(1, 0, &[1; 12])));
            history.record(B, 0, None);
            history.record(B, 10_000, Some(report));
            assert_eq!(missing(&history, B, 10_000), expected);
        }
    }

    #[test]
    fn a_percentile_is_the_bound_of_its_bucket() {
        let buckets = [(100, 50), (200, 48), (900, 1), (5000, 1)]
            .map(|(up_to_us, requests)| LatencyBucket { up_to_us, requests });
        assert_eq!(percentile(&buckets, 50), Some(100));
        assert_eq!(percentile(&buckets, 99), Some(900));
        assert_eq!(percentile(&[], 50), None);
    }
}
