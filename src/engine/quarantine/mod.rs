//! Extends, ends and reports the quarantines of slots.
//!
//! Every [`Quarantine`] is a row of its slot, so it is stored, replicated and handed off with the
//! slot's counts. A node that may have lost any of its counts quarantines each of its slots.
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

use super::quorum::CommitQuorum;
use super::state_store::StateStore;
use crate::algorithm::Quarantine;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::store::{Store, StoreError};
use crate::types::{Slot, SlotTime};

/// Completes a log message that ends with "quarantined".
pub(super) const DURATION: &str = "for one window (a token bucket until it would have refilled, a \
    concurrency limit for max_ttl, and a calendar quota until its period ends), unless an admin \
    sets the key's usage with `ratelimitctl usage`";

/// Metadata key of the longest window that was ever active (ms, little-endian `u64`).
const LONGEST_WINDOW_KEY: &str = "longest_window_ms";

/// The longest window that [`QuarantineManager::record_window`] has persisted, or 0.
pub(super) fn stored_window_ms(store: &dyn Store) -> Result<u64, StoreError> {
    let value = store.meta(LONGEST_WINDOW_KEY)?;
    let bytes = value.and_then(|value| value.first_chunk().copied());
    Ok(bytes.map_or(0, u64::from_le_bytes))
}

/// Changes the quarantines of this node's slots, in the store and in the table.
#[derive(Debug)]
pub(crate) struct QuarantineManager {
    states: Arc<StateStore>,
    quorum: Arc<dyn CommitQuorum>,
    longest_window_ms: AtomicU64,
    /// Serializes writes of the longest window.
    write_lock: Mutex<()>,
}

impl QuarantineManager {
    pub(super) fn load(
        states: Arc<StateStore>,
        quorum: Arc<dyn CommitQuorum>,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            longest_window_ms: AtomicU64::new(stored_window_ms(&**states.store())?),
            states,
            quorum,
            write_lock: Mutex::new(()),
        })
    }

    /// The longest window that was ever active on this node.
    pub(super) fn longest_window_ms(&self) -> u64 {
        self.longest_window_ms.load(Ordering::Acquire)
    }

    /// Whether `slot` is quarantined for any window that this node knows.
    pub(crate) fn covers(&self, slot: Slot) -> bool {
        let (table, now) = (self.states.table(), self.states.now());
        table.slot_quarantine_left_ms(slot, self.longest_window_ms(), now) > 0
    }

    /// If all slots of this node are quarantined, the slot time until the last one ends; else 0.
    pub(super) fn all_slots_left_ms(&self, now: SlotTime) -> u64 {
        let table = self.states.table();
        let (slots, left_ms) = table.quarantined_slots(now, self.longest_window_ms());
        if slots > 0 && slots == table.local_slots().len() as u64 {
            left_ms
        } else {
            0
        }
    }

    /// Must be called before anything is granted under a window of this length, because a later
    /// quarantine has to outlast those grants. Blocks for a synced write if it is the longest so
    /// far.
    ///
    /// Quarantines that have not ended are extended to the new window: it may have been in use
    /// before, and the record of that lost together with the counts.
    pub(super) fn record_window(&self, window_ms: u64) -> Result<(), StorageFailed> {
        if window_ms <= self.longest_window_ms() {
            return Ok(());
        }
        // The other clients of this thread are stuck behind the sync too.
        let _sync_waiter = self.quorum.sync_waiters().register();
        let _guard = self.write_lock.lock();
        if window_ms > self.longest_window_ms() {
            self.set_ends(self.states.now(), |quarantine, slot_now| {
                let extended = Quarantine::with_window(quarantine.since, window_ms);
                if slot_now < quarantine.until {
                    quarantine.until.max(extended.until)
                } else {
                    quarantine.until
                }
            })?;
            self.states
                .store()
                .put_meta(LONGEST_WINDOW_KEY, &window_ms.to_le_bytes())
                .map_err(|error| self.states.fail_stop().write_failed(error))?;
            self.longest_window_ms.store(window_ms, Ordering::Release);
        }
        Ok(())
    }

    /// Ends the slot quarantines that have lasted for `window_ms` plus the longest lease. Blocks.
    ///
    /// The operator asserts that no longer window was active when the counts were lost. No node can
    /// know that: a lost node may have had inline policies that no other node has seen.
    pub(crate) fn end_older_than(
        &self,
        window_ms: u64,
        now: SlotTime,
    ) -> Result<(), StorageFailed> {
        self.set_ends(now, |quarantine, slot_now| {
            match quarantine.left_ms(window_ms, slot_now) {
                // Not `slot_now`, because the clock may resume earlier after a reboot.
                0 => SlotTime::ZERO,
                _ => quarantine.until,
            }
        })?;
        // Once the command is acknowledged, a power loss must not bring the quarantines back.
        self.states.sync()
    }

    /// Clears the alert about lost overrides. Ends no quarantine. Blocks.
    pub(crate) fn acknowledge_loss(&self) -> Result<(), StorageFailed> {
        self.update(self.states.now(), |quarantine, _| {
            quarantine.with_overrides_lost(false)
        })?;
        self.states.sync()
    }

    /// Ends every slot quarantine now and clears the alert, so that the slots are served from
    /// whatever has survived. Lost grants no longer count towards any limit. Blocks.
    pub(crate) fn resume_after_loss(&self) -> Result<(), StorageFailed> {
        self.set_ends(self.states.now(), |_, _| SlotTime::ZERO)?;
        self.acknowledge_loss()
    }

    /// Moves the end of each slot's quarantine to `until(quarantine, slot time)`.
    fn set_ends(
        &self,
        now: SlotTime,
        until: impl Fn(Quarantine, SlotTime) -> SlotTime,
    ) -> Result<(), StorageFailed> {
        self.update(now, |quarantine, slot_now| Quarantine {
            until: until(quarantine, slot_now),
            ..quarantine
        })
    }

    /// Changes each slot's quarantine, and writes the changed rows without syncing them.
    fn update(
        &self,
        now: SlotTime,
        change: impl Fn(Quarantine, SlotTime) -> Quarantine,
    ) -> Result<(), StorageFailed> {
        let (table, source) = (self.states.table(), self.states.committer().source());
        let collect = |rows: &mut Vec<_>| rows.extend(table.update_slot_quarantines(now, change));
        self.states.row_writer().save(source, collect).map(drop)
    }

    /// Quarantines all slots, as a single node does when it finds that commits were lost.
    #[cfg(test)]
    pub(crate) fn begin(&self, now: SlotTime) {
        let (table, window_ms) = (self.states.table(), self.longest_window_ms());
        let rows = Slot::all().map(|slot| table.quarantine_slot(slot, window_ms, now));
        let rows: Vec<_> = rows.collect();
        self.states.store().put_states(&rows).unwrap();
    }
}

#[cfg(test)]
mod tests;
