//! Damaged directories that are mended: the next start finds all that could be read, and no damage.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

use super::conformance::options;
use super::directory::{
    COMMITS, In, Loaded, ROWS, edit, filled, find, id_of, row_of, whole, with_extension,
};
use crate::storage::recovery::{
    BadRecord, CommitLoss, RecoveryReport, RecoverySink, RowScan, recover,
};
use crate::storage::rocks::RocksStore;
use crate::storage::store::{ScanOutcome, StateRow, Store, StoreError};
use crate::types::StateId;

fn start(dir: &Path) -> (RocksStore, RecoveryReport, Loaded) {
    let store = RocksStore::open(&options(dir.to_owned(), false)).unwrap();
    let mut loaded = Loaded::default();
    let recovery = recover(&store, &mut loaded).unwrap();
    (store, recovery, loaded)
}

/// Flips a byte in the one table file that holds `bytes`.
fn flip(dir: &Path, bytes: &[u8]) {
    let hits = with_extension(dir, "sst").into_iter().filter(|name| {
        let path = dir.join(name);
        let Some(at) = find(&fs::read(&path).unwrap(), bytes) else {
            return false;
        };
        edit(&path, |file| file[at + 20] ^= 1);
        true
    });
    assert_eq!(hits.count(), 1);
}

/// A directory with a damaged block of rows, opened; and what could be read of it.
fn damaged() -> (TempDir, RocksStore, Loaded) {
    let dir = filled(In::Tables);
    flip(dir.path(), &row_of(300).1);
    let (store, recovery, loaded) = start(dir.path());
    assert!(recovery.unreadable.is_some());
    assert!(!loaded.rows.contains_key(&id_of(300)));
    (dir, store, loaded)
}

/// The row put in the place of what is lost.
const IN_PLACE: u64 = ROWS + 7;

fn in_place(_: ScanOutcome<StateId>) -> Vec<StateRow> {
    vec![row_of(IN_PLACE)]
}

fn is_mended(dir: &Path, mut expected: Loaded) {
    for _ in 0..2 {
        let (store, recovery, loaded) = start(dir);
        assert!(recovery.unreadable.is_none(), "{recovery:?}");
        let row = whole_row(IN_PLACE);
        expected.rows.insert(id_of(IN_PLACE), row);
        assert_eq!(loaded, expected);
        store.close().unwrap();
    }
}

fn whole_row(row: u64) -> Vec<u8> {
    row_of(row).1[4..].to_vec()
}

/// Takes the rows up to an id, and then those behind it, as two threads do.
struct Halves(Loaded, StateId);

impl RecoverySink for Halves {
    fn load_row(&mut self, id: StateId, row: &[u8]) -> Result<(), BadRecord> {
        self.0.load_row(id, row)
    }

    fn load_rows<S: Store + ?Sized>(&mut self, store: &S) -> Result<Vec<RowScan>, StoreError> {
        let Self(loaded, last) = self;
        let halves = [StateId(0)..=*last, StateId(last.0 + 1)..=StateId(u128::MAX)];
        let read = halves.map(|ids| RowScan::read(store, ids, loaded));
        read.into_iter().collect()
    }

    fn replay(&mut self, number: u64, record: &[u8]) -> Result<(), BadRecord> {
        self.0.replay(number, record)
    }
}

#[test]
fn wherever_rows_are_shared_out_damage_costs_the_same_and_is_told_as_narrowly() {
    let (_dir, store, readable) = damaged();
    let at_once = recover(&store, &mut Loaded::default()).unwrap();
    let (Some(first), Some(last)) = at_once.unreadable.unwrap() else {
        panic!("both ends are known: {at_once:?}");
    };
    for row in (0..ROWS).step_by(10) {
        let mut halves = Halves(Loaded::default(), id_of(row));
        let recovery = recover(&store, &mut halves).unwrap();
        assert_eq!(halves.0, readable, "{row}");
        assert_eq!(recovery.rows, at_once.rows, "{row}");
        let (Some(after), Some(before)) = recovery.unreadable.unwrap() else {
            panic!("both ends are known: {row}: {recovery:?}");
        };
        assert!(first <= after && before <= last, "{row}: {recovery:?}");
        let mut lost = (0..ROWS)
            .map(id_of)
            .filter(|id| !readable.rows.contains_key(id));
        assert!(
            lost.all(|id| after < id && id < before),
            "{row}: {recovery:?}"
        );
    }
}

#[test]
fn a_damaged_block_of_rows_is_gone_and_all_else_is_there() {
    let (dir, store, readable) = damaged();
    store.repair_states(&mut in_place).unwrap();
    store.put_states(&[row_of(300)]).unwrap();
    store.close().unwrap();
    let mut expected = readable;
    expected.rows.insert(id_of(300), whole_row(300));
    is_mended(dir.path(), expected);
}

#[test]
fn a_crash_before_the_copy_counts_leaves_the_damage_to_be_told_again() {
    let (dir, store, _) = damaged();
    store.copy_states(&mut in_place).unwrap();
    drop(store);
    let (store, recovery, readable) = start(dir.path());
    assert!(recovery.unreadable.is_some(), "{recovery:?}");
    store.repair_states(&mut in_place).unwrap();
    drop(store);
    is_mended(dir.path(), readable);
}

#[test]
fn a_crash_after_the_copy_counts_is_made_good_by_the_next_start() {
    let (dir, store, readable) = damaged();
    store.copy_states(&mut in_place).unwrap();
    store.with_mut(|open| open.set_repair_flag(true)).unwrap();
    drop(store);
    is_mended(dir.path(), readable);
}

#[test]
fn rows_that_can_be_read_no_more_when_they_are_copied_are_told() {
    let (dir, store, _) = damaged();
    flip(dir.path(), &row_of(100).1);
    let mut copied = None;
    let mut rows = |scan| {
        copied = Some(scan);
        in_place(scan)
    };
    store.repair_states(&mut rows).unwrap();
    let Some(ScanOutcome::Damaged { after, before }) = copied else {
        panic!("the damage was not told: {copied:?}");
    };
    assert!(after < Some(id_of(100)) && Some(id_of(300)) < before);
}

#[test]
fn a_copy_that_is_damaged_too_leaves_any_counts_to_be_taken_for_lost() {
    let (dir, store, readable) = damaged();
    store.copy_states(&mut in_place).unwrap();
    store.with_mut(|open| open.set_repair_flag(true)).unwrap();
    drop(store);
    flip(dir.path(), &row_of(IN_PLACE).1);
    for _ in 0..2 {
        let (_store, recovery, loaded) = start(dir.path());
        assert_eq!(recovery.lost_commits, Some(CommitLoss::NoWatermark));
        assert!(recovery.unreadable.is_none() && !loaded.rows.is_empty());
        assert!(loaded.rows.len() < readable.rows.len());
    }
}

#[test]
fn a_damaged_journal_begins_anew() {
    let dir = filled(In::Tables);
    // A start writes to files what it finds in the log.
    drop(start(dir.path()));
    flip(dir.path(), b"commit 150 ");
    let (store, recovery, _) = start(dir.path());
    assert!(recovery.journal_is_broken);
    assert!(recovery.lost_commits.is_some());
    store.drop_journal(COMMITS).unwrap();
    store.repair_journal().unwrap();
    drop(store);
    let (store, recovery, loaded) = start(dir.path());
    assert_eq!(recovery.lost_commits, None);
    assert_eq!(loaded.rows, whole().rows);
    assert!(loaded.commits.is_empty() && recovery.next_commit == COMMITS + 1);
    store.close().unwrap();
}

#[test]
fn damage_to_the_log_is_told_again_after_a_crash_before_it_was_dealt_with() {
    let dir = filled(In::Log);
    let log = dir.path().join(with_extension(dir.path(), "log").remove(0));
    edit(&log, |bytes| {
        let row = find(bytes, &row_of(300).1).unwrap();
        bytes[row + 20] ^= 1;
    });
    for _ in 0..2 {
        let (_store, recovery, loaded) = start(dir.path());
        assert!(!loaded.rows.contains_key(&id_of(300)));
        assert!(recovery.lost_commits.is_some(), "{recovery:?}");
    }
}
