//! Large journals: flushes must not delay commits, and a start leaves the commits in the old WAL.

use std::path::Path;

use ratelimit_core::runtime::isolate_test;

use super::conformance::options;
use super::fixtures::{Loaded, copy, edit, padded_commit, with_extension};
use crate::storage::recovery::{RecoveryReport, recover};
use crate::storage::rocks::{Database, RocksStore};
use crate::storage::store::Store;

const MEGABYTE: usize = 1 << 20;

fn append(store: &RocksStore, seq: u64, bytes: usize) {
    let record = padded_commit(seq, bytes);
    store.append_commit(seq, &record).unwrap();
}

fn start(dir: &Path) -> (RocksStore, RecoveryReport, Loaded) {
    let store = RocksStore::open(&options(dir.to_owned(), true)).unwrap();
    let mut loaded = Loaded::default();
    let recovery = recover(&store, &mut loaded).unwrap();
    (store, recovery, loaded)
}

fn wal_bytes(dir: &Path) -> usize {
    let wal_files = with_extension(dir, "log").into_iter();
    wal_files
        .map(|wal| std::fs::read(dir.join(wal)).unwrap().len())
        .sum()
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn commits_are_not_throttled_while_earlier_ones_are_flushed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    // Each commit fills one memtable.
    store.with(|db| db.set_journal_buffer_size(65_536)).unwrap();
    // This many fit even if no flush ever finishes.
    for seq in 1..=30 {
        append(&store, seq, 65_536);
        let is_throttled = store.with(|db| Ok(db.is_delaying_writes())).unwrap();
        assert!(!is_throttled, "commit {seq}");
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_torn_record_stays_lost_and_its_replacement_survives() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    (1..=11).for_each(|seq| append(&store, seq, MEGABYTE));
    store.put_watermark(10, false).unwrap();
    drop(store);
    let wal = with_extension(dir.path(), "log").pop().unwrap();
    edit(&dir.path().join(wal), |bytes| {
        bytes.truncate(bytes.len() - 1000);
    });
    let (store, recovery, loaded) = start(dir.path());
    assert!(recovery.is_intact() && loaded.commits.len() == 10);
    assert!(wal_bytes(dir.path()) > 10 * MEGABYTE);
    append(&store, 11, 5);
    drop(store);
    for _ in 0..2 {
        let (_store, recovery, loaded) = start(dir.path());
        assert!(recovery.is_intact(), "{recovery:?}");
        assert!(loaded.commits.len() == 11 && loaded.commits[&11].len() < 100);
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn damage_to_a_retained_wal_is_reported_after_another_start() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    (1..=10).for_each(|seq| append(&store, seq, MEGABYTE));
    drop(store);
    let (store, _, intact) = start(dir.path());
    append(&store, 11, 5);
    store.put_watermark(11, false).unwrap();
    drop(store);
    let mut lost = 0;
    for name in with_extension(dir.path(), "log") {
        let bytes = std::fs::read(dir.path().join(&name)).unwrap().len();
        for offset in (0..bytes).step_by((bytes / 4).max(1)) {
            for truncate in [false, true] {
                let dir = copy(dir.path());
                edit(&dir.path().join(&name), |bytes| {
                    bytes[offset] ^= 4;
                    bytes.truncate(if truncate { offset } else { bytes.len() });
                });
                let (_store, recovery, loaded) = start(dir.path());
                let is_reported = recovery.lost_commits.is_some();
                let is_complete = loaded.commits.len() == intact.commits.len() + 1;
                assert!(
                    is_complete || is_reported,
                    "{} at {offset}: {recovery:?}",
                    name.display()
                );
                lost += u64::from(is_reported);
            }
        }
    }
    assert!(lost > 4, "{lost}");
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_clean_close_leaves_no_wal_for_dropped_records() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    (1..=20).for_each(|seq| append(&store, seq, MEGABYTE));
    store.drop_journal(20).unwrap();
    store.put_watermark(20, true).unwrap();
    store.close().unwrap();
    let (_store, recovery, _) = start(dir.path());
    assert!(recovery.is_intact() && recovery.next_commit == 21);
    assert!(wal_bytes(dir.path()) < MEGABYTE);
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn repeated_starts_do_not_accumulate_wal_files() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    (1..=10).for_each(|seq| append(&store, seq, MEGABYTE));
    drop(store);
    for starts in 1..=30 {
        let (store, recovery, loaded) = start(dir.path());
        assert!(recovery.is_intact() && loaded.commits.len() == 10);
        drop(store);
        let wal_files = with_extension(dir.path(), "log").len();
        assert!(wal_files < 20, "{wal_files} logs after {starts} starts");
    }
}

/// The peak resident memory of this process, in KiB.
fn peak_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    peak.unwrap().trim_end_matches("kB").trim().parse().unwrap()
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn thousands_of_small_checkpoints_do_not_inflate_a_later_flush() {
    // Other tests would affect the measurement.
    if !isolate_test("thousands_of_small_checkpoints") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    for seq in 1..=4000 {
        append(&store, seq, 5);
        store.drop_journal(seq).unwrap();
    }
    let before = peak_kib();
    // A record this large makes the checkpoint flush the journal.
    append(&store, 4001, 9 * MEGABYTE);
    store.drop_journal(4001).unwrap();
    store.with(Database::wait_for_flushes).unwrap();
    let growth = peak_kib() - before;
    println!("{growth} KiB more");
    assert!(growth < 100 << 10, "{growth} KiB more");
}
