//! Detects a stale data directory: one that was restored from a snapshot, or copied.
//!
//! A node's *generation* is a counter in its data directory. While the node has peers and writes
//! counts or promises, it keeps incrementing the counter, syncs it, and only then announces it.
//! Peers store the highest generation of each node, and pass it on when they connect.
//!
//! Each hello states the generation at which its process started. Suppose that a snapshot is taken
//! at generation 50, and that the node runs on until 60. After a crash or a power loss it starts at
//! 60 or more, because it announced only what it had synced. Restored from the snapshot it starts
//! at 50, and is rejected. Restarting does not help it, since a node without peers does not count.

use std::collections::BTreeMap;

use ratelimit_core::protocol::peer::Generation;
use ratelimit_core::types::NodeId;

/// The highest known generation of each node, including this one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Generations(BTreeMap<NodeId, Generation>);

impl Generations {
    pub fn get(&self, node: NodeId) -> Option<Generation> {
        self.0.get(&node).copied()
    }

    pub(crate) fn entries(&self) -> Vec<(NodeId, Generation)> {
        self.0.clone().into_iter().collect()
    }

    /// Records that `node` has synced `generation`. Returns whether that is news.
    pub(crate) fn merge(&mut self, node: NodeId, generation: Generation) -> bool {
        let known = self.get(node);
        let is_newer = known.is_none_or(|known| known.counter < generation.counter);
        if is_newer {
            self.0.insert(node, generation);
        }
        is_newer
    }

    /// Whether a process of `node` that started at `start` lacks writes of another process.
    pub(crate) fn is_stale(&self, node: NodeId, start: Generation) -> bool {
        self.get(node).is_some_and(|known| {
            known.incarnation != start.incarnation && known.counter > start.counter
        })
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        postcard::to_vec(&self.0).expect("a map of integers can be encoded")
    }

    /// Decodes the output of [`Self::to_bytes`], or returns `None` if it is malformed.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_golden::assert_golden;

    use super::*;

    #[test]
    fn only_another_process_that_starts_below_the_highest_generation_is_stale() {
        let at = |incarnation, counter| Generation {
            incarnation,
            counter,
        };
        let node = NodeId(7);
        let mut known = Generations::default();
        assert!(known.merge(node, at(1, 60)));
        assert!(!known.merge(node, at(2, 55)), "old news");
        assert_golden("disk/meta", "generations", &known.to_bytes());
        let known = Generations::from_bytes(&known.to_bytes()).unwrap();
        assert!(known.is_stale(node, at(2, 59)), "a snapshot");
        assert!(!known.is_stale(node, at(2, 60)), "a restart");
        assert!(!known.is_stale(node, at(1, 10)), "a reconnect");
        assert!(!known.is_stale(NodeId(8), at(2, 0)), "a new node");
    }
}
