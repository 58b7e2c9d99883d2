//! Damaged RocksDB directories. Each must either fail to open with a typed error, or recover with a
//! report of what is missing. No data may be lost silently.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use super::conformance::options;
use super::fixtures::{
    COMMITS, Loaded, Location, ROWS, copy, edit, files, filled, find, id_of, row_of,
    undamaged_contents, with_extension,
};
use crate::storage::inspect;
use crate::storage::open::OpenError;
use crate::storage::recovery::{CommitLoss, IdGap, RecoveryReport, recover};
use crate::storage::rocks::RocksStore;
use crate::storage::store::Store;

/// The outcome of starting on a directory.
#[derive(Debug)]
enum StartOutcome {
    OpenFailed(OpenError),
    /// Recovery failed, which only damage to `meta` can cause.
    RecoveryFailed,
    Recovered(RecoveryReport, Loaded),
}

/// Starts on `dir`, and asserts that everything missing or wrong is reported.
fn start(dir: &Path, case: &str) -> StartOutcome {
    let mut inspected = Loaded::default();
    inspect::verify(dir, &mut inspected).unwrap();
    let store = match RocksStore::open(&options(dir.to_owned(), true)) {
        Ok(store) => store,
        Err(error) => return StartOutcome::OpenFailed(error),
    };
    assert!(
        !store.open_state().created,
        "{case}: a damaged directory was mistaken for an empty one"
    );
    let identity = store.identity();
    assert_eq!(
        identity,
        options(PathBuf::new(), false).new_identity,
        "{case}"
    );
    let mut loaded = Loaded::default();
    let Ok(recovery) = recover(&store, &mut loaded) else {
        return StartOutcome::RecoveryFailed;
    };
    let expected = undamaged_contents();
    for (id, row) in &expected.rows {
        let is_reported = recovery.bad_rows.contains(id)
            || recovery.lost_commits.is_some()
            || recovery.unreadable.is_some_and(|IdGap { after, before }| {
                after.is_none_or(|after| after < *id) && before.is_none_or(|before| *id < before)
            });
        let loaded = loaded.rows.get(id);
        assert!(
            loaded == Some(row) || is_reported,
            "{case}: {id} is missing: {recovery:?}"
        );
    }
    let commits_are_complete = loaded.commits == expected.commits;
    assert!(
        commits_are_complete || recovery.lost_commits.is_some(),
        "{case}: {recovery:?}"
    );
    assert!(recovery.next_commit > COMMITS, "{case}");
    let clock = store.meta("clock");
    let clock_loss_is_reported = clock.is_err() || recovery.lost_commits.is_some();
    assert!(
        clock_loss_is_reported || clock.unwrap().as_deref() == Some(b"12345"),
        "{case}"
    );
    StartOutcome::Recovered(recovery, loaded)
}

#[test]
fn an_undamaged_directory_is_intact() {
    for location in [Location::Wal, Location::Sst] {
        let dir = filled(location);
        let before: Vec<_> = files(dir.path())
            .iter()
            .map(|f| fs::read(dir.path().join(f)).unwrap())
            .collect();
        let mut inspected = Loaded::default();
        let report = inspect::verify(dir.path(), &mut inspected).unwrap();
        assert!(report.is_intact(), "{report:?}");
        assert_eq!(inspected, undamaged_contents());
        let after: Vec<_> = files(dir.path())
            .iter()
            .map(|f| fs::read(dir.path().join(f)).unwrap())
            .collect();
        assert!(before == after, "inspection changed the directory");
        let StartOutcome::Recovered(recovery, loaded) = start(dir.path(), "undamaged") else {
            panic!("recovery failed");
        };
        assert!(recovery.is_intact() && !recovery.unclean, "{recovery:?}");
        assert_eq!(loaded, undamaged_contents());
    }
}

#[test]
fn a_wal_file_deleted_during_inspection_is_not_damage() {
    let dir = filled(Location::Sst);
    let wal = dir.path().join("database/900000.log");
    let done = AtomicBool::new(false);
    let reports: Vec<_> = thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                fs::write(&wal, "").unwrap();
                fs::remove_file(&wal).unwrap();
            }
        });
        let inspections = (0..30).map(|_| inspect::verify(dir.path(), &mut Loaded::default()));
        let reports = inspections.collect();
        done.store(true, Ordering::Relaxed);
        reports
    });
    for report in reports {
        let report = report.unwrap();
        assert!(report.is_intact(), "{report:?}");
    }
}

#[test]
fn a_flipped_byte_in_a_row_loses_only_its_block_and_is_reported() {
    let dir = filled(Location::Sst);
    let damaged = id_of(300);
    let row = row_of(300).1;
    let hits = with_extension(dir.path(), "sst")
        .into_iter()
        .filter(|name| {
            let path = dir.path().join(name);
            let Some(offset) = find(&fs::read(&path).unwrap(), &row) else {
                return false;
            };
            edit(&path, |bytes| bytes[offset + 20] ^= 1);
            true
        });
    assert_eq!(hits.count(), 1);
    let StartOutcome::Recovered(recovery, loaded) = start(dir.path(), "row") else {
        panic!("recovery failed");
    };
    let IdGap {
        after: Some(after),
        before: Some(before),
    } = recovery.unreadable.unwrap()
    else {
        panic!("expected a bounded range: {recovery:?}");
    };
    assert!(after < damaged && damaged < before);
    assert!(
        loaded.rows.len() as u64 > ROWS - 100,
        "only one block of a few dozen rows may be lost"
    );
    assert_eq!(recovery.lost_commits, None);
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn no_flipped_byte_in_an_sst_file_goes_unnoticed() {
    let dir = filled(Location::Sst);
    for name in with_extension(dir.path(), "sst") {
        let bytes = fs::read(dir.path().join(&name)).unwrap().len();
        for offset in (0..bytes).step_by((bytes / 25).max(1)) {
            let dir = copy(dir.path());
            edit(&dir.path().join(&name), |bytes| bytes[offset] ^= 4);
            start(dir.path(), &format!("{} byte {offset}", name.display()));
        }
    }
}

#[test]
fn a_frame_header_that_rocksdb_would_misread_is_repaired() {
    // Turn the second frame's type from plain into recyclable, which RocksDB cannot get past.
    let dir = filled(Location::Sst);
    let wal = dir
        .path()
        .join(with_extension(dir.path(), "log").pop().unwrap());
    edit(&wal, |bytes| {
        let first = usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
        assert_eq!(bytes[7 + first + 6], 1);
        bytes[7 + first + 6] ^= 4;
    });
    let StartOutcome::Recovered(recovery, loaded) = start(dir.path(), "type byte") else {
        panic!("recovery failed");
    };
    assert!(recovery.is_intact());
    assert_eq!(loaded, undamaged_contents());
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn no_flipped_byte_in_the_manifest_goes_unnoticed() {
    let dir = filled(Location::Sst);
    let mut manifests = files(dir.path());
    manifests.retain(|name| name.to_string_lossy().contains("MANIFEST"));
    for name in manifests {
        let bytes = fs::read(dir.path().join(&name)).unwrap();
        let sparse = (0..bytes.len()).step_by(31);
        for offset in header_offsets(&bytes).into_iter().chain(sparse) {
            let dir = copy(dir.path());
            edit(&dir.path().join(&name), |bytes| bytes[offset] ^= 4);
            start(dir.path(), &format!("{} byte {offset}", name.display()));
        }
    }
}

/// The offsets of all frame header bytes in a file of one block.
fn header_offsets(wal: &[u8]) -> Vec<usize> {
    let mut header_offsets = Vec::new();
    let mut offset = 0;
    while let Some(header) = wal.get(offset..offset + 7) {
        header_offsets.extend(offset..offset + 7);
        offset += 7 + usize::from(u16::from_le_bytes([header[4], header[5]]));
    }
    assert_eq!(offset, wal.len());
    header_offsets
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn no_flipped_byte_in_the_wal_goes_unnoticed() {
    for location in [Location::Wal, Location::Sst] {
        let dir = filled(location);
        let mut lost = 0;
        for name in with_extension(dir.path(), "log") {
            let bytes = fs::read(dir.path().join(&name)).unwrap().len();
            for offset in (0..bytes).step_by((bytes / 40).max(1)) {
                let dir = copy(dir.path());
                edit(&dir.path().join(&name), |bytes| bytes[offset] ^= 4);
                let outcome = start(dir.path(), &format!("{} byte {offset}", name.display()));
                let StartOutcome::Recovered(recovery, _) = outcome else {
                    continue;
                };
                lost += u64::from(recovery.lost_commits.is_some());
            }
        }
        assert!(lost > 10, "expected recoveries that report a loss: {lost}");
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn no_truncated_wal_goes_unnoticed() {
    for location in [Location::Wal, Location::Sst] {
        let dir = filled(location);
        for name in with_extension(dir.path(), "log") {
            let bytes = fs::read(dir.path().join(&name)).unwrap().len();
            for length in (0..bytes).step_by((bytes / 15).max(1)) {
                let dir = copy(dir.path());
                edit(&dir.path().join(&name), |bytes| bytes.truncate(length));
                start(dir.path(), &format!("{} cut at {length}", name.display()));
            }
        }
    }
}

#[test]
fn the_watermark_reveals_a_truncated_last_wal_file() {
    let dir = filled(Location::Sst);
    let wal = with_extension(dir.path(), "log").pop().unwrap();
    edit(&dir.path().join(wal), |bytes| {
        bytes.truncate(bytes.len() / 2);
    });
    let StartOutcome::Recovered(recovery, loaded) = start(dir.path(), "cut") else {
        panic!("recovery failed");
    };
    assert!(!loaded.commits.is_empty() && loaded.rows.len() as u64 == ROWS);
    let lost = recovery.lost_commits.unwrap();
    assert!(
        matches!(
            lost,
            CommitLoss::BelowWatermark {
                synced: COMMITS,
                ..
            }
        ),
        "{lost:?}"
    );
}

#[test]
fn a_flipped_byte_in_meta_prevents_the_start() {
    let dir = filled(Location::Sst);
    let secret = [7; 16];
    let mut hits = 0;
    for name in with_extension(dir.path(), "sst") {
        edit(&dir.path().join(name), |bytes| {
            if let Some(offset) = find(bytes, &secret) {
                bytes[offset] ^= 1;
                hits += 1;
            }
        });
    }
    assert_eq!(hits, 1);
    let outcome = start(dir.path(), "meta");
    assert!(
        matches!(
            &outcome,
            StartOutcome::OpenFailed(OpenError::MetaUnreadable { .. })
        ),
        "{outcome:?}"
    );
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn no_missing_file_goes_unnoticed() {
    type Expected = fn(&StartOutcome) -> bool;
    for location in [Location::Wal, Location::Sst] {
        let dir = filled(location);
        for name in files(dir.path()) {
            let dir = copy(dir.path());
            fs::remove_file(dir.path().join(&name)).unwrap();
            let outcome = start(dir.path(), &format!("without {}", name.display()));
            let file = name.file_name().unwrap().to_string_lossy().into_owned();
            let expected: Expected = match file.split(['-', '.']).next_back().unwrap() {
                "CURRENT" => {
                    |s| matches!(s, StartOutcome::OpenFailed(OpenError::FileMissing { .. }))
                }
                "sst" => |s| matches!(s, StartOutcome::OpenFailed(OpenError::Damaged { .. })),
                "watermark" | "log" => |s| {
                    matches!(s, StartOutcome::Recovered(recovery, _) if recovery.lost_commits.is_some())
                        || matches!(s, StartOutcome::OpenFailed(OpenError::Damaged { .. }))
                },
                _ if file.starts_with("MANIFEST") => {
                    |s| matches!(s, StartOutcome::OpenFailed(OpenError::Damaged { .. }))
                }
                // RocksDB recreates the other files, which hold none of our data.
                _ => |s| matches!(s, StartOutcome::Recovered(recovery, _) if recovery.is_intact()),
            };
            assert!(
                expected(&outcome),
                "without {}: {outcome:?}",
                name.display()
            );
        }
    }
}
