//! A table with an in-memory store and WAL, driven the way a node drives it.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use proptest::prelude::*;
use ratelimit_algorithm::margin::SyncStatus;
use ratelimit_algorithm::{WallClock, WallTime};
use ratelimit_core::policy::{KeyOverride, Limits, OverrideLayer, Policy};
use ratelimit_core::types::{
    ClusterVersion, Epoch, GrantedPermits, NodeId, Position, Slot, SlotSet, SlotTime, StateId,
};

use crate::table::codec::manifest::{InstalledSlot, SlotManifest};
use crate::table::codec::{Row, commit_record};
use crate::table::persistence::staging::StagedSnapshot;
use crate::table::persistence::{apply, checkpoint, load};
use crate::table::{
    CheckOutcome, CheckpointCursor, FuzzySnapshot, KeyQuery, KeyUnavailable, KeyUpdate,
    LayerChange, LockedKey, NoVerdict, NodeVersions, PreparedSlot, ReloadOutcome,
    ReservationRequest, RowStore, StampedVerdict, SyncedCommits, Table, TableCapacity, Tenure,
    UpdateError, WaiterQuery, key,
};

pub(super) const OWNER: NodeId = NodeId(1);

/// The slots of the even and the odd test keys.
pub(super) const SLOTS: [Slot; 2] = [Slot::new(0).unwrap(), Slot::new(1).unwrap()];

/// All test keys are in one stripe, so that they compete for capacity.
pub(super) fn state_id(key: u8) -> StateId {
    StateId(u128::from(key % 2) << 116 | u128::from(key) << 60)
}

pub(super) fn slot_set(slots: &[Slot]) -> SlotSet {
    slots.iter().copied().collect()
}

pub(super) const fn epoch(counter: u64) -> Epoch {
    Epoch {
        counter,
        node: OWNER,
    }
}

pub(super) const fn start_of(epoch: Epoch) -> Position {
    Position { epoch, index: 0 }
}

pub(super) const fn ms(ms: u64) -> SlotTime {
    SlotTime::from_ms(ms)
}

/// Parses comma-separated limits.
pub(super) fn limits(text: &str) -> Limits {
    text.parse().unwrap()
}

pub(super) const fn capacity(max_keys: u64) -> TableCapacity {
    TableCapacity {
        max_keys,
        max_bytes: u64::MAX,
        has_store: true,
    }
}

pub(super) fn is_granted(outcome: CheckOutcome) -> bool {
    outcome.is_ok_and(|StampedVerdict { verdict, .. }| verdict.granted)
}

/// A journaled query for one permit.
pub(super) fn query(limits: &Limits, id: StateId) -> KeyQuery<'_> {
    static BUDGET: crate::table::KeyBudget = crate::table::KeyBudget::new();
    static NO_RESERVE: crate::table::HeldTolerance = crate::table::HeldTolerance::new();
    static POLICY: LazyLock<Policy> = LazyLock::new(|| Policy::new(Limits::UNLIMITED));
    KeyQuery {
        id,
        name: ratelimit_algorithm::KeyNameRef::default(),
        policy: &POLICY,
        budget: &BUDGET,
        held_tolerance: &NO_RESERVE,
        limits,
        cost: 1,
        journaled: true,
        is_inline: false,
        trial_started_ms: None,
        absent_at: None,
    }
}

/// A random operation on a node.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    Wait(u64),
    Check { key: u8, cost: u64 },
    Refund { key: u8, cost: u64 },
    Reserve { key: u8, cost: u64 },
    Settle { key: u8, actual: u64 },
    Charge { key: u8, cost: u64 },
    Reset { key: u8 },
    Commit,
    Checkpoint,
    Sweep,
    Restart,
}

pub(super) const KEY_COUNT: u8 = 12;

pub(super) fn any_step() -> impl Strategy<Value = Step> {
    let key = || 0..KEY_COUNT;
    prop_oneof![
        2 => (0..300u64).prop_map(Step::Wait),
        10 => (key(), 0..12u64).prop_map(|(key, cost)| Step::Check { key, cost }),
        2 => (key(), 1..9u64).prop_map(|(key, cost)| Step::Refund { key, cost }),
        1 => (key(), 1..9u64).prop_map(|(key, cost)| Step::Reserve { key, cost }),
        1 => (key(), 0..12u64).prop_map(|(key, actual)| Step::Settle { key, actual }),
        // Two keys get enough reservations for their commits to be patches.
        5 => (0..2u8, 0..3u64).prop_map(|(key, cost)| Step::Reserve { key, cost }),
        2 => (0..2u8, 0..4u64).prop_map(|(key, actual)| Step::Settle { key, actual }),
        // Some charges fit, and some exceed every limit.
        2 => (key(), 0..100u64).prop_map(|(key, cost)| Step::Charge { key, cost }),
        1 => key().prop_map(|key| Step::Reset { key }),
        2 => Just(Step::Commit),
        1 => Just(Step::Checkpoint),
        1 => Just(Step::Sweep),
        1 => Just(Step::Restart),
    ]
}

pub(super) fn one_or_two_limits() -> impl Strategy<Value = Limits> {
    prop::sample::select(vec![limits("70/600ms"), limits("70/600ms,20/150ms")])
}

/// What survives a crash.
#[derive(Default)]
pub(super) struct Disk {
    pub(super) rows: BTreeMap<StateId, Vec<u8>>,
    pub(super) wal: BTreeMap<u64, Vec<u8>>,
    pub(super) manifests: BTreeMap<Slot, SlotManifest>,
}

impl RowStore for Disk {
    type Error = ();

    fn row(&self, id: StateId) -> Result<Option<Vec<u8>>, ()> {
        Ok(self.rows.get(&id).cloned())
    }

    /// Returns pages of two rows.
    fn rows(&self, slot: Slot, after: Option<StateId>) -> Result<Vec<Row>, ()> {
        let rows = self.rows.iter().map(|(id, row)| (*id, row.clone()));
        let page = rows.filter(|&(id, _)| id.slot() == slot && Some(id) > after);
        Ok(page.take(2).collect())
    }

    fn free_capacity_for(&self, _: StateId) {}
}

/// An exact wall clock, in Unix milliseconds. `None` is a clock that cannot be trusted.
#[derive(Debug)]
struct TestWallClock(Mutex<Option<u64>>);

impl WallClock for TestWallClock {
    fn read(&self) -> Option<WallTime> {
        self.0.lock().map(|unix_ms| WallTime {
            unix_ms,
            max_error_ms: 0,
            is_confirmed: false,
        })
    }
}

/// A checkpoint between two of its steps.
struct RunningCheckpoint {
    /// The first commit that it does not cover.
    open_seq: u64,
    cursor: CheckpointCursor,
}

pub(super) struct TestNode {
    pub(super) id: NodeId,
    pub(super) table: Table,
    pub(super) disk: Disk,
    /// The limits of every key.
    pub(super) limits: Limits,
    /// The other settings of every key. Its own limits are not used.
    pub(super) policy: Policy,
    /// Starts at a midnight, and does not follow `now`.
    wall_clock: Arc<TestWallClock>,
    /// The node's clock.
    pub(super) now: SlotTime,
    /// Every commit record, including those truncated from the WAL.
    pub(super) history: BTreeMap<u64, Vec<u8>>,
    paused_checkpoint: Option<RunningCheckpoint>,
    /// Collected, but not yet on the disk. As under a node's row lock, other writers wait for them.
    collected_rows: Vec<Row>,
}

impl TestNode {
    /// A node without any slots.
    pub(super) fn new(id: NodeId, limits: Limits, capacity: TableCapacity) -> Self {
        let wall_clock = Arc::new(TestWallClock(Mutex::new(Some(0))));
        let table = Table::new(capacity, 1, id, Arc::default());
        table.set_wall_clock(wall_clock.clone());
        Self {
            id,
            table,
            policy: Policy::new(Limits::UNLIMITED),
            wall_clock,
            disk: Disk::default(),
            limits,
            now: SlotTime::ZERO,
            history: BTreeMap::new(),
            paused_checkpoint: None,
            collected_rows: Vec::new(),
        }
    }

    /// A node that serves all slots at epoch 1.
    pub(super) fn standalone(limits: Limits, capacity: TableCapacity) -> Self {
        let node = Self::new(OWNER, limits, capacity);
        node.serve_all(epoch(1));
        node
    }

    fn serve_all(&self, epoch: Epoch) {
        for slot in Slot::all() {
            self.table.slots().load_without_manifest(slot);
            self.table.slots().serve_standalone(slot, epoch, Tenure(0));
        }
    }

    /// Lets keys have margins, for which every commit counts as synced.
    pub(super) fn enable_margins(&self) {
        #[derive(Debug)]
        struct AlwaysSynced;

        impl SyncedCommits for AlwaysSynced {
            fn status(&self, _: Slot, _: u64) -> SyncStatus {
                SyncStatus::Synced
            }
        }

        let newest = ClusterVersion::NEWEST;
        let versions = Arc::new(NodeVersions::new(newest, newest, newest));
        self.table.set_versions(&versions);
        self.table.set_synced_commits(Box::new(AlwaysSynced));
        self.table.unsynced().on_clock_stamp(self.now);
    }

    pub(super) fn set_wall_time(&self, unix_ms: Option<u64>) {
        *self.wall_clock.0.lock() = unix_ms;
    }

    pub(super) fn commit(&mut self) {
        let mut record = Vec::new();
        let commit = self.table.commits().take(self.now, &mut record);
        if !commit.empty {
            self.history.insert(commit.seq, record.clone());
            self.disk.wal.insert(commit.seq, record);
        }
    }

    /// Runs a whole checkpoint, beside any that is paused.
    pub(super) fn checkpoint(&mut self) {
        let paused = self.paused_checkpoint.take();
        while !self.step_checkpoint() {}
        self.paused_checkpoint = paused;
    }

    /// Begins a checkpoint, collects one batch, writes that, or truncates the WAL. Returns whether
    /// the checkpoint has ended.
    pub(super) fn step_checkpoint(&mut self) -> bool {
        if !self.collected_rows.is_empty() {
            self.write_collected_rows();
            return false;
        }
        let Some(running) = &mut self.paused_checkpoint else {
            self.paused_checkpoint = Some(RunningCheckpoint {
                open_seq: self.table.commits().open_seq(),
                cursor: CheckpointCursor::default(),
            });
            return false;
        };

        while running
            .cursor
            .collect_next(&self.table, &mut self.collected_rows)
        {
            if !self.collected_rows.is_empty() {
                return false;
            }
        }
        self.disk.wal.retain(|&seq, _| seq >= running.open_seq);
        self.paused_checkpoint = None;
        true
    }

    pub(super) fn abandon_checkpoint(&mut self) {
        self.paused_checkpoint = None;
    }

    /// Saves the states near `key` out of turn, as a check does that finds the table full.
    pub(super) fn save_near(&mut self, key: u8) {
        self.write_collected_rows();
        checkpoint::collect_near(&self.table, state_id(key), &mut self.collected_rows);
    }

    fn write_collected_rows(&mut self) {
        checkpoint::mark_saved(&self.table, &self.collected_rows);
        self.disk.rows.extend(self.collected_rows.drain(..));
    }

    pub(super) fn sweep_and_evict(&self) {
        self.table.sweep(self.now);
        self.table.evictor().evict_to_target(self.now);
    }

    /// Crashes and recovers a [`Self::standalone`] node.
    pub(super) fn restart(&mut self) {
        self.discard_table();
        self.serve_all(epoch(2));
        self.recover();
    }

    /// Crashes and recovers a node whose slots were installed. They are not served afterwards.
    pub(super) fn restart_from_manifests(&mut self) {
        self.discard_table();
        for (&slot, manifest) in &self.disk.manifests {
            if let SlotManifest::Installed(installed) =
                SlotManifest::decode(&manifest.encode()).unwrap()
            {
                self.table.slots().load_manifest(slot, &installed);
            }
        }
        self.recover();
    }

    fn discard_table(&mut self) {
        self.paused_checkpoint = None;
        self.collected_rows.clear();
        let next_seq = self.table.commits().open_seq() + 1;
        self.table = Table::new(
            self.table.evictor().capacity(),
            next_seq,
            self.id,
            Arc::default(),
        );
        self.table.set_wall_clock(self.wall_clock.clone());
    }

    fn recover(&self) {
        for (&id, row) in &self.disk.rows {
            load::load_at_startup(&self.table, id, row, self.now).unwrap();
        }
        for record in self.disk.wal.values() {
            let (_, groups) = commit_record::parse(record).unwrap();
            let fetch_row = |id| self.disk.rows.get(&id).cloned();
            apply::replay(&self.table, groups, |_| true, fetch_row).unwrap();
        }
    }

    /// Installs those of `rows` that belong to `slot`.
    pub(super) fn install(&mut self, slot: Slot, rows: &[Row], installed: InstalledSlot) {
        let prepared = PreparedSlot::decode(slot, rows).unwrap();
        self.write_collected_rows();
        self.disk.rows.retain(|id, _| id.slot() != slot);
        let in_slot = rows.iter().filter(|(id, _)| id.slot() == slot);
        self.disk.rows.extend(in_slot.cloned());
        self.disk
            .manifests
            .insert(slot, SlotManifest::Installed(installed));
        prepared.load_into(&self.table, &installed);
    }

    /// Installs a slot at the start of `epoch` with its clock at `clock`, and serves it.
    pub(super) fn take_over(&mut self, slot: Slot, epoch: Epoch, rows: &[Row], clock: SlotTime) {
        let installed = InstalledSlot::owned(start_of(epoch), start_of(epoch), clock, self.now);
        self.install(slot, rows, installed);
        self.table.slots().serve(slot, epoch, Tenure(0)).unwrap();
    }

    pub(super) fn drop_slot(&mut self, slot: Slot) {
        self.write_collected_rows();
        self.disk.rows.retain(|id, _| id.slot() != slot);
        self.disk.manifests.insert(slot, SlotManifest::Dropped);
        self.table.slots().remove(slot);
    }

    pub(super) fn is_in_memory(&self, id: StateId) -> bool {
        self.table.stripes().lock(id.slot()).records().contains(id)
    }

    /// Takes a snapshot of a slot and verifies it. Returns its rows and the slot's time.
    pub(super) fn snapshot(&self, slot: Slot) -> (Vec<Row>, SlotTime) {
        let mut snapshot = FuzzySnapshot::new(slot_set(&[slot]));
        let mut rows = Vec::new();
        while snapshot
            .next_chunk(&self.table, &self.disk, &mut rows)
            .unwrap()
        {}
        let mut staged = StagedSnapshot::new(slot, 1 << 20);
        for (id, row) in rows {
            staged.insert(id, row).unwrap();
        }
        let clock = self.table.slots().time(slot, self.now);
        (staged.finish(clock, snapshot.digest(slot)).unwrap(), clock)
    }

    /// The current rows of a slot, from memory or else from disk.
    pub(super) fn current_rows(&self, slot: Slot) -> BTreeMap<StateId, Vec<u8>> {
        let stripe = self.table.stripes().lock(slot);
        let mut rows = self.disk.rows.clone();
        rows.extend(
            stripe
                .records()
                .iter()
                .map(|record| (record.id, stripe.encode_row(record))),
        );
        rows.retain(|id, _| id.slot() == slot);
        rows
    }

    pub(super) fn check(&mut self, key: u8, cost: u64) -> CheckOutcome {
        self.with_retries(key, cost, Table::check)
    }

    pub(super) fn peek(&mut self, key: u8) -> CheckOutcome {
        self.with_retries(key, 0, Table::peek)
    }

    pub(super) fn reserve(
        &mut self,
        key: u8,
        cost: u64,
        request: ReservationRequest,
    ) -> CheckOutcome {
        self.with_retries(key, cost, |table, now, query| {
            table
                .with_key(now, query, |key| key::reserve(key, request))
                .map(|(decided, _)| decided)
        })
    }

    /// The attempt of a waiter that is first in its queue, and has an hour left.
    pub(super) fn take_turn(&mut self, key: u8, cost: u64) -> CheckOutcome {
        let waiter = WaiterQuery {
            reservation: None,
            cost_ahead: None,
            left_ms: 3_600_000,
            has_tentative_grant: false,
            is_tentative: true,
        };
        self.with_retries(key, cost, |table, now, query| {
            table
                .with_key(now, query, |key| key::take_turn(key, &waiter))
                .map(|(decided, _)| decided)
        })
    }

    /// Returns the number of permits refunded.
    pub(super) fn update(&mut self, key: u8, update: KeyUpdate) -> Result<u64, UpdateError> {
        let result = self.command(key, |key| key::update(key, update));
        result.map(|applied| match update {
            KeyUpdate::Reset => applied.cleared.permits,
            _ => applied.permits,
        })
    }

    /// Refunds `permits` whatever has become of their tag, and returns how many were still counted.
    pub(super) fn refund(&mut self, key: u8, permits: GrantedPermits) -> Result<u64, UpdateError> {
        let result = self.command(key, |key| key::refund_with_current_tag(key, permits));
        result.map(|applied| applied.permits)
    }

    /// The change that lifts the key's top layer, if it has any.
    pub(super) fn lift_top_layer(&mut self, key: u8) -> LayerChange<'static> {
        let layers = self
            .command(key, |key| key::overrides_in_force(key))
            .unwrap();
        let top = layers.first().map(KeyOverride::layer);
        LayerChange::Lift(top.unwrap_or(OverrideLayer::Permanent))
    }

    /// Returns whether the cost has fitted, as the outcome of a check.
    pub(super) fn charge(&mut self, key: u8, cost: u64) -> Result<CheckOutcome, UpdateError> {
        let result = self.command_with_cost(key, cost, key::charge);
        result.map(|applied| applied.outcome)
    }

    /// Runs an operation other than a check, loading the key if necessary.
    pub(super) fn command<T>(
        &mut self,
        key: u8,
        operation: impl Fn(&mut LockedKey<'_>) -> Result<T, UpdateError>,
    ) -> Result<T, UpdateError> {
        self.command_with_cost(key, 0, operation)
    }

    fn command_with_cost<T>(
        &mut self,
        key: u8,
        cost: u64,
        operation: impl Fn(&mut LockedKey<'_>) -> Result<T, UpdateError>,
    ) -> Result<T, UpdateError> {
        let mut result = None;
        self.with_retries(key, cost, |table, now, query| {
            let attempt = table.with_key(now, query, &operation);
            match *result.insert(attempt) {
                Err(UpdateError::Unavailable(cause)) => Err(cause.into()),
                // Any outcome that ends the retries.
                _ => Err(NoVerdict::Unavailable(KeyUnavailable::NotServed)),
            }
        })
        .ok();
        result.unwrap()
    }

    /// Repeats `operation` until it needs neither a stored row nor more capacity.
    fn with_retries(
        &mut self,
        key: u8,
        cost: u64,
        mut operation: impl FnMut(&Table, SlotTime, &KeyQuery<'_>) -> CheckOutcome,
    ) -> CheckOutcome {
        let id = state_id(key);
        let limits = self.limits.clone();
        let policy = self.policy.clone();
        let mut query = KeyQuery {
            cost,
            policy: &policy,
            ..query(&limits, id)
        };
        for _ in 0..4 {
            let is_full = match operation(&self.table, self.now, &query) {
                Err(NoVerdict::Unavailable(KeyUnavailable::Full)) => true,
                Err(NoVerdict::Unavailable(KeyUnavailable::NotLoaded { generation })) => {
                    let row = self.disk.rows.get(&id).map(Vec::as_slice);
                    let reloaded = load::reload_evicted(
                        &self.table,
                        id,
                        row,
                        generation,
                        self.now,
                        load::IfFull::Refuse,
                    )
                    .unwrap();
                    if reloaded == ReloadOutcome::Absent {
                        query.absent_at = Some(generation);
                    }
                    reloaded == ReloadOutcome::TableFull
                }
                outcome => return outcome,
            };
            if is_full {
                self.commit();
                self.checkpoint();
            }
        }
        panic!("the operation on key {key} never completed");
    }
}
