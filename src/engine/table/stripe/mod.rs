//! The data behind one stripe lock.
//!
//! | module | responsibility |
//! |---|---|
//! | [`record_map`] | the hash table of key states |
//! | [`key_index`] | finding the keys of a listing |
//! | [`unsaved`] | finding the keys of a checkpoint |
//! | [`slot_states`] | whether each slot is served, its clock and its log position |
//! | [`tenure`] | the tags that keep a refund from taking the permits of another grant |
//! | [`quarantine_map`], [`system_row_map`] | quarantines, and the cluster's own rows |
//! | [`shadow_counts`] | the counts of shadow limits, which are kept apart from all of the above |
//! | [`memory`], [`prefetch`] | a stripe's size and address, which can be read without its lock |

pub(super) mod key_index;
pub(super) mod memory;
pub(super) mod prefetch;
pub(super) mod quarantine_map;
pub(super) mod record_map;
pub(super) mod shadow_counts;
pub(super) mod slot_states;
pub(super) mod system_row_map;
pub(super) mod tenure;
mod unsaved;

use std::collections::BTreeMap;
use std::sync::Arc;

use ratelimit_algorithm::encoding::{apply_delta, apply_state};
use ratelimit_algorithm::reservation::Reservations;
use ratelimit_algorithm::{KeyState, Quarantine};
use ratelimit_core::types::{Slot, SlotTime, StateId};

use self::key_index::KeyIndex;
use self::memory::TableMemory;
use self::quarantine_map::QuarantineMap;
use self::record_map::{RecordIndex, RecordMap, StateFlags, StateRecord, cell_hash, home_cell};
use self::shadow_counts::ShadowCounts;
use self::slot_states::SlotStates;
use self::system_row_map::SystemRowMap;
use self::unsaved::UnsavedKeys;
use super::codec::commit_record::{CommitEntry, EntryKind, GroupWriter, SingleBucketUpdate};
#[cfg(any(test, feature = "test-util"))]
use super::codec::invented;
use super::codec::{Row, decode_row, encode_row, is_live_at};
use super::slot_clocks::SlotClocks;
#[cfg(any(test, feature = "test-util"))]
use super::versions::NodeVersions;

/// Maximum number of rows processed per lock acquisition, which bounds how long checks can be
/// blocked. Small in tests, to provoke interleavings.
pub(super) const MAX_ROWS_PER_LOCK: usize = if cfg!(test) { 3 } else { 256 };

/// See [`Stripe::eviction_generations`].
const GENERATION_RANGES: usize = 256;

static NO_RESERVATIONS: Reservations = Reservations::new();

/// The key states of 16 consecutive slots.
///
/// All changes to records go through its methods, which keep the flags, the dirty list and the
/// memory accounting consistent.
#[derive(Debug)]
pub(super) struct Stripe {
    index: usize,
    records: RecordMap,
    /// Has no empty entries.
    reservations: BTreeMap<StateId, Reservations>,
    key_index: KeyIndex,
    /// The keys flagged [`StateFlags::DIRTY`] since the last commit.
    dirty: Vec<DirtyKey>,
    /// The slots that get a group in the next commit even if nothing has changed in them.
    heartbeats: Vec<Slot>,
    unsaved: UnsavedKeys,
    quarantine: QuarantineMap,
    shadow_counts: ShadowCounts,
    system_rows: SystemRowMap,
    slots: SlotStates,
    /// The latest node time seen. It never decreases.
    node_time: SlotTime,
    /// Incremented whenever the store's rows may have changed in a way that memory does not
    /// reflect. A row read under an earlier generation may be stale.
    ///
    /// Each range of hashes has its own. Eviction takes many steps to pass through a stripe, and
    /// if each one invalidated all loads, a check could run out of attempts.
    eviction_generations: Box<[u64; GENERATION_RANGES]>,
    grants: u64,
    denials: u64,
    /// The longest window of any state that has come from the store or from another node.
    longest_loaded_window_ms: u64,
    memory: Arc<TableMemory>,
    #[cfg(any(test, feature = "test-util"))]
    versions: Option<Arc<NodeVersions>>,
}

/// A key that has changed since the last commit.
#[derive(Debug, Clone, Copy)]
pub(super) struct DirtyKey {
    id: StateId,
    /// The slot time of the first such change. No earlier bucket needs to be committed.
    since: SlotTime,
}

impl Stripe {
    pub(super) fn new(
        index: usize,
        memory: Arc<TableMemory>,
        clocks: Arc<SlotClocks>,
        has_store: bool,
    ) -> Self {
        Self {
            index,
            records: RecordMap::new(index),
            reservations: BTreeMap::new(),
            key_index: KeyIndex::default(),
            dirty: Vec::new(),
            heartbeats: Vec::new(),
            unsaved: UnsavedKeys::new(has_store),
            quarantine: QuarantineMap::default(),
            shadow_counts: ShadowCounts::default(),
            system_rows: SystemRowMap::default(),
            slots: SlotStates::new(clocks),
            node_time: SlotTime::ZERO,
            eviction_generations: Box::new([0; GENERATION_RANGES]),
            grants: 0,
            denials: 0,
            longest_loaded_window_ms: 0,
            memory,
            #[cfg(any(test, feature = "test-util"))]
            versions: None,
        }
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn set_versions(&mut self, versions: &Arc<NodeVersions>) {
        self.versions = Some(Arc::clone(versions));
    }

    pub(super) const fn index(&self) -> usize {
        self.index
    }

    pub(super) const fn records(&self) -> &RecordMap {
        &self.records
    }

    pub(super) fn reservations(&self, id: StateId) -> &Reservations {
        self.reservations.get(&id).unwrap_or(&NO_RESERVATIONS)
    }

    pub(super) const fn key_index(&self) -> &KeyIndex {
        &self.key_index
    }

    pub(super) const fn key_index_mut(&mut self) -> &mut KeyIndex {
        &mut self.key_index
    }

    pub(super) const fn slots(&self) -> &SlotStates {
        &self.slots
    }

    pub(super) const fn slots_mut(&mut self) -> &mut SlotStates {
        &mut self.slots
    }

    pub(super) const fn quarantine(&self) -> &QuarantineMap {
        &self.quarantine
    }

    pub(super) const fn quarantine_mut(&mut self) -> &mut QuarantineMap {
        &mut self.quarantine
    }

    pub(super) const fn shadow_counts(&self) -> &ShadowCounts {
        &self.shadow_counts
    }

    pub(super) const fn shadow_counts_mut(&mut self) -> &mut ShadowCounts {
        &mut self.shadow_counts
    }

    pub(super) const fn system_rows(&self) -> &SystemRowMap {
        &self.system_rows
    }

    pub(super) const fn system_rows_mut(&mut self) -> &mut SystemRowMap {
        &mut self.system_rows
    }

    pub(in crate::table) const fn longest_loaded_window_ms(&self) -> u64 {
        self.longest_loaded_window_ms
    }

    pub(in crate::table) fn record_loaded_window(&mut self, window_ms: u64) {
        self.longest_loaded_window_ms = self.longest_loaded_window_ms.max(window_ms);
    }

    pub(super) fn eviction_generation(&self, id: StateId) -> u64 {
        self.eviction_generations[generation_range(id)]
    }

    /// Changes whenever the [generation](Self::eviction_generation) of any key does.
    pub(super) fn total_eviction_generation(&self) -> u64 {
        self.eviction_generations.iter().sum()
    }

    pub(super) const fn unsaved(&self) -> &UnsavedKeys {
        &self.unsaved
    }

    /// The number of granted checks since the start.
    pub(super) const fn grants(&self) -> u64 {
        self.grants
    }

    /// The number of denied checks since the start.
    pub(super) const fn denials(&self) -> u64 {
        self.denials
    }

    #[inline]
    pub(super) const fn count_decision(&mut self, granted: bool) {
        if granted {
            self.grants += 1;
        } else {
            self.denials += 1;
        }
    }

    // Time

    /// Advances the stripe's view of the node's clock, and returns it.
    #[inline]
    pub(super) fn advance(&mut self, node_now: SlotTime) -> SlotTime {
        self.node_time = self.node_time.max(node_now);
        self.node_time
    }

    /// The slot's time as of the last [`Self::advance`].
    #[inline]
    pub(super) fn slot_time(&self, slot: Slot) -> SlotTime {
        self.slots.time(slot, self.node_time)
    }

    /// Advances the clock and returns the slot's time, or `None` if the slot is not served.
    #[inline]
    pub(super) fn served_time(&mut self, slot: Slot, node_now: SlotTime) -> Option<SlotTime> {
        self.advance(node_now);
        self.slots.is_served(slot).then(|| self.slot_time(slot))
    }

    /// Like [`Self::served_time`], but the slot may also be followed. Its time is then the last that
    /// the owner has sent, so permits expire late.
    pub(super) fn copied_time(&mut self, slot: Slot, node_now: SlotTime) -> Option<SlotTime> {
        self.advance(node_now);
        let has_copy = self.slots.is_served(slot) || self.slots.is_followed(slot);
        has_copy.then(|| self.slot_time(slot))
    }

    // Changing records

    /// Inserts a record whose id is not in the stripe, regardless of the table's capacity.
    pub(super) fn insert(
        &mut self,
        record: StateRecord,
        reservations: Reservations,
    ) -> RecordIndex {
        self.memory.track_heap(0, record.state.heap_bytes());
        self.put_reservations(record.id, reservations);
        let index = self.change_map(|records| records.insert(record));
        self.reindex(index);
        index
    }

    pub(super) fn remove(&mut self, id: StateId) {
        let Some(record) = self.change_map(|records| records.remove(id)) else {
            return;
        };
        self.take_reservations(id);
        if record.has_any(StateFlags::INDEXED) {
            self.key_index.update(id, None);
        }
        self.memory.track_heap(record.state.heap_bytes(), 0);
        if record.has_any(StateFlags::UNSAVED) {
            self.unsaved.on_unflagged();
        }
    }

    /// Runs `change` on a state and accounts for its memory. The caller marks the state as changed.
    #[inline]
    pub(super) fn modify<R>(
        &mut self,
        index: RecordIndex,
        change: impl FnOnce(&mut KeyState) -> R,
    ) -> R {
        let state = &mut self.records[index].state;
        let heap_bytes = state.heap_bytes();
        let result = change(state);
        self.memory.track_heap(heap_bytes, state.heap_bytes());
        result
    }

    /// Like [`Self::modify`], with access to the key's reservations.
    pub(super) fn modify_with_reservations<R>(
        &mut self,
        index: RecordIndex,
        change: impl FnOnce(&mut KeyState, &mut Reservations) -> R,
    ) -> R {
        let id = self.records[index].id;
        let mut reservations = self.take_reservations(id);
        let result = self.modify(index, |state| change(state, &mut reservations));
        self.put_reservations(id, reservations);
        result
    }

    /// Like [`Self::modify`], for a change that can add or remove the key's name or a layer.
    #[inline]
    pub(in crate::table) fn modify_and_reindex(
        &mut self,
        index: RecordIndex,
        change: impl FnOnce(&mut KeyState),
    ) {
        self.modify(index, change);
        self.reindex(index);
    }

    /// Marks a state as changed for checkpoints, and sets `extra_flags`.
    #[inline]
    pub(super) fn mark_unsaved(&mut self, index: RecordIndex, extra_flags: StateFlags) {
        let record = &mut self.records[index];
        if !record.has_any(StateFlags::UNSAVED) {
            self.unsaved.on_flagged(record.id);
        }
        record.set(StateFlags::UNSAVED | extra_flags);
    }

    /// Adds a state that changed at slot time `now` to the next commit.
    #[inline]
    pub(super) fn mark_dirty(&mut self, index: RecordIndex, now: SlotTime) {
        let record = &mut self.records[index];
        if !record.has_any(StateFlags::DIRTY) {
            record.set(StateFlags::DIRTY);
            self.dirty.push(DirtyKey {
                id: record.id,
                since: now,
            });
        }
    }

    /// Replaces the quarantine of a served slot, and adds it to the next commit.
    pub(super) fn commit_quarantine(&mut self, slot: Slot, quarantine: Quarantine) {
        self.quarantine.replace_slot(slot, quarantine);
        if self.quarantine.mark_uncommitted(slot) {
            self.dirty.push(DirtyKey {
                id: StateId::first_in_slot(slot),
                since: SlotTime::ZERO,
            });
        }
    }

    /// Replaces a system row of a served slot, and adds it to the next commit.
    pub(super) fn commit_system_row(&mut self, id: StateId, value: Vec<u8>) {
        // A repair puts a quarantine in the place of any corrupt row.
        self.quarantine.remove(id);
        self.system_rows.set(id, value);
        self.dirty.push(DirtyKey {
            id,
            since: SlotTime::ZERO,
        });
    }

    #[inline]
    pub(super) fn mark_recent(&mut self, index: RecordIndex) {
        self.records[index].set(StateFlags::RECENT);
    }

    // Commits

    /// Adds `slot` to the next commit, even if nothing changes in it.
    pub(super) fn add_heartbeat(&mut self, slot: Slot) {
        if !self.heartbeats.contains(&slot) {
            self.heartbeats.push(slot);
        }
    }

    /// Writes an empty group for each heartbeat whose slot is not in commit `seq` yet.
    pub(super) fn write_heartbeats(&mut self, seq: u64, writer: &mut GroupWriter<'_>) {
        for slot in self.heartbeats.drain(..) {
            if !self.slots.is_in_commit(slot, seq) {
                let time = self.slots.time(slot, self.node_time);
                writer.begin_slot(slot, self.slots.append_local(slot, seq, time), time);
            }
        }
    }

    /// Writes all dirty states as part of commit `seq`, one group per slot.
    ///
    /// `scratch` is an empty list that is swapped with the stripe's, to reuse allocations.
    /// `prefetch` is called for every key before the first is read.
    pub(super) fn write_dirty(
        &mut self,
        seq: u64,
        writer: &mut GroupWriter<'_>,
        scratch: &mut Vec<DirtyKey>,
        prefetch: impl Fn(StateId),
    ) {
        std::mem::swap(&mut self.dirty, scratch);
        // Sorting by id makes each slot's keys adjacent.
        scratch.sort_unstable_by_key(|dirty| dirty.id);
        for dirty in &*scratch {
            prefetch(dirty.id);
        }

        for DirtyKey { id, since } in scratch.drain(..) {
            let slot = id.slot();
            let mut open_group = |writer: &mut GroupWriter<'_>| {
                if writer.open_slot() != Some(slot) {
                    let time = self.slots.time(slot, self.node_time);
                    writer.begin_slot(slot, self.slots.append_local(slot, seq, time), time);
                }
            };
            // Without a record, the id stands for its slot's quarantine, for a system row, or for a
            // key that was quarantined after it changed and is gone.
            let Some(record) = self.records.get_mut(id) else {
                if let Some(quarantine) = self.quarantine.take_uncommitted(id) {
                    open_group(writer);
                    writer.write_quarantine(slot, quarantine);
                } else if let Some(value) = self.system_rows.get(id) {
                    open_group(writer);
                    writer.write_system_row(id, value);
                }
                continue;
            };

            open_group(writer);
            let has_only_grants = !record.has_any(StateFlags::NEEDS_FULL_COMMIT);
            let epoch = || self.slots.position(slot).epoch;
            let is_written =
                has_only_grants && writer.try_write_delta(id, &record.state, since, epoch);
            if !is_written {
                let time = self.slots.time(slot, self.node_time);
                match self.reservations.get_mut(&id) {
                    None => writer.write_full(id, &record.state, &NO_RESERVATIONS),
                    Some(open) => match open.take_patch(time) {
                        None => writer.write_full(id, &record.state, open),
                        Some(patch) => writer.write_patch(id, &record.state, &patch),
                    },
                }
                record.state.mark_committed(epoch());
            }

            let committed = StateFlags::DIRTY | StateFlags::NEEDS_FULL_COMMIT;
            record.clear(committed);
        }
    }

    /// Applies an entry from the WAL or from the slot's owner. Unless it is full, the key's
    /// previous state must be in memory if it has one.
    pub(super) fn apply_entry(&mut self, entry: &mut CommitEntry) {
        if let EntryKind::Quarantine(quarantine) = entry.kind {
            self.quarantine.replace_slot(entry.id.slot(), quarantine);
            return;
        }

        self.quarantine.remove(entry.id);
        if let EntryKind::System(value) = &mut entry.kind {
            self.system_rows.set(entry.id, std::mem::take(value));
            return;
        }

        let now = self.slot_time(entry.id.slot());
        let committed = std::mem::take(&mut entry.state.key);
        self.record_loaded_window(committed.longest_window_ms());

        // A delta is merged into the key's state. If the key has none, the code further down makes
        // the delta its state, without an override. That is correct, because any override has then
        // expired, was lifted later, or is part of a loss that recovery reports.
        let found = self.records.find(entry.id);
        if let Some(index) = found
            && entry.is_delta()
        {
            let apply = |state: &mut KeyState| apply_delta(state, committed, now);
            if entry.kind == EntryKind::ExtendedDelta {
                // It changes nothing but counts, which the index ignores.
                self.modify(index, apply);
            } else {
                self.modify_and_reindex(index, apply);
            }
            self.mark_applied(index);
            return;
        }

        let index = found.unwrap_or_else(|| {
            let record = StateRecord {
                id: entry.id,
                state: KeyState::new(),
            };
            self.insert(record, Reservations::new())
        });
        self.modify_and_reindex(index, |state| apply_state(state, committed, now));
        if !entry.is_delta() {
            self.modify_with_reservations(index, |_, reservations| match &entry.kind {
                EntryKind::Patch(patch) => reservations.apply(patch),
                _ => *reservations = std::mem::take(&mut entry.state.reservations),
            });
        }
        self.mark_applied(index);
    }

    /// A faster [`Self::apply_entry`] for the common case, given the key's record.
    pub(super) fn apply_single_bucket(&mut self, index: RecordIndex, update: SingleBucketUpdate) {
        let now = self.slot_time(update.id.slot());
        self.record_loaded_window(update.bucket.window_ms());
        self.modify_and_reindex(index, |state| update.bucket.apply(state, now));
        self.mark_applied(index);
    }

    fn mark_applied(&mut self, index: RecordIndex) {
        // Without RECENT, the busiest keys of other owners would be evicted before any local key.
        self.mark_unsaved(index, StateFlags::SHRUNK | StateFlags::RECENT);
    }

    // Checkpoints and snapshots

    /// Every row of a key begins here: for checkpoints, evictions, transfers and backups.
    pub(super) fn encode_row(&self, record: &StateRecord) -> Vec<u8> {
        let reservations = self.reservations(record.id);
        #[cfg(any(test, feature = "test-util"))]
        if invented::is_active(self.versions.as_deref()) {
            return invented::encode_row(record.id, &record.state, reservations);
        }
        encode_row(record.id, &record.state, reservations)
    }

    /// Takes up to `max_ids` from the queue of unsaved keys, and appends their rows in id order,
    /// which makes inserting them into the store cheaper.
    pub(super) fn begin_saving_oldest(&mut self, max_ids: usize, rows: &mut Vec<Row>) {
        let mut ids = self.unsaved.take_oldest(max_ids);
        ids.sort_unstable();
        for &id in &ids {
            self.memory.prefetch_cells(self.index, id, 0..2);
        }
        rows.extend(ids.into_iter().filter_map(|id| self.begin_saving(id)));
    }

    /// Encodes a state if it is unsaved. It cannot be evicted until [`Self::finish_saving`].
    pub(super) fn begin_saving(&mut self, id: StateId) -> Option<Row> {
        let index = self.records.find(id)?;
        let record = &mut self.records[index];
        if !record.has_any(StateFlags::UNSAVED) {
            return None;
        }
        self.unsaved.on_unflagged();
        record.clear(StateFlags::UNSAVED);
        record.set(StateFlags::SAVING);
        Some((id, self.encode_row(&self.records[index])))
    }

    /// Records that the row from [`Self::begin_saving`] is in the store.
    pub(super) fn finish_saving(&mut self, id: StateId) {
        if let Some(record) = self.records.get_mut(id) {
            record.clear(StateFlags::SAVING);
            if !record.has_any(StateFlags::UNSAVED) {
                record.clear(StateFlags::SHRUNK);
            }
        }
    }

    /// Returns `true` if a stored row belongs in a snapshot. Quarantines its key if it is corrupt.
    /// Quarantined keys and system rows are excluded, because snapshots take them from memory.
    pub(super) fn validate_for_export(&mut self, id: StateId, row: &[u8]) -> bool {
        if self.quarantine.contains(id) || id.is_system() {
            return false;
        }
        let now = self.slot_time(id.slot());
        let Ok(decoded) = decode_row(id, row) else {
            self.quarantine.insert(id, Quarantine::new(now));
            return false;
        };
        decoded.quarantine.is_none() && is_live_at(row, now)
    }

    // Expiry and eviction

    /// When the state and its last reservation have expired.
    pub(super) fn expires_at(&self, record: &StateRecord) -> SlotTime {
        let buckets = record.state.expires_at();
        buckets.max(self.reservations(record.id).expires_at())
    }

    pub(super) fn has_expired(&self, record: &StateRecord) -> bool {
        self.expires_at(record) <= self.slot_time(record.id.slot())
    }

    /// Whether the key's entry among the reservations has nothing but a marker that has expired.
    pub(super) fn has_only_expired_marker(&self, id: StateId) -> bool {
        self.reservations.get(&id).is_some_and(|it| {
            it.entries().next().is_none() && it.expires_at() <= self.slot_time(id.slot())
        })
    }

    /// How long ago one of the key's blocks or temporary overrides has last ended, if any has.
    pub(super) fn layer_ended_ms_ago(&self, record: &StateRecord) -> Option<u64> {
        if !record.state.has_layers() {
            return None;
        }
        let now = self.slot_time(record.id.slot());
        Some(now.ms_since(record.state.layers().last_ended(now)?))
    }

    /// Whether the store may have live states of the slot that are not in memory.
    pub(super) fn has_evicted(&self, slot: Slot) -> bool {
        self.slots.has_evicted(slot, self.slot_time(slot))
    }

    /// Keeps a record that is about to be evicted in the key index.
    pub(super) fn index_as_evicted(&mut self, id: StateId) {
        if let Some(record) = self.records.get(id) {
            self.key_index.mark_evicted(id, &record.state);
        }
    }

    /// Invalidates any row of `id` that has been read from the store but not loaded yet.
    pub(super) fn invalidate_pending_loads(&mut self, id: StateId) {
        self.eviction_generations[generation_range(id)] += 1;
    }

    /// Clears [`StateFlags::RECENT`] in the range of [`RecordMap::near`].
    pub(super) fn clear_recent_near(&mut self, id: StateId, cells: usize) {
        for record in self.records.near_mut(id, cells) {
            record.clear(StateFlags::RECENT);
        }
    }

    pub(super) fn clear_recent(&mut self, id: StateId) {
        if let Some(record) = self.records.get_mut(id) {
            record.clear(StateFlags::RECENT);
        }
    }

    pub(super) fn shrink_if_sparse(&mut self) {
        self.change_map(RecordMap::shrink_if_sparse);
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.change_map(RecordMap::shrink_to_fit);
    }

    /// Removes the quarantines that have ended for even the longest possible window.
    pub(super) fn purge_expired_quarantines(&mut self, node_now: SlotTime) {
        let node_now = self.advance(node_now);
        self.quarantine
            .purge_expired(|slot| self.slots.time(slot, node_now));
    }

    pub(super) fn purge_expired_shadow_counts(&mut self, node_now: SlotTime) {
        let node_now = self.advance(node_now);
        self.shadow_counts
            .purge_expired(|slot| self.slots.time(slot, node_now));
    }

    /// Removes everything about a slot except its records, and returns their ids so that the caller
    /// can remove them in batches.
    pub(super) fn detach_slot(&mut self, slot: Slot) -> Vec<StateId> {
        self.slots.remove(slot);
        self.dirty.retain(|dirty| dirty.id.slot() != slot);
        self.heartbeats.retain(|&other| other != slot);
        self.quarantine.remove_slot(slot);
        self.shadow_counts.remove_slot(slot);
        self.system_rows.retain(|id| id.slot() != slot);
        self.key_index.clear_slot(slot);
        for generation in &mut *self.eviction_generations {
            *generation += 1;
        }
        let ids = self.records.iter().map(|record| record.id);
        ids.filter(|id| id.slot() == slot).collect()
    }

    /// Must follow every change that can give a record a name or a layer.
    #[inline]
    fn reindex(&mut self, index: RecordIndex) {
        let record = &mut self.records[index];
        if record.state.name().is_some() {
            record.set(StateFlags::INDEXED);
            self.key_index.update(record.id, Some(&record.state));
        } else if record.has_any(StateFlags::INDEXED) {
            record.clear(StateFlags::INDEXED);
            self.key_index.update(record.id, None);
        }
    }

    fn change_map<R>(&mut self, change: impl FnOnce(&mut RecordMap) -> R) -> R {
        self.memory.track_map(self.index, &mut self.records, change)
    }

    pub(super) fn take_reservations(&mut self, id: StateId) -> Reservations {
        let reservations = self.reservations.remove(&id).unwrap_or_default();
        self.memory.track_heap(reservations.heap_bytes(), 0);
        reservations
    }

    fn put_reservations(&mut self, id: StateId, reservations: Reservations) {
        if !reservations.is_empty() {
            self.memory.track_heap(0, reservations.heap_bytes());
            self.reservations.insert(id, reservations);
        }
    }
}

const fn generation_range(id: StateId) -> usize {
    home_cell(cell_hash(id), GENERATION_RANGES)
}
