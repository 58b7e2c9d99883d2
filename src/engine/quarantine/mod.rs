//! The node-wide quarantine: after a possible loss of counts, no key is granted for one window.
//!
//! The quarantine lasts as long as the longest window that was ever active on this node. That
//! includes inline policies, which are forgotten on restart, so the longest window is persisted
//! before the first grant under it. Each key is denied only for its own window, so overestimating
//! it is harmless.
//!
//! Quarantines of single keys and slots live in the table.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::quorum::CommitQuorum;
use super::state_store::StateStore;
use crate::algorithm::slot_to_real_ms;
use crate::protocol::error::WireError;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::store::{Store, StoreError};
use crate::table::codec::empty_row;
use crate::table::{KeyQuery, quarantine_left_ms};
use crate::types::{Slot, SlotTime, StateId};

/// Metadata key of the quarantine's start in slot time (ms, little-endian `u64`), or [`INACTIVE`].
const SINCE_KEY: &str = "quarantined_since";

/// Metadata key of the longest window that was ever active (ms, little-endian `u64`).
const LONGEST_WINDOW_KEY: &str = "longest_window_ms";

const INACTIVE: u64 = u64::MAX;

/// Durably starts a node-wide quarantine. Must be called before [`NodeQuarantine::load`].
pub(super) fn persist_start(store: &dyn Store, since: SlotTime) -> Result<(), StoreError> {
    store.put_meta(SINCE_KEY, &since.as_ms().to_le_bytes())
}

/// Tracks whether the whole node is quarantined, and for how long.
#[derive(Debug)]
pub(crate) struct NodeQuarantine {
    states: Arc<StateStore>,
    quorum: Arc<dyn CommitQuorum>,
    since_ms: AtomicU64,
    /// The value in the store. It lags behind `since_ms` until [`NodeQuarantine::purge_expired`]
    /// runs.
    stored_since_ms: AtomicU64,
    longest_window_ms: AtomicU64,
    /// Serializes writes of the longest window.
    write_lock: Mutex<()>,
}

impl NodeQuarantine {
    pub(super) fn load(
        states: Arc<StateStore>,
        quorum: Arc<dyn CommitQuorum>,
    ) -> Result<Self, StoreError> {
        let read_u64 = |key| -> Result<Option<u64>, StoreError> {
            let value = states.store().meta(key)?;
            let bytes = value.and_then(|value| value.first_chunk().copied());
            Ok(bytes.map(u64::from_le_bytes))
        };
        let since_ms = read_u64(SINCE_KEY)?.unwrap_or(INACTIVE);
        let longest_window_ms = read_u64(LONGEST_WINDOW_KEY)?.unwrap_or(0);
        Ok(Self {
            states,
            quorum,
            since_ms: AtomicU64::new(since_ms),
            stored_since_ms: AtomicU64::new(since_ms),
            longest_window_ms: AtomicU64::new(longest_window_ms),
            write_lock: Mutex::new(()),
        })
    }

    /// When the quarantine started, if it is active. Ends it once the longest window has passed.
    pub(crate) fn since(&self, now: SlotTime) -> Option<SlotTime> {
        let since_ms = self.since_ms.load(Ordering::Acquire);
        if since_ms == INACTIVE {
            return None;
        }
        let since = SlotTime::from_ms(since_ms);
        if self.ends_at(since) <= now {
            self.since_ms.store(INACTIVE, Ordering::Release);
            tracing::info!("node-wide quarantine ended: the longest window has passed");
            return None;
        }
        Some(since)
    }

    /// Slot time until the quarantine ends for all keys; 0 if it is not active.
    pub(super) fn remaining_ms(&self, now: SlotTime) -> u64 {
        let since = self.since(now);
        since.map_or(0, |since| self.ends_at(since).ms_since(now))
    }

    /// Slot time until the quarantine ends for the key of `query`, which depends only on its own
    /// window; 0 if it has ended.
    pub(super) fn key_left_ms(&self, query: &KeyQuery<'_>, now: SlotTime) -> u64 {
        let window_ms = query.limits.longest_window_ms();
        let since = self.since(now);
        since.map_or(0, |since| quarantine_left_ms(since, window_ms, now))
    }

    fn ends_at(&self, since: SlotTime) -> SlotTime {
        since.plus_ms(self.longest_window_ms()).plus_ms(1)
    }

    /// The longest window that was ever active on this node.
    pub(super) fn longest_window_ms(&self) -> u64 {
        self.longest_window_ms.load(Ordering::Acquire)
    }

    /// Must be called before anything is granted under a window of this length, because a later
    /// quarantine has to outlast those grants. Blocks for a synced write if it is the longest so
    /// far.
    pub(super) fn record_window(&self, window_ms: u64) -> Result<(), StorageFailed> {
        if window_ms <= self.longest_window_ms() {
            return Ok(());
        }
        // The other clients of this thread are stuck behind the sync too.
        let _sync_waiter = self.quorum.sync_waiters().register();
        let _guard = self.write_lock.lock();
        if window_ms > self.longest_window_ms() {
            self.states
                .store()
                .put_meta(LONGEST_WINDOW_KEY, &window_ms.to_le_bytes())
                .map_err(|error| self.states.fail_stop().write_failed(error))?;
            self.longest_window_ms.store(window_ms, Ordering::Release);
        }
        Ok(())
    }

    /// Copies an active node-wide quarantine into the state of `slots`, so that a node that
    /// receives them keeps denying their keys.
    pub(crate) fn copy_to_slots(&self, slots: impl Iterator<Item = Slot>, now: SlotTime) {
        let Some(since) = self.since(now) else {
            return;
        };
        let table = self.states.table();
        let elapsed_ms = now.ms_since(since);
        for slot in slots {
            table.quarantine_slot(slot, table.slot_now(slot, now).minus_ms(elapsed_ms));
        }
    }

    /// Rejects the reset of a key that would stay quarantined: a reset ends the key's own
    /// quarantine, but not that of its slot or of the node.
    pub(super) fn check_reset_allowed(&self, query: &KeyQuery<'_>) -> Result<(), WireError> {
        let now = self.states.now();
        let node_ms = self.key_left_ms(query, now);
        let slot_ms = self.states.table().slot_quarantine_left_ms(now, query);
        let remaining_ms = node_ms.max(slot_ms);
        if remaining_ms == 0 {
            return Ok(());
        }
        let remaining_s = slot_to_real_ms(remaining_ms).div_ceil(1000);
        Err(WireError::CommandRefused {
            reason: format!(
                "the key's slot may have lost counts and is quarantined; the key stays denied for \
                 {remaining_s} s more"
            ),
        })
    }

    /// Removes expired quarantines. The node-wide one is also cleared in the store, or a longer
    /// window could revive it after a restart.
    pub(super) fn purge_expired(&self) -> Result<(), StorageFailed> {
        let now = self.states.now();
        self.states.table().purge_expired_quarantines(now);
        if self.since(now).is_none() && self.stored_since_ms.load(Ordering::Acquire) != INACTIVE {
            self.persist_end()?;
        }
        Ok(())
    }

    /// Ends the node and slot quarantines that have lasted for `window_ms`. Blocks.
    ///
    /// The operator asserts that no longer window was active when the counts were lost. No node can
    /// know that: a lost node may have had inline policies that no other node has seen.
    pub(crate) fn end_older_than(
        &self,
        window_ms: u64,
        now: SlotTime,
    ) -> Result<(), StorageFailed> {
        let since = self.since(now);
        if since.is_some_and(|since| since.plus_ms(window_ms) < now) {
            self.persist_end()?;
            self.since_ms.store(INACTIVE, Ordering::Release);
        }
        let slots = self.states.table().end_slot_quarantines(now, window_ms);
        let rows = slots
            .iter()
            .filter(|_| self.states.is_persistent())
            .map(StateId::first_in_slot)
            .map(|id| (id, empty_row(id)));
        self.states.row_writer().put_rows(rows)?;
        // Once the command is acknowledged, a power loss must not bring the quarantines back.
        self.states.sync()
    }

    #[cfg(test)]
    pub(crate) fn begin(&self, since: SlotTime) {
        persist_start(&**self.states.store(), since).unwrap();
        self.stored_since_ms.store(since.as_ms(), Ordering::Release);
        self.since_ms.store(since.as_ms(), Ordering::Release);
    }

    fn persist_end(&self) -> Result<(), StorageFailed> {
        self.states.put_meta(SINCE_KEY, &INACTIVE.to_le_bytes())?;
        self.stored_since_ms.store(INACTIVE, Ordering::Release);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
