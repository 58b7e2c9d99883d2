//! What a node is called: an id born with its data directory, and how often it has started.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Most nodes that a cluster remembers, those that have gone among them: who was removed must be known for
/// ever. Each machine that is replaced is one more.
pub(crate) const MAX_KNOWN_NODES: usize = 4096;

/// Greatest weight of a node. The ring has 1024 points for each unit; with 16 that of a hundred such nodes
/// has 1.6 million, and more would be slow to make.
#[cfg(feature = "server")]
pub(crate) const MAX_WEIGHT: u32 = 16;

/// 128 random bits, born with the data directory; printed like a UUID. Aligned like its neighbours, so
/// that an epoch takes 24 bytes and not 32: they lie in tables for each slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[repr(Rust, packed(8))]
pub(crate) struct NodeId(pub(crate) u128);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let n = self.0;
        write!(
            f,
            "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
            n >> 96,
            (n >> 80) & 0xffff,
            (n >> 64) & 0xffff,
            (n >> 48) & 0xffff,
            n & 0xffff_ffff_ffff
        )
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeId({self})")
    }
}

/// How often the node has started on its data directory; stored before the node serves.
#[cfg(feature = "server")]
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub(crate) struct BootCounter(pub(crate) u64);

#[cfg(feature = "server")]
impl fmt::Display for BootCounter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
