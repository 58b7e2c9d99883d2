//! What this node does as a replica: R3 (seal) and R4 (accept), many slots at a time, one synced
//! write for a message, and no answer before it.
//!
//! It leaves out who asks and why. The node's own procedure asks in the same way, and is answered
//! as late. Invariant: an answer leaves after the write that it rests on is synced, and a seal's
//! also after granting has stopped and what was granted is in the state (so that below the ballot
//! it can not change any more).

use super::config::MAX_PENDING_REPLIES;
use super::event::TaskId;
use super::ignored::IgnoreReason;
use super::message::{ConsensusMessage, Proposal, SlotPromise, SlotRejection};
use super::slot_table::SlotTable;
use super::state::is_well_formed;
use crate::types::{Epoch, NodeId, Position, Replicas, Slot, SlotPosition, SlotSet};

/// An answer that waits for the disk.
#[derive(Debug)]
pub(super) struct PendingReply {
    to: NodeId,
    ballot: Epoch,
    granted: SlotSet,
    refused: Vec<SlotRejection>,
    persist: Option<TaskId>,
    /// Only a seal waits for a freeze too.
    freeze: Option<TaskId>,
    /// What the freeze reported, of a seal.
    frozen: Option<Vec<SlotPosition>>,
}

impl SlotTable {
    /// R3: promise, sync, freeze, then answer.
    pub(super) fn seal_for(&mut self, to: NodeId, ballot: Epoch, slots: &SlotSet) {
        if self.is_busy(to) {
            return;
        }
        let mut owed = PendingReply {
            to,
            ballot,
            granted: SlotSet::EMPTY,
            refused: Vec::new(),
            persist: None,
            freeze: None,
            frozen: Some(Vec::new()),
        };
        for slot in slots.iter() {
            if let Some(task) = self.promise(slot, ballot) {
                owed.granted.insert(slot);
                owed.persist = Some(task);
                owed.freeze = Some(self.out.freeze(slot));
            } else {
                owed.refused.push(self.refused(slot));
            }
        }
        self.owed.push(owed);
    }

    /// R4: accept, sync, then answer.
    pub(super) fn accept_for(&mut self, to: NodeId, ballot: Epoch, proposals: &[Proposal]) {
        if self.is_busy(to) {
            return;
        }
        let mut owed = PendingReply {
            to,
            ballot,
            granted: SlotSet::EMPTY,
            refused: Vec::new(),
            persist: None,
            freeze: None,
            frozen: None,
        };
        for it in proposals {
            if !self.may_be_proposed(ballot, it) {
                continue;
            }
            if self.accept(it.slot, ballot, it.base, it.proposed) {
                owed.granted.insert(it.slot);
                owed.persist = Some(self.out.persist(it.slot));
            } else {
                owed.refused.push(self.refused(it.slot));
            }
        }
        self.owed.push(owed);
    }

    /// Whether a proposal can be one: of the next version, by its own ballot, or by an older one
    /// that was found (T4), for replicas that this node is one of.
    fn may_be_proposed(&mut self, ballot: Epoch, it: &Proposal) -> bool {
        let register = self.register(it.slot);
        let wrong = if !is_well_formed(&it.base) || !is_well_formed(&it.proposed) {
            IgnoreReason::MalformedConfiguration
        } else if it.base.version.checked_add(1) != Some(it.proposed.version)
            || it.proposed.epoch > ballot
            || it.base.epoch >= it.proposed.epoch
        {
            IgnoreReason::OutOfSequence
        } else if !it.base.replicas.contains(self.me) {
            IgnoreReason::NotAnAcceptor
        } else if !register.agrees_with(&it.base) {
            IgnoreReason::Contradiction
        } else if it.base.replicas == Replicas::single(self.me) && register.promised < ballot {
            // T2: alone it is the majority that must have promised first.
            IgnoreReason::NotPrepared
        } else {
            return true;
        };
        self.refusals.record(wrong);
        false
    }

    fn is_busy(&mut self, to: NodeId) -> bool {
        let busy = to != self.me && self.owed.len() >= MAX_PENDING_REPLIES;
        if busy {
            self.refusals.record(IgnoreReason::Busy);
        }
        busy
    }

    fn refused(&self, slot: Slot) -> SlotRejection {
        let register = self.register(slot);
        SlotRejection {
            slot,
            promised: register.promised,
            chosen: register.chosen,
        }
    }

    /// A write is synced.
    pub(super) fn note_persisted(&mut self, task: TaskId) {
        for owed in self.owed.iter_mut().filter(|it| it.persist == Some(task)) {
            owed.persist = None;
        }
    }

    /// Granting has stopped, and this is how far the state is.
    pub(super) fn note_frozen(&mut self, task: TaskId, slots: &[SlotPosition]) {
        for owed in self.owed.iter_mut().filter(|it| it.freeze == Some(task)) {
            owed.freeze = None;
            let granted = &owed.granted;
            let asked = slots.iter().filter(|it| granted.contains(it.slot));
            let mut frozen: Vec<_> = asked.copied().collect();
            frozen.sort_unstable_by_key(|it| it.slot);
            owed.frozen = Some(frozen);
        }
    }

    /// R6: answers to a connection that is gone are not given.
    pub(super) fn forget_owed(&mut self, peer: NodeId) {
        self.owed.retain(|it| it.to != peer);
    }

    /// Gives the answers that wait for nothing any more, and returns those to this node itself.
    pub(super) fn give_answers(&mut self) -> Vec<ConsensusMessage> {
        let ready = |it: &mut PendingReply| it.persist.is_none() && it.freeze.is_none();
        let ready: Vec<PendingReply> = self.owed.extract_if(.., ready).collect();
        let mut own = Vec::new();
        for owed in ready {
            let to = owed.to;
            // Of what cannot be proposed nothing is said.
            let is_empty = owed.granted.is_empty() && owed.refused.is_empty();
            let answer = self.answer(owed);
            if to == self.me {
                own.push(answer);
            } else if !is_empty {
                self.out.answer(to, answer);
            }
        }
        own
    }

    fn answer(&self, owed: PendingReply) -> ConsensusMessage {
        let PendingReply {
            ballot,
            granted,
            mut refused,
            frozen,
            ..
        } = owed;
        let Some(frozen) = frozen else {
            let slots = granted;
            return ConsensusMessage::Accepted {
                ballot,
                slots,
                rejected: refused,
            };
        };
        let mut slots = Vec::with_capacity(granted.len());
        for slot in granted.iter() {
            // A higher promise has been made while the disk was busy.
            if self.register(slot).promised != ballot {
                refused.push(self.refused(slot));
                continue;
            }
            slots.push(self.sealed(slot, &frozen));
        }
        ConsensusMessage::Promise {
            ballot,
            slots,
            rejected: refused,
        }
    }

    fn sealed(&self, slot: Slot, frozen: &[SlotPosition]) -> SlotPromise {
        let register = self.register(slot);
        let found = frozen.binary_search_by_key(&slot, |it| it.slot).ok();
        let found = found.and_then(|place| frozen.get(place));
        let (at, clock) = found.map(|it| (it.position, it.clock)).unwrap_or_default();
        SlotPromise {
            slot,
            chosen: register.chosen,
            accepted: register.accepted,
            position: if register.has_data() {
                at
            } else {
                Position::default()
            },
            clock,
            // What is not reported is not there.
            complete: register.is_complete() && found.is_some(),
        }
    }
}
