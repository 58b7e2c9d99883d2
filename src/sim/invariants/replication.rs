//! Checks the tables of owners and replicas, and what replicas acknowledge.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use ratelimit_cluster::consensus::{ConsensusEffect, ConsensusMessage};
use ratelimit_core::protocol::provisional::NeededCommit;
use ratelimit_core::protocol::replication::ReplicaFrame;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::runtime::simulation::{CommitEvent, ReleaseEvent, TransferEvent};
use ratelimit_core::types::{DurabilityLevel, Epoch, Position, Slot, SlotSet};
use ratelimit_engine::Engine;
use ratelimit_engine::storage::memory::DiskAccess;
use ratelimit_engine::table::FuzzySnapshot;
use ratelimit_engine::table::codec::decode_row;

use super::History;
use crate::hardware::network::MachineId;
use crate::recorder::violation;

#[derive(Debug, Default)]
pub(crate) struct ReplicationChecker {
    /// The highest position that any owner has committed.
    latest: BTreeMap<Slot, Position>,
    nodes: BTreeMap<MachineId, NodeRecord>,
    transferred_bytes: BTreeMap<Slot, u64>,
}

/// What a node has done since it last started.
#[derive(Debug, Default)]
struct NodeRecord {
    engine: Weak<Engine>,
    installed: BTreeMap<Slot, Position>,
    appended: BTreeMap<Slot, Position>,
    /// What was appended when the disk was last synced.
    synced: BTreeMap<Slot, Position>,
    /// The last ballot promised to another node, and the position reported with it.
    promised: BTreeMap<Slot, (Epoch, Position)>,
    /// The last commit that has arrived on each stream.
    received: BTreeMap<(u64, Slot), Position>,
    /// The epochs in which each stream's acknowledgements count, according to its replies.
    in_sync: BTreeMap<(u64, Slot), Epoch>,
}

impl ReplicationChecker {
    /// The bytes that all transfers so far have sent for `slots`.
    pub(crate) fn transferred_bytes(&self, slots: &SlotSet) -> u64 {
        slots
            .iter()
            .filter_map(|slot| self.transferred_bytes.get(&slot))
            .sum()
    }

    pub(crate) fn observe(&mut self, id: MachineId, event: &dyn Any, history: &History) {
        let node = self.nodes.entry(id).or_default();
        let check_grants = |node: &NodeRecord, slot, invariant| {
            let engine = node.engine();
            let latest = self.latest.get(&slot).copied().unwrap_or_default();
            if engine.table().slots().position(slot) >= latest
                && let Some(details) = find_missing_grants(&engine, slot, history)
            {
                violation(invariant, format!("node {id} {details}"));
            }
        };
        if let Some(engine) = event.downcast_ref::<Arc<Engine>>() {
            *node = NodeRecord::default();
            node.engine = Arc::downgrade(engine);
        } else if let Some((stream, frame)) = event.downcast_ref::<(u64, ReplicaFrame)>() {
            node.check_reply(id, *stream, frame);
        } else if let Some(ReleaseEvent(commit)) = event.downcast_ref() {
            node.check_release(id, commit);
        } else if let Some(DiskAccess::Synced(_)) = event.downcast_ref() {
            node.synced.clone_from(&node.appended);
        } else if let Some(ConsensusEffect::Serve { slots }) = event.downcast_ref() {
            for &(slot, _) in slots {
                check_grants(node, slot, "I2: a new owner has every grant");
            }
        } else if let Some(effect) = event.downcast_ref() {
            node.check_effect(id, effect);
        } else if let Some(&TransferEvent::Sent(slot, bytes)) = event.downcast_ref() {
            *self.transferred_bytes.entry(slot).or_default() += bytes;
        } else if let Some(&event) = event.downcast_ref::<CommitEvent>() {
            match event {
                CommitEvent::Taken(slot, position) => raise(&mut self.latest, slot, position),
                CommitEvent::Received(stream, slot, position) => {
                    node.received.insert((stream, slot), position);
                }
                CommitEvent::Applied(slot) => {
                    check_grants(node, slot, "I5: a current replica has every grant");
                }
                CommitEvent::Appended(slot, position) => raise(&mut node.appended, slot, position),
            }
        }
    }
}

impl NodeRecord {
    fn check_effect(&mut self, id: MachineId, effect: &ConsensusEffect) {
        match effect {
            &ConsensusEffect::Install {
                epoch, ref slots, ..
            } => {
                for install in slots {
                    let slot = install.slot;
                    let index = install.index;
                    let old = self.engine().table().slots().position(slot);
                    let new = Position { epoch, index };
                    if new < old {
                        let details = format!("node {id}, slot {slot}: from {old:?} to {new:?}");
                        violation("R2: data never goes backwards", details);
                    }
                    self.installed.insert(slot, new);
                }
            }
            ConsensusEffect::Send {
                message: ConsensusMessage::Promise { ballot, slots, .. },
                ..
            } => {
                for promise in slots {
                    let slot = promise.slot;
                    let position = promise.position();
                    self.promised.insert(slot, (*ballot, position));
                    if let Some(&installed) = self.installed.get(&slot)
                        && promise.is_complete()
                        && *ballot > installed.epoch
                        && position < installed
                    {
                        let details = format!("node {id} installed {installed:?}: {promise:?}");
                        violation("R2: a promise includes the last install", details);
                    }
                }
            }
            // The slots will be reported in sync again.
            ConsensusEffect::Follow { slots } => {
                let slots: SlotSet = slots.iter().map(|&(slot, _)| slot).collect();
                self.in_sync.retain(|&(_, slot), _| !slots.contains(slot));
            }
            _ => {}
        }
    }

    /// Checks everything that the owner may count as acknowledged once it has read `frame`.
    fn check_reply(&mut self, id: MachineId, stream: u64, frame: &ReplicaFrame) {
        let mut acknowledged = Vec::new();
        match frame {
            ReplicaFrame::InSync { slots } => {
                for &(slot, position) in slots {
                    raise(&mut self.appended, slot, position);
                    self.in_sync.insert((stream, slot), position.epoch);
                    acknowledged.push(slot);
                }
            }
            ReplicaFrame::Applied {
                rejected: slots, ..
            }
            | ReplicaFrame::OutOfSync { slots } => {
                for slot in slots.iter() {
                    self.in_sync.remove(&(stream, slot));
                }
            }
            ReplicaFrame::Synced { .. } | ReplicaFrame::StaleEpoch { .. } => {}
        }
        if matches!(frame, ReplicaFrame::Applied { .. }) {
            let received = self.received.keys().filter(|&&(on, _)| on == stream);
            acknowledged.extend(received.map(|&(_, slot)| slot));
        }

        for slot in acknowledged {
            let received = self
                .received
                .get(&(stream, slot))
                .copied()
                .unwrap_or_default();
            if self.in_sync.get(&(stream, slot)) != Some(&received.epoch) {
                continue;
            }
            let details = || format!("node {id} acknowledges {received:?} of slot {slot}");
            if self.appended[&slot] < received {
                violation("O3: a replica has what it acknowledges", details());
            }
            if self.has_promised_without(slot, received) {
                violation("R1: a promise stops acknowledgements", details());
            }
        }
    }

    /// Checks a commit on the strength of which the node releases a provisional decision.
    fn check_release(&self, id: MachineId, commit: &NeededCommit) {
        let slot = Slot::new(commit.slot).expect("the slot exists");
        let stored = match commit.level {
            DurabilityLevel::Appended => self.appended.get(&slot),
            DurabilityLevel::Synced => self.synced.get(&slot),
        };
        let details = || format!("node {id} releases {commit:?}, and has stored {stored:?}");
        // A snapshot can overtake the stream. Its commits are synced with it, and never appended.
        let is_in_snapshot = self.installed.get(&slot).is_some_and(|installed| {
            installed.epoch == commit.position.epoch && installed.index >= commit.position.index
        });
        if stored < Some(&commit.position) && !is_in_snapshot {
            violation("O3: a forwarder has what it releases", details());
        }
        if self.has_promised_without(slot, commit.position) {
            violation("R1: a promise stops releases", details());
        }
    }

    /// Whether the node has promised a ballot above the epoch of `commit`, and not reported it.
    fn has_promised_without(&self, slot: Slot, commit: Position) -> bool {
        let promised = self.promised.get(&slot);
        promised.is_some_and(|&(ballot, reported)| ballot > commit.epoch && reported < commit)
    }

    fn engine(&self) -> Arc<Engine> {
        self.engine.upgrade().expect("the node is running")
    }
}

/// Describes a key of `slot` that counts fewer permits than clients have been granted, and is not
/// quarantined. Tables cannot be compared for equality instead: snapshots and checkpoints may
/// include changes that were never committed.
fn find_missing_grants(engine: &Engine, slot: Slot, history: &History) -> Option<String> {
    let table = engine.table();
    let hasher = KeyHasher::new(&engine.info().key_secret);
    let expected = history.live_permits(|key| hasher.key(key).slot() == slot);
    if expected.is_empty() {
        return None;
    }

    // A snapshot includes the keys that were evicted.
    let mut snapshot = FuzzySnapshot::new(SlotSet::from_iter([slot]));
    let mut rows = Vec::new();
    let store = engine.slots().stored_rows();
    while snapshot.next_chunk(table, store, &mut rows).ok()? {}
    let now = table.slots().time(slot, engine.now());
    expected.into_iter().find_map(|(policy, key, permits)| {
        let id = hasher.key(key).state_id(hasher.policy(policy.name));
        let row = rows.iter().rfind(|(other, _)| *other == id);
        let state = row.map(|(_, row)| decode_row(id, row).expect("a snapshot has valid rows"));
        if let Some(state) = &state
            && state.is_quarantine()
        {
            return None;
        }

        let counted: u64 = state.map_or(0, |state| {
            let window = state.key.windows().next().expect("the policy has a window");
            let oldest = window.oldest_live_start(now);
            let live = state
                .key
                .buckets(0)
                .into_iter()
                .filter(|it| it.start >= oldest);
            live.map(|bucket| bucket.permits).sum()
        });
        let quarantine_ms = table
            .quarantines()
            .slot_left_ms(slot, policy.window, engine.now());
        if counted >= permits || quarantine_ms > 0 {
            return None;
        }

        let name = policy.name;
        let position = table.slots().position(slot);
        Some(format!(
            "counts {counted} of {permits} for {name}/{key} in slot {slot} at {position:?}"
        ))
    })
}

fn raise(positions: &mut BTreeMap<Slot, Position>, slot: Slot, position: Position) {
    let highest = positions.entry(slot).or_default();
    *highest = position.max(*highest);
}
