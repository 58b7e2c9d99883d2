//! Executes what consensus decides about slots: freeze, install, serve, follow and drop.
//!
//! Every step is made durable before it takes effect in the table, so a crash in between leaves
//! nothing that could be served by mistake.

use std::collections::BTreeMap;
use std::sync::Arc;

use ratelimit_algorithm::Quarantine;
use ratelimit_core::runtime::simulation;
use ratelimit_core::runtime::simulation::CommitEvent;
use ratelimit_core::types::{
    Epoch, NodeId, Position, Slot, SlotPosition, SlotSet, SlotTime, StateId,
};

use crate::request::wait_queues::WaitQueues;
use crate::state::quarantine::QuarantineManager;
use crate::state::state_store::{StateStore, SurvivingRows};
use crate::state::version_gate::VersionGate;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::replicated::{QueuedRecord, ReplicatedRecord};
use crate::storage::store::{SlotWrite, Store, StoreError, StoreOp};
use crate::table::codec::commit_record::{CommitHeader, SlotGroup, write_groups};
use crate::table::codec::manifest::{InstalledSlot, SlotManifest};
use crate::table::codec::{Row, decode_row, quarantine_row};
use crate::table::{
    FuzzySnapshot, GroupOutcome, NotInstalled, PreparedSlot, ReplicaApplier, Table, TableLoadError,
    Tenure,
};

/// Installing or dropping this many keys takes about ten milliseconds.
const KEYS_PER_STEP: usize = 4096;

/// A slot state to install.
#[derive(Debug)]
pub struct Installation {
    pub slot: Slot,
    /// How many commits of the epoch the state includes.
    pub index: u64,
    /// The encoded acceptor state, written atomically with the slot's state.
    pub acceptor_state: Vec<u8>,
    /// The highest slot time that the state has seen.
    pub clock: SlotTime,
    pub state: SlotSource,
    /// Whether a quorum has lost power, so that the state may lack grants that were not synced.
    pub is_truncated: bool,
}

/// Where the state of an [`Installation`] comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotSource {
    /// The state that this node already has.
    Local,
    /// A complete, verified snapshot.
    Rows(Vec<Row>),
    /// No quorum has the state. The slot keeps what this node can still read of it, if anything,
    /// and its keys are quarantined.
    Lost,
    /// The same, but the best surviving copy is this snapshot.
    LostExcept(Vec<Row>),
}

/// Why a replicated slot group was not applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyRejection {
    /// Earlier commits of the slot are missing.
    Gap,
    /// The slot does not follow the group's epoch.
    NotFollowing,
    /// The table is full. The maintenance thread is freeing capacity.
    Full,
    /// The group or the local state is corrupt, so the slot needs a new snapshot.
    Unusable,
}

/// An installation that has been decoded but has not taken effect yet.
struct DecodedInstallation {
    slot: Slot,
    /// `None` if the table already holds the state.
    prepared: Option<PreparedSlot>,
    manifest: InstalledSlot,
}

/// Changes the slots of this node, in the store and in the table.
#[derive(Debug)]
pub struct SlotManager {
    states: Arc<StateStore>,
    quarantine: Arc<QuarantineManager>,
    waiters: Arc<WaitQueues>,
    versions: Arc<VersionGate>,
}

impl SlotManager {
    pub(crate) const fn new(
        states: Arc<StateStore>,
        quarantine: Arc<QuarantineManager>,
        waiters: Arc<WaitQueues>,
        versions: Arc<VersionGate>,
    ) -> Self {
        Self {
            states,
            quarantine,
            waiters,
            versions,
        }
    }

    fn table(&self) -> &Table {
        self.states.table()
    }

    /// How many keys to [install](Self::install) or [drop](Self::drop_slots) in one call, so that
    /// the caller is blocked only briefly. It never exceeds the table's `max_keys`.
    pub fn keys_per_step(&self) -> usize {
        let max_keys = self.table().evictor().capacity().max_keys;
        KEYS_PER_STEP.min(usize::try_from(max_keys).unwrap_or(usize::MAX))
    }

    /// The average number of keys that a local slot has in memory, rounded down.
    pub fn keys_per_slot(&self) -> usize {
        let keys = usize::try_from(self.table().key_count()).unwrap_or(usize::MAX);
        keys / self.table().slots().local().len().max(1)
    }

    /// Stops granting in `slots` immediately, then commits and syncs what was granted. Returns the
    /// position and clock of each slot, including those that were not being served.
    ///
    /// The slots stay frozen on error.
    pub async fn freeze(&self, slots: &SlotSet) -> Result<Vec<SlotPosition>, StorageFailed> {
        let table = self.table();
        let now = self.states.now();
        table.slots().freeze(slots, now);
        self.waiters.wake_slots(|slot| slots.contains(slot));
        self.states.committer().flush().await?;
        let position = |slot| SlotPosition {
            slot,
            position: table.slots().position(slot),
            clock: table.slots().time(slot, now),
        };
        Ok(slots.iter().map(position).collect())
    }

    /// Replaces the state of each slot, and syncs it together with its acceptor state. Each slot is
    /// installed atomically, even across a crash. It is not served until [`SlotManager::serve`].
    /// Blocks.
    ///
    /// The previous owner must have stopped serving, because the slots' clocks resume here.
    ///
    /// # Errors
    /// If the store fails or a row cannot be decoded. Either trips the fail-stop latch.
    pub fn install(
        &self,
        epoch: Epoch,
        installations: Vec<Installation>,
    ) -> Result<(), StorageFailed> {
        let table = self.table();
        let now = self.states.now();
        let mut writes = Vec::with_capacity(installations.len());
        let mut pending = Vec::with_capacity(installations.len());
        for installation in installations {
            // The new rows must not be expired by the clock of the old state.
            table.slots().unfollow(installation.slot);
            let (write, install) = self.prepare(epoch, now, installation)?;
            writes.push(write);
            pending.push(install);
        }

        // Snapshots and replicated commits may have counts under windows that were never used here.
        let longest_ms = pending
            .iter()
            .filter_map(|install| install.prepared.as_ref())
            .map(PreparedSlot::longest_window_ms)
            .fold(table.longest_loaded_window_ms(), u64::max);
        self.quarantine.record_window(longest_ms)?;

        let update_table = || {
            for install in pending {
                match install.prepared {
                    Some(prepared) => {
                        prepared.load_into(table, &install.manifest);
                        self.states.damaged().set(install.slot, false);
                    }
                    None => table
                        .slots()
                        .install_local_state(install.slot, &install.manifest),
                }
            }
        };
        self.states
            .row_writer()
            .write_then(|store| store.install(&writes), update_table)
    }

    /// Decodes an installation and builds its write.
    fn prepare(
        &self,
        epoch: Epoch,
        now: SlotTime,
        installation: Installation,
    ) -> Result<(SlotWrite, DecodedInstallation), StorageFailed> {
        let Installation {
            slot,
            index,
            acceptor_state,
            mut clock,
            state,
            is_truncated,
        } = installation;
        let table = self.table();
        // `None` keeps the rows that this node has.
        let mut rows = match state {
            SlotSource::Local if table.slots().contains(slot) => None,
            SlotSource::Local => Some(Vec::new()),
            SlotSource::Rows(rows) => Some(rows),
            SlotSource::Lost => {
                clock = clock.max(table.slots().time(slot, now));
                Some(with_quarantine(slot, self.surviving_rows(slot)?, clock))
            }
            SlotSource::LostExcept(rows) => Some(with_quarantine(slot, rows, clock)),
        };
        if is_truncated && self.versions.records_power_losses() {
            match &mut rows {
                Some(rows) => add_power_loss(slot, rows, clock),
                None => {
                    self.add_local_power_loss(slot, clock.max(table.slots().time(slot, now)))?;
                }
            }
        }

        let position = Position { epoch, index };
        let (prepared, manifest) = if let Some(rows) = &rows {
            let prepared = PreparedSlot::decode(slot, rows)
                .map_err(|error| self.cannot_install(slot, error))?;
            let manifest = table.slots().manifest(position, position, clock, now);
            (Some(prepared), manifest)
        } else {
            let committed = self.states.committer().committed();
            let manifest = table
                .slots()
                .manifest_for_local_state(slot, position, committed, clock, now);
            (None, manifest)
        };

        let rows_to_write = match rows {
            // Nothing is ever evicted, so the table alone holds the rows.
            Some(_) if !self.states.is_persistent() => Some(Vec::new()),
            rows => rows,
        };
        let write = SlotWrite {
            slot,
            acceptor_state,
            manifest: SlotManifest::Installed(manifest).encode(),
            rows: rows_to_write,
        };
        let pending = DecodedInstallation {
            slot,
            prepared,
            manifest,
        };
        Ok((write, pending))
    }

    /// Records a power loss in the state that this node has. The installation's sync covers it.
    fn add_local_power_loss(&self, slot: Slot, at: SlotTime) -> Result<(), StorageFailed> {
        let source = self.states.committer().source();
        self.states.row_writer().save(source, |rows| {
            rows.push(self.table().quarantines().add_power_loss(slot, at));
        })?;
        Ok(())
    }

    /// Everything that this node can still read of a slot.
    fn surviving_rows(&self, slot: Slot) -> Result<Vec<Row>, StorageFailed> {
        let stored = SurvivingRows(&self.states);
        let mut snapshot = FuzzySnapshot::new(SlotSet::from_iter([slot]));
        let mut rows = Vec::new();
        loop {
            match snapshot.next_chunk(self.table(), &stored, &mut rows) {
                Ok(true) => {}
                Ok(false) => return Ok(rows),
                Err(error) => return Err(self.states.fail_stop().trip(error)),
            }
        }
    }

    /// Trips the fail-stop latch because a slot cannot be installed.
    ///
    /// The in-memory acceptor state already claims the new state. If the node kept running, its
    /// next promise would persist that claim, and the old state would pass for the new one.
    fn cannot_install(&self, slot: Slot, reason: TableLoadError) -> StorageFailed {
        tracing::error!(%slot, %reason, "cannot install slot state");
        let operation = StoreOp::ReplaceSlots;
        let error = StoreError::Abandoned { operation };
        self.states.fail_stop().trip(error)
    }

    /// Starts serving slots that were installed at the given epochs.
    ///
    /// # Errors
    /// For the first slot that was not installed, or was frozen since. The others are served.
    pub fn serve(&self, slots: &[(Slot, Epoch)]) -> Result<(), NotInstalled> {
        // Unlike `try_for_each`, the fold continues after an error.
        let served = slots
            .iter()
            .map(|&(slot, epoch)| self.table().slots().serve(slot, epoch, new_tenure()))
            .fold(Ok(()), Result::and);
        self.quarantine
            .take_over(slots.iter().map(|&(slot, _)| slot));
        served
    }

    /// Serves every local slot under a new, higher epoch, without consensus. Only for the embedded
    /// limiter, whose slots no other node can own.
    pub(crate) fn serve_standalone(&self, node: NodeId, boot_counter: u64) {
        let table = self.table();
        let counter = table
            .slots()
            .max_epoch_counter()
            .saturating_add(1)
            .max(boot_counter);
        for slot in table.slots().local().iter() {
            table
                .slots()
                .serve_standalone(slot, Epoch { counter, node }, new_tenure());
        }
        self.quarantine.take_over(Slot::all());
    }

    /// Deletes everything about `slots` except their acceptor states. Blocks.
    pub fn drop_slots(&self, slots: &SlotSet) -> Result<(), StorageFailed> {
        let table = self.table();
        table.slots().freeze(slots, self.states.now());
        self.waiters.wake_slots(|slot| slots.contains(slot));
        let manifest = SlotManifest::Dropped.encode();
        let write = |store: &dyn Store| store.drop_slots(slots, &manifest);
        self.states.row_writer().write_then(write, || {
            for slot in slots.iter() {
                table.slots().remove(slot);
                self.states.damaged().set(slot, false);
            }
        })
    }

    /// The stored rows, which a snapshot needs for evicted states.
    pub fn stored_rows(&self) -> &StateStore {
        &self.states
    }

    /// Makes slots that are installed at another node's epoch accept that node's commits.
    ///
    /// # Errors
    /// For the first slot that is not installed at its epoch. The others follow.
    pub fn follow(&self, slots: &[(Slot, Epoch)]) -> Result<(), NotInstalled> {
        slots
            .iter()
            .map(|&(slot, epoch)| self.table().slots().follow(slot, epoch))
            .fold(Ok(()), Result::and)
    }

    /// Applies slot groups that `owner` has committed, in order (R1), and queues them for the local
    /// WAL.
    ///
    /// Returns the indices of the rejected groups, and a future that resolves when all other
    /// groups, including duplicates, are in the WAL. The future yields the sequence number that a
    /// sync must reach to cover them. Dropping it does not cancel the append.
    ///
    /// Blocks to load evicted states or free capacity. Only one task per owner may call it at a
    /// time.
    pub fn apply_replicated<'a>(
        &'a self,
        owner: NodeId,
        groups: &[SlotGroup<'_>],
    ) -> (
        Vec<(usize, ApplyRejection)>,
        impl Future<Output = Result<u64, StorageFailed>> + Send + use<'a>,
    ) {
        let table = self.table();
        let committer = self.states.committer();
        let mut record = AppliedGroups {
            table: Arc::clone(self.states.table()),
            owner,
            // Not the owner's stamp, which would move this node's clock on replay.
            stamp: self.states.now(),
            bytes: Vec::with_capacity(groups.iter().map(|group| group.raw().len()).sum()),
            positions: Vec::with_capacity(groups.len()),
        };

        let mut has_duplicates = false;
        let mut rejected = Vec::new();
        let mut index = 0;
        ReplicaApplier::new(table, &*self.states).apply_groups(groups, |group, outcome| {
            let slot = group.slot;
            let mut reject = |rejection| rejected.push((index, rejection));
            match outcome {
                Ok(GroupOutcome::Applied) => {
                    record.bytes.extend_from_slice(group.raw());
                    record.positions.push((slot, group.position));
                }
                Ok(GroupOutcome::Duplicate) => has_duplicates = true,
                Ok(GroupOutcome::Gap { .. }) => reject(ApplyRejection::Gap),
                Ok(GroupOutcome::NotFollowing { .. }) => reject(ApplyRejection::NotFollowing),
                Ok(GroupOutcome::Full) => {
                    self.states.maintenance().request_eviction();
                    reject(ApplyRejection::Full);
                }
                Err(error) => {
                    tracing::warn!(
                        %slot,
                        %owner,
                        %error,
                        "cannot apply a replicated commit; the slot needs a new snapshot"
                    );
                    table.slots().unfollow(slot);
                    reject(ApplyRejection::Unusable);
                }
            }
            index += 1;
        });

        for &(slot, _) in &record.positions {
            simulation::observe(&CommitEvent::Applied(slot));
        }

        let append =
            (!record.bytes.is_empty()).then(|| committer.append_replicated(Box::new(record)));
        let appended = async move {
            match append {
                // The originals of any duplicates were queued earlier, so this covers them too.
                Some(append) => append.await,
                None if has_duplicates => committer.commit_all().await,
                None => Ok(committer.committed()),
            }
        };
        (rejected, appended)
    }

    /// Adopts a new epoch without a snapshot (R2): each slot whose state is exactly at the given
    /// position, and fully in the WAL, moves to `(epoch, 0)` with the given clock. The change is
    /// synced; acceptor states are not written. Blocks.
    ///
    /// Returns the slots that adopted the epoch. The others are unchanged.
    pub fn adopt_epoch(
        &self,
        epoch: Epoch,
        slots: &[SlotPosition],
    ) -> Result<SlotSet, StorageFailed> {
        let table = self.table();
        let now = self.states.now();
        let committed = self.states.committer().committed();
        let adopted: Vec<_> = slots
            .iter()
            .filter_map(|expected| {
                let manifest = table
                    .slots()
                    .try_adopt_epoch(*expected, epoch, now, committed)?;
                Some((expected.slot, manifest))
            })
            .collect();

        let encoded: Vec<_> = adopted
            .iter()
            .map(|(slot, manifest)| (*slot, SlotManifest::Installed(*manifest).encode()))
            .collect();
        if !encoded.is_empty() {
            let write = |store: &dyn Store| store.put_slot_manifests(&encoded);
            self.states.row_writer().write_then(write, || {
                for (slot, manifest) in &adopted {
                    table.slots().install_local_state(*slot, manifest);
                }
            })?;
        }
        Ok(adopted.into_iter().map(|(slot, _)| slot).collect())
    }
}

/// Adds the quarantine of a slot that lost data at slot time `lost_at`. It replaces any earlier
/// one.
fn with_quarantine(slot: Slot, rows: Vec<Row>, lost_at: SlotTime) -> Vec<Row> {
    let id = StateId::first_in_slot(slot);
    let quarantine = Quarantine::new(lost_at).with_overrides_lost(true);
    let mut rows = BTreeMap::from_iter(rows);
    rows.insert(id, quarantine_row(id, quarantine));
    rows.into_iter().collect()
}

/// Records a power loss in the rows of a slot, beside any quarantine that it has.
fn add_power_loss(slot: Slot, rows: &mut Vec<Row>, at: SlotTime) {
    let id = StateId::first_in_slot(slot);
    let after = |earlier| quarantine_row(id, Quarantine::after_power_loss_since(earlier, at));
    match rows.iter_mut().find(|(other, _)| *other == id) {
        None => rows.insert(0, (id, after(None))),
        Some((_, row)) => {
            // A row that cannot be decoded stays, and fails the installation.
            if let Some(earlier) = decode_row(id, row).ok().and_then(|row| row.quarantine) {
                *row = after(Some(earlier));
            }
        }
    }
}

/// Replicated slot groups that are in the table and on their way to the WAL.
struct AppliedGroups {
    table: Arc<Table>,
    owner: NodeId,
    stamp: SlotTime,
    /// The encoded groups, concatenated.
    bytes: Vec<u8>,
    /// The position that each group advances its slot to.
    positions: Vec<(Slot, Position)>,
}

impl ReplicatedRecord for AppliedGroups {
    fn owner(&self) -> NodeId {
        self.owner
    }

    fn groups(&self) -> &[u8] {
        &self.bytes
    }

    fn encode(&self, seq: u64, merged: &[QueuedRecord], record: &mut Vec<u8>) {
        let merged = merged.iter().map(|(queued, _)| queued.groups());
        let groups = std::iter::once(self.groups()).chain(merged);
        let header = CommitHeader {
            seq,
            stamp: self.stamp,
            owner: self.owner,
        };
        write_groups(record, header, groups);
    }

    fn on_appended(&self) {
        for &(slot, position) in &self.positions {
            self.table.slots().mark_journaled(slot, position);
            simulation::observe(&CommitEvent::Appended(slot, position));
        }
    }
}

fn new_tenure() -> Tenure {
    Tenure(rand::random())
}
