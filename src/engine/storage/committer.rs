//! Appends commit records to the journal, syncs them, and releases the tasks that wait for them.
//! The journal is the node's WAL. This module calls it so because RocksDB has a WAL of its own.
//!
//! A decision reads the sequence number of the open commit under its stripe's lock, and then calls
//! [`Committer::wait_durable`]. One of the waiting tasks is elected to write the commit for all of
//! them (see [`super::group_commit`]). Syncs run on a dedicated thread.
//!
//! The elected task is the *leader* of the group commit, and its turn is a *round*. Neither has to
//! do with consensus. Records replicated from other nodes are queued, and the next leader appends
//! them before its own commit. So neither local changes nor replicated records wait for more than
//! one round, and one sync covers both.
//!
//! Invariant: a `process` grant is not released before its record is appended, and an `fsync` grant
//! not before its record is synced.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::policy::Durability;
use ratelimit_core::runtime::{Thread, simulation};
use ratelimit_core::types::DurabilityLevel;
use tokio::sync::{Notify, oneshot};
use tokio::time::MissedTickBehavior;

use super::disk_monitor::{DiskMonitor, DiskOp};
use super::fail_stop::{FailStop, StorageFailed};
use super::group_commit::{GroupCommit, Leader};
use super::record;
use super::replicated::{ReplicatedQueue, ReplicatedRecord, mergeable_runs};
use super::store::{Store, StoreError, StoreOp};
use super::timings::{ClockFn, CommitTimings, TimedOp};
use crate::table::TakenCommit;

/// The record buffer shrinks back to this capacity after a large commit.
const MAX_RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// Lower bound on the sync interval. With an interval of zero the sync thread would spin.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(10);

/// Supplies the changes to commit. Implemented on top of the table.
pub trait CommitSource: Send + Sync + 'static {
    /// Closes the open commit, so that later changes get a higher sequence number, and appends to
    /// `record` every change up to the closed one. It may include later changes too. Never called
    /// concurrently.
    ///
    /// # Errors
    /// If the commit must not be acknowledged. The committer then trips the fail-stop latch.
    fn take_commit(&self, record: &mut Vec<u8>) -> Result<TakenCommit, StoreError>;

    /// Does part of the work of a [`Self::take_commit`] that is running on another thread, if any.
    fn assist_commit(&self) {}

    /// Reserves a sequence number for a replicated record. Local changes may have been given the
    /// same number, so the caller must call [`Self::take_commit`] before it reports that number as
    /// committed.
    fn reserve_seq(&self) -> u64;
}

/// Makes the changes of a [`CommitSource`] durable.
pub struct Committer<C> {
    source: C,
    /// Reused between commits. The leader takes it out, so the lock is held only briefly.
    buffer: Mutex<Vec<u8>>,
    replicated: ReplicatedQueue,
    records_written: AtomicU64,
    bytes_written: AtomicU64,
    shared: Arc<JournalState>,
    sync_thread: Mutex<Option<SyncThread>>,
}

impl<C: CommitSource> Committer<C> {
    /// Marks the store as not cleanly closed and starts the sync thread, which syncs at least once
    /// per `sync_interval`.
    ///
    /// `recovered` is the last commit that recovery found; the source must continue above it.
    ///
    /// # Errors
    /// Fails if the watermark cannot be written or the thread cannot be started.
    pub(crate) fn start(
        source: C,
        store: Arc<dyn Store>,
        fail_stop: Arc<FailStop>,
        recovered: u64,
        sync_interval: Duration,
        clock: ClockFn,
    ) -> Result<Self, StoreError> {
        store.put_watermark(recovered, false)?;
        let sync_requests = Arc::new(Notify::new());
        let notify = Arc::clone(&sync_requests);
        let request_sync = move || notify.notify_one();
        let group = Arc::new(GroupCommit::new(recovered, Box::new(request_sync)));
        let shared = Arc::new(JournalState {
            store,
            fail_stop,
            group: Arc::clone(&group),
            last_written: AtomicU64::new(recovered),
            timings: CommitTimings::new(clock),
            disk: DiskMonitor::default(),
        });

        let store = Arc::downgrade(&shared.store);
        shared.fail_stop.on_trip(move |cause| {
            // Record the possible loss before any request fails, since that may lead to a restart.
            if cause.may_lose_writes()
                && let Some(store) = store.upgrade()
                && let Err(error) = store.mark_unsynced_lost()
            {
                tracing::error!(
                    %error,
                    "cannot record that the last second of grants may be lost; reboot the machine \
                     before restarting the node"
                );
            }
            group.close();
        });

        let sync_thread = SyncThread::spawn(Arc::clone(&shared), sync_requests, sync_interval)?;
        Ok(Self {
            source,
            buffer: Mutex::default(),
            replicated: ReplicatedQueue::default(),
            records_written: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
            shared,
            sync_thread: Mutex::new(Some(sync_thread)),
        })
    }

    /// Waits until commit `seq` is as durable as `durability` requires.
    ///
    /// Cancel safe: a later commit then includes the change.
    ///
    /// # Errors
    /// After [`StorageFailed`] the change may or may not be durable.
    pub async fn wait_durable(
        &self,
        seq: u64,
        durability: Durability,
    ) -> Result<(), StorageFailed> {
        if durability == Durability::None {
            return Ok(());
        }
        self.shared.fail_stop.check()?;
        self.wait_for_level(seq, durability.into()).await
    }

    /// Queues a replicated record, whose changes must be in the table already. The future resolves
    /// to the record's sequence number once it is appended.
    ///
    /// The record is queued before this function returns, so records are appended in call order,
    /// even if the future is dropped.
    ///
    /// # Errors
    /// After [`StorageFailed`] the record may or may not have been appended.
    pub(crate) fn append_replicated(
        &self,
        record: Box<dyn ReplicatedRecord>,
    ) -> impl Future<Output = Result<u64, StorageFailed>> {
        let assigned = self.replicated.push(record);
        async move {
            loop {
                self.shared.fail_stop.check()?;
                if let Some(seq) = assigned.get() {
                    return Ok(seq);
                }
                // The round that is running may have missed the record. The next one cannot.
                //
                // There is no yield to let other tasks join this round. They would bring other
                // owners' records, which need separate writes anyway.
                let commit = |leader| self.commit(leader);
                let assist = || self.source.assist_commit();
                self.shared.group.commit_next(commit, assist).await?;
            }
        }
    }

    /// Appends all changes and queued records so far, and returns the last commit's sequence
    /// number.
    pub async fn commit_all(&self) -> Result<u64, StorageFailed> {
        self.shared.fail_stop.check()?;
        let commit = |leader| self.commit(leader);
        self.shared.group.commit_all(commit).await?;
        Ok(self.committed())
    }

    /// Commits and syncs all changes so far. Used at shutdown and for admin requests.
    pub(crate) async fn flush(&self) -> Result<(), StorageFailed> {
        self.commit_all().await?;
        self.shared.sync().map(drop)
    }

    /// Commits and syncs the remaining changes, stops the sync thread, and marks the store as
    /// cleanly closed. Later waits fail unless their commit is durable already. The store stays
    /// open.
    ///
    /// # Errors
    /// After [`StorageFailed`] the store is not marked as cleanly closed.
    pub async fn close(&self) -> Result<(), StorageFailed> {
        self.shared.fail_stop.check()?;
        let leader = self.shared.group.lead().await?;
        let last_commit = self.append_pending();
        // Close while still leading, so that nothing is appended after this commit.
        self.shared.group.close();
        let sync_thread = self.sync_thread.lock().take();
        drop(sync_thread);

        leader.finish(last_commit?.seq);
        let last_written = self.shared.sync()?;
        self.shared.put_watermark(last_written, true)
    }

    pub(crate) fn source(&self) -> &C {
        &self.source
    }

    /// The sequence number of the last appended commit.
    pub fn committed(&self) -> u64 {
        self.shared.group.committed()
    }

    /// The sequence number of the last synced commit.
    pub fn synced(&self) -> u64 {
        self.shared.group.synced()
    }

    /// Whether storage has failed or was closed, so that waiting for a commit is futile.
    pub(crate) fn has_stopped(&self) -> bool {
        self.shared.fail_stop.is_tripped() || self.shared.group.is_closed()
    }

    /// The number of records written since start-up.
    pub fn commits(&self) -> u64 {
        self.records_written.load(Ordering::Relaxed)
    }

    /// The total size of the records written since start-up.
    pub fn bytes(&self) -> u64 {
        self.bytes_written.load(Ordering::Relaxed)
    }

    pub(crate) fn timings(&self) -> &CommitTimings {
        &self.shared.timings
    }

    /// Reports that a client is waiting for a sync; see [`DiskMonitor::record_sync_wait`].
    pub fn record_sync_wait(&self, synced_elsewhere: u64) {
        let JournalState { disk, timings, .. } = &*self.shared;
        disk.record_sync_wait(self.committed(), timings.now(), synced_elsewhere);
    }

    /// Whether the disk has stalled without failing, and blocks grants that other nodes could make.
    pub fn disk_blocks_grants(&self) -> bool {
        let shared = &*self.shared;
        !shared.fail_stop.is_tripped() && shared.disk.blocks_grants(shared.timings.now())
    }

    /// Whether a write or sync is taking seconds, or did so within the last 10 s.
    pub fn disk_is_slow(&self) -> bool {
        self.shared.disk.is_unhealthy(self.shared.timings.now())
    }

    async fn wait_for_level(&self, seq: u64, level: DurabilityLevel) -> Result<(), StorageFailed> {
        let commit = |leader| self.commit(leader);
        let assist = || self.source.assist_commit();
        let group = &self.shared.group;
        group.wait_durable(seq, level, commit, assist).await
    }

    fn commit(&self, leader: Leader<'_>) -> Result<(), StorageFailed> {
        let commit = self.append_pending()?;
        leader.finish(commit.seq);
        if commit.needs_sync {
            self.shared.group.request_sync();
        }
        Ok(())
    }

    /// Runs [`Self::write_records`], and trips the fail-stop latch if it fails or panics. The
    /// caller must be the leader.
    fn append_pending(&self) -> Result<TakenCommit, StorageFailed> {
        let fail_stop = &self.shared.fail_stop;
        fail_stop.check()?;
        let mut buffer = std::mem::take(&mut *self.buffer.lock());
        let _guard = fail_stop.trip_on_panic(StoreOp::Append);
        let result = self.write_records(&mut buffer);
        let commit = result.map_err(|error| fail_stop.trip(error))?;
        buffer.shrink_to(MAX_RETAINED_BUFFER_BYTES);
        *self.buffer.lock() = buffer;
        Ok(commit)
    }

    /// Appends the queued replicated records and then the source's changes. Returns the source's
    /// commit, which is not written if it is empty.
    fn write_records(&self, buffer: &mut Vec<u8>) -> Result<TakenCommit, StoreError> {
        let timings = &self.shared.timings;
        let started = timings.now();

        let queued = self.replicated.take();
        for run in mergeable_runs(&queued) {
            let seq = self.source.reserve_seq();
            // A run has one owner, and is merged into a single journal record.
            let (first, _) = &run[0];
            record::begin(buffer);
            first.encode(seq, &run[1..], buffer);
            self.write_record(seq, buffer)?;
            for (record, assigned) in run {
                record.on_appended();
                assigned.set(seq);
            }
        }

        record::begin(buffer);
        let commit = self.source.take_commit(buffer)?;
        if !commit.empty {
            self.write_record(commit.seq, buffer)?;
        }
        if !commit.empty || !queued.is_empty() {
            timings.record(TimedOp::Commit, started);
        }
        Ok(commit)
    }

    fn write_record(&self, seq: u64, record: &mut [u8]) -> Result<(), StoreError> {
        let shared = &*self.shared;
        let previous = shared.last_written.load(Ordering::Relaxed);
        assert!(previous < seq, "record {seq} would follow {previous}");
        record::finish(record, seq, previous);

        let started = shared.timings.now();
        shared.disk.begin(DiskOp::Write, started);
        shared.store.append_commit(seq, record)?;
        let finished = shared.timings.record(TimedOp::Write, started);
        shared.disk.end(DiskOp::Write, finished);

        shared.last_written.store(seq, Ordering::Release);
        self.records_written.fetch_add(1, Ordering::Relaxed);
        self.bytes_written
            .fetch_add(record.len() as u64, Ordering::Relaxed);
        Ok(())
    }
}

impl<C> fmt::Debug for Committer<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Committer")
            .field("group", &self.shared.group)
            .finish_non_exhaustive()
    }
}

/// State shared between the committing tasks and the sync thread.
struct JournalState {
    store: Arc<dyn Store>,
    fail_stop: Arc<FailStop>,
    group: Arc<GroupCommit>,
    /// The sequence number of the last record in the journal. Empty commits do not count.
    last_written: AtomicU64,
    timings: CommitTimings,
    disk: DiskMonitor,
}

impl JournalState {
    /// Syncs the journal if anything is unsynced, and releases the tasks that wait for it. Returns
    /// the sequence number of the last synced record.
    fn sync(&self) -> Result<u64, StorageFailed> {
        self.fail_stop.check()?;
        // Both numbers are read before the sync, so the sync covers them. `written` can be ahead of
        // `committed` during a round, and becomes the watermark, so it needs the sync too.
        //
        // But only `committed` is published as synced. Suppose that a local change waits for commit
        // 7, and that a replicated record then takes that number. The change is written in record
        // 8, so a sync of record 7 alone must not release it.
        let written = self.last_written.load(Ordering::Acquire);
        let committed = self.group.committed();
        if committed.max(written) > self.group.synced() {
            let _guard = self.fail_stop.trip_on_panic(StoreOp::Sync);
            let started = self.timings.now();
            let result = self.store.sync();
            self.timings.record(TimedOp::Sync, started);
            result.map_err(|error| self.fail_stop.trip(error))?;
            self.group.publish_synced(committed);
        }
        Ok(written)
    }

    fn put_watermark(&self, synced: u64, clean: bool) -> Result<(), StorageFailed> {
        self.store
            .put_watermark(synced, clean)
            .map_err(|error| self.fail_stop.trip(error))
    }
}

/// The thread that syncs on request and on every tick. Dropping the handle stops and joins it.
struct SyncThread {
    /// The thread exits when this is dropped, which precedes the join.
    _stop: oneshot::Sender<Infallible>,
    _thread: Thread,
}

impl SyncThread {
    fn spawn(
        shared: Arc<JournalState>,
        requests: Arc<Notify>,
        interval: Duration,
    ) -> Result<Self, StoreError> {
        let (stop, stopped) = oneshot::channel();
        // Read before spawning: commits may be written before the thread first runs.
        let watermark = shared.last_written.load(Ordering::Acquire);
        let main = async move || {
            tokio::select! {
                biased;
                _ = stopped => {}
                () = Self::run(&shared, &requests, interval, watermark) => {}
            }
        };
        let thread = Thread::spawn("storage-sync", main).map_err(|error| StoreError::Failed {
            operation: StoreOp::Sync,
            source: Box::new(error),
        })?;
        Ok(Self {
            _stop: stop,
            _thread: thread,
        })
    }

    /// Syncs on every request and tick, until storage fails.
    ///
    /// The watermark is the stored number of a synced record, from which recovery can tell that
    /// commits are missing. It is written at most once per tick, and only after the sync.
    async fn run(shared: &JournalState, requests: &Notify, interval: Duration, mut watermark: u64) {
        let mut ticks = tokio::time::interval(interval.max(MIN_SYNC_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        loop {
            // Timers advance only when this task yields, which continual requests would prevent.
            tokio::task::yield_now().await;
            let ticked = tokio::select! {
                biased;
                _ = ticks.tick() => true,
                () = requests.notified() => false,
            };

            simulation::disk_latency().await;
            shared.disk.begin(DiskOp::Sync, shared.timings.now());
            let result = shared.sync().and_then(|synced| {
                if ticked && synced > watermark {
                    watermark = synced;
                    shared.put_watermark(synced, false)?;
                }
                Ok(())
            });
            shared.disk.end(DiskOp::Sync, shared.timings.now());
            if result.is_err() {
                // The latch has tripped and failed all waits. A failed sync must not be retried.
                return;
            }
        }
    }
}
