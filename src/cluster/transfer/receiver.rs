//! The receiving end of one transfer. Rows are staged outside the table until their slot is known
//! to be complete.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use ratelimit_core::protocol::snapshot::{SlotRequest, SnapshotChunk, SnapshotRejection};
use ratelimit_core::types::{SlotTime, StateId};
use ratelimit_engine::slots::SlotSource;
use ratelimit_engine::table::staging::{SlotDigest, StagedSnapshot, StagingError};

use crate::consensus::FetchedSlot;
use crate::peer::{ChunkReader, SnapshotStreamError};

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

/// Reads the response to a request for `slots`, and stores the bytes read so far in `progress`.
///
/// Each verified slot is appended to `fetched`, and remains usable if the transfer fails later.
pub(super) async fn receive_slots(
    mut reader: ChunkReader,
    slots: &[SlotRequest],
    max_slot_bytes: usize,
    progress: &AtomicU64,
    fetched: &mut Vec<FetchedSlot>,
) -> Result<(), TransferError> {
    let mut pending = BTreeMap::new();
    for request in slots {
        let staged = StagedSnapshot::new(request.slot, max_slot_bytes);
        pending.insert(request.slot, (request, staged));
    }

    loop {
        match reader.next().await?.ok_or(TransferError::Truncated)? {
            SnapshotChunk::Rows { slot, rows } => {
                let (_, staged) = pending.get_mut(&slot).ok_or(NOT_REQUESTED)?;
                for row in rows {
                    staged.insert(StateId(row.id), row.bytes.to_vec())?;
                }
            }
            SnapshotChunk::SlotEnd {
                slot,
                at: position,
                clock_ms,
                digest,
            } => {
                let (request, staged) = pending.remove(&slot).ok_or(NOT_REQUESTED)?;
                if position.epoch != request.epoch {
                    return Err(TransferError::ProtocolViolation(
                        "snapshot of another epoch",
                    ));
                }

                let clock = SlotTime::from_ms(clock_ms);
                let source = match digest {
                    Some(digest) => SlotSource::Rows(staged.finish(clock, SlotDigest(digest))?),
                    None if request.held == Some(position) => SlotSource::Local,
                    None => {
                        return Err(TransferError::ProtocolViolation(
                            "reported as up to date at a position that this node does not have",
                        ));
                    }
                };
                fetched.push(FetchedSlot {
                    slot,
                    source,
                    position,
                    clock,
                });
            }
            SnapshotChunk::End => return Ok(()),
            SnapshotChunk::Rejected(rejection) => return Err(rejection.into()),
            SnapshotChunk::Catalog(_) => return Err(UNEXPECTED_CHUNK),
        }
        progress.store(reader.received_bytes(), Ordering::Relaxed);
    }
}
