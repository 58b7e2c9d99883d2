//! Keeps the table within its capacity, by evicting states to the store.
//!
//! A live state is evicted only when the store has an up-to-date row for it, so counts are never
//! lost. Victims are chosen among a few neighbouring states, by the reference bit of the CLOCK
//! algorithm.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use ratelimit_core::types::{Slot, SlotTime, StateId};

use super::cursor::{TableCursor, ends_stripe};
use super::stripe::Stripe;
use super::stripe::memory::TableMemory;
use super::stripe::record_map::{StateFlags, StateRecord};
use super::stripe::slot_states::STRIPE_COUNT;
use super::stripes::{Stripes, slots_in_stripe};

/// The number of cells searched for a victim when a new key does not fit.
pub(super) const EVICTION_SCAN_CELLS: usize = 32;

/// Eviction takes one in this many of the states that it passes. Emptying a stripe would cost it
/// its busy keys, and leave no victim for its next new key.
const STATES_PER_VICTIM: usize = 4;

/// Eviction frees a sixteenth of the capacity, but no more than these, so that it takes as long in
/// a large table as in a small one.
const MAX_HEADROOM_KEYS: u64 = if cfg!(test) { 512 } else { 16_384 };
const MAX_HEADROOM_BYTES: u64 = 4 << 20;

/// Replication may always exceed the capacity by this many keys or bytes. It is more than one group
/// of a commit can add to a small table.
const MIN_OVERSHOOT: u64 = if cfg!(test) { 16 } else { 4096 };

/// The table's size limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableCapacity {
    pub max_keys: u64,
    pub max_bytes: u64,
    /// Whether there is a store that live states can be evicted to.
    pub(crate) has_store: bool,
}

/// What is lost by removing a state from memory, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum VictimRank {
    Expired,
    NotRecentlyUsed,
    RecentlyUsed,
}

/// Removes states from the table.
#[derive(Debug)]
pub struct Evictor {
    stripes: Stripes,
    capacity: TableCapacity,
    memory: Arc<TableMemory>,
    /// Whether any evicted state may still be live.
    has_evicted: AtomicBool,
    evictions: AtomicU64,
    /// Where the next [`Self::evict_to_target`] starts. Lock order: this, then a stripe.
    cursor: Mutex<TableCursor>,
}

impl Evictor {
    pub(super) fn new(stripes: Stripes, capacity: TableCapacity, memory: Arc<TableMemory>) -> Self {
        Self {
            stripes,
            capacity,
            memory,
            has_evicted: AtomicBool::new(false),
            evictions: AtomicU64::new(0),
            cursor: Mutex::default(),
        }
    }

    pub const fn capacity(&self) -> TableCapacity {
        self.capacity
    }

    /// The number of live states evicted since the start.
    pub(super) fn evictions(&self) -> u64 {
        self.evictions.load(Ordering::Relaxed)
    }

    /// Whether inserting another state into `stripe` would exceed the capacity.
    pub(super) fn is_full(&self, stripe: &Stripe) -> bool {
        let growth = stripe.records().growth_bytes() as u64;
        self.memory.keys() >= self.capacity.max_keys
            || self.memory.bytes() + growth > self.capacity.max_bytes
    }

    /// Whether `new_keys` more states would exceed the capacity by more than an eighth. Replication
    /// may overshoot that far, because the states it applies cannot be evicted until they are
    /// saved.
    pub(super) fn would_overshoot(&self, new_keys: u64) -> bool {
        let ceiling = |max: u64| max.saturating_add((max / 8).max(MIN_OVERSHOOT));
        new_keys > 0
            && (self.memory.keys() + new_keys > ceiling(self.capacity.max_keys)
                || self.memory.bytes() > ceiling(self.capacity.max_bytes))
    }

    /// Whether applying replicated groups may block on the store, to read evicted states or to save
    /// some.
    pub fn may_need_store(&self) -> bool {
        self.capacity.has_store && (self.has_evicted() || self.is_nearly_full())
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.memory.keys() >= nearly_all(self.capacity.max_keys)
            || self.memory.bytes() > nearly_all(self.capacity.max_bytes)
    }

    /// Whether any evicted state may still be live.
    pub(crate) fn has_evicted(&self) -> bool {
        self.has_evicted.load(Ordering::Relaxed)
    }

    /// Records that a state that is live until `expires_at` exists only in the store.
    pub(super) fn record_evicted(&self, stripe: &mut Stripe, slot: Slot, expires_at: SlotTime) {
        stripe.slots_mut().record_evicted(slot, expires_at);
        self.has_evicted.store(true, Ordering::Release);
    }

    /// Evicts a state near `id` if the table is full. Returns `false` if none can be evicted.
    pub(super) fn ensure_capacity(&self, stripe: &mut Stripe, id: StateId) -> bool {
        if !self.is_full(stripe) {
            return true;
        }
        let Some(victim) = self.find_victim(stripe, id) else {
            return false;
        };
        self.evict(stripe, victim);
        true
    }

    /// Picks the first state near `id` that has the lowest rank.
    fn find_victim(&self, stripe: &mut Stripe, id: StateId) -> Option<StateId> {
        let victim = stripe
            .records()
            .near(id, EVICTION_SCAN_CELLS)
            .filter_map(|record| Some((self.rank(stripe, record)?, record.id)))
            .min_by_key(|&(rank, _)| rank)
            .map(|(_, victim)| victim);
        stripe.clear_recent_near(id, EVICTION_SCAN_CELLS);
        victim
    }

    /// Returns `None` if the state must stay in memory.
    fn rank(&self, stripe: &Stripe, record: &StateRecord) -> Option<VictimRank> {
        if self.can_drop(stripe, record) {
            Some(VictimRank::Expired)
        } else if !self.can_evict(record) {
            None
        } else if record.has_any(StateFlags::RECENT) {
            Some(VictimRank::RecentlyUsed)
        } else {
            Some(VictimRank::NotRecentlyUsed)
        }
    }

    /// Whether a state could be evicted right now in favour of `id`.
    pub(crate) fn can_evict_near(&self, id: StateId) -> bool {
        let mut stripe = self.stripes.lock(id.slot());
        self.find_victim(&mut stripe, id).is_some()
    }

    pub(crate) fn is_over_memory_limit(&self) -> bool {
        self.memory.bytes() > self.capacity.max_bytes
    }

    /// Evicts every state that can be evicted. Returns the number of live ones.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn evict_all(&self, now: SlotTime) -> u64 {
        let before = self.evictions();
        for mut stripe in self.stripes.lock_each() {
            stripe.advance(now);
            self.thin_out(&mut stripe, &(0..=u64::MAX), 1);
        }
        self.evictions() - before
    }

    /// Notices when the last evicted state has expired.
    pub(super) fn refresh_has_evicted(&self) {
        let any_evicted = || {
            self.stripes
                .lock_each()
                .any(|stripe| slots_in_stripe(stripe.index()).any(|slot| stripe.has_evicted(slot)))
        };
        if self.has_evicted() && !any_evicted() {
            self.has_evicted.swap(false, Ordering::AcqRel);
            // Check again, in case an eviction set the flag just before it was cleared.
            self.has_evicted.fetch_or(any_evicted(), Ordering::Relaxed);
        }
    }

    /// Evicts until usage is down to the [`target`], for at most one lap. Returns whether it has
    /// reached the target.
    pub(crate) fn evict_to_target(&self, now: SlotTime) -> bool {
        let mut cursor = self.cursor.lock();
        let mut finished_stripes = 0;
        // The first stripe is finished twice, because the lap may begin in its middle.
        while self.is_above_target() && finished_stripes <= STRIPE_COUNT {
            cursor.step(&self.stripes, now, |stripe, hashes| {
                self.thin_out(stripe, hashes, STATES_PER_VICTIM);
                if ends_stripe(hashes) {
                    self.shrink(stripe);
                    finished_stripes += 1;
                }
            });
        }
        !self.is_above_target()
    }

    /// Removes one in `states_per_victim` of the states in `hashes`, lowest rank first. The other
    /// candidates no longer count as recently used.
    fn thin_out(
        &self,
        stripe: &mut Stripe,
        hashes: &RangeInclusive<u64>,
        states_per_victim: usize,
    ) {
        let mut states = 0_usize;
        let mut candidates = Vec::new();
        for record in stripe.records().range(hashes) {
            states += 1;
            if let Some(rank) = self.rank(stripe, record) {
                candidates.push((rank, record.id));
            }
        }

        // The lowest bits of an id say nothing about its cell or its slot, so breaking ties by them
        // spreads the victims evenly.
        candidates.sort_unstable_by_key(|&(rank, id)| (rank, id.0.swap_bytes()));
        let victim_count = states.div_ceil(states_per_victim).min(candidates.len());
        let (victims, spared) = candidates.split_at(victim_count);
        for &(_, id) in victims {
            self.evict(stripe, id);
        }
        for &(_, id) in spared {
            stripe.clear_recent(id);
        }
    }

    fn shrink(&self, stripe: &mut Stripe) {
        if self.is_above_byte_target() {
            // Waiting for the map to become sparse would evict most keys to free few bytes.
            stripe.shrink_to_fit();
        } else {
            stripe.shrink_if_sparse();
        }
    }

    fn evict(&self, stripe: &mut Stripe, victim: StateId) {
        let record = stripe
            .records()
            .get(victim)
            .expect("the victim is in memory");
        let expires_at = stripe.expires_at(record);
        if expires_at > stripe.slot_time(victim.slot()) {
            self.record_evicted(stripe, victim.slot(), expires_at);
            stripe.index_as_evicted(victim);
            stripe.invalidate_pending_loads(victim);
            self.evictions.fetch_add(1, Ordering::Relaxed);
        }
        stripe.remove(victim);
    }

    /// Whether the state has expired, is fully committed, and has no stored row that would outlive
    /// it.
    pub(super) fn can_drop(&self, stripe: &Stripe, record: &StateRecord) -> bool {
        let blockers = if self.capacity.has_store {
            StateFlags::DIRTY | StateFlags::SHRUNK
        } else {
            StateFlags::DIRTY
        };
        !record.has_any(blockers) && stripe.has_expired(record)
    }

    /// Whether the store has an up-to-date row. Losing [`StateFlags::NEEDS_FULL_COMMIT`] is safe,
    /// because loading a row sets it again.
    fn can_evict(&self, record: &StateRecord) -> bool {
        let blockers =
            StateFlags::DIRTY | StateFlags::UNSAVED | StateFlags::SAVING | StateFlags::SHRUNK;
        self.capacity.has_store && !record.has_any(blockers)
    }

    fn is_above_target(&self) -> bool {
        self.memory.keys() > target(self.capacity.max_keys, MAX_HEADROOM_KEYS)
            || self.is_above_byte_target()
    }

    fn is_above_byte_target(&self) -> bool {
        self.memory.bytes() > target(self.capacity.max_bytes, MAX_HEADROOM_BYTES)
    }
}

/// The level that eviction reduces usage to.
fn target(capacity: u64, max_headroom: u64) -> u64 {
    nearly_all(capacity).max(capacity.saturating_sub(max_headroom))
}

/// 15/16 of `capacity`.
const fn nearly_all(capacity: u64) -> u64 {
    capacity - capacity.div_ceil(16)
}
