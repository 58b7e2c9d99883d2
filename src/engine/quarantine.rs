//! What the node cannot vouch for: since when all its keys are denied, for how long, and how that
//! outlives a restart.
//!
//! A quarantine of the whole node lasts for the longest window that was ever in force here, also of
//! policies that requests brought along and that nobody knows of after a restart: that window is
//! kept in the store before the first grant under it. Each key is denied for its own window only, so
//! that one which is kept as longer than it is denies nobody for longer.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::Engine;
use super::policies::ActivePolicy;
use crate::algorithm::slot_to_real_ms;
use crate::protocol::error::WireError;
use crate::storage::fail_stop::{FailStop, StorageFailed};
use crate::storage::store::{Store, StoreError};
use crate::table::codec::empty_row;
use crate::table::{KeyQuery, quarantine_left_ms};
use crate::types::{SlotTime, StateId};

/// Name of the meta value that says since when the whole node is in quarantine, by its clock in ms
/// (u64 LE); [`NEVER`] if it is not.
const SINCE: &str = "quarantined_since";

/// Name of the meta value that says how long the longest window is that ever was in force, in ms
/// (u64 LE).
const LONGEST_WINDOW: &str = "longest_window_ms";

const NEVER: u64 = u64::MAX;

/// Since when all keys of the node are denied, and how long at most.
#[derive(Debug)]
pub(crate) struct NodeQuarantine {
    /// [`NEVER`]: they are not.
    since_ms: AtomicU64,
    /// As stored.
    stored_ms: AtomicU64,
    /// The longest window that ever was in force, as stored.
    longest_ms: AtomicU64,
    /// Held while a longer one is stored.
    storing: Mutex<()>,
}

impl NodeQuarantine {
    /// What the store says.
    pub(crate) fn read(store: &dyn Store) -> Result<Self, StoreError> {
        let number = |name| -> Result<Option<u64>, StoreError> {
            let value = store.meta(name)?;
            let bytes = value.and_then(|value| value.first_chunk().copied());
            Ok(bytes.map(u64::from_le_bytes))
        };
        let since_ms = number(SINCE)?.unwrap_or(NEVER);
        Ok(Self {
            since_ms: AtomicU64::new(since_ms),
            stored_ms: AtomicU64::new(since_ms),
            longest_ms: AtomicU64::new(number(LONGEST_WINDOW)?.unwrap_or(0)),
            storing: Mutex::new(()),
        })
    }

    /// Denies all keys from `since` on, durably.
    pub(crate) fn begin(&self, store: &dyn Store, since: SlotTime) -> Result<(), StoreError> {
        self.set(store, since.as_ms())?;
        self.since_ms.store(since.as_ms(), Ordering::Release);
        Ok(())
    }

    fn set(&self, store: &dyn Store, since_ms: u64) -> Result<(), StoreError> {
        store.put_meta(SINCE, &since_ms.to_le_bytes())?;
        self.stored_ms.store(since_ms, Ordering::Release);
        Ok(())
    }

    /// Denies no key any more, durably.
    fn end(&self, store: &dyn Store) -> Result<(), StoreError> {
        self.set(store, NEVER)?;
        self.since_ms.store(NEVER, Ordering::Release);
        Ok(())
    }

    /// Since when all keys are denied; ends it once the longest window has passed.
    pub(crate) fn since(&self, now: SlotTime) -> Option<SlotTime> {
        let since = self.since_ms.load(Ordering::Acquire);
        if since == NEVER {
            return None;
        }
        let since = SlotTime::from_ms(since);
        if self.ends_at(since) <= now {
            self.since_ms.store(NEVER, Ordering::Release);
            tracing::info!("the quarantine of all keys has ended: the longest window has passed");
            return None;
        }
        Some(since)
    }

    /// Time left; 0 if no key is denied by it.
    pub(crate) fn remaining_ms(&self, now: SlotTime) -> u64 {
        let since = self.since(now);
        since.map_or(0, |since| self.ends_at(since).ms_since(now))
    }

    /// The longest window that was ever in force.
    pub(crate) fn longest_ms(&self) -> u64 {
        self.longest_ms.load(Ordering::Acquire)
    }

    /// To be called before a window of this length is in force: what is granted in it may be lost,
    /// and then counts for so long. Blocks for a synced write where it is the longest so far, which
    /// at most a few windows ever are.
    pub(crate) fn record_window(
        &self,
        store: &dyn Store,
        fence: &FailStop,
        window_ms: u64,
    ) -> Result<(), StorageFailed> {
        if window_ms <= self.longest_ms() {
            return Ok(());
        }
        let _storing = self.storing.lock();
        if window_ms > self.longest_ms() {
            let put = store.put_meta(LONGEST_WINDOW, &window_ms.to_le_bytes());
            put.map_err(|error| fence.write_failed(error))?;
            self.longest_ms.store(window_ms, Ordering::Release);
        }
        Ok(())
    }

    fn ends_at(&self, since: SlotTime) -> SlotTime {
        since.plus_ms(self.longest_ms()).plus_ms(1)
    }
}

impl Engine {
    /// Since when the whole node is in quarantine.
    pub(crate) fn quarantined_since(&self, now: SlotTime) -> Option<SlotTime> {
        self.quarantine.since(now)
    }

    /// See [`NodeQuarantine::expect_window`].
    pub(crate) fn record_window(&self, window_ms: u64) -> Result<(), StorageFailed> {
        // Whatever else the thread has to do for clients waits for the sync as well.
        let is_longer = window_ms > self.quarantine.longest_ms();
        let _wanted = is_longer.then(|| self.replication.register_sync_waiter());
        self.quarantine
            .record_window(&*self.store, &self.fail_stop, window_ms)
    }

    /// Refuses to reset a key that would stay denied: a reset ends the quarantine of its key, but not that of
    /// the whole slot or node.
    ///
    /// # Errors
    /// [`WireError::CommandRefused`].
    pub(crate) fn check_reset(
        &self,
        policy: &ActivePolicy,
        asked: &KeyQuery<'_>,
    ) -> Result<(), WireError> {
        let now = self.now();
        let window_ms = asked.limits.longest_window_ms();
        let of_node_ms = self
            .quarantined_since(now)
            .map_or(0, |since| quarantine_left_ms(since, window_ms, now));
        let left_ms = of_node_ms.max(self.table.slot_quarantine_left_ms(now, asked));
        if left_ms == 0 || policy.policy.fails_open() {
            return Ok(());
        }
        let left_s = slot_to_real_ms(left_ms).div_ceil(1000);
        Err(WireError::CommandRefused {
            reason: format!(
                "counts of the key's slot may be lost, so that it stays denied for {left_s} s more, \
                 until its window has passed"
            ),
        })
    }

    /// Forgets the quarantines that have ended: that of the node in the store too, so that no window of
    /// later brings it back.
    pub(crate) fn forget_ended_quarantines(&self) -> Result<(), StorageFailed> {
        let now = self.now();
        self.table.purge_expired_quarantines(now);
        let ended = self.quarantined_since(now).is_none();
        if ended && self.quarantine.stored_ms.load(Ordering::Acquire) != NEVER {
            let set = self.quarantine.set(&*self.store, NEVER);
            set.map_err(|error| self.fail_stop.trip(error))?;
        }
        Ok(())
    }

    /// Ends the quarantines of the node and of whole slots that have lasted for `window_ms` at `now`, on an
    /// operator's word that no longer window was in force when their counts were lost. No node knows that
    /// for certain: one that is lost may have had windows that no other has heard of. Blocks.
    ///
    /// # Errors
    /// [`StorageFailed`].
    pub(crate) fn end_quarantines(
        &self,
        window_ms: u64,
        now: SlotTime,
    ) -> Result<(), StorageFailed> {
        let since = self.quarantined_since(now);
        if since.is_some_and(|since| since.plus_ms(window_ms) < now) {
            let ended = self.quarantine.end(&*self.store);
            ended.map_err(|error| self.fail_stop.trip(error))?;
        }
        let ended = self.table.end_slot_quarantines(now, window_ms);
        let stored = ended.iter().filter(|_| self.info.persistent);
        let rows = stored.map(|slot| {
            let id = StateId::first_in_slot(slot);
            (id, empty_row(id))
        });
        self.row_writer().put_rows(rows)?;
        // Once the operator is told, no power loss brings them back.
        self.store
            .sync()
            .map_err(|error| self.fail_stop.trip(error))
    }
}

#[cfg(test)]
#[path = "quarantine_tests.rs"]
mod tests;
