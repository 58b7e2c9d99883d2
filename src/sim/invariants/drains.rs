//! Checks that no replica begins to move to a node that is known to be drained or leaving (D1).
//!
//! A drain lasts from the roster entry that announces it until the node is resumed or starts again,
//! whatever the node announces meanwhile. Another node *knows* of the drain once it has stored that
//! entry or a later one.

use std::collections::BTreeMap;

use ratelimit_core::runtime::simulation::{ReplicaMoveEvent, RosterEvent};
use ratelimit_core::types::{BootCounter, NodeId};

use crate::recorder::{count, violation};

/// Orders the roster entries of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EntryVersion {
    boot_counter: BootCounter,
    revision: u64,
}

#[derive(Debug, Default)]
pub(crate) struct DrainChecker {
    /// By node, the entry that announced its current drain.
    drains: BTreeMap<NodeId, EntryVersion>,
    /// By node, the entries in its roster.
    rosters: BTreeMap<NodeId, BTreeMap<NodeId, EntryVersion>>,
}

impl DrainChecker {
    /// Whether the node is drained, is leaving or has left.
    pub(crate) fn is_drained(&self, node: NodeId) -> bool {
        self.drains.contains_key(&node)
    }

    /// A node that starts may have lost the latest changes of its roster.
    pub(crate) fn on_start(&mut self, node: NodeId) {
        self.drains.remove(&node);
        self.rosters.remove(&node);
    }

    pub(crate) fn on_resumed(&mut self, node: NodeId) {
        self.drains.remove(&node);
    }

    pub(crate) fn on_entry_stored(&mut self, observer: NodeId, entry: &RosterEvent) {
        let version = EntryVersion {
            boot_counter: entry.boot_counter,
            revision: entry.revision,
        };
        let roster = self.rosters.entry(observer).or_default();
        let is_new = roster.insert(entry.node, version) != Some(version);
        if !is_new || entry.node != observer {
            return;
        }

        let status = entry.status;
        count(&format!(
            "status: {:?} and {:?}",
            status.replica, status.owner
        ));
        if status.is_draining() {
            self.drains.entry(observer).or_insert(version);
        }
    }

    /// Checks a move that `mover` is about to begin.
    pub(crate) fn check_move(&self, mover: NodeId, event: &ReplicaMoveEvent) {
        let ReplicaMoveEvent { slot, to } = event;
        let Some(announced) = self.drains.get(to) else {
            return;
        };
        let known = self.rosters.get(&mover).and_then(|roster| roster.get(to));
        if known.is_some_and(|known| known >= announced) {
            let details = format!("{mover} moves slot {slot} to {to}, drained at {announced:?}");
            violation("D1: no replica moves to a drained node", details);
        }
    }
}
