//! What placement must remember about the cluster's past. It is part of the
//! [roster](super::roster).
//!
//! Like the roster's entries, it is a state-based CRDT: it only grows, and any node may add to it.
//! Safety never depends on it, because it only affects the slots' targets.

use std::collections::BTreeMap;

use ratelimit_core::encoding::bounded;
use ratelimit_core::types::{MAX_KNOWN_NODES, NodeId};
use serde::{Deserialize, Deserializer, Serialize};

/// This many positions, of up to 38 bytes each, fit in a frame.
const POSITIONS_PER_FRAME: usize = 1024;

/// The order of the fields is part of the wire and disk formats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RosterHistory {
    /// Whether any slot has ever had several replicas.
    was_replicated: bool,
    /// The ring positions that nodes have inherited. A position is the id of the first node that
    /// had it: if B has replaced A, and C has replaced B, both map to A.
    #[serde(deserialize_with = "deserialize_positions")]
    positions: BTreeMap<NodeId, NodeId>,
}

fn deserialize_positions<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<NodeId, NodeId>, D::Error> {
    let pairs: Vec<(NodeId, NodeId)> = bounded::at_most::<_, _, MAX_KNOWN_NODES>(deserializer)?;
    Ok(pairs.into_iter().collect())
}

impl RosterHistory {
    /// The news that the cluster has replicated slots.
    pub(crate) const fn replicated() -> Self {
        Self {
            was_replicated: true,
            positions: BTreeMap::new(),
        }
    }

    /// The news that `node` has inherited `position`.
    pub(crate) fn inherited(node: NodeId, position: NodeId) -> Self {
        Self {
            was_replicated: false,
            positions: BTreeMap::from([(node, position)]),
        }
    }

    pub(crate) const fn was_replicated(&self) -> bool {
        self.was_replicated
    }

    /// The id by which `node` is placed: its own, unless it has inherited a position.
    pub(crate) fn ring_position(&self, node: NodeId) -> NodeId {
        self.positions.get(&node).copied().unwrap_or(node)
    }

    /// Adds what `other` knows, and returns whether anything was new. If two nodes have recorded
    /// different positions for a third, the lower one wins.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let mut changed = other.was_replicated && !self.was_replicated;
        self.was_replicated |= other.was_replicated;
        for (&node, &position) in &other.positions {
            let is_news = match self.positions.get(&node) {
                Some(&known) => position < known,
                None => self.positions.len() < MAX_KNOWN_NODES,
            };
            if is_news {
                self.positions.insert(node, position);
                changed = true;
            }
        }
        changed
    }

    /// Splits the history into parts that each fit in a frame. An empty one has none.
    pub(crate) fn split(&self) -> Vec<Self> {
        let mut parts = Vec::new();
        if self.was_replicated {
            parts.push(Self::replicated());
        }
        let positions: Vec<_> = self.positions.clone().into_iter().collect();
        for chunk in positions.chunks(POSITIONS_PER_FRAME) {
            parts.push(Self {
                was_replicated: false,
                positions: chunk.iter().copied().collect(),
            });
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::protocol::frame::MAX_FRAME_BYTES;

    use super::*;

    #[test]
    fn nodes_agree_whatever_the_order_of_the_news() {
        let news = [
            RosterHistory::inherited(NodeId(5), NodeId(2)),
            RosterHistory::replicated(),
            RosterHistory::inherited(NodeId(5), NodeId(1)),
        ];
        let mut forwards = RosterHistory::default();
        let mut backwards = RosterHistory::default();
        for (early, late) in news.iter().zip(news.iter().rev()) {
            forwards.merge(early);
            backwards.merge(late);
        }
        assert_eq!(forwards, backwards);
        assert_eq!(forwards.ring_position(NodeId(5)), NodeId(1));
        assert!(!forwards.merge(&backwards));
    }

    #[test]
    fn the_longest_history_is_bounded_and_travels_in_frames() {
        let mut history = RosterHistory::replicated();
        for number in 0..=MAX_KNOWN_NODES as u128 {
            let node = NodeId(u128::MAX - number);
            history.merge(&RosterHistory::inherited(node, NodeId(u128::MAX)));
        }
        assert_eq!(history.positions.len(), MAX_KNOWN_NODES);

        let mut received = RosterHistory::default();
        for part in history.split() {
            assert!(postcard::to_vec(&part).unwrap().len() < MAX_FRAME_BYTES);
            received.merge(&part);
        }
        assert_eq!(received, history);
    }
}
