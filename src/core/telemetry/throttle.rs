//! Rate limiting of log lines, so that a recurring event cannot fill the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::{MonoTime, NodeId};

/// Allows one log line per interval, and counts the events that it suppresses.
///
/// Times are durations since any fixed instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogThrottle {
    interval: Duration,
    last_line: Option<Duration>,
    suppressed: u64,
}

impl Default for LogThrottle {
    fn default() -> Self {
        Self::new(Self::DEFAULT_INTERVAL)
    }
}

impl LogThrottle {
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);

    pub const fn new(interval: Duration) -> Self {
        Self {
            interval,
            last_line: None,
            suppressed: 0,
        }
    }

    /// Records one event. If it should be logged, returns how many events were suppressed since the
    /// previous line.
    pub fn check(&mut self, now: Duration) -> Option<u64> {
        self.record(1, now).map(|events| events - 1)
    }

    /// Records `events` events. If a line is due, returns how many it covers, these included.
    fn record(&mut self, events: u64, now: Duration) -> Option<u64> {
        self.suppressed += events;
        let elapsed = self.last_line.map(|last| now.saturating_sub(last));
        if elapsed.is_some_and(|elapsed| elapsed < self.interval) {
            return None;
        }
        self.last_line = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }

    pub const fn set_interval(&mut self, interval: Duration) {
        self.interval = interval;
    }

    /// Starts a new interval, as if a line had just been logged.
    pub const fn restart(&mut self, now: Duration) {
        self.last_line = Some(now);
    }
}

/// A separate [`LogThrottle`] for each node.
#[derive(Debug, Default)]
pub struct NodeLogThrottle(BTreeMap<NodeId, LogThrottle>);

impl NodeLogThrottle {
    /// Beyond this many nodes, the least recently logged one is forgotten.
    const MAX_NODES: usize = 64;

    /// Records `events` events for `node`. If a line is due, returns how many events it covers,
    /// these included.
    pub fn count(
        &mut self,
        node: NodeId,
        events: u64,
        now: MonoTime,
        interval: Duration,
    ) -> Option<u64> {
        if self.0.len() >= Self::MAX_NODES
            && !self.0.contains_key(&node)
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, entry)| entry.last_line)
        {
            self.0.remove(&oldest);
        }
        let throttle = self.0.entry(node).or_default();
        throttle.set_interval(interval);
        throttle.record(events, Duration::from_nanos(now.as_ns()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    #[test]
    fn the_first_event_is_logged_and_then_one_per_interval() {
        let mut throttle = LogThrottle::default();
        let lines = [0, 1, 9, 10, 11, 25].map(|secs| throttle.check(Duration::from_secs(secs)));
        assert_eq!(lines, [Some(0), None, None, Some(2), None, Some(1)]);
    }

    #[test]
    fn each_node_is_throttled_separately() {
        let mut throttle = NodeLogThrottle::default();
        let mut count = |node, events, ms: u64| {
            let now = MonoTime::from_ns(ms * 1_000_000);
            throttle.count(NodeId(node), events, now, INTERVAL)
        };
        assert_eq!(count(1, 5, 0), Some(5));
        assert_eq!(count(1, 7, 10), None);
        assert_eq!(count(2, 1, 10), Some(1));
        assert_eq!(count(1, 1, 999), None);
        assert_eq!(count(1, 1, 1000), Some(9));
        assert_eq!(count(1, 2, 1500), None);
    }

    #[test]
    fn the_number_of_tracked_nodes_is_bounded() {
        let mut throttle = NodeLogThrottle::default();
        for n in 0..1000 {
            let now = MonoTime::from_ns(n);
            assert_eq!(throttle.count(NodeId(n.into()), 1, now, INTERVAL), Some(1));
        }
        assert_eq!(throttle.0.len(), NodeLogThrottle::MAX_NODES);
    }
}
