//! The messages of the consensus protocol.
//!
//! A message covers many slots, so that one fsync serves them all. Each slot is handled on its own:
//! a rejected slot does not affect the others, and a message can be
//! [split](ConsensusMessage::split) freely. Deserialization enforces the list limits below.

use ratelimit_core::encoding::bounded;
use ratelimit_core::types::{
    Epoch, NodeId, Position, SLOT_COUNT, Slot, SlotConfig, SlotPosition, SlotRecord, SlotSet,
    SlotTime,
};
use serde::{Deserialize, Serialize};

use super::state::Vote;

// List limits per message. With maximum-size items, every message still fits in one frame.
const MAX_PROMISES: usize = 100;
const MAX_REJECTIONS: usize = 100;
const MAX_PROPOSALS: usize = 180;
const MAX_RECORDS: usize = 380;
const MAX_ADOPTIONS: usize = 800;

/// Slots covered by one hash of a [`ConsensusMessage::Digest`].
pub(super) const DIGEST_GROUP_SLOTS: usize = 64;
/// Hashes in a [`ConsensusMessage::Digest`].
pub(super) const DIGEST_GROUPS: usize = SLOT_COUNT as usize / DIGEST_GROUP_SLOTS;

/// A message between the consensus state machines of two nodes.
///
/// It must never be carried over to a later connection (R6). The order of variants and fields is
/// part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "messages are few and short-lived"
)]
pub enum ConsensusMessage {
    /// Paxos phase 1a (T1): requests a promise for the sender's ballot.
    Prepare { ballot: Epoch, slots: SlotSet },
    /// Paxos phase 1b (R3): the reply to `Prepare`.
    ///
    /// A replica also sends it unprompted, with the owner's epoch as `ballot` and only rejections,
    /// to report that it has promised a higher ballot.
    Promise {
        ballot: Epoch,
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_PROMISES>")]
        slots: Vec<SlotPromise>,
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_REJECTIONS>")]
        rejected: Vec<SlotRejection>,
    },
    /// Paxos phase 2a: proposes the sender's own configurations (T7), or ones that it found already
    /// accepted (T4).
    Accept {
        ballot: Epoch,
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_PROPOSALS>")]
        slots: Vec<Proposal>,
    },
    /// Paxos phase 2b (R4): the reply to `Accept`.
    Accepted {
        ballot: Epoch,
        slots: SlotSet,
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_REJECTIONS>")]
        rejected: Vec<SlotRejection>,
    },
    /// Anti-entropy: one hash of the sender's chosen configurations per group of slots. The
    /// receiver replies with `Chosen` for the groups that differ.
    Digest {
        #[serde(deserialize_with = "bounded::at_most::<_, _, DIGEST_GROUPS>")]
        groups: Vec<u64>,
    },
    /// The newest chosen configurations that the sender knows.
    Chosen {
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_RECORDS>")]
        records: Vec<SlotRecord>,
    },
    /// Ends the reply to `Digest`, which consists of zero or more `Chosen`.
    DigestAnswered,
    /// Installs without a transfer (T6): a replica whose data is exactly at the given position
    /// relabels it as `(ballot, 0)`.
    AdoptEpoch {
        ballot: Epoch,
        /// The position and slot clock of the data that the proposer installed.
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_ADOPTIONS>")]
        slots: Vec<SlotPosition>,
    },
    /// The reply to `AdoptEpoch`.
    EpochAdopted {
        ballot: Epoch,
        /// Slots that are now at `(ballot, 0)`, synced.
        slots: SlotSet,
        /// Slots with a higher promise or different data.
        rejected: SlotSet,
    },
    /// Asks whether the receiver gets heartbeats from `owner`, which the sender suspects.
    PreVote { owner: NodeId },
    /// The reply to `PreVote`.
    PreVoteReply { owner: NodeId, owner_alive: bool },
}

impl ConsensusMessage {
    /// Splits the message into one or more messages that each fit in a frame.
    pub(crate) fn split(self) -> Vec<Self> {
        match self {
            Self::Prepare { .. }
            | Self::Digest { .. }
            | Self::DigestAnswered
            | Self::EpochAdopted { .. }
            | Self::PreVote { .. }
            | Self::PreVoteReply { .. } => vec![self],
            Self::Promise {
                ballot,
                slots,
                rejected,
            } => {
                let promises = chunks(slots, MAX_PROMISES);
                let rejections = chunks(rejected, MAX_REJECTIONS);
                zip_padded(promises, rejections)
                    .map(|(slots, rejected)| Self::Promise {
                        ballot,
                        slots,
                        rejected,
                    })
                    .collect()
            }
            Self::Accept { ballot, slots } => chunks(slots, MAX_PROPOSALS)
                .map(|slots| Self::Accept { ballot, slots })
                .collect(),
            Self::Accepted {
                ballot,
                slots,
                rejected,
            } => zip_padded(std::iter::once(slots), chunks(rejected, MAX_REJECTIONS))
                .map(|(slots, rejected)| Self::Accepted {
                    ballot,
                    slots,
                    rejected,
                })
                .collect(),
            Self::Chosen { records } => chunks(records, MAX_RECORDS)
                .map(|records| Self::Chosen { records })
                .collect(),
            Self::AdoptEpoch { ballot, slots } => chunks(slots, MAX_ADOPTIONS)
                .map(|slots| Self::AdoptEpoch { ballot, slots })
                .collect(),
        }
    }
}

/// Splits `items` into chunks of at most `max`. An empty list yields one empty chunk.
fn chunks<T>(items: Vec<T>, max: usize) -> impl Iterator<Item = Vec<T>> {
    let count = items.len().div_ceil(max).max(1);
    let mut items = items.into_iter();
    (0..count).map(move |_| items.by_ref().take(max).collect())
}

/// Like `zip`, but pads the shorter iterator with default values.
fn zip_padded<A: Default, B: Default>(
    mut a: impl Iterator<Item = A>,
    mut b: impl Iterator<Item = B>,
) -> impl Iterator<Item = (A, B)> {
    std::iter::from_fn(move || match (a.next(), b.next()) {
        (None, None) => None,
        (a, b) => Some((a.unwrap_or_default(), b.unwrap_or_default())),
    })
}

/// An acceptor's promise for one slot.
///
/// No lower ballot can change the slot's data any more, so the proposer can fetch it later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotPromise {
    pub slot: Slot,
    /// The newest configuration that the acceptor knows to be chosen.
    pub(crate) chosen: Option<SlotConfig>,
    /// Its last accepted proposal.
    pub accepted: Option<Vote>,
    pub data: PromisedData,
    /// The highest slot time that its data has seen.
    pub clock: SlotTime,
}

/// What an acceptor has of a slot's data, and up to which position (R5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromisedData {
    /// No data, or data with unknown gaps.
    Invalid,
    /// A power loss may have taken commits that followed this position.
    Truncated(Position),
    /// Nothing is missing.
    Complete(Position),
    /// Truncated, on a node that demands a quarantine for that. It counts towards no quorum, but it
    /// has all that the node had synced, so a quarantined slot may restart from it.
    Distrusted(Position),
}

impl SlotPromise {
    pub const fn is_complete(&self) -> bool {
        matches!(self.data, PromisedData::Complete(_))
    }

    /// Whether the data is complete or truncated, and so can count towards a quorum.
    pub const fn has_trusted_data(&self) -> bool {
        matches!(
            self.data,
            PromisedData::Complete(_) | PromisedData::Truncated(_)
        )
    }

    /// The position of the data. Invalid data ranks below all other.
    pub fn position(&self) -> Position {
        match self.data {
            PromisedData::Invalid => Position::default(),
            PromisedData::Distrusted(position)
            | PromisedData::Truncated(position)
            | PromisedData::Complete(position) => position,
        }
    }
}

/// An acceptor's rejection of one slot, with what the proposer needs to catch up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotRejection {
    pub(crate) slot: Slot,
    /// The acceptor's current promise.
    pub(crate) promised: Epoch,
    /// The newest configuration that the acceptor knows to be chosen.
    pub(crate) chosen: Option<SlotConfig>,
}

/// One slot of a [`ConsensusMessage::Accept`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub slot: Slot,
    /// The newest configuration that the proposer knows to be chosen.
    pub(crate) base: SlotConfig,
    /// The proposed successor of `base`.
    pub proposed: SlotConfig,
}
