//! Fetches slot snapshots for consensus, and holds them until they are installed.
//!
//! In a hand-off, a slot passes through these states:
//!
//! ```text
//! pre-copy running -> staged (and usually prestored) -> final delta running -> complete -> installed
//! ```
//!
//! A catch-up goes straight to *complete*. Starting a pre-copy discards whatever an earlier
//! transfer left of its slots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;

use super::receiver::{
    CatchUpRequest, CatchUpSnapshot, FinalDelta, SlotSnapshot, SnapshotReceiver, StagedSlots,
    TransferError,
};
use crate::cluster::consensus::{CaughtUpSlot, Consensus, ConsensusEvent, DataSource, TaskId};
use crate::cluster::peer::{PeerNetwork, SnapshotClient, SnapshotConnection};
use crate::engine::slots::SlotSource;
use crate::engine::{Engine, clock};
use crate::protocol::snapshot::SnapshotRequest;
use crate::telemetry::NodeLogThrottle;
use crate::transport::error_chain;
use crate::types::{Epoch, NodeId, Position, Slot, SlotSet};

/// Minimum interval between warnings about failed catch-ups from one owner. Many batches of slots
/// may be retrying against an unreachable owner at once.
const CATCH_UP_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A transfer task's result, to be passed to [`IncomingTransfers::on_finished`].
#[derive(Debug)]
pub(crate) struct FinishedTransfer {
    task: TaskId,
    peer: NodeId,
    outcome: TransferOutcome,
}

#[derive(Debug)]
enum TransferOutcome {
    PreCopy(Result<(StagedSlots, SnapshotConnection), TransferError>),
    FinalDelta(Result<(FinalDelta, SnapshotConnection), TransferError>),
    /// The slots that were completed, and the error that cut off the others.
    CatchUp(Vec<CatchUpSnapshot>, Option<TransferError>),
}

/// The transfers that this node is receiving. Must be used inside a `LocalSet`.
#[derive(Debug)]
pub(crate) struct IncomingTransfers {
    engine: Arc<Engine>,
    tasks: JoinSet<FinishedTransfer>,
    bytes_received: BTreeMap<TaskId, Arc<AtomicU64>>,
    /// The source and the slots of each running pre-copy that has not been superseded.
    running_pre_copies: BTreeMap<TaskId, (NodeId, SlotSet)>,
    /// The slots of the last completed pre-copy from each peer.
    completed_pre_copies: BTreeMap<NodeId, SlotSet>,
    /// The rows of completed pre-copies.
    staged: StagedSlots,
    /// Slots whose pre-copy is also on disk. Those rows mean nothing until the slot is installed.
    prestored: SlotSet,
    /// Verified snapshots that are waiting to be installed.
    complete: BTreeMap<Slot, SlotSnapshot>,
    /// Connections that are kept for reuse while slots are moving.
    idle_connections: BTreeMap<NodeId, SnapshotConnection>,
    catch_up_warnings: NodeLogThrottle,
}

impl IncomingTransfers {
    pub(crate) fn new(engine: Arc<Engine>) -> Self {
        Self {
            engine,
            tasks: JoinSet::new(),
            bytes_received: BTreeMap::new(),
            running_pre_copies: BTreeMap::new(),
            completed_pre_copies: BTreeMap::new(),
            staged: StagedSlots::new(),
            prestored: SlotSet::EMPTY,
            complete: BTreeMap::new(),
            idle_connections: BTreeMap::new(),
            catch_up_warnings: NodeLogThrottle::default(),
        }
    }

    /// Starts copying slots that `peer` is still serving.
    pub(crate) fn start_pre_copy(
        &mut self,
        task: TaskId,
        peer: NodeId,
        slots: SlotSet,
        client: SnapshotClient,
    ) {
        for slot in slots.iter() {
            self.prestored.remove(slot);
            self.staged.remove(&slot);
            self.complete.remove(&slot);
        }
        let request = SnapshotRequest::PreCopy {
            slots: slots.clone(),
        };
        let connection = self.idle_connections.remove(&peer);
        let open = self.open(task, peer, request, client, connection);
        self.spawn(task, peer, async move {
            let result = async { open.await?.receive_pre_copy().await }.await;
            if let Err(error) = &result {
                tracing::warn!(%peer, error = error_chain(error), "pre-copy of slots failed; will retry");
            }
            TransferOutcome::PreCopy(result)
        });
        // Consensus has abandoned any earlier pre-copy from this peer, or of one of these slots. If
        // it still completes, its older rows must not replace the ones that are coming now.
        self.running_pre_copies.retain(|_, (source, earlier)| {
            *source != peer && !slots.iter().any(|slot| earlier.contains(slot))
        });
        self.running_pre_copies.insert(task, (peer, slots));
    }

    /// Starts fetching the final state of slots that `peer` has frozen, at the given positions, by
    /// promising `ballot`.
    pub(crate) fn start_final_delta(
        &mut self,
        task: TaskId,
        peer: NodeId,
        ballot: Epoch,
        slots: &[(Slot, Position)],
        client: SnapshotClient,
    ) {
        let expected: BTreeMap<Slot, Position> = slots.iter().copied().collect();
        let slot_set: SlotSet = expected.keys().copied().collect();
        // A pre-copy is usable only for exactly the same slots. Otherwise the peer sends
        // everything.
        let has_pre_copy = self.completed_pre_copies.remove(&peer).as_ref() == Some(&slot_set);
        let mut staged = StagedSlots::new();
        for slot in slot_set.iter() {
            self.complete.remove(&slot);
            if let Some(snapshot) = self.staged.remove(&slot)
                && has_pre_copy
            {
                staged.insert(slot, snapshot);
            }
        }
        let request = SnapshotRequest::FinalDelta {
            ballot,
            slots: slots
                .iter()
                .map(|&(slot, position)| (slot.number(), position))
                .collect(),
            copied: has_pre_copy,
        };
        let connection = self.idle_connections.remove(&peer);
        let open = self.open(task, peer, request, client, connection);
        self.spawn(task, peer, async move {
            let result = async { open.await?.receive_final_delta(staged, &expected).await }.await;
            if let Err(error) = &result {
                tracing::warn!(%peer, error = error_chain(error), "failed to fetch the final state of frozen slots");
            }
            TransferOutcome::FinalDelta(result)
        });
    }

    /// Starts fetching fuzzy snapshots from the slots' owner. The caller must already be buffering
    /// the owner's commits for them.
    pub(crate) fn start_catch_up(
        &mut self,
        task: TaskId,
        owner: NodeId,
        slots: CatchUpRequest,
        client: SnapshotClient,
    ) {
        for slot in slots.keys() {
            self.complete.remove(slot);
        }
        let request = SnapshotRequest::CatchUp {
            slots: (slots.iter())
                .map(|(slot, &(epoch, position))| (slot.number(), epoch, position))
                .collect(),
        };
        let open = self.open(task, owner, request, client, None);
        self.spawn(task, owner, async move {
            let mut snapshots = Vec::new();
            let result = async { open.await?.receive_catch_up(&slots, &mut snapshots).await }.await;
            TransferOutcome::CatchUp(snapshots, result.err())
        });
    }

    /// Returns a future that sends `request`, over `connection` if there is one.
    fn open(
        &mut self,
        task: TaskId,
        peer: NodeId,
        request: SnapshotRequest,
        client: SnapshotClient,
        connection: Option<SnapshotConnection>,
    ) -> impl Future<Output = Result<SnapshotReceiver, TransferError>> + use<> {
        let bytes_received = Arc::clone(self.bytes_received.entry(task).or_default());
        let max_bytes = self.engine.table().capacity().max_bytes;
        let max_slot_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        async move {
            let reader = client.fetch_on(connection, peer, &request).await?;
            Ok(SnapshotReceiver::new(
                reader,
                bytes_received,
                max_slot_bytes,
            ))
        }
    }

    fn spawn(
        &mut self,
        task: TaskId,
        peer: NodeId,
        transfer: impl Future<Output = TransferOutcome> + 'static,
    ) {
        self.tasks.spawn_local(async move {
            let outcome = transfer.await;
            FinishedTransfer {
                task,
                peer,
                outcome,
            }
        });
    }

    /// Waits for a transfer to finish. Cancel safe.
    pub(crate) async fn next_finished(&mut self) -> FinishedTransfer {
        while let Some(result) = self.tasks.join_next().await {
            if let Ok(finished) = result {
                return finished;
            }
        }
        std::future::pending().await
    }

    /// Takes over a finished transfer's data, and returns the event that reports it to consensus.
    /// Blocks while a pre-copy is written to disk.
    pub(crate) fn on_finished(
        &mut self,
        finished: FinishedTransfer,
        consensus: &Consensus,
        network: &PeerNetwork,
    ) -> ConsensusEvent {
        let FinishedTransfer {
            task,
            peer,
            outcome,
        } = finished;
        self.bytes_received.remove(&task);
        let pre_copy = self.running_pre_copies.remove(&task);
        let slots = match outcome {
            TransferOutcome::PreCopy(Ok((staged, connection))) => match pre_copy {
                Some((_, slots)) => {
                    self.staged.extend(staged);
                    self.prestore(&slots, consensus);
                    self.idle_connections.insert(peer, connection);
                    self.completed_pre_copies.insert(peer, slots.clone());
                    slots
                }
                // Superseded. Consensus copies again whichever of its slots it still needs.
                None => SlotSet::EMPTY,
            },
            TransferOutcome::FinalDelta(Ok((delta, connection))) => {
                if delta.rejected > 0 {
                    network.report_violation(peer, "sent snapshots that failed verification");
                }
                let slots = delta.snapshots.keys().copied().collect();
                self.complete.extend(delta.snapshots);
                self.idle_connections.insert(peer, connection);
                slots
            }
            TransferOutcome::PreCopy(Err(error)) | TransferOutcome::FinalDelta(Err(error)) => {
                if let TransferError::ProtocolViolation(_) | TransferError::Staging(_) = error {
                    network.report_violation(peer, &error.to_string());
                }
                SlotSet::EMPTY
            }
            TransferOutcome::CatchUp(snapshots, error) => {
                if let Some(error) = error {
                    self.log_failed_catch_up(peer, &error);
                }
                let slots = snapshots
                    .into_iter()
                    .map(|s| self.add_catch_up(s))
                    .collect();
                return ConsensusEvent::CaughtUp { task, slots };
            }
        };
        ConsensusEvent::Fetched { task, slots }
    }

    /// Writes pre-copied slots to disk, so that little is left to write while they are frozen.
    /// Skips slots for which this node has state of its own, since the write would destroy it.
    fn prestore(&mut self, slots: &SlotSet, consensus: &Consensus) {
        if !self.engine.info().persistent {
            return;
        }
        let vacant: SlotSet = slots
            .iter()
            .filter(|&slot| {
                self.engine.table().position(slot) == Position::default()
                    && !consensus.acceptor_state(slot).is_complete()
            })
            .collect();
        let rows = (self.staged.iter_mut())
            .filter(|(slot, _)| vacant.contains(**slot))
            .flat_map(|(_, snapshot)| snapshot.rows_to_store());
        // A failure has tripped the fail-stop latch, which logs it.
        if self.engine.slots().store_ahead(&vacant, rows).is_ok() {
            self.prestored.extend(vacant.iter());
        }
    }

    fn add_catch_up(&mut self, snapshot: CatchUpSnapshot) -> CaughtUpSlot {
        let source = match snapshot.rows {
            Some(rows) => {
                let complete = SlotSnapshot {
                    rows,
                    changed_since_stored: None,
                };
                self.complete.insert(snapshot.slot, complete);
                DataSource::Fetched
            }
            None => DataSource::Local,
        };
        CaughtUpSlot {
            slot: snapshot.slot,
            source,
            position: snapshot.position,
            clock: snapshot.clock,
        }
    }

    fn log_failed_catch_up(&mut self, owner: NodeId, error: &TransferError) {
        let now = clock::mono_now();
        if let Some(count) = self
            .catch_up_warnings
            .count(owner, 1, now, CATCH_UP_WARNING_INTERVAL)
        {
            let (error, suppressed) = (error_chain(error), count - 1);
            tracing::warn!(peer = %owner, error, suppressed, "replica catch-up failed; will retry");
        }
    }

    /// Hands over the state with which a slot is to be installed. Returns `None` if consensus
    /// expects a fetched snapshot and there is none.
    pub(crate) fn take_for_install(
        &mut self,
        slot: Slot,
        source: DataSource,
    ) -> Option<SlotSource> {
        let is_prestored = self.prestored.contains(slot);
        self.prestored.remove(slot);
        Some(match source {
            DataSource::Local => SlotSource::Local,
            DataSource::Lost => SlotSource::Lost,
            DataSource::Fetched => {
                let snapshot = self.complete.remove(&slot)?;
                match snapshot.changed_since_stored {
                    Some(changed) if is_prestored => SlotSource::Prestored(snapshot.rows, changed),
                    Some(_) | None => SlotSource::Rows(snapshot.rows),
                }
            }
        })
    }

    /// Discards complete snapshots that consensus has chosen not to install.
    pub(crate) fn discard_snapshots(&mut self, slots: &SlotSet) {
        for slot in slots.iter() {
            self.complete.remove(&slot);
        }
    }

    /// Discards the pre-copies of slots whose rows are about to be deleted from disk.
    pub(crate) fn discard_pre_copies(&mut self, slots: &SlotSet) {
        self.staged.retain(|slot, _| !slots.contains(*slot));
        self.prestored.remove_all(slots);
    }

    pub(crate) fn on_disconnected(&mut self, peer: NodeId) {
        self.idle_connections.remove(&peer);
    }

    pub(crate) fn close_idle_connections(&mut self) {
        self.idle_connections.clear();
    }

    /// The total received so far by the transfers that are running.
    pub(crate) fn bytes_received(&self) -> u64 {
        let counters = self.bytes_received.values();
        counters.map(|bytes| bytes.load(Ordering::Relaxed)).sum()
    }
}
