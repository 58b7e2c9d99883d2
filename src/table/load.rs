//! States that come from the store, at the start or one by one when a key is asked for that was evicted;
//! and what commits say of them.

use super::codec::{CodecError, DecodedState, decode_row};
use super::commit_record::{CommitEntry, SlotGroup};
use super::one_bucket::SingleBucketUpdate;
use super::record_map::RecordIndex;
use super::stripe::{Stripe, mark_unsaved};
use super::striped::{Size, Table};
use crate::algorithm::layout::{LayoutId, LayoutPins, TooManyLayouts};
use crate::algorithm::{KeyState, StateFlags};
use crate::types::{Position, Slot, SlotTime, StateId};

/// What a state is marked with when a commit changes it. It was used, if elsewhere: without that mark the
/// busiest keys of other owners would be evicted before any that is asked for here.
const TAKEN_IN: u8 = StateFlags::SHRUNK | StateFlags::RECENT;

/// What became of a state that was asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReloadOutcome {
    /// Ask again.
    Retry,
    /// The store has nothing that counts: ask again with [`super::Asked::absent_at`] set.
    Absent,
    /// It counts, but the table has no room for it now.
    TableFull,
}

/// Why stored bytes were not taken in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TableLoadError {
    /// The bytes are damaged.
    #[error(transparent)]
    Corrupt(#[from] CodecError),
    /// See [`TooManyLayouts`].
    #[error(transparent)]
    Layouts(#[from] TooManyLayouts),
    /// A commit says a part of what a key counts, whose other counts were lost here and still matter.
    #[error("the counts of state {0} before this commit were lost here")]
    Quarantined(StateId),
    /// The store cannot read what it has of a state.
    #[error("the stored row of state {0} cannot be read")]
    Unreadable(StateId),
}

impl Table {
    /// Takes a stored row in, at the start, if its slot is held. What no longer counts by its slot's
    /// clock when the node's shows `now` is left out; what finds no room stays in the store and is
    /// fetched when it is asked for.
    pub(crate) fn load_row(
        &self,
        id: StateId,
        row: &[u8],
        now: SlotTime,
    ) -> Result<(), TableLoadError> {
        let mut stripe = self.lock(id);
        if !stripe.slots.holds(id.slot()) {
            return Ok(());
        }
        let (now, mut pins) = (stripe.slots.time_of(id, now), LayoutPins::default());
        match self.read_row(id, row, now, &mut pins)? {
            ReadRow::Nothing => {}
            ReadRow::Quarantine(since) => {
                stripe.quarantine.insert(id, since);
            }
            ReadRow::State(_, _, expires_at) if self.lacks_room(&stripe) => {
                self.note_evicted(id.slot(), expires_at);
            }
            ReadRow::State(state, decoded, _) => {
                self.put(&mut stripe, id, state, Some(decoded));
            }
        }
        Ok(())
    }

    /// Makes a state what a commit says that it is; if the entry is not whole, what the state had
    /// before is here. The store's row of it is older.
    pub(super) fn take_entry(&self, stripe: &mut Stripe, entry: &mut CommitEntry, shape: LayoutId) {
        let now = stripe.time_of(entry.id);
        if entry.is_full {
            let before = stripe.clear(entry.id);
            self.account_heap(before, 0);
        }
        let place = stripe.records.find(entry.id).unwrap_or_else(|| {
            let mut state = KeyState::new();
            state.layout = shape;
            self.put(stripe, entry.id, state, None)
        });
        let Some(state) = stripe.records.at(place) else {
            return;
        };
        let heap = state.heap_bytes();
        if state.layout != shape {
            // At a start the state's row may be newer than the commit.
            let ever = SlotTime::MAX;
            state.change_layout(&self.layouts.get(state.layout), &entry.state.layout, ever);
            state.layout = shape;
        }
        // Nobody counts here, which is what drops old buckets elsewhere: first, so that the state takes
        // no more room than it does there.
        state.drop_expired(&entry.state.layout, now);
        for (n, list) in entry.state.buckets.lists().into_iter().enumerate() {
            for bucket in list {
                state.raise(n, *bucket);
            }
        }
        // What the commit tells of may be old as well.
        state.drop_expired(&entry.state.layout, now);
        mark_unsaved(&mut state.flags, TAKEN_IN, &mut stripe.unsaved);
        state.flags.clear(StateFlags::COPIED);
        if !entry.state.reservations.is_empty() {
            state.flags.set(StateFlags::RESERVED);
            let reservations = std::mem::take(&mut entry.state.reservations);
            self.account_heap(0, reservations.bytes());
            stripe.reservations.insert(entry.id, reservations);
        }
        self.account_heap(heap, state.heap_bytes());
    }

    /// The slot is as far as the group brings it, and its clock.
    pub(super) fn note_applied(&self, stripe: &mut Stripe, group: &SlotGroup<'_>) {
        let reached = stripe
            .slots
            .applied(group.slot, group.position, group.clock);
        self.clocks.set_replica_time(group.slot, reached);
    }

    /// [`Table::take_entry`] of one that sets one bucket of the state at `place`.
    pub(super) fn take_one(
        &self,
        stripe: &mut Stripe,
        place: RecordIndex,
        one: SingleBucketUpdate,
        shape: LayoutId,
    ) {
        let now = stripe.time_of(one.id);
        if let Some(state) = stripe.records.at(place)
            && state.layout == shape
            && state.raise_in_place(one.bucket, one.spec, now)
        {
            mark_unsaved(&mut state.flags, TAKEN_IN, &mut stripe.unsaved);
            state.flags.clear(StateFlags::COPIED);
        } else {
            self.take_entry(stripe, &mut one.into(), shape);
        }
    }

    /// Brings a held slot's position and clock up to what the last checkpoint stored, before commits are
    /// replayed.
    pub(crate) fn restore_position(&self, slot: Slot, at: Position, clock: SlotTime) {
        self.note_epoch(at.epoch);
        let mut stripe = self.lock_slot(slot);
        stripe.slots.replayed(slot, at, clock);
    }

    /// Takes in the row of a state that was asked for ([`super::Outcome::Cold`]), or that there is
    /// none. Does nothing if the state is there by now, or if something was evicted from its
    /// stripe since, so that the row may be too old: then the question, asked again, is answered
    /// `Cold` again.
    pub(crate) fn reload_state(
        &self,
        id: StateId,
        row: Option<&[u8]>,
        evictions: u64,
        now: SlotTime,
    ) -> Result<ReloadOutcome, TableLoadError> {
        let awaits = |stripe: &mut Stripe| {
            let reached = stripe.decide_at(id, now)?;
            let is_awaited = stripe.evictions == evictions && stripe.records.get(id).is_none();
            is_awaited.then_some(reached)
        };
        let Some(reached) = awaits(&mut self.lock(id)) else {
            return Ok(ReloadOutcome::Retry);
        };
        // Without the lock: a long row would hold up the stripe's other keys.
        let mut pins = LayoutPins::default();
        let read = row
            .map(|row| self.read_row(id, row, reached, &mut pins))
            .transpose();
        let mut stripe = self.lock(id);
        let stripe = &mut *stripe;
        if awaits(stripe).is_none() {
            return Ok(ReloadOutcome::Retry);
        }
        // A key in quarantine is not asked for here; one that was in it has no counts.
        if let Some(ReadRow::State(state, decoded, _)) = read? {
            if self.lacks_room(stripe) && !self.evict_one(stripe, id) {
                return Ok(ReloadOutcome::TableFull);
            }
            self.put(stripe, id, state, Some(decoded));
            return Ok(ReloadOutcome::Retry);
        }
        Ok(ReloadOutcome::Absent)
    }

    /// Denies a key for one window from when the node's clock shows `now`: its counts were damaged. Since
    /// when that is by its slot's clock.
    pub(crate) fn quarantine(&self, id: StateId, now: SlotTime) -> SlotTime {
        let mut stripe = self.lock(id);
        let since = stripe.slots.time_of(id, now);
        stripe.quarantine.insert(id, since);
        // What is known of it is not all, and must not be written over the row that says so.
        self.remove(&mut stripe, &[id]);
        since
    }

    /// What a row says at `now` by its slot's clock; `pins` must be kept until the state is in the table.
    pub(super) fn read_row(
        &self,
        id: StateId,
        row: &[u8],
        now: SlotTime,
        pins: &mut LayoutPins,
    ) -> Result<ReadRow, TableLoadError> {
        let decoded = decode_row(id, row)?;
        if let Some(since) = decoded.quarantined_since {
            return Ok(ReadRow::Quarantine(since));
        }
        let mut state = KeyState::new();
        state.set_all(decoded.buckets.lists());
        let expires_at = state
            .expires_at(&decoded.layout)
            .max(decoded.reservations.expires_at());
        if expires_at <= now {
            return Ok(ReadRow::Nothing);
        }
        // Not before: the store keeps rows that have expired for long, maybe of more shapes than there are
        // numbers.
        state.layout = self.layouts.intern_pinned(decoded.layout, pins)?;
        // The journal, or a replica, may have it in an earlier shape only: they must hold it whole before
        // they hold buckets of this one.
        state.flags.set(StateFlags::WHOLE);
        Ok(ReadRow::State(state, decoded, expires_at))
    }

    /// Adds a state that is not there yet, and what belongs to it; where it is.
    pub(super) fn put(
        &self,
        stripe: &mut Stripe,
        id: StateId,
        mut state: KeyState,
        decoded: Option<DecodedState>,
    ) -> RecordIndex {
        if let Some(decoded) = decoded
            && !decoded.reservations.is_empty()
        {
            state.flags.set(StateFlags::RESERVED);
            self.account_heap(0, decoded.reservations.bytes());
            stripe.reservations.insert(id, decoded.reservations);
        }
        let before = Size::of(stripe);
        self.account_heap(0, state.heap_bytes());
        let place = stripe.records.insert(id, state);
        self.account(id, stripe, &before);
        place
    }
}

/// Whether nothing more is lost of a key in quarantine `since` then, once an entry is taken in that was
/// committed when the slot's clock showed `clock`: it says all, or what was lost was reset or counts no
/// more.
pub(super) fn ends_quarantine(entry: &CommitEntry, clock: SlotTime, since: SlotTime) -> bool {
    let over = since
        .plus_ms(entry.state.layout.longest_window_ms())
        .plus_ms(1);
    // A reset may itself have found the damage, in the same millisecond.
    let is_reset = entry.state.reservations.was_reset_after(since, clock);
    (entry.is_full && clock > since) || is_reset || clock >= over
}

/// The state of an entry that says a part of what counts, where the rest was lost.
pub(super) fn lost(
    stripe: &Stripe,
    group: &SlotGroup<'_>,
    entries: &[(CommitEntry, LayoutId)],
) -> Option<StateId> {
    let mut entries = entries.iter().map(|(entry, _)| entry);
    let lost = entries.find(|entry| {
        let since = stripe.quarantine.get(&entry.id);
        since.is_some_and(|since| !ends_quarantine(entry, group.clock, *since))
    });
    lost.map(|entry| entry.id)
}

/// What a row says.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "it lives for a moment, on the stack"
)]
pub(super) enum ReadRow {
    /// The state counts nothing any more.
    Nothing,
    /// The state, what belongs to it, and when it stops to count.
    State(KeyState, DecodedState, SlotTime),
    /// The counts were lost at this time.
    Quarantine(SlotTime),
}
