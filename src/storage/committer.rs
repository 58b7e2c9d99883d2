//! Group commit: who decided waits here until the commit that holds the change is kept.
//!
//! A decision takes its ticket under its stripe's lock. [`Committer::kept`] then returns once the
//! commit of that number is kept as the policy's durability says. The task that finds nobody
//! committing commits itself, after letting the other ready tasks decide first; what they decided
//! goes along. Tasks that come while a commit runs wait, and one of them commits next
//! (see [`super::group_commit`]). Syncs have a thread of their own ([`super::syncer`]).
//!
//! Records of other nodes' commits ([`ReplicatedRecord`]) queue up and are appended at the beginning of the
//! next turn, whoever has it, before its own commit: so neither waits for more than one turn, and
//! one sync serves both.
//!
//! The invariant: no answer that waits for `Process` is released before the record that holds its
//! change has been appended, none that waits for `Fsync` before it has been synced.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, TrySendError, bounded};
use parking_lot::Mutex;

use super::disk_monitor::{DiskMonitor, DiskOp};
use super::fail_stop::{FailStop, StorageFailed, TripOnUnwind};
use super::group_commit::{GroupCommit, Leader, Places, Step};
use super::replicated::{ReplicatedQueue, ReplicatedRecord};
use super::store::{Store, StoreError, StoreOp};
use super::syncer::Syncer;
use super::timings::{ClockFn, CommitTimings, Timed};
use super::{record, replicated as followed};
use crate::policy::Durability;
use crate::table::TakenCommit;
use crate::types::DurabilityLevel;

/// A commit record's buffer above this size is given back after use.
const MAX_RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// The table: what has changed since the last commit.
pub(crate) trait CommitSource: Send + Sync + 'static {
    /// Closes the open commit: later tickets get a higher number. *Appends* to `record` all that
    /// changed under a ticket up to the closed number (and maybe more). Never called twice at once.
    fn take_commit(&self, record: &mut Vec<u8>) -> TakenCommit;

    /// A number for a record that is not the source's own. Tickets may carry it too, so whoever takes
    /// one calls [`CommitSource::take_commit`] before anything of either is published.
    fn reserve_seq(&self) -> u64;
}

/// Commits what the source holds, syncs it, and tells who waits.
pub(crate) struct Committer<C, S: ?Sized> {
    source: C,
    /// Taken out for use by the owner of the turn, never locked for long.
    record: Mutex<Vec<u8>>,
    followed: ReplicatedQueue,
    appended: AtomicU64,
    appended_bytes: AtomicU64,
    shared: Arc<Shared<S>>,
    /// Ends the sync thread when dropped.
    syncer: Mutex<Option<Syncer>>,
}

/// What the commits and the sync thread share.
pub(super) struct Shared<S: ?Sized> {
    pub(super) store: Arc<S>,
    pub(super) fence: Arc<FailStop>,
    pub(super) tickets: Arc<GroupCommit<Mutex<Places>>>,
    /// Number of the last commit record that was written, empty commits left out.
    pub(super) written: AtomicU64,
    pub(super) timings: CommitTimings,
    pub(super) disk: DiskMonitor,
}

impl<C: CommitSource, S: Store + ?Sized> Committer<C, S> {
    /// Starts to commit; the source's first number is above `recovered`, the last commit that
    /// recovery found. Marks the store as not cleanly closed, and starts the sync thread, which
    /// syncs at least every `sync_interval`. How long it all takes is measured by `clock`.
    ///
    /// # Errors
    /// [`StoreError`] if the watermark cannot be written or the thread cannot be started.
    pub(crate) fn start(
        source: C,
        store: Arc<S>,
        fence: Arc<FailStop>,
        recovered: u64,
        sync_interval: Duration,
        clock: ClockFn,
    ) -> Result<Self, StoreError> {
        store.put_watermark(recovered, false)?;
        let (ask, asked): (Sender<()>, Receiver<()>) = bounded(1);
        let ask_sync = move || match ask.try_send(()) {
            // A full channel holds a request already; a closed one's thread has closed the fence.
            Ok(()) | Err(TrySendError::Full(()) | TrySendError::Disconnected(())) => {}
        };
        let tickets = Arc::new(GroupCommit::new(recovered, Box::new(ask_sync)));
        let shared = Arc::new(Shared {
            store,
            fence,
            tickets: Arc::clone(&tickets),
            written: AtomicU64::new(recovered),
            timings: CommitTimings::new(clock),
            disk: DiskMonitor::default(),
        });
        let store = Arc::downgrade(&shared.store);
        shared.fence.on_trip(move |cause| {
            // Before anybody is told, who may then start the node again.
            if cause.may_lose_writes()
                && let Some(store) = store.upgrade()
                && let Err(error) = store.mark_unsynced_lost()
            {
                tracing::error!(
                    %error,
                    "grants of the last second may be missing after a restart, and the next start will not \
                     know: restart the machine first"
                );
            }
            tickets.close();
        });
        let syncer = Syncer::start(Arc::clone(&shared), asked, sync_interval)?;
        Ok(Self {
            source,
            record: Mutex::default(),
            followed: ReplicatedQueue::default(),
            appended: AtomicU64::new(0),
            appended_bytes: AtomicU64::new(0),
            shared,
            syncer: Mutex::new(Some(syncer)),
        })
    }

    /// Resolves when the commit numbered `ticket` is kept as `durability` says. Cancel safe: what
    /// was decided is then kept by a later commit.
    ///
    /// # Errors
    /// [`StorageFailed`]; the change may or may not have been kept.
    pub(crate) async fn wait_durable(
        &self,
        ticket: u64,
        durability: Durability,
    ) -> Result<(), StorageFailed> {
        if durability == Durability::None {
            return Ok(());
        }
        self.shared.fence.check()?;
        let tickets = &self.shared.tickets;
        let turn = |turn| self.commit(turn);
        tickets.kept(ticket, durability.level(), turn).await
    }

    /// Appends all that has changed or waits until now; the number of the last commit then.
    ///
    /// # Errors
    /// [`StorageFailed`].
    pub(crate) async fn commit_all(&self) -> Result<u64, StorageFailed> {
        self.shared.fence.check()?;
        let tickets = &self.shared.tickets;
        tickets.all_committed(|turn| self.commit(turn)).await?;
        Ok(self.committed())
    }

    /// Commits all that has changed until now and syncs it. For shutdown and admin requests.
    ///
    /// # Errors
    /// [`StorageFailed`].
    pub(crate) async fn flush(&self) -> Result<(), StorageFailed> {
        self.commit_all().await?;
        self.shared.sync()
    }

    /// Commits and syncs what is left, marks the store as cleanly closed, and ends the sync
    /// thread. Later waits fail unless their commit is kept already. The store itself stays open.
    ///
    /// # Errors
    /// [`StorageFailed`] if the fence is closed; the store is then not marked as clean.
    pub(crate) async fn close(&self) -> Result<(), StorageFailed> {
        let turn = self.turn().await?;
        let closed = self.append();
        // The turn is still out, so nothing is appended behind this commit.
        self.shared.tickets.close();
        let syncer = self.syncer.lock().take();
        drop(syncer);
        turn.end(closed?);
        self.shared.sync()?;
        self.shared.put_watermark(true)
    }

    /// Commits written since the start.
    pub(crate) fn commits(&self) -> u64 {
        self.appended.load(Ordering::Relaxed)
    }

    /// Bytes of commit records written since the start.
    pub(crate) fn bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Relaxed)
    }

    /// How long commits took since the start.
    pub(crate) fn timings(&self) -> &CommitTimings {
        &self.shared.timings
    }

    /// A client waits for a sync, and enough other nodes to take over have synced all commits up to
    /// `synced_elsewhere`. Called by one thread, again and again.
    pub(crate) fn record_sync_wait(&self, synced_elsewhere: u64) {
        let shared = &*self.shared;
        let now = shared.timings.now();
        shared
            .disk
            .record_sync_wait(self.committed(), now, synced_elsewhere);
    }

    /// Whether the disk hangs, so that what clients wait for is not kept, and does not fail either, although
    /// other nodes could keep it.
    pub(crate) fn disk_blocks_grants(&self) -> bool {
        let shared = &*self.shared;
        !shared.fence.is_tripped() && shared.disk.blocks_grants(shared.timings.now())
    }

    /// Whether the disk hangs or takes seconds for a sync, or did within the last 10 s.
    pub(crate) fn disk_is_slow(&self) -> bool {
        self.shared.disk.is_unhealthy(self.shared.timings.now())
    }

    /// Number of the last commit that was appended.
    pub(crate) fn committed(&self) -> u64 {
        self.shared.tickets.committed()
    }

    /// Number of the last commit that was synced.
    pub(crate) fn synced(&self) -> u64 {
        self.shared.tickets.synced()
    }

    /// Where the changes come from.
    pub(crate) fn source(&self) -> &C {
        &self.source
    }

    async fn turn(&self) -> Result<Leader<'_, Mutex<Places>>, StorageFailed> {
        self.shared.fence.check()?;
        match self
            .shared
            .tickets
            .wait(u64::MAX, DurabilityLevel::Appended)
            .await?
        {
            Step::Leader(turn) => Ok(turn),
            // No commit reaches this ticket.
            Step::Kept => Err(StorageFailed),
        }
    }

    fn commit(&self, turn: Leader<'_, Mutex<Places>>) -> Result<(), StorageFailed> {
        let number = self.append()?;
        turn.end(number);
        Ok(())
    }

    /// Has a record appended that is not the source's own, and that is in the table already; resolves
    /// when it is, with its number, for [`Committer::kept`]. It is in the queue when this returns, so
    /// records are appended in the order of the calls. Cancel safe: it is appended all the same.
    ///
    /// # Errors
    /// [`StorageFailed`]; it may or may not have been appended.
    pub(crate) fn append_replicated(
        &self,
        followed: Box<dyn ReplicatedRecord>,
    ) -> impl Future<Output = Result<u64, StorageFailed>> {
        let queued = self.followed.push(followed);
        async move {
            loop {
                self.shared.fence.check()?;
                if let Some(number) = queued.number() {
                    return Ok(number);
                }
                // A turn that began before it was in the queue may still end; the next takes it.
                let tickets = &self.shared.tickets;
                let next = tickets.committed().saturating_add(1);
                let turn = |turn| self.commit(turn);
                tickets.kept(next, DurabilityLevel::Appended, turn).await?;
            }
        }
    }

    /// Appends what waits in the queue, then takes what has changed and appends it; the number of
    /// that commit. The caller has the turn.
    fn append(&self) -> Result<u64, StorageFailed> {
        self.shared.fence.check()?;
        let mut record = std::mem::take(&mut *self.record.lock());
        let half_way = TripOnUnwind::new(&self.shared.fence, StoreOp::Append);
        let appended = self.append_all(&mut record);
        half_way.disarm();
        let number = appended.map_err(|error| self.shared.fence.trip(error))?;
        record.shrink_to(MAX_RETAINED_BUFFER_BYTES);
        *self.record.lock() = record;
        Ok(number)
    }

    fn append_all(&self, record: &mut Vec<u8>) -> Result<u64, StoreError> {
        let timings = &self.shared.timings;
        let (begun, before) = (timings.now(), self.commits());
        let waiting = self.followed.take();
        let mut waiting = &waiting[..];
        while let Some(((first, _), more)) = waiting.split_first() {
            let run = followed::run(waiting);
            record::begin(record);
            let number = self.source.reserve_seq();
            first.encode(
                number,
                more.get(..run.saturating_sub(1)).unwrap_or_default(),
                record,
            );
            self.append_one(number, record)?;
            let (appended, later) = waiting.split_at(run.min(waiting.len()));
            for (followed, queued) in appended {
                followed.on_appended();
                queued.set(number);
            }
            waiting = later;
        }
        record::begin(record);
        let taken = self.source.take_commit(record);
        if !taken.empty {
            self.append_one(taken.seq, record)?;
        }
        if self.commits() != before {
            timings.done(Timed::Commit, begun);
        }
        Ok(taken.seq)
    }

    fn append_one(&self, number: u64, record: &mut [u8]) -> Result<(), StoreError> {
        let shared = &*self.shared;
        let previous = shared.written.load(Ordering::Relaxed);
        record::seal(record, number, previous);
        let begun = shared.timings.now();
        shared.disk.begin(DiskOp::Write, begun);
        shared.store.append_commit(number, record)?;
        let done = shared.timings.done(Timed::Write, begun);
        shared.disk.end(DiskOp::Write, done);
        shared.written.store(number, Ordering::Release);
        self.appended.fetch_add(1, Ordering::Relaxed);
        let bytes = u64::try_from(record.len()).unwrap_or(u64::MAX);
        self.appended_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }
}

impl<C, S: ?Sized> fmt::Debug for Committer<C, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Committer")
            .field("tickets", &self.shared.tickets)
            .finish_non_exhaustive()
    }
}
