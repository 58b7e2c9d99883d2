//! The consistent-hash ring (Karger et al., 1997), built on the `hashring` crate.
//!
//! Each node has [`VIRTUAL_NODES`] points on the ring per unit of weight, and a slot belongs to the
//! nodes that follow its own point. A point's position is the seeded xxh3 hash of:
//!
//! | point | bytes, little-endian |
//! |---|---|
//! | virtual node | node id (16), virtual node number (4) |
//! | slot | slot number (2) |
//!
//! The ring only proposes owners; consensus decides them. The tests record how balanced it is.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hash, Hasher};

use hashring::HashRing;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::{MAX_WEIGHT, NodeId, Slot};

/// Virtual nodes per unit of weight. In random three-node clusters, the largest share exceeded 1.12
/// times the mean in 1 of 20 cases with 256, and in 1 of 200 with 1024. The remaining imbalance
/// comes from having only 4096 slots.
pub(crate) const VIRTUAL_NODES: u32 = 1024;

/// Separates the ring's hashes from other uses of xxh3. All nodes must agree, so it can never
/// change.
const SEED: u64 = 0x6472_6c2d_7269_6e67;

#[derive(Debug, Clone)]
pub(crate) struct PlacementRing {
    points: HashRing<VirtualNode, Xxh3>,
    /// The same points, sorted by position. `hashring` copies the whole ring to list a key's
    /// successors, so [`Self::walk`] uses this instead.
    order: Vec<(u64, NodeId)>,
    /// The number of nodes with a non-zero weight.
    nodes: usize,
}

impl PlacementRing {
    /// Builds the ring from `(node, weight)` pairs in any order. A node with weight 0 gets no
    /// slots. If a node is listed twice, the last weight applies.
    pub(crate) fn new(members: &[(NodeId, u32)]) -> Self {
        let members: BTreeMap<NodeId, u32> = members.iter().copied().collect();
        let mut points = Vec::new();
        for (&node, &weight) in &members {
            let numbers = 0..VIRTUAL_NODES * weight.min(MAX_WEIGHT);
            points.extend(numbers.map(|number| VirtualNode { node, number }));
        }

        let mut order: Vec<_> = points
            .iter()
            .map(|point| (point.position(), point.node))
            .collect();

        // This sort and `hashring`'s are stable and start from the same order, so hash collisions
        // resolve identically on all nodes.
        order.sort_by_key(|&(position, _)| position);
        let mut ring = HashRing::with_hasher(Xxh3);
        ring.batch_add(points);
        let nodes = members.values().filter(|&&weight| weight > 0).count();
        Self {
            points: ring,
            order,
            nodes,
        }
    }

    /// Returns the distinct nodes that follow `slot` on the ring, stopping as soon as `enough`
    /// accepts the nodes found so far.
    pub(crate) fn walk(&self, slot: Slot, enough: impl Fn(&[NodeId]) -> bool) -> Vec<NodeId> {
        let mut found = Vec::new();
        let Some(owner) = self.owner(slot) else {
            return found;
        };
        found.push(owner);
        let start = self
            .order
            .partition_point(|&(position, _)| position < SlotPoint(slot).position());
        let (before, from_start) = self.order.split_at(start);
        for &(_, node) in from_start.iter().chain(before) {
            if found.len() >= self.nodes || enough(&found) {
                break;
            }
            if !found.contains(&node) {
                found.push(node);
            }
        }
        found
    }

    /// The target owner of each slot, or `None` if the ring is empty.
    #[cfg(test)]
    pub(crate) fn owners(&self) -> Option<Vec<NodeId>> {
        Slot::all().map(|slot| self.owner(slot)).collect()
    }

    fn owner(&self, slot: Slot) -> Option<NodeId> {
        self.points.get(&SlotPoint(slot)).map(|point| point.node)
    }
}

#[derive(Debug, Clone, Copy)]
struct VirtualNode {
    node: NodeId,
    number: u32,
}

impl VirtualNode {
    fn bytes(self) -> [u8; 20] {
        let mut bytes = [0; 20];
        let (node, number) = bytes.split_at_mut(16);
        node.copy_from_slice(&self.node.0.to_le_bytes());
        number.copy_from_slice(&self.number.to_le_bytes());
        bytes
    }

    fn position(self) -> u64 {
        Xxh3.hash_one(self)
    }
}

/// A slot's point on the ring.
#[derive(Debug, Clone, Copy)]
struct SlotPoint(Slot);

impl SlotPoint {
    fn position(self) -> u64 {
        Xxh3.hash_one(self)
    }
}

impl Hash for SlotPoint {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(&self.0.number().to_le_bytes());
    }
}

impl Hash for VirtualNode {
    /// Makes exactly one write, so the result does not depend on how `std` hashes integers.
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(&self.bytes());
    }
}

/// Builds [`SingleWriteHasher`]s.
#[derive(Debug, Clone, Copy)]
struct Xxh3;

impl BuildHasher for Xxh3 {
    type Hasher = SingleWriteHasher;

    fn build_hasher(&self) -> SingleWriteHasher {
        SingleWriteHasher(SEED)
    }
}

/// Hashes only the bytes of the last write.
#[derive(Debug)]
struct SingleWriteHasher(u64);

impl Hasher for SingleWriteHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, SEED);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests;
