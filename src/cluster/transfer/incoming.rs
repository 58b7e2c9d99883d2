//! Fetches slots for consensus, as snapshots or as the commits that the local copy has missed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ratelimit_core::protocol::snapshot::{
    SlotRequest, SnapshotRejection, SnapshotRequest, TransferMode,
};
use ratelimit_core::runtime::simulation;
use ratelimit_core::runtime::simulation::TransferEvent;
use ratelimit_core::telemetry::{NodeLogThrottle, error_chain};
use ratelimit_core::types::{Epoch, NodeId, Slot, SlotSet};
use ratelimit_engine::slots::SlotSource;
use ratelimit_engine::storage::fail_stop::StorageFailed;
use ratelimit_engine::table::codec::commit_record::{collect_groups, split_groups};
use ratelimit_engine::{Engine, clock};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::receiver::{ReceivedSlot, TransferError, receive_slots};
use crate::consensus::{Consensus, ConsensusEvent, FetchedSlot, TaskId};
use crate::peer::{PeerNetwork, SnapshotClient};

/// Minimum interval between warnings about failed transfers from one peer. Many batches of slots
/// may be retrying against an unreachable peer at once.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct TransferRequest {
    pub(crate) task: TaskId,
    pub(crate) peer: NodeId,
    pub(crate) mode: TransferMode,
    pub(crate) slots: Vec<SlotRequest>,
}

/// Some slots of a transfer, to be passed to [`IncomingTransfers::on_part`].
#[derive(Debug)]
pub(crate) struct TransferPart {
    task: TaskId,
    peer: NodeId,
    pub(super) received: Vec<ReceivedSlot>,
    /// How the transfer has ended, if this is its last part. An error affects no received slot.
    pub(super) end: Option<Result<(), TransferError>>,
}

/// The transfers that this node is receiving. Must be used inside a `LocalSet`.
#[derive(Debug)]
pub(crate) struct IncomingTransfers {
    engine: Arc<Engine>,
    max_slot_bytes: usize,
    tasks: JoinSet<()>,
    /// Holds one part, so that a transfer reads no faster than the controller takes its slots.
    parts: mpsc::Receiver<TransferPart>,
    part_sender: mpsc::Sender<TransferPart>,
    bytes_received: BTreeMap<TaskId, Arc<AtomicU64>>,
    /// Slots whose local copy has rejected the commits that it had missed.
    needs_snapshot: SlotSet,
    warnings: NodeLogThrottle,
}

impl IncomingTransfers {
    pub(crate) fn new(engine: &Arc<Engine>) -> Self {
        let max_bytes = engine.table().evictor().capacity().max_bytes;
        let (part_sender, parts) = mpsc::channel(1);
        Self {
            engine: Arc::clone(engine),
            max_slot_bytes: usize::try_from(max_bytes).unwrap_or(usize::MAX),
            tasks: JoinSet::new(),
            parts,
            part_sender,
            bytes_received: BTreeMap::new(),
            needs_snapshot: SlotSet::EMPTY,
            warnings: NodeLogThrottle::default(),
        }
    }

    /// Starts a transfer. If the peer serves the slots, the caller must already be buffering their
    /// commits.
    pub(crate) fn start(&mut self, mut request: TransferRequest, client: SnapshotClient) {
        // The owner sends a snapshot if it is offered no copy to build on.
        for requested in &mut request.slots {
            if self.needs_snapshot.contains(requested.slot) {
                requested.held = None;
            }
        }

        let transfer = Transfer {
            bytes_received: Arc::clone(self.bytes_received.entry(request.task).or_default()),
            request,
            max_slot_bytes: self.max_slot_bytes,
            keys_per_part: self.engine.slots().keys_per_step(),
            parts: self.part_sender.clone(),
        };
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn_local(transfer.run(client));
    }

    /// Waits for the next part of any transfer. Cancel safe.
    pub(crate) async fn next_part(&mut self) -> TransferPart {
        self.parts
            .recv()
            .await
            .expect("`part_sender` keeps the channel open")
    }

    /// Applies any missed commits that a part has brought, and returns the event that reports it to
    /// consensus. A slot that no event of its transfer reports is requested again.
    pub(crate) async fn on_part(
        &mut self,
        part: TransferPart,
        consensus: &Consensus,
        network: &PeerNetwork,
    ) -> Result<ConsensusEvent, StorageFailed> {
        let task = part.task;
        let is_awaited = |slot, epoch| consensus.awaits_catch_up(task, slot, epoch);
        let slots = self.accept(part.received, is_awaited).await?;
        let Some(result) = part.end else {
            simulation::observe(&"transfer in parts");
            return Ok(ConsensusEvent::PartlyFetched { task, slots });
        };

        self.bytes_received.remove(&task);
        if let Err(error) = result {
            self.report_error(part.peer, &error, network);
        }
        Ok(ConsensusEvent::Fetched { task, slots })
    }

    /// Replays the missed commits of each slot that `is_awaited`. Returns the slots that are ready
    /// to be installed: those that the replay has brought up to date, and all snapshots.
    pub(super) async fn accept(
        &mut self,
        received: Vec<ReceivedSlot>,
        is_awaited: impl Fn(Slot, Epoch) -> bool,
    ) -> Result<Vec<FetchedSlot>, StorageFailed> {
        let has_commits = received.iter().any(|slot| !slot.commits.is_empty());
        let mut ready = Vec::new();
        for ReceivedSlot { fetched, commits } in received {
            let slot = fetched.slot;
            if fetched.source != SlotSource::Local {
                self.needs_snapshot.remove(slot);
                ready.push(fetched);
                continue;
            }

            // R1: since the request, this node may have promised a higher ballot.
            if !is_awaited(slot, fetched.position.epoch) {
                continue;
            }
            if self.replay(&fetched, &commits) {
                ready.push(fetched);
            } else {
                self.needs_snapshot.insert(slot);
            }
        }

        if has_commits {
            // The install's sync must cover the replayed commits.
            self.engine.committer().commit_all().await?;
        }
        Ok(ready)
    }

    /// Applies `commits` and queues them for the WAL. Returns whether the local copy has reached the
    /// fetched position. It stops short if the table is full, or a row is unreadable.
    fn replay(&self, fetched: &FetchedSlot, commits: &[u8]) -> bool {
        let slots = self.engine.table().slots();
        let slot = fetched.slot;
        let epoch = fetched.position.epoch;

        // The slot follows only for these commits. Those on the stream are still being buffered.
        if !commits.is_empty() && slots.follow(slot, epoch).is_ok() {
            simulation::observe(&TransferEvent::Replaying(slot, epoch));
            let groups = collect_groups(split_groups(epoch.node, commits))
                .expect("the groups were parsed when they arrived");
            drop(self.engine.slots().apply_replicated(epoch.node, &groups));
            slots.unfollow(slot);
        }
        slots.position(slot) == fetched.position
    }

    fn report_error(&mut self, peer: NodeId, error: &TransferError, network: &PeerNetwork) {
        if error.is_protocol_violation() {
            network.report_violation(peer, &error_chain(error));
        }
        if matches!(error, TransferError::Rejected(SnapshotRejection::Busy)) {
            // Expected just after connecting, until the peer has opened its replication stream.
            tracing::debug!(%peer, "peer is not ready for a slot transfer; will retry");
        } else if let Some(count) =
            self.warnings
                .count(peer, 1, clock::mono_now(), WARNING_INTERVAL)
        {
            let error = error_chain(error);
            let suppressed = count - 1;
            tracing::warn!(%peer, error, suppressed, "slot transfer failed; will retry");
        }
    }

    /// The total received so far by the transfers that are running.
    pub(crate) fn bytes_received(&self) -> u64 {
        self.bytes_received
            .values()
            .map(|bytes| bytes.load(Ordering::Relaxed))
            .sum()
    }
}

/// The task that receives one transfer.
struct Transfer {
    request: TransferRequest,
    max_slot_bytes: usize,
    /// A part ends with the slot that brings it to this many keys.
    keys_per_part: usize,
    bytes_received: Arc<AtomicU64>,
    parts: mpsc::Sender<TransferPart>,
}

impl Transfer {
    async fn run(self, client: SnapshotClient) {
        let mut received = Vec::new();
        let mut keys = 0;
        let on_slot = async |slot: ReceivedSlot| {
            keys += slot.key_count();
            received.push(slot);
            if keys >= self.keys_per_part {
                keys = 0;
                self.send_part(std::mem::take(&mut received), None).await;
                // The next part may have arrived already, but gossip and consensus come first.
                tokio::task::yield_now().await;
            }
        };
        let result = self.receive(&client, on_slot).await;
        self.send_part(received, Some(result)).await;
    }

    async fn receive(
        &self,
        client: &SnapshotClient,
        on_slot: impl AsyncFnMut(ReceivedSlot),
    ) -> Result<(), TransferError> {
        let slots = &self.request.slots;
        let message = SnapshotRequest::Slots {
            mode: self.request.mode,
            slots: slots.clone(),
        };
        let reader = client.fetch(self.request.peer, &message).await?;
        receive_slots(
            reader,
            slots,
            self.max_slot_bytes,
            &self.bytes_received,
            on_slot,
        )
        .await
    }

    async fn send_part(&self, received: Vec<ReceivedSlot>, end: Option<Result<(), TransferError>>) {
        let part = TransferPart {
            task: self.request.task,
            peer: self.request.peer,
            received,
            end,
        };
        // This fails only once the controller has stopped.
        self.parts.send(part).await.ok();
    }
}
