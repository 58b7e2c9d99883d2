//! The owner's end of the replication streams.
//!
//! One [`ReplicationSender`] task per peer connects, writes the peer's send queue and reads its
//! acknowledgements. These tasks run on the worker threads, where most commits are made and
//! awaited.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, RecvStream, SendStream};
use ratelimit_core::policy::Durability;
use ratelimit_core::protocol::frame::{FrameBuffer, decode};
use ratelimit_core::protocol::replication::{MAX_REPLICATION_FRAME_BYTES, ReplicaFrame, SlotClock};
use ratelimit_core::types::NodeId;
use ratelimit_engine::clock;
use ratelimit_engine::storage::store::StoreOp;
use ratelimit_transport::{CloseCode, PING_INTERVAL, PingOutcome, Pinger};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::clocks::StreamClocks;
use super::context::StreamContext;
use crate::gossip::identity::MemberId;
use crate::peer::{Link, PeerDialer, keep_connected};
use crate::replication::send_queue::{MAX_SEND_QUEUE_BYTES, SendQueue};

/// How often a replica is sent the slot clocks.
const CLOCK_INTERVAL: Duration = Duration::from_millis(250);

/// The ping interval per stream. It caps the total rate of pings at a node that has many
/// neighbours for a while, such as the first one of a large cluster.
const PING_SPACING: Duration = Duration::from_millis(3);

/// Well below the time after which consensus suspects a node without any heartbeats.
const MAX_PING_INTERVAL: Duration = Duration::from_millis(400);

/// Limit on one read of acknowledgements.
const MAX_READ_BYTES: usize = 64 << 10;

/// Serves the streams to one incarnation of one peer.
#[derive(Debug)]
pub(super) struct ReplicationSender {
    pub(super) peer: MemberId,
    pub(super) shared: Arc<StreamContext>,
}

/// Unregisters a stream when dropped, which includes the task being aborted.
struct StreamRegistration<'a> {
    shared: &'a StreamContext,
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
    /// Maintains the stream until the task is aborted.
    pub(super) async fn run(self, dialer: Arc<PeerDialer>) {
        let fail_stop = self.shared.engine.fail_stop();
        let _guard = fail_stop.trip_on_panic(StoreOp::Replication);
        let dial = || async {
            let link = dialer.dial_replica(&self.peer).await;
            if let Err(error) = &link {
                let peer = self.peer.node;
                let error = error as &dyn std::error::Error;
                tracing::debug!(%peer, error, "failed to open replication stream");
            }
            link.ok()
        };
        keep_connected(dial, |link| self.serve(link), &Notify::new()).await;
    }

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
        let code = tokio::select! {
            code = Self::write_send_queue(&mut link.send, &send_queue) => code,
            () = send_queue.overflowed() => CloseCode::SlowReader,
            code = self.read_acks(&mut link.stream, stream_id, buffer) => code,
            () = self.ping_until_dead(&link.connection) => {
                tracing::info!(%peer, stream_id, "replication stream timed out; reconnecting");
                CloseCode::Replaced
            }
            never = self.send_clocks(stream_id) => match never {},
        };

        drop(registration);
        if code == CloseCode::SlowReader {
            tracing::warn!(%peer, "replica cannot keep up with commits; reconnecting");
        }
        link.close(code);
    }

    /// Pings the peer and reports each result. Returns once the peer is considered dead.
    async fn ping_until_dead(&self, connection: &Connection) {
        let vitals = &self.shared.vitals;
        let events = &self.shared.events;
        let mut pinger = Pinger::new(connection);
        let mut was_responsive = false;
        let mut was_overloaded = false;
        while !pinger.is_dead() {
            let sent_at = clock::mono_now();
            let outcome = pinger.ping(vitals.lateness().multiplier()).await;
            if let PingOutcome::Echoed { was_lost } = outcome {
                vitals.on_echo(self.peer.node, was_lost);
                self.shared.contacts.on_echo(self.peer.node, sent_at);
            }
            let is_responsive = outcome.is_responsive();
            if is_responsive && was_responsive {
                events.routine_heartbeat(self.peer.node);
            } else {
                events.heartbeat(self.peer.node, is_responsive);
            }
            was_responsive = is_responsive;

            if is_responsive {
                // An overload's slow echoes would go on delaying a failover long after it has ended.
                let is_overloaded = self.shared.engine.load().is_overloaded(clock::mono_now());
                if was_overloaded && !is_overloaded {
                    pinger = Pinger::new(connection);
                }
                was_overloaded = is_overloaded;

                let peers = u32::try_from(self.shared.replicator.send_queues().count());
                let interval = PING_SPACING.saturating_mul(peers.unwrap_or(u32::MAX));
                let interval = interval.clamp(PING_INTERVAL, MAX_PING_INTERVAL);
                self.shared.sleep_until_next(interval).await;
            }
        }
    }

    async fn write_send_queue(stream: &mut SendStream, send_queue: &SendQueue) -> CloseCode {
        while let Some(chunk) = send_queue.next_chunk().await {
            let len = chunk.len();
            if stream.write_chunk(chunk.into()).await.is_err() {
                return CloseCode::Done;
            }
            send_queue.mark_written(len);
        }
        CloseCode::SlowReader
    }

    async fn read_acks(
        &self,
        stream: &mut RecvStream,
        stream_id: u64,
        mut buffer: FrameBuffer,
    ) -> CloseCode {
        let replicator = &self.shared.replicator;
        let violation = |reason| self.shared.rejections.malformed(&self.peer, reason);
        loop {
            while let Some(body) = buffer.take().transpose() {
                let Ok(frame) = body.and_then(decode::<ReplicaFrame>) else {
                    return violation("malformed replication frame");
                };
                if let Err(reason) = replicator.on_frame(self.peer.node, stream_id, &frame) {
                    return violation(reason);
                }
            }
            self.shared.forward_reports();
            let Ok(Some(chunk)) = stream.read_chunk(MAX_READ_BYTES, true).await else {
                return CloseCode::Done;
            };
            buffer.push(&chunk.bytes);
        }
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
        table.slots().clocks(&slots, now)
    }
}
