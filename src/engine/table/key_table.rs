//! [`Table`]: the interface through which the rest of the node uses the key states.

use std::sync::{Arc, OnceLock};

use ratelimit_core::policy::OverrideEntry;
use ratelimit_core::types::{
    AtomicSlotSet, Epoch, NodeId, Position, ReservationId, Slot, SlotPosition, SlotSet, SlotTime,
    StateId,
};

use super::apply::{GroupOutcome, ReplicaApplier, replay_group};
use super::checkpoint::{
    CheckpointCursor, {self},
};
use super::codec::{Row, quarantine_row};
use super::commit::{CommitSequencer, TakenCommit};
use super::commit_record::{SlotGroup, SlotGroups};
use super::decide::LockedKey;
use super::evictor::{Evictor, TableCapacity};
use super::fuzzy_snapshot::FuzzySnapshot;
use super::load::{
    PreparedSlot, ReloadOutcome, TableLoadError, {self},
};
use super::manifest::InstalledSlot;
use super::memory::TableMemory;
use super::overrides;
use super::query::{CheckOutcome, KeyDetails, KeyQuery, KeyUpdate, KeyUsage, UpdateError};
use super::row_store::RowStore;
use super::slot_clocks::SlotClocks;
use super::slot_states::NotInstalled;
use super::stripe::MAX_ROWS_PER_LOCK;
use super::stripes::{STRIPE_COUNT, Stripes};
use crate::algorithm::layout::LayoutRegistry;
use crate::algorithm::reservation::ReservationRequest;
use crate::algorithm::{LeaseTerms, Quarantine, WallClock};

/// The table's size and activity since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TableCounters {
    /// Key states in memory.
    pub keys: u64,
    pub(crate) bytes: u64,
    pub grants: u64,
    pub denials: u64,
    /// Live states evicted to the store.
    pub(crate) evictions: u64,
}

/// All key states of a node. The [parent module](super) documents its invariants.
///
/// Parameters named `now` are readings of the node's clock. Other times are slot times.
#[derive(Debug)]
pub struct Table {
    node: NodeId,
    stripes: Stripes,
    commits: CommitSequencer,
    evictor: Evictor,
    memory: Arc<TableMemory>,
    clocks: Arc<SlotClocks>,
    wall_clock: OnceLock<Arc<dyn WallClock>>,
    pub(crate) layouts: Arc<LayoutRegistry>,
    /// The slots whose commits are sent to other nodes. Every change in them is journaled,
    /// regardless of its policy's durability. The set is read under the stripe's lock, so a change
    /// made before a slot was added is in any snapshot taken afterwards.
    pub(crate) replicated_slots: Arc<AtomicSlotSet>,
}

impl Table {
    /// Creates a table without any slots. It publishes the state of its slots to `clocks`.
    pub(crate) fn new(
        capacity: TableCapacity,
        first_commit_seq: u64,
        node: NodeId,
        clocks: Arc<SlotClocks>,
    ) -> Self {
        let layouts = Arc::<LayoutRegistry>::default();
        let replicated_slots = Arc::<AtomicSlotSet>::default();
        let memory = Arc::new(TableMemory::new(STRIPE_COUNT));
        Self {
            node,
            stripes: Stripes::new(layouts.clone(), memory.clone(), &clocks),
            commits: CommitSequencer::new(node, first_commit_seq, replicated_slots.clone()),
            evictor: Evictor::new(capacity, memory.clone()),
            memory,
            clocks,
            wall_clock: OnceLock::new(),
            layouts,
            replicated_slots,
        }
    }

    /// Provides the clock of calendar quotas, which are unavailable until then. Call it once.
    pub(crate) fn set_wall_clock(&self, clock: Arc<dyn WallClock>) {
        let is_first = self.wall_clock.set(clock).is_ok();
        assert!(is_first, "the table already has a wall clock");
    }

    pub const fn capacity(&self) -> TableCapacity {
        self.evictor.capacity()
    }

    pub fn counters(&self) -> TableCounters {
        let mut counters = TableCounters {
            keys: self.memory.keys(),
            bytes: self.memory.bytes(),
            evictions: self.evictor.evictions(),
            ..TableCounters::default()
        };
        for stripe in self.stripes.lock_each() {
            let (grants, denials) = stripe.decision_counts();
            counters.grants += grants;
            counters.denials += denials;
        }
        counters
    }

    // Decisions

    /// Decides a check, and counts its cost if it is granted.
    pub fn check(&self, now: SlotTime, query: &KeyQuery<'_>) -> CheckOutcome {
        let key = self.lock_key(now, query);
        key.map_or(CheckOutcome::NotServed, |mut key| {
            key.check().unwrap_or_else(|outcome| outcome)
        })
    }

    /// Decides a check if that needs only the cache line loaded by [`Self::prefetch_home`].
    /// Otherwise prefetches what [`Self::check`] will need, and returns `None`.
    ///
    /// A batch overlaps its cache misses by making three passes: `prefetch_home` for every key,
    /// this method for every key, and `check` for those that remain.
    #[inline]
    pub(crate) fn check_fast_path(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
    ) -> Option<CheckOutcome> {
        self.lock_key(now, query)?.check_fast_path(&self.stripes)
    }

    /// Prefetches the cell where the record of `id` most likely is.
    #[inline]
    pub(crate) fn prefetch_home(&self, id: StateId) {
        self.stripes.prefetch_home(id);
    }

    /// Prefetches the two cells where the record of `id` most likely is.
    #[inline]
    pub(crate) fn prefetch(&self, id: StateId) {
        self.stripes.prefetch_record(id);
    }

    /// Returns what [`Self::check`] would decide, without counting or inserting anything.
    pub(crate) fn peek(&self, now: SlotTime, query: &KeyQuery<'_>) -> CheckOutcome {
        let key = self.lock_key(now, query);
        key.map_or(CheckOutcome::NotServed, |mut key| {
            key.peek().unwrap_or_else(|outcome| outcome)
        })
    }

    /// Decides a check, and leases up to `wanted` further permits if it is granted.
    pub(crate) fn lease(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
        wanted: u64,
    ) -> (CheckOutcome, LeaseTerms) {
        let result = self.lock_key(now, query).ok_or(CheckOutcome::NotServed);
        let result = result.and_then(|mut key| key.lease(wanted));
        result.unwrap_or_else(|outcome| (outcome, LeaseTerms::default()))
    }

    /// Decides a check, and opens a reservation if it is granted. A request that repeats an open
    /// reservation is granted without being counted. Returns the reservation's id in both cases.
    pub(crate) fn reserve(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
        request: ReservationRequest,
    ) -> (CheckOutcome, Option<ReservationId>) {
        let key = self.lock_key(now, query);
        key.map_or((CheckOutcome::NotServed, None), |mut key| {
            key.reserve(request)
                .unwrap_or_else(|outcome| (outcome, None))
        })
    }

    /// Applies a change other than a check. Returns the number of permits refunded, and the
    /// commit to wait for unless nothing changed or the change is not journaled.
    pub(crate) fn update(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
        update: KeyUpdate,
    ) -> Result<(u64, Option<u64>), UpdateError> {
        let mut key = self.lock_key(now, query).ok_or(UpdateError::NotServed)?;
        key.update(update)
    }

    /// Replaces the usage of the limits that have a value in `used`, and ends their quarantine.
    /// Returns the commit to wait for, if the change is journaled.
    pub(crate) fn set_usage(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
        used: &[Option<u64>],
    ) -> Result<Option<u64>, UpdateError> {
        let mut key = self.lock_key(now, query).ok_or(UpdateError::NotServed)?;
        key.set_usage(used)
    }

    /// Replaces or removes a key's override. Returns the commit to wait for, if the change is
    /// journaled.
    pub(crate) fn set_override(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
        entry: Option<&OverrideEntry>,
    ) -> Result<Option<u64>, UpdateError> {
        let mut key = self.lock_key(now, query).ok_or(UpdateError::NotServed)?;
        key.set_override(entry)
    }

    /// The key's limits, as far as they are known without reading the store.
    pub(crate) fn known_limits(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
    ) -> ratelimit_core::policy::Limits {
        let key = self.lock_key(now, query);
        key.map_or_else(|| query.limits.clone(), |key| key.limits())
    }

    pub(crate) fn key_override(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
    ) -> Result<Option<OverrideEntry>, UpdateError> {
        let key = self.lock_key(now, query).ok_or(UpdateError::NotServed)?;
        key.key_override()
    }

    /// Lists the overrides from `first` to the end of its slot, in id order. Returns `None` if the
    /// slot is not served. Blocks on the store if the slot has evicted states.
    pub(crate) fn list_overrides<S: RowStore>(
        &self,
        now: SlotTime,
        first: StateId,
        store: &S,
    ) -> Result<Option<Vec<(StateId, OverrideEntry)>>, S::Error> {
        overrides::list(&self.stripes, store, first, now)
    }

    /// Returns the usage of each of the key's limits.
    pub(crate) fn usage(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
    ) -> Result<KeyUsage, UpdateError> {
        let mut key = self.lock_key(now, query).ok_or(UpdateError::NotServed)?;
        key.usage()
    }

    pub(crate) fn inspect(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
    ) -> Result<KeyDetails, UpdateError> {
        let mut key = self.lock_key(now, query).ok_or(UpdateError::NotServed)?;
        key.inspect()
    }

    /// Loads an evicted state after [`CheckOutcome::NotLoaded`]. `row` is `None` if the store has
    /// none.
    ///
    /// The row is ignored if the state is in memory by now, or if the stripe has evicted anything
    /// since `evictions` was returned, because the row could then be stale.
    pub(crate) fn reload_state(
        &self,
        id: StateId,
        row: Option<&[u8]>,
        evictions: u64,
        now: SlotTime,
    ) -> Result<ReloadOutcome, TableLoadError> {
        load::reload_evicted(&self.stripes, &self.evictor, id, row, evictions, now)
    }

    #[inline]
    fn lock_key<'a>(&'a self, now: SlotTime, query: &'a KeyQuery<'a>) -> Option<LockedKey<'a>> {
        LockedKey::acquire(
            &self.stripes,
            &self.evictor,
            &self.commits,
            &self.wall_clock,
            query,
            now,
        )
    }

    // Commits and checkpoints

    /// Returns the commit that confirms what was read from `slot` since it was at `epoch`, or
    /// `None` if the slot has no other replica. Fails if that epoch is no longer served.
    pub(crate) fn confirm(&self, slot: Slot, epoch: Epoch) -> Result<Option<u64>, UpdateError> {
        let mut stripe = self.stripes.lock(slot);
        if !stripe.slots().is_served(slot) || stripe.slots().position(slot).epoch != epoch {
            return Err(UpdateError::NotServed);
        }
        Ok(self.commits.confirm(&mut stripe, slot))
    }

    /// Closes the open commit, opens the next one, and appends the closed commit's record to `out`.
    /// Calls must not overlap.
    pub fn take_commit(&self, now: SlotTime, out: &mut Vec<u8>) -> TakenCommit {
        self.commits.take(&self.stripes, now, out)
    }

    /// Does part of the work of a [`Self::take_commit`] that is running on another thread, if any.
    pub(crate) fn assist_commit(&self) {
        self.commits.assist(&self.stripes);
    }

    /// Allocates a sequence number for a WAL record of replicated groups.
    ///
    /// A local change may already be waiting for this number, so the caller must also call
    /// [`Self::take_commit`] before it reports either record as appended.
    pub(crate) fn allocate_commit_seq(&self) -> u64 {
        self.commits.allocate_seq()
    }

    /// Appends the next batch of rows that changed since they were last collected. Returns `false`
    /// at the end of the table. The states cannot be evicted until [`Self::mark_saved`] is called.
    pub(crate) fn collect_unsaved(
        &self,
        cursor: &mut CheckpointCursor,
        rows: &mut Vec<Row>,
    ) -> bool {
        cursor.collect_next(&self.stripes, rows)
    }

    /// Like [`Self::collect_unsaved`], for the states that could be evicted in favour of `id`.
    pub(crate) fn collect_unsaved_near(&self, id: StateId, rows: &mut Vec<Row>) {
        checkpoint::collect_near(&self.stripes, id, rows);
    }

    /// Records that collected rows are now in the store.
    pub(crate) fn mark_saved(&self, rows: &[Row]) {
        for &(id, _) in rows {
            self.stripes.lock(id.slot()).finish_saving(id);
        }
    }

    /// The number of states that changed since they were last collected.
    pub fn unsaved_count(&self) -> u64 {
        let stripes = self.stripes.lock_each();
        stripes.map(|stripe| stripe.unsaved_count()).sum()
    }

    /// The clock of every local slot, and the log position that it would recover after a crash,
    /// given that the commits up to `appended_seq` are in the WAL.
    pub(crate) fn durable_positions(&self, appended_seq: u64) -> Vec<SlotPosition> {
        let positions = Slot::all().filter_map(|slot| {
            let stripe = self.stripes.lock(slot);
            Some(SlotPosition {
                slot,
                position: stripe.slots().durable_position(slot, appended_seq)?,
                clock: stripe.slot_time(slot),
            })
        });
        positions.collect()
    }

    // Recovery, in the order of use

    /// Adds a slot from its stored manifest. It must be installed again before it can be served.
    pub(crate) fn load_manifest(&self, slot: Slot, installed: &InstalledSlot) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().load_manifest(slot, installed);
    }

    /// Adds a slot that has never been installed or dropped, so that all its stored data is local.
    pub(crate) fn load_without_manifest(&self, slot: Slot) {
        self.load_manifest(slot, &InstalledSlot::INITIAL);
    }

    /// Advances a local slot to the position and clock stored by the last checkpoint.
    pub(crate) fn restore_position(&self, slot: Slot, position: Position, clock: SlotTime) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().record_recovered(slot, position, clock);
    }

    /// Loads a stored row, unless it has expired or its slot is not local. If the table is full,
    /// the state stays in the store until its key is used.
    pub(crate) fn load_row(
        &self,
        id: StateId,
        row: &[u8],
        now: SlotTime,
    ) -> Result<(), TableLoadError> {
        load::load_at_startup(
            &mut self.stripes.lock(id.slot()),
            &self.evictor,
            id,
            row,
            now,
        )
    }

    /// Replays the groups of a WAL record whose slots pass `filter`. Each slot's groups must be
    /// replayed in order; different slots may be replayed concurrently.
    ///
    /// `fetch_row` reads the row of a state that did not fit in the table. If it cannot, it must
    /// arrange for the key to be quarantined.
    ///
    /// # Errors
    /// Returns an error if anything could not be applied. Everything else has been, except for what
    /// follows the corruption within a malformed group or record.
    pub(crate) fn replay(
        &self,
        groups: SlotGroups<'_>,
        filter: impl Fn(Slot) -> bool,
        mut fetch_row: impl FnMut(StateId) -> Option<Vec<u8>>,
    ) -> Result<(), TableLoadError> {
        let mut result = Ok(());
        for group in groups {
            let group = group?;
            if filter(group.slot) {
                let mut stripe = self.stripes.lock(group.slot);
                let replayed = replay_group(&mut stripe, &group, &mut fetch_row);
                result = result.and(replayed);
            }
        }
        result
    }

    /// Sets the sequence number of the first commit. Call this before any change is made.
    pub(crate) fn set_next_commit_seq(&mut self, seq: u64) {
        self.commits.set_open_seq(seq);
    }

    /// The highest epoch counter found in any manifest, installation or WAL record.
    pub(crate) fn max_epoch_counter(&self) -> u64 {
        let stripes = self.stripes.lock_each();
        let counters = stripes.map(|stripe| stripe.slots().max_epoch_counter());
        counters.max().unwrap_or(0)
    }

    // Slot state

    /// Whether the slot is served. Takes no lock; every decision checks again under the stripe's.
    pub fn is_served(&self, slot: Slot) -> bool {
        self.clocks.is_served(slot)
    }

    /// Whether the slot applies the commits of an owner on another node.
    pub fn is_followed(&self, slot: Slot) -> bool {
        self.stripes.lock(slot).slots().is_followed(slot)
    }

    /// Whether this node has the slot's data.
    pub fn has_slot(&self, slot: Slot) -> bool {
        self.stripes.lock(slot).slots().contains(slot)
    }

    /// The slots whose data this node has.
    pub fn local_slots(&self) -> SlotSet {
        Slot::all().filter(|&slot| self.has_slot(slot)).collect()
    }

    /// The slot's current time, which is at least as late as any decision made in it.
    pub fn slot_now(&self, slot: Slot, now: SlotTime) -> SlotTime {
        let mut stripe = self.stripes.lock(slot);
        stripe.advance(now);
        stripe.slot_time(slot)
    }

    /// The slot's log position, including commits not yet in the WAL. The default if it is not
    /// local.
    pub fn position(&self, slot: Slot) -> Position {
        self.stripes.lock(slot).slots().position(slot)
    }

    /// Starts serving a slot that was installed at `epoch` and has not been frozen since.
    pub(crate) fn serve(&self, slot: Slot, epoch: Epoch) -> Result<(), NotInstalled> {
        self.stripes.lock(slot).slots_mut().serve(slot, epoch)
    }

    /// Starts serving a local slot at `epoch` without an installation, keeping its clock. Safe only
    /// on a node whose slots cannot be owned by any other.
    pub(crate) fn serve_standalone(&self, slot: Slot, epoch: Epoch) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().serve_standalone(slot, epoch);
    }

    /// Stops serving or following `slots`, and stops their clocks. Nothing is granted in them once
    /// this returns.
    pub(crate) fn freeze(&self, slots: &SlotSet, now: SlotTime) {
        for slot in slots.iter() {
            let mut stripe = self.stripes.lock(slot);
            let now = stripe.advance(now);
            stripe.slots_mut().freeze(slot, now);
        }
    }

    // Installing and dropping slots. The store must be updated first, and no checkpoint may run
    // concurrently.

    /// Builds the manifest of a slot at `position`. Its clock runs only if the epoch is this
    /// node's. See [`InstalledSlot::owned`] for `clock` and `now`.
    pub(crate) fn manifest(
        &self,
        position: Position,
        replay_after: Position,
        clock: SlotTime,
        now: SlotTime,
    ) -> InstalledSlot {
        if position.epoch.node == self.node {
            InstalledSlot::owned(position, replay_after, clock, now)
        } else {
            InstalledSlot::replica(position, replay_after, clock)
        }
    }

    /// Builds the manifest for [`Self::install_local_state`]. Within the slot's current epoch, it
    /// claims no more than is durable once the commits up to `appended_seq` are in the WAL.
    pub(crate) fn manifest_for_local_state(
        &self,
        slot: Slot,
        position: Position,
        appended_seq: u64,
        clock: SlotTime,
        now: SlotTime,
    ) -> InstalledSlot {
        let stripe = self.stripes.lock(slot);
        let position = match stripe.slots().durable_position(slot, appended_seq) {
            Some(durable) if durable.epoch == position.epoch => position.min(durable),
            _ => position,
        };
        let replay_after = stripe.slots().replay_after(slot).unwrap_or(position);
        self.manifest(position, replay_after, clock, now)
    }

    /// Decodes the rows of `slot` for [`Self::install`].
    pub(crate) fn prepare_install(
        &self,
        slot: Slot,
        rows: &[Row],
    ) -> Result<PreparedSlot, TableLoadError> {
        PreparedSlot::decode(slot, rows, &self.layouts)
    }

    /// Replaces all data of a slot.
    pub(crate) fn install(&self, prepared: PreparedSlot, installed: &InstalledSlot) {
        self.drop_slot(prepared.slot());
        prepared.install(&self.stripes, &self.evictor, installed);
    }

    /// Installs a slot with the data that the table already has.
    pub(crate) fn install_local_state(&self, slot: Slot, installed: &InstalledSlot) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().install_local_state(slot, installed);
    }

    /// Removes all data of a slot.
    pub(crate) fn drop_slot(&self, slot: Slot) {
        let ids = self.stripes.lock(slot).detach_slot(slot);
        for batch in ids.chunks(MAX_ROWS_PER_LOCK) {
            let mut stripe = self.stripes.lock(slot);
            for &id in batch {
                stripe.remove(id);
            }
        }
        self.stripes.lock(slot).shrink_if_sparse();
    }

    // Replication

    /// Makes a slot that is at another node's `epoch`, and not served, accept that node's commits.
    pub fn follow(&self, slot: Slot, epoch: Epoch) -> Result<(), NotInstalled> {
        let mut stripe = self.stripes.lock(slot);
        if epoch.node == self.node {
            return Err(stripe.slots().not_installed(slot, epoch));
        }
        stripe.slots_mut().follow(slot, epoch)
    }

    /// Stops accepting commits for a slot whose data is about to be replaced.
    pub fn unfollow(&self, slot: Slot) {
        self.stripes.lock(slot).slots_mut().unfollow(slot);
    }

    /// Applies replicated groups in order, and reports each one's outcome. A slot's groups must
    /// come from one caller at a time. See [`super::apply`] for the ordering with the WAL.
    ///
    /// A group that fails changes nothing, and its slot needs a new snapshot to continue.
    pub(crate) fn apply_groups<'g, 'b: 'g, S: RowStore>(
        &self,
        groups: &'g [SlotGroup<'b>],
        store: &S,
        report: impl FnMut(&'g SlotGroup<'b>, Result<GroupOutcome, TableLoadError>),
    ) {
        ReplicaApplier::new(&self.stripes, &self.evictor, store).apply_groups(groups, report);
    }

    /// Whether [`Self::apply_groups`] may block on the store, to read evicted states or to save
    /// some.
    pub fn may_need_store(&self) -> bool {
        self.evictor.may_need_store()
    }

    /// Records that the groups of a followed slot up to `position` are in the local WAL.
    pub(crate) fn mark_journaled(&self, slot: Slot, position: Position) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().mark_journaled(slot, position);
    }

    /// Advances a slot's clock to the time reported by its owner, if it is following `epoch`.
    pub fn advance_replica_clock(&self, slot: Slot, epoch: Epoch, clock: SlotTime) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().advance_replica_clock(slot, epoch, clock);
    }

    /// Prepares to move a replica to a new `epoch` without a snapshot (rule R2).
    ///
    /// Succeeds if the slot is not served, is exactly at `expected`, and all of that is durable
    /// given `appended_seq`. The slot then stops following, and the manifest for
    /// [`Self::install_local_state`] is returned.
    pub(crate) fn try_adopt_epoch(
        &self,
        expected: SlotPosition,
        epoch: Epoch,
        now: SlotTime,
        appended_seq: u64,
    ) -> Option<InstalledSlot> {
        let SlotPosition {
            slot,
            position,
            clock,
        } = expected;
        let mut stripe = self.stripes.lock(slot);
        let slots = stripe.slots_mut();
        let can_adopt = slots.position(slot) == position
            && slots.durable_position(slot, appended_seq) == Some(position)
            && !slots.is_served(slot)
            && position.epoch <= epoch;
        let replay_after = slots.replay_after(slot).filter(|_| can_adopt)?;
        slots.unfollow(slot);
        Some(self.manifest(Position { epoch, index: 0 }, replay_after, clock, now))
    }

    /// Appends the next chunk of a snapshot. Returns `false`, appending nothing, at its end.
    pub fn export_fuzzy<S: RowStore>(
        &self,
        snapshot: &mut FuzzySnapshot,
        store: &S,
        rows: &mut Vec<Row>,
    ) -> Result<bool, S::Error> {
        snapshot.next_chunk(&self.stripes, store, rows)
    }

    // Quarantine

    /// Quarantines a key whose counts were lost. The caller stores the result.
    pub fn quarantine(&self, id: StateId, now: SlotTime) -> Quarantine {
        let mut stripe = self.stripes.lock(id.slot());
        let since = stripe.slots().time(id.slot(), now);
        // Whatever is in memory is incomplete, and must not overwrite the quarantine row.
        stripe.remove(id);
        stripe.quarantine_mut().insert(id, Quarantine::new(since))
    }

    /// Quarantines all keys of a slot whose lost counts had windows of at most `window_ms`. Never
    /// shortens an existing quarantine. Returns the row for the caller to store.
    pub(crate) fn quarantine_slot(&self, slot: Slot, window_ms: u64, now: SlotTime) -> Row {
        let id = StateId::first_in_slot(slot);
        let mut stripe = self.stripes.lock(slot);
        let quarantine = Quarantine::with_window(stripe.slots().time(slot, now), window_ms);
        let merged = stripe.quarantine_mut().insert(id, quarantine);
        (id, quarantine_row(id, merged))
    }

    /// Records that a quarantined slot may have lost its overrides too. Returns the row for the
    /// caller to store, unless that was already recorded.
    pub(crate) fn mark_overrides_lost(&self, slot: Slot) -> Option<Row> {
        let mut stripe = self.stripes.lock(slot);
        let quarantines = stripe.quarantine_mut();
        quarantines.update_slot(slot, |quarantine| quarantine.with_overrides_lost(true))
    }

    /// Whether the slot may have lost its overrides, and no operator has acknowledged that.
    pub(crate) fn has_lost_overrides(&self, slot: Slot) -> bool {
        let quarantine = self
            .stripes
            .lock(slot)
            .quarantine()
            .get(StateId::first_in_slot(slot));
        quarantine.is_some_and(|quarantine| quarantine.overrides_lost)
    }

    /// The number of served slots that may have lost their overrides.
    pub fn lost_slots(&self) -> u64 {
        let per_stripe = self.stripes.lock_each().map(|stripe| {
            let lost = stripe.quarantine().iter().filter(|(id, quarantine)| {
                quarantine.overrides_lost && stripe.slots().is_served(id.slot())
            });
            lost.count() as u64
        });
        per_stripe.sum()
    }

    /// The time left, or 0, of the quarantine of a whole slot, for a window of `window_ms`.
    pub fn slot_quarantine_left_ms(&self, slot: Slot, window_ms: u64, now: SlotTime) -> u64 {
        let stripe = self.stripes.lock(slot);
        let slot_now = stripe.slots().time(slot, now);
        stripe.quarantine().slot_left_ms(slot, window_ms, slot_now)
    }

    /// The number of slots that are still quarantined for a window of `window_ms`, and the longest
    /// time left in milliseconds.
    pub(crate) fn quarantined_slots(&self, now: SlotTime, window_ms: u64) -> (u64, u64) {
        Slot::all()
            .map(|slot| self.slot_quarantine_left_ms(slot, window_ms, now))
            .filter(|&left_ms| left_ms > 0)
            .fold((0, 0), |(count, max_ms), left_ms| {
                (count + 1, max_ms.max(left_ms))
            })
    }

    /// The number of served slots that are still quarantined for a window of `window_ms`.
    pub(crate) fn quarantined_served_slots(&self, now: SlotTime, window_ms: u64) -> u64 {
        let served = Slot::all().filter(|&slot| self.is_served(slot));
        let left_ms = served.map(|slot| self.slot_quarantine_left_ms(slot, window_ms, now));
        left_ms.filter(|&left_ms| left_ms > 0).count() as u64
    }

    /// The number of keys and slots that are still quarantined for a window of `window_ms`.
    pub(crate) fn quarantined_count(&self, now: SlotTime, window_ms: u64) -> u64 {
        let per_stripe = self.stripes.lock_each().map(|stripe| {
            let active = stripe.quarantine().iter().filter(|&(id, quarantine)| {
                quarantine.left_ms(window_ms, stripe.slots().time(id.slot(), now)) > 0
            });
            active.count() as u64
        });
        per_stripe.sum()
    }

    /// Replaces the quarantine of a served slot with `change(quarantine, slot time)`, as part of
    /// the next commit. Returns its new row if it has changed.
    pub(crate) fn update_slot_quarantine(
        &self,
        slot: Slot,
        now: SlotTime,
        change: impl FnOnce(Quarantine, SlotTime) -> Quarantine,
    ) -> Option<Row> {
        let id = StateId::first_in_slot(slot);
        let mut stripe = self.stripes.lock(slot);
        let previous = stripe.quarantine().get(id)?;
        let changed = change(previous, stripe.slots().time(slot, now));
        if changed == previous || !stripe.slots().is_served(slot) {
            return None;
        }
        stripe.commit_quarantine(slot, changed);
        self.commits.register_change(stripe.index());
        Some((id, quarantine_row(id, changed)))
    }

    /// Adds the quarantine of a served, replicated slot to the next commit, if it has one.
    pub(crate) fn replicate_slot_quarantine(&self, slot: Slot) {
        let mut stripe = self.stripes.lock(slot);
        if let Some(quarantine) = stripe.quarantine().get(StateId::first_in_slot(slot))
            && stripe.slots().is_served(slot)
            && self.commits.is_replicated(slot)
        {
            stripe.commit_quarantine(slot, quarantine);
            self.commits.register_change(stripe.index());
        }
    }

    /// Removes the quarantines that have ended for every possible window, unless they record lost
    /// overrides.
    pub(crate) fn purge_expired_quarantines(&self, now: SlotTime) {
        for mut stripe in self.stripes.lock_each() {
            stripe.purge_expired_quarantines(now);
        }
    }

    // Background maintenance

    /// Continues `census` over about `max_visits` keys. Once it is complete, returns the number of
    /// keys by policy tag and starts over. Blocks on the store if keys are evicted.
    pub(crate) fn advance_census<S: RowStore>(
        &self,
        census: &mut super::Census,
        now: SlotTime,
        store: &S,
        max_visits: usize,
    ) -> Option<std::collections::BTreeMap<u32, u64>> {
        census.advance(&self.stripes, store, now, max_visits)
    }

    /// Drops expired states, and returns how many. A few may be left for the next sweep.
    pub(crate) fn sweep(&self, now: SlotTime) -> u64 {
        self.evictor.sweep(&self.stripes, now)
    }

    /// Evicts saved states until a sixteenth of the capacity is free, or none are left.
    pub(crate) fn evict_to_target(&self, now: SlotTime) {
        self.evictor.evict_to_target(&self.stripes, now);
    }

    /// Whether a state could be evicted right now in favour of `id`.
    pub(crate) fn can_evict_near(&self, id: StateId) -> bool {
        let mut stripe = self.stripes.lock(id.slot());
        self.evictor.find_victim(&mut stripe, id).is_some()
    }

    pub(crate) fn is_over_memory_limit(&self) -> bool {
        self.memory.bytes() > self.capacity().max_bytes
    }

    /// Frees unused layout ids if they are running out. That locks each stripe for a full scan, so
    /// call this less often than [`Self::sweep`].
    pub(crate) fn release_unused_layouts(&self, now: SlotTime) {
        let stripes = self.stripes.lock_each();
        self.layouts.release(
            now,
            stripes.map(|stripe| stripe.records().iter().map(|r| r.layout).collect()),
        );
    }
}

#[cfg(test)]
impl Table {
    /// Evicts every state that can be evicted. Returns the number of live ones.
    pub(crate) fn evict_all(&self, now: SlotTime) -> u64 {
        let before = self.evictor.evictions();
        for mut stripe in self.stripes.lock_each() {
            self.evictor.evict_from(&mut stripe, usize::MAX, false, now);
        }
        self.evictor.evictions() - before
    }

    pub(super) const fn stripes(&self) -> &Stripes {
        &self.stripes
    }

    pub(super) fn clocks(&self) -> &SlotClocks {
        &self.clocks
    }

    pub(super) fn open_commit_seq(&self) -> u64 {
        self.commits.open_seq()
    }
}
