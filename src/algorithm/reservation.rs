//! Reservations: permits counted up front for work whose real cost is known only afterwards.
//!
//! A reservation is an entry stored next to the key's buckets. Settling or cancelling removes the
//! entry, so a retry cannot apply twice. A reservation that is never settled stays counted in full.
//!
//! Resetting a key leaves a *reset marker* in the same list, so that the marker is stored and
//! replicated like a reservation. A refund identifies its grant only by time; without the marker,
//! refunding a grant from before the reset would remove permits granted after it.

use super::key_state::KeyState;
use super::layout::WindowLayout;
use crate::policy::Limits;
use crate::types::{Grant, ReservationId, SlotTime};

/// Maximum number of open reservations per key (2 kB). A reset marker counts as one.
pub(crate) const MAX_RESERVATIONS: usize = 64;

/// The id of the reset marker, which cannot be settled.
const RESET_MARKER: ReservationId = ReservationId(u64::MAX);

/// Approximate overhead of a key's entry in its stripe's reservation map.
const MAP_ENTRY_BYTES: usize = 64;

/// A reservation or a reset marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReservationEntry {
    pub(crate) id: ReservationId,
    /// The estimate, and when it was counted.
    pub(crate) grant: Grant,
    /// The first time at which it can no longer be settled.
    pub(crate) expires_at: SlotTime,
}

impl ReservationEntry {
    fn is_open(&self, now: SlotTime) -> bool {
        self.id != RESET_MARKER && self.expires_at > now
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no open reservation has this id; it was settled, cancelled or has expired")]
pub(crate) struct UnknownReservation;

/// The reservations of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Reservations {
    entries: Vec<ReservationEntry>,
}

impl Reservations {
    pub(crate) const fn new() -> Self {
        Self {
            entries: Vec::new(),
        }
    }

    /// The reservations that can still be settled at `now`.
    pub(crate) fn open_at(&self, now: SlotTime) -> impl Iterator<Item = &ReservationEntry> {
        self.entries.iter().filter(move |entry| entry.is_open(now))
    }

    /// All entries, including expired ones and the reset marker.
    pub(crate) fn entries(&self) -> &[ReservationEntry] {
        &self.entries
    }

    /// Heap usage, including the map entry. Zero if nothing was ever inserted.
    pub(crate) const fn heap_bytes(&self) -> usize {
        match self.entries.capacity() {
            0 => 0,
            capacity => capacity * size_of::<ReservationEntry>() + MAP_ENTRY_BYTES,
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The time at which the last entry expires.
    pub(crate) fn expires_at(&self) -> SlotTime {
        let expiries = self.entries.iter().map(|entry| entry.expires_at);
        expiries.max().unwrap_or_default()
    }

    pub(crate) fn is_full(&self, now: SlotTime) -> bool {
        let live = self.entries.iter().filter(|entry| entry.expires_at > now);
        live.count() >= MAX_RESERVATIONS
    }

    /// Records a reservation whose estimate has just been counted, and drops expired entries.
    pub(crate) fn insert(&mut self, entry: ReservationEntry, now: SlotTime) {
        self.entries.retain(|entry| entry.expires_at > now);
        self.entries.push(entry);
    }

    /// Replaces a reservation's estimate with the `actual` cost.
    ///
    /// Unused permits are refunded from the bucket they were counted in. Additional permits are
    /// counted at `now`, even beyond the limit, because they have already been used.
    pub(crate) fn settle(
        &mut self,
        state: &mut KeyState,
        limits: &Limits,
        id: ReservationId,
        actual: u64,
        now: SlotTime,
    ) -> Result<(), UnknownReservation> {
        let index = (self.entries.iter())
            .position(|entry| entry.id == id && entry.is_open(now))
            .ok_or(UnknownReservation)?;
        let estimate = self.entries.swap_remove(index).grant;
        if actual < estimate.cost {
            let cost = estimate.cost - actual;
            state.refund(limits, Grant { cost, ..estimate }, now);
        } else if actual > estimate.cost {
            state.count(limits, actual - estimate.cost, now);
        }
        Ok(())
    }

    /// Clears `state` and all reservations. Leaves a reset marker until the cleared data would have
    /// expired.
    pub(crate) fn reset(&mut self, state: &mut KeyState, layout: &WindowLayout, now: SlotTime) {
        let expires_at = state.expires_at(layout).max(self.expires_at());
        state.reset();
        self.entries.clear();
        if expires_at > now {
            self.entries.push(ReservationEntry {
                id: RESET_MARKER,
                grant: Grant { at: now, cost: 0 },
                expires_at,
            });
        }
    }

    /// Keeps the reset marker until the cleared grants would have expired under the key's new
    /// `layout` too, since a refund of them could find a live bucket until then.
    pub(crate) fn extend_reset_marker(&mut self, layout: &WindowLayout) {
        for marker in self.entries.iter_mut().filter(|e| e.id == RESET_MARKER) {
            for spec in layout.specs() {
                marker.expires_at = marker.expires_at.max(spec.bucket_expiry(marker.grant.at));
            }
        }
    }

    /// Returns `true` if the key was reset after `time`, or within the same millisecond.
    pub(crate) fn was_reset_after(&self, time: SlotTime, now: SlotTime) -> bool {
        self.entries.iter().any(|entry| {
            entry.id == RESET_MARKER && entry.expires_at > now && time <= entry.grant.at
        })
    }
}

impl FromIterator<ReservationEntry> for Reservations {
    fn from_iter<I: IntoIterator<Item = ReservationEntry>>(entries: I) -> Self {
        Self {
            entries: entries.into_iter().take(MAX_RESERVATIONS).collect(),
        }
    }
}
