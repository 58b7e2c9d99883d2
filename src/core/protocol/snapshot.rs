//! The messages for fetching slot snapshots from another node, and for reaching its catalog.
//!
//! Each transfer has its own stream: one [`SnapshotRequest`], then [`SnapshotChunk`]s up to an
//! `End` or `Rejected`. The rows of a slot are usable only once its `SlotEnd` has arrived.

use serde::{Deserialize, Serialize};

use crate::encoding::bounded;
use crate::types::{Epoch, Position, SLOT_COUNT, Slot, SlotTime};

/// The bound for lists with at most one item per slot.
const MAX_SLOTS: usize = SLOT_COUNT as usize;

/// The maximum size of a frame's body: room for the longest policy file and its history.
pub const MAX_SNAPSHOT_FRAME_BYTES: usize = (1024 + 16) * 1024;

/// A row has at least 60 bytes, so a chunk reaches the frame limit before this one.
pub const MAX_CHUNK_ROWS: usize = 16 * 1024;

/// The maximum encoded size of a row's id and length.
pub const ROW_OVERHEAD_BYTES: usize = 19 + 3;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// The rows of these slots.
    Slots {
        mode: TransferMode,
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_SLOTS>")]
        slots: Vec<SlotRequest>,
    },
    /// An encoded request about the catalog, which is the cluster's policies and settings.
    Catalog(Vec<u8>),
}

/// The state in which the responding node holds the requested slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferMode {
    /// It serves them, and also starts to replicate their commits to the requester.
    Served {
        /// Whether its bandwidth limit applies.
        is_paced: bool,
    },
    /// It has frozen them for the requester's ballot. Grants are waiting, so no limit applies.
    Frozen { ballot: Epoch },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotRequest {
    pub slot: Slot,
    /// The epoch that the data must belong to.
    pub epoch: Epoch,
    /// The position of the requester's own data, if that is complete.
    pub held: Option<Position>,
}

/// The encoded state of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireRow<'a> {
    pub id: u128,
    /// The row as it is stored, including its checksum.
    #[serde(borrow, serialize_with = "bounded::raw")]
    pub bytes: &'a [u8],
}

/// One part of the response to a [`SnapshotRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotChunk<'a> {
    Rows {
        slot: Slot,
        #[serde(borrow, deserialize_with = "bounded::at_most::<_, _, MAX_CHUNK_ROWS>")]
        rows: Vec<WireRow<'a>>,
    },
    /// In place of a slot's rows, the commits that follow [`SlotRequest::held`].
    Commits {
        slot: Slot,
        /// The next part of the encoded groups. A group may span chunks.
        #[serde(borrow, serialize_with = "bounded::raw")]
        groups: &'a [u8],
    },
    /// The snapshot of a slot is complete. A slot that the node cannot send gets no `SlotEnd`.
    SlotEnd {
        slot: Slot,
        /// The rows include all commits up to this position. Those of a served slot may include
        /// later ones too, which is harmless because counts are absolute.
        position: Position,
        /// The highest slot time that the slot has reached.
        clock: SlotTime,
        /// The digest of the rows, or `None` if none were sent because the requester's own data is
        /// current once it has applied any `Commits`.
        digest: Option<u128>,
    },
    /// The response is complete.
    End,
    /// The whole, encoded response to [`SnapshotRequest::Catalog`].
    Catalog(#[serde(borrow, serialize_with = "bounded::raw")] &'a [u8]),
    Rejected(SnapshotRejection),
}

/// Why a [`SnapshotRequest`] failed. The sending node's state is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SnapshotRejection {
    /// The node has not frozen the slot for this ballot, or lacks its data.
    #[error("the node cannot send slot {slot}; the transfer will restart automatically")]
    NotHeld { slot: Slot },
    #[error("the node has too many transfers in progress; try again")]
    Busy,
    #[error("the node could not read its state; see its log")]
    StorageFailed,
}
