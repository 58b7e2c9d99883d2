//! Operations on one key: checks, peeks, reservations, refunds, resets and inspection.

use std::borrow::Cow;

use super::commit::CommitSequencer;
use super::evictor::Evictor;
use super::prefetch::prefetch;
use super::record_map::{RecordIndex, StateFlags, StateRecord};
use super::stripes::{StripeGuard, Stripes};
use crate::algorithm::layout::{LayoutId, WindowLayout};
use crate::algorithm::reservation::{
    ReservationEntry, ReservationRequest, Reservations, UnknownReservation,
};
use crate::algorithm::window::{Bucket, live_buckets};
use crate::algorithm::{CostAboveLimit, KeyState, LimitUsage, Verdict};
use crate::policy::Limits;
use crate::types::{Grant, ReservationId, SlotTime, StateId};

static EMPTY_STATE: KeyState = KeyState::new();

/// Identifies a key's state and the limits that apply to it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyQuery<'a> {
    pub(crate) id: StateId,
    pub(crate) limits: &'a Limits,
    /// The layout of `limits`.
    pub(crate) layout: LayoutId,
    /// The number of permits requested.
    pub(crate) cost: u64,
    /// Whether the policy needs its changes in the WAL. Changes in replicated slots always go
    /// there.
    pub(crate) journaled: bool,
    /// Whether the request supplied `limits`. Reads and resets then leave the key under the windows
    /// that it was counted with, because a shorter one would expire its counts early.
    pub(crate) is_inline: bool,
    /// The eviction generation at which the store was found to have no live row for the key.
    pub(crate) absent_at: Option<u64>,
}

/// The result of a check, peek or reservation. Only `Decided` can have counted anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckOutcome {
    Decided {
        verdict: Verdict,
        /// The slot time of the decision.
        at: SlotTime,
        /// The commit that must be durable before a grant is acknowledged. `None` if nothing was
        /// counted or the change is not journaled.
        commit_seq: Option<u64>,
    },
    CostAboveLimit(CostAboveLimit),
    /// The key's counts were lost, so it is denied until a window has passed.
    Quarantined {
        retry_after_ms: u64,
    },
    /// The state may have been evicted. Pass its row to [`super::Table::reload_state`] and retry.
    NotLoaded {
        /// The stripe's eviction generation.
        evictions: u64,
    },
    /// The key is new, the table is full, and nothing can be evicted right now.
    Full,
    /// The key has [`MAX_RESERVATIONS`](crate::algorithm::reservation::MAX_RESERVATIONS) open
    /// reservations.
    TooManyReservations,
    /// The key's slot is not served by this node.
    NotServed,
}

/// A change to a key other than a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyUpdate {
    /// Refunds a grant, unless the key has been reset since.
    Refund(Grant),
    /// Replaces a reservation's estimate with the actual cost. Zero cancels it.
    Settle(ReservationId, u64),
    /// Cancels a reservation, unless it has been returned to another attempt.
    Rollback(ReservationId),
    /// Restarts a reservation's time to live.
    Renew(ReservationId),
    /// Clears the key's counts, reservations and quarantine.
    Reset,
}

/// Why a key could not be updated or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UpdateError {
    /// See [`CheckOutcome::NotLoaded`].
    #[error("the state must be read from the store first")]
    NotLoaded { evictions: u64 },
    #[error("the key's slot is not served by this node")]
    NotServed,
    /// See [`CheckOutcome::Quarantined`].
    #[error("the key's counts were lost")]
    Quarantined { retry_after_ms: u64 },
    #[error(transparent)]
    UnknownReservation(#[from] UnknownReservation),
}

/// A key's state, as shown to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyDetails {
    /// The slot time of the inspection.
    pub(crate) at: SlotTime,
    /// The live buckets of each limit.
    pub(crate) buckets: Vec<Vec<Bucket>>,
    pub(crate) reservations: Vec<ReservationEntry>,
    /// The time left in quarantine, or 0.
    pub(crate) quarantine_ms: u64,
}

/// The state is not in memory, but may be in the store.
struct NotLoaded {
    evictions: u64,
}

impl From<NotLoaded> for CheckOutcome {
    fn from(NotLoaded { evictions }: NotLoaded) -> Self {
        Self::NotLoaded { evictions }
    }
}

impl From<NotLoaded> for UpdateError {
    fn from(NotLoaded { evictions }: NotLoaded) -> Self {
        Self::NotLoaded { evictions }
    }
}

/// Exclusive access to one key in a served slot. The slot cannot be frozen while this exists.
pub(super) struct LockedKey<'a> {
    stripe: StripeGuard<'a>,
    query: &'a KeyQuery<'a>,
    /// The slot's time.
    now: SlotTime,
    evictor: &'a Evictor,
    commits: &'a CommitSequencer,
}

impl<'a> LockedKey<'a> {
    /// Locks the key's stripe. Returns `None` if its slot is not served.
    #[inline]
    pub(super) fn acquire(
        stripes: &'a Stripes,
        evictor: &'a Evictor,
        commits: &'a CommitSequencer,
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
        })
    }

    pub(super) fn check(&mut self) -> CheckOutcome {
        if self.query.is_inline && self.query.cost == 0 {
            // It counts nothing, so it must not change the key's windows either.
            return self.peek();
        }
        match self.find_or_insert() {
            Ok(index) => self.check_record(index),
            Err(outcome) => outcome,
        }
    }

    /// Decides the check if that touches only the key's home cell. Otherwise prefetches what
    /// [`Self::check`] will need, and returns `None`.
    #[inline]
    pub(super) fn check_fast_path(&mut self, stripes: &Stripes) -> Option<CheckOutcome> {
        let records = self.stripe.records();
        let Some(index) = records.find_at_home(self.query.id) else {
            stripes.prefetch_probes(self.query.id);
            return None;
        };
        let record = &records[index];
        if let Some(addresses) = record.state.prefetch_addresses() {
            addresses.into_iter().for_each(prefetch);
            return None;
        }
        if record.layout != self.query.layout || self.quarantine_left_ms() > 0 {
            return None;
        }
        Some(self.check_record(index))
    }

    pub(super) fn peek(&mut self) -> CheckOutcome {
        if let Err(outcome) = self.reject_if_quarantined() {
            return outcome;
        }
        let index = match self.find() {
            Ok(index) => index,
            Err(not_loaded) => return not_loaded.into(),
        };
        match self
            .state(index)
            .peek(self.query.limits, self.query.cost, self.now)
        {
            Ok(verdict) => self.decided(verdict, None),
            Err(error) => CheckOutcome::CostAboveLimit(error),
        }
    }

    /// Returns the reservation's id unless the request was rejected.
    pub(super) fn reserve(
        &mut self,
        request: ReservationRequest,
    ) -> (CheckOutcome, Option<ReservationId>) {
        let index = match self.find_or_insert() {
            Ok(index) => index,
            Err(outcome) => return (outcome, None),
        };
        let (now, cost) = (self.now, self.query.cost);
        let repeated = self
            .stripe
            .modify_with_reservations(index, |_, open| open.repeat(request, now));
        if let Some(entry) = repeated {
            return (self.repeat_grant(index, entry.grant), Some(entry.id));
        }
        if self.stripe.reservations(self.query.id).is_full(now) {
            return (CheckOutcome::TooManyReservations, None);
        }
        match self.count_if_allowed(index) {
            Ok(verdict) if verdict.granted => {
                let grant = Grant { at: now, cost };
                self.stripe
                    .modify_with_reservations(index, |_, open| open.open(request, grant));
                let commit_seq = self.record_change(index, StateFlags::NEEDS_FULL_COMMIT);
                (self.decided(verdict, commit_seq), Some(request.id))
            }
            Ok(verdict) => (self.decided(verdict, None), None),
            Err(error) => (CheckOutcome::CostAboveLimit(error), None),
        }
    }

    /// Allows a repeated reservation without counting it again. It waits for a new commit, which
    /// cannot become durable before the original's.
    fn repeat_grant(&mut self, index: RecordIndex, grant: Grant) -> CheckOutcome {
        self.stripe.count_decision(true);
        self.stripe.mark_recent(index);
        let peeked = self.state(Some(index)).peek(self.query.limits, 0, self.now);
        CheckOutcome::Decided {
            verdict: peeked.expect("a cost of zero exceeds no limit"),
            at: grant.at,
            commit_seq: self.record_change(index, StateFlags::NEEDS_FULL_COMMIT),
        }
    }

    /// Returns the number of permits refunded or cleared, and the commit to wait for, if any.
    pub(super) fn update(&mut self, update: KeyUpdate) -> Result<(u64, Option<u64>), UpdateError> {
        let now = self.now;
        let mut refunded = 0;
        let mut index = self.find()?;
        // An update names the inline limits of its grant, which later checks may have replaced.
        // Going back to them could shorten the window and so erase counts.
        let stored_limits = index
            .filter(|_| self.query.is_inline)
            .and_then(|index| self.layout_of(index).to_limits());
        let limits = stored_limits.as_ref().unwrap_or(self.query.limits);
        match index {
            Some(index) if update == KeyUpdate::Reset => {
                let record = &self.stripe.records()[index];
                refunded = record.state.live_permits(&self.layout_of(index), now);
            }
            Some(index) if stored_limits.is_none() => self.adopt_layout(index),
            _ => {}
        }
        if update == KeyUpdate::Reset && self.stripe.quarantine_mut().remove(self.query.id) {
            index = index.or_else(|| Some(self.insert_placeholder()));
        }
        let Some(index) = index else {
            return match update {
                KeyUpdate::Refund(_) | KeyUpdate::Reset => Ok((0, None)),
                KeyUpdate::Settle(..) | KeyUpdate::Rollback(_) | KeyUpdate::Renew(_) => {
                    Err(UnknownReservation.into())
                }
            };
        };
        match update {
            KeyUpdate::Refund(grant) => {
                let reservations = self.stripe.reservations(self.query.id);
                if !reservations.was_reset_after(grant.at, now) {
                    refunded = self
                        .stripe
                        .modify(index, |state| state.refund(limits, grant, now));
                }
                if refunded == 0 {
                    return Ok((0, None));
                }
            }
            KeyUpdate::Settle(id, actual) => {
                self.stripe.modify_with_reservations(index, |state, open| {
                    open.settle(state, limits, id, actual, now)
                })?;
            }
            KeyUpdate::Rollback(id) => {
                self.stripe.modify_with_reservations(index, |state, open| {
                    open.roll_back(state, limits, id, now)
                })?;
            }
            KeyUpdate::Renew(id) => {
                self.stripe
                    .modify_with_reservations(index, |_, open| open.renew(id, now))?;
            }
            KeyUpdate::Reset => {
                let layout = self.layout_of(index);
                self.stripe
                    .modify_with_reservations(index, |state, open| open.reset(state, &layout, now));
            }
        }
        let flags = StateFlags::NEEDS_FULL_COMMIT | StateFlags::SHRUNK;
        Ok((refunded, self.record_change(index, flags)))
    }

    pub(super) fn usage(&mut self) -> Result<Vec<LimitUsage>, UpdateError> {
        let retry_after_ms = self.quarantine_left_ms();
        if retry_after_ms > 0 {
            return Err(UpdateError::Quarantined { retry_after_ms });
        }
        let index = self.find()?;
        Ok(self.state(index).usage(self.query.limits, self.now))
    }

    pub(super) fn inspect(&mut self) -> Result<KeyDetails, UpdateError> {
        let index = self.find()?;
        let quarantine_ms = self.quarantine_left_ms();
        let state = self.state(index);
        let buckets = (self.query.limits.as_slice().iter().enumerate())
            .map(|(list, &limit)| live_buckets(limit, state.buckets(list), self.now).collect())
            .collect();
        let reservations = self.stripe.reservations(self.query.id);
        Ok(KeyDetails {
            at: self.now,
            buckets,
            reservations: reservations.open_at(self.now).copied().collect(),
            quarantine_ms,
        })
    }

    #[inline]
    fn check_record(&mut self, index: RecordIndex) -> CheckOutcome {
        match self.count_if_allowed(index) {
            Ok(verdict) if verdict.granted && self.query.cost > 0 => {
                let commit_seq = self.record_change(index, StateFlags::NONE);
                self.decided(verdict, commit_seq)
            }
            Ok(verdict) => self.decided(verdict, None),
            Err(error) => CheckOutcome::CostAboveLimit(error),
        }
    }

    #[inline]
    fn count_if_allowed(&mut self, index: RecordIndex) -> Result<Verdict, CostAboveLimit> {
        let (query, now) = (self.query, self.now);
        let result = self
            .stripe
            .modify(index, |state| state.check(query.limits, query.cost, now));
        let granted = result.is_ok_and(|verdict| verdict.granted);
        self.stripe.count_decision(granted);
        let verdict = result?;
        self.stripe.mark_recent(index);
        Ok(verdict)
    }

    /// Marks the state as changed. Returns the commit that will contain it, if it is journaled.
    #[inline]
    fn record_change(&mut self, index: RecordIndex, flags: StateFlags) -> Option<u64> {
        self.stripe.mark_unsaved(index, flags);
        if !self.query.journaled && !self.commits.is_replicated(self.query.id.slot()) {
            return None;
        }
        self.stripe.mark_dirty(index, self.now);
        Some(self.commits.register_change(self.stripe.index()))
    }

    #[inline]
    const fn decided(&self, verdict: Verdict, commit_seq: Option<u64>) -> CheckOutcome {
        CheckOutcome::Decided {
            verdict,
            at: self.now,
            commit_seq,
        }
    }

    /// The key's counts under the query's layout.
    fn state(&self, index: Option<RecordIndex>) -> Cow<'_, KeyState> {
        let Some(index) = index else {
            return Cow::Borrowed(&EMPTY_STATE);
        };
        let record = &self.stripe.records()[index];
        let mut state = Cow::Borrowed(&record.state);
        if record.layout != self.query.layout {
            let to = self.stripe.layouts().get(self.query.layout);
            state
                .to_mut()
                .change_layout(&self.layout_of(index), &to, self.now);
        }
        state
    }

    fn layout_of(&self, index: RecordIndex) -> WindowLayout {
        let id = self.stripe.records()[index].layout;
        self.stripe.layouts().get(id)
    }

    /// Finds the key's record, and converts it to the query's layout if a configured policy has
    /// changed. `Ok(None)` means that the key has no live counts anywhere.
    #[inline]
    fn find(&mut self) -> Result<Option<RecordIndex>, NotLoaded> {
        if let Some(index) = self.stripe.records().find(self.query.id) {
            if !self.query.is_inline {
                self.adopt_layout(index);
            }
            return Ok(Some(index));
        }
        let evictions = self.stripe.eviction_generation();
        let known_absent = self.query.absent_at == Some(evictions);
        if self.stripe.has_evicted(self.query.id.slot()) && !known_absent {
            return Err(NotLoaded { evictions });
        }
        Ok(None)
    }

    /// Like [`Self::find`], but creates a missing record, and always converts an existing one.
    /// Fails with the outcome to return instead.
    #[inline]
    fn find_or_insert(&mut self) -> Result<RecordIndex, CheckOutcome> {
        self.reject_if_quarantined()?;
        let (query, existing) = (self.query, self.find()?);
        // A request that can never be granted must neither allocate a record nor convert one.
        let (cost, limit) = (query.cost, query.limits.min_permits());
        if cost > limit {
            self.stripe.count_decision(false);
            return Err(CheckOutcome::CostAboveLimit(CostAboveLimit { cost, limit }));
        }
        if let Some(index) = existing {
            self.adopt_layout(index);
            return Ok(index);
        }
        if !self.evictor.ensure_capacity(&mut self.stripe, query.id) {
            return Err(CheckOutcome::Full);
        }
        let record = StateRecord::empty(query.id, query.layout);
        Ok(self.stripe.insert(record, Reservations::new()))
    }

    /// Converts the record to the query's layout. Must precede any change to its counts.
    #[inline]
    fn adopt_layout(&mut self, index: RecordIndex) {
        if self.stripe.records()[index].layout != self.query.layout {
            self.change_layout(index);
        }
    }

    #[cold]
    fn change_layout(&mut self, index: RecordIndex) {
        let Some(layout) = self
            .stripe
            .change_layout(index, self.query.layout, self.now)
        else {
            return;
        };
        self.stripe
            .modify_with_reservations(index, |_, open| open.extend_reset_marker(&layout));
        // The WAL needs the full state before any delta with the new bucket width. It needs it even
        // if nothing is granted, because the counts may now be live for longer; no response waits
        // for that commit. SHRUNK keeps the stored row, with its old window, from outliving the
        // state.
        self.record_change(index, StateFlags::NEEDS_FULL_COMMIT | StateFlags::SHRUNK);
    }

    /// Inserts a non-empty state for a quarantined key, so that its reset is journaled and
    /// replicated and overwrites the quarantine row. Ignores the table's capacity, since such keys
    /// are rare.
    fn insert_placeholder(&mut self) -> RecordIndex {
        let mut record = StateRecord::empty(self.query.id, self.query.layout);
        record.state.count(self.query.limits, 1, self.now);
        self.stripe.insert(record, Reservations::new())
    }

    #[inline]
    fn reject_if_quarantined(&mut self) -> Result<(), CheckOutcome> {
        match self.quarantine_left_ms() {
            0 => Ok(()),
            retry_after_ms => Err(CheckOutcome::Quarantined { retry_after_ms }),
        }
    }

    #[inline]
    fn quarantine_left_ms(&mut self) -> u64 {
        let quarantine = self.stripe.quarantine_mut();
        if quarantine.is_empty() {
            return 0;
        }
        let window_ms = self.query.limits.longest_window_ms();
        quarantine.key_left_ms(self.query.id, window_ms, self.now)
    }
}
