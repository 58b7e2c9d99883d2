//! Decisions on the states of the table: checks and peeks, one at a time (batches: `node/batch.rs`).

use super::prefetch::prefetch;
use super::record_map::RecordIndex;
use super::stripe::{Dirty, Stripe, mark_unsaved};
use super::striped::{Size, Table, stripe_of};
use crate::algorithm::layout::LayoutId;
use crate::algorithm::{CostAboveLimit, KeyState, StateFlags, Verdict};
use crate::policy::Limits;
use crate::types::{SlotTime, StateId};

/// One question to the table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyQuery<'a> {
    /// Whose state.
    pub(crate) id: StateId,
    /// The limits that hold for the key.
    pub(crate) limits: &'a Limits,
    /// The shape of these limits.
    pub(crate) layout: LayoutId,
    /// Permits asked for.
    pub(crate) cost: u64,
    /// Whether what is granted goes into the journal; see also [`Table::shared`].
    pub(crate) journaled: bool,
    /// The store was found to have nothing of the state when its stripe had had so many evictions.
    pub(crate) absent_at: Option<u64>,
}

/// What the table answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckOutcome {
    /// The limits decided.
    Decided {
        /// How.
        verdict: Verdict,
        /// Slot time of the decision.
        at: SlotTime,
        /// The commit that holds the grant; `None` if nothing was counted or nothing is journaled.
        commit_seq: Option<u64>,
    },
    /// It can never pass.
    CostAboveLimit(CostAboveLimit),
    /// The key's counts were damaged; it is denied until a window has passed.
    Quarantined {
        /// Time until then.
        retry_after_ms: u64,
    },
    /// The state is not in memory and may be in the store: read its row and ask again.
    NotLoaded {
        /// Evictions of the stripe so far; see [`Table::reload_state`].
        evictions: u64,
    },
    /// The key is new, the table is full and nothing can be evicted now.
    Full,
    /// The key has [`RESERVATIONS_MAX`](crate::algorithm::RESERVATIONS_MAX) open ones. Nothing was counted.
    TooManyReservations,
    /// The key's slot is not served here. Nothing was counted.
    NotServed,
}

/// What a check may touch.
#[derive(Debug, Clone, Copy)]
enum Reach {
    /// Only the state's record, if it lies where it is looked for first.
    Home,
    /// Whatever it takes.
    All,
}

impl Table {
    /// Decides one check.
    pub(crate) fn check(&self, now: SlotTime, asked: &KeyQuery<'_>) -> CheckOutcome {
        self.check_within(Reach::All, now, asked)
            .unwrap_or(CheckOutcome::NotServed)
    }

    /// Decides one check if no more than its record is needed, and this is at its home; if not, starts to
    /// load the rest and leaves it to [`Table::check`]. A batch is decided in three goes:
    /// [`Table::prefetch_home`] for all, this for all, and what is left.
    #[inline]
    pub(crate) fn check_fast_path(
        &self,
        now: SlotTime,
        asked: &KeyQuery<'_>,
    ) -> Option<CheckOutcome> {
        self.check_within(Reach::Home, now, asked)
    }

    /// `None` if the slot is not served, or more is needed than may be reached.
    #[inline]
    fn check_within(
        &self,
        reach: Reach,
        now: SlotTime,
        asked: &KeyQuery<'_>,
    ) -> Option<CheckOutcome> {
        let mut stripe = self.lock(asked.id);
        let stripe = &mut *stripe;
        let now = stripe.decide_at(asked.id, now)?;
        let found = match reach {
            Reach::Home => stripe.home_plain(asked.id, asked.layout),
            Reach::All => stripe.find_plain(asked.id, asked.layout),
        };
        let place = match found {
            Some(place) => place,
            None if matches!(reach, Reach::Home) => {
                self.prefetch_behind(asked.id);
                return None;
            }
            None => match self.open(stripe, asked, now) {
                Ok(place) => place,
                Err(outcome) => return Some(outcome),
            },
        };
        let state = stripe.records.at(place)?;
        let verdict = match state.grant_fast_path(asked.limits, asked.cost, now) {
            Some(verdict) => verdict,
            None => match self.check_far(reach, state, asked, now)? {
                Ok(verdict) => verdict,
                Err(error) => {
                    stripe.tally.deny();
                    return Some(CheckOutcome::CostAboveLimit(error));
                }
            },
        };
        state.flags.set(StateFlags::RECENT);
        let mut ticket = None;
        if verdict.granted {
            stripe.tally.grants = stripe.tally.grants.wrapping_add(1);
            if asked.cost > 0 {
                ticket = self.changed(stripe, place, asked, now, 0);
            }
        } else {
            stripe.tally.deny();
        }
        Some(CheckOutcome::Decided {
            verdict,
            at: now,
            commit_seq: ticket,
        })
    }

    /// Decides what takes more than a look at the buckets in the record; `None` if it takes more than
    /// may be reached, which then is on its way.
    #[inline(never)]
    fn check_far(
        &self,
        reach: Reach,
        state: &mut KeyState,
        asked: &KeyQuery<'_>,
        now: SlotTime,
    ) -> Option<Result<Verdict, CostAboveLimit>> {
        if let Reach::Home = reach
            && let Some(far) = state.far(asked.limits, now)
        {
            far.into_iter().for_each(prefetch);
            return None;
        }
        let heap = state.heap_bytes();
        let verdict = state.check(asked.limits, asked.cost, now);
        self.account_heap(heap, state.heap_bytes());
        Some(verdict)
    }

    /// What a check would be answered, counting nothing and keeping nothing.
    pub(crate) fn peek(&self, now: SlotTime, asked: &KeyQuery<'_>) -> CheckOutcome {
        let mut stripe = self.lock(asked.id);
        let stripe = &mut *stripe;
        let Some(now) = stripe.decide_at(asked.id, now) else {
            return CheckOutcome::NotServed;
        };
        if let Some(outcome) = quarantine_outcome(stripe, asked, now) {
            return outcome;
        }
        let place = match self.look(stripe, asked, now) {
            Ok(place) => place,
            Err(evictions) => return CheckOutcome::NotLoaded { evictions },
        };
        let nothing = &mut KeyState::new();
        let state = place.and_then(|place| self.reshaped(stripe, place, asked));
        let state = state.unwrap_or(nothing);
        match state.peek(asked.limits, asked.cost, now) {
            Ok(verdict) => CheckOutcome::Decided {
                verdict,
                at: now,
                commit_seq: None,
            },
            Err(error) => CheckOutcome::CostAboveLimit(error),
        }
    }

    /// Time left of the quarantine of the key's whole slot, when the node's clock shows `now`; 0 if it is in
    /// none.
    pub(crate) fn slot_quarantine_left_ms(&self, now: SlotTime, asked: &KeyQuery<'_>) -> u64 {
        let stripe = self.lock(asked.id);
        let now = stripe.slots.time_of(asked.id, now);
        of_slot_left_ms(&stripe, asked, now)
    }

    /// Makes sure that the state of `asked` is there, in the shape of its limits, and not in
    /// quarantine; where it is.
    #[inline(never)]
    pub(super) fn open(
        &self,
        stripe: &mut Stripe,
        asked: &KeyQuery<'_>,
        now: SlotTime,
    ) -> Result<RecordIndex, CheckOutcome> {
        if let Some(outcome) = quarantine_outcome(stripe, asked, now) {
            return Err(outcome);
        }
        match self.look(stripe, asked, now) {
            Err(evictions) => Err(CheckOutcome::NotLoaded { evictions }),
            Ok(Some(place)) => {
                self.reshaped(stripe, place, asked);
                Ok(place)
            }
            Ok(None) => self.open_new(stripe, asked, now),
        }
    }

    /// Adds the state of `asked`, unless its cost can never pass.
    #[cold]
    fn open_new(
        &self,
        stripe: &mut Stripe,
        asked: &KeyQuery<'_>,
        now: SlotTime,
    ) -> Result<RecordIndex, CheckOutcome> {
        let mut state = KeyState::new();
        if let Err(error) = state.peek(asked.limits, asked.cost, now) {
            stripe.tally.deny();
            return Err(CheckOutcome::CostAboveLimit(error));
        }
        state.layout = asked.layout;
        if self.lacks_room(stripe) && !self.evict_one(stripe, asked.id) {
            return Err(CheckOutcome::Full);
        }
        let before = Size::of(stripe);
        let place = stripe.records.insert(asked.id, state);
        self.account(asked.id, stripe, &before);
        Ok(place)
    }

    /// Where the state is in memory, if it counts anything; the stripe's evictions if only the
    /// store can tell.
    #[inline]
    pub(super) fn look(
        &self,
        stripe: &Stripe,
        asked: &KeyQuery<'_>,
        now: SlotTime,
    ) -> Result<Option<RecordIndex>, u64> {
        let place = stripe.records.find(asked.id);
        if place.is_some() {
            return Ok(place);
        }
        let evicted = self.evicted_until(asked.id.slot()) > now;
        if evicted && asked.absent_at != Some(stripe.evictions) {
            return Err(stripe.evictions);
        }
        Ok(None)
    }

    /// The state at `place`, in the shape of the limits that hold now.
    #[inline]
    pub(super) fn reshaped<'s>(
        &self,
        stripe: &'s mut Stripe,
        place: RecordIndex,
        asked: &KeyQuery<'_>,
    ) -> Option<&'s mut KeyState> {
        let now = stripe.time_of(asked.id);
        let state = stripe.records.at(place)?;
        if state.layout != asked.layout {
            let heap = state.heap_bytes();
            let (from, to) = (
                self.layouts.get(state.layout),
                self.layouts.get(asked.layout),
            );
            state.change_layout(&from, &to, now);
            state.layout = asked.layout;
            self.account_heap(heap, state.heap_bytes());
            if state.flags.has(StateFlags::RESERVED)
                && let Some(reservations) = stripe.reservations.get_mut(&asked.id)
            {
                reservations.extend_reset_marker(&to);
            }
            // The journal must hold it whole before it holds buckets of the new width; and also if nothing is
            // granted, as from now on the counts may matter for longer. Nobody waits for that. The store's row
            // is of the old window, and must not outlast it.
            self.changed(
                stripe,
                place,
                asked,
                now,
                StateFlags::WHOLE | StateFlags::SHRUNK,
            );
        }
        stripe.records.at(place)
    }

    /// Marks the state at `place` as changed and returns the ticket of the change.
    #[inline]
    pub(super) fn changed(
        &self,
        stripe: &mut Stripe,
        place: RecordIndex,
        asked: &KeyQuery<'_>,
        now: SlotTime,
        marks: u8,
    ) -> Option<u64> {
        let state = stripe.records.at(place)?;
        mark_unsaved(&mut state.flags, marks, &mut stripe.unsaved);
        state.flags.clear(StateFlags::COPIED);
        if !asked.journaled && !self.replicated_slots.contains(asked.id.slot()) {
            return None;
        }
        if !state.flags.has(StateFlags::DIRTY) {
            state.flags.set(StateFlags::DIRTY);
            stripe.dirty.push(Dirty {
                id: asked.id,
                since: now,
            });
        }
        Some(self.ticket(stripe_of(asked.id)))
    }
}

pub(super) fn quarantine_outcome(
    stripe: &mut Stripe,
    asked: &KeyQuery<'_>,
    now: SlotTime,
) -> Option<CheckOutcome> {
    if stripe.quarantine.is_empty() {
        return None;
    }
    let of_slot_ms = of_slot_left_ms(stripe, asked, now);
    let own = stripe.quarantine.get(&asked.id);
    let own_ms = own.map(|&since| quarantine_left_ms(since, asked.limits.longest_window_ms(), now));
    if own_ms == Some(0) {
        stripe.quarantine.remove(&asked.id);
    }
    let retry_after_ms = own_ms.unwrap_or(0).max(of_slot_ms);
    (retry_after_ms > 0).then_some(CheckOutcome::Quarantined { retry_after_ms })
}

/// Time left of the quarantine of the key's whole slot.
fn of_slot_left_ms(stripe: &Stripe, asked: &KeyQuery<'_>, now: SlotTime) -> u64 {
    let whole_slot = stripe
        .quarantine
        .get(&StateId::first_in_slot(asked.id.slot()));
    whole_slot.map_or(0, |&since| {
        quarantine_left_ms(since, asked.limits.longest_window_ms(), now)
    })
}

/// Time left of a quarantine that began at `since` and lasts for a window of `window_ms`: of a key's limits, the
/// longest.
pub(crate) fn quarantine_left_ms(since: SlotTime, window_ms: u64, now: SlotTime) -> u64 {
    since.plus_ms(window_ms).plus_ms(1).ms_since(now)
}
