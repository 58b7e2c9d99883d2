//! The counts of shadow limits, which report what they would deny but deny nothing.
//!
//! They are statistics, and no guarantee rests on them. So they are kept beside the keys' records,
//! with a memory budget of their own, and are never stored, replicated or handed to another owner.
//! They use the same algorithms as enforced limits. A key that has none starts from what its shadow
//! limits would inherit if they were enforced.

use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use ratelimit_algorithm::reservation::{ReservationRequest, Reservations};
use ratelimit_algorithm::window::WindowSpec;
use ratelimit_algorithm::{KeyState, LimitContext, Verdict};
use ratelimit_core::policy::{DenialCause, Limit, LimitKind, Limits};
use ratelimit_core::types::{GrantedPermits, ReservationId, Slot, SlotTime, StateId};

use super::slot_states::STRIPE_COUNT;
use crate::clock::boot_now_ms;
use crate::table::query::KeyUpdate;

/// The memory of one stripe's shadow counts. In all, that is room for about 100,000 keys.
const BUDGET_BYTES: u64 = (64 << 20) / STRIPE_COUNT as u64;

/// What the cache itself needs for a key, at most.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The kind of request that the enforced limits have answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Peek,
    Check,
    /// A check that has opened or repeated this reservation.
    Reservation(ReservationRequest),
    /// A check that has leased `extra` further permits.
    Lease {
        extra: u64,
    },
    Charge,
}

impl RequestKind {
    /// The kind of a request for a reservation. It has `opened` none if the key is unlimited, and
    /// is then never settled.
    pub(crate) const fn reserving(
        request: ReservationRequest,
        opened: Option<ReservationId>,
    ) -> Self {
        match opened {
            Some(_) => Self::Reservation(request),
            None => Self::Check,
        }
    }
}

/// The shadow counts of one stripe.
///
/// When they exceed their budget, the keys that are used least are forgotten. Those are also the
/// least likely to reach a limit, so a flood of new keys does not hide the would-be denials.
#[derive(Debug, Default)]
pub(in crate::table) struct ShadowCounts {
    /// `None` while there are no counts, as on most nodes.
    states: Option<Box<Cache<StateId, ShadowState, ByMemory>>>,
    /// When a key's counts were last forgotten, or left behind at another node, by the boot clock.
    complete_since_ms: u64,
}

impl ShadowCounts {
    /// Whether the key has counts under `limits`, from the trial that started at `started_ms`.
    pub(in crate::table) fn is_counting(
        &self,
        id: StateId,
        limits: &Limits,
        started_ms: u64,
    ) -> bool {
        let state = self.states.as_ref().and_then(|states| states.peek(&id));
        state
            .is_some_and(|it| it.trial_started_ms == started_ms && *it.limits == *limits.as_slice())
    }

    /// Replaces the key's state. If the key has only changed its tier, then the limits that count
    /// as before keep their counts.
    pub(in crate::table) fn insert(&mut self, id: StateId, mut state: ShadowState) {
        let states = self
            .states
            .get_or_insert_with(|| Box::new(Cache::with_weighter(BUDGET_BYTES, ByMemory)));
        if let Some((_, old)) = states.remove(&id)
            && old.trial_started_ms == state.trial_started_ms
        {
            state.counts.take_over_counters(&old.counts);
        }

        let keys_before = states.len();
        states.insert(id, state);
        if states.len() <= keys_before {
            self.mark_incomplete();
        }
    }

    pub(in crate::table) fn remove(&mut self, id: StateId) {
        if let Some(states) = &mut self.states {
            states.remove(&id);
        }
    }

    /// Notes that some requests up to now are missing from the counts.
    pub(in crate::table) fn mark_incomplete(&mut self) {
        self.complete_since_ms = boot_now_ms();
    }

    pub(in crate::table) const fn complete_since_ms(&self) -> u64 {
        self.complete_since_ms
    }

    /// Counts a request as `limits` would if they were enforced. Returns the limit that would have
    /// denied it, if any.
    pub(in crate::table) fn decide(
        &mut self,
        id: StateId,
        limits: &Limits,
        cost: u64,
        kind: RequestKind,
        context: LimitContext<'_>,
    ) -> Option<DenialCause> {
        let verdict = if kind == RequestKind::Peek {
            self.counts(id).peek(limits, cost, context).ok()
        } else {
            self.modify(id, |state| state.count(limits, cost, kind, context))?
        };
        match verdict {
            Some(verdict) if verdict.granted => None,
            Some(verdict) => verdict.denial_cause(Some(limits)),
            None => limits.never_granting(cost).map(DenialCause::Limit),
        }
    }

    /// Repeats an update that has succeeded on the key's enforced counts.
    pub(in crate::table) fn update(
        &mut self,
        id: StateId,
        limits: &Limits,
        update: KeyUpdate,
        context: LimitContext<'_>,
    ) {
        self.modify(id, |state| {
            state.update(limits, update, context);
        });
    }

    /// The key's counts, which are empty if it has none.
    pub(in crate::table) fn counts(&self, id: StateId) -> &KeyState {
        static EMPTY: KeyState = KeyState::new();
        let state = self.states.as_ref().and_then(|states| states.peek(&id));
        state.map_or(&EMPTY, |state| &state.counts)
    }

    pub(in crate::table) const fn is_empty(&self) -> bool {
        self.states.is_none()
    }

    pub(in crate::table) fn remove_slot(&mut self, slot: Slot) {
        self.retain(|id, _| id.slot() != slot);
    }

    pub(in crate::table) fn purge_expired(&mut self, slot_time: impl Fn(Slot) -> SlotTime) {
        self.retain(|id, state| state.expires_at() > slot_time(id.slot()));
    }

    fn retain(&mut self, keep: impl Fn(&StateId, &ShadowState) -> bool) {
        self.states.take_if(|states| {
            states.retain(keep);
            states.is_empty()
        });
    }

    /// Runs `change` on the key's state, if it has one.
    fn modify<R>(&mut self, id: StateId, change: impl FnOnce(&mut ShadowState) -> R) -> Option<R> {
        let states = self.states.as_mut()?;
        let mut state = states.get_mut(&id)?;
        let result = change(&mut state);
        drop(state);

        // By itself, the cache makes room only for a new key, and not for one that has grown.
        if states.weight() > BUDGET_BYTES {
            states.set_capacity(BUDGET_BYTES);
            self.mark_incomplete();
        }
        Some(result)
    }
}

/// What a key would have counted and reserved if its shadow limits were enforced.
#[derive(Debug)]
pub(in crate::table) struct ShadowState {
    limits: Box<[Limit]>,
    trial_started_ms: u64,
    /// Until the key's last request has left every window. The enforced limits have counted the
    /// would-be denials, so a state that started again before then would inherit those.
    keep_until: SlotTime,
    counts: KeyState,
    reservations: Reservations,
}

impl ShadowState {
    pub(in crate::table) fn new(limits: &Limits, trial_started_ms: u64, now: SlotTime) -> Self {
        Self {
            limits: limits.as_slice().into(),
            trial_started_ms,
            keep_until: now.plus_ms(limits.longest_window_ms()),
            counts: KeyState::new(),
            reservations: Reservations::new(),
        }
    }

    /// Starts from `counts`, which the settlements of the key's `open` reservations will correct.
    pub(in crate::table) fn inherit(
        &mut self,
        counts: KeyState,
        open: &Reservations,
        limits: &Limits,
        now: SlotTime,
    ) {
        self.counts = counts;
        // A state that cannot stay in the cache would be copied again for every request.
        if open.summary(now).count > 0 && open.heap_bytes() as u64 <= BUDGET_BYTES / 4 {
            self.reservations = open.clone();
            // As when an enforced window is added.
            if limits.contains(LimitKind::SlidingWindow) {
                self.reservations
                    .void_refunds(now, WindowSpec::all_of(limits));
            }
        }
    }

    /// Returns `None` if the cost can never be granted.
    fn count(
        &mut self,
        limits: &Limits,
        cost: u64,
        kind: RequestKind,
        context: LimitContext<'_>,
    ) -> Option<Verdict> {
        self.keep_until = context.now.plus_ms(limits.longest_window_ms() + 1);
        let Self {
            counts,
            reservations,
            ..
        } = self;
        if kind == RequestKind::Charge {
            return Some(counts.charge(limits, cost, context));
        }
        if let RequestKind::Reservation(request) = kind
            && reservations.repeat(request, context.now).is_some()
        {
            return counts.peek(limits, 0, context).ok();
        }

        let verdict = counts.check(limits, cost, context).ok()?;
        match kind {
            RequestKind::Reservation(request) if verdict.granted => {
                reservations.open(counts, request, GrantedPermits::new(context.now, cost));
            }
            // An enforced limit would have leased no more than it has left.
            RequestKind::Lease { extra } if verdict.granted => {
                counts.count(limits, extra.min(verdict.remaining), context);
            }
            _ => {}
        }
        Some(verdict)
    }

    fn update(&mut self, limits: &Limits, update: KeyUpdate, context: LimitContext<'_>) {
        let Self {
            counts,
            reservations,
            ..
        } = self;
        // A reservation that would have been denied is unknown here, and has nothing to settle.
        match update {
            KeyUpdate::Settle(id, cost) => {
                _ = reservations.settle(counts, limits, id, cost, context);
            }
            KeyUpdate::Rollback(id) => _ = reservations.roll_back(counts, limits, id, context),
            KeyUpdate::Renew(id) => _ = reservations.renew(id, context.now),
            KeyUpdate::Reset => {
                counts.reset();
                *reservations = Reservations::new();
            }
            // A receipt does not say whether its grant was counted here. If it was not, a refund
            // would take the permits of other grants, and hide would-be denials.
            KeyUpdate::Refund(_) | KeyUpdate::RefundOldest(_) => {}
        }
    }

    fn expires_at(&self) -> SlotTime {
        let counts = self.counts.expires_at();
        counts
            .max(self.reservations.expires_at())
            .max(self.keep_until)
    }
}

#[derive(Debug, Clone, Copy)]
struct ByMemory;

impl Weighter<StateId, ShadowState> for ByMemory {
    fn weight(&self, _: &StateId, state: &ShadowState) -> u64 {
        let heap_bytes = size_of_val(&*state.limits)
            + state.counts.heap_bytes()
            + state.reservations.heap_bytes();
        (ENTRY_OVERHEAD_BYTES + size_of::<ShadowState>() + heap_bytes) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ratelimit_algorithm::reservation::Purpose;

    const NOW: SlotTime = SlotTime::from_ms(100_000);

    fn join(counts: &mut ShadowCounts, key: u128, limits: &Limits) {
        if !counts.is_counting(StateId(key), limits, 0) {
            counts.insert(StateId(key), ShadowState::new(limits, 0, NOW));
        }
    }

    fn is_denied(counts: &mut ShadowCounts, key: u128, kind: RequestKind) -> bool {
        let limits = "2/min".parse().unwrap();
        join(counts, key, &limits);
        let cause = counts.decide(StateId(key), &limits, 1, kind, NOW.into());
        cause.is_some()
    }

    fn bytes(counts: &ShadowCounts) -> u64 {
        counts.states.as_ref().map_or(0, |states| states.weight())
    }

    #[test]
    fn a_flood_of_new_keys_stays_within_the_budget_and_does_not_hide_a_busy_key() {
        let mut counts = ShadowCounts::default();
        for round in 0..100 {
            assert_eq!(is_denied(&mut counts, 0, RequestKind::Check), round >= 2);
            for key in 1..=50 {
                assert!(!is_denied(
                    &mut counts,
                    round * 50 + key,
                    RequestKind::Check
                ));
                assert!(bytes(&counts) <= BUDGET_BYTES);
            }
        }
        assert!(bytes(&counts) > BUDGET_BYTES / 2);
        assert!(counts.complete_since_ms() > 0);
    }

    #[test]
    fn a_key_that_keeps_growing_stays_within_the_budget() {
        let mut counts = ShadowCounts::default();
        let limits = "9000/min".parse().unwrap();
        for id in 0..3000 {
            let kind = RequestKind::Reservation(ReservationRequest {
                id: ReservationId(id),
                idempotency_key: None,
                ttl_ms: 1000,
                purpose: Purpose::Estimate,
            });
            join(&mut counts, 0, &limits);
            counts.decide(StateId(0), &limits, 1, kind, NOW.into());
            assert!(bytes(&counts) <= BUDGET_BYTES);
        }
    }

    #[test]
    fn counts_are_freed_once_they_have_expired() {
        let mut counts = ShadowCounts::default();
        is_denied(&mut counts, 0, RequestKind::Check);
        counts.purge_expired(|_| NOW.plus_ms(59_000));
        assert_eq!(counts.complete_since_ms(), 0);
        assert!(counts.states.is_some());
        counts.purge_expired(|_| NOW.plus_ms(61_000));
        assert!(counts.states.is_none());
    }
}
