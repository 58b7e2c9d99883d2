//! Fetches slot snapshots for consensus.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ratelimit_core::protocol::snapshot::{SlotRequest, SnapshotRejection, SnapshotRequest};
use ratelimit_core::telemetry::{NodeLogThrottle, error_chain};
use ratelimit_core::types::{Epoch, NodeId};
use ratelimit_engine::{Engine, clock};
use tokio::task::JoinSet;

use super::receiver::{TransferError, receive_slots};
use crate::consensus::{ConsensusEvent, FetchedSlot, TaskId};
use crate::peer::PeerNetwork;

/// Minimum interval between warnings about failed transfers from one peer. Many batches of slots
/// may be retrying against an unreachable peer at once.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct TransferRequest {
    pub(crate) task: TaskId,
    pub(crate) peer: NodeId,
    /// The ballot for which `peer` has frozen the slots, or `None` if it serves them.
    pub(crate) frozen_for: Option<Epoch>,
    pub(crate) is_paced: bool,
    pub(crate) slots: Vec<SlotRequest>,
    /// The slots received so far.
    pub(crate) fetched: Vec<FetchedSlot>,
}

/// A transfer's result, to be passed to [`IncomingTransfers::on_finished`].
#[derive(Debug)]
pub(crate) struct FinishedTransfer {
    request: TransferRequest,
    /// The error that ended the transfer early. Slots in `request.fetched` are unaffected.
    error: Option<TransferError>,
}

/// The transfers that this node is receiving. Must be used inside a `LocalSet`.
#[derive(Debug)]
pub(crate) struct IncomingTransfers {
    max_slot_bytes: usize,
    tasks: JoinSet<FinishedTransfer>,
    bytes_received: BTreeMap<TaskId, Arc<AtomicU64>>,
    warnings: NodeLogThrottle,
}

impl IncomingTransfers {
    pub(crate) fn new(engine: &Engine) -> Self {
        let max_bytes = engine.table().evictor().capacity().max_bytes;
        Self {
            max_slot_bytes: usize::try_from(max_bytes).unwrap_or(usize::MAX),
            tasks: JoinSet::new(),
            bytes_received: BTreeMap::new(),
            warnings: NodeLogThrottle::default(),
        }
    }

    /// Starts a transfer. If the peer serves the slots, the caller must already be buffering their
    /// commits.
    pub(crate) fn start(&mut self, mut request: TransferRequest, network: &PeerNetwork) {
        let progress = Arc::clone(self.bytes_received.entry(request.task).or_default());
        let client = network.snapshot_client();
        let max_bytes = self.max_slot_bytes;
        let message = SnapshotRequest::Slots {
            frozen_for: request.frozen_for,
            is_paced: request.is_paced,
            slots: request.slots.clone(),
        };

        self.tasks.spawn_local(async move {
            let error = match client.fetch(request.peer, &message).await {
                Ok(reader) => {
                    let slots = &request.slots;
                    let fetched = &mut request.fetched;
                    receive_slots(reader, slots, max_bytes, &progress, fetched)
                        .await
                        .err()
                }
                Err(error) => Some(error.into()),
            };
            FinishedTransfer { request, error }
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

    /// Returns the event that reports a finished transfer to consensus.
    pub(crate) fn on_finished(
        &mut self,
        finished: FinishedTransfer,
        network: &PeerNetwork,
    ) -> ConsensusEvent {
        let TransferRequest {
            task,
            peer,
            fetched: slots,
            ..
        } = finished.request;
        self.bytes_received.remove(&task);

        if let Some(error) = &finished.error {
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
        ConsensusEvent::Fetched { task, slots }
    }

    /// The total received so far by the transfers that are running.
    pub(crate) fn bytes_received(&self) -> u64 {
        self.bytes_received
            .values()
            .map(|bytes| bytes.load(Ordering::Relaxed))
            .sum()
    }
}
