//! The owner's end of the replication streams.
//!
//! One [`ReplicationSender`] task per peer connects, writes the peer's send queue and reads its
//! acknowledgements. These tasks run on the worker threads, where most commits are made and
//! awaited. The replicator's timer runs there too, because the controller may block in a sync.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use ratelimit_core::policy::Durability;
use ratelimit_core::protocol::frame::{FrameBuffer, decode};
use ratelimit_core::protocol::replication::{
    MAX_REPLICATION_FRAME_BYTES, OwnerFrame, ReplicaFrame, SlotClock,
};
use ratelimit_core::telemetry::Lateness;
use ratelimit_core::types::{MonoTime, NodeId};
use ratelimit_engine::storage::store::StoreOp;
use ratelimit_engine::{CommitQuorum, Engine, clock};
use ratelimit_transport::{CloseCode, PING_INTERVAL, PingOutcome, Pinger};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::clocks::StreamClocks;
use super::events::StreamEvents;
use crate::gossip::identity::MemberId;
use crate::peer::{Link, PeerDialer, RejectionCounters, keep_connected};
use crate::replication::replicator::Replicator;
use crate::replication::send_queue::{MAX_SEND_QUEUE_BYTES, SendQueue};
use crate::replication::tracker::ReplicaReport;
use crate::vitals::VitalsMonitor;

/// How often a replica is sent the slot clocks.
const CLOCK_INTERVAL: Duration = Duration::from_millis(250);

/// The ping interval per stream. It caps the total rate of pings at a node that has many
/// neighbours for a while, such as the first one of a large cluster.
const PING_SPACING: Duration = Duration::from_millis(3);

/// Well below the time after which consensus suspects a node without any heartbeats.
const MAX_PING_INTERVAL: Duration = Duration::from_millis(400);

/// Limit on one read of acknowledgements.
const MAX_READ_BYTES: usize = 64 << 10;

/// What the sender tasks share.
#[derive(Debug)]
pub(super) struct Senders {
    engine: Arc<Engine>,
    replicator: Arc<Replicator>,
    rejections: Arc<RejectionCounters>,
    events: Arc<StreamEvents>,
    vitals: Arc<VitalsMonitor>,
    /// Serializes [`Senders::forward_reports`].
    report_lock: Mutex<()>,
    started_at: MonoTime,
}

impl Senders {
    pub(super) fn new(
        engine: Arc<Engine>,
        replicator: Arc<Replicator>,
        rejections: Arc<RejectionCounters>,
        events: Arc<StreamEvents>,
        vitals: Arc<VitalsMonitor>,
    ) -> Self {
        Self {
            engine,
            replicator,
            rejections,
            events,
            vitals,
            report_lock: Mutex::default(),
            started_at: clock::mono_now(),
        }
    }

    /// Sleeps until the next multiple of `interval`, so that the timers of all streams fire
    /// together. Most of an idle node's CPU time goes into waking up.
    async fn sleep_until_next(&self, interval: Duration) {
        let uptime = clock::mono_now().since(self.started_at);
        let left_ns = interval.as_nanos() - uptime.as_nanos() % interval.as_nanos();
        let left = u64::try_from(left_ns).map_or(interval, Duration::from_nanos);
        tokio::time::sleep(left).await;
    }

    /// Maintains the stream to one incarnation of one peer, until the task is aborted.
    pub(super) async fn run_sender(self: Arc<Self>, peer: MemberId, dialer: Arc<PeerDialer>) {
        let _guard = self.engine.fail_stop().trip_on_panic(StoreOp::Replication);
        let dial = || async {
            let link = dialer.dial_replica(&peer).await;
            if let Err(error) = &link {
                let peer = peer.node;
                let error = error as &dyn std::error::Error;
                tracing::debug!(%peer, error, "failed to open replication stream");
            }
            link.ok()
        };
        let sender = ReplicationSender {
            peer: peer.clone(),
            shared: Arc::clone(&self),
        };
        keep_connected(dial, |link| sender.serve(link), &Notify::new()).await;
    }

    /// Drives the replicator's timer until the task is aborted, and measures how late it fires.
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
    fn forward_reports(&self) {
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

/// Why the sender closes a stream.
enum SenderExit {
    ConnectionLost,
    /// The send queue overflowed.
    SlowReplica,
    /// The replica has stopped echoing pings (see [`Pinger::is_dead`]).
    UnresponsiveReplica,
    ProtocolViolation(&'static str),
}

/// Serves the streams to one incarnation of one peer.
#[derive(Debug)]
struct ReplicationSender {
    peer: MemberId,
    shared: Arc<Senders>,
}

/// Unregisters a stream when dropped, which includes the task being aborted.
struct StreamRegistration<'a> {
    shared: &'a Senders,
    peer: NodeId,
    stream_id: u64,
}

impl Drop for StreamRegistration<'_> {
    fn drop(&mut self) {
        let replicator = &self.shared.replicator;
        replicator.send_queues().remove(self.peer, self.stream_id);
        replicator.on_disconnected(self.peer, self.stream_id);
        self.shared.forward_reports();
    }
}

impl ReplicationSender {
    async fn serve(&self, mut link: Link) {
        let shared = &*self.shared;
        let peer = self.peer.node;
        let stream_id = link.id;
        let send_queue =
            shared
                .replicator
                .send_queues()
                .open(peer, stream_id, MAX_SEND_QUEUE_BYTES);
        let registration = StreamRegistration {
            shared,
            peer,
            stream_id,
        };
        shared.replicator.on_connected(peer, stream_id);
        shared.forward_reports();
        tracing::debug!(%peer, stream_id, "replication stream opened");

        let buffer = std::mem::take(&mut link.buffer).with_limit(MAX_REPLICATION_FRAME_BYTES);
        let exit = tokio::select! {
            exit = Self::write_send_queue(&mut link.send, &send_queue) => exit,
            () = send_queue.overflowed() => SenderExit::SlowReplica,
            exit = self.read_acks(&mut link.stream, stream_id, buffer) => exit,
            () = self.ping_until_dead(&link.connection) => SenderExit::UnresponsiveReplica,
            never = self.send_clocks(stream_id) => match never {},
        };

        drop(registration);
        link.close(match exit {
            SenderExit::ConnectionLost => CloseCode::Done,
            SenderExit::SlowReplica => {
                tracing::warn!(%peer, "replica cannot keep up with commits; reconnecting");
                CloseCode::SlowReader
            }
            SenderExit::UnresponsiveReplica => {
                tracing::info!(%peer, stream_id, "replication stream timed out; reconnecting");
                CloseCode::Replaced
            }
            SenderExit::ProtocolViolation(reason) => {
                shared.rejections.malformed(&self.peer, reason)
            }
        });
    }

    /// Pings the peer and reports each result. Returns once the peer is considered dead.
    async fn ping_until_dead(&self, connection: &Connection) {
        let vitals = &self.shared.vitals;
        let events = &self.shared.events;
        let mut pinger = Pinger::new(connection);
        let mut was_responsive = false;
        while !pinger.is_dead() {
            let outcome = pinger.ping(vitals.lateness().multiplier()).await;
            if let PingOutcome::Echoed { was_lost } = outcome {
                vitals.on_echo(self.peer.node, was_lost);
            }
            let is_responsive = outcome.is_responsive();
            if is_responsive && was_responsive {
                events.routine_heartbeat(self.peer.node);
            } else {
                events.heartbeat(self.peer.node, is_responsive);
            }
            was_responsive = is_responsive;

            if is_responsive {
                let peers = u32::try_from(self.shared.replicator.send_queues().count());
                let interval = PING_SPACING.saturating_mul(peers.unwrap_or(u32::MAX));
                let interval = interval.clamp(PING_INTERVAL, MAX_PING_INTERVAL);
                self.shared.sleep_until_next(interval).await;
            }
        }
    }

    async fn write_send_queue(stream: &mut SendStream, send_queue: &SendQueue) -> SenderExit {
        while let Some(chunk) = send_queue.next_chunk().await {
            let len = chunk.len();
            if stream.write_chunk(chunk.into()).await.is_err() {
                return SenderExit::ConnectionLost;
            }
            send_queue.mark_written(len);
        }
        SenderExit::SlowReplica
    }

    async fn read_acks(
        &self,
        stream: &mut RecvStream,
        stream_id: u64,
        mut buffer: FrameBuffer,
    ) -> SenderExit {
        loop {
            while let Some(body) = buffer.take().transpose() {
                let Ok(frame) = body.and_then(decode::<ReplicaFrame>) else {
                    return SenderExit::ProtocolViolation("malformed replication frame");
                };
                if let Err(reason) = self.on_frame(stream_id, frame) {
                    return SenderExit::ProtocolViolation(reason);
                }
            }
            self.shared.forward_reports();
            let Ok(Some(chunk)) = stream.read_chunk(MAX_READ_BYTES, true).await else {
                return SenderExit::ConnectionLost;
            };
            buffer.push(&chunk.bytes);
        }
    }

    /// Passes a replica's frame to the replicator. The error describes a protocol violation.
    fn on_frame(&self, stream_id: u64, frame: ReplicaFrame) -> Result<(), &'static str> {
        let replicator = &self.shared.replicator;
        let peer = self.peer.node;
        match frame {
            ReplicaFrame::Applied { through, rejected } => {
                if !replicator.on_applied(peer, stream_id, through, &rejected) {
                    return Err("acknowledged a commit that was not sent");
                }
            }
            ReplicaFrame::Synced { through } => {
                if !replicator.on_synced(peer, stream_id, through) {
                    return Err("reported a sync of an unacknowledged commit");
                }
            }
            ReplicaFrame::InSync { slots } => {
                replicator.on_in_sync(peer, stream_id, &slots);
            }
            ReplicaFrame::OutOfSync { slots } => replicator.on_out_of_sync(peer, stream_id, &slots),
            ReplicaFrame::StaleEpoch { slots } => {
                replicator.on_stale_epoch(peer, stream_id, &slots);
            }
        }
        Ok(())
    }

    /// Periodically sends the clocks of the peer's slots.
    async fn send_clocks(&self, stream_id: u64) -> Infallible {
        let committer = self.shared.engine.committer();
        let peer = self.peer.node;
        let mut sent = StreamClocks::default();
        loop {
            let slots = self.slot_clocks(stream_id);
            if !slots.is_empty() {
                // The replica expires state by these clocks. Changes that involved no grant, such
                // as a longer window for a denied key, must get there first, and no caller forces
                // their commit.
                let flush = committer.wait_durable(committer.committed() + 1, Durability::Process);
                if matches!(timeout(CLOCK_INTERVAL, flush).await, Ok(Ok(()))) {
                    let frame = sent.next_frame(slots);
                    self.shared
                        .replicator
                        .send_queues()
                        .send(peer, stream_id, &frame);
                }
            }
            self.shared.sleep_until_next(CLOCK_INTERVAL).await;
        }
    }

    /// The clock of each slot that is replicated on this stream.
    fn slot_clocks(&self, stream_id: u64) -> Vec<SlotClock> {
        let table = self.shared.engine.table();
        let now = self.shared.engine.now();
        let slots = self
            .shared
            .replicator
            .subscribed_slots(self.peer.node, stream_id);
        slots
            .into_iter()
            .map(|(slot, epoch)| SlotClock {
                slot,
                epoch_counter: epoch.counter,
                time: table.slots().time(slot, now),
            })
            .collect()
    }
}
