//! Extends, ends and reports the quarantines of slots.
//!
//! Every [`Quarantine`] is a row of its slot, so it is stored, replicated and handed off with the
//! slot's counts. A node that may have lost any of its counts quarantines each of its slots.
//!
//! Only a slot's owner changes its quarantine, with a commit entry. The change therefore advances
//! the slot's position, and reaches replicas and later owners like a grant.
//!
//! A node that is not in a cluster knows every window that it has counted under, so its quarantine
//! ends for good after the longest one. That includes inline policies, which are forgotten on
//! restart, so the longest window is persisted before the first grant under it. Each key is denied
//! only for its own window, so overestimating it is harmless.
//!
//! Lost counts heal with time, but lost overrides do not. If a slot may have lost those too, its
//! row says so and is kept, as an alert, until an operator acknowledges the loss.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ratelimit_algorithm::{Quarantine, QuarantineEnd};
use ratelimit_core::policy::{Limit, Limits, Policy, PolicySet};
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{ClusterVersion, Slot, SlotTime, policy_tag};

use crate::state::quorum::CommitQuorum;
use crate::state::state_store::StateStore;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::store::{Store, StoreError};
use crate::table::codec::Row;
use crate::table::key::UnsyncedRecord;

/// Completes a log message that ends with "quarantined".
pub(crate) const DURATION: &str = "for one window (a token bucket until it would have refilled, a \
    concurrency limit for max_ttl, and a calendar quota until its period ends), unless an admin \
    sets the key's usage with `ratelimitctl usage`";

/// Metadata key of the longest window that was ever active (ms, little-endian `u64`).
const LONGEST_WINDOW_KEY: &str = "longest_window_ms";

/// The longest window that [`QuarantineManager::record_window`] has persisted, or 0.
pub(crate) fn stored_window_ms(store: &dyn Store) -> Result<u64, StoreError> {
    let value = store.meta(LONGEST_WINDOW_KEY)?;
    let bytes = value.and_then(|value| value.first_chunk().copied());
    Ok(bytes.map_or(0, u64::from_le_bytes))
}

/// Metadata key of the [`UnsyncedRecord`], in postcard's encoding. Since cluster version 3.
const UNSYNCED_KEY: &str = "unsynced_grants";

/// What [`QuarantineManager::save_unsynced`] has persisted, if anything.
pub(crate) fn stored_unsynced(store: &dyn Store) -> Result<Option<UnsyncedRecord>, StoreError> {
    let decode = |bytes: Vec<u8>| {
        postcard::from_bytes(&bytes).map_err(|_| StoreError::MetaUndecodable {
            name: UNSYNCED_KEY.to_owned(),
        })
    };
    store.meta(UNSYNCED_KEY)?.map(decode).transpose()
}

/// Changes the quarantines of this node's slots, in the store and in the table.
#[derive(Debug)]
pub struct QuarantineManager {
    states: Arc<StateStore>,
    quorum: Arc<dyn CommitQuorum>,
    longest_window_ms: AtomicU64,
    /// Serializes writes of the longest window.
    write_lock: Mutex<()>,
    saved_unsynced: Mutex<Option<UnsyncedRecord>>,
}

impl QuarantineManager {
    pub(crate) fn load(
        states: Arc<StateStore>,
        quorum: Arc<dyn CommitQuorum>,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            longest_window_ms: AtomicU64::new(stored_window_ms(&**states.store())?),
            saved_unsynced: Mutex::new(stored_unsynced(&**states.store())?),
            states,
            quorum,
            write_lock: Mutex::new(()),
        })
    }

    /// The longest window that was ever active on this node.
    pub(crate) fn longest_window_ms(&self) -> u64 {
        self.longest_window_ms.load(Ordering::Acquire)
    }

    /// Whether `slot` is quarantined for any window that this node knows.
    #[cfg(test)]
    pub(crate) fn covers(&self, slot: Slot) -> bool {
        let table = self.states.table();
        let now = self.states.now();
        table
            .quarantines()
            .slot_left_ms(slot, self.longest_window_ms(), now)
            > 0
    }

    /// If all slots of this node are quarantined, the slot time until the last one ends.
    pub(crate) fn all_slots_left_ms(&self, now: SlotTime) -> Option<u64> {
        let table = self.states.table();
        let quarantined = table.quarantines().slots(now, self.longest_window_ms());
        let covers_all_slots = quarantined.count == table.slots().local().len() as u64;
        let left_ms = quarantined.longest_left_ms;
        (covers_all_slots && left_ms > 0).then_some(left_ms)
    }

    /// Must be called before anything is granted under a window of this length, because a later
    /// quarantine has to outlast those grants. Blocks for a synced write if it is the longest so
    /// far.
    ///
    /// Quarantines that have not ended are extended to the new window: it may have been in use
    /// before, and the record of that lost together with the counts.
    pub(crate) fn record_window(&self, window_ms: u64) -> Result<(), StorageFailed> {
        if window_ms <= self.longest_window_ms() {
            return Ok(());
        }
        // The sync below blocks this thread, and so all of its clients. Register it as one that
        // clients are waiting for.
        let _sync_demand = self.quorum.sync_demand().register();
        let _guard = self.write_lock.lock();
        if window_ms > self.longest_window_ms() {
            // This cannot wait for a commit, so it stores the rows too. The sync below covers them.
            let source = self.states.committer().source();
            self.states.row_writer().save(source, |rows| {
                rows.extend(Slot::all().filter_map(|slot| self.extend(slot, window_ms)));
            })?;
            self.states
                .store()
                .put_meta(LONGEST_WINDOW_KEY, &window_ms.to_le_bytes())
                .map_err(|error| self.states.fail_stop().write_failed(error))?;
            self.longest_window_ms.store(window_ms, Ordering::Release);
        }
        Ok(())
    }

    /// Must be called before anything is granted under `set`, because a later quarantine has to
    /// cover what it leaves unsynced. Blocks for a synced write if that has changed.
    pub(crate) fn record_policies(
        &self,
        set: &PolicySet,
        hasher: &KeyHasher,
    ) -> Result<(), StorageFailed> {
        let policies = set.policies.iter();
        let tagged = policies.map(|(name, policy)| (policy_tag(hasher.policy(name)), policy));
        let unsynced = self.states.table().unsynced();
        unsynced.on_activation(tagged, self.states.now());
        self.save_unsynced()
    }

    /// Persists the table's [`UnsyncedRecord`] if it has changed, and the cluster version allows it.
    pub(crate) fn save_unsynced(&self) -> Result<(), StorageFailed> {
        let table = self.states.table();
        if !self.states.is_persistent() || table.promised_version() < ClusterVersion::V3 {
            return Ok(());
        }
        let mut saved = self.saved_unsynced.lock();
        let record = table.unsynced().record();
        if saved.as_ref() != Some(&record) {
            // The sync blocks this thread's clients, as in `record_window`.
            let _sync_demand = self.quorum.sync_demand().register();
            let bytes = postcard::to_vec(&record).expect("a vector grows as needed");
            self.states
                .store()
                .put_meta(UNSYNCED_KEY, &bytes)
                .map_err(|error| self.states.fail_stop().write_failed(error))?;
            *saved = Some(record);
        }
        Ok(())
    }

    /// The time left, if a power loss still quarantines a limit of one of these `policies`, or an
    /// inline limit if those are allowed. Each policy comes with its hash.
    pub(crate) fn power_loss_left_ms<'a>(
        &self,
        policies: impl Iterator<Item = (u64, &'a Policy)>,
        allows_inline: bool,
        now: SlotTime,
    ) -> Option<u64> {
        let table = self.states.table();
        let loss = table.quarantines().last_power_loss(now)?;
        let left_under = |(hash, policy): (u64, &Policy)| {
            let ttl_ms = table.ttl_at_risk_ms(Some(policy_tag(hash)), policy, now)?;
            let limits = policy.all_limits().flat_map(Limits::as_slice);
            let left = |&limit: &Limit| loss.left_after_power_loss(limit, ttl_ms, now);
            limits.map(left).max()
        };
        let inline_ms = allows_inline.then(|| loss.expires_at().ms_since(now));
        let left = policies.filter_map(left_under).chain(inline_ms);
        left.max().filter(|&left_ms| left_ms > 0)
    }

    /// Takes over the quarantines of slots that this node has just begun to serve.
    pub(crate) fn take_over(&self, slots: impl Iterator<Item = Slot>) {
        // A concurrent `record_window` may have skipped these slots, so wait for its window.
        let _guard = self.write_lock.lock();
        for slot in slots {
            self.extend(slot, self.longest_window_ms());
            // A repair at startup stores quarantines without a commit, so a replica at the same
            // position may lack them.
            self.states.table().quarantines().replicate_slot(slot);
        }
    }

    /// Extends the quarantine of a served slot to `window_ms`, unless it has ended. Returns its
    /// new row if it has changed.
    fn extend(&self, slot: Slot, window_ms: u64) -> Option<Row> {
        let extend = |mut quarantine: Quarantine, slot_now: SlotTime| {
            if slot_now < quarantine.until.time() {
                let extended = Quarantine::with_window(quarantine.since, window_ms);
                quarantine.until = quarantine.until.max(extended.until);
            }
            quarantine
        };
        self.states
            .table()
            .quarantines()
            .update_slot(slot, self.states.now(), extend)
    }

    /// Ends the quarantines of served slots that have lasted for `window_ms` plus the longest
    /// lease, and syncs the commit.
    ///
    /// The operator asserts that no longer window was active when the counts were lost. No node can
    /// know that: a lost node may have had inline policies that no other node has seen.
    pub async fn end_older_than(&self, window_ms: u64, now: SlotTime) -> Result<(), StorageFailed> {
        self.update(now, |mut quarantine, slot_now| {
            if quarantine.left_ms(window_ms, slot_now) == 0 {
                // Not `slot_now`, because the clock may resume earlier after a reboot.
                quarantine.until = QuarantineEnd::At(SlotTime::ZERO);
            }
            quarantine
        });
        self.states.committer().flush().await
    }

    /// Clears the alert about lost overrides of served slots, lets `unlimited` overrides apply
    /// again, and syncs the commit. Ends no quarantine.
    pub async fn acknowledge_loss(&self) -> Result<(), StorageFailed> {
        self.update(self.states.now(), |quarantine, _| quarantine.acknowledged());
        self.states.committer().flush().await
    }

    /// Only clears the alert about lost overrides, as part of the next commit.
    pub(crate) fn clear_alert(&self) {
        self.update(self.states.now(), |quarantine, _| {
            quarantine.with_overrides_lost(false)
        });
    }

    /// Ends the quarantine of every served slot now, clears the alert, and syncs the commit. The
    /// slots are served from whatever has survived, so lost grants count towards no limit.
    pub async fn resume_after_loss(&self) -> Result<(), StorageFailed> {
        self.update(self.states.now(), |quarantine, _| Quarantine {
            until: QuarantineEnd::At(SlotTime::ZERO),
            overrides_lost: false,
            ..quarantine
        });
        self.states.committer().flush().await
    }

    /// Changes the quarantine of each served slot, as part of the next commit.
    fn update(&self, now: SlotTime, change: impl Fn(Quarantine, SlotTime) -> Quarantine) {
        for slot in Slot::all() {
            self.states
                .table()
                .quarantines()
                .update_slot(slot, now, &change);
        }
    }

    /// Quarantines all slots, as a single node does when it finds that commits were lost.
    #[cfg(any(test, feature = "test-util"))]
    pub fn begin(&self, now: SlotTime) {
        let table = self.states.table();
        let window_ms = self.longest_window_ms();
        let rows = Slot::all().map(|slot| table.quarantines().add_slot(slot, window_ms, now));
        let rows: Vec<_> = rows.collect();
        self.states
            .store()
            .put_states(&rows)
            .expect("the store works");
    }
}

#[cfg(test)]
mod tests;
