//! Recovery: load the rows, replay the journal, and report what may be missing.
//! [`crate::recovery`] acts on the report, and describes the whole start-up.
//!
//! Commit records hold absolute counts, so replaying one that a row already includes is harmless.
//! The engine quarantines every key whose counts may be incomplete:
//!
//! | damage | affected keys |
//! |---|---|
//! | a bad row | that key ([`RecoveryReport::bad_rows`]) |
//! | an unreadable range of rows | the keys in the range ([`RecoveryReport::unreadable`]) |
//! | a bad or missing commit record, or a last commit below the watermark | all ([`RecoveryReport::lost_commits`]) |

use std::ops::RangeInclusive;

use ratelimit_core::types::{Slot, StateId};

use super::record;
use super::store::{ALL_IDS, ScanOutcome, Store, StoreError};

/// Up to this many bad rows are reported individually. Beyond that, all keys count as affected.
pub(crate) const MAX_BAD_ROWS: usize = 4096;

/// A range of unreadable rows: the ids strictly between two bounds. `None` is an open end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IdGap {
    pub(crate) after: Option<StateId>,
    pub(crate) before: Option<StateId>,
}

impl IdGap {
    fn contains(self, id: StateId) -> bool {
        self.after.is_none_or(|after| after < id) && self.before.is_none_or(|before| id < before)
    }

    /// Whether the gap may have contained rows of `slot`.
    pub(crate) fn touches(self, slot: Slot) -> bool {
        self.after.is_none_or(|after| after.slot() <= slot)
            && self.before.is_none_or(|before| slot <= before.slot())
    }
}

/// Why a row or commit record cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct BadRecord {
    pub(crate) reason: String,
}

/// Receives what recovery reads: all rows, then all commit records in order.
pub(crate) trait RecoverySink: Sized {
    /// Loads one row.
    ///
    /// # Errors
    /// Fails if the row's checksum, id or content is wrong. Its key is then quarantined.
    fn load_row(&mut self, id: StateId, row: &[u8]) -> Result<(), BadRecord>;

    /// Loads all rows of `store`. A sink can override this to split the id range among threads; it
    /// must return their scans in id order.
    ///
    /// # Errors
    /// Fails only if the store cannot be read at all.
    fn load_rows<S: Store + ?Sized>(&mut self, store: &S) -> Result<Vec<RowScan>, StoreError> {
        Ok(vec![RowScan::read(store, ALL_IDS, self)?])
    }

    /// Replays one record that [`super::committer::CommitSource::take_commit`] encoded.
    ///
    /// # Errors
    /// Fails if the record's checksum, sequence number or content is wrong. All keys are then
    /// quarantined.
    fn replay(&mut self, seq: u64, record: &[u8]) -> Result<(), BadRecord>;

    /// Completes any replay that the sink has deferred. Called after the last record.
    ///
    /// # Errors
    /// Returns the first deferred record that turned out to be bad, with its sequence number.
    fn finish(&mut self) -> Result<(), (u64, BadRecord)> {
        Ok(())
    }

    /// The states whose rows had to be read again during replay but were no longer readable. Called
    /// after [`Self::finish`]; their keys are quarantined.
    fn unreadable_states(&mut self) -> Vec<StateId> {
        Vec::new()
    }
}

/// The result of loading one range of rows.
#[derive(Debug)]
pub(crate) struct RowScan {
    loaded: u64,
    /// The rejected rows, capped at one more than [`MAX_BAD_ROWS`].
    bad: Vec<(StateId, BadRecord)>,
    unreadable: Option<IdGap>,
}

impl RowScan {
    /// Loads the rows in `ids` into `sink`.
    ///
    /// # Errors
    /// Fails only if the store cannot be read at all.
    pub(crate) fn read<S: Store + ?Sized>(
        store: &S,
        ids: RangeInclusive<StateId>,
        sink: &mut impl RecoverySink,
    ) -> Result<Self, StoreError> {
        let before_first = ids.start().0.checked_sub(1).map(StateId);
        let after_last = ids.end().0.checked_add(1).map(StateId);
        let mut loaded = 0;
        let mut bad = Vec::new();
        let outcome = store.scan_states(ids, &mut |id, row| match sink.load_row(id, row) {
            Ok(()) => loaded += 1,
            Err(error) if bad.len() <= MAX_BAD_ROWS => bad.push((id, error)),
            Err(_) => {}
        })?;
        let unreadable = match outcome {
            ScanOutcome::Complete => None,
            ScanOutcome::Damaged { after, before } => Some(IdGap {
                after: after.or(before_first),
                before: before.or(after_last),
            }),
        };
        Ok(Self {
            loaded,
            bad,
            unreadable,
        })
    }
}

/// Why acknowledged changes to any key may be missing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CommitLoss {
    #[error("commit record {number} is damaged: {reason}")]
    BadCommit { number: u64, reason: String },
    /// Record `number` names a predecessor that is not in the journal.
    #[error("commit record {missing} is missing before {number}")]
    Gap { missing: u64, number: u64 },
    #[error("the journal cannot be read after commit record {after}")]
    Unreadable { after: u64 },
    #[error("the last commit record is {last}, but {synced} was synced: later ones are lost")]
    BelowWatermark { last: u64, synced: u64 },
    /// Without the watermark, a truncated journal would go unnoticed.
    #[error("the watermark file is missing or damaged, so commits may be lost")]
    NoWatermark,
    #[error("the write-ahead log was damaged, and part of it is lost")]
    LogDamaged,
    #[error("more than {MAX_BAD_ROWS} state rows are damaged")]
    ManyBadRows,
}

/// What recovery loaded, and what may be missing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent findings")]
pub(crate) struct RecoveryReport {
    /// The next sequence number to use. It is above every commit known to have been acknowledged.
    pub(crate) next_commit: u64,
    /// The number of rows loaded.
    pub(crate) rows: u64,
    /// The number of commit records replayed.
    pub(crate) records: u64,
    /// The states whose rows cannot be used; at most [`MAX_BAD_ROWS`].
    pub(crate) bad_rows: Vec<StateId>,
    /// The range in which rows may be missing.
    pub(crate) unreadable: Option<IdGap>,
    /// The first reason found why acknowledged changes to any key may be missing.
    pub(crate) lost_commits: Option<CommitLoss>,
    /// Part of the journal is unreadable, so it needs repair.
    pub(crate) journal_is_broken: bool,
    /// The previous process did not close the store. Its unsynced commits are still present unless
    /// the machine has also `rebooted`, or the volume was `remounted`.
    pub(crate) unclean: bool,
    /// The machine has rebooted since the watermark was written.
    pub(crate) rebooted: bool,
    /// The volume has been [mounted again](super::mount) since. The caller finds that out.
    pub(crate) remounted: bool,
}

/// Loads everything in `store` into `sink`.
///
/// # Errors
/// Fails only if the store cannot be read at all. Damage is described in the report.
pub(crate) fn recover<S: Store + ?Sized>(
    store: &S,
    sink: &mut impl RecoverySink,
) -> Result<RecoveryReport, StoreError> {
    let opened = store.open_state();
    let watermark = opened.watermark;
    let mut report = RecoveryReport {
        next_commit: 1,
        rows: 0,
        records: 0,
        bad_rows: Vec::new(),
        unreadable: None,
        lost_commits: None,
        journal_is_broken: false,
        unclean: !opened.created && watermark.is_none_or(|watermark| !watermark.clean),
        rebooted: watermark.is_some_and(|watermark| watermark.boot != opened.boot),
        remounted: false,
    };

    if opened.salvaged {
        report.record_loss(CommitLoss::LogDamaged);
    }
    if !opened.created && watermark.is_none() {
        report.record_loss(CommitLoss::NoWatermark);
    }

    report.load_rows(store, sink)?;
    let last = report.replay_journal(store, sink)?;
    let synced = watermark.map_or(0, |watermark| watermark.synced);
    if last < synced {
        report.record_loss(CommitLoss::BelowWatermark { last, synced });
    }
    report.next_commit = last.max(synced).saturating_add(1);
    Ok(report)
}

impl RecoveryReport {
    /// Whether a power loss may have destroyed the unsynced commits, up to a second's worth.
    pub(crate) fn may_have_lost_power(&self) -> bool {
        self.unclean && (self.rebooted || self.remounted)
    }

    /// Whether every acknowledged change is known to be present.
    pub(crate) fn is_intact(&self) -> bool {
        self.bad_rows.is_empty()
            && self.unreadable.is_none()
            && self.lost_commits.is_none()
            && !self.may_have_lost_power()
    }

    fn record_loss(&mut self, loss: CommitLoss) {
        self.lost_commits.get_or_insert(loss);
    }

    fn load_rows<S: Store + ?Sized>(
        &mut self,
        store: &S,
        sink: &mut impl RecoverySink,
    ) -> Result<(), StoreError> {
        for scan in sink.load_rows(store)? {
            self.rows += scan.loaded;
            for (id, BadRecord { reason }) in scan.bad {
                self.record_bad_row(id, &reason);
            }
            if let Some(gap) = scan.unreadable {
                // Merge into one range from the first damage to the last, as a single scan reports.
                let merged = self.unreadable.get_or_insert(gap);
                merged.before = gap.before;
            }
        }
        Ok(())
    }

    fn record_bad_row(&mut self, id: StateId, reason: &str) {
        if self.bad_rows.len() < MAX_BAD_ROWS {
            tracing::warn!(state = %id, reason, "a state row cannot be used");
            self.bad_rows.push(id);
        } else {
            self.record_loss(CommitLoss::ManyBadRows);
        }
    }

    fn is_known_bad(&self, id: StateId) -> bool {
        self.unreadable.is_some_and(|gap| gap.contains(id)) || self.bad_rows.contains(&id)
    }

    /// Replays the journal and returns the highest sequence number in it.
    fn replay_journal<S: Store + ?Sized>(
        &mut self,
        store: &S,
        sink: &mut impl RecoverySink,
    ) -> Result<u64, StoreError> {
        let floor = store.journal_floor()?;
        let mut last_seen = None;
        let outcome = store.scan_journal(&mut |seq, stored| {
            if seq <= floor {
                // The record was dropped, but its file has not been deleted yet.
                return;
            }
            match replay_record(sink, seq, stored) {
                Ok(previous) => {
                    self.records += 1;
                    let has_gap = match last_seen {
                        Some(last_seen) => previous != last_seen,
                        // The first record's predecessor must be one that a checkpoint has dropped.
                        None => previous > floor,
                    };
                    if has_gap {
                        self.record_loss(CommitLoss::Gap {
                            missing: previous,
                            number: seq,
                        });
                    }
                }
                Err(BadRecord { reason }) => self.record_loss(CommitLoss::BadCommit {
                    number: seq,
                    reason,
                }),
            }
            last_seen = Some(seq);
        })?;

        if let Err((number, BadRecord { reason })) = sink.finish() {
            self.record_loss(CommitLoss::BadCommit { number, reason });
        }
        for id in sink.unreadable_states() {
            if !self.is_known_bad(id) {
                self.record_bad_row(id, "the row is no longer readable");
            }
        }
        if let ScanOutcome::Damaged { after, .. } = outcome {
            self.journal_is_broken = true;
            self.record_loss(CommitLoss::Unreadable {
                after: after.unwrap_or(floor),
            });
        }
        Ok(last_seen.unwrap_or(floor))
    }
}

/// Replays one stored record and returns the sequence number of its predecessor.
fn replay_record(sink: &mut impl RecoverySink, seq: u64, stored: &[u8]) -> Result<u64, BadRecord> {
    let Some((previous, payload)) = record::parse(seq, stored) else {
        let reason = "its header does not match its sequence number".to_owned();
        return Err(BadRecord { reason });
    };
    sink.replay(seq, payload)?;
    Ok(previous)
}
