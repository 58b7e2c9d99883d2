//! Reservations: permits counted up front for work whose real cost is known only afterwards.
//!
//! A reservation is an entry stored next to the key's buckets. Settling or cancelling removes the
//! entry, so a retry cannot apply twice. A reservation that is never settled stays counted in full.
//!
//! Resetting a key leaves a *reset marker*, which is stored and replicated with the reservations. A
//! refund identifies its grant only by time; without the marker, refunding a grant from before the
//! reset would remove permits granted after it. Setting a key's usage and changing its sliding
//! windows leave a marker too, but keep the reservations. Their estimates then stay counted.
//!
//! # Commits
//!
//! A key can have thousands of reservations, so a commit normally carries only a
//! [`ReservationPatch`], together with all of the key's buckets. Patches hold whole entries and are
//! applied in order, so the last one that mentions a reservation decides, and replay is idempotent.
//!
//! # Replaying onto a newer row
//!
//! **Invariant**: an open reservation is counted in the buckets. Otherwise cancelling it would
//! refund other grants.
//!
//! After a crash, a key's row can be newer than the log. Suppose that a patch is committed at time
//! 10, that reservation R is made at time 12, and that a checkpoint saves the key before R is
//! committed. Recovery loads the row, which has R, and replays the patch, whose buckets do not
//! count R. So R must go too: applying a patch drops every reservation that was made at or after
//! the patch's time. Some made at exactly time 10 may be counted in the patch. It lists those, and
//! they are put back.
//!
//! Likewise, the row may have a settlement that the log lacks, which was never acknowledged. The
//! patch's buckets bring back the estimate, and it stays counted as if the reservation had expired.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::policy::{LimitKind, Limits, MAX_CONCURRENT};
use ratelimit_core::types::{GrantedPermits, ReservationId, SlotTime};

use super::context::{LimitContext, OpenReservations};
use super::counters::window::WindowSpec;
use super::key_state::KeyState;
use super::slot_clock::real_to_slot_ms;
use super::verdict::{BlockForEffect, Verdict};

/// Maximum number of open reservations per key. Their row must fit in one frame.
#[expect(clippy::cast_possible_truncation, reason = "a small constant")]
pub const MAX_RESERVATIONS: usize = MAX_CONCURRENT as usize;

/// Approximate memory of a key that has reservations: its map entry and one node of each tree.
const BASE_BYTES: usize = 1600;

/// Approximate memory of one reservation, in half-full tree nodes.
const ENTRY_BYTES: usize = 224;

/// The retry hint of a request that only open reservations hold up: one second.
const RESERVED_RETRY_MS: u64 = real_to_slot_ms(1000);

/// The most reservations that a denial tries to cancel. Older ones are assumed to still count.
const MAX_EXAMINED: usize = 256;

const FIRST_ID: ReservationId = ReservationId(0);

/// Why a request makes a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Its cost is an estimate, of which a settlement may give some back.
    Estimate,
    /// It is a check that must hold a concurrency permit. Its cost is final, unless it is rolled
    /// back. A key without a concurrency limit needs no reservation for it.
    ConcurrencyPermit,
}

/// The parameters of a new reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReservationRequest {
    /// Chosen at random for each attempt, and kept if the attempt's request is resent.
    pub id: ReservationId,
    /// Shared by all attempts to make the same reservation.
    pub idempotency_key: Option<u64>,
    /// How long it stays open unless it is renewed.
    pub ttl_ms: u64,
    pub purpose: Purpose,
}

/// A reservation that has not been settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReservationEntry {
    pub id: ReservationId,
    pub idempotency_key: Option<u64>,
    /// Another attempt relies on it, so the attempt that made it must not roll it back.
    pub shared: bool,
    pub purpose: Purpose,
    /// The estimate, and when it was counted.
    pub grant: GrantedPermits,
    pub ttl_ms: u64,
    /// The first time at which it is no longer open.
    pub expires_at: SlotTime,
}

impl ReservationEntry {
    fn is_estimate(&self) -> bool {
        self.purpose == Purpose::Estimate
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResetMarker {
    pub at: SlotTime,
    /// When the cleared data would have expired.
    pub expires_at: SlotTime,
}

/// How a key's reservations have changed since its previous commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReservationPatch {
    /// The slot time of the commit.
    pub at: SlotTime,
    pub reset_marker: Option<ResetMarker>,
    /// The reservations that have changed, and all that were made at or after `at`.
    pub open: Vec<ReservationEntry>,
    pub closed: Vec<ReservationId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no open reservation has this id; it was settled, cancelled or has expired")]
pub struct UnknownReservation;

/// The reservations of one key. An operation on one of them takes amortized logarithmic time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reservations {
    /// Includes expired entries until the next insertion.
    entries: BTreeMap<ReservationId, ReservationEntry>,
    by_grant_time: BTreeSet<(SlotTime, ReservationId)>,
    by_expiry: BTreeSet<(SlotTime, ReservationId)>,
    by_idempotency_key: BTreeSet<(u64, ReservationId)>,
    /// How many entries are estimates, so that a denial need not search thousands that are not.
    estimate_count: usize,
    reset_marker: Option<ResetMarker>,
    /// The reservations that have changed since the last commit. `None` if the next commit must
    /// contain all of them: because that is shorter, or because they came from a row, which may
    /// have changes that the WAL and the replicas never saw.
    changed: Option<BTreeSet<ReservationId>>,
}

impl Reservations {
    pub const fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            by_grant_time: BTreeSet::new(),
            by_expiry: BTreeSet::new(),
            by_idempotency_key: BTreeSet::new(),
            estimate_count: 0,
            reset_marker: None,
            changed: None,
        }
    }

    pub fn from_parts(
        reset_marker: Option<ResetMarker>,
        entries: impl IntoIterator<Item = ReservationEntry>,
    ) -> Self {
        let mut reservations = Self {
            reset_marker,
            ..Self::new()
        };
        for entry in entries {
            reservations.put(entry);
        }
        reservations
    }

    /// The reservations that can still be settled at `now`.
    pub fn open_at(&self, now: SlotTime) -> impl Iterator<Item = &ReservationEntry> {
        self.entries().filter(move |entry| entry.expires_at > now)
    }

    /// What a concurrency limit needs to know about the reservations that are open at `now`.
    pub fn summary(&self, now: SlotTime) -> OpenReservations {
        let first_open = (now.plus_ms(1), FIRST_ID);
        let Some(&(first_expiry, _)) = self.by_expiry.range(first_open..).next() else {
            return OpenReservations::NONE;
        };
        let expired = self.by_expiry.range(..first_open).count();
        OpenReservations {
            count: (self.entries.len() - expired) as u64,
            first_expiry,
            last_expiry: self.by_expiry.last().map_or(first_expiry, |last| last.0),
        }
    }

    /// The sum of the estimates that were reserved at or after `time`.
    pub fn reserved_since(&self, time: SlotTime) -> u64 {
        let estimates = self.made_since(time).map(|id| self.entries[&id].grant.cost);
        estimates.fold(0, u64::saturating_add)
    }

    /// All entries, including expired ones, ordered by id.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = &ReservationEntry> {
        self.entries.values()
    }

    pub const fn reset_marker(&self) -> Option<ResetMarker> {
        self.reset_marker
    }

    /// Approximate heap usage, including the key's entry in its stripe's map.
    pub fn heap_bytes(&self) -> usize {
        match self.entries.len() {
            0 => self.reset_marker.map_or(0, |_| 2 * size_of::<Self>()),
            len => BASE_BYTES + len * ENTRY_BYTES,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.reset_marker.is_none()
    }

    /// The time at which the last entry and the reset marker have expired.
    pub fn expires_at(&self) -> SlotTime {
        let last = self.by_expiry.last().map(|&(expires_at, _)| expires_at);
        let marker = self.reset_marker.map(|marker| marker.expires_at);
        last.max(marker).unwrap_or_default()
    }

    pub fn is_full(&self, now: SlotTime) -> bool {
        self.entries.len() >= MAX_RESERVATIONS && self.first_expired(now).is_none()
    }

    /// Opens a reservation for a `grant` that has just been counted, and drops expired entries.
    pub fn open(
        &mut self,
        state: &mut KeyState,
        request: ReservationRequest,
        grant: GrantedPermits,
    ) {
        self.drop_expired(grant.at);
        self.put(ReservationEntry {
            id: request.id,
            idempotency_key: request.idempotency_key,
            shared: false,
            purpose: request.purpose,
            grant,
            ttl_ms: request.ttl_ms,
            expires_at: grant.at.plus_ms(request.ttl_ms),
        });
        self.mark_changed(request.id);
        state.track_reservations(|time| self.first_grant_since(time));
    }

    /// Returns the open reservation that `request` repeats, if any.
    pub fn repeated_by(
        &self,
        request: ReservationRequest,
        now: SlotTime,
    ) -> Option<ReservationEntry> {
        let same_key = request.idempotency_key.into_iter().flat_map(|key| {
            let ids = (key, FIRST_ID)..=(key, ReservationId(u64::MAX));
            self.by_idempotency_key.range(ids).map(|&(_, id)| id)
        });
        let mut candidates = std::iter::once(request.id).chain(same_key);
        candidates.find_map(|id| self.get(id, now).ok())
    }

    /// Like [`Self::repeated_by`], but also renews the reservation, because the caller
    /// measures the time to live from its own request.
    pub fn repeat(
        &mut self,
        request: ReservationRequest,
        now: SlotTime,
    ) -> Option<ReservationEntry> {
        let mut entry = self.repeated_by(request, now)?;
        entry.shared |= entry.id != request.id;
        entry.ttl_ms = entry.ttl_ms.max(request.ttl_ms);
        self.restart(entry, now);
        Some(entry)
    }

    /// Restarts a reservation's time to live.
    pub fn renew(&mut self, id: ReservationId, now: SlotTime) -> Result<(), UnknownReservation> {
        self.get(id, now).map(|entry| self.restart(entry, now))
    }

    /// Replaces a reservation's estimate with the `actual` cost.
    ///
    /// Unused permits are refunded from the bucket they were counted in. Additional permits are
    /// counted now, even beyond the limit, because they have already been used.
    pub fn settle(
        &mut self,
        state: &mut KeyState,
        limits: &Limits,
        id: ReservationId,
        actual: u64,
        context: LimitContext<'_>,
    ) -> Result<(), UnknownReservation> {
        let estimate = self.get(id, context.now)?.grant;
        self.remove(id);
        self.mark_changed(id);

        if actual < estimate.cost {
            if self.is_refundable(estimate, context.now) {
                let cost = estimate.cost - actual;
                state.refund(GrantedPermits { cost, ..estimate }, context);
            }
        } else if actual > estimate.cost {
            state.count(limits, actual - estimate.cost, context);
        }
        state.track_reservations(|time| self.first_grant_since(time));
        Ok(())
    }

    fn is_refundable(&self, estimate: GrantedPermits, now: SlotTime) -> bool {
        // A reset closes all reservations, so one from the marker's own millisecond is newer.
        !self.was_reset_after(estimate.at.plus_ms(1), now)
    }

    /// Gives the denial of `cost` a short retry time, if the open estimates cover its excess.
    ///
    /// Under `10000/calendar-month`, an open estimate of 6,000 denies a second one. That would last
    /// until next month only if the first were settled in full.
    pub fn allow_for_settlements(
        &self,
        verdict: Verdict,
        state: &KeyState,
        limits: &Limits,
        cost: u64,
        context: LimitContext<'_>,
    ) -> Verdict {
        let is_denied_by_counts = !verdict.granted
            && verdict.kind != LimitKind::Concurrency
            && verdict.block_for == BlockForEffect::None;
        if !is_denied_by_counts || self.estimate_count == 0 {
            return verdict;
        }
        let usage = state.usage(limits, &context);
        let deciding = usage.iter().find(|usage| verdict.is_about(usage.limit));
        let used = deciding.map_or(0, |usage| usage.used);
        let excess = used.saturating_add(cost).saturating_sub(verdict.limit);
        if !self.could_cover(excess, context.now) {
            return verdict;
        }

        let best = self.peek_if_cancelled(state.clone(), limits, cost, context);
        // Another limit may deny the request whatever becomes of the reservations.
        let other_wait_ms = match best {
            Some(best) if !best.granted && best.has_same_limit(&verdict) => return verdict,
            Some(best) => best.retry_after_ms,
            None => 0,
        };
        let retry_after_ms = verdict
            .retry_after_ms
            .min(other_wait_ms.max(RESERVED_RETRY_MS));
        Verdict {
            retry_after_ms,
            is_reserved: true,
            ..verdict
        }
    }

    /// Whether the open estimates add up to `permits`, whether or not they still count.
    fn could_cover(&self, permits: u64, now: SlotTime) -> bool {
        let mut missing = permits;
        let mut estimates = self.open_at(now).filter(|entry| entry.is_estimate());
        estimates.any(|entry| {
            missing = missing.saturating_sub(entry.grant.cost);
            missing == 0
        })
    }

    /// Cancels the open estimates in `state`, newest first, until `cost` fits. Returns the last
    /// verdict, or `None` if there are too many to tell.
    fn peek_if_cancelled(
        &self,
        mut state: KeyState,
        limits: &Limits,
        cost: u64,
        context: LimitContext<'_>,
    ) -> Option<Verdict> {
        let context = LimitContext {
            open: OpenReservations::NONE,
            ..context
        };
        let newest_first = self.by_grant_time.iter().rev();
        let mut estimates = newest_first
            .filter_map(|&(_, id)| self.get(id, context.now).ok())
            .filter(ReservationEntry::is_estimate)
            .map(|entry| entry.grant)
            .take_while(|&estimate| self.is_refundable(estimate, context.now));
        for _ in 0..=MAX_EXAMINED {
            let verdict = state.peek(limits, cost, context).ok()?;
            match estimates.next() {
                Some(estimate) if !verdict.granted => state.refund(estimate, context),
                _ => return Some(verdict),
            };
        }
        None
    }

    /// Cancels a reservation, unless it is [shared](ReservationEntry::shared).
    pub fn roll_back(
        &mut self,
        state: &mut KeyState,
        limits: &Limits,
        id: ReservationId,
        context: LimitContext<'_>,
    ) -> Result<(), UnknownReservation> {
        let entry = self.get(id, context.now)?;
        if entry.shared {
            return Ok(());
        }
        state.excuse(entry.grant, context.now);
        self.settle(state, limits, id, 0, context)
    }

    /// Clears `state` and all reservations. Leaves a reset marker until the cleared data would have
    /// expired, or until `lost_until` if counts that were lost could last longer.
    pub fn reset(&mut self, state: &mut KeyState, now: SlotTime, lost_until: SlotTime) {
        let expires_at = state
            .counts_expire_at()
            .max(self.expires_at())
            .max(lost_until);
        state.reset();
        let marker = ResetMarker {
            at: now,
            expires_at,
        };
        *self = Self::from_parts((expires_at > now).then_some(marker), []);
    }

    /// Voids the refunds of the grants up to `at`, for as long as they could find a live bucket in
    /// any of `windows`.
    pub fn void_refunds(&mut self, at: SlotTime, windows: impl Iterator<Item = WindowSpec>) {
        let old = self.reset_marker;
        let at = old.map_or(at, |marker| marker.at.max(at));
        let expiries = windows.map(|spec| spec.bucket_expiry(at));
        let expires_at = expiries.chain(old.map(|marker| marker.expires_at)).max();
        self.reset_marker = expires_at.map(|expires_at| ResetMarker { at, expires_at });
    }

    /// Returns `true` if the key was reset after `time`, or within the same millisecond.
    pub fn was_reset_after(&self, time: SlotTime, now: SlotTime) -> bool {
        self.reset_marker
            .is_some_and(|marker| marker.expires_at > now && time <= marker.at)
    }

    /// Returns the changes for a commit at `now`, or `None` if it must contain all reservations.
    pub fn take_patch(&mut self, now: SlotTime) -> Option<ReservationPatch> {
        let mut ids = self.changed.replace(BTreeSet::new())?;
        ids.extend(self.made_since(now));
        if ids.len() >= self.entries.len() {
            return None;
        }

        let open = ids.iter().filter_map(|id| self.entries.get(id));
        let closed = ids.iter().filter(|id| !self.entries.contains_key(id));
        Some(ReservationPatch {
            at: now,
            reset_marker: self.reset_marker,
            open: open.copied().collect(),
            closed: closed.copied().collect(),
        })
    }

    /// Applies a patch from the WAL or from the slot's owner.
    pub fn apply(&mut self, patch: &ReservationPatch) {
        // Only a row that is newer than the patch has later reservations. See the module's example.
        let rewound: Vec<_> = self.made_since(patch.at).collect();
        for &id in rewound.iter().chain(&patch.closed) {
            self.remove(id);
        }
        self.drop_expired(patch.at);
        for &entry in &patch.open {
            self.put(entry);
        }
        self.reset_marker = patch.reset_marker;
        self.changed = None;
    }

    /// The reservation with this id, if it is open at `now`.
    pub fn get(
        &self,
        id: ReservationId,
        now: SlotTime,
    ) -> Result<ReservationEntry, UnknownReservation> {
        let entry = self.entries.get(&id).filter(|entry| entry.expires_at > now);
        entry.copied().ok_or(UnknownReservation)
    }

    fn made_since(&self, time: SlotTime) -> impl Iterator<Item = ReservationId> {
        let entries = self.by_grant_time.range((time, FIRST_ID)..);
        entries.map(|&(_, id)| id)
    }

    fn first_grant_since(&self, time: SlotTime) -> Option<SlotTime> {
        let first = self.by_grant_time.range((time, FIRST_ID)..).next();
        first.map(|&(granted_at, _)| granted_at)
    }

    fn first_expired(&self, now: SlotTime) -> Option<ReservationId> {
        let &(expires_at, id) = self.by_expiry.first()?;
        (expires_at <= now).then_some(id)
    }

    /// Not committed as a change: every replica drops expired entries by itself.
    fn drop_expired(&mut self, now: SlotTime) {
        while let Some(id) = self.first_expired(now) {
            self.remove(id);
        }
        self.reset_marker.take_if(|marker| marker.expires_at <= now);
    }

    fn restart(&mut self, mut entry: ReservationEntry, now: SlotTime) {
        entry.expires_at = now.plus_ms(entry.ttl_ms);
        self.put(entry);
        self.mark_changed(entry.id);
    }

    fn mark_changed(&mut self, id: ReservationId) {
        if let Some(changed) = &mut self.changed {
            changed.insert(id);
            // This also bounds the set of a key that is never committed.
            if changed.len() > self.entries.len() {
                self.changed = None;
            }
        }
    }

    /// Inserts or replaces an entry. One beyond the maximum, which only a faulty peer can send, is
    /// ignored so that the key's row stays valid.
    fn put(&mut self, entry: ReservationEntry) {
        let id = entry.id;
        self.remove(id);
        if self.entries.len() >= MAX_RESERVATIONS {
            return;
        }
        self.entries.insert(id, entry);
        self.estimate_count += usize::from(entry.is_estimate());
        self.by_grant_time.insert((entry.grant.at, id));
        self.by_expiry.insert((entry.expires_at, id));
        if let Some(key) = entry.idempotency_key {
            self.by_idempotency_key.insert((key, id));
        }
    }

    fn remove(&mut self, id: ReservationId) {
        let Some(entry) = self.entries.remove(&id) else {
            return;
        };
        self.estimate_count -= usize::from(entry.is_estimate());
        self.by_grant_time.remove(&(entry.grant.at, id));
        self.by_expiry.remove(&(entry.expires_at, id));
        if let Some(key) = entry.idempotency_key {
            self.by_idempotency_key.remove(&(key, id));
        }
    }
}
