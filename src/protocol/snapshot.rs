//! What is fetched from a node, on a stream of its own: one [`SnapshotRequest`], then [`SnapshotChunk`]s to
//! [`SnapshotChunk::End`] or [`SnapshotChunk::Rejected`]. A stream that ends otherwise was cut off, and what
//! came on it counts for nothing.
//!
//! Frames are at most [`MAX_SNAPSHOT_FRAME_BYTES`] long.

use serde::{Deserialize, Serialize};

use super::bounded;
use crate::types::{Epoch, Position, SLOT_COUNT, SlotSet};

/// Bound of lists that have at most one item per slot.
const MAX_SLOTS: usize = SLOT_COUNT as usize;

/// Longest body of a frame on a bulk stream.
pub(crate) const MAX_SNAPSHOT_FRAME_BYTES: usize = 1024 * 1024;

/// Most rows in a chunk. A row is 60 bytes or more, so a full chunk has fewer anyway.
pub(crate) const MAX_CHUNK_ROWS: usize = 16 * 1024;

/// Bytes that an empty row takes besides its content, at most: its id and its length.
pub(crate) const ROW_OVERHEAD_BYTES: usize = 19 + 3;

/// What is asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SnapshotRequest {
    /// The state of these slots, which the owner goes on serving.
    PreCopy {
        /// Which slots.
        slots: SlotSet,
    },
    /// The state of sealed slots, as far as a pre-copy on this peer's behalf has not told it.
    FinalDelta {
        /// Under which ballot they were sealed.
        ballot: Epoch,
        /// Each slot and the position that its state must have.
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_SLOTS>")]
        slots: Vec<(u16, Position)>,
        /// Whether the pre-copy of just these slots is here; if not, all is told.
        copied: bool,
    },
    /// The policy set in force.
    Policies,
    /// The state of slots that the owner goes on serving, for a replica that then follows its
    /// commits: from now on it is fed those of these slots.
    CatchUp {
        /// Each slot, the reign it is to be served in, and how far the replica's own state is, if
        /// it counts for anything.
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_SLOTS>")]
        slots: Vec<(u16, Epoch, Option<Position>)>,
    },
}

/// A stored row: the whole encoded state of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireRow<'a> {
    /// The state's id.
    pub(crate) id: u128,
    /// Its bytes, as they are stored; they carry a checksum of their own.
    #[serde(borrow, serialize_with = "bounded::raw")]
    pub(crate) bytes: &'a [u8],
}

/// A piece of what was asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SnapshotChunk<'a> {
    /// Rows of one slot.
    Rows {
        /// Which slot.
        slot: u16,
        /// The rows.
        #[serde(borrow, deserialize_with = "bounded::at_most::<_, _, MAX_CHUNK_ROWS>")]
        rows: Vec<WireRow<'a>>,
    },
    /// A slot is told whole, by all chunks on this stream and those of the pre-copy before.
    SlotEnd {
        /// Which slot.
        slot: u16,
        /// How many states it has.
        count: u64,
        /// The exclusive or of a hash of each.
        digest: u128,
        /// How far the state is.
        at: Position,
        /// The highest slot time that it has seen.
        clock_ms: u64,
    },
    /// Nothing more comes.
    End,
    /// It will not be told.
    Rejected(SnapshotRejection),
    /// The policy set, as its room writes it.
    Policies(#[serde(borrow, serialize_with = "bounded::raw")] &'a [u8]),
    /// A slot that is still served is told: what its rows lack is in its commits behind `at`, which
    /// the replica is fed. Rows may hold some of those already, which does no harm: counts are
    /// absolute.
    CatchUpEnd {
        /// Which slot.
        slot: u16,
        /// All commits up to here are in the rows.
        at: Position,
        /// The highest slot time that it has seen.
        clock_ms: u64,
        /// How many rows were told of it.
        count: u64,
    },
    /// The replica's own state of a slot is all that the owner has.
    UpToDate {
        /// Which slot.
        slot: u16,
        /// How far it is.
        at: Position,
        /// The highest slot time that it has seen.
        clock_ms: u64,
    },
    /// The node does not serve a slot in that reign; nothing is told of it.
    NotServed {
        /// Which slot.
        slot: u16,
    },
}

/// Why nothing is told. None of it changes anything at the node that is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum SnapshotRejection {
    /// The node is not the owner of one of the slots, or has not sealed it under this ballot.
    #[error("slot {slot} is not the node's to tell; the hand-off starts anew by itself")]
    NotHeld {
        /// Which slot.
        slot: u16,
    },
    /// As many transfers run as the node carries; try again.
    #[error("the node has too many transfers under way; try again")]
    Busy,
    /// The node could not read its own state; see its log.
    #[error("the node could not read its state; see its log")]
    StorageFailed,
    /// The request cannot be.
    #[error("the request cannot be: {reason}")]
    Malformed {
        /// What is wrong with it, in a few words.
        reason: String,
    },
}
