//! The sending end of one transfer.

use std::sync::Arc;
use std::time::Duration;

use super::receiver::CatchUpRequest;
use crate::cluster::peer::{ChunkWriter, SnapshotStreamError};
use crate::engine::{Engine, clock};
use crate::protocol::snapshot::{
    MAX_CHUNK_ROWS, MAX_SNAPSHOT_FRAME_BYTES, ROW_OVERHEAD_BYTES, SnapshotChunk, SnapshotRejection,
    WireRow,
};
use crate::storage::store::StoreError;
use crate::table::codec::{MAX_ROW_BYTES, Row};
use crate::table::{ExportError, FuzzySnapshot, SlotExport};
use crate::types::{MonoTime, Position, Slot, SlotSet};

/// Target size of a chunk of rows. Leaves enough margin that a chunk never exceeds the frame limit.
const TARGET_CHUNK_BYTES: usize = MAX_SNAPSHOT_FRAME_BYTES / 2;

// A row above the target size is a chunk of its own.
const _: () = assert!(MAX_ROW_BYTES + 2 * ROW_OVERHEAD_BYTES <= MAX_SNAPSHOT_FRAME_BYTES);

/// A catch-up sends this many slots at a time, so that an interrupted transfer still makes
/// progress.
const CATCH_UP_BATCH_SLOTS: usize = 64;

/// Shorter pacing delays accumulate until they are worth a timer.
const MIN_PACING_DELAY: Duration = Duration::from_millis(2);

/// What to send for each slot of a catch-up request.
///
/// The positions are read after the replica was subscribed to the slots' commits. Every commit is
/// therefore either in the snapshot or on the replication stream.
#[derive(Debug, Default)]
pub(super) struct CatchUpPlan {
    /// Slots that need a snapshot.
    outdated: Vec<(Slot, Position)>,
    up_to_date: Vec<(Slot, Position)>,
    /// Slots that this node does not serve in the requested epoch.
    not_served: Vec<Slot>,
}

impl CatchUpPlan {
    /// Subscribes the replica through `add_learner` and plans the response. Returns `None` if
    /// `add_learner` fails.
    pub(super) fn new(
        engine: &Engine,
        request: &CatchUpRequest,
        add_learner: impl FnOnce(&SlotSet) -> bool,
    ) -> Option<Self> {
        let table = engine.table();
        let served: SlotSet = request
            .iter()
            .filter(|&(&slot, &(epoch, _))| {
                table.is_served(slot) && table.position(slot).epoch == epoch
            })
            .map(|(&slot, _)| slot)
            .collect();
        if !add_learner(&served) {
            return None;
        }
        let mut plan = Self::default();
        for (&slot, &(epoch, replica_position)) in request {
            let position = table.position(slot);
            if !served.contains(slot) || position.epoch != epoch {
                plan.not_served.push(slot);
            } else if replica_position == Some(position) && !engine.quarantine().covers(slot) {
                // A quarantine does not advance the position, so only a snapshot carries it.
                plan.up_to_date.push((slot, position));
            } else {
                plan.outdated.push((slot, position));
            }
        }
        Some(plan)
    }

    #[cfg(test)]
    pub(super) const fn outdated_count(&self) -> usize {
        self.outdated.len()
    }
}

/// Why a transfer stops early.
enum SendError {
    /// The receiver is sent this reason.
    Rejected(SnapshotRejection),
    Connection(SnapshotStreamError),
}

impl From<SnapshotStreamError> for SendError {
    fn from(error: SnapshotStreamError) -> Self {
        Self::Connection(error)
    }
}

impl SendError {
    fn from_export(error: ExportError<StoreError>) -> Self {
        match error {
            ExportError::StillServed(slot) | ExportError::Superseded(slot) => {
                let slot = slot.number();
                Self::Rejected(SnapshotRejection::NotHeld { slot })
            }
            ExportError::Store(error) => Self::from_store(&error),
        }
    }

    fn from_store(error: &StoreError) -> Self {
        tracing::error!(%error, "failed to read rows for a snapshot");
        Self::Rejected(SnapshotRejection::StorageFailed)
    }
}

/// Writes the response to one snapshot request.
#[derive(Debug)]
pub(super) struct SnapshotSender {
    engine: Arc<Engine>,
    writer: ChunkWriter,
    pacer: Pacer,
}

impl SnapshotSender {
    /// `bytes_per_second` limits pre-copies and catch-ups. A final delta is not paced, because its
    /// slots are frozen meanwhile.
    pub(super) fn new(engine: Arc<Engine>, writer: ChunkWriter, bytes_per_second: u64) -> Self {
        Self {
            engine,
            writer,
            pacer: Pacer::new(bytes_per_second),
        }
    }

    /// Sends a pre-copy of slots that are still served. On success, returns the export, which keeps
    /// tracking changes for the final delta.
    pub(super) async fn send_pre_copy(mut self, mut export: SlotExport) -> Option<SlotExport> {
        let result = self.write_pre_copy(&mut export).await;
        let engine = Arc::clone(&self.engine);
        if self.finish(result).await {
            return Some(export);
        }
        engine.table().end_export(&export);
        None
    }

    /// Sends everything that `export` has not sent yet of its frozen slots, then their digests.
    pub(super) async fn send_final_delta(mut self, mut export: SlotExport) {
        let result = self.write_final_delta(&mut export).await;
        self.engine.table().end_export(&export);
        self.finish(result).await;
    }

    pub(super) async fn send_catch_up(mut self, plan: CatchUpPlan) {
        let result = self.write_catch_up(plan).await;
        self.finish(result).await;
    }

    pub(super) async fn send_policies(self, encoded: Vec<u8>) {
        if let Err(error) = self.writer.finish(&SnapshotChunk::Policies(&encoded)).await {
            tracing::debug!(%error, "failed to send policies");
        }
    }

    pub(super) async fn reject(self, rejection: SnapshotRejection) {
        self.finish(Err(SendError::Rejected(rejection))).await;
    }

    /// Sends the last chunk. Returns whether the whole transfer succeeded.
    async fn finish(self, result: Result<(), SendError>) -> bool {
        let result = match result {
            Ok(()) => self.writer.finish(&SnapshotChunk::End).await,
            Err(SendError::Connection(error)) => Err(error),
            Err(SendError::Rejected(rejection)) => {
                tracing::debug!(%rejection, "rejected snapshot request");
                // Fails only if the receiver is gone.
                self.writer
                    .finish(&SnapshotChunk::Rejected(rejection))
                    .await
                    .ok();
                return false;
            }
        };
        if let Err(error) = &result {
            tracing::debug!(%error, "snapshot transfer was interrupted");
        }
        result.is_ok()
    }

    async fn write_pre_copy(&mut self, export: &mut SlotExport) -> Result<(), SendError> {
        let engine = Arc::clone(&self.engine);
        let (table, stored) = (engine.table(), engine.slots().stored_rows());
        let mut rows = Vec::new();
        while table
            .export_snapshot(export, stored, &mut rows)
            .map_err(SendError::from_export)?
        {
            self.write_rows_paced(&mut rows).await?;
        }
        Ok(())
    }

    async fn write_final_delta(&mut self, export: &mut SlotExport) -> Result<(), SendError> {
        let engine = Arc::clone(&self.engine);
        let (table, stored) = (engine.table(), engine.slots().stored_rows());
        let mut rows = Vec::new();
        while table
            .export_delta(export, stored, &mut rows)
            .map_err(SendError::from_export)?
        {
            self.write_rows(&mut rows).await?;
        }
        for (slot, digest, clock) in export.digests().unwrap_or_default() {
            let end = SnapshotChunk::SlotEnd {
                slot: slot.number(),
                count: digest.count,
                digest: digest.xor,
                at: table.position(slot),
                clock_ms: clock.as_ms(),
            };
            self.writer.send(&end).await?;
        }
        Ok(())
    }

    async fn write_catch_up(&mut self, plan: CatchUpPlan) -> Result<(), SendError> {
        for slot in plan.not_served {
            let slot = slot.number();
            self.writer.send(&SnapshotChunk::NotServed { slot }).await?;
        }
        for (slot, position) in plan.up_to_date {
            self.end_catch_up_slot(slot, position, None).await?;
        }
        let engine = Arc::clone(&self.engine);
        let (table, stored) = (engine.table(), engine.slots().stored_rows());
        for batch in plan.outdated.chunks(CATCH_UP_BATCH_SLOTS) {
            let mut snapshot = FuzzySnapshot::new(batch.iter().map(|(slot, _)| *slot).collect());
            let mut rows = Vec::new();
            while table
                .export_fuzzy(&mut snapshot, stored, &mut rows)
                .map_err(|error| SendError::from_store(&error))?
            {
                self.write_rows_paced(&mut rows).await?;
            }
            for &(slot, position) in batch {
                let row_count = snapshot.row_count(slot);
                self.end_catch_up_slot(slot, position, Some(row_count))
                    .await?;
            }
        }
        Ok(())
    }

    /// Sends a slot's end marker. `row_count` is `None` if the replica was up to date.
    async fn end_catch_up_slot(
        &mut self,
        slot: Slot,
        position: Position,
        row_count: Option<u64>,
    ) -> Result<(), SnapshotStreamError> {
        let table = self.engine.table();
        // Read the clock first, so that it is known to belong to the epoch that is checked next.
        let clock_ms = table.slot_now(slot, self.engine.now()).as_ms();
        let is_still_served = table.is_served(slot) && table.position(slot).epoch == position.epoch;
        let slot = slot.number();
        let chunk = match row_count {
            _ if !is_still_served => SnapshotChunk::NotServed { slot },
            None => SnapshotChunk::UpToDate {
                slot,
                at: position,
                clock_ms,
            },
            Some(count) => SnapshotChunk::CatchUpEnd {
                slot,
                at: position,
                clock_ms,
                count,
            },
        };
        self.writer.send(&chunk).await
    }

    async fn write_rows_paced(&mut self, rows: &mut Vec<Row>) -> Result<(), SnapshotStreamError> {
        let before = self.writer.sent_bytes();
        self.write_rows(rows).await?;
        self.pacer.wait(self.writer.sent_bytes() - before).await;
        Ok(())
    }

    /// Sends `rows` in chunks of one slot each, and clears them.
    async fn write_rows(&mut self, rows: &mut Vec<Row>) -> Result<(), SnapshotStreamError> {
        // The sort must be stable: of two rows for the same key, the later one wins.
        rows.sort_by_key(|(id, _)| id.slot());
        for slot_rows in rows.chunk_by(|(a, _), (b, _)| a.slot() == b.slot()) {
            let slot = slot_rows[0].0.slot().number();
            let (mut bytes, mut count) = (0, 0);
            let chunks = slot_rows.chunk_by(|(_, row), (_, next)| {
                bytes += row.len() + ROW_OVERHEAD_BYTES;
                count += 1;
                let next_fits = bytes + next.len() < TARGET_CHUNK_BYTES && count < MAX_CHUNK_ROWS;
                if !next_fits {
                    (bytes, count) = (0, 0);
                }
                next_fits
            });
            for chunk in chunks {
                let rows = chunk
                    .iter()
                    .map(|(id, bytes)| WireRow { id: id.0, bytes })
                    .collect();
                self.writer
                    .send(&SnapshotChunk::Rows { slot, rows })
                    .await?;
            }
        }
        rows.clear();
        Ok(())
    }
}

/// Limits the rate at which a transfer sends.
#[derive(Debug)]
struct Pacer {
    bytes_per_second: u64,
    /// When the bytes sent so far would have been sent at that rate.
    due: MonoTime,
}

impl Pacer {
    fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: bytes_per_second.max(1),
            due: clock::mono_now(),
        }
    }

    /// Accounts for `bytes` that were just sent, and waits until more may be. Always yields.
    async fn wait(&mut self, bytes: u64) {
        let now = clock::mono_now();
        let cost =
            Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / self.bytes_per_second);
        self.due = self.due.max(now).plus(cost);
        let delay = self.due.since(now);
        if delay >= MIN_PACING_DELAY {
            tokio::time::sleep(delay).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}
