//! The messages for fetching slot snapshots and policy sets from another node.
//!
//! Each transfer has its own stream: one [`SnapshotRequest`], then [`SnapshotChunk`]s up to an
//! `End` or `Rejected`. If the stream ends in any other way, everything received on it must be
//! discarded.

use serde::{Deserialize, Serialize};

use super::bounded;
use crate::types::{Epoch, Position, SLOT_COUNT, SlotSet};

/// The bound for lists with at most one item per slot.
const MAX_SLOTS: usize = SLOT_COUNT as usize;

/// The maximum size of a frame's body.
pub(crate) const MAX_SNAPSHOT_FRAME_BYTES: usize = 1024 * 1024;

/// A row has at least 60 bytes, so a chunk reaches the frame limit before this one.
pub(crate) const MAX_CHUNK_ROWS: usize = 16 * 1024;

/// The maximum encoded size of a row's id and length.
pub(crate) const ROW_OVERHEAD_BYTES: usize = 19 + 3;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "a message is handled and dropped at once, never stored"
)]
pub(crate) enum SnapshotRequest {
    /// The rows of these slots, while their owner keeps serving them.
    PreCopy { slots: SlotSet },
    /// The rows of frozen slots that have changed since the requester's pre-copy.
    FinalDelta {
        /// The ballot for which the slots were frozen.
        ballot: Epoch,
        /// Each slot, and the position that its data must be at.
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_SLOTS>")]
        slots: Vec<(u16, Position)>,
        /// Whether the requester has a pre-copy of exactly these slots. If not, all rows are sent.
        copied: bool,
    },
    /// The active policy set.
    Policies,
    /// The rows of slots that the owner keeps serving, for a replica that will follow them. The
    /// owner starts replicating their commits to the requester.
    CatchUp {
        /// Each slot, the epoch in which it should be served, and the position of the replica's own
        /// data if that is usable.
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_SLOTS>")]
        slots: Vec<(u16, Epoch, Option<Position>)>,
    },
}

/// The encoded state of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireRow<'a> {
    pub(crate) id: u128,
    /// The row as it is stored, including its checksum.
    #[serde(borrow, serialize_with = "bounded::raw")]
    pub(crate) bytes: &'a [u8],
}

/// One part of the response to a [`SnapshotRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SnapshotChunk<'a> {
    Rows {
        slot: u16,
        #[serde(borrow, deserialize_with = "bounded::at_most::<_, _, MAX_CHUNK_ROWS>")]
        rows: Vec<WireRow<'a>>,
    },
    /// The slot is complete, given the rows on this stream and those of the pre-copy.
    SlotEnd {
        slot: u16,
        /// The number of key states in the slot.
        count: u64,
        /// The XOR of their hashes.
        digest: u128,
        at: Position,
        /// The highest slot time that the slot has reached.
        clock_ms: u64,
    },
    /// The response is complete.
    End,
    Rejected(SnapshotRejection),
    /// The encoded policy set.
    Policies(#[serde(borrow, serialize_with = "bounded::raw")] &'a [u8]),
    /// The catch-up snapshot of a slot is complete. The replication stream supplies the commits
    /// after
    /// `at`. The rows may include some of those already, which is harmless, since counts are
    /// absolute.
    CatchUpEnd {
        slot: u16,
        /// The rows include all commits up to this position.
        at: Position,
        /// The highest slot time that the slot has reached.
        clock_ms: u64,
        /// The number of rows sent for the slot.
        count: u64,
    },
    /// The replica's own data for the slot is current, so no rows are sent.
    UpToDate {
        slot: u16,
        at: Position,
        /// The highest slot time that the slot has reached.
        clock_ms: u64,
    },
    /// The node does not serve the slot in the requested epoch, so no rows are sent.
    NotServed {
        slot: u16,
    },
}

/// Why a [`SnapshotRequest`] failed. The sending node's state is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum SnapshotRejection {
    /// The node does not own the slot, or has not frozen it for this ballot.
    #[error("the node cannot send slot {slot}; the hand-off will restart automatically")]
    NotHeld { slot: u16 },
    #[error("the node has too many transfers in progress; try again")]
    Busy,
    #[error("the node could not read its state; see its log")]
    StorageFailed,
    #[error("invalid request: {reason}")]
    Malformed { reason: String },
}
