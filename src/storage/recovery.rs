//! Recovery: rows, then the journal in order; and what may be missing.
//!
//! A commit record holds absolute counts, so replaying one that a row already includes is harmless.
//! What recovery cannot vouch for it says, and the node puts it in quarantine:
//!
//! - a row that does not read: that state ([`RecoveryReport::bad_rows`]), or a range of states
//!   ([`RecoveryReport::unreadable`]);
//! - a commit record that does not read or is missing, or a last commit below the watermark: any
//!   state at all ([`RecoveryReport::lost_commits`]).

use std::ops::RangeInclusive;

use super::record;
use super::store::{ALL_IDS, OpenState, ScanOutcome, Store, StoreError};
use crate::types::StateId;

/// Most bad rows that are told one by one; more are told as all states.
pub(crate) const MAX_BAD_ROWS: usize = 4096;

/// Why a row or record cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct BadRecord {
    /// In a few words.
    pub(crate) reason: String,
}

/// Takes what recovery reads: first all rows, then all commit records in order, then the end.
pub(crate) trait RecoverySink: Sized {
    /// Takes one row.
    ///
    /// # Errors
    /// [`BadRecord`] if its checksum, id or content is wrong; the state is then quarantined.
    fn load_row(&mut self, id: StateId, row: &[u8]) -> Result<(), BadRecord>;

    /// Reads and takes all rows of `store`. A sink that can take several at once shares their ids out among
    /// threads, and returns what each has read, in order.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read at all.
    fn load_rows<S: Store + ?Sized>(&mut self, store: &S) -> Result<Vec<RowScan>, StoreError> {
        Ok(vec![RowScan::read(store, ALL_IDS, self)?])
    }

    /// Takes one commit record, as [`super::committer::CommitSource::take_commit`] packed it.
    ///
    /// # Errors
    /// [`BadRecord`] if its checksum, number or content is wrong; all states are then quarantined.
    fn replay(&mut self, number: u64, record: &[u8]) -> Result<(), BadRecord>;

    /// All was read. A sink may have put off some of it until now.
    ///
    /// # Errors
    /// The first commit record that was taken, but cannot be used; all states are then quarantined.
    fn finish(&mut self) -> Result<(), (u64, BadRecord)> {
        Ok(())
    }

    /// States whose rows were needed again, for commits, but could not be read any more; they are then
    /// quarantined. Asked at the end.
    fn unreadable_states(&mut self) -> Vec<StateId> {
        Vec::new()
    }
}

/// What was read of the rows of some ids.
#[derive(Debug)]
pub(crate) struct RowScan {
    loaded: u64,
    /// Rows that cannot be used, and why; of more than [`MAX_BAD_ROWS`] just one more.
    bad: Vec<(StateId, BadRecord)>,
    /// See [`RecoveryReport::unreadable`].
    unreadable: Option<(Option<StateId>, Option<StateId>)>,
}

impl RowScan {
    /// Reads the rows with these ids into `sink`.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read at all.
    pub(crate) fn read<S: Store + ?Sized>(
        store: &S,
        ids: RangeInclusive<StateId>,
        sink: &mut impl RecoverySink,
    ) -> Result<Self, StoreError> {
        let before_first = ids.start().0.checked_sub(1).map(StateId);
        let behind_last = ids.end().0.checked_add(1).map(StateId);
        let (mut loaded, mut bad) = (0, Vec::new());
        let scan = store.scan_states(ids, &mut |id, row| match sink.load_row(id, row) {
            Ok(()) => loaded += 1,
            Err(why) if bad.len() <= MAX_BAD_ROWS => bad.push((id, why)),
            Err(_) => {}
        })?;
        let unreadable = match scan {
            ScanOutcome::Complete => None,
            ScanOutcome::Damaged { after, before } => {
                Some((after.or(before_first), before.or(behind_last)))
            }
        };
        Ok(Self {
            loaded,
            bad,
            unreadable,
        })
    }
}

/// What recovery read, and what it cannot vouch for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecoveryReport {
    /// Number of the next commit: above all that were ever acknowledged, as far as is known.
    pub(crate) next_commit: u64,
    /// Rows that were loaded.
    pub(crate) rows: u64,
    /// Commit records that were replayed.
    pub(crate) records: u64,
    /// States whose row cannot be used, at most [`MAX_BAD_ROWS`] of them.
    pub(crate) bad_rows: Vec<StateId>,
    /// Rows of states strictly between these two may be missing; `None` is either end.
    pub(crate) unreadable: Option<(Option<StateId>, Option<StateId>)>,
    /// Acknowledged changes of any state may be missing, and why; the first reason found.
    pub(crate) lost_commits: Option<CommitLoss>,
    /// Part of the journal cannot be read at all.
    pub(crate) journal_is_broken: bool,
    /// The last process did not close the store; unsynced commits are kept if the machine went on
    /// running.
    pub(crate) unclean: bool,
    /// The machine was started anew since; with `unclean` this may have been a power loss, and up
    /// to the last second's commits may be missing.
    pub(crate) rebooted: bool,
}

/// Why any state's changes may be missing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CommitLoss {
    /// A commit record cannot be used.
    #[error("commit record {number} is damaged: {reason}")]
    BadCommit {
        /// Its number.
        number: u64,
        /// What is wrong with it.
        reason: String,
    },
    /// A commit record names one written before it that is not there.
    #[error("commit record {missing} is missing before {number}")]
    Gap {
        /// The missing one.
        missing: u64,
        /// The one that names it.
        number: u64,
    },
    /// Part of the journal cannot be read.
    #[error("the journal cannot be read behind commit record {after}")]
    Unreadable {
        /// The last record that can be.
        after: u64,
    },
    /// The last commit is below the one that was synced.
    #[error("the last commit record is {last}, but {synced} was synced: later ones are lost")]
    BelowWatermark {
        /// Number of the last commit there is.
        last: u64,
        /// What the watermark says.
        synced: u64,
    },
    /// The watermark is missing, so that lost commits would not be noticed.
    #[error("the watermark file is missing or damaged, so commits may be lost")]
    NoWatermark,
    /// RocksDB's log was damaged and cut off there.
    #[error("the write-ahead log was damaged and is lost from there on")]
    LogDamaged,
    /// There were more than [`MAX_BAD_ROWS`] bad rows.
    #[error("more than {MAX_BAD_ROWS} state rows are damaged")]
    ManyBadRows,
}

impl RecoveryReport {
    /// Whether a power loss may have taken commits that were not synced yet.
    pub(crate) fn may_have_lost_power(&self) -> bool {
        self.unclean && self.rebooted
    }

    /// Whether everything that was acknowledged is known to be here.
    pub(crate) fn is_intact(&self) -> bool {
        self.bad_rows.is_empty()
            && self.unreadable.is_none()
            && self.lost_commits.is_none()
            && !self.may_have_lost_power()
    }
}

/// Reads all that `store` holds into `sink`, and judges it.
///
/// # Errors
/// [`StoreError`] if the store cannot be read at all; damage is told in [`RecoveryReport`] instead.
pub(crate) fn recover<S: Store + ?Sized>(
    store: &S,
    sink: &mut impl RecoverySink,
) -> Result<RecoveryReport, StoreError> {
    let found = store.open_state();
    let mut recovery = RecoveryReport {
        next_commit: 1,
        rows: 0,
        records: 0,
        bad_rows: Vec::new(),
        unreadable: None,
        lost_commits: None,
        journal_is_broken: false,
        unclean: !found.created && found.watermark.is_none_or(|mark| !mark.clean),
        rebooted: found.watermark.is_some_and(|mark| mark.boot != found.boot),
    };
    recovery.judge_found(found);
    recovery.load_rows(store, sink)?;
    let last = recovery.replay_journal(store, sink)?;
    let synced = found.watermark.map_or(0, |mark| mark.synced);
    if last < synced {
        recovery.lose(CommitLoss::BelowWatermark { last, synced });
    }
    recovery.next_commit = last.max(synced).saturating_add(1);
    Ok(recovery)
}

impl RecoveryReport {
    fn lose(&mut self, lost: CommitLoss) {
        self.lost_commits.get_or_insert(lost);
    }

    fn judge_found(&mut self, found: OpenState) {
        if found.salvaged {
            self.lose(CommitLoss::LogDamaged);
        }
        if !found.created && found.watermark.is_none() {
            self.lose(CommitLoss::NoWatermark);
        }
    }

    fn load_rows<S: Store + ?Sized>(
        &mut self,
        store: &S,
        sink: &mut impl RecoverySink,
    ) -> Result<(), StoreError> {
        for read in sink.load_rows(store)? {
            self.rows += read.loaded;
            for (id, BadRecord { reason }) in read.bad {
                self.note_bad_row(id, &reason);
            }
            if let Some((after, before)) = read.unreadable {
                // From the first damage to the last, as one thread would tell it.
                let after = self.unreadable.map_or(after, |(after, _)| after);
                self.unreadable = Some((after, before));
            }
        }
        Ok(())
    }

    fn note_bad_row(&mut self, id: StateId, reason: &str) {
        if self.bad_rows.len() < MAX_BAD_ROWS {
            tracing::warn!(state = %id, reason, "a state row cannot be used");
            self.bad_rows.push(id);
        } else {
            self.lose(CommitLoss::ManyBadRows);
        }
    }

    /// Whether it is known already that the row of a state cannot be used.
    fn is_bad_row(&self, id: StateId) -> bool {
        let in_range = |(after, before): (Option<StateId>, Option<StateId>)| {
            after < Some(id) && before.is_none_or(|before| id < before)
        };
        self.unreadable.is_some_and(in_range) || self.bad_rows.contains(&id)
    }

    /// Replays the journal; the number of the last commit there is.
    fn replay_journal<S: Store + ?Sized>(
        &mut self,
        store: &S,
        sink: &mut impl RecoverySink,
    ) -> Result<u64, StoreError> {
        let floor = store.journal_floor()?;
        let mut last = floor;
        let mut chain = None;
        let scan = store.scan_journal(&mut |number, stored| {
            if number <= floor {
                // A dropped record whose file is still there.
                return;
            }
            last = last.max(number);
            match replay_one(sink, number, stored) {
                Ok(previous) => {
                    self.records += 1;
                    if chain.map_or(previous > floor, |before| previous != before) {
                        self.lose(CommitLoss::Gap {
                            missing: previous,
                            number,
                        });
                    }
                }
                Err(bad) => self.lose(CommitLoss::BadCommit {
                    number,
                    reason: bad.reason,
                }),
            }
            chain = Some(number);
        })?;
        if let Err((number, BadRecord { reason })) = sink.finish() {
            self.lose(CommitLoss::BadCommit { number, reason });
        }
        for id in sink.unreadable_states() {
            if !self.is_bad_row(id) {
                self.note_bad_row(id, "it cannot be read any more");
            }
        }
        if let ScanOutcome::Damaged { after, .. } = scan {
            self.journal_is_broken = true;
            self.lose(CommitLoss::Unreadable {
                after: after.unwrap_or(floor),
            });
        }
        Ok(last)
    }
}

fn replay_one(sink: &mut impl RecoverySink, number: u64, stored: &[u8]) -> Result<u64, BadRecord> {
    let Some((previous, record)) = record::open(number, stored) else {
        let reason = "its head does not match its number".to_owned();
        return Err(BadRecord { reason });
    };
    sink.replay(number, record)?;
    Ok(previous)
}
