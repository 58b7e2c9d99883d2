//! The node's key states: the in-memory table together with the store behind it.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_algorithm::{SlotClock, StartupClocks};
use ratelimit_core::telemetry::{LogThrottle, error_chain};
use ratelimit_core::types::{AtomicSlotSet, MonoTime, Slot, SlotTime, StateId};
use tokio::sync::Notify;

use crate::clock;
use crate::options::NodeRole;
use crate::state::wal_source::WalSource;
use crate::state::{clock_stamp, damage};
use crate::storage::committer::Committer;
use crate::storage::fail_stop::{FailStop, StorageFailed};
use crate::storage::row_writer::{RowLock, RowWriter};
use crate::storage::store::{StateRow, Store, StoreError};
use crate::table::codec::{Row, quarantine_row};
use crate::table::persistence::staging::MAX_CHUNK_BYTES;
use crate::table::persistence::{checkpoint, load};
use crate::table::slot_clocks::SlotClocks;
use crate::table::{ReloadOutcome, RowStore, Table};

/// The size of one read of a narrow range of rows: half a block of the store.
const RANGE_READ_BYTES: usize = 2 << 10;

/// Why a key's state cannot be used right now. Its counts are unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateUnavailable {
    TableFull,
    /// The store could not be read, or could not be written to free capacity.
    StorageFailed,
    /// The slot is being replaced with another copy. The request can be retried.
    Damaged,
    /// The row is intact, but this version cannot decode it. Never fails open.
    UnknownFormat,
}

impl From<StorageFailed> for StateUnavailable {
    fn from(_: StorageFailed) -> Self {
        Self::StorageFailed
    }
}

/// Moves key states between the table and the store: commits, checkpoints, eviction and reloading.
pub struct StateStore {
    table: Arc<Table>,
    clock: SlotClock,
    store: Arc<dyn Store>,
    committer: Committer<WalSource>,
    fail_stop: Arc<FailStop>,
    /// The slots' clocks, as the store's compaction filter sees them.
    slot_clocks: Arc<SlotClocks>,
    /// Serializes all writers of state rows.
    row_lock: RowLock,
    /// False if there is no data directory.
    persistent: bool,
    /// The rows and commit records that recovery read, including expired ones.
    recovered_entries: u64,
    /// See [`damage`]. Stays empty in an embedded limiter, which has no other copy to turn to.
    damaged: AtomicSlotSet,
    is_embedded: bool,
    maintenance: MaintenanceSignal,
    read_error_log: Mutex<LogThrottle>,
}

impl StateStore {
    pub(crate) fn new(
        committer: Committer<WalSource>,
        store: Arc<dyn Store>,
        fail_stop: Arc<FailStop>,
        slot_clocks: Arc<SlotClocks>,
        persistent: bool,
        recovered_entries: u64,
        role: NodeRole,
    ) -> Self {
        Self {
            table: Arc::clone(committer.source().table()),
            clock: committer.source().clock(),
            store,
            committer,
            fail_stop,
            slot_clocks,
            row_lock: RowLock::default(),
            persistent,
            recovered_entries,
            damaged: AtomicSlotSet::default(),
            is_embedded: matches!(role, NodeRole::Standalone),
            maintenance: MaintenanceSignal::default(),
            read_error_log: Mutex::default(),
        }
    }

    pub(crate) fn now(&self) -> SlotTime {
        self.clock.read(clock::mono_now())
    }

    pub(crate) const fn table(&self) -> &Arc<Table> {
        &self.table
    }

    pub(crate) fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    pub(crate) const fn committer(&self) -> &Committer<WalSource> {
        &self.committer
    }

    pub(crate) const fn fail_stop(&self) -> &Arc<FailStop> {
        &self.fail_stop
    }

    pub(crate) const fn maintenance(&self) -> &MaintenanceSignal {
        &self.maintenance
    }

    pub(crate) const fn is_persistent(&self) -> bool {
        self.persistent
    }

    pub(crate) const fn recovered_entries(&self) -> u64 {
        self.recovered_entries
    }

    pub fn row_writer(&self) -> RowWriter<'_> {
        RowWriter {
            store: &*self.store,
            lock: &self.row_lock,
            fail_stop: &self.fail_stop,
        }
    }

    /// Writes and syncs a metadata value. A failure trips the fail-stop latch.
    pub(crate) fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StorageFailed> {
        let written = self.store.put_meta(name, value);
        written.map_err(|error| self.fail_stop.trip(error))
    }

    /// The slots that have lost a stored row, and have not been replaced since.
    pub const fn damaged(&self) -> &AtomicSlotSet {
        &self.damaged
    }

    /// Runs `read`. If it meets a damaged block, repairs the store and runs it again.
    fn read_blocks<T>(
        &self,
        read: impl Fn(&dyn Store) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let is_damage =
            |result: &Result<T, StoreError>| matches!(result, Err(StoreError::Unreadable { .. }));
        let result = read(&*self.store);
        if self.is_embedded || !is_damage(&result) {
            return result;
        }
        self.row_writer().exclusively(|| {
            // Another reader may have repaired the store meanwhile.
            let result = read(&*self.store);
            if !is_damage(&result) {
                return result;
            }
            tracing::error!("a stored block of rows is damaged; rewriting the store without it");
            if let Err(error) = damage::discard_blocks(&*self.store, &self.damaged) {
                self.fail_stop.write_failed(error);
                return Err(StoreError::Closed);
            }
            read(&*self.store)
        })
    }

    /// Reads rows of `slot`, and marks it as damaged if `verify` finds one corrupt.
    fn read_verified<T>(
        &self,
        slot: Slot,
        read: impl Fn(&dyn Store) -> Result<T, StoreError>,
        verify: impl Fn(&T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        let verified = |rows| verify(&rows).map(|()| rows);
        let mut result = self.read_blocks(&read).and_then(verified);

        if !self.is_embedded && matches!(result, Err(StoreError::Unreadable { .. })) {
            // Under the lock, so that the mark cannot land on a copy that was installed since.
            result = self.row_writer().exclusively(|| {
                let result = read(&*self.store).and_then(verified);
                if matches!(result, Err(StoreError::Unreadable { .. })) {
                    self.damaged.set(slot, true);
                }
                result
            });
        }

        // After the read, because a repair may have removed the very rows that it looked for.
        if self.damaged.contains(slot) {
            let source = format!("this node's copy of slot {slot} is damaged").into();
            return Err(StoreError::Unreadable { source });
        }
        result
    }

    fn read_rows(
        &self,
        slot: Slot,
        after: Option<StateId>,
        max_bytes: usize,
    ) -> Result<Vec<Row>, StoreError> {
        self.read_verified(
            slot,
            |store| store.slot_rows(slot, after, max_bytes),
            |rows| {
                rows.iter()
                    .try_for_each(|(id, row)| damage::verify(*id, row))
            },
        )
    }

    /// Reads the rows in a narrow range of ids within one slot. Blocks.
    pub(crate) fn rows_in(&self, ids: &RangeInclusive<StateId>) -> Result<Vec<Row>, StoreError> {
        let first = *ids.start();
        let slot = first.slot();
        // A read starts after an id, or with `None` at the beginning of the slot.
        let mut after = (first != StateId::first_in_slot(slot)).then(|| StateId(first.0 - 1));
        let mut rows = Vec::new();
        loop {
            let page = self.read_rows(slot, after, RANGE_READ_BYTES)?;
            after = page.last().map(|(id, _)| *id);
            rows.extend(page.into_iter().filter(|(id, _)| ids.contains(id)));
            if after.is_none_or(|last| last >= *ids.end()) {
                return Ok(rows);
            }
        }
    }

    /// Loads an evicted state into the table, and frees capacity for it if the table is full.
    /// In an embedded limiter, a corrupt row quarantines its key. Blocks.
    ///
    /// Returns the `absent_at` for the retried query: `Some(generation)` if the store has no usable
    /// row.
    pub(crate) fn load_evicted(
        &self,
        id: StateId,
        generation: u64,
        now: SlotTime,
    ) -> Result<Option<u64>, StateUnavailable> {
        let corruption = match self.row(id) {
            Ok(row) => {
                let row = row.as_deref();
                let reload =
                    |if_full| load::reload_evicted(&self.table, id, row, generation, now, if_full);
                let mut outcome = reload(load::IfFull::Refuse);
                if matches!(outcome, Ok(ReloadOutcome::TableFull)) {
                    self.try_free_capacity_for(id)?;
                    outcome = reload(load::IfFull::Overshoot);
                }
                match outcome {
                    Ok(ReloadOutcome::Retry | ReloadOutcome::TableFull) => return Ok(None),
                    Ok(ReloadOutcome::Absent) => return Ok(Some(generation)),
                    Err(error) => error.to_string(),
                }
            }
            Err(StoreError::Unreadable { .. }) if !self.is_embedded => {
                return Err(StateUnavailable::Damaged);
            }
            Err(error @ StoreError::Unreadable { .. }) => error.to_string(),
            Err(error @ StoreError::UnknownFormat { .. }) => {
                self.log_read_error(id, &error);
                return Err(StateUnavailable::UnknownFormat);
            }
            // A clean shutdown, so there is nothing to log.
            Err(StoreError::Closed) => return Err(StateUnavailable::StorageFailed),
            // An I/O error does not mean that the row is corrupt.
            Err(error) => {
                self.log_read_error(id, &error);
                return Err(StateUnavailable::StorageFailed);
            }
        };

        tracing::error!(
            state = %id,
            error = %corruption,
            "stored key state is corrupt; the key has lost any stored override, and is quarantined \
             until its counts would have lapsed, or an admin resets it or sets its usage"
        );
        // Overwrite the corrupt row, or it would quarantine the key again later. If this fails, the
        // fail-stop latch logs it.
        let quarantine = |rows: &mut Vec<StateRow>| {
            rows.push((
                id,
                quarantine_row(id, self.table.quarantines().add_key(id, now)),
            ));
        };
        let source = self.committer.source();
        self.row_writer().save(source, quarantine).ok();
        Ok(Some(generation))
    }

    fn log_read_error(&self, id: StateId, error: &StoreError) {
        let now = Duration::from_nanos(clock::mono_now().as_ns());
        let due = self.read_error_log.lock().check(now);
        if let Some(suppressed) = due {
            let error = error_chain(error);
            tracing::error!(
                state = %id,
                error,
                suppressed,
                "cannot read a stored key state; its counts are not lost"
            );
        }
    }

    /// Makes room for `id`. Saves the changed states near it, so that one of them can be evicted.
    /// If there is none, evicts elsewhere, and saves all states if that is not enough. Blocks.
    pub(crate) fn try_free_capacity_for(&self, id: StateId) -> Result<(), StateUnavailable> {
        if !self.persistent {
            return Err(StateUnavailable::TableFull);
        }
        let writer = self.row_writer();
        let source = self.committer.source();
        let nearby = |rows: &mut Vec<StateRow>| checkpoint::collect_near(&self.table, id, rows);
        let saved = writer.save(source, nearby)?;
        let evictor = self.table.evictor();
        if saved > 0 || evictor.can_evict_near(id) {
            return Ok(());
        }

        let has_reached_target = evictor.evict_to_target(self.now());
        if !has_reached_target {
            writer.save_all(source)?;
            evictor.evict_to_target(self.now());
        }
        Ok(())
    }

    /// Writes all unsaved states as rows and truncates the WAL. Blocks.
    pub(crate) fn checkpoint(&self) -> Result<(), StorageFailed> {
        let committed = self.committer.committed();
        let source = self.committer.source();
        self.row_writer().checkpoint(source, committed)?;
        Ok(())
    }

    /// See [`Store::check_dir`]. A failure trips the fail-stop latch.
    pub(crate) fn check_dir(&self) -> Result<(), StorageFailed> {
        let checked = self.store.check_dir();
        checked.map_err(|error| self.fail_stop.trip(error))
    }

    /// See [`Store::compact`]. A failure trips the fail-stop latch.
    pub(crate) fn compact(&self) -> Result<(), StorageFailed> {
        let compacted = self.store.compact();
        compacted.map_err(|error| self.fail_stop.trip(error))
    }

    /// Lets compactions drop the rows that have expired by `now`.
    pub(crate) fn publish_clock(&self, now: MonoTime) {
        self.slot_clocks.publish(self.clock.read(now));
    }

    /// Stores the slot time at `clocks`, so that the clock can resume from it after a restart.
    pub(crate) fn save_clock_stamp(&self, clocks: &StartupClocks) -> Result<(), StorageFailed> {
        let now = self.clock.read(clocks.mono);
        self.put_meta(clock_stamp::META_KEY, &clock_stamp::encode(now, clocks))?;
        self.table.unsynced().on_clock_stamp(now);
        Ok(())
    }

    /// Commits, checkpoints and syncs everything, and marks the store as cleanly closed.
    pub(crate) async fn close(&self) -> Result<(), StorageFailed> {
        if self.persistent {
            self.save_clock_stamp(&clock::start_clocks())?;
            self.committer.flush().await?;
            self.checkpoint()?;
        }
        self.committer.close().await?;
        let closed = self.store.close();
        closed.map_err(|error| self.fail_stop.trip(error))
    }
}

impl RowStore for StateStore {
    type Error = StoreError;

    fn row(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read_verified(
            id.slot(),
            |store| store.state(id),
            |row| row.iter().try_for_each(|row| damage::verify(id, row)),
        )
    }

    fn rows(&self, slot: Slot, after: Option<StateId>) -> Result<Vec<Row>, StoreError> {
        self.read_rows(slot, after, MAX_CHUNK_BYTES)
    }

    fn free_capacity_for(&self, id: StateId) {
        // On failure the table stays full, which it reports to its own caller.
        self.try_free_capacity_for(id).ok();
    }
}

impl std::fmt::Debug for StateStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateStore")
            .field("persistent", &self.persistent)
            .finish_non_exhaustive()
    }
}

/// The rows that can still be read, for a slot that has no better copy.
pub(crate) struct SurvivingRows<'a>(pub(crate) &'a StateStore);

impl SurvivingRows<'_> {
    fn survives(id: StateId, row: &[u8]) -> Result<bool, StoreError> {
        match damage::verify(id, row) {
            Ok(()) => Ok(true),
            Err(StoreError::Unreadable { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl RowStore for SurvivingRows<'_> {
    type Error = StoreError;

    fn row(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError> {
        match self.0.read_blocks(|store| store.state(id))? {
            Some(row) if Self::survives(id, &row)? => Ok(Some(row)),
            _ => Ok(None),
        }
    }

    fn rows(&self, slot: Slot, mut after: Option<StateId>) -> Result<Vec<Row>, StoreError> {
        // An empty page marks the end, so a page of only corrupt rows is followed by the next.
        let mut surviving = Vec::new();
        while surviving.is_empty() {
            let read_page = |store: &dyn Store| store.slot_rows(slot, after, MAX_CHUNK_BYTES);
            let page = self.0.read_blocks(read_page)?;
            if page.is_empty() {
                break;
            }
            for (id, row) in page {
                after = Some(id);
                if Self::survives(id, &row)? {
                    surviving.push((id, row));
                }
            }
        }
        Ok(surviving)
    }

    fn free_capacity_for(&self, _: StateId) {}
}

/// Wakes the maintenance thread before its next tick.
#[derive(Debug, Default)]
pub(crate) struct MaintenanceSignal {
    request: Mutex<Wakeup>,
    changed: Notify,
}

/// Why the maintenance thread woke up, in order of precedence.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wakeup {
    #[default]
    Tick,
    Evict,
    Stop,
}

impl MaintenanceSignal {
    /// Requests an immediate sweep and checkpoint, so that states can be evicted.
    pub(crate) fn request_eviction(&self) {
        self.raise(Wakeup::Evict);
    }

    pub(crate) fn request_stop(&self) {
        self.raise(Wakeup::Stop);
    }

    fn raise(&self, wakeup: Wakeup) {
        let mut request = self.request.lock();
        *request = wakeup.max(*request);
        self.changed.notify_one();
    }

    /// Waits until there is a request, or for at most `tick`.
    pub(crate) async fn wait(&self, tick: Duration) -> Wakeup {
        tokio::time::timeout(tick, self.changed.notified())
            .await
            .ok();
        std::mem::take(&mut *self.request.lock())
    }
}
