//! How often the log tells of each node that something is wrong with it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::{MonoTime, NodeId};

/// Nodes that are remembered at once; with more, the oldest line is forgotten.
const MAX_NODES: usize = 64;

/// When each node was last told of, and how many events were held back since.
#[derive(Debug, Default)]
pub(crate) struct NodeLogThrottle(BTreeMap<NodeId, (Option<MonoTime>, u64)>);

impl NodeLogThrottle {
    /// Counts `events` of `node`. Whether they are worth a line now, if there is at most one `every` so
    /// often; and then how many there were since the last one.
    pub(crate) fn count(
        &mut self,
        node: NodeId,
        events: u64,
        now: MonoTime,
        every: Duration,
    ) -> Option<u64> {
        if self.0.len() >= MAX_NODES && !self.0.contains_key(&node) {
            let oldest = self.0.iter().min_by_key(|(_, (told, _))| *told);
            if let Some(oldest) = oldest.map(|(&node, _)| node) {
                self.0.remove(&oldest);
            }
        }
        let (told, held_back) = self.0.entry(node).or_default();
        *held_back = held_back.saturating_add(events);
        if told.is_some_and(|told| now.since(told) < every) {
            return None;
        }
        *told = Some(now);
        Some(std::mem::take(held_back))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVERY: Duration = Duration::from_secs(1);

    #[test]
    fn each_node_is_told_of_once_in_a_while_with_what_was_held_back() {
        let mut paces = NodeLogThrottle::default();
        let mut count = |node, events, ms: u64| {
            let now = MonoTime::from_ns(ms * 1_000_000);
            paces.count(NodeId(node), events, now, EVERY)
        };
        assert_eq!(count(1, 5, 0), Some(5));
        assert_eq!(count(1, 7, 10), None);
        assert_eq!(count(2, 1, 10), Some(1));
        assert_eq!(count(1, 1, 999), None);
        assert_eq!(count(1, 1, 1000), Some(9));
        assert_eq!(count(1, 2, 1500), None);
    }

    #[test]
    fn only_so_many_nodes_are_remembered() {
        let mut paces = NodeLogThrottle::default();
        for node in 0..1000 {
            let now = MonoTime::from_ns(u64::try_from(node).unwrap());
            assert_eq!(paces.count(NodeId(node), 1, now, EVERY), Some(1));
        }
        assert_eq!(paces.0.len(), MAX_NODES);
    }
}
