//! Fetching the state of slots from their holder: a pre-copy while it serves them, the rest once it
//! has sealed them. What has come is staged here, outside the table, until it is known to be whole.
//! A pre-copy is stored as well, so that only what has changed since must be while the slot is sealed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::cluster::gossip::policies::versioned::{PolicyDecodeError, VersionedPolicies};
use crate::cluster::peer::{ChunkReader, SnapshotConnection, SnapshotStreamError};
use crate::protocol::snapshot::{SnapshotChunk, SnapshotRejection, WireRow};
use crate::table::staging::{Row, SlotDigest, StagedSnapshot, StagingError};
use crate::types::{Epoch, Position, Slot, SlotSet, SlotTime, StateId};

/// Slots as far as they have come.
pub(crate) type StagedSlots = BTreeMap<Slot, StagedSnapshot>;

/// Slots that are whole.
pub(crate) type Snapshots = BTreeMap<Slot, SlotSnapshot>;

/// All that there is of a slot.
#[derive(Debug, Default)]
pub(crate) struct SlotSnapshot {
    pub(crate) rows: Vec<Row>,
    /// See [`StagedSnapshot::since_stored`].
    pub(crate) since_stored: Option<BTreeSet<StateId>>,
}

/// What came of sealed slots.
#[derive(Debug, Default)]
pub(crate) struct FinalDelta {
    /// Those that are whole.
    pub(crate) slots: Snapshots,
    /// How many were told that are not: not asked for, not where they were sealed, or of another
    /// digest.
    pub(crate) rejected: usize,
}

/// Why a transfer ended early. Nothing of what came is used; the hand-off starts anew by itself.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    /// The holder told why it tells nothing.
    #[error("the holder refused")]
    Refused(#[from] SnapshotRejection),
    /// The connection or stream failed.
    #[error("the holder was not heard")]
    Connection(#[from] SnapshotStreamError),
    /// The stream ended too early.
    #[error("the stream was cut off")]
    Truncated,
    /// What came cannot be.
    #[error("the holder sent what cannot be: {0}")]
    ProtocolViolation(&'static str),
    /// Rows do not make up a slot's state.
    #[error("the rows are not a slot's state")]
    Staging(#[from] StagingError),
    /// What came is no policy set.
    #[error("what came is no policy set")]
    Policies(#[from] PolicyDecodeError),
}

/// A transfer on its way.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    reader: ChunkReader,
    /// Counts the bytes that came, for who watches.
    bytes: Arc<AtomicU64>,
    /// Most bytes of one slot.
    slot_bytes_max: usize,
}

/// What a replica asks for of a slot: the reign that it is served in, and how far its own state is,
/// if it counts for anything.
pub(crate) type CatchUpRequest = BTreeMap<Slot, (Epoch, Option<Position>)>;

/// A slot that a replica has caught up with.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CatchUpSnapshot {
    /// Which.
    pub(crate) slot: Slot,
    /// How far its state is.
    pub(crate) at: Position,
    /// The highest slot time that it has seen.
    pub(crate) clock: SlotTime,
    /// The state; `None` where the replica's own is all that there is.
    pub(crate) rows: Option<Vec<Row>>,
}

/// What a slot is as a whole, by its holder's word.
struct SlotEnd {
    slot: Slot,
    at: Position,
    clock: SlotTime,
    digest: SlotDigest,
}

/// What a chunk told.
enum Told {
    Rows,
    SlotEnd(SlotEnd),
    End,
}

impl SnapshotReceiver {
    /// The transfer behind a request that was sent; `bytes` counts what comes.
    pub(crate) const fn new(
        reader: ChunkReader,
        bytes: Arc<AtomicU64>,
        slot_bytes_max: usize,
    ) -> Self {
        Self {
            reader,
            bytes,
            slot_bytes_max,
        }
    }

    /// Takes a pre-copy in; the connection may be asked for more.
    ///
    /// # Errors
    /// [`TransferError`].
    pub(crate) async fn receive_pre_copy(
        mut self,
    ) -> Result<(StagedSlots, SnapshotConnection), TransferError> {
        let mut staged = StagedSlots::new();
        loop {
            match self.next(&mut staged).await? {
                Told::Rows => {}
                Told::SlotEnd(_) => {
                    return Err(TransferError::ProtocolViolation(
                        "the end of a slot that is still served",
                    ));
                }
                Told::End => return Ok((staged, self.reader.into_connection())),
            }
        }
    }

    /// Takes the rest of sealed slots in, on top of what was staged; those that are whole and where
    /// they were expected to be. The connection may be asked for more.
    ///
    /// # Errors
    /// [`TransferError`].
    pub(crate) async fn receive_final_delta(
        mut self,
        mut staged: StagedSlots,
        expected: &BTreeMap<Slot, Position>,
    ) -> Result<(FinalDelta, SnapshotConnection), TransferError> {
        let mut rest = FinalDelta::default();
        loop {
            let end = match self.next(&mut staged).await? {
                Told::Rows => continue,
                Told::SlotEnd(end) => end,
                Told::End => return Ok((rest, self.reader.into_connection())),
            };
            if expected.get(&end.slot) != Some(&end.at) {
                tracing::debug!(slot = %end.slot, "the holder's state is not where it was sealed");
                rest.rejected = rest.rejected.saturating_add(1);
                continue;
            }
            let staging = staged.remove(&end.slot);
            let staging =
                staging.unwrap_or_else(|| StagedSnapshot::new(end.slot, self.slot_bytes_max));
            let since_stored = staging.changed_since_stored();
            match staging.finish(end.clock, end.digest) {
                Ok(rows) => {
                    let whole = SlotSnapshot { rows, since_stored };
                    rest.slots.insert(end.slot, whole);
                }
                Err(error) => {
                    tracing::debug!(%error, "a slot's state did not arrive whole");
                    rest.rejected = rest.rejected.saturating_add(1);
                }
            }
        }
    }

    /// Takes slots in that go on being served; each that has come whole goes to `caught_up`, also if
    /// the transfer fails later. Its rows are all commits up to its position and maybe more.
    ///
    /// # Errors
    /// [`TransferError`].
    pub(crate) async fn receive_catch_up(
        mut self,
        asked: &CatchUpRequest,
        caught_up: &mut Vec<CatchUpSnapshot>,
    ) -> Result<(), TransferError> {
        let mut staged = StagedSlots::new();
        let mut open: SlotSet = asked.keys().copied().collect();
        loop {
            let told = self.reader.next().await?.ok_or(TransferError::Truncated)?;
            let ended = match told {
                SnapshotChunk::Rows { slot, rows } => {
                    let slot = still(&open, slot)?;
                    stage(&mut staged, (slot, self.slot_bytes_max), rows)?;
                    None
                }
                SnapshotChunk::CatchUpEnd {
                    slot,
                    at,
                    clock_ms,
                    count,
                } => {
                    let (slot, at) = (still(&open, slot)?, at);
                    let clock = SlotTime::from_ms(clock_ms);
                    if asked.get(&slot).is_none_or(|it| it.0 != at.epoch) {
                        return Err(TransferError::ProtocolViolation("a slot of another reign"));
                    }
                    let staging = staged.remove(&slot);
                    let staging =
                        staging.unwrap_or_else(|| StagedSnapshot::new(slot, self.slot_bytes_max));
                    let rows = Some(staging.finish_fuzzy(clock, count)?);
                    caught_up.push(CatchUpSnapshot {
                        slot,
                        at,
                        clock,
                        rows,
                    });
                    Some(slot)
                }
                SnapshotChunk::UpToDate { slot, at, clock_ms } => {
                    let (slot, at) = (still(&open, slot)?, at);
                    let clock = SlotTime::from_ms(clock_ms);
                    if asked.get(&slot) != Some(&(at.epoch, Some(at))) {
                        return Err(TransferError::ProtocolViolation(
                            "a state that is not the replica's",
                        ));
                    }
                    caught_up.push(CatchUpSnapshot {
                        slot,
                        at,
                        clock,
                        rows: None,
                    });
                    Some(slot)
                }
                SnapshotChunk::NotServed { slot } => {
                    let slot = still(&open, slot)?;
                    staged.remove(&slot);
                    Some(slot)
                }
                SnapshotChunk::End => return Ok(()),
                SnapshotChunk::Rejected(refusal) => return Err(refusal.into()),
                SnapshotChunk::SlotEnd { .. } | SnapshotChunk::Policies(_) => {
                    return Err(OTHER_ANSWER);
                }
            };
            if let Some(slot) = ended {
                open.remove(slot);
            }
            self.count();
        }
    }

    /// Takes the next chunk; rows go to `staged`.
    async fn next(&mut self, staged: &mut StagedSlots) -> Result<Told, TransferError> {
        let chunk = self.reader.next().await?.ok_or(TransferError::Truncated)?;
        let known =
            |number| Slot::new(number).ok_or(TransferError::ProtocolViolation("no such slot"));
        let told = match chunk {
            SnapshotChunk::Rows { slot, rows } => {
                stage(staged, (known(slot)?, self.slot_bytes_max), rows)?;
                Told::Rows
            }
            SnapshotChunk::SlotEnd {
                slot,
                count,
                digest,
                at,
                clock_ms,
            } => Told::SlotEnd(SlotEnd {
                slot: known(slot)?,
                at,
                clock: SlotTime::from_ms(clock_ms),
                digest: SlotDigest { count, xor: digest },
            }),
            SnapshotChunk::End => Told::End,
            SnapshotChunk::Rejected(refusal) => return Err(refusal.into()),
            SnapshotChunk::Policies(_)
            | SnapshotChunk::CatchUpEnd { .. }
            | SnapshotChunk::UpToDate { .. }
            | SnapshotChunk::NotServed { .. } => return Err(OTHER_ANSWER),
        };
        self.count();
        Ok(told)
    }

    /// Shows how much has come.
    fn count(&self) {
        let bytes = self.reader.received_bytes();
        self.bytes.store(bytes, Ordering::Relaxed);
    }
}

/// Chunks that answer another request.
const OTHER_ANSWER: TransferError =
    TransferError::ProtocolViolation("the answer to another request");

/// Takes rows of a slot in, which may have so many bytes in all.
fn stage(
    staged: &mut StagedSlots,
    (slot, bytes_max): (Slot, usize),
    rows: Vec<WireRow<'_>>,
) -> Result<(), StagingError> {
    let staging = staged.entry(slot);
    let staging = staging.or_insert_with(|| StagedSnapshot::new(slot, bytes_max));
    let mut rows = rows.into_iter();
    rows.try_for_each(|row| staging.insert(StateId(row.id), row.bytes.to_vec()))
}

/// A slot that was asked for and of which more may come.
fn still(open: &SlotSet, number: u16) -> Result<Slot, TransferError> {
    let slot = Slot::new(number).filter(|slot| open.contains(*slot));
    slot.ok_or(TransferError::ProtocolViolation(
        "a slot that was not asked for",
    ))
}

/// Takes a policy set in.
///
/// # Errors
/// [`TransferError`].
pub(crate) async fn receive_policies(
    mut reader: ChunkReader,
) -> Result<VersionedPolicies, TransferError> {
    match reader.next().await?.ok_or(TransferError::Truncated)? {
        SnapshotChunk::Policies(bytes) => Ok(VersionedPolicies::decode(bytes)?),
        SnapshotChunk::Rejected(refusal) => Err(refusal.into()),
        SnapshotChunk::Rows { .. }
        | SnapshotChunk::SlotEnd { .. }
        | SnapshotChunk::End
        | SnapshotChunk::CatchUpEnd { .. }
        | SnapshotChunk::UpToDate { .. }
        | SnapshotChunk::NotServed { .. } => Err(OTHER_ANSWER),
    }
}
