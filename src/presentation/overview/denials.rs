//! Combines what all nodes remember of one key's recent denials.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ratelimit_core::policy::DenialCause;
use ratelimit_core::protocol::admin::{DenialKind, NodeDenials};
use serde::Serialize;

use super::report::NodeReply;

const MINUTE_MS: u64 = 60_000;

/// A key's recent denials in the whole cluster. Times are Unix times, by the reader's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RecentDenials {
    /// No denial since then is missing. `None` if that cannot be said of any period.
    pub complete_since_ms: Option<u64>,
    /// Whether counts may be too low, because of a flood.
    pub estimated: bool,
    /// The addresses of the nodes that have not answered.
    pub missing_nodes: Vec<String>,
    /// Newest first.
    pub denials: Vec<DenialCount>,
    /// The would-be denials, newest first.
    pub shadow_denials: Vec<DenialCount>,
}

/// The denials with one cause in one minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct DenialCount {
    /// When the minute began.
    pub minute_ms: u64,
    pub cause: DenialCause,
    pub count: u64,
}

impl RecentDenials {
    /// `now_ms` must be read after the replies have arrived. Their delay then shortens the period
    /// that is said to be complete, and never lengthens it.
    pub fn merge(replies: &[NodeReply<NodeDenials>], now_ms: u64) -> Self {
        let reports: Vec<_> = replies.iter().filter_map(NodeReply::response).collect();
        let missing = replies.iter().filter(|reply| reply.result.is_err());
        let missing_nodes: Vec<_> = missing.map(|reply| reply.address.clone()).collect();

        // A node may have joined since the reader has learnt whom to ask.
        let members = reports.iter().map(|report| report.members).max();
        let has_all = missing_nodes.is_empty() && members <= Some(reports.len() as u64);
        // `None` is less than any period.
        let shortest_ms = reports.iter().map(|report| report.complete_for_ms).min();
        let complete_for_ms = shortest_ms.flatten().filter(|_| has_all);

        Self {
            complete_since_ms: complete_for_ms.map(|ms| now_ms.saturating_sub(ms)),
            estimated: reports.iter().any(|report| report.estimated),
            missing_nodes,
            denials: sum_by_minute(&reports, DenialKind::Enforced, now_ms),
            shadow_denials: sum_by_minute(&reports, DenialKind::Shadow, now_ms),
        }
    }
}

fn sum_by_minute(reports: &[&NodeDenials], kind: DenialKind, now_ms: u64) -> Vec<DenialCount> {
    let mut sums = BTreeMap::new();
    let minutes = reports.iter().flat_map(|report| &report.minutes);
    for minute in minutes.filter(|minute| minute.kind == kind) {
        // The nearest whole minute absorbs the reply's delay and the difference between the clocks.
        let began_ms = now_ms.saturating_sub(minute.age_ms);
        let nearest_ms = began_ms.saturating_add(MINUTE_MS / 2) / MINUTE_MS * MINUTE_MS;
        let minute_ms = nearest_ms.min(now_ms / MINUTE_MS * MINUTE_MS);

        let sum: &mut u64 = sums.entry((Reverse(minute_ms), minute.cause)).or_default();
        *sum = sum.saturating_add(minute.count);
    }
    let row = |((Reverse(minute_ms), cause), count)| DenialCount {
        minute_ms,
        cause,
        count,
    };
    sums.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use ratelimit_core::protocol::admin::MinuteDenials;

    use super::*;
    use crate::overview::fixtures::failed_reply;

    /// 20 seconds into the minute 100.
    const NOW_MS: u64 = 100 * MINUTE_MS + 20_000;

    /// The reply of one of two members, with denials by a pause as `(age_ms, kind, count)`.
    fn reply(
        complete_for_ms: Option<u64>,
        minutes: &[(u64, DenialKind, u64)],
    ) -> NodeReply<NodeDenials> {
        let minute = |&(age_ms, kind, count)| MinuteDenials {
            age_ms,
            kind,
            cause: DenialCause::Pause,
            count,
        };
        let report = NodeDenials {
            complete_for_ms,
            members: 2,
            minutes: minutes.iter().map(minute).collect(),
            ..NodeDenials::default()
        };
        NodeReply {
            result: Ok(report),
            ..failed_reply(1)
        }
    }

    fn counts(rows: &[DenialCount]) -> Vec<(u64, u64)> {
        let count = |row: &DenialCount| (row.minute_ms / MINUTE_MS, row.count);
        rows.iter().map(count).collect()
    }

    #[test]
    fn the_minutes_of_nodes_whose_clocks_differ_are_summed() {
        use DenialKind::{Enforced, Shadow};
        // By the first node's clock a minute begins 5 s early, and by the second one's 9 s late.
        let replies = [
            reply(None, &[(205_000, Enforced, 3), (25_000, Enforced, 1)]),
            reply(None, &[(191_000, Enforced, 7), (191_000, Shadow, 2)]),
        ];
        let merged = RecentDenials::merge(&replies, NOW_MS);
        assert_eq!(counts(&merged.denials), [(100, 1), (97, 10)]);
        assert_eq!(counts(&merged.shadow_denials), [(97, 2)]);
    }

    #[test]
    fn the_record_is_complete_only_as_far_as_that_of_every_member() {
        let complete = |for_ms| reply(Some(for_ms), &[]);
        let cases = [
            (vec![complete(9000), complete(500)], Some(NOW_MS - 500)),
            (vec![complete(9000), reply(None, &[])], None),
            (vec![complete(9000), complete(500), failed_reply(3)], None),
            // The other member was not even asked.
            (vec![complete(9000)], None),
            (vec![], None),
        ];
        for (replies, expected) in cases {
            let merged = RecentDenials::merge(&replies, NOW_MS);
            assert_eq!(merged.complete_since_ms, expected, "{replies:?}");
        }
    }
}
