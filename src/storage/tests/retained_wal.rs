//! Many commits: files are written behind them, and a start leaves them in the log of the process before.

use std::path::Path;

use rocksdb::properties::ACTUAL_DELAYED_WRITE_RATE;

use super::conformance::options;
use super::directory::{Loaded, commit_of_bytes, copy, edit, with_extension};
use crate::storage::recovery::{RecoveryReport, recover};
use crate::storage::rocks::{Database, RocksStore};
use crate::storage::settings::JOURNAL;
use crate::storage::store::Store;

const MEGABYTE: usize = 1 << 20;

fn append(store: &RocksStore, number: u64, bytes: usize) {
    let record = commit_of_bytes(number, bytes);
    store.append_commit(number, &record).unwrap();
}

fn start(dir: &Path) -> (RocksStore, RecoveryReport, Loaded) {
    let store = RocksStore::open(&options(dir.to_owned(), true)).unwrap();
    let mut loaded = Loaded::default();
    let recovery = recover(&store, &mut loaded).unwrap();
    (store, recovery, loaded)
}

fn log_bytes(dir: &Path) -> usize {
    let logs = with_extension(dir, "log").into_iter();
    logs.map(|log| std::fs::read(dir.join(log)).unwrap().len())
        .sum()
}

#[test]
fn commits_are_not_slowed_down_while_many_before_them_go_to_files() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    // So that each commit fills a buffer.
    let small = [("write_buffer_size", "65536")];
    let set = store.with(|open| Ok(open.db.set_options_cf(open.family(JOURNAL)?, &small)));
    set.unwrap().unwrap();
    // No more than have room though no file is ever done.
    for number in 1..=30 {
        append(&store, number, 65_536);
        let rate = store.with(|open| Ok(open.db.property_int_value(ACTUAL_DELAYED_WRITE_RATE)));
        assert_eq!(rate.unwrap().unwrap(), Some(0), "commit {number}");
    }
}

#[test]
fn what_was_torn_off_stays_gone_and_what_came_later_is_there() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    (1..=11).for_each(|number| append(&store, number, MEGABYTE));
    store.put_watermark(10, false).unwrap();
    drop(store);
    let log = with_extension(dir.path(), "log").pop().unwrap();
    edit(&dir.path().join(log), |bytes| {
        bytes.truncate(bytes.len() - 1000);
    });
    let (store, recovery, loaded) = start(dir.path());
    assert!(recovery.is_intact() && loaded.commits.len() == 10);
    assert!(log_bytes(dir.path()) > 10 * MEGABYTE);
    append(&store, 11, 5);
    drop(store);
    for _ in 0..2 {
        let (_store, recovery, loaded) = start(dir.path());
        assert!(recovery.is_intact(), "{recovery:?}");
        assert!(loaded.commits.len() == 11 && loaded.commits[&11].len() < 100);
    }
}

#[test]
fn damage_to_it_is_told_also_after_another_start() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    (1..=10).for_each(|number| append(&store, number, MEGABYTE));
    drop(store);
    let (store, _, whole) = start(dir.path());
    append(&store, 11, 5);
    store.put_watermark(11, false).unwrap();
    drop(store);
    let mut lost = 0;
    for name in with_extension(dir.path(), "log") {
        let bytes = std::fs::read(dir.path().join(&name)).unwrap().len();
        for at in (0..bytes).step_by((bytes / 4).max(1)) {
            for cut in [false, true] {
                let dir = copy(dir.path());
                edit(&dir.path().join(&name), |bytes| {
                    bytes[at] ^= 4;
                    bytes.truncate(if cut { at } else { bytes.len() });
                });
                let (_store, recovery, loaded) = start(dir.path());
                let is_told = recovery.lost_commits.is_some();
                let is_whole = loaded.commits.len() == whole.commits.len() + 1;
                assert!(
                    is_whole || is_told,
                    "{} at {at}: {recovery:?}",
                    name.display()
                );
                lost += u64::from(is_told);
            }
        }
    }
    assert!(lost > 4, "{lost}");
}

#[test]
fn a_clean_stop_leaves_no_log_of_what_was_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    (1..=20).for_each(|number| append(&store, number, MEGABYTE));
    store.drop_journal(20).unwrap();
    store.put_watermark(20, true).unwrap();
    store.close().unwrap();
    let (_store, recovery, _) = start(dir.path());
    assert!(recovery.is_intact() && recovery.next_commit == 21);
    assert!(log_bytes(dir.path()) < MEGABYTE);
}

#[test]
fn a_node_that_is_started_again_and_again_has_few_logs() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    (1..=10).for_each(|number| append(&store, number, MEGABYTE));
    drop(store);
    for starts in 1..=30 {
        let (store, recovery, loaded) = start(dir.path());
        assert!(recovery.is_intact() && loaded.commits.len() == 10);
        drop(store);
        let logs = with_extension(dir.path(), "log").len();
        assert!(logs < 20, "{logs} logs after {starts} starts");
    }
}

/// The most memory that this process ever had, in KiB.
fn peak_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    peak.unwrap().trim_end_matches("kB").trim().parse().unwrap()
}

#[test]
fn thousands_of_checkpoints_with_little_to_write_need_no_memory_later() {
    const ALONE: &str = "RATELIMIT_TEST_ALONE";
    const NAME: &str = "thousands_of_checkpoints_with_little_to_write_need_no_memory_later";
    if std::env::var_os(ALONE).is_none() {
        // In a process of its own, so that the memory is that of nothing else.
        let mut test = std::process::Command::new(std::env::current_exe().unwrap());
        let output = test.env(ALONE, "1").args([NAME, "--nocapture"]).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{output:?}");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = start(dir.path());
    for number in 1..=4000 {
        append(&store, number, 5);
        store.drop_journal(number).unwrap();
    }
    let before = peak_kib();
    // With so much, what was dropped goes to a file.
    append(&store, 4001, 9 * MEGABYTE);
    store.drop_journal(4001).unwrap();
    store.with(Database::finish_files).unwrap();
    let more = peak_kib() - before;
    println!("{more} KiB more");
    assert!(more < 100 << 10, "{more} KiB more");
}
