//! Disks that are full, nearly full, read-only, or fail to sync.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::conformance::{journal, options};
use super::fixtures::{Loaded, edit, padded_commit, row_of, with_extension};
use crate::storage::fail_stop::FailStop;
use crate::storage::open::OpenError;
use crate::storage::recovery::recover;
use crate::storage::rocks::RocksStore;
use crate::storage::store::{Store, StoreError};

fn open(path: &Path, create: bool) -> Result<RocksStore, OpenError> {
    RocksStore::open(&options(path.to_owned(), create))
}

/// A small in-memory file system.
struct Tmpfs(tempfile::TempDir);

impl Tmpfs {
    fn mount(size: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(dir.path())
            .status();
        assert!(mounted.unwrap().success(), "mounting needs root");
        Self(dir)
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
        // Unmount lazily, because a failed test may still have files open.
        let status = Command::new("umount").arg("-l").arg(self.path()).status();
        assert!(status.unwrap().success() || std::thread::panicking());
    }
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn a_full_disk_is_a_typed_error_and_loses_no_synced_commit() {
    let disk = Tmpfs::mount("40m");
    let path = disk.path().join("data");
    let ballast = disk.path().join("ballast");
    let store = open(&path, true).unwrap();
    fs::write(&ballast, vec![1; 16 << 20]).unwrap();
    let fail_stop = FailStop::new();
    let mut last_synced = 0;
    // Far more than the disk holds, so the loop must end early.
    for seq in 1..100_000 {
        let appended = store
            .append_commit(seq, &[7; 10_000])
            .and_then(|()| store.sync());
        if let Err(error) = appended {
            assert!(matches!(error, StoreError::Full { .. }), "{error:?}");
            fail_stop.trip(error);
            break;
        }
        last_synced = seq;
    }
    assert!(fail_stop.is_tripped() && last_synced > 0);
    drop(store);
    // The disk is still full, so opening must either succeed or report that.
    match open(&path, false) {
        Ok(store) => drop(store),
        Err(error) => assert!(matches!(error, OpenError::Full { .. }), "{error:?}"),
    }
    fs::remove_file(&ballast).unwrap();
    let store = open(&path, false).unwrap();
    assert!(!store.open_state().salvaged);
    let seqs: Vec<u64> = journal(&store).into_iter().map(|(seq, _)| seq).collect();
    assert!(
        seqs.len() as u64 >= last_synced,
        "{} of {last_synced} are left",
        seqs.len()
    );
    assert!(seqs.iter().copied().eq(1..=seqs.len() as u64));
    store.append_commit(last_synced + 2, b"record").unwrap();
    store.close().unwrap();
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn a_read_only_directory_is_reported_as_not_writable() {
    let disk = Tmpfs::mount("40m");
    open(disk.path(), true).unwrap().close().unwrap();
    disk.remount("ro");
    let error = open(disk.path(), false).unwrap_err();
    assert!(matches!(error, OpenError::NotWritable { .. }), "{error:?}");
    disk.remount("rw");
    open(disk.path(), false).unwrap();
}

#[test]
fn a_failed_wal_sync_at_start_up_makes_the_next_start_assume_a_power_loss() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), true).unwrap());
    // A WAL file that can be opened and read, but not synced.
    let wal = dir.path().join("database/000000.log");
    std::os::unix::fs::symlink("/dev/null", &wal).unwrap();
    let error = open(dir.path(), false).unwrap_err();
    assert!(matches!(error, OpenError::Io { .. }), "{error:?}");
    fs::remove_file(&wal).unwrap();
    let store = open(dir.path(), false).unwrap();
    let recovery = recover(&store, &mut Loaded::default()).unwrap();
    assert!(recovery.may_have_lost_power(), "{recovery:?}");
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn a_start_needs_no_space_to_flush_the_wal_and_detects_its_later_truncation() {
    const MEGABYTE: usize = 1 << 20;
    let disk = Tmpfs::mount("400m");
    // The WAL may take an eighth of the disk, so the disk is large, but only 56 MB of it are free.
    fs::write(disk.path().join("filler"), vec![0; 344 * MEGABYTE]).unwrap();
    let path = disk.path().join("data");
    let append = |store: &RocksStore, seq| {
        let record = padded_commit(seq, MEGABYTE);
        store.append_commit(seq, &record).unwrap();
    };
    let store = open(&path, true).unwrap();
    (1..=24).for_each(|seq| append(&store, seq));
    // More than one memtable of rows, as an interrupted checkpoint leaves behind.
    let rows: Vec<_> = (0..80_000).map(row_of).collect();
    store.put_states(&rows).unwrap();
    store.sync().unwrap();
    store.put_watermark(24, false).unwrap();
    drop(store);
    let first_wal = path.join(with_extension(&path, "log").remove(0));
    // The free space is less than the size of the commits. Start twice, without closing.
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
    // Salvaging a damaged WAL flushes it, which does need space.
    disk.remount("size=544m");
    edit(&first_wal, |bytes| bytes.truncate(bytes.len() / 2));
    let store = open(&path, false).unwrap();
    let mut loaded = Loaded::default();
    let recovery = recover(&store, &mut loaded).unwrap();
    assert_eq!(
        loaded.rows.len(),
        rows.len(),
        "the rows must have been flushed"
    );
    assert!(recovery.lost_commits.is_some(), "{recovery:?}");
}
