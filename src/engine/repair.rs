//! What recovery cannot vouch for: it is put in quarantine as narrowly as it can be named, durably,
//! and then the damage is mended, so that the next start finds a whole directory.
//!
//! - A row that cannot be used: its key. The row that says so takes its place.
//! - Rows that cannot be read at all: the slots that they may have been in, which are those between
//!   the rows before and behind them. The files are written anew, with a row that says so for each
//!   slot.
//! - Commits that are lost may have been of any key: all keys of the node. What is there is then
//!   written as rows, and the journal begins anew.

use std::iter;

use super::incomplete::{HeldSlots, quarantine_slot};
use super::quarantine::NodeQuarantine;
use super::wal_source::WalSource;
use crate::config::AfterPowerLoss;
use crate::node::StartError;
use crate::storage::fail_stop::FailStop;
use crate::storage::recovery::RecoveryReport;
use crate::storage::row_writer::{RowLock, RowWriter};
use crate::storage::store::{ScanOutcome, StateRow, Store};
use crate::table::Table;
use crate::table::codec::quarantine_row;
use crate::types::{Slot, SlotSet, SlotTime, StateId};

/// What is mended, before anything else uses it.
pub(crate) struct Repair<'a> {
    pub(crate) store: &'a dyn Store,
    pub(crate) journal: &'a WalSource,
    pub(crate) fence: &'a FailStop,
    /// Which slots the node holds alone, and which with others.
    pub(crate) held: &'a HeldSlots,
    pub(crate) now: SlotTime,
}

impl Repair<'_> {
    /// Puts in quarantine what `recovery` could not vouch for, and mends what is damaged. Returns the
    /// quarantine of the whole node.
    ///
    /// # Errors
    /// [`StartError`]: the store could not be written. Nothing was granted meanwhile, and the next
    /// start does it again.
    pub(crate) fn judge(
        &self,
        recovery: &RecoveryReport,
        after_power_loss: AfterPowerLoss,
    ) -> Result<NodeQuarantine, StartError> {
        let quarantine = NodeQuarantine::read(self.store)?;
        if let Some(why) = why_all(recovery, after_power_loss) {
            self.deny_all(&quarantine, &why)?;
        }
        self.mend_states(recovery)?;
        if recovery.lost_commits.is_some() {
            self.mend_journal(recovery)?;
        }
        Ok(quarantine)
    }

    /// Denies all keys whose counts nobody else has: those of the whole node, unless other nodes hold
    /// slots too. What comes from there, or is copied anew (R5), lacks nothing.
    fn deny_all(&self, quarantine: &NodeQuarantine, why: &str) -> Result<(), StartError> {
        let (store, table, now) = (self.store, self.table(), self.now);
        if self.held.quarantine_alone(store, table, now)? {
            tracing::error!(
                why,
                "counts may be missing; every key of a slot that no other node holds is denied until \
                 its window has passed"
            );
            return Ok(());
        }
        tracing::error!(
            why,
            "counts may be missing; every key is denied until its window has passed"
        );
        quarantine.begin(store, now)?;
        Ok(())
    }

    fn mend_states(&self, recovery: &RecoveryReport) -> Result<(), StartError> {
        let mut rows: Vec<StateRow> = Vec::new();
        for &id in &recovery.bad_rows {
            tracing::error!(state = %id, "the stored state is damaged; its key is denied for one window");
            let since = self.table().quarantine(id, self.now);
            rows.push((id, quarantine_row(id, since)));
        }
        if let Some(unreadable) = recovery.unreadable {
            self.store.repair_states(&mut |copied| {
                rows.extend(self.deny_unreadable(unreadable, copied));
                std::mem::take(&mut rows)
            })?;
            tracing::warn!("the stored states were written anew; the damage is mended");
        } else if !rows.is_empty() {
            self.store.put_states(&rows)?;
            self.store.sync()?;
        }
        Ok(())
    }

    /// Denies the slots whose rows recovery could not read, and those whose rows it could but that could not be
    /// copied now.
    fn deny_unreadable(&self, unreadable: Between, copied: ScanOutcome<StateId>) -> Vec<StateRow> {
        let uncopied = match copied {
            ScanOutcome::Complete => None,
            ScanOutcome::Damaged { after, before } => Some((after, before)),
        };
        let slots = iter::once(unreadable).chain(uncopied);
        let slots = slots.flat_map(slots_between);
        let slots: SlotSet = slots.filter(|slot| self.table().has_slot(*slot)).collect();
        tracing::error!(
            first = slots.iter().next().map(|slot| slot.to_string()),
            last = slots.iter().last().map(|slot| slot.to_string()),
            slots = slots.len(),
            "part of the stored states cannot be read; all keys of these slots are denied until \
             their window has passed"
        );
        let denied = slots.iter();
        let denied = denied.map(|slot| quarantine_slot(self.table(), slot, self.now));
        denied.collect()
    }

    /// Writes all that was recovered as rows, so that no commit record is needed any more.
    fn mend_journal(&self, recovery: &RecoveryReport) -> Result<(), StartError> {
        let through = recovery.next_commit.saturating_sub(1);
        let writer = RowWriter {
            store: self.store,
            lock: &RowLock::default(),
            fail_stop: self.fence,
        };
        writer.checkpoint(self.journal, through)?;
        if recovery.journal_is_broken {
            self.store.repair_journal()?;
            tracing::warn!("the journal begins anew; the damage is mended");
        }
        Ok(())
    }

    fn table(&self) -> &Table {
        &self.journal.table
    }
}

/// All ids strictly between these two; `None` is either end.
type Between = (Option<StateId>, Option<StateId>);

/// The slots of the ids between two.
fn slots_between((after, before): Between) -> impl Iterator<Item = Slot> {
    Slot::all().filter(move |slot| {
        after.is_none_or(|after| after.slot() <= *slot)
            && before.is_none_or(|before| *slot <= before.slot())
    })
}

/// Why all keys are to be denied, if they are.
fn why_all(recovery: &RecoveryReport, after_power_loss: AfterPowerLoss) -> Option<String> {
    if let Some(lost) = &recovery.lost_commits {
        return Some(lost.to_string());
    }
    if !recovery.may_have_lost_power() {
        return None;
    }
    tracing::warn!(
        ?after_power_loss,
        "the machine restarted and this node had not been stopped, or its disk had failed to sync: \
         grants of policies with durability `process` may be missing, if they were not synced"
    );
    let quarantines = after_power_loss == AfterPowerLoss::Quarantine;
    quarantines.then(|| "the machine may have lost power".to_owned())
}
