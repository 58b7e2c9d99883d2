//! The Paxos acceptor: handles `Prepare` (R3) and `Accept` (R4).
//!
//! A reply is sent only after the write that it depends on is synced. A `Promise` also waits until
//! the slots are frozen, so that no lower ballot can change the data that it describes. The local
//! proposer goes through the same acceptor and waits for the same writes.

use std::collections::BTreeMap;

use ratelimit_core::types::{
    Epoch, NodeId, Position, Replicas, Slot, SlotPosition, SlotSet, SlotTime,
};

use super::context::RoleContext;
use super::event::TaskId;
use super::ignored::IgnoreReason;
use super::message::{ConsensusMessage, PromisedData, Proposal, SlotPromise, SlotRejection};
use super::state::is_well_formed;

/// Maximum replies waiting for the disk. Further requests are dropped, and their senders retry.
pub(super) const MAX_PENDING_REPLIES: usize = 1024;

/// Applies requests to the slot table and holds each reply until it is safe to send.
#[derive(Debug, Default)]
pub(super) struct Acceptor {
    pending: Vec<PendingReply>,
}

#[derive(Debug)]
struct PendingReply {
    to: NodeId,
    ballot: Epoch,
    kind: ReplyKind,
    granted: SlotSet,
    rejected: Vec<SlotRejection>,
    /// The unfinished write of the acceptor states.
    persist: Option<TaskId>,
    /// The unfinished freeze. Only promises have one.
    freeze: Option<TaskId>,
    /// The positions that the freeze reported.
    frozen: BTreeMap<Slot, SlotPosition>,
}

#[derive(Debug, Clone, Copy)]
enum ReplyKind {
    Promise,
    Accepted,
}

impl Acceptor {
    /// Promises `ballot` for each slot where it is the highest so far, and freezes those slots.
    pub(super) fn on_prepare(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        ballot: Epoch,
        slots: &SlotSet,
    ) {
        if !self.admit(cx, from) {
            return;
        }
        let mut reply = PendingReply::new(from, ballot, ReplyKind::Promise);
        for slot in slots.iter() {
            if let Some(task) = cx.promise(slot, ballot) {
                reply.granted.insert(slot);
                reply.persist = Some(task);
                reply.freeze = Some(cx.outbox().freeze(slot));
            } else {
                reply.rejected.push(cx.slots().rejection(slot));
            }
        }
        self.pending.push(reply);
    }

    /// Accepts each valid proposal that R4 allows. Invalid proposals get no reply.
    pub(super) fn on_accept(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        ballot: Epoch,
        proposals: &[Proposal],
    ) {
        if !self.admit(cx, from) {
            return;
        }
        let mut reply = PendingReply::new(from, ballot, ReplyKind::Accepted);
        for proposal in proposals {
            let slot = proposal.slot;
            if let Err(reason) = validate_proposal(cx, ballot, proposal) {
                cx.ignore(reason);
            } else if cx.accept(slot, ballot, proposal.base, proposal.proposed) {
                reply.granted.insert(slot);
                reply.persist = Some(cx.outbox().persist(slot));
            } else {
                reply.rejected.push(cx.slots().rejection(slot));
            }
        }
        self.pending.push(reply);
    }

    /// Whether there is capacity for another request. The local proposer is always admitted.
    fn admit(&self, cx: &mut RoleContext, from: NodeId) -> bool {
        let admitted = from == cx.me() || self.pending.len() < MAX_PENDING_REPLIES;
        if !admitted {
            cx.ignore(IgnoreReason::Busy);
        }
        admitted
    }

    pub(super) fn on_persisted(&mut self, task: TaskId) {
        for reply in &mut self.pending {
            reply.persist.take_if(|pending| *pending == task);
        }
    }

    pub(super) fn on_frozen(&mut self, task: TaskId, positions: &[SlotPosition]) {
        for reply in &mut self.pending {
            if reply.freeze == Some(task) {
                reply.freeze = None;
                let granted = positions
                    .iter()
                    .filter(|at| reply.granted.contains(at.slot));
                reply.frozen = granted.map(|&at| (at.slot, at)).collect();
            }
        }
    }

    /// Discards the replies to `peer`, which must not be sent on a later connection (R6).
    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.pending.retain(|reply| reply.to != peer);
    }

    /// Sends the replies that are ready, and returns those addressed to the local proposer.
    pub(super) fn flush_replies(&mut self, cx: &mut RoleContext) -> Vec<ConsensusMessage> {
        let is_ready = |reply: &mut PendingReply| reply.persist.is_none() && reply.freeze.is_none();
        let mut local = Vec::new();
        for reply in self.pending.extract_if(.., is_ready) {
            let to = reply.to;
            let is_empty = reply.granted.is_empty() && reply.rejected.is_empty();
            let message = reply.into_message(cx);
            if to == cx.me() {
                local.push(message);
            } else if !is_empty {
                cx.outbox().send(to, message);
            }
        }
        local
    }
}

/// Checks that a correct proposer can have sent `proposal`. Its epoch may be below `ballot`,
/// because a proposer completes earlier proposals unchanged (T4).
fn validate_proposal(
    cx: &RoleContext,
    ballot: Epoch,
    proposal: &Proposal,
) -> Result<(), IgnoreReason> {
    let Proposal { base, proposed, .. } = proposal;
    let state = cx.slots().state(proposal.slot);
    if !is_well_formed(base) || !is_well_formed(proposed) {
        Err(IgnoreReason::MalformedConfiguration)
    } else if base.version.checked_add(1) != Some(proposed.version)
        || proposed.epoch > ballot
        || base.epoch >= proposed.epoch
    {
        Err(IgnoreReason::OutOfSequence)
    } else if !base.replicas.contains(cx.me()) {
        Err(IgnoreReason::NotAnAcceptor)
    } else if !state.agrees_with(base) {
        Err(IgnoreReason::Contradiction)
    } else if base.replicas == Replicas::single(cx.me()) && state.promised < ballot {
        // As the only replica, this node is the quorum whose promise the proposer needed (T2).
        Err(IgnoreReason::NotPrepared)
    } else {
        Ok(())
    }
}

impl PendingReply {
    const fn new(to: NodeId, ballot: Epoch, kind: ReplyKind) -> Self {
        Self {
            to,
            ballot,
            kind,
            granted: SlotSet::EMPTY,
            rejected: Vec::new(),
            persist: None,
            freeze: None,
            frozen: BTreeMap::new(),
        }
    }

    fn into_message(mut self, cx: &RoleContext) -> ConsensusMessage {
        let table = cx.slots();
        let ballot = self.ballot;
        match self.kind {
            ReplyKind::Accepted => ConsensusMessage::Accepted {
                ballot,
                slots: self.granted,
                rejected: self.rejected,
            },
            ReplyKind::Promise => {
                let mut slots = Vec::with_capacity(self.granted.len());
                for slot in self.granted.iter() {
                    if table.state(slot).promised == ballot {
                        slots.push(self.promise(cx, slot));
                    } else {
                        // A higher ballot was promised while the write was in progress.
                        self.rejected.push(table.rejection(slot));
                    }
                }
                ConsensusMessage::Promise {
                    ballot,
                    slots,
                    rejected: self.rejected,
                }
            }
        }
    }

    fn promise(&self, cx: &RoleContext, slot: Slot) -> SlotPromise {
        let state = cx.slots().state(slot);
        let frozen = self.frozen.get(&slot);
        let data = match frozen.map(|frozen| frozen.position) {
            Some(position) if state.is_complete() => PromisedData::Complete(position),
            Some(position) if state.has_data() && position != Position::default() => {
                if cx.config().accepts_truncated_data {
                    PromisedData::Truncated(position)
                } else {
                    PromisedData::Distrusted(position)
                }
            }
            // The freeze has not reported the slot, or nothing usable is left of its data.
            Some(_) | None => PromisedData::Invalid,
        };
        let clock = frozen.map_or(SlotTime::ZERO, |frozen| frozen.clock);
        SlotPromise {
            slot,
            chosen: state.chosen,
            accepted: state.accepted,
            data,
            clock,
        }
    }
}
