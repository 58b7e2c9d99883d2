//! Reads the keys of one slot for a listing. It loads nothing into the table, so a listing does not
//! evict the keys that checks need.

use std::collections::BTreeMap;

use ratelimit_algorithm::{
    CalendarTime, KeyState, LimitContext, LimitUsage, OpenReservations, Quarantine,
};
use ratelimit_core::policy::{Limits, Policy};
use ratelimit_core::types::{Epoch, Slot, SlotTime, StateId};

use super::Table;
use super::codec::{decode_row, is_live_at};
use super::query::KeyUnavailable;
use super::stripe::key_index::{Candidates, IdRange, IndexQuery};

/// A copy of a key's state.
#[derive(Debug)]
pub(crate) struct KeyCopy {
    pub(crate) state: KeyState,
    /// The slot time of the copy.
    pub(crate) at: SlotTime,
    open: OpenReservations,
}

/// Finds the keys of a slot that a query selects. What it returns is valid only if
/// [`Self::confirm`] succeeds afterwards.
#[derive(Debug)]
pub(crate) struct SlotReader<'a> {
    table: &'a Table,
    query: &'a IndexQuery,
    slot: Slot,
    epoch: Epoch,
    opened_at: SlotTime,
    /// The node's clock at that time.
    node_now: SlotTime,
    eviction_generation: u64,
    /// The slot's own quarantine, and those of the selected policy's keys.
    quarantines: Vec<Quarantine>,
    last_power_loss: Option<SlotTime>,
}

impl<'a> SlotReader<'a> {
    /// Returns `None` if the slot is not served.
    pub(crate) fn open(
        table: &'a Table,
        query: &'a IndexQuery,
        slot: Slot,
        node_now: SlotTime,
    ) -> Option<Self> {
        let mut stripe = table.stripes().lock(slot);
        let opened_at = stripe.served_time(slot, node_now)?;
        let is_relevant = |id: StateId| {
            id == StateId::first_in_slot(slot)
                || (id.slot() == slot && query.policy_tag == Some(id.policy_tag()))
        };
        let quarantines = stripe
            .quarantine()
            .iter()
            .filter_map(|(id, quarantine)| is_relevant(id).then_some(quarantine))
            .collect();
        Some(Self {
            table,
            query,
            slot,
            epoch: stripe.slots().position(slot).epoch,
            opened_at,
            node_now,
            eviction_generation: stripe.total_eviction_generation(),
            quarantines,
            last_power_loss: stripe.quarantine().last_power_loss(slot),
        })
    }

    /// Returns the commit that confirms that this node still owns the slot, if it has other
    /// replicas. Fails if the slot has been frozen since the reader was opened.
    pub(crate) fn confirm(self) -> Result<Option<u64>, KeyUnavailable> {
        self.table.commits().confirm_epoch(self.slot, self.epoch)
    }

    // Finding keys

    /// Where the selected keys from `first` on are.
    pub(crate) fn candidates(&self, first: StateId) -> BTreeMap<IdRange, Candidates> {
        let stripe = self.table.stripes().lock(self.slot);
        stripe.key_index().find(self.query, first)
    }

    /// Whether a stored row is live and selected. It may be older than its key's state in memory.
    pub(crate) fn selects_row(&self, id: StateId, row: &[u8]) -> bool {
        self.copy_row(id, row).is_some()
    }

    /// Records that no row of `range` was selected, which spares later listings the read.
    pub(crate) fn forget_range(&self, range: IdRange) {
        let mut stripe = self.table.stripes().lock(self.slot);
        // Otherwise a key may have been evicted into the range since it was read.
        if stripe.total_eviction_generation() == self.eviction_generation {
            stripe
                .key_index_mut()
                .clear_evicted(self.query, self.slot, range);
        }
    }

    /// Copies the key's current state, if that is live and selected.
    ///
    /// A row is current only if it is read after its key was found not to be in memory. So
    /// `read_row` must not return one that was read earlier.
    pub(crate) fn copy<E>(
        &self,
        id: StateId,
        read_row: impl FnOnce() -> Result<Option<Vec<u8>>, E>,
    ) -> Result<Option<KeyCopy>, E> {
        let stripe = self.table.stripes().lock(self.slot);
        let Some(record) = stripe.records().get(id) else {
            drop(stripe);
            return Ok(read_row()?.and_then(|row| self.copy_row(id, &row)));
        };

        let at = stripe.slot_time(self.slot);
        let is_live = stripe.expires_at(record) > at;
        let is_selected = is_live && self.query.selects(id, &record.state);
        Ok(is_selected.then(|| KeyCopy {
            state: self.with_margin_charged(record.state.clone()),
            at,
            open: stripe.reservations(id).summary(at),
        }))
    }

    /// The store has verified the row, so it can be decoded.
    fn copy_row(&self, id: StateId, row: &[u8]) -> Option<KeyCopy> {
        let decoded = decode_row(id, row).ok()?;
        if !self.query.selects(id, &decoded.key) {
            return None;
        }
        let at = self.table.stripes().lock(self.slot).slot_time(self.slot);
        is_live_at(row, at).then(|| KeyCopy {
            state: self.with_margin_charged(decoded.key),
            at,
            open: decoded.reservations.summary(at),
        })
    }

    /// The state that the key's next request would find.
    fn with_margin_charged(&self, mut state: KeyState) -> KeyState {
        if let Some(last_loss) = self.last_power_loss {
            state.charge_margin(last_loss);
        }
        state
    }

    // Usage

    /// Fails while counts that were lost may matter under any limit of `policy`. It does not
    /// suffice to ask the keys, because a lost key has left no name.
    pub(crate) fn require_complete(&self, policy: &Policy) -> Result<(), KeyUnavailable> {
        if self.quarantines.is_empty() {
            return Ok(());
        }
        let mut context = LimitContext::from(self.opened_at);
        context.calendar = self.table.wall_time().map(|wall| CalendarTime {
            wall,
            zone: &policy.timezone,
            reset_day: 1,
        });
        policy
            .all_limits()
            .try_for_each(|limits| self.require_unquarantined(limits, policy, &context))
    }

    /// Returns the key's tier, and its usage of the limits that lie beneath any block.
    /// `file_limits` are those that `policy` has for it.
    pub(crate) fn usage(
        &self,
        key: &KeyCopy,
        policy: &Policy,
        file_limits: &Limits,
    ) -> Result<(Option<String>, Vec<LimitUsage>), KeyUnavailable> {
        let settings = key.state.layers().settings(policy, key.at);
        let (tier, limits) = match (settings.tier, settings.limits) {
            (Some((tier, limits)), _) => (Some(tier.clone()), limits),
            (None, Some(limits)) => (None, limits),
            (None, None) => (None, file_limits),
        };
        if !limits.is_counted() {
            return Ok((tier, Vec::new()));
        }

        let mut context = LimitContext::from(key.at);
        context.open = key.open;
        if limits.needs_wall_time() || key.state.has_quota() {
            context.calendar = self.table.wall_time().map(|wall| CalendarTime {
                wall,
                zone: settings.zone,
                reset_day: settings.reset_day,
            });
        }
        if limits.needs_wall_time() && context.calendar.is_none() {
            return Err(KeyUnavailable::UntrustedClock);
        }
        // The key's own limits, or its own month, can last longer than any of its policy.
        self.require_unquarantined(limits, policy, &context)?;

        Ok((tier, key.state.usage(limits, &context)))
    }

    fn require_unquarantined(
        &self,
        limits: &Limits,
        policy: &Policy,
        context: &LimitContext<'_>,
    ) -> Result<(), KeyUnavailable> {
        let mut retry_after_ms = 0;
        for quarantine in &self.quarantines {
            let at_risk = self
                .table
                .ttl_at_risk_ms(self.query.policy_tag, policy, self.node_now);
            for &limit in limits.as_slice() {
                let of_counts = quarantine.left_for(limit, policy, context);
                let of_unsynced = at_risk.map_or(0, |ttl_ms| {
                    quarantine.left_after_power_loss(limit, ttl_ms, context.now)
                });
                retry_after_ms = retry_after_ms.max(of_counts).max(of_unsynced);
            }
        }
        match retry_after_ms {
            0 => Ok(()),
            _ => Err(KeyUnavailable::Quarantined { retry_after_ms }),
        }
    }
}
