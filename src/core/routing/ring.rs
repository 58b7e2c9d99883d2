//! The consistent-hash ring (Karger et al., 1997), built on the `hashring` crate.
//!
//! Each node has [`VIRTUAL_NODES`] points on the ring per unit of weight, and a slot belongs to the
//! node that follows its own point.
//!
//! Loads are bounded (Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads",
//! SODA 2018). A slot whose node is full tries again at another point, as in Chen, Coleman and
//! Shrivastava, "Revisiting Consistent Hashing with Bounded Loads", AAAI 2021.
//!
//! A point's position is the seeded xxh3 hash of:
//!
//! | point | bytes, little-endian |
//! |---|---|
//! | virtual node | node id (16), virtual node number (4) |
//! | slot | slot number (2), attempt (4) |
//!
//! The ring only proposes owners; consensus decides them.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, Hash, Hasher};

use hashring::HashRing;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::{MAX_WEIGHT, NodeId, Slot};

/// Virtual nodes per unit of weight. With this many, the nodes of a small cluster are rarely full.
const VIRTUAL_NODES: u32 = 1024;

/// The most slots that a node owns, in percent of its share by weight. With a tighter bound, a join
/// would move more slots between the old nodes.
const MAX_LOAD_PERCENT: u64 = 110;

/// Separates the ring's hashes from other uses of xxh3. All nodes must agree, so it can never
/// change.
const SEED: u64 = 0x6472_6c2d_7269_6e67;

/// Returns the owner of each slot, or `None` if no node has a weight above 0.
pub(super) fn owners(weights: impl IntoIterator<Item = (NodeId, u32)>) -> Option<Vec<NodeId>> {
    let point_counts: BTreeMap<NodeId, u32> = weights
        .into_iter()
        .filter(|&(_, weight)| weight > 0)
        .map(|(node, weight)| (node, VIRTUAL_NODES * weight.min(MAX_WEIGHT)))
        .collect();

    // The points are in the order of their ids, and `hashring` sorts stably, so hash collisions
    // resolve identically on all nodes.
    let mut points = Vec::new();
    for (&node, &count) in &point_counts {
        points.extend((0..count).map(|number| VirtualNode { node, number }));
    }
    let mut ring = HashRing::with_hasher(Xxh3);
    ring.batch_add(points);

    let capacity = |node: NodeId| {
        let own_points = u64::from(point_counts[&node]);
        let all_points = ring.len() as u64;
        (Slot::count() as u64 * own_points * MAX_LOAD_PERCENT).div_ceil(all_points * 100)
    };

    // All first attempts come before any second one, so that a displaced slot does not displace
    // another. The loop ends because the capacities add up to more than the slots.
    let mut pending: VecDeque<_> = Slot::all()
        .map(|slot| SlotPoint { slot, attempt: 0 })
        .collect();
    let mut loads: BTreeMap<NodeId, u64> = BTreeMap::new();
    let mut owners = vec![NodeId::default(); Slot::count()];
    while let Some(mut point) = pending.pop_front() {
        let node = ring.get(&point)?.node;
        let load = loads.entry(node).or_default();
        if *load < capacity(node) {
            *load += 1;
            owners[point.slot.index()] = node;
        } else {
            point.attempt += 1;
            pending.push_back(point);
        }
    }
    Some(owners)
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
}

/// A slot's point on the ring.
#[derive(Debug, Clone, Copy)]
struct SlotPoint {
    slot: Slot,
    /// How often the slot has met a full node.
    attempt: u32,
}

impl Hash for SlotPoint {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let mut bytes = [0; 6];
        let (slot, attempt) = bytes.split_at_mut(2);
        slot.copy_from_slice(&self.slot.number().to_le_bytes());
        attempt.copy_from_slice(&self.attempt.to_le_bytes());
        state.write(&bytes);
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
