//! Real data directories: opening, identity and locking, write amplification, and expiry by
//! compaction.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use ratelimit_core::policy::PolicySet;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::{BootCounter, ClusterVersion, NodeId, SlotTime, StateId};

use super::conformance::{journal, options, states};
use super::fixtures::{Location, edit, files, filled, with_extension};
use crate::recovery::verify::read_data_dir;
use crate::storage::data_dir::{DataDir, DirContent, is_new};
use crate::storage::meta::NodeIdentity;
use crate::storage::open::OpenError;
use crate::storage::rocks::{Database, RocksStore, open_database};
use crate::storage::staged::StagedStore;
use crate::storage::store::{BoxError, Store, StoreError};
use crate::storage::watermark::{Watermark, WatermarkFile};
use crate::table::codec::row_expiring_at;
use crate::{Limiter, LimiterOptions};

fn open(path: &Path, create: bool) -> Result<RocksStore, OpenError> {
    RocksStore::open(&options(path.to_owned(), create))
}

#[test]
fn a_directory_keeps_its_identity_and_counts_its_starts() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new/data");
    let identity = options(PathBuf::new(), true).new_identity;
    for boot in 1..=3 {
        let mut options = options(path.clone(), true);
        // Only the first start uses `new_identity`.
        if boot > 1 {
            options.new_identity = NodeIdentity {
                node: NodeId(99),
                ..identity
            };
        }
        let store = RocksStore::open(&options).unwrap();
        assert_eq!(store.open_state().created, boot == 1);
        assert_eq!(
            (store.identity(), store.boot_counter()),
            (identity, BootCounter(boot))
        );
        store.close().unwrap();
    }
}

/// Prepares a directory, and asserts that opening it fails with an error that names it.
fn assert_open_fails(create: bool, prepare: impl FnOnce(&Path), expected: fn(&OpenError) -> bool) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    fs::create_dir(&path).unwrap();
    prepare(&path);
    let error = open(&path, create).unwrap_err();
    assert!(expected(&error), "{error:?}");
    assert!(
        error.to_string().contains(path.to_str().unwrap()),
        "{error}"
    );
}

#[test]
fn an_empty_directory_is_initialized_only_on_request() {
    assert_open_fails(false, |_| (), |e| matches!(e, OpenError::Empty { .. }));
    assert_open_fails(
        false,
        |path| fs::remove_dir(path).unwrap(),
        |e| matches!(e, OpenError::Missing { .. }),
    );
}

#[test]
fn a_foreign_directory_or_file_is_rejected() {
    assert_open_fails(
        true,
        |path| fs::write(path.join("PG_VERSION"), b"17").unwrap(),
        |e| matches!(e, OpenError::NotADatabase { name, .. } if name == "PG_VERSION"),
    );
    assert_open_fails(
        true,
        |path| {
            fs::remove_dir(path).unwrap();
            fs::write(path, b"").unwrap();
        },
        |e| matches!(e, OpenError::NotADirectory { .. }),
    );
}

#[test]
fn a_directory_with_another_magic_number_is_refused_and_left_alone() {
    let dir = filled(Location::Sst);
    let path = dir.path();
    edit(&path.join("watermark"), |bytes| {
        for entry in bytes.chunks_mut(4096) {
            entry[..8].copy_from_slice(b"whatever");
            let checksum = crc32fast::hash(&entry[..42]);
            entry[42..46].copy_from_slice(&checksum.to_le_bytes());
        }
    });
    let contents = || {
        let read = |file: PathBuf| (fs::read(path.join(&file)).unwrap(), file);
        files(path).into_iter().map(read).collect::<Vec<_>>()
    };
    let assert_refused = || {
        let before = contents();
        let store_error = open(path, false).unwrap_err();
        assert!(!store_error.is_damage());

        let new = options(PathBuf::new(), true);
        let restore = StagedStore::create(path, new.new_identity, new.initial_version, new.boot);
        let embedded = Limiter::open(LimiterOptions::at(path, PolicySet::default()));
        for error in [
            error_chain(&store_error),
            error_chain(&restore.unwrap_err()),
            error_chain(&embedded.unwrap_err()),
            error_chain(&read_data_dir(path).unwrap_err()),
        ] {
            assert!(error.contains("was not written by a release"), "{error}");
        }
        assert!(contents() == before, "a file has changed");
    };
    assert_refused();

    // Without its database, it is neither empty nor damaged.
    fs::remove_dir_all(path.join("database")).unwrap();
    fs::create_dir(path.join("database")).unwrap();
    assert_refused();
}

#[test]
fn a_newer_version_and_an_unreadable_identity_are_rejected() {
    const NEWER: u16 = ClusterVersion::INVENTED.0;
    let put = |name: &'static str, value: Vec<u8>| {
        move |path: &Path| {
            let store = open(path, true).unwrap();
            store.put_meta(name, &value).unwrap();
            store.close().unwrap();
        }
    };
    assert_open_fails(
        true,
        put("promised_version", NEWER.to_le_bytes().to_vec()),
        |e| matches!(e, OpenError::ReleaseTooOld { required, .. } if required.0 == NEWER),
    );
    for name in ["promised_version", "identity", "boots"] {
        assert_open_fails(true, put(name, b"short".to_vec()), |e| {
            // The checksum is valid, so the directory must not be set aside.
            matches!(e, OpenError::Io { .. }) && !e.is_damage()
        });
    }
}

#[test]
fn errors_do_not_advise_creating_a_second_cluster_or_restoring_a_backup() {
    let path = || PathBuf::from("data");
    let name = || "database".to_owned();
    let source = || BoxError::from("why");
    let errors = [
        OpenError::Missing { path: path() },
        OpenError::Empty { path: path() },
        OpenError::FileMissing {
            path: path(),
            name: name(),
        },
        OpenError::Damaged {
            path: path(),
            source: source(),
        },
        OpenError::MetaUnreadable {
            path: path(),
            name: name(),
        },
    ];
    for error in errors {
        let message = error.to_string();
        for option in ["--create if this ", "--join ADDR"] {
            assert!(message.contains(option), "{message}");
        }
        let message = message.replace("never use --create or restore a backup", "");
        assert!(!message.contains("restore"), "{message}");
    }
}

#[test]
fn a_deleted_database_is_not_mistaken_for_an_empty_directory() {
    for (create, leaves_dir) in [(true, true), (true, false), (false, true), (false, false)] {
        assert_open_fails(
            create,
            |path| {
                open(path, true).unwrap().close().unwrap();
                fs::remove_dir_all(path.join("database")).unwrap();
                if leaves_dir {
                    fs::create_dir(path.join("database")).unwrap();
                }
            },
            |e| matches!(e, OpenError::FileMissing { .. }),
        );
    }
}

#[test]
fn unsynced_writes_survive_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    store.append_commit(1, b"record").unwrap();
    store.put_states(&[(StateId(1), b"row".to_vec())]).unwrap();
    // A copy of the open directory is what `kill -9` would leave.
    let copy = super::fixtures::copy(dir.path());
    let after = open(copy.path(), false).unwrap();
    assert_eq!(journal(&after), [(1, b"record".to_vec())]);
    assert_eq!(states(&after), [(StateId(1), b"row".to_vec())]);
    assert!(!after.open_state().salvaged);
}

/// The total size of the files with this extension.
fn total_size(dir: &Path, extension: &str) -> u64 {
    let files = files(dir).into_iter();
    let files = files.filter(|file| file.extension().is_some_and(|ext| ext == extension));
    let bytes = files.filter_map(|file| Some(fs::metadata(dir.join(file)).ok()?.len()));
    bytes.sum()
}

#[test]
fn records_that_a_checkpoint_drops_are_written_only_to_the_wal() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    let record = vec![1; 1 << 20];
    for seq in 1..=160 {
        store.append_commit(seq, &record).unwrap();
        if seq % 40 == 0 {
            store.drop_journal(seq).unwrap();
            // Records appended before the flush starts could be flushed along with it.
            store.with(Database::wait_for_flushes).unwrap();
        }
        let bytes = total_size(dir.path(), "sst");
        assert!(bytes < 1 << 20, "{bytes} bytes after {seq} records");
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_checkpoint_completes_while_a_flush_is_running() {
    // Each record fills one memtable, so the last one triggers a flush as the checkpoint begins.
    const RECORDS: u64 = 12;
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    for seq in 1..=RECORDS {
        store.append_commit(seq, &vec![1; 9 << 20]).unwrap();
    }
    let (sender, result) = mpsc::sync_channel(1);
    std::thread::spawn(move || sender.send(store.drop_journal(RECORDS)));
    // If it waited for the flush, it would hang until more commits arrived.
    result
        .recv_timeout(Duration::from_secs(120))
        .unwrap()
        .unwrap();
}

#[test]
fn a_checkpoint_frees_the_wal() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    for seq in 1..=10 {
        store.append_commit(seq, &vec![1; 1 << 20]).unwrap();
    }
    store.drop_journal(10).unwrap();
    // The files are deleted in the background.
    let is_freed = (0..12_000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        total_size(dir.path(), "log") < 1 << 20
    });
    assert!(is_freed, "the WAL still holds dropped commits");
}

#[test]
fn a_directory_cannot_be_opened_twice_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    let error = open(dir.path(), true).unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error:?}");
    drop(store);
    open(dir.path(), false).unwrap();
}

#[test]
fn an_interrupted_creation_is_resumed() {
    let dir = tempfile::tempdir().unwrap();
    // Interrupted before RocksDB has written anything.
    fs::create_dir(dir.path().join("database")).unwrap();
    let boot = options(PathBuf::new(), true).boot;
    let (mut watermark_file, _) = WatermarkFile::open(&dir.path().join("watermark")).unwrap();
    watermark_file.put(Watermark::uninitialized(boot)).unwrap();
    assert!(matches!(
        open(dir.path(), false),
        Err(OpenError::Empty { .. })
    ));
    // Interrupted after RocksDB has created an empty database.
    let data_dir = DataDir::new(dir.path());
    drop(open_database(&data_dir, &Arc::default(), true, &mut watermark_file).unwrap());
    assert_eq!(data_dir.content().unwrap(), DirContent::Uninitialized);
    assert!(matches!(
        open(dir.path(), false),
        Err(OpenError::Empty { .. })
    ));
    assert!(
        is_new(dir.path()),
        "it must still be able to join a cluster"
    );
    let store = open(dir.path(), true).unwrap();
    assert!(store.open_state().created);
    assert!(!is_new(dir.path()));
    store.close().unwrap();
    assert!(
        !is_new(dir.path()),
        "it has an identity, even without counts"
    );
}

#[test]
fn compaction_drops_expired_rows_only_by_the_published_clock() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path().to_owned(), true);
    let clocks = options.slot_clocks.clone();
    let store = RocksStore::open(&options).unwrap();
    let row = |id, expires_ms| (id, row_expiring_at(id, expires_ms));
    store
        .put_states(&[row(StateId(1), 1000), row(StateId(2), 2000)])
        .unwrap();
    // The checksum covers the id, so this row is corrupt.
    store
        .put_states(&[(StateId(3), row_expiring_at(StateId(1), 1000))])
        .unwrap();
    clocks.publish(SlotTime::from_ms(5000));
    store.with(Database::compact_states).unwrap();
    assert_eq!(states(&store).len(), 3, "while no slot is served");
    clocks.open(StateId(1).slot(), -100);
    for (clock_ms, remaining) in [
        (0, vec![1, 2, 3]),
        (1099, vec![1, 2, 3]),
        (1100, vec![2, 3]),
        (2100, vec![3]),
    ] {
        clocks.publish(SlotTime::from_ms(clock_ms));
        store.with(Database::compact_states).unwrap();
        let ids: Vec<u128> = states(&store).iter().map(|(id, _)| id.0).collect();
        assert_eq!(ids, remaining, "at {clock_ms} ms");
    }
}

#[test]
fn compaction_frees_journal_files_and_keeps_what_is_live() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    let stored_bytes = || -> u64 {
        let names = ["sst", "log"].map(|extension| with_extension(dir.path(), extension));
        let size = |name| fs::metadata(dir.path().join(name)).unwrap().len();
        names.into_iter().flatten().map(size).sum()
    };
    store.append_commit(1, &vec![1; 1 << 20]).unwrap();
    store.append_commit(2, b"live").unwrap();
    store.put_states(&[(StateId(1), b"live".to_vec())]).unwrap();
    store.compact().unwrap();
    assert!(stored_bytes() > 1 << 20);
    store.drop_journal(1).unwrap();
    store.compact().unwrap();
    assert!(stored_bytes() < 1 << 16, "{} bytes", stored_bytes());
    assert_eq!((journal(&store).len(), states(&store).len()), (1, 1));
}

#[test]
fn a_deleted_moved_or_replaced_directory_is_detected() {
    let changes: [fn(&Path, &Path); 3] = [
        |path, _| fs::remove_dir_all(path).unwrap(),
        |path, elsewhere| fs::rename(path, elsewhere).unwrap(),
        |path, elsewhere| {
            fs::rename(path, elsewhere).unwrap();
            fs::create_dir(path).unwrap();
            fs::copy(elsewhere.join("lock"), path.join("lock")).unwrap();
        },
    ];
    for (n, change) in changes.into_iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let store = open(&path, true).unwrap();
        store.put_meta("clock", b"1").unwrap();
        change(&path, &dir.path().join("beside"));
        assert!(store.check_dir().is_err(), "change {n}");
        let error = store.put_meta("clock", b"2").unwrap_err();
        let is_detected = matches!(error, StoreError::Displaced { .. });
        assert!(is_detected, "change {n}: {error:?}");
    }
}

#[test]
fn a_store_deletes_no_files_from_a_directory_that_replaced_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    // Raise the file numbers, because RocksDB only deletes files numbered below its own.
    for _ in 0..10 {
        open(&path, true).unwrap().close().unwrap();
    }
    let store = open(&path, false).unwrap();
    fs::rename(&path, dir.path().join("beside")).unwrap();
    fs::rename(filled(Location::Sst).path(), &path).unwrap();
    let files_before = files(&path);
    drop(store);
    assert_eq!(files(&path), files_before);
}

#[test]
fn opening_waits_for_a_lock_that_is_released_shortly() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path(), true).unwrap().close().unwrap();
    // Hold the lock as a child process does between `fork` and `exec`.
    let lock_file = fs::File::open(dir.path().join("lock")).unwrap();
    // This may block briefly, if another test is spawning a process right now.
    lock_file.lock().unwrap();
    let release = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(30));
        drop(lock_file);
    });
    open(dir.path(), false).unwrap();
    release.join().unwrap();
}

#[test]
fn a_promise_that_has_only_its_marker_or_only_its_meta_value_is_completed() {
    let dir = tempfile::tempdir().unwrap();
    let next = ClusterVersion::INVENTED;
    let marker = dir.path().join(format!("database/cluster-version-{next}"));
    let mut options = options(dir.path().to_owned(), true);
    options.supported_version = next;
    let promised = || {
        RocksStore::open(&options)
            .unwrap()
            .promised_version()
            .unwrap()
    };
    assert_eq!(promised(), Some(ClusterVersion::NEWEST));

    fs::write(&marker, b"").unwrap();
    assert_eq!(promised(), Some(next));

    fs::remove_file(&marker).unwrap();
    assert_eq!(promised(), Some(next));
    assert!(marker.exists());
}
