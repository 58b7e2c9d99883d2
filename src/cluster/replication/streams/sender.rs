//! The owner's end of the replication streams.
//!
//! One [`ReplicationSender`] task per peer connects, writes the peer's outbox and reads its
//! acknowledgements. These tasks run on the worker threads, where most commits are made and
//! awaited. A [`SenderPool`] on a thread of its own starts and stops them, and drives the
//! replicator's timer.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use super::events::StreamEvents;
use crate::cluster::gossip::identity::MemberId;
use crate::cluster::peer::{
    LinkDialer, MAX_REDIAL_BACKOFF, OutboundLink, STABLE_CONNECTION_AGE, ViolationReporter,
};
use crate::cluster::replication::outbox::{MAX_OUTBOX_BYTES, Outbox};
use crate::cluster::replication::replicator::Replicator;
use crate::cluster::replication::tracker::ReplicaReport;
use crate::engine::{CommitQuorum, Engine, clock};
use crate::policy::Durability;
use crate::protocol::frame::{FrameBuffer, decode};
use crate::protocol::replication::{MAX_REPLICATION_FRAME_BYTES, OwnerFrame, ReplicaFrame};
use crate::transport::{Backoff, CloseCode, PING_INTERVAL, Pinger};
use crate::types::{NodeId, Slot};

/// How often the replicator's timer runs.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// How often a replica is sent the slot clocks.
const CLOCK_INTERVAL: Duration = Duration::from_millis(250);

/// In a large cluster, a node pings each peer less often, and all together once in this time.
const PING_SPACING: Duration = Duration::from_millis(3);

/// Well below the time after which consensus suspects a node without any heartbeats.
const MAX_PING_INTERVAL: Duration = Duration::from_millis(400);

/// Limit on one read of acknowledgements.
const MAX_READ_BYTES: usize = 64 << 10;

/// A worker runtime on which sender tasks can run.
#[derive(Debug)]
pub(crate) struct StreamRuntime {
    pub(crate) handle: Handle,
    /// May only be used on that runtime.
    pub(crate) dialer: LinkDialer,
}

/// The peers that should have a stream, as published to the [`SenderPool`].
#[derive(Debug, Default)]
pub(super) struct DesiredStreams {
    /// Each peer with the number of its control session. A new session gets a new stream (R6).
    peers: BTreeMap<NodeId, (usize, MemberId)>,
    session_count: usize,
    stopped: bool,
}

impl DesiredStreams {
    pub(super) fn add(&mut self, peer: &MemberId) {
        self.session_count += 1;
        self.peers
            .insert(peer.node, (self.session_count, peer.clone()));
    }

    pub(super) fn remove(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    pub(super) const fn stop(&mut self) {
        self.stopped = true;
    }
}

/// Supervises the sender tasks, and holds what they share.
#[derive(Debug)]
pub(super) struct SenderPool {
    engine: Arc<Engine>,
    replicator: Arc<Replicator>,
    runtimes: Vec<StreamRuntime>,
    violations: ViolationReporter,
    events: Arc<StreamEvents>,
    /// Serializes [`SenderPool::forward_reports`].
    report_lock: Mutex<()>,
}

struct SenderTask {
    session: usize,
    handle: AbortHandle,
}

impl SenderPool {
    pub(super) fn new(
        engine: Arc<Engine>,
        replicator: Arc<Replicator>,
        runtimes: Vec<StreamRuntime>,
        violations: ViolationReporter,
        events: Arc<StreamEvents>,
    ) -> Self {
        assert!(!runtimes.is_empty(), "senders need a runtime");
        Self {
            engine,
            replicator,
            runtimes,
            violations,
            events,
            report_lock: Mutex::default(),
        }
    }

    /// Keeps one sender running per desired peer, until stopped.
    pub(super) async fn run(self: Arc<Self>, mut desired: watch::Receiver<DesiredStreams>) {
        let mut senders = BTreeMap::new();
        let mut tasks = JoinSet::new();
        let mut next_tick = clock::mono_now();
        loop {
            // All arms are cancel safe.
            tokio::select! {
                changed = desired.changed() => {
                    let desired = desired.borrow_and_update();
                    if changed.is_err() || desired.stopped {
                        return;
                    }
                    self.reconcile(&desired, &mut senders, &mut tasks);
                }
                () = tokio::time::sleep(next_tick.since(clock::mono_now())) => {
                    let now = clock::mono_now();
                    next_tick = now.plus(TICK_INTERVAL);
                    self.replicator.tick(now);
                    if self.replicator.sync_waiters().any() {
                        let synced_elsewhere = self.replicator.synced_elsewhere();
                        self.engine.committer().record_sync_wait(synced_elsewhere);
                    }
                    self.forward_reports();
                }
                Some(result) = tasks.join_next() => {
                    if let Err(error) = result && error.is_panic() {
                        tracing::error!(%error, "replication sender panicked; please report this bug");
                    }
                }
            }
        }
    }

    fn reconcile(
        self: &Arc<Self>,
        desired: &DesiredStreams,
        senders: &mut BTreeMap<NodeId, SenderTask>,
        tasks: &mut JoinSet<()>,
    ) {
        senders.retain(|node, task| {
            let session = desired.peers.get(node).map(|(session, _)| *session);
            let is_current = session == Some(task.session) && !task.handle.is_finished();
            if !is_current {
                task.handle.abort();
            }
            is_current
        });
        for (&node, &(session, ref peer)) in &desired.peers {
            senders.entry(node).or_insert_with(|| {
                // Round-robin over the workers.
                let runtime = session % self.runtimes.len();
                let sender = ReplicationSender {
                    peer: peer.clone(),
                    pool: Arc::clone(self),
                    runtime,
                };
                let handle = tasks.spawn_on(sender.run(), &self.runtimes[runtime].handle);
                SenderTask { session, handle }
            });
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
                    // If this is dropped the stream is closing, and the next one starts behind.
                    let frame = OwnerFrame::Behind { slots };
                    self.replicator.outboxes().send(peer, stream_id, &frame);
                }
            }
        }
    }
}

/// Why the sender closes a stream.
enum SenderExit {
    ConnectionLost,
    /// The outbox overflowed.
    SlowReplica,
    /// No packet arrived for [`MAX_MISSED_HEARTBEATS`].
    UnresponsiveReplica,
    ProtocolViolation(&'static str),
}

/// Maintains the stream to one incarnation of one peer, until its task is aborted.
#[derive(Debug)]
struct ReplicationSender {
    peer: MemberId,
    pool: Arc<SenderPool>,
    /// Index of the runtime on which the task runs.
    runtime: usize,
}

/// Unregisters a stream when dropped, which includes the task being aborted.
struct StreamRegistration<'a> {
    pool: &'a SenderPool,
    peer: NodeId,
    stream_id: u64,
}

impl Drop for StreamRegistration<'_> {
    fn drop(&mut self) {
        let replicator = &self.pool.replicator;
        replicator.outboxes().remove(self.peer, self.stream_id);
        replicator.on_disconnected(self.peer, self.stream_id);
        self.pool.forward_reports();
    }
}

impl ReplicationSender {
    async fn run(self) {
        let dialer = &self.pool.runtimes[self.runtime].dialer;
        let mut backoff = Backoff::up_to(MAX_REDIAL_BACKOFF);
        loop {
            let started = clock::mono_now();
            match dialer.dial(&self.peer).await {
                Ok(link) => self.serve(link).await,
                Err(error) => {
                    let (peer, error) = (self.peer.node, &error as &dyn std::error::Error);
                    tracing::debug!(%peer, error, "failed to open replication stream");
                }
            }
            if clock::mono_now().since(started) >= STABLE_CONNECTION_AGE {
                backoff.reset();
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn serve(&self, mut link: OutboundLink) {
        let (pool, peer, stream_id) = (&*self.pool, self.peer.node, link.id);
        let outbox = pool
            .replicator
            .outboxes()
            .open(peer, stream_id, MAX_OUTBOX_BYTES);
        let registration = StreamRegistration {
            pool,
            peer,
            stream_id,
        };
        pool.replicator.on_connected(peer, stream_id);
        pool.forward_reports();
        tracing::debug!(%peer, stream_id, "replication stream opened");
        let buffer = std::mem::take(&mut link.buffer).with_limit(MAX_REPLICATION_FRAME_BYTES);
        let exit = tokio::select! {
            exit = Self::write_outbox(&mut link.send, &outbox) => exit,
            () = outbox.overflowed() => SenderExit::SlowReplica,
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
                pool.violations.malformed(&self.peer, reason);
                CloseCode::BadFrame
            }
        });
    }

    /// Reports whether the peer responds, until it has not for so long that the stream is given up.
    async fn ping_until_dead(&self, connection: &Connection) {
        let mut pinger = Pinger::new(connection);
        while !pinger.is_dead() {
            let is_responsive = pinger.ping().await;
            self.pool.events.heartbeat(self.peer.node, is_responsive);
            if is_responsive {
                let peers = u32::try_from(self.pool.replicator.outboxes().count());
                let interval = PING_SPACING.saturating_mul(peers.unwrap_or(u32::MAX));
                tokio::time::sleep(interval.clamp(PING_INTERVAL, MAX_PING_INTERVAL)).await;
            }
        }
    }

    async fn write_outbox(stream: &mut SendStream, outbox: &Outbox) -> SenderExit {
        while let Some(chunk) = outbox.next_chunk().await {
            let len = chunk.len();
            if stream.write_chunk(chunk.into()).await.is_err() {
                return SenderExit::ConnectionLost;
            }
            outbox.mark_written(len);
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
            self.pool.forward_reports();
            let Ok(Some(chunk)) = stream.read_chunk(MAX_READ_BYTES, true).await else {
                return SenderExit::ConnectionLost;
            };
            buffer.push(&chunk.bytes);
        }
    }

    /// Passes a replica's frame to the replicator. The error describes a protocol violation.
    fn on_frame(&self, stream_id: u64, frame: ReplicaFrame) -> Result<(), &'static str> {
        let (replicator, peer) = (&self.pool.replicator, self.peer.node);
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
                replicator.on_in_sync(peer, stream_id, &parse_slots(slots)?);
            }
            ReplicaFrame::OutOfSync { slots } => replicator.on_out_of_sync(peer, stream_id, &slots),
            ReplicaFrame::StaleEpoch { slots } => {
                replicator.on_stale_epoch(peer, stream_id, &parse_slots(slots)?);
            }
        }
        Ok(())
    }

    /// Periodically sends the clocks of the peer's slots.
    async fn send_clocks(&self, stream_id: u64) -> Infallible {
        let (committer, peer) = (self.pool.engine.committer(), self.peer.node);
        loop {
            let slots = self.slot_clocks(stream_id);
            if !slots.is_empty() {
                // The replica expires state by these clocks. Changes that involved no grant, such
                // as a longer window for a denied key, must get there first, and no caller forces
                // their commit.
                let flush = committer.wait_durable(committer.committed() + 1, Durability::Process);
                if matches!(timeout(CLOCK_INTERVAL, flush).await, Ok(Ok(()))) {
                    let frame = OwnerFrame::Clocks { slots };
                    self.pool
                        .replicator
                        .outboxes()
                        .send(peer, stream_id, &frame);
                }
            }
            tokio::time::sleep(CLOCK_INTERVAL).await;
        }
    }

    /// Slot number, epoch counter and clock (in ms) of each slot that is replicated on this stream.
    fn slot_clocks(&self, stream_id: u64) -> Vec<(u16, u64, u64)> {
        let (table, now) = (self.pool.engine.table(), self.pool.engine.now());
        let slots = self
            .pool
            .replicator
            .subscribed_slots(self.peer.node, stream_id);
        slots
            .into_iter()
            .map(|(slot, epoch)| {
                (
                    slot.number(),
                    epoch.counter,
                    table.slot_now(slot, now).as_ms(),
                )
            })
            .collect()
    }
}

fn parse_slots<T>(slots: Vec<(u16, T)>) -> Result<Vec<(Slot, T)>, &'static str> {
    slots
        .into_iter()
        .map(|(number, value)| Ok((Slot::new(number).ok_or("slot out of range")?, value)))
        .collect()
}
