//! Repair of damaged directories. The next start must find everything that was readable, and no
//! damage.

use std::fs;
use std::path::Path;

use ratelimit_core::types::StateId;
use tempfile::TempDir;

use super::conformance::options;
use super::fixtures::{
    COMMITS, Loaded, Location, ROWS, edit, filled, find, id_of, row_of, undamaged_contents,
    with_extension,
};
use crate::storage::recovery::{
    BadRecord, CommitLoss, IdGap, RecoveryReport, RecoverySink, RowScan, recover,
};
use crate::storage::rocks::RocksStore;
use crate::storage::store::{ScanOutcome, StateRow, Store, StoreError};

fn start(dir: &Path) -> (RocksStore, RecoveryReport, Loaded) {
    let store = RocksStore::open(&options(dir.to_owned(), false)).unwrap();
    let mut loaded = Loaded::default();
    let recovery = recover(&store, &mut loaded).unwrap();
    (store, recovery, loaded)
}

/// Flips a byte in the one SST file that contains `bytes`.
fn flip(dir: &Path, bytes: &[u8]) {
    let hits = with_extension(dir, "sst").into_iter().filter(|name| {
        let path = dir.join(name);
        let Some(offset) = find(&fs::read(&path).unwrap(), bytes) else {
            return false;
        };
        edit(&path, |file| file[offset + 20] ^= 1);
        true
    });
    assert_eq!(hits.count(), 1);
}

/// Opens a directory with one damaged block of rows. Also returns what is still readable.
fn damaged() -> (TempDir, RocksStore, Loaded) {
    let dir = filled(Location::Sst);
    flip(dir.path(), &row_of(300).1);
    let (store, recovery, loaded) = start(dir.path());
    assert!(recovery.unreadable.is_some());
    assert!(!loaded.rows.contains_key(&id_of(300)));
    (dir, store, loaded)
}

/// The row that a repair writes in place of the lost ones.
const REPLACEMENT_ROW: u64 = ROWS + 7;

fn replacements(_: ScanOutcome<StateId>) -> Vec<StateRow> {
    vec![row_of(REPLACEMENT_ROW)]
}

/// Performs only the first step of a repair.
fn copy_readable_states(store: &RocksStore) {
    store
        .with_mut(|db| db.copy_readable_states(&mut replacements))
        .unwrap();
}
fn assert_repaired(dir: &Path, mut expected: Loaded) {
    for _ in 0..2 {
        let (store, recovery, loaded) = start(dir);
        assert!(recovery.unreadable.is_none(), "{recovery:?}");
        let row = row_content(REPLACEMENT_ROW);
        expected.rows.insert(id_of(REPLACEMENT_ROW), row);
        assert_eq!(loaded, expected);
        store.close().unwrap();
    }
}

fn row_content(row: u64) -> Vec<u8> {
    row_of(row).1[4..].to_vec()
}

/// Loads the rows in two ranges, split after the given id, as two threads would.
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

    fn replay(&mut self, seq: u64, record: &[u8]) -> Result<(), BadRecord> {
        self.0.replay(seq, record)
    }
}

#[test]
fn splitting_the_scan_anywhere_loses_the_same_rows_and_does_not_widen_the_report() {
    let (_dir, store, readable) = damaged();
    let unsplit = recover(&store, &mut Loaded::default()).unwrap();
    let IdGap {
        after: Some(first),
        before: Some(last),
    } = unsplit.unreadable.unwrap()
    else {
        panic!("expected a bounded range: {unsplit:?}");
    };
    for row in (0..ROWS).step_by(10) {
        let mut halves = Halves(Loaded::default(), id_of(row));
        let recovery = recover(&store, &mut halves).unwrap();
        assert_eq!(halves.0, readable, "{row}");
        assert_eq!(recovery.rows, unsplit.rows, "{row}");
        let IdGap {
            after: Some(after),
            before: Some(before),
        } = recovery.unreadable.unwrap()
        else {
            panic!("expected a bounded range: {row}: {recovery:?}");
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
fn a_repair_removes_the_damaged_block_and_keeps_everything_else() {
    let (dir, store, readable) = damaged();
    store.repair_states(&mut replacements).unwrap();
    store.put_states(&[row_of(300)]).unwrap();
    store.close().unwrap();
    let mut expected = readable;
    expected.rows.insert(id_of(300), row_content(300));
    assert_repaired(dir.path(), expected);
}

#[test]
fn after_a_crash_before_the_repair_flag_is_set_the_damage_is_reported_again() {
    let (dir, store, _) = damaged();
    copy_readable_states(&store);
    drop(store);
    let (store, recovery, readable) = start(dir.path());
    assert!(recovery.unreadable.is_some(), "{recovery:?}");
    store.repair_states(&mut replacements).unwrap();
    drop(store);
    assert_repaired(dir.path(), readable);
}

#[test]
fn after_a_crash_with_the_repair_flag_set_the_next_start_finishes_the_repair() {
    let (dir, store, readable) = damaged();
    copy_readable_states(&store);
    store.with_mut(|db| db.set_repair_flag(true)).unwrap();
    drop(store);
    assert_repaired(dir.path(), readable);
}

#[test]
fn rows_that_become_unreadable_before_the_repair_are_reported() {
    let (dir, store, _) = damaged();
    flip(dir.path(), &row_of(100).1);
    let mut copied = None;
    let mut rows = |scan| {
        copied = Some(scan);
        replacements(scan)
    };
    store.repair_states(&mut rows).unwrap();
    let Some(ScanOutcome::Damaged { after, before }) = copied else {
        panic!("the damage was not reported: {copied:?}");
    };
    assert!(after < Some(id_of(100)) && Some(id_of(300)) < before);
}

#[test]
fn a_damaged_repair_copy_is_reported_as_a_loss_of_any_counts() {
    let (dir, store, readable) = damaged();
    copy_readable_states(&store);
    store.with_mut(|db| db.set_repair_flag(true)).unwrap();
    drop(store);
    flip(dir.path(), &row_of(REPLACEMENT_ROW).1);
    for _ in 0..2 {
        let (_store, recovery, loaded) = start(dir.path());
        assert_eq!(recovery.lost_commits, Some(CommitLoss::NoWatermark));
        assert!(recovery.unreadable.is_none() && !loaded.rows.is_empty());
        assert!(loaded.rows.len() < readable.rows.len());
    }
}

#[test]
fn a_damaged_journal_is_replaced_by_an_empty_one() {
    let dir = filled(Location::Sst);
    // Opening flushes the contents of the WAL.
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
    assert_eq!(loaded.rows, undamaged_contents().rows);
    assert!(loaded.commits.is_empty() && recovery.next_commit == COMMITS + 1);
    store.close().unwrap();
}

#[test]
fn wal_damage_is_reported_again_after_a_crash_before_it_was_handled() {
    let dir = filled(Location::Wal);
    let wal = dir.path().join(with_extension(dir.path(), "log").remove(0));
    edit(&wal, |bytes| {
        let row = find(bytes, &row_of(300).1).unwrap();
        bytes[row + 20] ^= 1;
    });
    for _ in 0..2 {
        let (_store, recovery, loaded) = start(dir.path());
        assert!(!loaded.rows.contains_key(&id_of(300)));
        assert!(recovery.lost_commits.is_some(), "{recovery:?}");
    }
}
