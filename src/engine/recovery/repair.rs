//! Handles damage found by recovery: durably quarantines the narrowest set of keys that may have
//! lost counts, then repairs the store so that the next start finds it intact.
//!
//! | Damage | Quarantined | Repair |
//! |---|---|---|
//! | corrupt row | its slot | a quarantine row replaces it |
//! | unreadable range of rows | every slot that the range touches | the rows are copied to new files |
//! | lost commits | every slot of which this node has the only copy | a checkpoint, then a new WAL |
//! | power loss | in those slots, the short limits that were not synced | none |

use ratelimit_algorithm::Quarantine;
use ratelimit_config::AfterPowerLoss;
use ratelimit_core::policy::MAX_WINDOW_MS;
use ratelimit_core::types::{Slot, SlotSet, SlotTime, StateId};

use crate::clock;
use crate::error::EngineError;
use crate::recovery::incomplete::HeldSlots;
use crate::state::clock_stamp;
use crate::state::quarantine;
use crate::state::quarantine::DURATION;
use crate::state::version_gate::VersionGate;
use crate::state::wal_source::WalSource;
use crate::storage::fail_stop::FailStop;
use crate::storage::recovery::{IdGap, RecoveryReport};
use crate::storage::row_writer::{RowLock, RowWriter};
use crate::storage::store::{ScanOutcome, StateRow, Store};
use crate::table::Table;
use crate::table::codec::quarantine_row;
use crate::table::key::MAX_STAMP_AGE_MS;

/// Repairs a store that nothing else is using yet.
pub(crate) struct Repair<'a> {
    store: &'a dyn Store,
    source: &'a WalSource,
    fail_stop: &'a FailStop,
    held: &'a HeldSlots,
    versions: &'a VersionGate,
    now: SlotTime,
}

impl<'a> Repair<'a> {
    pub(crate) fn new(
        store: &'a dyn Store,
        source: &'a WalSource,
        fail_stop: &'a FailStop,
        held: &'a HeldSlots,
        versions: &'a VersionGate,
    ) -> Self {
        Self {
            store,
            source,
            fail_stop,
            held,
            versions,
            now: source.clock().read(clock::mono_now()),
        }
    }

    /// Quarantines and repairs whatever `report` lists. If this fails, nothing has been granted and
    /// the next start tries again. `window_ms` is the longest window of the configured policies.
    pub(crate) fn run(
        &self,
        report: &RecoveryReport,
        after_power_loss: AfterPowerLoss,
        window_ms: u64,
    ) -> Result<(), EngineError> {
        if let Some(reason) = full_quarantine_reason(report, after_power_loss) {
            // Overrides are synced before they are acknowledged, so only damage can lose them.
            let overrides_lost = report.lost_commits.is_some();
            self.quarantine_all(&reason, window_ms, overrides_lost)?;
        } else if report.may_have_lost_power() && self.versions.records_power_losses() {
            self.quarantine_unsynced()?;
        }
        self.repair_rows(report)?;
        if report.lost_commits.is_some() {
            self.repair_wal(report)?;
        }
        Ok(())
    }

    /// Quarantines every slot of which this node has the only copy.
    fn quarantine_all(
        &self,
        reason: &str,
        window_ms: u64,
        overrides_lost: bool,
    ) -> Result<(), EngineError> {
        let slots = self.held.unreplicated();
        // A node that shares the slots with others may have counts under windows it never used.
        let window_ms = if slots.len() == Slot::count() {
            window_ms.max(quarantine::stored_window_ms(self.store)?)
        } else {
            MAX_WINDOW_MS
        };
        self.store
            .put_states(&self.quarantine_slots(slots, window_ms, overrides_lost))?;
        self.store.sync()?;
        tracing::error!(
            reason,
            slots = slots.len(),
            overrides_lost,
            "counts may have been lost; every key that no other node holds is quarantined {DURATION}"
        );
        Ok(())
    }

    /// Records a power loss in every slot of which this node has the only copy. Margins need that
    /// even if the lost grants of all short limits have lapsed during the downtime.
    fn quarantine_unsynced(&self) -> Result<(), EngineError> {
        let stamp = clock_stamp::read(self.store)?;
        let last_unsynced = stamp.map_or(self.now, |it| it.slot.plus_ms(MAX_STAMP_AGE_MS));

        let age_ms = self.now.ms_since(last_unsynced);
        let table = self.table();
        let record = |slot| {
            let at = table.slots().time(slot, self.now).minus_ms(age_ms);
            table.quarantines().add_power_loss(slot, at)
        };
        let rows: Vec<_> = self.held.unreplicated().iter().map(record).collect();
        if rows.is_empty() {
            return Ok(());
        }
        self.store.put_states(&rows)?;
        self.store.sync()?;
        if Quarantine::after_power_loss(last_unsynced).expires_at() > self.now {
            tracing::warn!(
                slots = rows.len(),
                "windows, token buckets and concurrency limits that may have lost unsynced grants \
                 are unavailable for up to a minute, unless their policy names a durability"
            );
        }
        Ok(())
    }

    /// Quarantines `slots` in the table and returns the rows that persist this.
    fn quarantine_slots(
        &self,
        slots: &SlotSet,
        window_ms: u64,
        overrides_lost: bool,
    ) -> Vec<StateRow> {
        let table = self.table();
        let quarantine = |slot| {
            let row = table.quarantines().add_slot(slot, window_ms, self.now);
            if overrides_lost {
                table.quarantines().mark_overrides_lost(slot).unwrap_or(row)
            } else {
                row
            }
        };
        slots.iter().map(quarantine).collect()
    }

    fn repair_rows(&self, report: &RecoveryReport) -> Result<(), EngineError> {
        let mut rows: Vec<StateRow> = Vec::new();
        for &id in &report.bad_rows {
            tracing::error!(
                state = %id,
                "stored key state is corrupt; the key has lost any stored override, and is \
                 quarantined {DURATION}"
            );
            let quarantine = self.table().quarantines().add_key(id, self.now);
            rows.push((id, quarantine_row(id, quarantine)));
        }
        // Each of those rows may have held an override, whose limits are unknown.
        let slots = report.bad_rows.iter().map(|id| id.slot()).collect();
        rows.extend(self.quarantine_slots(&slots, MAX_WINDOW_MS, true));
        if let Some(gap) = report.unreadable {
            self.store.repair_states(&mut |copied| {
                rows.extend(self.quarantine_unreadable(gap, copied));
                std::mem::take(&mut rows)
            })?;
            tracing::warn!("repaired the store by rewriting its key states");
        } else if !rows.is_empty() {
            self.store.put_states(&rows)?;
            self.store.sync()?;
        }
        Ok(())
    }

    /// Quarantines the slots whose rows could not be read, either by recovery or by the repair's
    /// copy.
    fn quarantine_unreadable(&self, gap: IdGap, copied: ScanOutcome<StateId>) -> Vec<StateRow> {
        let copy_gap = match copied {
            ScanOutcome::Complete => None,
            ScanOutcome::Damaged { after, before } => Some(IdGap { after, before }),
        };
        let slots: SlotSet = Slot::all()
            .filter(|&slot| gap.touches(slot) || copy_gap.is_some_and(|gap| gap.touches(slot)))
            .filter(|&slot| self.table().slots().contains(slot))
            .collect();
        tracing::error!(
            first = slots.iter().next().map(|slot| slot.to_string()),
            last = slots.iter().last().map(|slot| slot.to_string()),
            slots = slots.len(),
            "some stored key states are unreadable; these slots may have lost stored overrides, and \
             all their keys are quarantined {DURATION}"
        );
        self.quarantine_slots(&slots, MAX_WINDOW_MS, true)
    }

    /// Checkpoints everything that was recovered, so that the WAL is no longer needed.
    fn repair_wal(&self, report: &RecoveryReport) -> Result<(), EngineError> {
        let writer = RowWriter {
            store: self.store,
            lock: &RowLock::default(),
            fail_stop: self.fail_stop,
        };
        writer.checkpoint(self.source, report.next_commit.saturating_sub(1))?;
        if report.journal_is_broken {
            self.store.repair_journal()?;
            tracing::warn!("repaired the store by starting a new WAL");
        }
        Ok(())
    }

    fn table(&self) -> &Table {
        self.source.table()
    }
}

/// Why all keys must be quarantined, if they must. Logs a possible power loss either way.
fn full_quarantine_reason(
    report: &RecoveryReport,
    after_power_loss: AfterPowerLoss,
) -> Option<String> {
    if let Some(loss) = &report.lost_commits {
        return Some(loss.to_string());
    }
    if !report.may_have_lost_power() {
        return None;
    }
    tracing::warn!(
        ?after_power_loss,
        "possible power loss (a reboot or a new mount without a clean shutdown, or a failed sync): \
         grants that were not synced may be missing"
    );
    (after_power_loss == AfterPowerLoss::Quarantine)
        .then(|| "the machine may have lost power".to_owned())
}
