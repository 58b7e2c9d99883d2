//! What is done in the background: forgetting what has expired, handing changed states to the
//! checkpoint, and making room.

use std::sync::atomic::Ordering;

use super::codec::encode_row;
use super::slot_states::SLOTS;
use super::stripe::Stripe;
use super::striped::{STRIPES, Size, Table};
use crate::algorithm::StateFlags;
use crate::algorithm::reservation::Reservations;
use crate::types::{Slot, SlotTime, StateId};

/// Most rows handed out under one lock; few in tests, so that more comes in between.
pub(super) const ROWS_MAX: usize = if cfg!(test) { 3 } else { 256 };

/// How many places to look at for a state to evict.
const EVICTION_LOOKS: usize = 32;

/// In how many places changed states are saved where one is to be evicted: more than are looked at for
/// that, so that the next keys find room as well.
const SAVED_NEAR: usize = 8 * EVICTION_LOOKS;

/// How far a checkpoint has come.
#[derive(Debug, Default)]
pub(crate) struct CheckpointCursor {
    stripe: usize,
    /// Of the stripe before; those that are left, the first in order at the end.
    ids: Vec<StateId>,
}

/// So many states, or bytes of them, a table may always hold beyond its capacity for a while: more than
/// one group brings to a small table.
const EXCESS_MIN: u64 = if cfg!(test) { 16 } else { 4096 };

impl Table {
    /// Appends rows of states that changed since they were last handed out, a bounded number;
    /// false when all stripes have been gone through. The rows' states are not evicted until
    /// [`Table::saved`] says that they are written.
    pub(crate) fn collect_unsaved(
        &self,
        cursor: &mut CheckpointCursor,
        rows: &mut Vec<(StateId, Vec<u8>)>,
    ) -> bool {
        while cursor.ids.is_empty() {
            if cursor.stripe >= STRIPES {
                return false;
            }
            let stripe = self.lock_nth(cursor.stripe);
            cursor.stripe = cursor.stripe.saturating_add(1);
            let unsaved = stripe
                .records
                .iter()
                .filter(|r| r.state.flags.has(StateFlags::UNSAVED));
            cursor.ids.extend(unsaved.map(|record| record.id));
            drop(stripe);
            // Taken from the end, in order: the store puts a row in beside the last one, without looking
            // for its place.
            cursor.ids.sort_unstable_by(|one, other| other.cmp(one));
        }
        let from = cursor.ids.len().saturating_sub(ROWS_MAX);
        let mut stripe = self.lock_nth(cursor.stripe.saturating_sub(1));
        self.encode_changed(&mut stripe, cursor.ids.drain(from..).rev(), rows);
        true
    }

    /// Appends rows as [`Table::unsaved`] does, of changed states that lie near the place of `id`: when
    /// they are written, a state may be evicted there.
    pub(crate) fn collect_unsaved_near(&self, id: StateId, rows: &mut Vec<(StateId, Vec<u8>)>) {
        let mut stripe = self.lock(id);
        let near = stripe.records.near(id, SAVED_NEAR);
        let unsaved = near.filter(|record| record.state.flags.has(StateFlags::UNSAVED));
        let ids: Vec<StateId> = unsaved.map(|record| record.id).collect();
        self.encode_changed(&mut stripe, ids.into_iter(), rows);
    }

    fn encode_changed(
        &self,
        stripe: &mut Stripe,
        ids: impl Iterator<Item = StateId>,
        rows: &mut Vec<(StateId, Vec<u8>)>,
    ) {
        let none = Reservations::default();
        for id in ids {
            let Some(state) = stripe.records.get_mut(id) else {
                continue;
            };
            let reservations = stripe.reservations.get(&id).unwrap_or(&none);
            rows.push((
                id,
                encode_row(id, state, &self.layouts.get(state.layout), reservations),
            ));
            if state.flags.has(StateFlags::UNSAVED) {
                stripe.unsaved = stripe.unsaved.saturating_sub(1);
            }
            state.flags.clear(StateFlags::UNSAVED);
            state.flags.set(StateFlags::SAVING);
        }
    }

    /// How many states changed since they were last handed to a checkpoint.
    pub(crate) fn unsaved_count(&self) -> u64 {
        let of_stripes = (0..STRIPES).map(|n| self.lock_nth(n).unsaved);
        of_stripes.fold(0, u64::saturating_add)
    }

    /// The same, by looking at all states.
    #[cfg(test)]
    pub(crate) fn count_unsaved_by_scan(&self) -> u64 {
        let marked = |stripe: &Stripe| {
            let records = stripe.records.iter();
            records
                .filter(|record| record.state.flags.has(StateFlags::UNSAVED))
                .count() as u64
        };
        (0..STRIPES).map(|n| marked(&self.lock_nth(n))).sum()
    }

    /// The bytes of all states and what belongs to them, by looking at each.
    #[cfg(test)]
    pub(crate) fn count_bytes_by_scan(&self) -> u64 {
        let bytes = |stripe: &Stripe| {
            let heap = stripe.records.iter().map(|it| it.state.heap_bytes());
            let reserved = stripe.reservations.values().map(Reservations::bytes);
            stripe.records.bytes() + heap.sum::<usize>() + reserved.sum::<usize>()
        };
        let of_stripes = (0..STRIPES).map(|n| bytes(&self.lock_nth(n)) as u64);
        of_stripes.sum()
    }

    /// Notes that the rows of these states are in the store.
    pub(crate) fn mark_saved(&self, rows: &[(StateId, Vec<u8>)]) {
        for (id, _) in rows {
            let mut stripe = self.lock(*id);
            if let Some(state) = stripe.records.get_mut(*id) {
                state.flags.clear(StateFlags::SAVING);
                if !state.flags.has(StateFlags::UNSAVED) {
                    state.flags.clear(StateFlags::SHRUNK);
                }
            }
        }
    }

    /// Forgets the states that count nothing any more by their slots' clocks, when the node's shows `now`;
    /// returns how many. A few of a large table may be left for the next time: a stripe is looked through
    /// piece by piece, so that nobody waits long for it, and what is removed lets others move up.
    pub(crate) fn sweep(&self, now: SlotTime) -> u64 {
        let mut swept = 0u64;
        for piece in 0.. {
            let of_stripes = (0..STRIPES).filter_map(|n| self.sweep_piece(n, piece, now));
            let Some(more) = of_stripes.reduce(u64::saturating_add) else {
                break;
            };
            swept = swept.saturating_add(more);
        }
        if swept > 0 {
            Slot::all().step_by(SLOTS).for_each(|it| self.shrink(it));
        }
        let counts = |slot| self.evicted_until(slot) > self.slot_now(slot, now);
        let some_count = || Slot::all().any(counts);
        if self.some_evicted.load(Ordering::Relaxed) && !some_count() {
            self.some_evicted.swap(false, Ordering::AcqRel);
            // Looked at again, for what was evicted meanwhile.
            self.some_evicted.fetch_or(some_count(), Ordering::Relaxed);
        }
        swept
    }

    /// Frees the numbers of shapes that neither a state nor a policy has any more, if they run short. Then
    /// each stripe is locked until all its states are looked at, so that this is not for every sweep.
    pub(crate) fn release_unused_layouts(&self) {
        self.layouts.release((0..STRIPES).map(|n| {
            let stripe = self.lock_nth(n);
            let states = stripe.records.iter();
            states.map(|record| record.state.layout).collect()
        }));
    }

    /// Gives back what memory the stripe of a slot needs no more.
    pub(super) fn shrink(&self, slot: Slot) {
        let mut stripe = self.lock_slot(slot);
        let before = Size::of(&stripe);
        stripe.records.shrink();
        self.account(StateId::first_in_slot(slot), &stripe, &before);
    }

    /// Sweeps a piece of a stripe; `None` if it has no such piece.
    fn sweep_piece(&self, n: usize, piece: usize, now: SlotTime) -> Option<u64> {
        let mut stripe = self.lock_nth(n);
        stripe.advance(now);
        let dead = stripe.records.piece(piece)?.filter(|record| {
            let state = (record.id, &record.state);
            stripe.may_drop(state, &self.layouts, self.capacity.can_evict)
        });
        let dead: Vec<StateId> = dead.map(|record| record.id).collect();
        self.remove(&mut stripe, &dead);
        Some(u64::try_from(dead.len()).unwrap_or(u64::MAX))
    }

    /// See [`Stripe::may_drop`].
    fn may_drop(&self, stripe: &Stripe, id: StateId) -> bool {
        let state = stripe.records.get(id);
        state.is_some_and(|it| stripe.may_drop((id, it), &self.layouts, self.capacity.can_evict))
    }

    /// Whether the states have grown beyond the bytes that they may take.
    pub(crate) fn is_over_memory_limit(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.capacity.max_bytes
    }

    /// Whether a commit that is taken in may have to wait for the store: for states that were evicted, or for
    /// room, which there may be only once others are saved.
    pub(crate) fn may_need_store(&self) -> bool {
        let is_nearly_full = || {
            self.keys.load(Ordering::Relaxed) >= most_of(self.capacity.max_keys)
                || self.bytes.load(Ordering::Relaxed) > most_of(self.capacity.max_bytes)
        };
        self.capacity.can_evict && (self.some_evicted.load(Ordering::Relaxed) || is_nearly_full())
    }

    /// Whether another state needs more memory than the table may take.
    pub(super) fn lacks_room(&self, stripe: &Stripe) -> bool {
        let growth = u64::try_from(stripe.records.growth_bytes()).unwrap_or(u64::MAX);
        self.keys.load(Ordering::Relaxed) >= self.capacity.max_keys
            || self.bytes.load(Ordering::Relaxed).saturating_add(growth) > self.capacity.max_bytes
    }

    /// Whether so many more states would fill the table by more than an eighth above its capacity, or by
    /// [`EXCESS_MIN`], if that is more: what was taken in cannot be evicted before it is saved.
    pub(super) fn is_overfull(&self, more: u64) -> bool {
        let keys = self.keys.load(Ordering::Relaxed);
        let bytes = self.bytes.load(Ordering::Relaxed);
        let above = |most: u64| most.saturating_add((most / 8).max(EXCESS_MIN));
        more > 0
            && (keys.saturating_add(more) > above(self.capacity.max_keys)
                || bytes > above(self.capacity.max_bytes))
    }

    /// Makes room in all stripes, until a sixteenth of the table is free or nothing is left that
    /// may go: first what has not been used since the last time around. It begins with the stripe at which
    /// the last call ended, so that all keys have to go alike.
    pub(crate) fn make_room(&self, now: SlotTime) {
        let first = self.room_from.load(Ordering::Relaxed);
        for spare_recent in [true, false] {
            for n in (first..STRIPES).chain(0..first) {
                let keys = self.keys.load(Ordering::Relaxed);
                let excess = keys.saturating_sub(most_of(self.capacity.max_keys));
                let bytes = self.bytes.load(Ordering::Relaxed);
                if excess == 0 && bytes <= most_of(self.capacity.max_bytes) {
                    self.room_from.store(n, Ordering::Relaxed);
                    return;
                }
                let share = keys.div_ceil(STRIPES as u64).min(excess.max(keys / 16));
                self.make_room_in(
                    n,
                    usize::try_from(share).unwrap_or(1).max(1),
                    spare_recent,
                    now,
                );
            }
        }
    }

    /// Evicts all that may be; returns how many.
    #[cfg(test)]
    pub(crate) fn evict_all(&self, now: SlotTime) -> u64 {
        let before = self.evictions.load(Ordering::Relaxed);
        for n in 0..STRIPES {
            self.make_room_in(n, usize::MAX, false, now);
        }
        self.evictions
            .load(Ordering::Relaxed)
            .saturating_sub(before)
    }

    fn make_room_in(&self, n: usize, most: usize, spare_recent: bool, now: SlotTime) {
        let mut stripe = self.lock_nth(n);
        stripe.advance(now);
        let spared = |marks: StateFlags| spare_recent && marks.has(StateFlags::RECENT);
        let may_go =
            |id| self.may_drop(&stripe, id) || self.capacity.can_evict && stripe.may_evict(id);
        let unspared = stripe
            .records
            .iter()
            .filter(|record| !spared(record.state.flags));
        let victims = unspared.map(|record| record.id).filter(|id| may_go(*id));
        let victims: Vec<StateId> = victims.take(most).collect();
        for victim in &victims {
            self.evict(&mut stripe, *victim);
        }
        // Only so are the bytes of the records themselves given back.
        if let Some(first) = victims.first() {
            let before = Size::of(&stripe);
            if self.bytes.load(Ordering::Relaxed) > most_of(self.capacity.max_bytes) {
                // Also where many stay: else nearly all that may go would be evicted, in all stripes, for few
                // bytes.
                stripe.records.shrink_to_fit();
            } else {
                stripe.records.shrink();
            }
            self.account(*first, &stripe, &before);
        }
        for record in stripe.records.iter_mut() {
            record.state.flags.clear(StateFlags::RECENT);
        }
    }

    /// Makes room for `id` in its stripe: drops a state nearby that has expired, else evicts one
    /// that the store has, of those the first not used since the last time around (second chance).
    pub(super) fn evict_one(&self, stripe: &mut Stripe, id: StateId) -> bool {
        let Some(victim) = self.victim(stripe, id) else {
            return false;
        };
        self.evict(stripe, victim);
        true
    }

    /// Whether [`Table::evict_one`] would find one now.
    pub(crate) fn can_evict_near(&self, id: StateId) -> bool {
        self.victim(&mut self.lock(id), id).is_some()
    }

    fn victim(&self, stripe: &mut Stripe, id: StateId) -> Option<StateId> {
        let near: Vec<(StateId, bool)> = stripe
            .records
            .near(id, EVICTION_LOOKS)
            .map(|record| {
                let recent = record.state.flags.has(StateFlags::RECENT);
                record.state.flags.clear(StateFlags::RECENT);
                (record.id, recent)
            })
            .collect();
        let expired = near.iter().find(|(id, _)| self.may_drop(stripe, *id));
        let may_evict =
            |(id, _): &&(StateId, bool)| self.capacity.can_evict && stripe.may_evict(*id);
        let unused = || near.iter().filter(|(_, recent)| !recent).find(may_evict);
        let victim = expired
            .or_else(unused)
            .or_else(|| near.iter().find(may_evict));
        victim.map(|(id, _)| *id)
    }

    /// Removes a state that may go; if it still counts, notes that the store has it.
    fn evict(&self, stripe: &mut Stripe, victim: StateId) {
        if let Some(expires_at) = stripe.expires_at(victim, &self.layouts)
            && expires_at > stripe.time_of(victim)
        {
            self.note_evicted(victim.slot(), expires_at);
            stripe.evictions = stripe.evictions.wrapping_add(1);
            self.evictions.fetch_add(1, Ordering::Relaxed);
        }
        self.remove(stripe, &[victim]);
    }
}

/// Fifteen sixteenths: how full the table is left when room was made.
const fn most_of(capacity: u64) -> u64 {
    capacity.saturating_sub(capacity.div_ceil(16))
}
