//! The last 15 minutes of this node's traffic.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::protocol::admin::{ActivitySample, NodeActivity, PolicyActivity};
use ratelimit_core::types::MonoTime;

pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

const MAX_AGE: Duration = Duration::from_secs(15 * 60);

const MAX_POLICIES: usize = 256;

/// A ring buffer of samples, and the busiest policies of the latest one.
#[derive(Debug, Default)]
pub struct ActivityHistory(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    /// Oldest first, each with the time at which it ended.
    samples: VecDeque<(MonoTime, ActivitySample)>,
    policies: Vec<PolicyActivity>,
}

impl ActivityHistory {
    /// Appends the traffic from `start` to `end`.
    pub fn push(
        &self,
        start: MonoTime,
        end: MonoTime,
        mut sample: ActivitySample,
        mut policies: Vec<PolicyActivity>,
    ) {
        sample.span_ms = millis(end.since(start));
        policies.sort_by_key(|policy| Reverse(policy.checks.total()));
        policies.truncate(MAX_POLICIES);
        policies.shrink_to_fit();
        let mut inner = self.0.lock();
        inner.samples.retain(|(at, _)| end.since(*at) < MAX_AGE);
        inner.samples.push_back((end, sample));
        inner.policies = policies;
    }

    pub(crate) fn report(&self, now: MonoTime, max_samples: usize) -> NodeActivity {
        let inner = self.0.lock();
        let skipped = inner.samples.len().saturating_sub(max_samples);
        let samples = inner
            .samples
            .iter()
            .skip(skipped)
            .map(|(at, sample)| ActivitySample {
                age_ms: millis(now.since(*at)),
                ..sample.clone()
            });
        NodeActivity {
            samples: samples.collect(),
            policies: inner.policies.clone(),
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use ratelimit_core::protocol::admin::CheckCounts;

    use super::*;

    fn at(seconds: u64) -> MonoTime {
        MonoTime::from_ns(seconds * 1_000_000_000)
    }

    fn allowed(allowed: u64) -> CheckCounts {
        CheckCounts {
            allowed,
            ..CheckCounts::default()
        }
    }

    #[test]
    fn the_latest_samples_of_15_minutes_are_reported_oldest_first() {
        let history = ActivityHistory::default();
        for n in 0..200 {
            let sample = ActivitySample {
                checks: allowed(n),
                ..ActivitySample::default()
            };
            history.push(at(5 * n), at(5 * n + 5), sample, Vec::new());
        }
        assert_eq!(history.report(at(1002), 1000).samples.len(), 180);
        let latest: Vec<_> = history
            .report(at(1002), 2)
            .samples
            .into_iter()
            .map(|sample| (sample.checks.allowed, sample.age_ms, sample.span_ms))
            .collect();
        assert_eq!(latest, [(198, 7000, 5000), (199, 2000, 5000)]);
    }

    #[test]
    fn only_the_busiest_policies_are_kept() {
        let history = ActivityHistory::default();
        let policies = (0..1000).map(|n| PolicyActivity {
            policy: n.to_string(),
            checks: allowed(n),
        });
        history.push(at(0), at(5), ActivitySample::default(), policies.collect());
        let policies = history.report(at(5), 1).policies;
        assert_eq!((policies.len(), policies[0].policy.as_str()), (256, "999"));
    }
}
