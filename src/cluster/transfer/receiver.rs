//! The receiving end of one transfer. Rows and commits are staged outside the table until their
//! slot has been verified.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use ratelimit_core::protocol::snapshot::{SlotRequest, SnapshotChunk, SnapshotRejection};
use ratelimit_core::types::{Position, StateId};
use ratelimit_engine::slots::SlotSource;
use ratelimit_engine::table::codec::commit_record::split_groups;
use ratelimit_engine::table::persistence::staging::{SlotDigest, StagedSnapshot, StagingError};

use super::sender::TYPICAL_ROW_BYTES;
use crate::consensus::FetchedSlot;
use crate::peer::{ChunkReader, SnapshotStreamError};
use crate::replication::MAX_BACKLOG_BYTES;

/// Why a transfer failed. Consensus retries it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error("the peer rejected the request")]
    Rejected(#[from] SnapshotRejection),
    #[error("the connection to the peer failed")]
    Connection(#[from] SnapshotStreamError),
    #[error("the stream ended early")]
    Truncated,
    #[error("protocol violation: {0}")]
    ProtocolViolation(&'static str),
    #[error("the rows do not form a valid snapshot")]
    Staging(#[from] StagingError),
}

impl TransferError {
    /// Whether a correct peer cannot have caused this.
    pub(super) const fn is_protocol_violation(&self) -> bool {
        match self {
            Self::Staging(error) => !matches!(error, StagingError::TooLarge { .. }),
            other => matches!(other, Self::ProtocolViolation(_)),
        }
    }
}

const NOT_REQUESTED: TransferError = TransferError::ProtocolViolation("slot was not requested");
const UNEXPECTED_CHUNK: TransferError =
    TransferError::ProtocolViolation("chunk type does not match the request");

/// What has arrived so far for one requested slot.
struct PendingSlot<'a> {
    request: &'a SlotRequest,
    staged: StagedSnapshot,
    /// Encoded groups, the last of which may continue in the next chunk.
    commits: Vec<u8>,
}

/// A slot whose snapshot or missed commits have arrived and been verified.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReceivedSlot {
    pub(super) fetched: FetchedSlot,
    /// If the source is [`SlotSource::Local`], the encoded groups that the local copy must apply
    /// to reach the fetched position.
    pub(super) commits: Vec<u8>,
}

impl ReceivedSlot {
    /// The number of rows in the snapshot, or an estimate from the size of the commits.
    pub(super) const fn key_count(&self) -> usize {
        match &self.fetched.source {
            SlotSource::Rows(rows) | SlotSource::LostExcept(rows) => rows.len(),
            SlotSource::Local | SlotSource::Lost => self.commits.len() / TYPICAL_ROW_BYTES,
        }
    }
}

/// Reads the response to a request for `slots`, and stores the bytes read so far in `progress`.
///
/// Each verified slot is passed to `on_slot`, and remains usable if the transfer fails later.
pub(super) async fn receive_slots(
    mut reader: ChunkReader,
    slots: &[SlotRequest],
    max_slot_bytes: usize,
    progress: &AtomicU64,
    mut on_slot: impl AsyncFnMut(ReceivedSlot),
) -> Result<(), TransferError> {
    let mut pending = BTreeMap::new();
    for request in slots {
        let empty = PendingSlot {
            request,
            staged: StagedSnapshot::new(request.slot, max_slot_bytes),
            commits: Vec::new(),
        };
        pending.insert(request.slot, empty);
    }

    let mut commit_bytes = 0;
    loop {
        match reader.next().await?.ok_or(TransferError::Truncated)? {
            SnapshotChunk::Rows { slot, rows } => {
                let PendingSlot { staged, .. } = pending.get_mut(&slot).ok_or(NOT_REQUESTED)?;
                for row in rows {
                    staged.insert(StateId(row.id), row.bytes.to_vec())?;
                }
            }
            SnapshotChunk::Commits { slot, groups } => {
                let PendingSlot { commits, .. } = pending.get_mut(&slot).ok_or(NOT_REQUESTED)?;
                commit_bytes += groups.len();
                if commit_bytes > MAX_BACKLOG_BYTES {
                    return Err(TransferError::ProtocolViolation(
                        "more commits than a backlog holds",
                    ));
                }
                commits.extend_from_slice(groups);
            }
            SnapshotChunk::SlotEnd {
                slot,
                position,
                clock,
                digest,
            } => {
                let PendingSlot {
                    request,
                    staged,
                    commits,
                } = pending.remove(&slot).ok_or(NOT_REQUESTED)?;
                if position.epoch != request.epoch {
                    return Err(TransferError::ProtocolViolation(
                        "snapshot of another epoch",
                    ));
                }

                let source = match digest {
                    Some(digest) => SlotSource::Rows(staged.finish(clock, SlotDigest(digest))?),
                    None if position_after(request, &commits) == Some(position) => {
                        SlotSource::Local
                    }
                    None => {
                        return Err(TransferError::ProtocolViolation(
                            "reported as up to date at a position that this node cannot reach",
                        ));
                    }
                };
                let fetched = FetchedSlot {
                    slot,
                    source,
                    position,
                    clock,
                };
                on_slot(ReceivedSlot { fetched, commits }).await;
            }
            SnapshotChunk::End => return Ok(()),
            SnapshotChunk::Rejected(rejection) => return Err(rejection.into()),
            SnapshotChunk::Catalog(_) => return Err(UNEXPECTED_CHUNK),
        }
        progress.store(reader.received_bytes(), Ordering::Relaxed);
    }
}

/// The position to which `commits` bring the requester's copy. `None` if it has offered no copy, or
/// if they are not the commits that come next in its slot and epoch.
fn position_after(request: &SlotRequest, commits: &[u8]) -> Option<Position> {
    let mut position = request.held?;
    for group in split_groups(request.epoch.node, commits) {
        let group = group.ok()?;
        position.index = position.index.checked_add(1)?;
        if group.slot != request.slot || group.position != position {
            return None;
        }
    }
    Some(position)
}
