//! Serves the snapshot requests of peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::receiver::CatchUpRequest;
use super::sender::{CatchUpPlan, SnapshotSender};
use crate::cluster::consensus::Consensus;
use crate::cluster::peer::{ChunkWriter, PeerNetwork};
use crate::engine::Engine;
use crate::protocol::snapshot::SnapshotRejection;
use crate::table::SlotExport;
use crate::types::{Epoch, MonoTime, NodeId, Position, Slot, SlotSet};

/// Limit on concurrent catch-ups.
const MAX_CATCH_UPS: usize = 16;

/// Limit on the pre-copies whose final delta has not been requested yet.
const MAX_EXPORTS: usize = 32;

/// How long such a pre-copy is remembered. A peer that proceeds with the hand-off requests the
/// final delta within seconds.
const EXPORT_TTL: Duration = Duration::from_secs(300);

/// A pre-copy that was sent to `peer`. `export` tracks later changes for the final delta.
#[derive(Debug)]
pub(crate) struct SentPreCopy {
    pub(crate) peer: NodeId,
    export: SlotExport,
}

/// The transfers that this node is sending. Must be used inside a `LocalSet`.
#[derive(Debug)]
pub(crate) struct OutgoingTransfers {
    engine: Arc<Engine>,
    bytes_per_second: u64,
    tasks: JoinSet<Option<SentPreCopy>>,
    /// Each peer's latest pre-copy, and when it was completed.
    exports: BTreeMap<NodeId, (SlotExport, MonoTime)>,
    catch_up_permits: Arc<Semaphore>,
}

impl OutgoingTransfers {
    /// `bytes_per_second` is the rate limit of each transfer.
    pub(crate) fn new(engine: Arc<Engine>, bytes_per_second: u64) -> Self {
        Self {
            engine,
            bytes_per_second,
            tasks: JoinSet::new(),
            exports: BTreeMap::new(),
            catch_up_permits: Arc::new(Semaphore::new(MAX_CATCH_UPS)),
        }
    }

    /// Starts a pre-copy, which supersedes the peer's previous one.
    pub(crate) fn send_pre_copy(&mut self, peer: NodeId, slots: SlotSet, writer: ChunkWriter) {
        let sender = self.sender(writer);
        if self.exports.len() >= MAX_EXPORTS && !self.exports.contains_key(&peer) {
            return self.spawn(sender.reject(SnapshotRejection::Busy));
        }
        self.end_export(peer);
        let export = self.engine.table().begin_export(slots);
        self.tasks.spawn_local(async move {
            let export = sender.send_pre_copy(export).await?;
            Some(SentPreCopy { peer, export })
        });
    }

    /// Starts the final delta of `slots` for the proposer of `ballot`. Unless the peer
    /// `has_pre_copy`, that is their whole state.
    pub(crate) fn send_final_delta(
        &mut self,
        peer: NodeId,
        ballot: Epoch,
        slots: SlotSet,
        has_pre_copy: bool,
        writer: ChunkWriter,
        consensus: &Consensus,
        network: &PeerNetwork,
    ) {
        let (sender, table) = (self.sender(writer), self.engine.table());
        let mut export = self.exports.remove(&peer).map(|(export, _)| export);
        if let Some(unusable) = export.take_if(|export| !has_pre_copy || *export.slots() != slots) {
            table.end_export(&unusable);
        }
        // R3: a slot's state is final only below a promised ballot, and only the proposer of that
        // ballot may fetch it.
        let not_promised = slots.iter().find(|&slot| {
            let promised = consensus.acceptor_state(slot).promised;
            promised != ballot || ballot.node != peer || table.is_served(slot)
        });
        if not_promised.is_some() {
            network.report_violation(peer, "requested a final delta without a promise");
        }
        // R5: data loss may have been detected since the promise was sent.
        let damaged = slots
            .iter()
            .find(|&slot| !consensus.acceptor_state(slot).has_data());
        let pre_copy_forgotten = slots
            .iter()
            .next()
            .filter(|_| has_pre_copy && export.is_none());
        if let Some(slot) = not_promised.or(damaged).or(pre_copy_forgotten) {
            let slot = slot.number();
            return self.spawn(sender.reject(SnapshotRejection::NotHeld { slot }));
        }
        let export = export.unwrap_or_else(|| table.begin_export(slots));
        self.spawn(sender.send_final_delta(export));
    }

    /// Starts a catch-up. `add_learner` must subscribe the peer to the commits of the given slots,
    /// and return whether it could.
    pub(crate) fn send_catch_up(
        &mut self,
        slots: Vec<(u16, Epoch, Option<Position>)>,
        writer: ChunkWriter,
        add_learner: impl FnOnce(&SlotSet) -> bool,
    ) {
        let sender = self.sender(writer);
        let request: Option<CatchUpRequest> = slots
            .into_iter()
            .map(|(slot, epoch, position)| Some((Slot::new(slot)?, (epoch, position))))
            .collect();
        let Some(request) = request else {
            let reason = "slot out of range".to_owned();
            return self.spawn(sender.reject(SnapshotRejection::Malformed { reason }));
        };
        if let Ok(permit) = Arc::clone(&self.catch_up_permits).try_acquire_owned()
            && let Some(plan) = CatchUpPlan::new(&self.engine, &request, add_learner)
        {
            self.spawn(async move {
                sender.send_catch_up(plan).await;
                drop(permit);
            });
        } else {
            self.spawn(sender.reject(SnapshotRejection::Busy));
        }
    }

    pub(crate) fn send_policies(&mut self, encoded: Vec<u8>, writer: ChunkWriter) {
        self.spawn(self.sender(writer).send_policies(encoded));
    }

    /// Waits until a pre-copy has been sent, and reaps other tasks meanwhile. Pass the result to
    /// [`Self::retain_export`]. Cancel safe.
    pub(crate) async fn next_sent_pre_copy(&mut self) -> SentPreCopy {
        while let Some(result) = self.tasks.join_next().await {
            if let Ok(Some(sent)) = result {
                return sent;
            }
        }
        std::future::pending().await
    }

    /// Keeps tracking the changes after a pre-copy, until the peer requests the final delta.
    pub(crate) fn retain_export(&mut self, sent: SentPreCopy, now: MonoTime) {
        // An abandoned pre-copy for the same peer may have completed in the meantime.
        self.end_export(sent.peer);
        self.exports.insert(sent.peer, (sent.export, now));
    }

    /// Forgets the peer's pre-copy, if it has one.
    pub(crate) fn end_export(&mut self, peer: NodeId) {
        if let Some((export, _)) = self.exports.remove(&peer) {
            self.engine.table().end_export(&export);
        }
    }

    /// Forgets pre-copies that their peers have silently abandoned. Each one holds memory for the
    /// keys that it tracks, and counts towards [`MAX_EXPORTS`].
    pub(crate) fn expire_exports(&mut self, now: MonoTime) {
        self.exports.retain(|_, (export, sent_at)| {
            let is_expired = now.since(*sent_at) > EXPORT_TTL;
            if is_expired {
                self.engine.table().end_export(export);
            }
            !is_expired
        });
    }

    fn sender(&self, writer: ChunkWriter) -> SnapshotSender {
        SnapshotSender::new(Arc::clone(&self.engine), writer, self.bytes_per_second)
    }

    fn spawn(&mut self, transfer: impl Future<Output = ()> + 'static) {
        self.tasks.spawn_local(async move {
            transfer.await;
            None
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::test_util::ReplicaPair;

    #[tokio::test]
    async fn a_pre_copy_expires_if_its_final_delta_is_never_requested() {
        let pair = ReplicaPair::new();
        let mut outgoing = OutgoingTransfers::new(Arc::clone(&pair.owner), 1);
        let after_ttls = |n: u32| MonoTime::default().plus(EXPORT_TTL * n);
        for n in 0..2 {
            let export = pair
                .owner
                .table()
                .begin_export(Slot::all().take(2).collect());
            let peer = NodeId(u128::from(n));
            outgoing.retain_export(SentPreCopy { peer, export }, after_ttls(n));
        }
        outgoing.expire_exports(after_ttls(1));
        assert_eq!(outgoing.exports.len(), 2);
        outgoing.expire_exports(after_ttls(1).plus(Duration::from_nanos(1)));
        assert!(outgoing.exports.keys().eq([&NodeId(1)]));
    }
}
