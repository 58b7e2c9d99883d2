//! How records spread: who has been told nothing for a while is told hashes of all records, and
//! answers with the records where its own differ. Newer ones are learned, older ones ignored, so
//! that all nodes end with the newest whoever speaks first.

use std::collections::BTreeMap;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::ignored::IgnoreReason;
use super::message::ConsensusMessage;
use super::slot_table::SlotTable;
use super::state::AcceptorState;
use crate::types::{MonoTime, NodeId, SLOT_COUNT, Slot, SlotRecord};

/// Slots under one hash.
const GROUP_SLOTS: usize = 64;
const GROUPS: usize = SLOT_COUNT as usize / GROUP_SLOTS;

/// How long a record may be on its way: a hundred bytes, where a path carries 20 KB a second.
const RECORD_TRANSMISSION: Duration = Duration::from_millis(5);

/// Whose turn it is, and when.
#[derive(Debug, Default)]
pub(super) struct Gossip {
    next_at: MonoTime,
    last: Option<NodeId>,
    /// Until when the records that a peer was told may be on their way, where they were many.
    on_their_way: BTreeMap<NodeId, MonoTime>,
}

impl Gossip {
    /// Tells the next peer in turn, if it is time.
    pub(super) fn on_tick(&mut self, ledger: &mut SlotTable) {
        if ledger.now < self.next_at {
            return;
        }
        self.next_at = ledger.now.plus(ledger.settings.digest_interval);
        let after = |it: &&NodeId| self.last.is_none_or(|last| **it > last);
        let next = ledger.peers.iter().find(after);
        let Some(&peer) = next.or_else(|| ledger.peers.first()) else {
            return;
        };
        self.last = Some(peer);
        tell_digest(ledger, peer);
    }

    /// Answers a digest with the records of all groups that differ. Not while earlier ones may be on their
    /// way: told again each second, they would hold up all that comes after them.
    pub(super) fn on_digest(&mut self, ledger: &mut SlotTable, from: NodeId, groups: &[u64]) {
        if groups.len() != GROUPS {
            ledger.refusals.record(IgnoreReason::WrongSize);
            return;
        }
        let until = self.on_their_way.get(&from);
        if until.is_some_and(|until| ledger.now < *until) {
            return;
        }
        let own = ledger.digest();
        let mut told: usize = 0;
        for slot in Slot::all() {
            let group = slot.index() / GROUP_SLOTS;
            if own.get(group) != groups.get(group) && ledger.chosen(slot).is_some() {
                ledger.out.tell_one(from, slot);
                told = told.saturating_add(1);
            }
        }
        let many = told.saturating_sub(GROUP_SLOTS);
        let many = u32::try_from(many).unwrap_or(u32::MAX);
        let until = ledger.now.plus(RECORD_TRANSMISSION.saturating_mul(many));
        self.on_their_way.insert(from, until);
    }

    /// R6: what was on its way to a peer is lost with the connection.
    pub(super) fn lose(&mut self, peer: NodeId) {
        self.on_their_way.remove(&peer);
    }
}

/// The hashes of all records, each worked out when it is asked for and its records have changed.
#[derive(Debug)]
pub(super) struct Digest([Option<u64>; GROUPS]);

impl Default for Digest {
    fn default() -> Self {
        Self([None; GROUPS])
    }
}

impl Digest {
    /// The record of the slot has changed.
    pub(super) fn forget(&mut self, slot: Slot) {
        if let Some(group) = self.0.get_mut(slot.index() / GROUP_SLOTS) {
            *group = None;
        }
    }

    /// Of each group of slots, in order, its hash.
    pub(super) fn of(&mut self, registers: &[AcceptorState]) -> Vec<u64> {
        let groups = self.0.iter_mut().zip(registers.chunks(GROUP_SLOTS));
        let groups = groups.zip((0..).step_by(GROUP_SLOTS));
        let groups = groups.map(|((group, registers), first)| {
            *group.get_or_insert_with(|| hash(Slot::all().skip(first).zip(registers)))
        });
        groups.collect()
    }
}

/// Tells a peer the hashes of all records.
pub(super) fn tell_digest(ledger: &mut SlotTable, peer: NodeId) {
    let groups = ledger.digest();
    ledger.out.answer(peer, ConsensusMessage::Digest { groups });
}

/// Learns what is newer.
pub(super) fn on_chosen(ledger: &mut SlotTable, records: &[SlotRecord]) {
    if records.len() > usize::from(SLOT_COUNT) {
        ledger.refusals.record(IgnoreReason::WrongSize);
        return;
    }
    for it in records {
        ledger.hear(it.slot, it.chosen);
    }
}

/// Of the records of a group one hash: xxh3 over slot (u16), version (u64), counter (u64) and node
/// (u128) of the epoch, little-endian, of each slot of which something is known.
fn hash<'r>(registers: impl Iterator<Item = (Slot, &'r AcceptorState)>) -> u64 {
    let mut bytes = Vec::with_capacity(GROUP_SLOTS * 34);
    for (slot, register) in registers {
        let Some(chosen) = &register.chosen else {
            continue;
        };
        bytes.extend(slot.number().to_le_bytes());
        bytes.extend(chosen.version.to_le_bytes());
        bytes.extend(chosen.epoch.counter.to_le_bytes());
        bytes.extend(chosen.epoch.node.0.to_le_bytes());
    }
    xxh3_64(&bytes)
}
