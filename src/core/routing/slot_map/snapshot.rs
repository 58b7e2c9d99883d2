//! The slot map in the compact form that is sent to clients.
//!
//! Each distinct replica set is listed once, and adjacent slots with the same set form one run. A
//! snapshot always fits in a frame: if the replica sets would be too large, it lists only the
//! owners.

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use crate::types::{MAX_ADVERTISED_REPLICAS, NodeId, Replicas};

/// Maximum size of the node list. It leaves enough of a frame for the runs of the owners.
const MAX_NODE_BYTES: usize = 40 * 1024;

/// An upper bound on the encoded size of a node, apart from its address.
const NODE_OVERHEAD_BYTES: usize = 23;

/// Maximum size of a snapshot that includes the non-owner replicas.
const MAX_ENCODED_BYTES: usize = 60 * 1024;

/// A slot's owner and then its other replicas in failover order, as indices into the node list.
pub(crate) type ReplicaIndices = [Option<u16>; MAX_ADVERTISED_REPLICAS];

/// A slot's owner and replicas, if known.
type Assignment = Option<(NodeId, Replicas)>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotMapSnapshot {
    /// A hash of the other fields. Nodes with the same view have the same tag.
    pub tag: u64,
    pub policy_hash: u64,
    /// The nodes with a known address, sorted by id.
    pub nodes: Vec<(NodeId, Arc<str>)>,
    /// The distinct replica sets, in order of first use.
    pub replica_sets: Vec<ReplicaIndices>,
    /// Covers all slots in order. Each run is a slot count and an index into `replica_sets`.
    pub runs: Vec<(u16, u16)>,
}

impl SlotMapSnapshot {
    /// `assignments` has one entry per slot.
    pub(super) fn new(
        assignments: &[Assignment],
        addresses: &BTreeMap<NodeId, Arc<str>>,
        policy_hash: u64,
    ) -> Self {
        let mut nodes = Vec::new();
        let mut node_bytes = 0;
        for (&node, address) in addresses {
            let bytes = NODE_OVERHEAD_BYTES + address.len();
            if node_bytes + bytes > MAX_NODE_BYTES {
                break;
            }
            node_bytes += bytes;
            nodes.push((node, Arc::clone(address)));
        }

        let mut snapshot = Self {
            tag: 0,
            policy_hash,
            nodes,
            replica_sets: Vec::new(),
            runs: Vec::new(),
        };
        snapshot.encode_runs(assignments, MAX_ADVERTISED_REPLICAS);
        if node_bytes + snapshot.run_bytes() > MAX_ENCODED_BYTES {
            // Too large for a frame: list only the owners.
            snapshot.encode_runs(assignments, 1);
        }
        snapshot.tag = snapshot.hash();
        snapshot
    }

    /// Rebuilds `replica_sets` and `runs`, with up to `max_replicas` nodes per set.
    fn encode_runs(&mut self, assignments: &[Assignment], max_replicas: usize) {
        self.replica_sets.clear();
        self.runs.clear();
        // Many slots share an assignment, and different assignments can map to the same set.
        let mut by_assignment = BTreeMap::new();
        let mut by_set = BTreeMap::new();
        for &assignment in assignments {
            let index = *by_assignment.entry(assignment).or_insert_with(|| {
                let set = self.replica_indices(assignment, max_replicas);
                *by_set.entry(set).or_insert_with(|| {
                    self.replica_sets.push(set);
                    u16::try_from(self.replica_sets.len() - 1).expect("at most one set per slot")
                })
            });
            match self.runs.last_mut() {
                Some((slots, last)) if *last == index => *slots += 1,
                _ => self.runs.push((1, index)),
            }
        }
    }

    /// Omits nodes without an address. If the owner has no address, the whole set is empty.
    fn replica_indices(&self, assignment: Assignment, max_replicas: usize) -> ReplicaIndices {
        let index_of = |node: NodeId| {
            let index = self
                .nodes
                .binary_search_by_key(&node, |&(node, _)| node)
                .ok()?;
            u16::try_from(index).ok()
        };

        let mut set = ReplicaIndices::default();
        if let Some((owner, replicas)) = assignment
            && let Some(owner_index) = index_of(owner)
        {
            let others = replicas
                .as_slice()
                .iter()
                .copied()
                .filter(|&node| node != owner);
            let indices = std::iter::once(owner_index).chain(others.filter_map(index_of));
            for (entry, index) in set.iter_mut().zip(indices).take(max_replicas) {
                *entry = Some(index);
            }
        }
        set
    }

    /// The encoded size of `replica_sets` and `runs`.
    fn run_bytes(&self) -> usize {
        let options = self.replica_sets.len() * MAX_ADVERTISED_REPLICAS;
        let indices = self.replica_sets.iter().flatten().flatten().copied();
        let runs = self.runs.iter().flat_map(|&(slots, set)| [slots, set]);
        let varint_bytes = |number| match number {
            0..128_u16 => 1,
            128..16_384 => 2,
            16_384.. => 3,
        };
        options + indices.chain(runs).map(varint_bytes).sum::<usize>()
    }

    fn hash(&self) -> u64 {
        let mut hasher = Xxh3::new();
        hasher.update(&self.policy_hash.to_le_bytes());
        for (node, address) in &self.nodes {
            hasher.update(&node.0.to_le_bytes());
            hasher.update(address.as_bytes());
            // A terminator that cannot occur in an address.
            hasher.update(&[0]);
        }
        for index in self.replica_sets.iter().flatten() {
            hasher.update(&index.unwrap_or(u16::MAX).to_le_bytes());
        }
        for &(slots, set) in &self.runs {
            hasher.update(&slots.to_le_bytes());
            hasher.update(&set.to_le_bytes());
        }
        hasher.digest()
    }
}
