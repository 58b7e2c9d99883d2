//! The slot map: who owns each slot, by the newest records that this node knows, and where the nodes
//! are found.
//!
//! Advice only: a node serves a slot because its register says so, never because of this map. One
//! that is behind costs a check a way round, and the answer of the node that was asked in vain
//! brings what was missing.
//!
//! Of two pieces of news about a slot the one of the higher epoch stands, and of the same epoch the
//! one of the higher version: chosen configurations rise in both.
//!
//! Whether a slot is this node's own is read without a lock; all else is under one.

mod snapshot;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
pub(crate) use snapshot::SlotMapSnapshot;

use crate::types::{Epoch, NodeId, Replicas, SLOT_COUNT, Slot, SlotRecord};

/// See the module.
#[derive(Debug)]
pub(crate) struct SlotMap {
    me: NodeId,
    /// Of each slot whether this node is its owner in `state`.
    mine: Box<[AtomicBool]>,
    state: RwLock<SlotMapState>,
}

#[derive(Debug)]
struct SlotMapState {
    owners: Vec<Option<SlotOwner>>,
    /// Where the nodes of the roster are found.
    addresses: BTreeMap<NodeId, Arc<str>>,
    policies: u64,
    /// Made when asked for, dropped when anything changes.
    directory: Option<Arc<SlotMapSnapshot>>,
}

/// Who owns a slot, as far as is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SlotOwner {
    /// Its reign.
    pub(crate) epoch: Epoch,
    /// Version of the newest record; of an earlier reign if the owner is known by a node's answer.
    pub(crate) version: u64,
    /// Who decides.
    pub(crate) node: NodeId,
    /// Who holds the slot by the newest record.
    pub(crate) replicas: Replicas,
}

/// Where a check goes, from this node's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotRoute {
    /// This node owns the slot.
    Local,
    /// Another node does.
    Proxy(NodeId),
    /// No owner is known (yet).
    Unknown,
}

impl SlotMap {
    /// The map of node `me`, which knows of no owner yet.
    pub(crate) fn new(me: NodeId) -> Self {
        let slots = usize::from(SLOT_COUNT);
        Self {
            me,
            mine: (0..slots).map(|_| AtomicBool::new(false)).collect(),
            state: RwLock::new(SlotMapState {
                owners: vec![None; slots],
                addresses: BTreeMap::new(),
                policies: 0,
                directory: None,
            }),
        }
    }

    /// Whether this node owns the slot. Takes no lock.
    #[inline]
    pub(crate) fn is_local(&self, slot: Slot) -> bool {
        let mine = self.mine.get(slot.index());
        mine.is_some_and(|mine| mine.load(Ordering::Acquire))
    }

    /// Who owns the slot.
    pub(crate) fn owner(&self, slot: Slot) -> Option<NodeId> {
        self.owner_info(slot).map(|owner| owner.node)
    }

    /// Where a check of the slot goes. Takes no lock if the slot is the node's own.
    #[inline]
    pub(crate) fn route(&self, slot: Slot) -> SlotRoute {
        if self.is_local(slot) {
            return SlotRoute::Local;
        }
        match self.owner(slot) {
            // It became this node's own just now.
            Some(node) if node == self.me => SlotRoute::Local,
            Some(node) => SlotRoute::Proxy(node),
            None => SlotRoute::Unknown,
        }
    }

    /// All that is known of the slot's owner.
    pub(crate) fn owner_info(&self, slot: Slot) -> Option<SlotOwner> {
        self.state.read().owners.get(slot.index()).copied()?
    }

    /// Takes in chosen configurations; those that are not newer change nothing. Whether any was.
    pub(crate) fn apply(&self, records: &[SlotRecord]) -> bool {
        let mut state = self.state.write();
        let mut changed = false;
        for record in records {
            let owner = SlotOwner {
                epoch: record.chosen.epoch,
                version: record.chosen.version,
                node: record.chosen.owner,
                replicas: record.chosen.replicas,
            };
            changed |= self.learn(&mut state, record.slot, owner);
        }
        changed
    }

    /// Takes in what another node answered: the slot belongs to the node of this epoch. Whether that
    /// is news.
    pub(crate) fn apply_hint(&self, slot: Slot, epoch: Epoch) -> bool {
        let mut state = self.state.write();
        let known = state.owners.get(slot.index()).copied().flatten();
        let owner = SlotOwner {
            epoch,
            version: known.map_or(0, |known| known.version),
            node: epoch.node,
            replicas: known.map_or_else(|| Replicas::single(epoch.node), |known| known.replicas),
        };
        self.learn(&mut state, slot, owner)
    }

    /// Says where nodes are found; of those that are not named nothing is known any more. Whether
    /// that is news.
    pub(crate) fn set_nodes(&self, nodes: &[(NodeId, String)]) -> bool {
        let addresses = nodes.iter();
        let addresses: BTreeMap<NodeId, Arc<str>> = addresses
            .map(|(node, address)| (*node, address.as_str().into()))
            .collect();
        let mut state = self.state.write();
        let changed = state.addresses != addresses;
        if changed {
            state.addresses = addresses;
            state.directory = None;
        }
        changed
    }

    /// Where the node is found.
    pub(crate) fn address(&self, node: NodeId) -> Option<Arc<str>> {
        self.state.read().addresses.get(&node).cloned()
    }

    /// Sets the hash of the policy set, which goes into the tag. Whether it is another one.
    pub(crate) fn set_policy_hash(&self, policies: u64) -> bool {
        let mut state = self.state.write();
        let changed = state.policies != policies;
        if changed {
            state.policies = policies;
            state.directory = None;
        }
        changed
    }

    /// The hash of all that is known; never 0.
    pub(crate) fn tag(&self) -> u64 {
        self.snapshot().tag
    }

    /// All that is known.
    pub(crate) fn snapshot(&self) -> Arc<SlotMapSnapshot> {
        if let Some(directory) = &self.state.read().directory {
            return Arc::clone(directory);
        }
        let mut state = self.state.write();
        let directory = Arc::new(SlotMapSnapshot::of(&state));
        Arc::clone(state.directory.insert(directory))
    }

    fn learn(&self, state: &mut SlotMapState, slot: Slot, owner: SlotOwner) -> bool {
        let known = state.owners.get(slot.index()).copied().flatten();
        let is_news =
            known.is_none_or(|known| (known.epoch, known.version) < (owner.epoch, owner.version));
        if !is_news {
            return false;
        }
        if known.is_none_or(|known| (known.node, known.replicas) != (owner.node, owner.replicas)) {
            state.directory = None;
        }
        if let Some(place) = state.owners.get_mut(slot.index()) {
            *place = Some(owner);
        }
        if let Some(mine) = self.mine.get(slot.index()) {
            mine.store(owner.node == self.me, Ordering::Release);
        }
        true
    }
}

#[cfg(test)]
mod tests;
