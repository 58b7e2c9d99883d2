//! The array of stripe locks, and prefetching into it.

use std::sync::Arc;

use crossbeam::utils::CachePadded;
use ratelimit_core::runtime::{FailPoint, fail_point};
use ratelimit_core::types::{Slot, SlotSet, StateId};

use super::slot_clocks::SlotClocks;
use super::stripe::Stripe;
use super::stripe::memory::TableMemory;
use super::stripe::prefetch::prefetch;
use super::stripe::slot_states::{SLOTS_PER_STRIPE, STRIPE_COUNT};
use super::sync::{Mutex, MutexGuard};

pub(super) type StripeGuard<'a> = MutexGuard<'a, Stripe>;

/// A handle to all stripes. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Stripes {
    locks: Arc<[CachePadded<Mutex<Stripe>>]>,
    /// By slot, for prefetching; see [`super::stripe::slot_states::SlotStates::log_address`].
    log_addresses: Arc<[usize]>,
    memory: Arc<TableMemory>,
}

impl Stripes {
    pub(super) fn new(memory: Arc<TableMemory>, clocks: &Arc<SlotClocks>, has_store: bool) -> Self {
        let stripes: Vec<Stripe> = (0..STRIPE_COUNT)
            .map(|index| Stripe::new(index, memory.clone(), clocks.clone(), has_store))
            .collect();
        let log_address = |slot| stripes[stripe_of(slot)].slots().log_address(slot);
        Self {
            log_addresses: Slot::all().map(log_address).collect(),
            locks: stripes.into_iter().map(|s| Mutex::new(s).into()).collect(),
            memory,
        }
    }

    /// Locks the stripe that contains `slot`.
    #[inline]
    pub(super) fn lock(&self, slot: Slot) -> StripeGuard<'_> {
        self.lock_index(stripe_of(slot))
    }

    #[inline]
    pub(super) fn lock_index(&self, index: usize) -> StripeGuard<'_> {
        let stripe = self.locks[index].lock();
        fail_point(FailPoint::StripeLocked);
        stripe
    }

    /// Locks each stripe in turn. Drop each guard before taking the next.
    pub(super) fn lock_each(&self) -> impl Iterator<Item = StripeGuard<'_>> {
        self.locks.iter().map(|lock| lock.lock())
    }

    /// Prefetches the home cell of `id`, where about 70 % of records are.
    #[inline]
    pub(crate) fn prefetch_home(&self, id: StateId) {
        self.memory.prefetch_cells(stripe_of(id.slot()), id, 0..1);
    }

    /// Prefetches the home cell of `id` and the next one.
    #[inline]
    pub(crate) fn prefetch_record(&self, id: StateId) {
        self.memory.prefetch_cells(stripe_of(id.slot()), id, 0..2);
    }

    /// Prefetches the cells to probe when `id` is not in its home cell.
    #[inline]
    pub(super) fn prefetch_probes(&self, id: StateId) {
        self.memory.prefetch_cells(stripe_of(id.slot()), id, 1..4);
    }

    /// Prefetches the heap-allocated buckets of `id`. This reads the record, so call
    /// [`Self::prefetch_record`] well before.
    pub(super) fn prefetch_buckets(&self, id: StateId) {
        let stripe = self.lock(id.slot());
        let record = stripe.records().get(id);
        let addresses = record.and_then(|record| record.state.prefetch_addresses());
        addresses.into_iter().flatten().for_each(prefetch);
    }

    /// Prefetches the lock and the log state of `slot`.
    #[inline]
    pub(super) fn prefetch_slot(&self, slot: Slot) {
        prefetch(std::ptr::from_ref(&self.locks[stripe_of(slot)]).addr());
        prefetch(self.log_addresses[slot.index()]);
    }
}

#[inline]
pub(super) const fn stripe_of(slot: Slot) -> usize {
    slot.index() / SLOTS_PER_STRIPE
}

pub(super) fn slots_in_stripe(index: usize) -> impl Iterator<Item = Slot> {
    Slot::group(index, SLOTS_PER_STRIPE)
}

/// The first stripe with index `from` or higher that contains one of `slots`.
pub(super) fn next_stripe(slots: &SlotSet, from: usize) -> Option<usize> {
    slots.iter().map(stripe_of).find(|&index| index >= from)
}
