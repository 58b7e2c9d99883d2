//! What nodes tell each other about slots. Each belongs to one connection between one life of the
//! sender and one of the receiver (R6); the edge never carries one over to another connection.
//!
//! A message holds many slots. A refused slot never fails its neighbours, and one synced write
//! covers all that a message asks for.

use crate::types::{
    Epoch, NodeId, Position, Slot, SlotConfig, SlotPosition, SlotRecord, SlotSet, SlotTime,
};

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "few at a time, each consumed at once"
)]
pub(crate) enum ConsensusMessage {
    /// T1: promise this ballot for these slots, and tell what you hold.
    Prepare {
        /// The sender's ballot; its node is the sender.
        ballot: Epoch,
        /// Which slots.
        slots: SlotSet,
    },
    /// R3: promised; or, for a slot that was promised to a higher ballot, what was.
    Promise {
        /// The ballot of the `Prepare`.
        ballot: Epoch,
        /// Each slot that the ballot was promised.
        slots: Vec<SlotPromise>,
        /// Each that it was not.
        rejected: Vec<SlotRejection>,
    },
    /// T7, or T4 for a configuration that was found: accept these.
    Accept {
        /// The sender's ballot.
        ballot: Epoch,
        /// What to accept.
        slots: Vec<Proposal>,
    },
    /// R4: accepted and synced.
    Accepted {
        /// The ballot of the `Accept`.
        ballot: Epoch,
        /// The slots that were accepted.
        slots: SlotSet,
        /// Those that were not.
        rejected: Vec<SlotRejection>,
    },
    /// Hashes of the sender's newest records, 64 slots to a group: what differs is told in answer.
    Digest {
        /// One hash a group, in order.
        groups: Vec<u64>,
    },
    /// Configurations that are chosen: sent when a slot has a new owner, and where a digest differed.
    Chosen {
        /// The newest that the sender knows, one a slot.
        records: Vec<SlotRecord>,
    },
    /// T6, for replicas that hold exactly what the candidate has installed: it becomes `(ballot, 0)`.
    AdoptEpoch {
        /// The sender's ballot.
        ballot: Epoch,
        /// Of each slot what the candidate's state was made of, and the highest slot time that it has seen.
        slots: Vec<SlotPosition>,
    },
    /// R2: these are at `(ballot, 0)`, synced.
    EpochAdopted {
        /// The ballot of the `AdoptEpoch`.
        ballot: Epoch,
        /// The slots that are.
        slots: SlotSet,
        /// Those that are not: something higher was promised, or the state is another.
        rejected: SlotSet,
    },
    /// Has this owner spoken to you lately?
    PreVote {
        /// The owner that the sender does not hear any more.
        owner: NodeId,
    },
    /// It has, or has not.
    PreVoteReply {
        /// The owner that was asked about.
        owner: NodeId,
        /// Whether it has.
        owner_alive: bool,
    },
}

/// What a replica that has promised holds of a slot. Below the promised ballot none of it can change
/// any more, so that the state itself may be fetched later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SlotPromise {
    /// Which slot.
    pub(crate) slot: Slot,
    /// The newest configuration known to be chosen.
    pub(crate) chosen: Option<SlotConfig>,
    /// What it has accepted but does not know to be chosen.
    pub(crate) accepted: Option<(Epoch, SlotConfig)>,
    /// How far its state is; [`Position::default`] if nobody can say.
    pub(crate) position: Position,
    /// The highest slot time that its state has seen.
    pub(crate) clock: SlotTime,
    /// Whether the state is all there. If not, and it has a position, it was cut short by a loss of power.
    pub(crate) complete: bool,
}

impl SlotPromise {
    /// R5: whether the state is all there.
    pub(super) const fn is_complete(&self) -> bool {
        self.complete
    }

    /// Whether the state is all there, or lacks only what was not synced when the power failed.
    pub(crate) fn has_data(&self) -> bool {
        self.complete || self.position != Position::default()
    }
}

/// Why a slot was refused: both are above what the sender of the request knew.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SlotRejection {
    /// Which slot.
    pub(crate) slot: Slot,
    /// What was promised.
    pub(crate) promised: Epoch,
    /// The newest configuration known to be chosen.
    pub(crate) chosen: Option<SlotConfig>,
}

/// A configuration to accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Proposal {
    /// Which slot.
    pub(crate) slot: Slot,
    /// What the proposer knows to be chosen.
    pub(crate) base: SlotConfig,
    /// Of the version behind it.
    pub(crate) proposed: SlotConfig,
}
