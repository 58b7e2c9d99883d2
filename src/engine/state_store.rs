//! What the table needs the store for: states that were evicted, and room for new ones.

use std::time::Duration;

use super::policies::ActivePolicy;
use super::{Engine, EngineCounters, clock};
use crate::policy::Limits;
use crate::protocol::error::WireError;
use crate::server::{DegradedReason, PendingDecision};
use crate::storage::fail_stop::StorageFailed;
use crate::storage::store::{StateRow, StoreError};
use crate::table::codec::quarantine_row;
use crate::table::{ReloadOutcome, TableLoadError};
use crate::transport::error_chain;
use crate::types::{SlotTime, StateId};

/// When a caller whose key found no room should come back.
const NO_ROOM_RETRY_MS: u32 = 100;

/// Why a state cannot be had now. Its counts are as they were.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateUnavailable {
    /// The table has no room for it.
    NoRoom,
    /// The store could not be read, or not be written to make room.
    StorageFailed,
}

impl From<StorageFailed> for StateUnavailable {
    fn from(_: StorageFailed) -> Self {
        Self::StorageFailed
    }
}

impl Engine {
    /// Brings an evicted state back from the store; says if there is none. A row that is damaged puts its
    /// key in quarantine. Where the table was full, only room is made: the next try reads.
    ///
    /// # Errors
    /// [`StateUnavailable`].
    pub(crate) fn reload_state(
        &self,
        id: StateId,
        evictions: u64,
        now: SlotTime,
    ) -> Result<Option<u64>, StateUnavailable> {
        let damage = match self.store.state(id) {
            Ok(row) => match self.table.reload_state(id, row.as_deref(), evictions, now) {
                Ok(ReloadOutcome::Retry) => return Ok(None),
                Ok(ReloadOutcome::Absent) => return Ok(Some(evictions)),
                Ok(ReloadOutcome::TableFull) => return self.make_room_for(id).map(|()| None),
                // The row is whole, and can be taken in once fewer windows are in use.
                Err(TableLoadError::Layouts(_)) => return Err(StateUnavailable::NoRoom),
                Err(error) => error.to_string(),
            },
            Err(error @ StoreError::Unreadable { .. }) => error.to_string(),
            // Nothing has failed: see `Fence::write_failed`.
            Err(StoreError::Closed) => return Err(StateUnavailable::StorageFailed),
            // That says nothing about the row.
            Err(error) => {
                self.tell_unread(id, &error);
                return Err(StateUnavailable::StorageFailed);
            }
        };
        tracing::error!(state = %id, error = %damage, "stored state cannot be used; its key is denied for one window");
        // In the place of the damaged row, which else would deny the key again after that. A failure
        // closes the fence, which logs it.
        let denied = |rows: &mut Vec<StateRow>| {
            rows.push((id, quarantine_row(id, self.table.quarantine(id, now))));
        };
        let source = self.committer.source();
        self.row_writer().save(source, denied).ok();
        Ok(Some(evictions))
    }

    /// Logs that a state could not be read, unless that was logged a moment ago.
    fn tell_unread(&self, id: StateId, error: &StoreError) {
        let now = Duration::from_nanos(clock::mono_now().as_ns());
        let line = self.counters.read_error_log.lock().check(now);
        if let Some(held_back) = line {
            let error = error_chain(error);
            tracing::error!(state = %id, error, held_back, "a stored state cannot be read now; its counts are kept");
        }
    }

    /// Has states saved that changed, so that one can be evicted for that of `id`: some that lie near its
    /// place, or all if none there may go. Blocks.
    ///
    /// # Errors
    /// [`StateUnavailable`] if nothing can be saved.
    pub(crate) fn make_room_for(&self, id: StateId) -> Result<(), StateUnavailable> {
        if !self.info.persistent {
            return Err(StateUnavailable::NoRoom);
        }
        let (writer, source) = (self.row_writer(), self.committer.source());
        // A failure closes the fence, which logs it.
        let near = |rows: &mut Vec<StateRow>| self.table.collect_unsaved_near(id, rows);
        let saved = writer.save(source, near)?;
        if saved == 0 && !self.table.can_evict_near(id) {
            writer.save_all(source)?;
            self.table.make_room(self.now());
        }
        Ok(())
    }

    /// The answer to a check whose state cannot be had.
    #[cold]
    pub(crate) fn unready(
        &self,
        policy: &ActivePolicy,
        limits: &Limits,
        why: StateUnavailable,
    ) -> PendingDecision {
        if why == StateUnavailable::StorageFailed && policy.policy.fails_open() {
            return self.degraded_decision(policy, limits, (DegradedReason::StorageFailed, 0));
        }
        self.reject(self.unready_error(why))
    }

    /// The error for whoever needs the counts.
    pub(crate) fn unready_error(&self, why: StateUnavailable) -> WireError {
        match why {
            StateUnavailable::NoRoom => self.no_room(),
            StateUnavailable::StorageFailed => WireError::StorageFailed,
        }
    }

    /// Has room made; what a caller is answered meanwhile.
    #[cold]
    pub(crate) fn no_room(&self) -> WireError {
        self.maintenance.make_room();
        EngineCounters::add(&self.counters.overloaded);
        WireError::Overloaded {
            retry_ms: NO_ROOM_RETRY_MS,
        }
    }
}
