//! Operations on one key: checks, peeks, reservations, charges, refunds, resets, overrides and
//! inspection.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ratelimit_algorithm::layout::{LayoutId, WindowLayout, WindowSpec};
use ratelimit_algorithm::reservation::{ReservationRequest, Reservations, UnknownReservation};
use ratelimit_algorithm::{
    Block, CalendarTime, CostAboveLimit, ExtendedState, KeyState, Layers, LeaseTerms, LimitContext,
    Quarantine, Verdict, WallClock, backlog,
};
use ratelimit_core::policy::{KeyOverride, Limit, Limits, MAX_WINDOW_MS};
use ratelimit_core::protocol::client::Cleared;
use ratelimit_core::types::{ClusterVersion, Grant, RefundTag, ReservationId, SlotTime, StateId};

use super::commit::CommitSequencer;
use super::evictor::Evictor;
use super::prefetch::prefetch;
use super::query::{
    AppliedCharge, AppliedUpdate, Decided, KeyDetails, KeyQuery, KeyUpdate, KeyUsage, LayerChange,
    NoVerdict, Turn, Unusable, UpdateError, WaiterQuery,
};
use super::record_map::{RecordIndex, StateFlags, StateRecord};
use super::stripes::{StripeGuard, Stripes};

/// Retry hint for a waiter that is held up only by others, for an unknown time.
const QUEUE_RETRY_MS: u64 = 1000;

static EMPTY_STATE: KeyState = KeyState::new();

/// How much longer a key is quarantined, in slot time. Zero means that it is not.
#[derive(Clone, Copy)]
struct QuarantineLeft {
    /// Because the key's own counts were lost.
    key_ms: u64,
    /// Because counts of any key in its slot were lost.
    slot_ms: u64,
}

impl QuarantineLeft {
    fn longest_ms(self) -> u64 {
        self.key_ms.max(self.slot_ms)
    }

    fn is_active(self) -> bool {
        self.longest_ms() > 0
    }
}

/// The limits that apply to a key now, and what is needed to decide them.
struct EffectiveLimits<'a> {
    /// The limits from the policy file: those of the query, or of the key's tier.
    policy_limits: &'a Limits,
    /// The limits of the key's override, if it has its own. They take precedence.
    override_limits: Option<Box<Limits>>,
    context: LimitContext<'a>,
}

impl EffectiveLimits<'_> {
    #[inline]
    fn limits(&self) -> &Limits {
        self.override_limits
            .as_deref()
            .unwrap_or(self.policy_limits)
    }

    #[inline]
    fn lacks_wall_time(&self) -> bool {
        self.limits().needs_wall_time() && self.context.calendar.is_none()
    }
}

/// Exclusive access to one key in a served slot. The slot cannot be frozen while this exists.
pub(crate) struct LockedKey<'a> {
    stripe: StripeGuard<'a>,
    query: &'a KeyQuery<'a>,
    /// The slot's time.
    now: SlotTime,
    evictor: &'a Evictor,
    commits: &'a CommitSequencer,
    wall_clock: &'a OnceLock<Arc<dyn WallClock>>,
}

impl<'a> LockedKey<'a> {
    /// Locks the key's stripe. Returns `None` if its slot is not served.
    #[inline]
    pub(super) fn acquire(
        stripes: &'a Stripes,
        evictor: &'a Evictor,
        commits: &'a CommitSequencer,
        wall_clock: &'a OnceLock<Arc<dyn WallClock>>,
        query: &'a KeyQuery<'a>,
        node_now: SlotTime,
    ) -> Option<Self> {
        let mut stripe = stripes.lock(query.id.slot());
        let now = stripe.served_time(query.id.slot(), node_now)?;
        Some(Self {
            stripe,
            query,
            now,
            evictor,
            commits,
            wall_clock,
        })
    }

    // Decisions

    pub(super) fn check(&mut self) -> Result<Decided, NoVerdict> {
        if self.query.is_inline && self.query.cost == 0 {
            // It counts nothing, so it must not change the key's windows either.
            return self.peek();
        }
        let found = self.find()?;
        let effective = self.effective_limits(found);
        if effective.limits().needs_reservation() {
            return match self.query.cost {
                0 => self.peek(),
                _ => Err(NoVerdict::ReservationRequired),
            };
        }
        let index = self.prepare_to_count(found, &effective)?;
        self.require_not_paused(found)?;
        self.check_record(index, effective.limits(), effective.context)
    }

    /// Decides the check if that touches only the key's home cell. Otherwise prefetches what
    /// [`Self::check`] will need, and returns `None`.
    #[inline]
    pub(super) fn check_fast_path(&mut self, stripes: &Stripes) -> Option<Decided> {
        let records = self.stripe.records();
        let Some(index) = records.find_at_home(self.query.id) else {
            stripes.prefetch_probes(self.query.id);
            return None;
        };
        let record = &records[index];
        // Every extended state is on the heap, so a key that gets past this has no override.
        if let Some(addresses) = record.state.prefetch_addresses() {
            addresses.into_iter().for_each(prefetch);
            return None;
        }

        let limits = self.query.limits;
        let context = self.now.into();
        if record.layout != self.query.layout {
            return None;
        }
        if !self.stripe.quarantine().is_empty()
            && self
                .quarantine_left(None, limits.as_slice(), &context)
                .is_active()
        {
            return None;
        }
        self.check_record(index, limits, context).ok()
    }

    pub(super) fn peek(&mut self) -> Result<Decided, NoVerdict> {
        let found = self.find()?;
        let effective = self.effective_limits(found);
        let verdict = self.preview(found, &effective)?;
        Ok(self.decided_without_change(verdict, effective.limits()))
    }

    /// The verdict that a check would get.
    fn preview(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Result<Verdict, NoVerdict> {
        self.require_counted(found, effective)?;
        self.require_decidable(found, effective)?;
        self.follow_policy_change(found, effective);
        let state = self.state(found, effective);
        let mut verdict = state
            .peek(effective.limits(), self.query.cost, effective.context)
            .map_err(NoVerdict::CostAboveLimit)?;
        self.require_not_paused(found)?;
        let blocked_ms = self.blocked_ms(found);
        if blocked_ms > 0 {
            verdict = verdict.blocked_for(blocked_ms);
        }
        Ok(verdict)
    }

    /// Decides a check and, if it is granted, counts up to `wanted` further permits.
    pub(super) fn lease(&mut self, wanted: u64) -> Result<(Decided, LeaseTerms), NoVerdict> {
        let decided = self.check()?;
        let checked = decided.verdict;
        let without_lease = (decided, LeaseTerms::default());
        if !checked.granted || self.query.cost == 0 {
            // Nothing was counted, so there is no grant to extend.
            return Ok(without_lease);
        }
        let Some(index) = self.find()? else {
            return Ok(without_lease);
        };

        // A leased permit must be spent before its bucket ends. Suppose that an override has
        // replaced a limit whose buckets are 10 ms wide with one whose buckets are 1 s wide. The
        // old counter is retired: it keeps counting, and applies again when the override ends. A
        // lease would last for the wide bucket, so the old counter would forget its permits too
        // early.
        let extended = self.extended(Some(index));
        if extended.is_some_and(|state| state.has_retired_counters(self.now)) {
            return Ok(without_lease);
        }
        // Permits that are leased and never spent can cause a denial, which must not block the key.
        if self.query.policy.block_for.is_some() {
            return Ok(without_lease);
        }

        let effective = self.effective_limits(Some(index));
        let limits = effective.limits();
        let context = effective.context;
        let terms = LeaseTerms::new(limits, wanted, checked.remaining, self.now);
        if terms.extra == 0 {
            return Ok(without_lease);
        }

        let verdict = self
            .stripe
            .modify(index, |state| state.check(limits, terms.extra, context))
            .ok()
            .filter(|verdict| verdict.granted)
            .expect("a lease takes no more than every limit has left");
        let commit_seq = self.record_change(index, StateFlags::NONE);
        Ok((self.granted(verdict, limits, commit_seq), terms))
    }

    /// Returns the reservation's id unless the request was denied.
    pub(super) fn reserve(
        &mut self,
        request: ReservationRequest,
    ) -> Result<(Decided, Option<ReservationId>), NoVerdict> {
        let found = self.find()?;
        let effective = self.effective_limits(found);
        let index = self.prepare_to_count(found, &effective)?;
        self.require_not_paused(found)?;
        if self.blocked_ms(found) > 0 {
            // The block denies a repeated request too.
            let denial = self.check_record(index, effective.limits(), effective.context)?;
            return Ok((denial, None));
        }

        let now = self.now;
        let cost = self.query.cost;
        let repeated = self
            .stripe
            .modify_with_reservations(index, |_, open| open.repeat(request, now));
        if let Some(entry) = repeated {
            let decided = self.repeat_grant(index, &effective, entry.grant);
            return Ok((decided, Some(entry.id)));
        }

        // With a concurrency limit, a full list means that the limit is reached: a denial, not an
        // error.
        if self.stripe.reservations(self.query.id).is_full(now)
            && !effective.limits().needs_reservation()
        {
            return Err(NoVerdict::TooManyReservations);
        }

        let verdict = self
            .count_if_allowed(index, effective.limits(), effective.context)
            .map_err(NoVerdict::CostAboveLimit)?;
        if !verdict.granted {
            let denial = self.deny(index, verdict, effective.limits(), &effective.context);
            return Ok((denial, None));
        }

        let grant = Grant::untagged(now, cost);
        self.stripe
            .modify_with_reservations(index, |state, open| open.open(state, request, grant));
        let commit_seq = self.record_change(index, StateFlags::NEEDS_FULL_COMMIT);
        let decided = self.granted(verdict, effective.limits(), commit_seq);
        Ok((decided, Some(request.id)))
    }

    /// Makes a waiter's attempt. Its ordinary check runs only once that is known to pass, so
    /// waiting starts no block.
    pub(crate) fn take_turn(&mut self, waiter: &WaiterQuery) -> Result<Turn, NoVerdict> {
        let found = self.find()?;
        let effective = self.effective_limits(found);
        let cost = self.query.cost;
        if effective.limits().needs_reservation() && waiter.reservation.is_none() && cost > 0 {
            return Err(NoVerdict::ReservationRequired);
        }

        // A repeat of an open reservation counts nothing more, so it skips the queue. It waits out
        // a block like any other request.
        let open = self.stripe.reservations(self.query.id);
        let repeated = waiter
            .reservation
            .and_then(|request| open.repeated_by(request, self.now));
        if repeated.is_none() || self.blocked_ms(found) > 0 {
            let verdict = self.preview(found, &effective)?;
            if !verdict.granted || !waiter.is_head() {
                return Ok(self.wait_or_deny(waiter, verdict, found, &effective));
            }
        }

        let (decided, reservation) = match waiter.reservation {
            Some(request) => self.reserve(request)?,
            None => (self.check()?, None),
        };
        Ok(Turn::Taken(decided, reservation))
    }

    /// Decides whether a waiter that cannot be granted now has any hope. `verdict` is what it would
    /// get as the head.
    fn wait_or_deny(
        &mut self,
        waiter: &WaiterQuery,
        verdict: Verdict,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Turn {
        if let Some(index) = found {
            self.stripe.mark_recent(index);
        }

        let cost_ahead = waiter.cost_ahead.unwrap_or(0);
        let permits = self.query.cost.saturating_add(cost_ahead);
        let state = self.state(found, effective);
        let drain_ms = backlog::drain_ms(&state, effective.limits(), permits, effective.context);
        let expected_ms = drain_ms.max(verdict.retry_after_ms);

        // Room can appear sooner than expected: when the key's limits change, or at any moment if a
        // reservation is open or a grant is tentative.
        let limits_change_ms = self.layers(found).temporary_expires_in_ms(self.now);
        let retry_ms = expected_ms.min(limits_change_ms.unwrap_or(u64::MAX));
        let open = self.stripe.reservations(self.query.id).summary(self.now);
        let may_get_refund = open.count > 0 || waiter.has_tentative_grant;
        let earliest_ms = if may_get_refund { 0 } else { retry_ms };
        if waiter.can_wait(earliest_ms.max(self.blocked_ms(found))) {
            return Turn::NotYet { retry_ms };
        }

        self.stripe.count_decision(false);
        let denial = Verdict {
            granted: false,
            retry_after_ms: if expected_ms == 0 {
                QUEUE_RETRY_MS
            } else {
                expected_ms
            },
            ..verdict
        };
        // The denial must not depend on a commit: if that failed, `on_failure` could allow it.
        Turn::TooLate(self.decided(denial, effective.limits(), None))
    }

    /// Allows a repeated reservation without counting it again.
    ///
    /// The original's commit may not be durable yet. So the repetition waits for a new commit,
    /// which cannot become durable first.
    fn repeat_grant(
        &mut self,
        index: RecordIndex,
        effective: &EffectiveLimits<'_>,
        grant: Grant,
    ) -> Decided {
        self.stripe.count_decision(true);
        self.stripe.mark_recent(index);
        let state = &self.stripe.records()[index].state;
        let peeked = state.peek(effective.limits(), 0, effective.context);
        let verdict = Verdict {
            granted: true,
            retry_after_ms: 0,
            ..peeked.expect("a cost of zero exceeds no limit")
        };
        Decided {
            tag: self.refund_tag(WindowSpec::all_of(effective.limits())),
            commit_seq: self.record_change(index, StateFlags::NEEDS_FULL_COMMIT),
            ..Decided::new(verdict, effective.limits(), grant.at)
        }
    }

    #[inline]
    fn check_record(
        &mut self,
        index: RecordIndex,
        limits: &Limits,
        context: LimitContext<'_>,
    ) -> Result<Decided, NoVerdict> {
        match self.count_if_allowed(index, limits, context) {
            Ok(verdict) if self.query.cost == 0 => Ok(self.decided_without_change(verdict, limits)),
            Ok(verdict) if verdict.granted => {
                let commit_seq = self.record_change(index, StateFlags::NONE);
                Ok(self.granted(verdict, limits, commit_seq))
            }
            Ok(verdict) => Ok(self.deny(index, verdict, limits, &context)),
            Err(error) => Err(NoVerdict::CostAboveLimit(error)),
        }
    }

    #[inline]
    fn count_if_allowed(
        &mut self,
        index: RecordIndex,
        limits: &Limits,
        context: LimitContext<'_>,
    ) -> Result<Verdict, CostAboveLimit> {
        let cost = self.query.cost;
        let blocked_ms = self.blocked_ms(Some(index));
        let result = self.stripe.modify(index, |state| match blocked_ms {
            0 => state.check(limits, cost, context),
            _ => Ok(state.peek(limits, cost, context)?.blocked_for(blocked_ms)),
        });
        let granted = result.is_ok_and(|verdict| verdict.granted);
        self.stripe.count_decision(granted);
        let verdict = result?;
        self.stripe.mark_recent(index);
        Ok(verdict)
    }

    /// Reports a denial, and blocks the key if its policy asks for that.
    #[inline]
    fn deny(
        &mut self,
        index: RecordIndex,
        verdict: Verdict,
        limits: &Limits,
        context: &LimitContext<'_>,
    ) -> Decided {
        match self.query.policy.block_for {
            Some(duration) if self.blocked_ms(Some(index)) == 0 => {
                self.start_block(index, verdict, limits, context, duration)
            }
            _ => self.decided_without_change(verdict, limits),
        }
    }

    #[cold]
    fn start_block(
        &mut self,
        index: RecordIndex,
        verdict: Verdict,
        limits: &Limits,
        context: &LimitContext<'_>,
        duration: Duration,
    ) -> Decided {
        let blocked_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let usage = self.stripe.records()[index].state.usage(limits, context);
        let Some(block) = Block::after_denial(&usage, self.query.cost, self.now, blocked_ms) else {
            return self.decided_without_change(verdict, limits);
        };

        let now = self.now;
        self.change_layers(index, |layers| layers.impose(block, now));
        let commit_seq = self.record_change(index, StateFlags::NEEDS_FULL_COMMIT);
        let verdict = Verdict {
            starts_block: true,
            ..verdict.blocked_for(blocked_ms)
        };
        self.decided(verdict, limits, commit_seq)
    }

    /// The time left of the block that `block_for` has imposed. Removing `block_for` from the
    /// policy lifts it.
    #[inline]
    fn blocked_ms(&self, index: Option<RecordIndex>) -> u64 {
        match self.extended(index) {
            Some(state) if self.query.policy.block_for.is_some() => {
                state.layers().denial_block_ms(self.now)
            }
            _ => 0,
        }
    }

    /// The time left of the key's pause, or 0. A pause does not apply while the key is `unlimited`.
    #[inline]
    fn pause_ms(&self, index: Option<RecordIndex>) -> u64 {
        let pause_ms = self.layers(index).pause_ms(self.now);
        if pause_ms > 0 && self.is_unlimited(index) {
            return 0;
        }
        pause_ms
    }

    /// Whether the key is `unlimited` beneath its blocks.
    fn is_unlimited(&self, index: Option<RecordIndex>) -> bool {
        self.layers(index)
            .is_unlimited(self.query.policy, self.query.limits, self.now)
    }

    /// Reports that the key's limits are `blocked`. An automatic block may last longer than they.
    fn blocked_by_limits(&self, index: Option<RecordIndex>) -> NoVerdict {
        let automatic_ms = self.pause_ms(index).max(self.blocked_ms(index));
        let limits_ms = self.layers(index).limits_expire_in_ms(self.now);
        let expires_in_ms = limits_ms.map(|ms| ms.max(automatic_ms));
        NoVerdict::Blocked { expires_in_ms }
    }

    /// Reports a verdict that has changed nothing, with the commit on which its truth depends.
    ///
    /// This node may have been replaced as the slot's owner without knowing it. A new owner has all
    /// acknowledged counts, and would deny the key too. So a denial waits only until the slot's
    /// changes are acknowledged.
    ///
    /// But the new owner may have counted more since, or settled the key's reservations. So a
    /// grant, or any verdict on a key with open reservations, needs a quorum's confirmation.
    #[inline]
    fn decided_without_change(&mut self, verdict: Verdict, limits: &Limits) -> Decided {
        let id = self.query.id;
        if !self.commits.is_replicated(id.slot()) {
            return self.decided(verdict, limits, None);
        }
        // A block must not depend on a commit whose failure would let `on_failure` allow the key.
        let policy = self.query.policy;
        if policy.block_for.is_some()
            && policy.fails_open()
            && self.blocked_ms(self.stripe.records().find(id)) > 0
        {
            return self.decided(verdict, limits, None);
        }
        let reservations = self.stripe.reservations(id);
        let has_reservations = reservations.open_at(self.now).next().is_some();
        let commit_seq = if verdict.granted || has_reservations {
            self.commits.confirm(&mut self.stripe, id.slot())
        } else {
            self.stripe.slots().last_change(id.slot())
        };
        self.decided(verdict, limits, commit_seq)
    }

    #[inline]
    fn decided(&self, verdict: Verdict, limits: &Limits, commit_seq: Option<u64>) -> Decided {
        Decided {
            commit_seq,
            ..Decided::new(verdict, limits, self.now)
        }
    }

    /// Reports permits that have just been counted under `limits`.
    #[inline]
    fn granted(&self, verdict: Verdict, limits: &Limits, commit_seq: Option<u64>) -> Decided {
        Decided {
            tag: self.refund_tag(WindowSpec::all_of(limits)),
            ..self.decided(verdict, limits, commit_seq)
        }
    }

    /// The tag of the grants that the key now gets, if it has these sliding `windows`.
    #[inline]
    fn refund_tag(&self, windows: impl Iterator<Item = WindowSpec>) -> Option<RefundTag> {
        let id = self.query.id;
        let tenure = self.stripe.slots().tenure(id.slot())?;
        Some(tenure.tag(id, windows))
    }

    // Other changes

    /// Applies a change other than a check.
    pub(crate) fn update(&mut self, update: KeyUpdate) -> Result<AppliedUpdate, UpdateError> {
        let found = self.find()?;
        // A block stops new grants. Earlier ones are still settled under the key's limits.
        let effective = self.limits_beneath_block(self.layers(found));
        self.follow_policy_change(found, &effective);
        let context = effective.context;
        match update {
            KeyUpdate::Reset => {
                if self.query.is_inline && self.stripe.quarantine().contains(self.query.id) {
                    return self.keep_quarantine(found, &effective);
                }
                Ok(self.reset(found, &effective))
            }
            KeyUpdate::Refund(grant) => self.refund(found, &effective, grant),
            KeyUpdate::Settle(id, actual) => {
                self.change_reservation(found, &effective, |open, state, limits| {
                    open.settle(state, limits, id, actual, context)
                })
            }
            KeyUpdate::Rollback(id) => {
                self.change_reservation(found, &effective, |open, state, limits| {
                    open.roll_back(state, limits, id, context)
                })
            }
            KeyUpdate::Renew(id) => {
                self.change_reservation(found, &effective, |open, _, _| open.renew(id, context.now))
            }
        }
    }

    /// Counts the query's cost, even beyond the key's limits and beneath a block, because the work
    /// has already been done.
    pub(crate) fn charge(&mut self) -> Result<AppliedCharge, UpdateError> {
        let found = self.find()?;
        let effective = self.limits_beneath_block(self.layers(found));
        let limits = effective.limits();
        let cost = self.query.cost;
        self.require_usable(found, &effective)?;
        if cost == 0 || !limits.is_counted() {
            return match self.peek() {
                Err(NoVerdict::Unusable(cause)) => Err(cause.into()),
                outcome => Ok(AppliedCharge::uncounted(outcome)),
            };
        }

        let index = match self.adopt_or_admit(found, &effective) {
            Ok(index) => index,
            // This is no outage, so it is answered as for a check, also in shadow mode.
            Err(refusal @ Unusable::NewKeyRefused(_)) => {
                return Ok(AppliedCharge::uncounted(Err(refusal.into())));
            }
            Err(cause) => return Err(cause.into()),
        };
        let verdict = self
            .stripe
            .modify(index, |state| state.charge(limits, cost, effective.context));
        self.stripe.mark_recent(index);

        // Beyond its limit, a window can run out of buckets and merge the newest two. A delta
        // cannot express that, and a replica would count the merged permits twice.
        let flags = if verdict.granted {
            StateFlags::NONE
        } else {
            StateFlags::NEEDS_FULL_COMMIT
        };
        let commit_seq = self.record_change(index, flags);

        let outcome = if let Some(block) = self.known_block() {
            Err(block)
        } else {
            self.stripe.count_decision(verdict.granted);
            Ok(self.decided(verdict, limits, None))
        };
        Ok(AppliedCharge {
            outcome,
            commit_seq,
        })
    }

    fn refund(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
        grant: Grant,
    ) -> Result<AppliedUpdate, UpdateError> {
        let Some(index) = found else {
            return Ok(AppliedUpdate::NO_CHANGE);
        };
        if self.is_void(index, grant) {
            return Ok(AppliedUpdate::IGNORED);
        }

        let limits = self.limits_for_update(index, effective)?;
        let now = self.now;
        // A quota or a token bucket would treat a time in the future like an unknown one. Only some
        // callers may refund without a time, so such a refund returns nothing.
        let is_in_future = grant.at > now && grant.at != SlotTime::MAX;
        let mut refunded = 0;
        let mut changed_block = false;
        self.stripe.modify_with_reservations(index, |state, _| {
            if !is_in_future {
                refunded = state.refund(&limits, grant, effective.context);
                changed_block = state.excuse(grant, now);
            }
        });

        if refunded == 0 && !changed_block {
            return Ok(AppliedUpdate::NO_CHANGE);
        }
        Ok(AppliedUpdate {
            permits: refunded,
            commit_seq: self.record_rewrite(index),
            ..AppliedUpdate::NO_CHANGE
        })
    }

    /// Whether a refund of `grant` could take the permits of other grants. See [`super::tenure`].
    fn is_void(&self, index: RecordIndex, grant: Grant) -> bool {
        let current_tag = self.refund_tag(self.windows_of(index).into_iter());
        let has_other_tag = grant.tag.is_some() && grant.tag != current_tag;
        let reservations = self.stripe.reservations(self.query.id);
        has_other_tag || reservations.was_reset_after(grant.at, self.now)
    }

    /// Applies `change` to the key's open reservations and counts, and commits the result.
    fn change_reservation(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
        change: impl FnOnce(&mut Reservations, &mut KeyState, &Limits) -> Result<(), UnknownReservation>,
    ) -> Result<AppliedUpdate, UpdateError> {
        let index = found.ok_or(UnknownReservation)?;
        let limits = self.limits_for_update(index, effective)?;
        self.stripe
            .modify_with_reservations(index, |state, open| change(open, state, &limits))?;
        Ok(AppliedUpdate {
            commit_seq: self.record_rewrite(index),
            ..AppliedUpdate::NO_CHANGE
        })
    }

    /// The limits under which an earlier grant is refunded or settled.
    ///
    /// An update names the inline limits of its grant, which later checks may have replaced.
    /// Suppose that a reservation under `10/s` is settled after checks under `10/min`. Going back
    /// to `10/s` would erase those checks, so it uses the windows that the key has now.
    fn limits_for_update<'e>(
        &self,
        index: RecordIndex,
        effective: &'e EffectiveLimits<'_>,
    ) -> Result<Cow<'e, Limits>, UnknownReservation> {
        let has_other_windows = self.stripe.records()[index].layout != self.query.layout
            && self.extended(Some(index)).is_none();
        if !has_other_windows {
            return Ok(Cow::Borrowed(effective.limits()));
        }
        let stored = self.layout_of(index).to_limits();
        stored.map(Cow::Owned).ok_or(UnknownReservation)
    }

    /// Answers the reset of an inline key whose counts were lost. Any client can send that, so it
    /// must not end the quarantine, even by naming a window that has already passed.
    fn keep_quarantine(
        &self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Result<AppliedUpdate, UpdateError> {
        let limits = effective.limits().as_slice();
        match self
            .quarantine_left(found, limits, &effective.context)
            .key_ms
        {
            // Nothing was counted since the loss, or that check would have removed the entry.
            0 => Ok(AppliedUpdate::NO_CHANGE),
            retry_after_ms => Err(Unusable::Quarantined { retry_after_ms }.into()),
        }
    }

    fn reset(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> AppliedUpdate {
        let now = self.now;
        let was_quarantined = self.stripe.quarantine_mut().remove(self.query.id);
        let index = match found {
            Some(index) => index,
            // The reset must be journaled and replicated, and overwrite the quarantine row. Such
            // keys are too rare to matter for the table's capacity.
            None if was_quarantined => self.insert(effective),
            None => return AppliedUpdate::NO_CHANGE,
        };

        // Any client may reset an inline key, and must not lift another's pause that way.
        let lifts_pause = !self.query.is_inline && self.layers(found).pause_ms(now) > 0;
        let lifts_denial_block = self.layers(found).denial_block_ms(now) > 0;
        if lifts_pause {
            self.change_layers(index, Layers::lift_pause);
        }

        // The reset marker must also outlast the grants that were lost, which the state does not
        // show.
        let lost_until = if was_quarantined {
            now.plus_ms(effective.limits().longest_window_ms() + 1)
        } else {
            now
        };
        let layout = self.layout_of(index);
        let cleared = self.stripe.modify_with_reservations(index, |state, open| {
            let cleared = Cleared {
                permits: state.live_permits(&layout, &effective.context),
                reservations: open.summary(now).count,
                lifted_block: lifts_pause || lifts_denial_block,
                ended_quarantine: was_quarantined,
            };
            open.reset(state, &layout, now, lost_until);
            cleared
        });
        AppliedUpdate {
            cleared,
            commit_seq: self.record_rewrite(index),
            ..AppliedUpdate::NO_CHANGE
        }
    }

    /// Replaces the usage of the limits that have a value in `used`, and ends their quarantine.
    /// Returns the commit to wait for, if the change is journaled.
    pub(crate) fn set_usage(&mut self, used: &[Option<u64>]) -> Result<Option<u64>, UpdateError> {
        let found = self.find()?;
        let effective = self.limits_beneath_block(self.layers(found));
        let limits = effective.limits().as_slice();
        if used.len() != limits.len() || limits.is_empty() {
            return Err(UpdateError::LimitCount {
                limits: limits.len(),
            });
        }
        if used.iter().all(Option::is_none) {
            return Err(UpdateError::NoUsage);
        }
        if effective.lacks_wall_time() {
            return Err(Unusable::UntrustedClock.into());
        }

        // Validate every value before anything changes.
        let mut changes = Vec::new();
        for (position, (&limit, &value)) in limits.iter().zip(used).enumerate() {
            let quarantine = self.quarantine_left(None, &[limit], &effective.context);
            match value {
                Some(_) if Limits::from(limit).needs_reservation() => {
                    return Err(UpdateError::ConcurrencyUsage);
                }
                Some(used) => changes.push((position, used, quarantine.longest_ms())),
                // The key's own quarantine is one row, so it can end only for all limits.
                None if quarantine.key_ms > 0 => {
                    return Err(Unusable::Quarantined {
                        retry_after_ms: quarantine.key_ms,
                    }
                    .into());
                }
                None => {}
            }
        }

        let index = self.adopt_or_insert(found, &effective)?;
        let was_quarantined = self.stripe.quarantine_mut().remove(self.query.id);
        let now = self.now;
        self.stripe.modify_extended(index, |state| {
            for (position, used, quarantine_ms) in changes {
                state.set_used(position, used, &effective.context);
                if was_quarantined || quarantine_ms > 0 {
                    state.exempt(limits[position], now, now.plus_ms(quarantine_ms));
                }
            }
        });
        self.stripe.modify_with_reservations(index, |_, open| {
            open.void_refunds(now, WindowSpec::all_of(effective.limits()));
        });
        Ok(self.record_rewrite(index))
    }

    /// Sets or lifts one layer. Returns what it held, and the commit to wait for. There is a commit
    /// even if nothing changes, because an earlier attempt may not be durable yet.
    pub(crate) fn change_override(
        &mut self,
        change: LayerChange<'_>,
    ) -> Result<(Option<KeyOverride>, Option<u64>), UpdateError> {
        let found = self.find()?;
        let effective = self.effective_limits(found);
        self.require_writable(found, &effective)?;

        let index = match found {
            Some(index) => index,
            None => self.try_insert(&effective)?,
        };
        let now = self.now;
        let before = self.overrides()?;
        let layer = match change {
            LayerChange::Set(value) => Some(value.layer()),
            LayerChange::Lift(layer) => layer.or_else(|| before.first().map(KeyOverride::layer)),
        };
        self.change_layers(index, |layers| match (change, layer) {
            (LayerChange::Set(value), _) => layers.set(value.clone(), now),
            (LayerChange::Lift(_), Some(layer)) => layers.lift(layer),
            (LayerChange::Lift(_), None) => {}
        });

        // Convert now, even beneath a block: by the next check, the counts may have expired under
        // the old limits.
        self.adopt(index, &self.limits_beneath_block(self.layers(Some(index))));
        let replaced = before.into_iter().find(|old| Some(old.layer()) == layer);
        // An admin's block does not replace an automatic one, but lies on top of it.
        let keeps_automatic = self.layers(Some(index)).stores_several_blocks();
        let replaced = replaced.filter(|old| !(old.automatic && keeps_automatic));
        Ok((replaced, self.record_rewrite(index)))
    }

    /// Pauses the key, unless it is `unlimited`. Returns how long this pause lasts, and the commit
    /// to wait for.
    pub(crate) fn pause(&mut self, duration_ms: u64) -> Result<(u64, Option<u64>), UpdateError> {
        let found = self.find()?;
        if duration_ms == 0 || self.is_unlimited(found) {
            return Ok((
                0,
                self.commits.confirm(&mut self.stripe, self.query.id.slot()),
            ));
        }
        self.require_storable_pause(found, duration_ms)?;
        let effective = self.effective_limits(found);
        self.require_writable(found, &effective)?;

        let policy = self.query.policy;
        let index = if let Some(index) = found {
            self.follow_policy_change(found, &effective);
            index
        } else {
            // Clients can pause, so a new key is admitted like that of a check.
            self.adopt_or_admit(None, &effective)?
        };

        let now = self.now;
        self.change_layers(index, |layers| layers.pause(duration_ms, policy, now));
        Ok((duration_ms, self.record_rewrite(index)))
    }

    /// Fails for the pauses that cluster version 1 cannot keep.
    fn require_storable_pause(
        &self,
        found: Option<RecordIndex>,
        duration_ms: u64,
    ) -> Result<(), UpdateError> {
        if self.query.version >= ClusterVersion::V2 {
            return Ok(());
        }
        if self.query.is_inline {
            return Err(UpdateError::PauseNeedsUpgrade("pausing an inline key"));
        }
        let layers = self.layers(found);
        if layers.is_blocked_by_admin(self.now)
            && let Some(blocked_ms) = layers.limits_expire_in_ms(self.now)
            && blocked_ms < duration_ms
        {
            return Err(UpdateError::PauseNeedsUpgrade(
                "a pause that outlasts an admin's block",
            ));
        }
        Ok(())
    }

    /// Like [`Self::change_override`], to lift the pause of an inline key. The query need not know
    /// the key's limits, so this touches neither its counts nor its quarantine.
    pub(crate) fn lift_inline_pause(
        &mut self,
    ) -> Result<(Option<KeyOverride>, Option<u64>), UpdateError> {
        let pause = self.overrides()?.pop();
        let commit_seq = match self.find()? {
            Some(index) if pause.is_some() => {
                self.change_layers(index, Layers::lift_pause);
                self.record_rewrite(index)
            }
            _ => self.commits.confirm(&mut self.stripe, self.query.id.slot()),
        };
        Ok((pause, commit_seq))
    }

    /// Fails during the key's own quarantine. Writing its state would overwrite its quarantine row,
    /// and so end the quarantine.
    fn require_writable(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Result<(), UpdateError> {
        if self.stripe.quarantine().contains(self.query.id) {
            let limits = effective.limits().as_slice();
            let retry_after_ms = self
                .quarantine_left(found, limits, &effective.context)
                .key_ms;
            if retry_after_ms > 0 {
                return Err(Unusable::Quarantined { retry_after_ms }.into());
            }
            self.stripe.quarantine_mut().remove(self.query.id);
        }
        Ok(())
    }

    fn change_layers(&mut self, index: RecordIndex, change: impl FnOnce(&mut Layers)) {
        let now = self.now;
        // If the key has several blocks already, its last owner knew of version 2 before this node.
        let may_store_several = self.query.version >= ClusterVersion::V2
            || self.layers(Some(index)).stores_several_blocks();
        self.stripe.modify_extended(index, |state| {
            state.change_layers(now, |layers| {
                change(layers);
                if !may_store_several {
                    layers.merge_blocks(now);
                }
            });
        });
        self.update_name(index);
    }

    /// Stores the key's name exactly if a listing needs it: if the key has layers, or its policy
    /// has `store_keys`. Returns whether the state has changed.
    #[inline]
    fn update_name(&mut self, index: RecordIndex) -> bool {
        let state = self.extended(Some(index));
        let has_name = state.is_some_and(|state| state.name().is_some());
        let needs_name =
            self.query.policy.store_keys || state.is_some_and(ExtendedState::stores_override);
        // Inline keys are not listed, even while they are paused.
        if has_name == needs_name || (needs_name && self.query.is_inline) {
            return false;
        }
        let name = needs_name.then(|| self.query.name.to_name());
        self.stripe
            .modify_extended(index, |state| state.set_name(name));
        true
    }

    // Reads

    /// The key's limits. They include its override only if its state is in memory.
    pub(crate) fn limits(&self) -> Limits {
        let found = self.stripe.records().find(self.query.id);
        self.effective_limits(found).limits().clone()
    }

    /// The key's block, of any kind, as far as its state in memory shows.
    pub(crate) fn known_block(&mut self) -> Option<NoVerdict> {
        let found = Some(self.stripe.records().find(self.query.id)?);
        if *self.effective_limits(found).limits() == Limits::BLOCKED {
            return Some(self.blocked_by_limits(found));
        }
        self.require_no_automatic_block(found).err()
    }

    /// The overrides that are in force, from the top layer down.
    pub(crate) fn overrides(&self) -> Result<Vec<KeyOverride>, UpdateError> {
        let layers = self.layers(self.find()?);
        let layers = layers.in_force(self.query.policy, self.query.limits, self.now);
        Ok(layers.all(self.now).collect())
    }

    pub(crate) fn usage(&mut self) -> Result<KeyUsage, UpdateError> {
        let found = self.find()?;
        let effective = self.limits_beneath_block(self.layers(found));
        self.require_usable(found, &effective)?;
        self.follow_policy_change(found, &effective);
        Ok(self.key_usage(found, &effective))
    }

    fn key_usage(&self, found: Option<RecordIndex>, effective: &EffectiveLimits<'_>) -> KeyUsage {
        let limits = effective.limits();
        let layers = self.layers(found);
        KeyUsage {
            limits: match limits.as_slice() {
                [] => Vec::new(),
                _ => self
                    .state(found, effective)
                    .usage(limits, &effective.context),
            },
            block: layers.describe_block(self.query.policy, self.query.limits, self.now),
        }
    }

    pub(crate) fn inspect(&mut self) -> Result<KeyDetails, UpdateError> {
        let found = self.find()?;
        let effective = self.limits_beneath_block(self.layers(found));
        self.follow_policy_change(found, &effective);
        let state = self.state(found, &effective);
        let limits = effective.limits();
        let quarantine = self.quarantine_left(found, limits.as_slice(), &effective.context);
        let reservations = self.stripe.reservations(self.query.id);
        Ok(KeyDetails {
            at: self.now,
            usage: self.key_usage(found, &effective),
            buckets: state.live_buckets(limits, &effective.context),
            reservations: reservations.open_at(self.now).copied().collect(),
            overrides: self.overrides()?,
            quarantine_ms: quarantine.longest_ms(),
            slot_quarantine_ms: quarantine.slot_ms,
        })
    }

    /// Whether a quarantine may apply to an inline key whose limits the query does not know. A key
    /// with counts is judged by their sliding windows, and any other by the longest possible one.
    pub(crate) fn may_be_quarantined(&self) -> Result<bool, UpdateError> {
        let counted = self.find()?.filter(|&index| {
            let state = &self.stripe.records()[index].state;
            state.counts_expire_at(&self.layout_of(index)) > self.now
        });
        let window_ms = match (counted, self.extended(counted)) {
            (None, _) => MAX_WINDOW_MS,
            (Some(index), None) => self.layout_of(index).longest_window_ms(),
            // An admin has set its usage.
            (_, Some(state)) if state.exempted_at().is_some() => return Ok(false),
            (_, Some(state)) => state.longest_window_ms(),
        };

        let id = self.query.id;
        Ok([id, StateId::first_in_slot(id.slot())]
            .into_iter()
            .filter_map(|id| self.stripe.quarantine().get(id))
            .any(|quarantine| quarantine.left_ms(window_ms, self.now) > 0))
    }

    // Finding the key and its limits

    /// Finds the key's record. `Ok(None)` means that the key has no live state anywhere.
    #[inline]
    fn find(&self) -> Result<Option<RecordIndex>, Unusable> {
        if let Some(index) = self.stripe.records().find(self.query.id) {
            return Ok(Some(index));
        }
        let generation = self.stripe.eviction_generation();
        let known_absent = self.query.absent_at == Some(generation);
        if self.stripe.has_evicted(self.query.id.slot()) && !known_absent {
            return Err(Unusable::NotLoaded { generation });
        }
        Ok(None)
    }

    #[inline]
    fn extended(&self, index: Option<RecordIndex>) -> Option<&ExtendedState> {
        self.stripe.records()[index?].state.extended()
    }

    #[inline]
    fn layers(&self, index: Option<RecordIndex>) -> &Layers {
        self.extended(index)
            .map_or(Layers::NONE, ExtendedState::layers)
    }

    fn layout_of(&self, index: RecordIndex) -> WindowLayout {
        let id = self.stripe.records()[index].layout;
        self.stripe.layouts().get(id)
    }

    /// The sliding windows under which the record counts, in ascending order.
    fn windows_of(&self, index: RecordIndex) -> Vec<WindowSpec> {
        let mut windows = match self.extended(Some(index)) {
            Some(state) => state.windows().collect(),
            None => self.layout_of(index).specs().to_vec(),
        };
        windows.sort_unstable();
        windows
    }

    #[inline]
    fn effective_limits(&self, index: Option<RecordIndex>) -> EffectiveLimits<'a> {
        let without_context = |policy_limits| EffectiveLimits {
            policy_limits,
            override_limits: None,
            context: self.now.into(),
        };
        if self.extended(index).is_none() && self.query.limits.is_windows_only() {
            return without_context(self.query.limits);
        }

        let layers = self.layers(index);
        if layers.is_blocked_by_admin(self.now) {
            return without_context(&Limits::BLOCKED);
        }
        self.limits_beneath_block(layers)
    }

    /// The limits that `layers` give the key while it is not blocked.
    fn limits_beneath_block(&self, layers: &Layers) -> EffectiveLimits<'a> {
        let settings = layers.settings(self.query.policy, self.now);
        let mut effective = EffectiveLimits {
            policy_limits: settings
                .tier
                .map_or(self.query.limits, |(_, limits)| limits),
            override_limits: settings.limits.cloned().map(Box::new),
            context: self.now.into(),
        };

        if effective.limits().needs_wall_time() {
            // Read under the lock. A reading from before it could be so old that its period has
            // ended and been forgotten, and would start again from zero.
            let wall = self.wall_clock.get().and_then(|clock| clock.read());
            effective.context.calendar = wall.map(|wall| CalendarTime {
                wall,
                zone: settings.zone,
                reset_day: settings.reset_day,
            });
        }
        if effective.limits().needs_reservation() {
            effective.context.open = self.stripe.reservations(self.query.id).summary(self.now);
        }
        effective
    }

    /// Returns the key's record, converted to its limits. A new key is inserted.
    #[inline]
    fn prepare_to_count(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Result<RecordIndex, NoVerdict> {
        self.require_counted(found, effective)?;
        self.require_decidable(found, effective)?;

        // A request that can never be granted must neither allocate a record nor convert one.
        if let Err(error) = CostAboveLimit::check(effective.limits(), self.query.cost) {
            self.stripe.count_decision(false);
            return Err(NoVerdict::CostAboveLimit(error));
        }

        Ok(self.adopt_or_admit(found, effective)?)
    }

    /// Like [`Self::adopt_or_insert`], for a client's request: a new key must fit in its policy's
    /// budget.
    #[inline]
    fn adopt_or_admit(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Result<RecordIndex, Unusable> {
        if let Some(index) = found {
            self.adopt(index, effective);
            return Ok(index);
        }

        // Capacity first: a check that finds the table full is repeated, and must be admitted once.
        if !self
            .evictor
            .ensure_capacity(&mut self.stripe, self.query.id)
        {
            return Err(Unusable::Full);
        }
        let admitted = self.query.budget.admit(self.query.policy.max_keys);
        admitted.map_err(Unusable::NewKeyRefused)?;
        Ok(self.insert(effective))
    }

    /// Fails if the key is unlimited or blocked.
    #[inline]
    fn require_counted(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Result<(), NoVerdict> {
        if effective.limits().is_counted() {
            return Ok(());
        }

        if let Some(index) = found {
            self.stripe.mark_recent(index);
        }
        if *effective.limits() == Limits::UNLIMITED {
            // An earlier `block_for` block lies on top of `unlimited` too.
            self.require_no_automatic_block(found)?;
            // The override may have been revoked in a commit that was lost, or since a backup.
            let slot_id = StateId::first_in_slot(self.query.id.slot());
            let quarantine = self.stripe.quarantine().get(slot_id);
            if quarantine.is_some_and(Quarantine::has_stale_overrides) {
                self.require_usable(found, &self.effective_limits(None))?;
            }
            // A new owner may already have replaced a stored override.
            let commit_seq = if *self.query.limits == Limits::UNLIMITED {
                None
            } else {
                self.commits.confirm(&mut self.stripe, self.query.id.slot())
            };
            return Err(NoVerdict::Unlimited { commit_seq });
        }

        Err(self.blocked_by_limits(found))
    }

    /// Fails if the key is paused.
    #[inline]
    fn require_not_paused(&mut self, found: Option<RecordIndex>) -> Result<(), NoVerdict> {
        let pause_ms = self.pause_ms(found);
        if let Some(index) = found
            && pause_ms > 0
        {
            self.stripe.mark_recent(index);
            let expires_in_ms = Some(pause_ms.max(self.blocked_ms(found)));
            return Err(NoVerdict::Blocked { expires_in_ms });
        }
        Ok(())
    }

    /// Fails if a pause or `block_for` has blocked the key.
    fn require_no_automatic_block(&mut self, found: Option<RecordIndex>) -> Result<(), NoVerdict> {
        self.require_not_paused(found)?;
        let blocked_ms = self.blocked_ms(found);
        if blocked_ms > 0 {
            let expires_in_ms = Some(blocked_ms);
            return Err(NoVerdict::Blocked { expires_in_ms });
        }
        Ok(())
    }

    /// Like [`Self::require_usable`], but a block comes first. It does not depend on the counts, so
    /// it must not fail open with them.
    #[inline]
    fn require_decidable(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Result<(), NoVerdict> {
        if let Err(unusable) = self.require_usable(found, effective) {
            self.require_no_automatic_block(found)?;
            return Err(unusable.into());
        }
        Ok(())
    }

    /// Fails if the key is quarantined, or has a calendar quota and the wall clock is not trusted.
    #[inline]
    fn require_usable(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Result<(), Unusable> {
        if effective.lacks_wall_time() {
            return Err(Unusable::UntrustedClock);
        }
        if self.stripe.quarantine().is_empty() || !effective.limits().is_counted() {
            return Ok(());
        }

        let limits = effective.limits().as_slice();
        let quarantine = self.quarantine_left(found, limits, &effective.context);
        if quarantine.key_ms == 0 {
            self.stripe.quarantine_mut().remove(self.query.id);
        }
        match quarantine.longest_ms() {
            0 => Ok(()),
            retry_after_ms => Err(Unusable::Quarantined { retry_after_ms }),
        }
    }

    /// The time left of the key's own quarantine and of its slot's, under `limits`.
    fn quarantine_left(
        &self,
        found: Option<RecordIndex>,
        limits: &[Limit],
        context: &LimitContext<'_>,
    ) -> QuarantineLeft {
        let policy = self.query.policy;
        let state = self.extended(found);
        let left_ms = |id| {
            let Some(quarantine) = self.stripe.quarantine().get(id) else {
                return 0;
            };
            let is_exempt =
                |limit| state.is_some_and(|state| state.is_exempt(limit, quarantine.since));
            limits
                .iter()
                .filter(|&&limit| !is_exempt(limit))
                .map(|&limit| quarantine.left_for(limit, policy, context))
                .max()
                .unwrap_or(0)
        };
        QuarantineLeft {
            key_ms: left_ms(self.query.id),
            slot_ms: left_ms(StateId::first_in_slot(self.query.id.slot())),
        }
    }

    // Converting the key to its limits

    /// The key's state under its effective limits. If that takes a conversion, this converts a
    /// copy.
    fn state(
        &self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Cow<'_, KeyState> {
        let Some(index) = found else {
            return Cow::Borrowed(&EMPTY_STATE);
        };
        let mut state = Cow::Borrowed(&self.stripe.records()[index].state);
        if self.needs_conversion(index, effective) {
            let from = self.layout_of(index);
            adopt_limits(state.to_mut(), &from, self.query, effective);
        }
        state
    }

    /// Converts the record if a configured policy has changed. See [`KeyQuery::is_inline`].
    fn follow_policy_change(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) {
        if let Some(index) = found
            && !self.query.is_inline
        {
            self.adopt(index, effective);
        }
    }

    #[inline]
    fn adopt_or_insert(
        &mut self,
        found: Option<RecordIndex>,
        effective: &EffectiveLimits<'_>,
    ) -> Result<RecordIndex, Unusable> {
        let Some(index) = found else {
            return self.try_insert(effective);
        };
        self.adopt(index, effective);
        Ok(index)
    }

    #[inline]
    fn needs_conversion(&self, index: RecordIndex, effective: &EffectiveLimits<'_>) -> bool {
        let record = &self.stripe.records()[index];
        let is_current = match record.layout {
            LayoutId::EXTENDED if self.query.layout == LayoutId::EXTENDED => {
                record.state.has_counters_for(effective.limits())
            }
            LayoutId::EXTENDED => record.state.is_extended_for(effective.limits(), self.now),
            layout => layout == self.query.layout,
        };
        !is_current && effective.limits().is_counted()
    }

    /// Converts the record to the key's limits and to `store_keys`. Must precede any check of it.
    #[inline]
    fn adopt(&mut self, index: RecordIndex, effective: &EffectiveLimits<'_>) {
        if self.needs_conversion(index, effective) && !effective.lacks_wall_time() {
            self.convert(index, effective);
        }
        if self.update_name(index) {
            self.record_rewrite(index);
        }
    }

    #[cold]
    fn convert(&mut self, index: RecordIndex, effective: &EffectiveLimits<'_>) {
        let query = self.query;
        let old_windows = self.windows_of(index);
        let state = &self.stripe.records()[index].state;
        let is_in_use = state.counts_expire_at(&self.layout_of(index)) > self.now
            || !self.stripe.reservations(query.id).is_empty();
        // A state ends up compact only if it has no override, so that these are the query's limits.
        self.stripe
            .convert(index, self.query.layout, |state, from| {
                adopt_limits(state, from, query, effective);
            });

        // An unused key needs no marker, like one whose state has been dropped.
        let new_windows = self.windows_of(index);
        if is_in_use && let Some(at) = self.last_unrefundable(&old_windows, &new_windows) {
            self.stripe.modify_with_reservations(index, |_, open| {
                open.void_refunds(at, old_windows.into_iter().chain(new_windows));
            });
        }
        // The WAL needs the full state before any delta with the new bucket width. The state is
        // committed even if nothing is granted, because its counts may now be live for longer. No
        // response waits for that commit.
        self.record_rewrite(index);
    }

    /// The time of the last grant that a change from the `old` to the `new` sliding windows may
    /// have dropped, although its refund could find a live bucket. Both lists are sorted.
    fn last_unrefundable(&self, old: &[WindowSpec], new: &[WindowSpec]) -> Option<SlotTime> {
        let length = |spec: &WindowSpec| spec.window_ms;
        if old.iter().map(length).eq(new.iter().map(length)) {
            // At most the width of buckets has changed. Every grant inside the window is kept.
            let shortest = new.iter().find(|spec| !old.contains(spec))?;
            let at_ms = self.now.as_ms().checked_sub(shortest.window_ms + 1)?;
            return Some(SlotTime::from_ms(at_ms));
        }

        // The check that has caused the change must stay refundable, so spare this millisecond. The
        // tag tells its earlier grants apart, but reservations have none.
        let open = self.stripe.reservations(self.query.id).summary(self.now);
        let spared_ms = u64::from(open.count == 0);
        Some(self.now.minus_ms(spared_ms))
    }

    #[inline]
    fn try_insert(&mut self, effective: &EffectiveLimits<'_>) -> Result<RecordIndex, Unusable> {
        if !self
            .evictor
            .ensure_capacity(&mut self.stripe, self.query.id)
        {
            return Err(Unusable::Full);
        }
        Ok(self.insert(effective))
    }

    /// Inserts an empty record, regardless of the table's capacity.
    #[inline]
    fn insert(&mut self, effective: &EffectiveLimits<'_>) -> RecordIndex {
        let mut record = StateRecord::empty(self.query.id, self.query.layout);
        if record.layout == LayoutId::EXTENDED && effective.limits().is_counted() {
            record.state.adopt_extended(
                &WindowLayout::default(),
                effective.limits(),
                &effective.context,
            );
        }
        let index = self.stripe.insert(record, Reservations::new());
        self.update_name(index);
        index
    }

    // Commits

    /// Marks the state as changed. Returns the commit that will contain it, if it is journaled.
    #[inline]
    fn record_change(&mut self, index: RecordIndex, flags: StateFlags) -> Option<u64> {
        self.stripe.mark_unsaved(index, flags);
        if !self.query.journaled && !self.commits.is_replicated(self.query.id.slot()) {
            return None;
        }
        self.stripe.mark_dirty(index, self.now);
        let seq = self.commits.register_change(self.stripe.index());
        let slot = self.query.id.slot();
        self.stripe.slots_mut().set_last_change(slot, seq);
        Some(seq)
    }

    /// Like [`Self::record_change`], for a change that a delta cannot express, and after which the
    /// stored row could outlive the state.
    fn record_rewrite(&mut self, index: RecordIndex) -> Option<u64> {
        self.record_change(index, StateFlags::NEEDS_FULL_COMMIT | StateFlags::SHRUNK)
    }
}

/// Carries the usage over to the key's limits. Without a layout id, the state cannot be compact.
fn adopt_limits(
    state: &mut KeyState,
    from: &WindowLayout,
    query: &KeyQuery<'_>,
    effective: &EffectiveLimits<'_>,
) {
    if query.layout == LayoutId::EXTENDED {
        state.adopt_extended(from, effective.limits(), &effective.context);
    } else {
        state.adopt(from, effective.limits(), &effective.context);
    }
}
