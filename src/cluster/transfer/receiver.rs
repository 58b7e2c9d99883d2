//! The receiving end of one transfer. Rows are staged outside the table until their slot is known
//! to be complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::cluster::gossip::policies::versioned::{PolicyDecodeError, VersionedPolicies};
use crate::cluster::peer::{ChunkReader, SnapshotClient, SnapshotConnection, SnapshotStreamError};
use crate::protocol::snapshot::{SnapshotChunk, SnapshotRejection, SnapshotRequest, WireRow};
use crate::table::codec::Row;
use crate::table::staging::{SlotDigest, StagedSnapshot, StagingError};
use crate::types::{Epoch, NodeId, Position, Slot, SlotSet, SlotTime, StateId};

/// The rows received so far, by slot.
pub(super) type StagedSlots = BTreeMap<Slot, StagedSnapshot>;

/// For each slot to catch up on: the epoch in which it is served, and the position of the replica's
/// own state if that is complete.
pub(crate) type CatchUpRequest = BTreeMap<Slot, (Epoch, Option<Position>)>;

/// The complete, verified state of a slot.
#[derive(Debug, Default)]
pub(super) struct SlotSnapshot {
    pub(super) rows: Vec<Row>,
    /// The keys that changed after the pre-copy was written to disk, if it was.
    pub(super) changed_since_stored: Option<BTreeSet<StateId>>,
}

/// The result of a final delta.
#[derive(Debug, Default)]
pub(super) struct FinalDelta {
    pub(super) snapshots: BTreeMap<Slot, SlotSnapshot>,
    /// How many slots were discarded: not requested, not at the promised position, or with a digest
    /// mismatch.
    pub(super) rejected: usize,
}

/// One slot of a catch-up.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CatchUpSnapshot {
    pub(super) slot: Slot,
    /// The rows include every commit up to here, and possibly later ones.
    pub(super) position: Position,
    /// The highest slot time that the state has seen.
    pub(super) clock: SlotTime,
    /// `None` if the replica's own state is up to date.
    pub(super) rows: Option<Vec<Row>>,
}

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
    #[error("the policy set cannot be decoded")]
    Policies(#[from] PolicyDecodeError),
}

const UNEXPECTED_CHUNK: TransferError =
    TransferError::ProtocolViolation("chunk type does not match the request");

/// Reads the response to one snapshot request.
#[derive(Debug)]
pub(super) struct SnapshotReceiver {
    reader: ChunkReader,
    /// Bytes received so far, shared for progress reports.
    bytes_received: Arc<AtomicU64>,
    max_slot_bytes: usize,
}

/// A chunk of a hand-off, after its rows have been staged.
enum HandOffChunk {
    Rows,
    SlotEnd {
        slot: Slot,
        position: Position,
        clock: SlotTime,
        digest: SlotDigest,
    },
    End,
}

impl SnapshotReceiver {
    pub(super) const fn new(
        reader: ChunkReader,
        bytes_received: Arc<AtomicU64>,
        max_slot_bytes: usize,
    ) -> Self {
        Self {
            reader,
            bytes_received,
            max_slot_bytes,
        }
    }

    /// Receives a pre-copy. Also returns the connection, for reuse.
    pub(super) async fn receive_pre_copy(
        mut self,
    ) -> Result<(StagedSlots, SnapshotConnection), TransferError> {
        let mut staged = StagedSlots::new();
        loop {
            match self.next_hand_off_chunk(&mut staged).await? {
                HandOffChunk::Rows => {}
                HandOffChunk::SlotEnd { .. } => return Err(UNEXPECTED_CHUNK),
                HandOffChunk::End => return Ok((staged, self.reader.into_connection())),
            }
        }
    }

    /// Receives a final delta on top of `staged`. A slot is accepted only if it ends at its
    /// `expected` position and its digest matches. Also returns the connection, for reuse.
    pub(super) async fn receive_final_delta(
        mut self,
        mut staged: StagedSlots,
        expected: &BTreeMap<Slot, Position>,
    ) -> Result<(FinalDelta, SnapshotConnection), TransferError> {
        let mut delta = FinalDelta::default();
        loop {
            match self.next_hand_off_chunk(&mut staged).await? {
                HandOffChunk::Rows => {}
                HandOffChunk::End => return Ok((delta, self.reader.into_connection())),
                HandOffChunk::SlotEnd { slot, position, .. }
                    if expected.get(&slot) != Some(&position) =>
                {
                    tracing::debug!(%slot, "snapshot is not at the promised position");
                    delta.rejected += 1;
                }
                HandOffChunk::SlotEnd {
                    slot,
                    clock,
                    digest,
                    ..
                } => {
                    let snapshot = self.take_staged(&mut staged, slot);
                    let changed_since_stored = snapshot.changed_since_stored();
                    match snapshot.finish(clock, digest) {
                        Ok(rows) => {
                            let snapshot = SlotSnapshot {
                                rows,
                                changed_since_stored,
                            };
                            delta.snapshots.insert(slot, snapshot);
                        }
                        Err(error) => {
                            tracing::debug!(%slot, %error, "snapshot failed verification");
                            delta.rejected += 1;
                        }
                    }
                }
            }
        }
    }

    /// Receives a catch-up. Each completed slot is appended to `snapshots`, and remains usable if
    /// the transfer fails later.
    pub(super) async fn receive_catch_up(
        mut self,
        request: &CatchUpRequest,
        snapshots: &mut Vec<CatchUpSnapshot>,
    ) -> Result<(), TransferError> {
        let mut staged = StagedSlots::new();
        let mut pending: SlotSet = request.keys().copied().collect();
        loop {
            match self.reader.next().await?.ok_or(TransferError::Truncated)? {
                SnapshotChunk::Rows { slot, rows } => {
                    let slot = pending_slot(&pending, slot)?;
                    stage_rows(&mut staged, slot, self.max_slot_bytes, rows)?;
                }
                SnapshotChunk::CatchUpEnd {
                    slot,
                    at: position,
                    clock_ms,
                    count,
                } => {
                    let slot = pending_slot(&pending, slot)?;
                    let (epoch, _) = request[&slot];
                    if position.epoch != epoch {
                        return Err(TransferError::ProtocolViolation(
                            "snapshot of another epoch",
                        ));
                    }
                    let clock = SlotTime::from_ms(clock_ms);
                    let rows = self
                        .take_staged(&mut staged, slot)
                        .finish_fuzzy(clock, count)?;
                    snapshots.push(CatchUpSnapshot {
                        slot,
                        position,
                        clock,
                        rows: Some(rows),
                    });
                    pending.remove(slot);
                }
                SnapshotChunk::UpToDate {
                    slot,
                    at: position,
                    clock_ms,
                } => {
                    let slot = pending_slot(&pending, slot)?;
                    if request[&slot] != (position.epoch, Some(position)) {
                        return Err(TransferError::ProtocolViolation(
                            "reported as up to date at a position that the replica does not have",
                        ));
                    }
                    snapshots.push(CatchUpSnapshot {
                        slot,
                        position,
                        clock: SlotTime::from_ms(clock_ms),
                        rows: None,
                    });
                    pending.remove(slot);
                }
                SnapshotChunk::NotServed { slot } => {
                    let slot = pending_slot(&pending, slot)?;
                    staged.remove(&slot);
                    pending.remove(slot);
                }
                SnapshotChunk::End => return Ok(()),
                SnapshotChunk::Rejected(rejection) => return Err(rejection.into()),
                SnapshotChunk::SlotEnd { .. } | SnapshotChunk::Policies(_) => {
                    return Err(UNEXPECTED_CHUNK);
                }
            }
            self.publish_progress();
        }
    }

    async fn next_hand_off_chunk(
        &mut self,
        staged: &mut StagedSlots,
    ) -> Result<HandOffChunk, TransferError> {
        let chunk = match self.reader.next().await?.ok_or(TransferError::Truncated)? {
            SnapshotChunk::Rows { slot, rows } => {
                stage_rows(staged, parse_slot(slot)?, self.max_slot_bytes, rows)?;
                HandOffChunk::Rows
            }
            SnapshotChunk::SlotEnd {
                slot,
                count,
                digest,
                at: position,
                clock_ms,
            } => HandOffChunk::SlotEnd {
                slot: parse_slot(slot)?,
                position,
                clock: SlotTime::from_ms(clock_ms),
                digest: SlotDigest { count, xor: digest },
            },
            SnapshotChunk::End => HandOffChunk::End,
            SnapshotChunk::Rejected(rejection) => return Err(rejection.into()),
            SnapshotChunk::Policies(_)
            | SnapshotChunk::CatchUpEnd { .. }
            | SnapshotChunk::UpToDate { .. }
            | SnapshotChunk::NotServed { .. } => return Err(UNEXPECTED_CHUNK),
        };
        self.publish_progress();
        Ok(chunk)
    }

    /// Removes a slot's staged rows. A slot for which none arrived is empty.
    fn take_staged(&self, staged: &mut StagedSlots, slot: Slot) -> StagedSnapshot {
        staged
            .remove(&slot)
            .unwrap_or_else(|| StagedSnapshot::new(slot, self.max_slot_bytes))
    }

    fn publish_progress(&self) {
        self.bytes_received
            .store(self.reader.received_bytes(), Ordering::Relaxed);
    }
}

fn stage_rows(
    staged: &mut StagedSlots,
    slot: Slot,
    max_slot_bytes: usize,
    rows: Vec<WireRow<'_>>,
) -> Result<(), StagingError> {
    let snapshot = staged
        .entry(slot)
        .or_insert_with(|| StagedSnapshot::new(slot, max_slot_bytes));
    rows.into_iter()
        .try_for_each(|row| snapshot.insert(StateId(row.id), row.bytes.to_vec()))
}

fn parse_slot(number: u16) -> Result<Slot, TransferError> {
    Slot::new(number).ok_or(TransferError::ProtocolViolation("slot out of range"))
}

/// Checks that a chunk's slot was requested and has not ended yet.
fn pending_slot(pending: &SlotSet, number: u16) -> Result<Slot, TransferError> {
    Slot::new(number)
        .filter(|slot| pending.contains(*slot))
        .ok_or(TransferError::ProtocolViolation("slot was not requested"))
}

/// Fetches a peer's active policy set, which uses the same kind of connection as snapshots.
pub(crate) async fn fetch_policies(
    client: &SnapshotClient,
    peer: NodeId,
) -> Result<VersionedPolicies, TransferError> {
    let mut reader = client.fetch(peer, &SnapshotRequest::Policies).await?;
    match reader.next().await?.ok_or(TransferError::Truncated)? {
        SnapshotChunk::Policies(bytes) => Ok(VersionedPolicies::decode(bytes)?),
        SnapshotChunk::Rejected(rejection) => Err(rejection.into()),
        SnapshotChunk::Rows { .. }
        | SnapshotChunk::SlotEnd { .. }
        | SnapshotChunk::End
        | SnapshotChunk::CatchUpEnd { .. }
        | SnapshotChunk::UpToDate { .. }
        | SnapshotChunk::NotServed { .. } => Err(UNEXPECTED_CHUNK),
    }
}
