//! Reserve and settle: permits counted at once for work whose cost is known only afterwards.
//!
//! A reservation is an entry beside the key's buckets: its id, where it was counted, and how long
//! it stays open. It is settled or cancelled at most once, whoever repeats it, since its entry is
//! then gone. One that is never settled stays counted in full.
//!
//! A reset leaves an entry as well, so that it goes wherever reservations go: a refund names its grant by
//! the time only, and one from before the reset would take the grants of others away.

use super::key_state::KeyState;
use super::layout::WindowLayout;
use crate::policy::Limits;
use crate::types::{Grant, ReservationId, SlotTime};

/// Most open reservations of one key: two kilobytes. A reset takes the place of one for a window.
pub(crate) const MAX_RESERVATIONS: usize = 64;

/// Names the entry that a reset leaves, which nobody can settle.
const RESET: ReservationId = ReservationId(u64::MAX);

/// Bytes that a key's place among those with reservations takes.
const ENTRY_BYTES: usize = 64;

/// One open reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReservationEntry {
    /// Its name.
    pub(crate) id: ReservationId,
    /// Where its estimate was counted.
    pub(crate) grant: Grant,
    /// From this time on it can no longer be settled.
    pub(crate) expires_at: SlotTime,
}

/// The open reservations of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Reservations {
    open: Vec<ReservationEntry>,
}

/// No open reservation has this id: it was settled, cancelled or has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no open reservation has this id; it was settled, cancelled or has expired")]
pub(crate) struct UnknownReservation;

impl ReservationEntry {
    fn is_open(&self, now: SlotTime) -> bool {
        self.id != RESET && self.expires_at > now
    }
}

impl Reservations {
    /// Those that are open at `now`.
    pub(crate) fn open_at(&self, now: SlotTime) -> impl Iterator<Item = &ReservationEntry> {
        self.open.iter().filter(move |open| open.is_open(now))
    }

    /// All entries, expired ones included.
    pub(crate) fn entries(&self) -> &[ReservationEntry] {
        &self.open
    }

    /// Bytes that they take, with their key's place among those with reservations; 0 if there never was one.
    pub(crate) const fn bytes(&self) -> usize {
        match self.open.capacity() {
            0 => 0,
            room => room
                .saturating_mul(size_of::<ReservationEntry>())
                .saturating_add(ENTRY_BYTES),
        }
    }

    /// Whether there is no entry at all.
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// The latest time at which an entry expires.
    pub(crate) fn expires_at(&self) -> SlotTime {
        self.open
            .iter()
            .map(|open| open.expires_at)
            .max()
            .unwrap_or_default()
    }

    /// Whether no other one may be opened at `now`.
    pub(crate) fn is_full(&self, now: SlotTime) -> bool {
        let taken = self.open.iter().filter(|open| open.expires_at > now);
        taken.count() >= MAX_RESERVATIONS
    }

    /// Remembers a reservation whose estimate was just counted.
    pub(crate) fn insert(&mut self, open: ReservationEntry, now: SlotTime) {
        self.open.retain(|old| old.expires_at > now);
        self.open.push(open);
    }

    /// Replaces the estimate by `actual`: gives the rest back where it was counted, or counts the
    /// excess at `now`, beyond the limit if need be: it has been used already.
    pub(crate) fn settle(
        &mut self,
        state: &mut KeyState,
        limits: &Limits,
        id: ReservationId,
        actual: u64,
        now: SlotTime,
    ) -> Result<(), UnknownReservation> {
        let at = self
            .open
            .iter()
            .position(|open| open.id == id && open.is_open(now));
        let open = self.open.swap_remove(at.ok_or(UnknownReservation)?);
        let (rest, excess) = (
            open.grant.cost.saturating_sub(actual),
            actual.saturating_sub(open.grant.cost),
        );
        if rest > 0 {
            state.refund(
                limits,
                Grant {
                    cost: rest,
                    ..open.grant
                },
                now,
            );
        }
        if excess > 0 {
            state.count(limits, excess, now);
        }
        Ok(())
    }

    /// Forgets the counts of `state` and all reservations, and remembers for as long as any of that would
    /// have counted that it did.
    pub(crate) fn reset(&mut self, state: &mut KeyState, shape: &WindowLayout, now: SlotTime) {
        let expires_at = state.expires_at(shape).max(self.expires_at());
        state.reset();
        self.open.clear();
        if expires_at > now {
            self.open.push(ReservationEntry {
                id: RESET,
                grant: Grant { at: now, cost: 0 },
                expires_at,
            });
        }
    }

    /// Has a reset be remembered for as long as what it forgot would have counted under `shape` too, the new
    /// one of the state: for so long a refund of that finds a bucket to take from.
    pub(crate) fn extend_reset_marker(&mut self, shape: &WindowLayout) {
        for reset in self.open.iter_mut().filter(|open| open.id == RESET) {
            let at = reset.grant.at;
            let left = shape.specs().iter().map(|span| span.bucket_expiry(at));
            reset.expires_at = reset.expires_at.max(left.max().unwrap_or_default());
        }
    }

    /// Whether a reset has forgotten what was granted at `at`, or may have: in the same millisecond.
    pub(crate) fn was_reset_after(&self, at: SlotTime, now: SlotTime) -> bool {
        let is_reset = |open: &ReservationEntry| open.id == RESET && open.expires_at > now;
        self.open
            .iter()
            .any(|open| is_reset(open) && at <= open.grant.at)
    }
}

impl FromIterator<ReservationEntry> for Reservations {
    fn from_iter<I: IntoIterator<Item = ReservationEntry>>(entries: I) -> Self {
        Self {
            open: entries.into_iter().take(MAX_RESERVATIONS).collect(),
        }
    }
}
