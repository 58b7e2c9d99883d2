//! The last 15 minutes of this node's traffic.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::protocol::admin::{
    ActivitySample, DomainActivity, FailingCaller, NodeActivity, PolicyActivity, RecentChecks,
};
use ratelimit_core::types::MonoTime;

pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

const MAX_AGE: Duration = Duration::from_mins(15);

/// The most policies in the latest sample, from which the current rates are taken.
const MAX_POLICIES: usize = 256;

/// The most policies in each earlier sample. It bounds a node's history to about 2 MB.
const MAX_PAST_POLICIES: usize = 64;

/// A ring buffer of samples: oldest first, each with the time at which it ended.
#[derive(Debug, Default)]
pub struct ActivityHistory(Mutex<VecDeque<(MonoTime, ActivitySample)>>);

impl ActivityHistory {
    /// Appends the traffic from `start` to `end`.
    pub fn push(&self, start: MonoTime, end: MonoTime, mut sample: ActivitySample) {
        sample.span_ms = millis(end.since(start));
        PolicyActivity::sort(&mut sample.policies);
        sample.policies.truncate(MAX_POLICIES);

        let mut samples = self.0.lock();
        samples.retain(|(at, _)| end.since(*at) < MAX_AGE);
        append_sample(&mut samples, end, sample);
    }

    pub(crate) fn recent(&self, now: MonoTime) -> RecentChecks {
        let all = self.0.lock();
        let samples = all
            .iter()
            .filter(|(at, _)| now.since(*at) < RecentChecks::SPAN)
            .map(|(_, sample)| sample);
        let samples: Vec<_> = samples.collect();
        let mut policies = PolicyActivity::merge(samples.iter().flat_map(|it| &it.policies));
        policies.truncate(MAX_PAST_POLICIES);
        let failing_callers = samples.iter().flat_map(|it| &it.failing_callers);
        RecentChecks {
            policies,
            refused: samples.iter().map(|it| it.refused).sum(),
            unreadable: samples.iter().map(|it| it.unreadable).sum(),
            failing_callers: FailingCaller::merge(failing_callers),
            envoy_domains: DomainActivity::merge(samples.iter().flat_map(|it| &it.envoy_domains)),
        }
    }

    pub(crate) fn report(&self, now: MonoTime, max_samples: usize) -> NodeActivity {
        let all = self.0.lock();
        let skipped = all.len().saturating_sub(max_samples);
        let samples = all.iter().skip(skipped).map(|(at, sample)| ActivitySample {
            age_ms: millis(now.since(*at)),
            ..sample.clone()
        });
        NodeActivity {
            samples: samples.collect(),
        }
    }
}

/// Appends a sample that ended at `end`, and drops the less busy policies of the previous one.
pub fn append_sample<T>(
    samples: &mut VecDeque<(T, ActivitySample)>,
    end: T,
    sample: ActivitySample,
) {
    if let Some((_, previous)) = samples.back_mut() {
        previous.policies.truncate(MAX_PAST_POLICIES);
        previous.policies.shrink_to_fit();
    }
    samples.push_back((end, sample));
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
            history.push(at(5 * n), at(5 * n + 5), sample);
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
    fn the_failures_of_a_quiet_policy_are_recent_for_30_seconds() {
        let mut sample = ActivitySample::default();
        sample.policies.extend((0..1000).map(|n| PolicyActivity {
            policy: n.to_string(),
            checks: allowed(n),
            ..PolicyActivity::default()
        }));
        sample.policies[0].checks.failed = 1;
        let history = ActivityHistory::default();
        history.push(at(0), at(5), sample.clone());
        history.push(at(5), at(10), sample);

        let failed = |now| Some(history.recent(at(now)).policies.first()?.checks.failed);
        assert_eq!([34, 35, 40].map(failed), [Some(2), Some(1), None]);
    }

    #[test]
    fn only_the_busiest_policies_are_kept() {
        let history = ActivityHistory::default();
        let policies = (0..1000).map(|n| PolicyActivity {
            policy: n.to_string(),
            checks: allowed(n),
            ..PolicyActivity::default()
        });
        let sample = ActivitySample {
            policies: policies.collect(),
            ..ActivitySample::default()
        };
        history.push(at(0), at(5), sample.clone());
        history.push(at(5), at(10), sample);

        let samples = history.report(at(10), 2).samples;
        let kept: Vec<_> = samples
            .iter()
            .map(|sample| (sample.policies.len(), sample.policies[0].policy.as_str()))
            .collect();
        assert_eq!(kept, [(64, "999"), (256, "999")]);
    }
}
