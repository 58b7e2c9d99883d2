//! Disks that are full, nearly full, fail to sync, or may only be read.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::conformance::{journal, options};
use super::directory::{Loaded, commit_of_bytes, edit, row_of, with_extension};
use crate::storage::fail_stop::FailStop;
use crate::storage::open::OpenError;
use crate::storage::recovery::recover;
use crate::storage::rocks::RocksStore;
use crate::storage::store::{Store, StoreError};

fn open(path: &Path, create: bool) -> Result<RocksStore, OpenError> {
    RocksStore::open(&options(path.to_owned(), create))
}

/// A small file system in memory, or `None`, said aloud, where mounting is not permitted.
struct Tmpfs(tempfile::TempDir);

impl Tmpfs {
    fn mount(size: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(dir.path())
            .status();
        if !mounted.is_ok_and(|status| status.success()) {
            eprintln!("SKIPPED: this needs the right to mount a tmpfs");
            return None;
        }
        Some(Self(dir))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn remount(&self, mode: &str) {
        let options = format!("remount,{mode}");
        let status = Command::new("mount")
            .args(["-o", &options])
            .arg(self.path())
            .status();
        assert!(status.unwrap().success());
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Lazily: a test that failed may still have files open.
        let status = Command::new("umount").arg("-l").arg(self.path()).status();
        assert!(status.unwrap().success() || std::thread::panicking());
    }
}

#[test]
fn a_full_disk_fails_typed_and_loses_nothing_that_was_kept() {
    let Some(disk) = Tmpfs::mount("40m") else {
        return;
    };
    let path = disk.path().join("data");
    let ballast = disk.path().join("ballast");
    let store = open(&path, true).unwrap();
    fs::write(&ballast, vec![1; 16 << 20]).unwrap();
    let fence = FailStop::new();
    let mut kept = 0;
    // Far more than the disk holds; it must end before.
    for number in 1..100_000 {
        let appended = store
            .append_commit(number, &[7; 10_000])
            .and_then(|()| store.sync());
        if let Err(error) = appended {
            assert!(matches!(error, StoreError::Full { .. }), "{error:?}");
            fence.trip(error);
            break;
        }
        kept = number;
    }
    assert!(fence.is_tripped() && kept > 0);
    drop(store);
    // Still full: it opens, or says so.
    match open(&path, false) {
        Ok(store) => drop(store),
        Err(error) => assert!(matches!(error, OpenError::Full { .. }), "{error:?}"),
    }
    fs::remove_file(&ballast).unwrap();
    let store = open(&path, false).unwrap();
    assert!(!store.open_state().salvaged);
    let numbers: Vec<u64> = journal(&store)
        .into_iter()
        .map(|(number, _)| number)
        .collect();
    assert!(
        numbers.len() as u64 >= kept,
        "{} of {kept} are left",
        numbers.len()
    );
    assert!(numbers.iter().copied().eq(1..=numbers.len() as u64));
    store.append_commit(kept + 2, b"goes on").unwrap();
    store.close().unwrap();
}

#[test]
fn a_read_only_directory_is_refused_as_such() {
    let Some(disk) = Tmpfs::mount("40m") else {
        return;
    };
    open(disk.path(), true).unwrap().close().unwrap();
    disk.remount("ro");
    let error = open(disk.path(), false).unwrap_err();
    assert!(matches!(error, OpenError::NotWritable { .. }), "{error:?}");
    disk.remount("rw");
    open(disk.path(), false).unwrap();
}

#[test]
fn the_start_after_one_that_could_not_sync_the_log_takes_its_end_for_lost() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), true).unwrap());
    // A log that can be opened and read, but not synced.
    let log = dir.path().join("db/000000.log");
    std::os::unix::fs::symlink("/dev/null", &log).unwrap();
    let error = open(dir.path(), false).unwrap_err();
    assert!(matches!(error, OpenError::Io { .. }), "{error:?}");
    fs::remove_file(&log).unwrap();
    let store = open(dir.path(), false).unwrap();
    let recovery = recover(&store, &mut Loaded::default()).unwrap();
    assert!(recovery.may_have_lost_power(), "{recovery:?}");
}

#[test]
fn a_start_needs_no_room_for_the_log_and_tells_if_that_is_cut_later() {
    const MEGABYTE: usize = 1 << 20;
    let Some(disk) = Tmpfs::mount("56m") else {
        return;
    };
    let path = disk.path().join("data");
    let append = |store: &RocksStore, number| {
        let record = commit_of_bytes(number, MEGABYTE);
        store.append_commit(number, &record).unwrap();
    };
    let store = open(&path, true).unwrap();
    (1..=24).for_each(|number| append(&store, number));
    // More than one buffer holds, as a checkpoint leaves there that is cut off.
    let rows: Vec<_> = (0..80_000).map(row_of).collect();
    store.put_states(&rows).unwrap();
    store.sync().unwrap();
    store.put_watermark(24, false).unwrap();
    drop(store);
    let first_log = path.join(with_extension(&path, "log").remove(0));
    // Less is left than the commits take; two starts, each ended by a kill.
    for last in [24, 25] {
        let store = open(&path, false).unwrap();
        let mut loaded = Loaded::default();
        let recovery = recover(&store, &mut loaded).unwrap();
        assert!(recovery.is_intact(), "{recovery:?}");
        assert_eq!(
            (loaded.rows.len(), loaded.commits.len()),
            (rows.len(), last)
        );
        append(&store, recovery.next_commit);
    }
    // What can be read of a damaged log is put into files, for which there must be room.
    disk.remount("size=200m");
    edit(&first_log, |bytes| bytes.truncate(bytes.len() / 2));
    let store = open(&path, false).unwrap();
    let mut loaded = Loaded::default();
    let recovery = recover(&store, &mut loaded).unwrap();
    let all = loaded.rows.len() == rows.len();
    assert!(all, "the log was not the only place of rows");
    assert!(recovery.lost_commits.is_some(), "{recovery:?}");
}
