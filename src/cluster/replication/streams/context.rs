//! What all replication streams of a node share, and the timer that serves them all.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::protocol::replication::OwnerFrame;
use ratelimit_core::telemetry::Lateness;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::storage::store::StoreOp;
use ratelimit_engine::{CommitQuorum, Engine, clock};

use super::contacts::Contacts;
use super::events::StreamEvents;
use super::inbound::InboundStreams;
use crate::peer::RejectionCounters;
use crate::replication::StoredCommitIndex;
use crate::replication::replicator::Replicator;
use crate::replication::tracker::ReplicaReport;
use crate::vitals::VitalsMonitor;

/// Held by the controller, and by the tasks at both ends of the streams.
#[derive(Debug)]
pub(crate) struct StreamContext {
    pub(super) engine: Arc<Engine>,
    pub(super) replicator: Arc<Replicator>,
    pub(super) rejections: Arc<RejectionCounters>,
    pub(super) vitals: Arc<VitalsMonitor>,
    pub(super) stored: Arc<StoredCommitIndex>,
    pub(super) inbound: InboundStreams,
    pub(super) events: StreamEvents,
    pub(super) contacts: Contacts,
    /// Serializes [`StreamContext::forward_reports`].
    report_lock: Mutex<()>,
    started_at: MonoTime,
}

impl StreamContext {
    pub(crate) fn new(
        engine: &Arc<Engine>,
        replicator: &Arc<Replicator>,
        rejections: Arc<RejectionCounters>,
        vitals: Arc<VitalsMonitor>,
        stored: Arc<StoredCommitIndex>,
    ) -> Self {
        Self {
            engine: Arc::clone(engine),
            replicator: Arc::clone(replicator),
            rejections,
            vitals,
            stored,
            inbound: InboundStreams::default(),
            events: StreamEvents::default(),
            contacts: Contacts::default(),
            report_lock: Mutex::default(),
            started_at: clock::mono_now(),
        }
    }

    /// Sleeps until the next multiple of `interval`, so that the timers of all streams fire
    /// together. Most of an idle node's CPU time goes into waking up.
    pub(super) async fn sleep_until_next(&self, interval: Duration) {
        let uptime = clock::mono_now().since(self.started_at);
        let left_ns = interval.as_nanos() - uptime.as_nanos() % interval.as_nanos();
        let left = u64::try_from(left_ns).map_or(interval, Duration::from_nanos);
        tokio::time::sleep(left).await;
    }

    /// Drives the replicator's timer until the task is aborted, and measures how late it fires.
    /// It runs on a worker, because the controller may block in a sync.
    pub(super) async fn run_timer(self: Arc<Self>) {
        let _guard = self.engine.fail_stop().trip_on_panic(StoreOp::Replication);
        loop {
            self.replicator.tick(clock::mono_now());
            if self.replicator.sync_demand().any() {
                let synced_elsewhere = self.replicator.synced_elsewhere();
                self.engine.committer().record_sync_wait(synced_elsewhere);
            }
            self.forward_reports();

            let started = clock::mono_now();
            tokio::time::sleep(Lateness::INTERVAL).await;
            let elapsed = clock::mono_now().since(started);
            self.vitals
                .on_tick(elapsed, || self.engine.commit_latencies());
        }
    }

    /// Delivers the tracker's reports to the controller, or to the peer that is behind.
    pub(super) fn forward_reports(&self) {
        // The latest report about a slot wins, so reports must be delivered in the order in which
        // they were taken.
        let _guard = self.report_lock.lock();
        for report in self.replicator.take_reports() {
            match report {
                ReplicaReport::InSync { peer, slots } => self.events.in_sync(peer, &slots),
                ReplicaReport::OutOfSync { peer, slots } => self.events.out_of_sync(peer, &slots),
                ReplicaReport::StaleEpoch { peer, slots } => self.events.stale_epoch(peer, &slots),
                ReplicaReport::Behind {
                    peer,
                    stream_id,
                    slots,
                } => {
                    // The frame is dropped only if the stream is closing. That is harmless, because
                    // the next stream starts with all slots behind.
                    let frame = OwnerFrame::Behind { slots };
                    self.replicator.send_queues().send(peer, stream_id, &frame);
                }
            }
        }
    }
}
