//! Rows that belong to the cluster itself instead of a key.
//!
//! They are committed, replicated, checkpointed and handed off with [`Slot::SYSTEM`]. But they are
//! kept apart from the key states, so they are never evicted, expired, quarantined or counted. The
//! table does not interpret their values.

use ratelimit_core::policy::Durability;
use ratelimit_core::types::{Epoch, Slot, StateId};

use super::commit::CommitSequencer;
use super::quarantines::Quarantines;
use super::stripes::Stripes;
use crate::response::{CommitBarrier, FailsOpen};

/// The maximum size of a system row's value.
pub const MAX_SYSTEM_VALUE_BYTES: usize = 32 << 10;

/// Reads and writes the system rows of a table, by their [number](StateId::system).
#[derive(Debug, Clone, Copy)]
pub struct SystemRows<'a> {
    stripes: &'a Stripes,
    commits: &'a CommitSequencer,
    quarantines: Quarantines<'a>,
}

impl<'a> SystemRows<'a> {
    pub(super) const fn new(
        stripes: &'a Stripes,
        commits: &'a CommitSequencer,
        quarantines: Quarantines<'a>,
    ) -> Self {
        Self {
            stripes,
            commits,
            quarantines,
        }
    }

    /// The epoch at which this node serves the rows, if it does.
    pub fn served_epoch(self) -> Option<Epoch> {
        let stripe = self.stripes.lock(Slot::SYSTEM);
        let slots = stripe.slots();
        let epoch = slots.position(Slot::SYSTEM).epoch;
        slots.is_served(Slot::SYSTEM).then_some(epoch)
    }

    /// Whether the slot has lost synced data, and no operator has acknowledged that.
    pub fn may_have_lost_writes(self) -> bool {
        self.quarantines.has_lost_overrides(Slot::SYSTEM)
    }

    /// A row's latest value, which may not be committed. Empty if there is none.
    pub fn get(self, number: u32) -> Vec<u8> {
        let stripe = self.stripes.lock(Slot::SYSTEM);
        let value = stripe.system_rows().get(StateId::system(number));
        value.unwrap_or_default().to_vec()
    }

    /// Writes rows in one commit, and returns the barrier at which a quorum has synced them.
    /// Returns `None`, and writes nothing, unless the slot is served at `epoch`.
    ///
    /// # Panics
    /// If a value exceeds [`MAX_SYSTEM_VALUE_BYTES`].
    pub fn put(self, epoch: Epoch, rows: &[(u32, &[u8])]) -> Option<CommitBarrier> {
        let slot = Slot::SYSTEM;
        let mut stripe = self.stripes.lock(slot);
        if !stripe.slots().is_served(slot) || stripe.slots().position(slot).epoch != epoch {
            return None;
        }

        for &(number, value) in rows {
            assert!(
                value.len() <= MAX_SYSTEM_VALUE_BYTES,
                "row {number} is too large"
            );
            stripe.commit_system_row(StateId::system(number), value.to_vec());
        }
        Some(CommitBarrier {
            commit: self.commits.register_change(stripe.index()),
            durability: Durability::Fsync,
            slot,
            fails_open: FailsOpen::Never,
        })
    }
}
