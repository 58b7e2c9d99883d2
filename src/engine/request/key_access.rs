//! Runs commands on keys whose policy has been resolved: loads evicted keys, turns the table's
//! errors into responses, and makes pauses and an admin's changes durable.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_algorithm::slot_to_real_ms;
use ratelimit_core::policy::{
    Durability, KeyOverride, MAX_POLICY_NAME_BYTES, MAX_WINDOW_MS, OverrideChange, OverridePatch,
    ValidPatch,
};
use ratelimit_core::protocol::error::{Outage, WireError};
use ratelimit_core::types::{HumanDuration, KeyHash, Slot, SlotTime};

use crate::request::check::{Checker, OnEvicted};
use crate::response::{CommitBarrier, FailsOpen, OUTAGE_RETRY_MS};
use crate::state::quarantine::QuarantineManager;
use crate::state::quorum::CommitQuorum;
use crate::state::state_store::{StateStore, StateUnavailable};
use crate::storage::store::StoreOp;
use crate::table::{KeyQuery, KeyUnavailable, LayerChange, LockedKey, UpdateError, key};

/// Attempts at an update whose key keeps being evicted before the update can be applied.
const MAX_UPDATE_ATTEMPTS: usize = 8;

/// Why a command was not executed. Nothing has changed.
#[derive(Debug)]
pub(crate) enum NotExecuted {
    /// The slot is not served here, or the key needs disk I/O and the caller passed
    /// [`OnEvicted::Defer`].
    Deferred,
    Rejected(WireError),
}

impl From<WireError> for NotExecuted {
    fn from(error: WireError) -> Self {
        Self::Rejected(error)
    }
}

impl From<KeyUnavailable> for NotExecuted {
    fn from(error: KeyUnavailable) -> Self {
        Self::Rejected(match error {
            KeyUnavailable::NotLoaded { .. } | KeyUnavailable::Full | KeyUnavailable::NotServed => {
                return Self::Deferred;
            }
            KeyUnavailable::UntrustedClock => WireError::CountsUnavailable {
                cause: Outage::UntrustedClock,
                retry_ms: OUTAGE_RETRY_MS,
            },
            KeyUnavailable::Quarantined { retry_after_ms } => WireError::CountsUnavailable {
                cause: Outage::Quarantine,
                retry_ms: slot_to_real_ms(retry_after_ms),
            },
            KeyUnavailable::NewKeyRefused(cause) => WireError::NewKeyRefused { cause },
        })
    }
}

impl From<UpdateError> for NotExecuted {
    fn from(error: UpdateError) -> Self {
        match error {
            UpdateError::Unavailable(cause) => cause.into(),
            UpdateError::LimitCount { .. }
            | UpdateError::ConcurrencyUsage
            | UpdateError::NeedsText
            | UpdateError::NoUsage => {
                let reason = error.to_string();
                WireError::InvalidArgument { reason }.into()
            }
            UpdateError::UnknownReservation(_) => WireError::UnknownReservation.into(),
        }
    }
}

impl From<NotExecuted> for WireError {
    fn from(not_executed: NotExecuted) -> Self {
        match not_executed {
            NotExecuted::Deferred => Self::Unavailable,
            NotExecuted::Rejected(error) => error,
        }
    }
}

/// Gives a command access to its key, wherever the key's state is.
#[derive(Debug)]
pub(crate) struct KeyAccess {
    states: Arc<StateStore>,
    quorum: Arc<dyn CommitQuorum>,
    quarantine: Arc<QuarantineManager>,
    checker: Checker,
}

impl KeyAccess {
    pub(crate) fn new(
        states: &Arc<StateStore>,
        quorum: &Arc<dyn CommitQuorum>,
        quarantine: &Arc<QuarantineManager>,
        checker: &Checker,
    ) -> Self {
        Self {
            states: Arc::clone(states),
            quorum: Arc::clone(quorum),
            quarantine: Arc::clone(quarantine),
            checker: checker.clone(),
        }
    }

    /// Checks that the slot is served here and has a quorum, and that the storage works.
    pub(crate) fn check_slot_available(&self, slot: Slot) -> Result<(), NotExecuted> {
        if !self.states.table().slots().is_served(slot) {
            return Err(NotExecuted::Deferred);
        }
        if self.quorum.lacks_quorum(slot) {
            let cause = Outage::NoQuorum;
            let retry_ms = self.quorum.retry_ms();
            return Err(WireError::CountsUnavailable { cause, retry_ms }.into());
        }
        if self.states.fail_stop().is_tripped() {
            return Err(WireError::StorageFailed.into());
        }
        Ok(())
    }

    /// Runs `operation` under the key's lock, and again after loading the key if it was evicted.
    pub(crate) fn with_loaded_key<T>(
        &self,
        mut query: KeyQuery<'_>,
        on_evicted: OnEvicted,
        operation: impl Fn(&mut LockedKey<'_>) -> Result<T, UpdateError>,
    ) -> Result<T, NotExecuted> {
        let _guard = self.states.fail_stop().trip_on_panic(StoreOp::Request);
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let now = self.states.now();
            let attempt = self.states.table().with_key(now, &query, &operation);
            match attempt {
                Ok(result) => return Ok(result),
                Err(error) => self.prepare_retry(error, &mut query, now, on_evicted)?,
            }
        }
        Err(self.checker.table_full().into())
    }

    /// Loads the key or frees capacity for it, if `error` asks for that, so that the caller can
    /// retry. Any other error is final.
    pub(crate) fn prepare_retry(
        &self,
        error: UpdateError,
        query: &mut KeyQuery<'_>,
        now: SlotTime,
        on_evicted: OnEvicted,
    ) -> Result<(), NotExecuted> {
        match (error, on_evicted) {
            (
                UpdateError::Unavailable(KeyUnavailable::NotLoaded { generation }),
                OnEvicted::Load,
            ) => {
                let loaded = self.states.load_evicted(query.id, generation, now);
                if loaded == Err(StateUnavailable::Damaged) {
                    return Err(NotExecuted::Deferred);
                }
                query.absent_at = loaded.map_err(|cause| self.checker.unavailable_error(cause))?;
                Ok(())
            }
            (UpdateError::Unavailable(KeyUnavailable::Full), OnEvicted::Load) => {
                let freed = self.states.try_free_capacity_for(query.id);
                Ok(freed.map_err(|cause| self.checker.unavailable_error(cause))?)
            }
            _ => Err(error.into()),
        }
    }

    /// Rejects the reset of a key that would stay quarantined: a reset ends the key's own
    /// quarantine, but not that of its slot.
    pub(crate) fn check_reset_allowed(
        &self,
        query: KeyQuery<'_>,
        on_evicted: OnEvicted,
    ) -> Result<(), NotExecuted> {
        let table = self.states.table();
        if table
            .quarantines()
            .slot_left_ms(query.id.slot(), MAX_WINDOW_MS, self.states.now())
            == 0
        {
            return Ok(());
        }
        let key = self.with_loaded_key(query, on_evicted, key::inspect)?;
        if key.slot_quarantine_ms == 0 {
            return Ok(());
        }
        let remaining_s = slot_to_real_ms(key.slot_quarantine_ms).div_ceil(1000);
        let remaining = HumanDuration(Duration::from_secs(remaining_s));
        let reason = format!(
            "the key's slot may have lost counts and is quarantined; the key stays denied for \
             {remaining} more, unless an admin sets its usage"
        );
        Err(WireError::CommandRefused { reason }.into())
    }

    /// Like [`check_reset_allowed`](Self::check_reset_allowed), for the reset of an inline key that
    /// does not name the key's limits.
    pub(crate) fn check_reset_without_limits(
        &self,
        query: KeyQuery<'_>,
        on_evicted: OnEvicted,
    ) -> Result<(), NotExecuted> {
        if !self.with_loaded_key(query, on_evicted, |key| key::may_be_quarantined(key))? {
            return Ok(());
        }
        let reason = "nothing was reset: the key may have lost counts, and a reset cannot end the \
                      quarantine of an inline key; it ends one window after the loss"
            .to_owned();
        Err(WireError::CommandRefused { reason }.into())
    }

    /// Replaces the usage of the limits that have a value in `used`. Returns the earlier usage of
    /// all limits.
    pub(crate) fn set_usage(
        &self,
        query: KeyQuery<'_>,
        used: &[Option<u64>],
        on_evicted: OnEvicted,
    ) -> Result<(Vec<u64>, Option<CommitBarrier>), NotExecuted> {
        self.change_synced(query, on_evicted, |key| {
            let before = key::inspect(key)?.usage.limits;
            let replaced = before.iter().map(|limit| limit.used).collect();
            Ok((replaced, key::set_usage(key, used)?))
        })
    }

    /// Validates and sets one layer of a key, or lifts it. Returns what the layer held.
    pub(crate) fn change_override(
        &self,
        query: KeyQuery<'_>,
        change: LayerChange<'_>,
        on_evicted: OnEvicted,
    ) -> Result<(Option<KeyOverride>, Option<CommitBarrier>), NotExecuted> {
        if let LayerChange::Set(value) = change {
            let patch = OverridePatch::try_replace(value.clone())
                .map_err(|reason| WireError::InvalidArgument { reason })?;
            // This puts back what a listing has found, so the key is meant as it is.
            self.prepare_override(&query, &patch.literal(true))?;
        }
        self.change_synced(query, on_evicted, |key| key::change_override(key, change))
    }

    /// Validates `patch`, and applies it under the key's lock.
    pub(crate) fn patch_override(
        &self,
        query: KeyQuery<'_>,
        patch: &OverridePatch,
        on_evicted: OnEvicted,
    ) -> Result<(OverrideChange, Option<CommitBarrier>), NotExecuted> {
        let invalid = |reason| WireError::InvalidArgument { reason };
        let valid = self.prepare_override(&query, patch)?;

        let (outcome, barrier) = self.change_synced(query, on_evicted, |key| {
            let mut change = match valid.apply(&key::overrides_in_force(key)?) {
                Ok(change) => change,
                Err(reason) => return Ok((Err(reason), None)),
            };
            let layer_change = match &change.new {
                Some(value) => LayerChange::Set(value),
                None => LayerChange::Lift(patch.value().layer()),
            };
            let (replaced, commit_seq) = key::change_override(key, layer_change)?;
            change.old = replaced;
            // A pause does not hide `unlimited`, because it no longer applies.
            let is_blocked = key::overrides_in_force(key)?
                .iter()
                .any(KeyOverride::is_block);
            change
                .hidden_by
                .retain(|upper| is_blocked || !upper.is_block());
            Ok((Ok(change), commit_seq))
        })?;
        Ok((outcome.map_err(invalid)?, barrier))
    }

    /// Validates `patch`, and ensures that it can be stored.
    fn prepare_override<'p>(
        &self,
        query: &KeyQuery<'p>,
        patch: &'p OverridePatch,
    ) -> Result<ValidPatch<'p>, NotExecuted> {
        let name = query.name;
        let is_secret = name.hash.is_some() && !KeyHash::matches(name.key);
        let valid = ValidPatch::new(
            patch,
            name.policy,
            query.policy,
            name.key,
            is_secret,
            name.ipv6_prefix,
        )
        .map_err(|reason| WireError::InvalidArgument { reason })?;
        if !name.to_name().is_storable() {
            let reason = format!(
                "an override needs a policy name of at most {MAX_POLICY_NAME_BYTES} bytes; \
                 shorten it"
            );
            return Err(WireError::InvalidArgument { reason }.into());
        }
        // A quarantine must outlast the override's windows, so the longest is persisted first.
        // Rounding it up spares most overrides that extra sync.
        let window_ms = valid.limits().unwrap_or(query.limits).longest_window_ms();
        if window_ms > self.quarantine.longest_window_ms() {
            self.quarantine
                .record_window(window_ms.next_power_of_two())
                .map_err(|_| WireError::StorageFailed)?;
        }
        Ok(valid)
    }

    /// Whether the node has a data directory.
    pub(crate) fn is_persistent(&self) -> bool {
        self.states.is_persistent()
    }

    /// Applies a pause or an admin's change to a key. Unlike counts, these are not restored by
    /// later traffic, so they wait for a sync whatever the policy's durability.
    pub(crate) fn change_synced<T>(
        &self,
        mut query: KeyQuery<'_>,
        on_evicted: OnEvicted,
        change: impl Fn(&mut LockedKey<'_>) -> Result<(T, Option<u64>), UpdateError>,
    ) -> Result<(T, Option<CommitBarrier>), NotExecuted> {
        query.journaled = self.states.is_persistent();
        let (replaced, commit_seq) = self.with_loaded_key(query, on_evicted, change)?;
        let barrier = commit_seq.map(|commit| CommitBarrier {
            commit,
            durability: Durability::Fsync,
            slot: query.id.slot(),
            fails_open: FailsOpen::Never,
        });
        Ok((replaced, barrier))
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;
    use crate::storage::memory::MemoryStore;
    use crate::test_util::{check, open_on, policies};

    #[tokio::test]
    async fn an_embedded_engine_grants_nothing_after_a_panic_in_the_table() {
        let engine = open_on(
            &Arc::new(MemoryStore::new()),
            &policies(Durability::Process),
        );
        assert_eq!(check(&engine, 0..1), [Ok(true)]);

        let policies = engine.policies().current();
        let query = engine
            .resolver()
            .key_query(policies.named("api").unwrap(), "key", 0)
            .unwrap();
        let keys = engine.commands().keys;
        let broken = || keys.with_loaded_key::<()>(query, OnEvicted::Load, |_| panic!("a bug"));
        catch_unwind(AssertUnwindSafe(broken)).unwrap_err();
        assert_eq!(check(&engine, 0..1), [Err(WireError::StorageFailed)]);
    }
}
