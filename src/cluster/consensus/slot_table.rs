//! The in-memory acceptor state and placement target of every slot.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::types::{
    Epoch, NodeId, Replicas, Slot, SlotArray, SlotConfig, SlotRecord, SlotSet,
};
use xxhash_rust::xxh3::xxh3_64;

use super::message::{DIGEST_GROUP_SLOTS, DIGEST_GROUPS, SlotRejection};
use super::state::{AcceptorState, Completeness, same_nodes};

/// Acceptor states and targets, with indexes derived from them.
///
/// A state changes in memory before it is synced. That is safe because an unsynced promise only
/// makes the node reject more; replies that depend on it wait for the sync (R3, R4).
#[derive(Debug)]
pub(super) struct SlotTable {
    me: NodeId,
    states: SlotArray<AcceptorState>,
    /// The desired replicas by slot index, owner first. Empty until the first targets arrive.
    targets: Vec<Replicas>,
    /// The nodes that may hold no replicas.
    excluded: BTreeSet<NodeId>,
    // With these indexes, the cost of an event does not grow with the slots that it leaves alone.
    by_owner: BTreeMap<NodeId, SlotSet>,
    should_follow: SlotSet,
    voting: SlotSet,
    misplaced: SlotSet,
    contested: SlotSet,
    /// Slots that must be reconciled before the current step ends.
    changed: SlotSet,
    /// Slots whose local data is no longer needed and has not been dropped yet (R8).
    obsolete: SlotSet,
    /// Cached hash per digest group, or `None` if it must be recomputed.
    digest: [Option<u64>; DIGEST_GROUPS],
}

impl SlotTable {
    /// Creates the table from the recovered states, indexed by slot.
    pub(super) fn new(me: NodeId, recovered: Vec<Option<AcceptorState>>) -> Self {
        let mut states = SlotArray::<AcceptorState>::default();
        for (slot, state) in Slot::all().zip(recovered) {
            states[slot] = state.unwrap_or_default();
        }
        let mut table = Self {
            me,
            states,
            targets: Vec::new(),
            excluded: BTreeSet::new(),
            by_owner: BTreeMap::new(),
            should_follow: SlotSet::EMPTY,
            voting: SlotSet::EMPTY,
            misplaced: SlotSet::EMPTY,
            contested: SlotSet::EMPTY,
            changed: SlotSet::EMPTY,
            obsolete: SlotSet::EMPTY,
            digest: [None; DIGEST_GROUPS],
        };
        Slot::all().for_each(|slot| table.reindex(slot));
        table
    }

    pub(super) fn state(&self, slot: Slot) -> &AcceptorState {
        &self.states[slot]
    }

    /// The newest configuration known to be chosen.
    pub(super) fn chosen(&self, slot: Slot) -> Option<&SlotConfig> {
        self.states[slot].chosen.as_ref()
    }

    /// The chosen configurations of those of `slots` for which one is known.
    pub(super) fn records(&self, slots: &SlotSet) -> Vec<SlotRecord> {
        let record = |slot| self.chosen(slot).map(|&chosen| SlotRecord { slot, chosen });
        slots.iter().filter_map(record).collect()
    }

    /// Builds a rejection from the slot's current state.
    pub(super) fn rejection(&self, slot: Slot) -> SlotRejection {
        let state = self.state(slot);
        SlotRejection {
            slot,
            promised: state.promised,
            chosen: state.chosen,
        }
    }

    /// The highest ballot counter in any acceptor state.
    pub(super) fn max_counter(&self) -> u64 {
        let max_of = |state: &AcceptorState| {
            let chosen = state.chosen.map_or(0, |chosen| chosen.epoch.counter);
            let accepted = state.accepted.map_or(0, |vote| vote.ballot.counter);
            state.promised.counter.max(chosen).max(accepted)
        };
        Slot::all()
            .map(|slot| max_of(self.state(slot)))
            .max()
            .unwrap_or(0)
    }

    /// Slots that this node owns as far as it knows, whether or not it serves them.
    pub(super) fn owned(&self) -> &SlotSet {
        self.owned_by(self.me)
    }

    pub(super) fn owned_by(&self, owner: NodeId) -> &SlotSet {
        self.by_owner.get(&owner).unwrap_or(&SlotSet::EMPTY)
    }

    /// Each node that owns slots, with those slots.
    pub(super) fn by_owner(&self) -> impl Iterator<Item = (NodeId, &SlotSet)> {
        self.by_owner.iter().map(|(&owner, slots)| (owner, slots))
    }

    /// Slots that another node owns and that this node should hold as a replica or learner.
    pub(super) const fn should_follow(&self) -> &SlotSet {
        &self.should_follow
    }

    /// Slots of which this node is a replica, and not just a learner.
    pub(super) const fn voting(&self) -> &SlotSet {
        &self.voting
    }

    /// Slots whose replica set differs from their targets.
    pub(super) const fn misplaced(&self) -> &SlotSet {
        &self.misplaced
    }

    /// Slots for which this node has promised a ballot above the chosen epoch. Their owner is frozen,
    /// or at least has to start a new epoch.
    pub(super) const fn contested(&self) -> &SlotSet {
        &self.contested
    }

    /// Whether this node is a replica in the slot's chosen configuration.
    pub(super) fn is_replica(&self, slot: Slot) -> bool {
        self.chosen(slot)
            .is_some_and(|chosen| chosen.replicas.contains(self.me))
    }

    /// Whether this node should hold the slot's data, as a replica or as a learner.
    pub(super) fn should_hold(&self, slot: Slot) -> bool {
        let is_wanted = self.is_replica(slot) || self.targets(slot).contains(self.me);
        is_wanted && self.may_hold(self.me, slot)
    }

    /// Whether `node` is a replica of the slot, or may become one.
    pub(super) fn may_hold(&self, node: NodeId, slot: Slot) -> bool {
        self.chosen(slot)
            .is_some_and(|chosen| chosen.replicas.contains(node) || !self.excluded.contains(&node))
    }

    pub(super) fn set_excluded(&mut self, nodes: BTreeSet<NodeId>) {
        let affects_me = nodes.contains(&self.me) != self.excluded.contains(&self.me);
        self.excluded = nodes;
        if affects_me {
            Slot::all().for_each(|slot| self.reindex(slot));
        }
    }

    /// The desired replicas, owner first. Empty until the first targets arrive.
    pub(super) fn targets(&self, slot: Slot) -> Replicas {
        self.targets.get(slot.index()).copied().unwrap_or_default()
    }

    /// Replaces the targets of all slots, and returns whether any changed.
    pub(super) fn set_targets(&mut self, targets: Vec<Replicas>) -> bool {
        if targets == self.targets {
            return false;
        }
        let old = std::mem::replace(&mut self.targets, targets);
        for slot in Slot::all() {
            if old.get(slot.index()) != self.targets.get(slot.index()) {
                self.reindex(slot);
            }
        }
        true
    }

    /// Records that a complete snapshot of `epoch` is being installed. No higher ballot may have
    /// been promised (R2). The install persists it.
    pub(super) fn install_snapshot(&mut self, slot: Slot, epoch: Epoch) {
        self.update(slot, |state| {
            state.promised = epoch;
            state.completeness = Completeness::Complete;
            true
        });
    }

    /// Sets the completeness of the slot's data. The caller persists it.
    pub(super) fn set_completeness(&mut self, slot: Slot, completeness: Completeness) {
        self.states[slot].completeness = completeness;
    }

    /// Runs `change`, which returns whether it modified the state, and updates what depends on it.
    /// Every change of a promise, an acceptance or a chosen configuration passes through here.
    /// The caller persists the result.
    pub(super) fn update(
        &mut self,
        slot: Slot,
        change: impl FnOnce(&mut AcceptorState) -> bool,
    ) -> bool {
        let old = self.states[slot];
        if !change(&mut self.states[slot]) {
            return false;
        }

        let new = self.states[slot];
        new.assert_follows(&old, slot);

        self.changed.insert(slot);
        if new.version() > old.version() {
            self.on_new_config(slot, old.chosen);
        }
        self.reindex(slot);
        true
    }

    fn on_new_config(&mut self, slot: Slot, previous: Option<SlotConfig>) {
        self.digest[slot.index() / DIGEST_GROUP_SLOTS] = None;
        if let Some(previous) = previous
            && let Entry::Occupied(mut owned) = self.by_owner.entry(previous.owner)
        {
            owned.get_mut().remove(slot);
            if owned.get().is_empty() {
                owned.remove();
            }
        }

        // One of several replicas may have data on disk even if that data is invalid.
        let was_one_of_several = previous.is_some_and(|config| {
            config.replicas.quorum() > 1 && config.replicas.contains(self.me)
        });
        // R8: data becomes obsolete only when a chosen configuration excludes this node. Until then
        // it may be the only data of a configuration that this node proposed.
        if self.is_replica(slot) {
            self.obsolete.remove(slot);
        } else if was_one_of_several || self.state(slot).has_data() {
            self.obsolete.insert(slot);
        }
    }

    fn reindex(&mut self, slot: Slot) {
        let state = self.states[slot];
        let Some(chosen) = state.chosen else {
            return;
        };
        let should_follow = chosen.owner != self.me && self.should_hold(slot);
        let is_misplaced = !same_nodes(&chosen.replicas, &self.targets(slot));

        self.by_owner.entry(chosen.owner).or_default().insert(slot);
        self.should_follow.set(slot, should_follow);
        self.voting.set(slot, chosen.replicas.contains(self.me));
        self.misplaced.set(slot, is_misplaced);
        self.contested.set(slot, state.promised > chosen.epoch);
    }

    /// Schedules the slot to be reconciled before the current step ends.
    pub(super) fn mark_changed(&mut self, slot: Slot) {
        self.changed.insert(slot);
    }

    pub(super) fn take_changed(&mut self) -> SlotSet {
        std::mem::take(&mut self.changed)
    }

    /// Whether the slot's local data is waiting to be dropped.
    pub(super) fn is_obsolete(&self, slot: Slot) -> bool {
        self.obsolete.contains(slot)
    }

    pub(super) fn set_obsolete(&mut self, slot: Slot, obsolete: bool) {
        self.obsolete.set(slot, obsolete);
    }

    /// One hash of the chosen configurations per group of slots, for anti-entropy.
    pub(super) fn digest(&mut self) -> Vec<u64> {
        let states = &self.states;
        self.digest
            .iter_mut()
            .enumerate()
            .map(|(group, hash)| *hash.get_or_insert_with(|| hash_group(states, group)))
            .collect()
    }
}

/// Hashes the slot number, version and epoch of each chosen configuration in a group. The input
/// layout is part of the wire protocol.
fn hash_group(states: &SlotArray<AcceptorState>, group: usize) -> u64 {
    let mut bytes = Vec::with_capacity(DIGEST_GROUP_SLOTS * 34);
    for slot in Slot::group(group, DIGEST_GROUP_SLOTS) {
        let Some(chosen) = &states[slot].chosen else {
            continue;
        };
        bytes.extend(slot.number().to_le_bytes());
        bytes.extend(chosen.version.to_le_bytes());
        bytes.extend(chosen.epoch.counter.to_le_bytes());
        bytes.extend(chosen.epoch.node.0.to_le_bytes());
    }
    xxh3_64(&bytes)
}
