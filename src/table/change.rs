//! Changes of a state other than by a check: reservations, refunds, resets; and what an admin sees.

use super::decide::{CheckOutcome, KeyQuery, quarantine_outcome};
use super::record_map::RecordIndex;
use super::stripe::Stripe;
use super::striped::Table;
use crate::algorithm::reservation::{ReservationEntry, Reservations, UnknownReservation};
use crate::algorithm::window::{Bucket, live_buckets};
use crate::algorithm::{KeyState, StateFlags};
use crate::types::{Grant, ReservationId, SlotTime, StateId};

/// A change of a state other than by a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyUpdate {
    /// Give back what a check counted, unless a reset has forgotten it.
    Refund(Grant),
    /// Replace a reservation's estimate by what was used; 0 gives all of it back.
    Settle(ReservationId, u64),
    /// Forget all counts and reservations, and that counts of the key were lost.
    Reset,
}

/// Why a change was not made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UpdateError {
    /// See [`CheckOutcome::NotLoaded`].
    #[error("the state must be read from the store first")]
    NotLoaded {
        /// Evictions of the stripe so far.
        evictions: u64,
    },
    /// See [`CheckOutcome::NotServed`].
    #[error("the key's slot is not served here")]
    NotServed,
    /// The reservation is not open.
    #[error(transparent)]
    UnknownReservation(#[from] UnknownReservation),
}

/// What to remember of a cost that is counted now and settled later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReservationRequest {
    /// Its name, unique for the key.
    pub(crate) id: ReservationId,
    /// How long it may be settled.
    pub(crate) ttl_ms: u64,
}

/// What there is of a state at one time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyDetails {
    /// That time, on the slot's clock.
    pub(crate) at: SlotTime,
    /// The buckets that count, limit by limit.
    pub(crate) buckets: Vec<Vec<Bucket>>,
    /// The open reservations.
    pub(crate) reservations: Vec<ReservationEntry>,
    /// Time left in quarantine; 0 if it is in none.
    pub(crate) quarantine_ms: u64,
}

impl Table {
    /// Decides a check and, if it is granted, remembers it as a reservation.
    pub(crate) fn reserve(
        &self,
        now: SlotTime,
        asked: &KeyQuery<'_>,
        reserve: ReservationRequest,
    ) -> CheckOutcome {
        let mut stripe = self.lock(asked.id);
        let stripe = &mut *stripe;
        let Some(now) = stripe.decide_at(asked.id, now) else {
            return CheckOutcome::NotServed;
        };
        let place = match self.open(stripe, asked, now) {
            Ok(place) => place,
            Err(outcome) => return outcome,
        };
        let open = stripe.reservations.get(&asked.id);
        if open.is_some_and(|open| open.is_full(now)) {
            return CheckOutcome::TooManyReservations;
        }
        let Some(state) = stripe.records.at(place) else {
            return CheckOutcome::Full;
        };
        let heap = state.heap_bytes();
        let verdict = match state.check(asked.limits, asked.cost, now) {
            Ok(verdict) => verdict,
            Err(error) => {
                stripe.tally.deny();
                return CheckOutcome::CostAboveLimit(error);
            }
        };
        self.account_heap(heap, state.heap_bytes());
        state.flags.set(StateFlags::RECENT);
        let mut ticket = None;
        if verdict.granted {
            stripe.tally.grants = stripe.tally.grants.wrapping_add(1);
            let cost = asked.cost;
            let open = ReservationEntry {
                id: reserve.id,
                grant: Grant { at: now, cost },
                expires_at: now.plus_ms(reserve.ttl_ms),
            };
            let reservations = stripe.reservations.entry(asked.id).or_default();
            let before = reservations.bytes();
            reservations.insert(open, now);
            self.account_heap(before, reservations.bytes());
            ticket = self.changed(
                stripe,
                place,
                asked,
                now,
                StateFlags::WHOLE | StateFlags::RESERVED,
            );
        } else {
            stripe.tally.deny();
        }
        CheckOutcome::Decided {
            verdict,
            at: now,
            commit_seq: ticket,
        }
    }

    /// Makes a change; returns the permits given back and the commit that holds it (`None` if
    /// nothing changed or nothing is journaled).
    pub(crate) fn update(
        &self,
        now: SlotTime,
        asked: &KeyQuery<'_>,
        change: KeyUpdate,
    ) -> Result<(u64, Option<u64>), UpdateError> {
        let mut stripe = self.lock(asked.id);
        let stripe = &mut *stripe;
        let Some(now) = stripe.decide_at(asked.id, now) else {
            return Err(UpdateError::NotServed);
        };
        let mut place = self
            .look(stripe, asked, now)
            .map_err(|evictions| UpdateError::NotLoaded { evictions })?;
        if change == KeyUpdate::Reset
            && stripe.quarantine.remove(&asked.id).is_some()
            && place.is_none()
        {
            place = Some(self.put_for_lost(stripe, asked, now));
        }
        let Some(place) = place else {
            return match change {
                KeyUpdate::Refund(_) | KeyUpdate::Reset => Ok((0, None)),
                KeyUpdate::Settle(..) => Err(UnknownReservation.into()),
            };
        };
        self.reshaped(stripe, place, asked);
        let Some(state) = stripe.records.at(place) else {
            return Ok((0, None));
        };
        let heap = state.heap_bytes();
        let mut given_back = 0;
        match change {
            KeyUpdate::Refund(grant) => {
                let reservations = stripe.reservations.get(&asked.id);
                let forgotten = reservations.is_some_and(|it| it.was_reset_after(grant.at, now));
                if !forgotten {
                    given_back = state.refund(asked.limits, grant, now);
                }
            }
            KeyUpdate::Reset => {
                state.flags.set(StateFlags::RESERVED);
                let reservations = stripe.reservations.entry(asked.id).or_default();
                let before = reservations.bytes();
                reservations.reset(state, &self.layouts.get(asked.layout), now);
                self.account_heap(before, reservations.bytes());
            }
            KeyUpdate::Settle(id, actual) => {
                let reservations = stripe
                    .reservations
                    .get_mut(&asked.id)
                    .ok_or(UnknownReservation)?;
                reservations.settle(state, asked.limits, id, actual, now)?;
            }
        }
        self.account_heap(heap, state.heap_bytes());
        if matches!(change, KeyUpdate::Refund(_)) && given_back == 0 {
            return Ok((0, None));
        }
        self.forget_empty_reservations(stripe, asked.id);
        Ok((
            given_back,
            self.changed(
                stripe,
                place,
                asked,
                now,
                StateFlags::WHOLE | StateFlags::SHRUNK,
            ),
        ))
    }

    /// What there is of a state.
    ///
    /// # Errors
    /// [`UpdateError::NotLoaded`] and [`UpdateError::NotServed`].
    pub(crate) fn inspect(
        &self,
        now: SlotTime,
        asked: &KeyQuery<'_>,
    ) -> Result<KeyDetails, UpdateError> {
        let mut stripe = self.lock(asked.id);
        let stripe = &mut *stripe;
        let Some(now) = stripe.decide_at(asked.id, now) else {
            return Err(UpdateError::NotServed);
        };
        let place = self
            .look(stripe, asked, now)
            .map_err(|evictions| UpdateError::NotLoaded { evictions })?;
        let quarantine_ms = match quarantine_outcome(stripe, asked, now) {
            Some(CheckOutcome::Quarantined { retry_after_ms }) => retry_after_ms,
            _ => 0,
        };
        let nothing = &mut KeyState::new();
        let state = place.and_then(|place| self.reshaped(stripe, place, asked));
        let state = state.unwrap_or(nothing);
        let buckets = asked.limits.as_slice().iter().enumerate();
        let counted =
            buckets.map(|(n, &limit)| live_buckets(limit, state.buckets(n), now).collect());
        let buckets = counted.collect();
        let open = stripe.reservations.get(&asked.id);
        Ok(KeyDetails {
            at: now,
            buckets,
            reservations: open
                .map(|open| open.open_at(now).copied().collect())
                .unwrap_or_default(),
            quarantine_ms,
        })
    }

    /// Adds a state with one count for all that were lost. A reset forgets it like any other, and so is told
    /// to the journal, to replicas and to the store, which else would go on saying that counts are lost. It
    /// is added to a full table too: there are few such keys.
    fn put_for_lost(
        &self,
        stripe: &mut Stripe,
        asked: &KeyQuery<'_>,
        now: SlotTime,
    ) -> RecordIndex {
        let mut state = KeyState::new();
        state.layout = asked.layout;
        state.count(asked.limits, 1, now);
        self.put(stripe, asked.id, state, None)
    }

    fn forget_empty_reservations(&self, stripe: &mut Stripe, id: StateId) {
        let open = stripe.reservations.get(&id);
        if open.is_none_or(Reservations::is_empty) {
            self.account_heap(stripe.remove_reservations(id), 0);
            if let Some(state) = stripe.records.get_mut(id) {
                state.flags.clear(StateFlags::RESERVED);
            }
        }
    }
}
