//! The replica's end of a replication stream: a task on the worker that accepted the connection.
//!
//! Each round applies all frames that have arrived, appends them to the WAL as one record, and
//! acknowledges them in one write. A round is bounded, so it delays the worker's other streams no
//! more than a large batch of checks does. A round that may need disk I/O runs on a blocking
//! thread.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use quinn::{RecvStream, SendStream};
use ratelimit_core::policy::Durability;
use ratelimit_core::protocol::frame::{FrameBuffer, decode, encode_within};
use ratelimit_core::protocol::replication::{
    MAX_REPLICATION_FRAME_BYTES, OwnerFrame, ReplicaFrame,
};
use ratelimit_core::runtime::{simulation, spawn_blocking};
use ratelimit_core::types::{Position, Slot};
use ratelimit_engine::storage::fail_stop::StorageFailed;
use ratelimit_engine::storage::store::StoreOp;
use ratelimit_engine::{CommitQuorum, Engine};
use ratelimit_transport::{CloseCode, with_ping_replies};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::clocks::StreamClocks;
use super::context::StreamContext;
use super::events::StreamEvents;
use super::inbound::{InboundStream, PendingAppend, ReceiverExit};
use crate::peer::{Link, LinkHandler};

/// Limit on one read from the stream.
const MAX_READ_BYTES: usize = 256 << 10;

/// A round ends after the frame that takes it past this size.
const ROUND_BYTES: usize = 256 << 10;

/// How long the owner may take to read the acknowledgements.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Accepts replication streams from owners, and runs a [`ReplicationReceiver`] for each.
#[derive(Debug)]
pub(super) struct StreamAcceptor {
    pub(super) shared: Arc<StreamContext>,
}

impl StreamAcceptor {
    /// Receives from a registered stream until it ends. Returns the code with which to close the
    /// connection, or `None` if the connection is lost.
    pub(super) async fn receive(
        &self,
        inbound: &Arc<InboundStream>,
        link: Link,
    ) -> Option<CloseCode> {
        let _guard = self
            .shared
            .engine
            .fail_stop()
            .trip_on_panic(StoreOp::Replication);
        let mut receiver = ReplicationReceiver {
            shared: &self.shared,
            inbound,
            send: link.send,
            recv: link.stream,
            input: FrameInput {
                buffer: link.buffer.with_limit(MAX_REPLICATION_FRAME_BYTES),
                ..FrameInput::default()
            },
            output: Vec::new(),
            syncs: SyncQueue::default(),
        };
        let Err(exit) = receiver.run().await;
        match exit {
            ReceiverExit::ConnectionLost => None,
            ReceiverExit::Replaced => Some(CloseCode::Replaced),
            ReceiverExit::Interrupted => Some(CloseCode::Interrupted),
            ReceiverExit::SlowOwner => Some(CloseCode::SlowReader),
            ReceiverExit::ProtocolViolation(reason) => {
                Some(self.shared.rejections.malformed(&link.peer, reason))
            }
        }
    }
}

impl LinkHandler for StreamAcceptor {
    fn serve(&self, link: Link) -> BoxFuture<'_, Option<CloseCode>> {
        Box::pin(async move {
            let owner = link.peer.node;
            if let Some(old) = self.shared.inbound.get(owner) {
                if old.id() > link.id {
                    return Some(CloseCode::Replaced);
                }
                // The old stream may hold its lock while it reads from disk. End the stream on a
                // blocking thread, or `register` would block this worker while waiting for the
                // lock.
                drop(spawn_blocking(move || old.end()).await);
            }
            // The owner may have opened yet another stream in the meantime.
            let connection = link.connection.clone();
            let table = self.shared.engine.table();
            let Some(guard) = self
                .shared
                .inbound
                .register(link.id, owner, connection, table)
            else {
                return Some(CloseCode::Replaced);
            };

            // A node with a stalled disk stops answering pings, so that its peers consider it dead
            // and its slots fail over.
            let is_healthy = || {
                !(self.shared.engine.committer().disk_blocks_grants()
                    && self.shared.replicator.is_active())
            };
            let may_echo = || is_healthy() && self.shared.contacts.may_echo(owner);
            let connection = link.connection.clone();
            with_ping_replies(&connection, may_echo, self.receive(guard.stream(), link)).await
        })
    }
}

impl From<StorageFailed> for ReceiverExit {
    fn from(_: StorageFailed) -> Self {
        Self::Interrupted
    }
}

struct ReplicationReceiver<'a> {
    shared: &'a Arc<StreamContext>,
    inbound: &'a Arc<InboundStream>,
    send: SendStream,
    recv: RecvStream,
    input: FrameInput,
    /// Encoded frames that have not been written yet.
    output: Vec<u8>,
    syncs: SyncQueue,
}

impl ReplicationReceiver<'_> {
    async fn run(&mut self) -> Result<Infallible, ReceiverExit> {
        loop {
            let has_more = self.run_round().await?;
            if has_more {
                tokio::task::yield_now().await;
                continue;
            }
            // All arms are cancel safe.
            tokio::select! {
                read = self.recv.read_chunk(MAX_READ_BYTES, true) => {
                    let chunk = read.ok().flatten().ok_or(ReceiverExit::ConnectionLost)?;
                    self.input.buffer.push(&chunk.bytes);
                    self.read_arrived();
                }
                sync = self.syncs.finished() => self.on_synced(sync?),
                () = self.inbound.changed() => {}
            }
        }
    }

    /// Buffers up to a round of what has already arrived. A chunk is often a single packet, and a
    /// replica that waited for the disk once per packet would fall ever further behind.
    fn read_arrived(&mut self) {
        let mut room = ROUND_BYTES;
        // If the stream has ended, the next read in `run` notices.
        while room > 0
            && let Some(Ok(Some(chunk))) = self.recv.read_chunk(room, true).now_or_never()
        {
            room -= chunk.bytes.len();
            self.input.buffer.push(&chunk.bytes);
        }
    }

    /// Applies buffered frames, waits for their append, and replies. Returns whether frames are
    /// left.
    async fn run_round(&mut self) -> Result<bool, ReceiverExit> {
        let StreamContext { engine, events, .. } = self.shared.as_ref();
        let acknowledged = self.input.commits.last_complete;
        let has_more = if engine.table().evictor().may_need_store() && self.input.has_frame() {
            self.apply_on_blocking_thread().await?
        } else {
            self.apply_inline().await?
        };
        if let Some(through) = self.input.sync_request.take() {
            self.syncs.request(through);
        }

        // One acknowledgement covers all commits that this round has completed.
        let through = self.input.commits.last_complete;
        if through != acknowledged {
            let ack = self.inbound.prepare_ack()?;
            if ack.has_replayed {
                // The controller replayed buffered groups without waiting for the WAL append.
                engine.committer().commit_all().await?;
            }
            assert!(
                self.input.applied.is_empty(),
                "O3: a replica acknowledges only what is in its WAL, but commit {through} is not"
            );
            self.queue_frame(&ReplicaFrame::Applied {
                through,
                rejected: ack.rejected,
            });
        }

        let updates = self.inbound.take_updates()?;
        if !updates.behind.is_empty() {
            let slots = updates.behind.clone();
            self.queue_frame(&ReplicaFrame::OutOfSync { slots });
            events.fell_behind(self.inbound.owner(), &updates.behind);
        }
        if !updates.stale_epoch.is_empty() {
            let slots = updates.stale_epoch;
            self.queue_frame(&ReplicaFrame::StaleEpoch { slots });
        }

        self.syncs.start_if_needed(engine, self.inbound);
        self.flush().await?;
        Ok(has_more)
    }

    async fn apply_inline(&mut self) -> Result<bool, ReceiverExit> {
        let StreamContext { engine, events, .. } = self.shared.as_ref();
        let (appends, has_more) = self.input.apply_frames(self.inbound, engine, events)?;
        let mut wal_seq = 0;
        for append in appends {
            // Not inside a `select!`: this task may be the group-commit leader.
            wal_seq = wal_seq.max(append.await?);
        }
        self.on_appended(wal_seq);
        Ok(has_more)
    }

    /// Like [`Self::apply_inline`], but on a thread that may wait for the disk. If this future is
    /// dropped, the thread applies nothing more once [`InboundStream::end`] has returned.
    async fn apply_on_blocking_thread(&mut self) -> Result<bool, ReceiverExit> {
        let shared = Arc::clone(self.shared);
        let inbound = Arc::clone(self.inbound);
        let mut input = std::mem::take(&mut self.input);
        let task = spawn_blocking(move || {
            let StreamContext { engine, events, .. } = shared.as_ref();
            let _guard = engine.fail_stop().trip_on_panic(StoreOp::Replication);
            // The appends stay queued although their futures are dropped.
            let result = input
                .apply_frames(&inbound, engine, events)
                .map(|(appends, has_more)| (!appends.is_empty(), has_more));
            (input, result)
        });

        let (input, result) = task.await.map_err(|_| ReceiverExit::Interrupted)?;
        self.input = input;
        let (has_appends, has_more) = result?;
        if has_appends {
            let wal_seq = self.shared.engine.committer().commit_all().await?;
            self.on_appended(wal_seq);
        }
        Ok(has_more)
    }

    /// Call this once the applied groups are in the WAL, at `wal_seq` or before.
    fn on_appended(&mut self, wal_seq: u64) {
        let applied = &mut self.input.applied;
        self.shared.stored.on_appended(applied, wal_seq);
        applied.clear();
    }

    fn on_synced(&mut self, sync: FinishedSync) {
        let synced = self.shared.engine.committer().synced();
        assert!(
            sync.wal_seq <= synced,
            "O3: a replica confirms only what it has synced, but {sync:?} is beyond {synced}"
        );
        self.shared.stored.on_synced(sync.wal_seq);
        if let Some(through) = sync.through {
            self.queue_frame(&ReplicaFrame::Synced { through });
        }
        let in_sync = self.inbound.finish_sync();
        if !in_sync.is_empty() {
            self.queue_frame(&ReplicaFrame::InSync { slots: in_sync });
        }
    }

    fn queue_frame(&mut self, frame: &ReplicaFrame) {
        if simulation::is_active() {
            simulation::observe(&(self.inbound.id(), frame.clone()));
        }
        if let Err(error) = encode_within(MAX_REPLICATION_FRAME_BYTES, frame, &mut self.output) {
            tracing::error!(%error, "replication reply is too large; please report this bug");
        }
    }

    async fn flush(&mut self) -> Result<(), ReceiverExit> {
        if self.output.is_empty() {
            return Ok(());
        }
        let result = timeout(WRITE_TIMEOUT, self.send.write_all(&self.output)).await;
        self.output.clear();
        match result {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(ReceiverExit::ConnectionLost),
            Err(_elapsed) => Err(ReceiverExit::SlowOwner),
        }
    }
}

/// The receiver's read side. Moves to the blocking thread for rounds that run there.
#[derive(Debug, Default)]
struct FrameInput {
    buffer: FrameBuffer,
    commits: CommitOrder,
    clocks: StreamClocks,
    /// The commit up to which the owner has requested a sync.
    sync_request: Option<u64>,
    /// The groups that were applied since the last WAL append.
    applied: Vec<(Slot, Position)>,
}

impl FrameInput {
    fn has_frame(&self) -> bool {
        self.buffer.frames().next().is_some()
    }

    /// Handles about [`ROUND_BYTES`] of buffered frames. Returns the WAL appends that this started,
    /// and whether it stopped at the limit.
    fn apply_frames<'e>(
        &mut self,
        inbound: &InboundStream,
        engine: &'e Engine,
        events: &StreamEvents,
    ) -> Result<(Vec<impl PendingAppend + use<'e>>, bool), ReceiverExit> {
        let local_slots = engine.table().slots();
        let mut appends = Vec::new();
        let mut has_more = false;
        let mut frames = self.buffer.frames();
        while let Some(body) = frames.next() {
            let frame = body
                .and_then(decode::<OwnerFrame<'_>>)
                .map_err(|_| ReceiverExit::ProtocolViolation("malformed replication frame"))?;
            match frame {
                OwnerFrame::Commit {
                    number,
                    is_last,
                    groups,
                } => {
                    self.commits.check_next(number, is_last)?;
                    appends.extend(inbound.apply(engine, groups, &mut self.applied)?);
                }
                OwnerFrame::Sync { through } => {
                    let through = through.min(self.commits.last_complete);
                    self.sync_request = self.sync_request.max(Some(through));
                }
                OwnerFrame::Clocks { slots } => {
                    self.clocks.replace(slots);
                    local_slots.advance_replica_clocks(
                        inbound.owner(),
                        self.clocks.as_slice(),
                        engine.now(),
                    );
                }
                OwnerFrame::ClocksAdvanced { ms } => {
                    self.clocks.advance(ms);
                    local_slots.advance_replica_clocks(
                        inbound.owner(),
                        self.clocks.as_slice(),
                        engine.now(),
                    );
                }
                OwnerFrame::Behind { slots } => {
                    // If this stream was replaced, the new one may have caught up already.
                    if inbound.begin_catch_up(&slots) {
                        events.fell_behind(inbound.owner(), &slots);
                    }
                }
            }
            if frames.bytes_read() >= ROUND_BYTES {
                has_more = true;
                break;
            }
        }
        let bytes_read = frames.bytes_read();
        self.buffer.consume(bytes_read);
        Ok((appends, has_more))
    }
}

/// Checks that sequence numbers rise, and that the frames of different commits do not interleave.
#[derive(Debug, Default)]
struct CommitOrder {
    last_complete: u64,
    /// A commit of which more frames are expected.
    partial: Option<u64>,
}

impl CommitOrder {
    fn check_next(&mut self, seq: u64, is_last_frame: bool) -> Result<(), ReceiverExit> {
        if seq <= self.last_complete || self.partial.is_some_and(|partial| partial != seq) {
            return Err(ReceiverExit::ProtocolViolation("commit out of order"));
        }
        if is_last_frame {
            self.last_complete = seq;
            self.partial = None;
        } else {
            self.partial = Some(seq);
        }
        Ok(())
    }
}

/// Runs one WAL sync at a time, for the owner's requests and for slots that started following.
///
/// A sync first appends everything that is queued for the WAL, so it covers all groups that were
/// applied before it began.
#[derive(Debug, Default)]
struct SyncQueue {
    /// The commit that the next sync has to confirm, if the owner has requested one.
    requested: Option<u64>,
    running: Option<JoinHandle<Result<FinishedSync, StorageFailed>>>,
}

#[derive(Debug, Clone, Copy)]
struct FinishedSync {
    /// The owner's commit to confirm, if it had requested one when the sync began.
    through: Option<u64>,
    /// This node's WAL is synced up to this sequence number.
    wal_seq: u64,
}

impl SyncQueue {
    fn request(&mut self, through: u64) {
        self.requested = self.requested.max(Some(through));
    }

    fn start_if_needed(&mut self, engine: &Arc<Engine>, inbound: &InboundStream) {
        if self.running.is_some() {
            return;
        }
        let through = self.requested.take();
        let has_waiting_slots = inbound.begin_sync();
        if through.is_none() && !has_waiting_slots {
            return;
        }

        let engine = Arc::clone(engine);
        // A separate task, so that the sync makes progress while the receiver does other work.
        self.running = Some(tokio::spawn(async move {
            let committer = engine.committer();
            let wal_seq = committer.commit_all().await?;
            committer.wait_durable(wal_seq, Durability::Fsync).await?;
            Ok(FinishedSync { through, wal_seq })
        }));
    }

    /// Resolves when the running sync has finished; never, if none is running. Cancel safe.
    async fn finished(&mut self) -> Result<FinishedSync, ReceiverExit> {
        let Some(task) = &mut self.running else {
            return std::future::pending().await;
        };
        let result = task.await;
        self.running = None;
        Ok(result.map_err(|_| ReceiverExit::Interrupted)??)
    }
}
