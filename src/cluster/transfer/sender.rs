//! The sending end of one transfer.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::snapshot::{
    MAX_CHUNK_ROWS, MAX_SNAPSHOT_FRAME_BYTES, ROW_OVERHEAD_BYTES, SlotRequest, SnapshotChunk,
    SnapshotRejection, WireRow,
};
use ratelimit_core::runtime::simulation;
use ratelimit_core::runtime::simulation::TransferEvent;
use ratelimit_core::types::{Epoch, MonoTime, Position, Slot, SlotSet};
use ratelimit_engine::table::FuzzySnapshot;
use ratelimit_engine::table::codec::{MAX_ROW_BYTES, Row};
use ratelimit_engine::{Engine, clock};

use crate::peer::{ChunkWriter, SnapshotStreamError};
use crate::replication::Replicator;

/// Target size of a chunk of rows. Leaves enough margin that a chunk never exceeds the frame limit.
const TARGET_CHUNK_BYTES: usize = MAX_SNAPSHOT_FRAME_BYTES / 2;

// A row above the target size is a chunk of its own.
const _: () = assert!(MAX_ROW_BYTES + 2 * ROW_OVERHEAD_BYTES <= MAX_SNAPSHOT_FRAME_BYTES);

/// Shorter pacing delays accumulate until they are worth a timer.
const MIN_PACING_DELAY: Duration = Duration::from_millis(2);

/// The approximate size of a key's row in a snapshot.
pub(super) const TYPICAL_ROW_BYTES: usize = 80;

/// Up to this size, a slot's missed commits are sent however few keys it has.
const SMALL_REPLAY_BYTES: usize = 16 << 10;

/// What to send in response to a request for slots.
#[derive(Debug)]
pub(super) struct SnapshotPlan {
    is_frozen: bool,
    slots: Vec<PlannedSlot>,
}

#[derive(Debug)]
struct PlannedSlot {
    slot: Slot,
    /// The position before the first row is read, or after the last commit that is sent.
    position: Position,
    contents: SlotContents,
}

impl PlannedSlot {
    const fn needs_rows(&self) -> bool {
        matches!(self.contents, SlotContents::Rows)
    }
}

#[derive(Debug)]
enum SlotContents {
    Rows,
    /// The encoded groups that the requester lacks. Empty if its data is current.
    Commits(Vec<u8>),
}

impl SnapshotPlan {
    /// Plans to send those of the requested slots that are served in the requested epoch. Returns
    /// `None` if `add_learner` fails to subscribe the requester to their commits.
    ///
    /// The positions are read after subscribing. Every commit is therefore either in the response
    /// or on the replication stream.
    pub(super) fn served(
        engine: &Engine,
        replicator: &Replicator,
        requests: &[SlotRequest],
        add_learner: impl FnOnce(&SlotSet) -> bool,
    ) -> Option<Self> {
        let table = engine.table();
        let mut requests = requests.to_vec();
        requests.retain(|request| is_served_in(engine, request.slot, request.epoch));
        if !add_learner(&requests.iter().map(|request| request.slot).collect()) {
            return None;
        }

        let mut slots = Vec::new();
        let mut behind = Vec::new();
        for SlotRequest { slot, held, .. } in requests {
            let position = table.slots().position(slot);
            let contents = if held == Some(position) {
                SlotContents::Commits(Vec::new())
            } else {
                if let Some(held) = held {
                    behind.push((slot, held));
                }
                SlotContents::Rows
            };
            slots.push(PlannedSlot {
                slot,
                position,
                contents,
            });
        }

        // Where the backlog has what the requester lacks, that takes the place of the rows.
        let mut missed = replicator.missed_commits(&behind, max_replay_bytes(engine));
        for planned in &mut slots {
            if let Some(commits) = missed.remove(&planned.slot) {
                planned.position = commits.through;
                planned.contents = SlotContents::Commits(commits.groups);
            }
        }
        Some(Self {
            is_frozen: false,
            slots,
        })
    }

    /// Plans to send slots that are frozen for the requester's ballot.
    pub(super) fn frozen(engine: &Engine, requests: &[SlotRequest]) -> Self {
        let plan = |&SlotRequest { slot, epoch, .. }: &SlotRequest| {
            let position = engine.table().slots().position(slot);
            (position.epoch == epoch).then_some(PlannedSlot {
                slot,
                position,
                contents: SlotContents::Rows,
            })
        };
        Self {
            is_frozen: true,
            slots: requests.iter().filter_map(plan).collect(),
        }
    }

    #[cfg(test)]
    pub(super) fn outdated_count(&self) -> usize {
        self.slots.iter().filter(|slot| slot.needs_rows()).count()
    }
}

/// The size above which a slot's commits are likely to be larger than its snapshot. For example, a
/// hot key may have been in ten thousand commits, but is only one row.
fn max_replay_bytes(engine: &Engine) -> usize {
    let keys_per_slot = engine.slots().keys_per_slot();
    let snapshot_bytes = keys_per_slot.saturating_mul(TYPICAL_ROW_BYTES);
    snapshot_bytes.max(SMALL_REPLAY_BYTES)
}

fn is_served_in(engine: &Engine, slot: Slot, epoch: Epoch) -> bool {
    engine.table().slots().is_served(slot) && engine.table().slots().position(slot).epoch == epoch
}

/// Writes the response to one snapshot request.
#[derive(Debug)]
pub(super) struct SnapshotSender {
    engine: Arc<Engine>,
    writer: ChunkWriter,
    pacer: BandwidthPacer,
}

impl SnapshotSender {
    pub(super) fn new(engine: Arc<Engine>, writer: ChunkWriter, bytes_per_second: u64) -> Self {
        Self {
            engine,
            writer,
            pacer: BandwidthPacer::new(bytes_per_second),
        }
    }

    pub(super) async fn send_slots(mut self, plan: SnapshotPlan) {
        match self.write_slots(&plan).await {
            Ok(last) => self.finish(&last).await,
            Err(error) => tracing::debug!(%error, "snapshot transfer was interrupted"),
        }
    }

    pub(super) async fn reject(self, rejection: SnapshotRejection) {
        tracing::debug!(%rejection, "rejected snapshot request");
        self.finish(&SnapshotChunk::Rejected(rejection)).await;
    }

    async fn finish(self, last: &SnapshotChunk<'_>) {
        if let Err(error) = self.writer.finish(last).await {
            tracing::debug!(%error, "snapshot transfer was interrupted");
        }
    }

    /// Returns the chunk that ends the response.
    async fn write_slots(
        &mut self,
        plan: &SnapshotPlan,
    ) -> Result<SnapshotChunk<'static>, SnapshotStreamError> {
        let engine = Arc::clone(&self.engine);
        let table = engine.table();
        let stored = engine.slots().stored_rows();
        let mut rows = Vec::new();
        // One slot after the other, so that the receiver can install each as it arrives.
        for planned in &plan.slots {
            let slot = planned.slot;
            let position = planned.position;
            let outdated = planned.needs_rows().then_some(slot);
            let mut snapshot = FuzzySnapshot::new(outdated.into_iter().collect());
            loop {
                match snapshot.next_chunk(table, stored, &mut rows) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        tracing::error!(%error, "failed to read rows for a snapshot");
                        return Ok(SnapshotChunk::Rejected(SnapshotRejection::StorageFailed));
                    }
                }
                simulation::observe(&"snapshot rows");
                let before = self.writer.sent_bytes();
                self.write_rows(slot, &mut rows).await?;
                self.pacer.wait(self.writer.sent_bytes() - before).await;
            }

            if let SlotContents::Commits(groups) = &planned.contents {
                self.write_commits(slot, groups).await?;
            }

            // Read the clock first, so that it is known to belong to the epoch checked next.
            let clock = table.slots().time(slot, engine.now());
            // The slot may have been replaced or dropped while its rows were read.
            let is_intact = if plan.is_frozen {
                table.slots().position(slot) == position
            } else {
                is_served_in(&engine, slot, position.epoch)
            };
            // The receiver discards the rows of a slot that gets no `SlotEnd`.
            if is_intact {
                let digest = planned.needs_rows().then(|| snapshot.digest(slot).0);
                let end = SnapshotChunk::SlotEnd {
                    slot,
                    position,
                    clock,
                    digest,
                };
                self.write_chunk(slot, &end).await?;
            }
        }
        Ok(SnapshotChunk::End)
    }

    async fn write_chunk(
        &mut self,
        slot: Slot,
        chunk: &SnapshotChunk<'_>,
    ) -> Result<(), SnapshotStreamError> {
        let before = self.writer.sent_bytes();
        self.writer.send(chunk).await?;
        let bytes = self.writer.sent_bytes() - before;
        simulation::observe(&TransferEvent::Sent(slot, bytes));
        Ok(())
    }

    async fn write_commits(
        &mut self,
        slot: Slot,
        groups: &[u8],
    ) -> Result<(), SnapshotStreamError> {
        for part in groups.chunks(TARGET_CHUNK_BYTES) {
            simulation::observe(&"missed commits");
            self.write_chunk(slot, &SnapshotChunk::Commits { slot, groups: part })
                .await?;
            self.pacer.wait(part.len() as u64).await;
        }
        Ok(())
    }

    /// Sends `rows` in order, and clears them.
    async fn write_rows(
        &mut self,
        slot: Slot,
        rows: &mut Vec<Row>,
    ) -> Result<(), SnapshotStreamError> {
        // A chunk ends before the row that would take it past its size or its number of rows.
        let mut bytes = 0;
        let mut count = 0;
        let chunks = rows.chunk_by(|(_, row), (_, next)| {
            bytes += row.len() + ROW_OVERHEAD_BYTES;
            count += 1;
            let next_fits = bytes + next.len() < TARGET_CHUNK_BYTES && count < MAX_CHUNK_ROWS;
            if !next_fits {
                bytes = 0;
                count = 0;
            }
            next_fits
        });
        for chunk in chunks {
            let rows = chunk
                .iter()
                .map(|(id, bytes)| WireRow { id: id.0, bytes })
                .collect();
            self.write_chunk(slot, &SnapshotChunk::Rows { slot, rows })
                .await?;
        }
        rows.clear();
        Ok(())
    }
}

/// Limits the rate at which a transfer sends.
#[derive(Debug)]
struct BandwidthPacer {
    bytes_per_second: u64,
    /// When the bytes sent so far would have been sent at that rate.
    due: MonoTime,
}

impl BandwidthPacer {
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
