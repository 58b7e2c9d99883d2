//! Opening real directories: whose they are, and what is told when they cannot be used; what is written
//! to them twice; expiry by compaction.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::conformance::{journal, options, states};
use super::directory::{In, files, filled};
use crate::storage::data_dir::{DataDir, DirContent, is_new};
use crate::storage::database::open_database;
use crate::storage::meta::{FORMAT_VERSION, NodeIdentity};
use crate::storage::open::OpenError;
use crate::storage::rocks::{Database, RocksStore};
use crate::storage::store::{BoxError, Store, StoreError};
use crate::storage::watermark::Watermark;
use crate::types::{BootCounter, NodeId, SlotTime, StateId};

fn open(path: &Path, create: bool) -> Result<RocksStore, OpenError> {
    RocksStore::open(&options(path.to_owned(), create))
}

#[test]
fn a_directory_keeps_who_it_is_and_counts_its_starts() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new/data");
    let born = options(PathBuf::new(), true).new_identity;
    for boot in 1..=3 {
        let mut options = options(path.clone(), true);
        // Only the first start is asked who it is.
        if boot > 1 {
            options.new_identity = NodeIdentity {
                node: NodeId(99),
                ..born
            };
        }
        let store = RocksStore::open(&options).unwrap();
        assert_eq!(store.open_state().created, boot == 1);
        assert_eq!(
            (store.identity(), store.boot_counter()),
            (born, BootCounter(boot))
        );
        store.close().unwrap();
    }
}

/// Prepares a directory, opens it, and demands an error that names it.
fn check_refusal(create: bool, prepare: impl FnOnce(&Path), expected: fn(&OpenError) -> bool) {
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
fn an_empty_place_is_filled_only_when_told_to() {
    check_refusal(false, |_| (), |e| matches!(e, OpenError::Empty { .. }));
    check_refusal(
        false,
        |path| fs::remove_dir(path).unwrap(),
        |e| matches!(e, OpenError::Missing { .. }),
    );
}

#[test]
fn what_belongs_to_others_is_left_alone() {
    check_refusal(
        true,
        |path| fs::write(path.join("PG_VERSION"), b"17").unwrap(),
        |e| matches!(e, OpenError::NotADatabase { name, .. } if name == "PG_VERSION"),
    );
    check_refusal(
        true,
        |path| {
            fs::remove_dir(path).unwrap();
            fs::write(path, b"").unwrap();
        },
        |e| matches!(e, OpenError::NotADirectory { .. }),
    );
}

#[test]
fn another_format_and_an_unreadable_identity_are_refused() {
    const NEWER: u32 = FORMAT_VERSION + 1;
    const OLDER: u32 = FORMAT_VERSION - 1;
    let put = |name: &'static str, value: Vec<u8>| {
        move |path: &Path| {
            let store = open(path, true).unwrap();
            store.put_meta(name, &value).unwrap();
            store.close().unwrap();
        }
    };
    check_refusal(
        true,
        put("format", NEWER.to_le_bytes().to_vec()),
        |e| matches!(e, OpenError::NewerFormat { found, .. } if *found == NEWER),
    );
    check_refusal(
        true,
        put("format", OLDER.to_le_bytes().to_vec()),
        |e| matches!(e, OpenError::OlderFormat { found, .. } if *found == OLDER),
    );
    for name in ["format", "identity", "boots"] {
        check_refusal(true, put(name, b"short".to_vec()), |e| {
            matches!(e, OpenError::MetaUnreadable { .. })
        });
    }
}

#[test]
fn who_has_lost_a_node_is_not_told_to_make_a_second_cluster_or_to_restore_an_old_copy() {
    let path = || PathBuf::from("data");
    let name = || "db".to_owned();
    let source = || BoxError::from("why");
    let errors = [
        OpenError::Missing { path: path() },
        OpenError::Empty { path: path() },
        OpenError::OlderFormat {
            path: path(),
            found: 1,
        },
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
        let told = error.to_string();
        for option in ["--create if this ", "--join ADDR"] {
            assert!(told.contains(option), "{told}");
        }
        let told = told.replace("never with --create or a restored copy", "");
        assert!(!told.contains("restore"), "{told}");
    }
}

#[test]
fn a_deleted_database_is_not_taken_for_an_empty_place() {
    for (create, leaves_dir) in [(true, true), (true, false), (false, true), (false, false)] {
        check_refusal(
            create,
            |path| {
                open(path, true).unwrap().close().unwrap();
                fs::remove_dir_all(path.join("db")).unwrap();
                if leaves_dir {
                    fs::create_dir(path.join("db")).unwrap();
                }
            },
            |e| matches!(e, OpenError::FileMissing { .. }),
        );
    }
}

#[test]
fn what_was_appended_survives_the_process_without_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    store.append_commit(1, b"record").unwrap();
    store.put_states(&[(StateId(1), b"row".to_vec())]).unwrap();
    // The files as they are now are what kill -9 leaves.
    let copy = super::directory::copy(dir.path());
    let after = open(copy.path(), false).unwrap();
    assert_eq!(journal(&after), [(1, b"record".to_vec())]);
    assert_eq!(states(&after), [(StateId(1), b"row".to_vec())]);
    assert!(!after.open_state().salvaged);
}

/// Bytes of the files whose names end so.
fn bytes_of(dir: &Path, extension: &str) -> u64 {
    let files = files(dir).into_iter();
    let files = files.filter(|it| it.extension().is_some_and(|it| it == extension));
    let bytes = files.filter_map(|it| Some(fs::metadata(dir.join(it)).ok()?.len()));
    bytes.sum()
}

#[test]
fn commit_records_that_a_checkpoint_drops_are_written_to_the_log_alone() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    let record = vec![1; 1 << 20];
    for number in 1..=160 {
        store.append_commit(number, &record).unwrap();
        if number % 40 == 0 {
            store.drop_journal(number).unwrap();
            // What comes before the dropped ones are gone may go to a file with them.
            store.with(Database::finish_files).unwrap();
        }
        let bytes = bytes_of(dir.path(), "sst");
        assert!(bytes < 1 << 20, "{bytes} bytes after {number} records");
    }
}

#[test]
fn a_checkpoint_ends_though_full_buffers_go_to_files_at_the_time() {
    // One buffer each. The twelfth is full when the checkpoint begins, and with it they go to files.
    const RECORDS: u64 = 12;
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    for number in 1..=RECORDS {
        store.append_commit(number, &vec![1; 9 << 20]).unwrap();
    }
    let (ended, end) = mpsc::sync_channel(1);
    std::thread::spawn(move || ended.send(store.drop_journal(RECORDS)));
    // Far longer than any disk takes: without an end it waits for more commits.
    end.recv_timeout(Duration::from_secs(120)).unwrap().unwrap();
}

#[test]
fn a_checkpoint_gives_back_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    for number in 1..=10 {
        store.append_commit(number, &vec![1; 1 << 20]).unwrap();
    }
    store.drop_journal(10).unwrap();
    // The files go soon, and nobody waits for it.
    let gone = (0..12_000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        bytes_of(dir.path(), "log") < 1 << 20
    });
    assert!(gone, "the log keeps commits that were dropped");
}

#[test]
fn a_second_opening_is_refused_while_the_first_lasts() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), true).unwrap();
    let error = open(dir.path(), true).unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error:?}");
    drop(store);
    open(dir.path(), false).unwrap();
}

#[test]
fn an_interrupted_creation_is_taken_up_again() {
    let dir = tempfile::tempdir().unwrap();
    // What is there before RocksDB has written anything, and the mark of a database not yet born.
    fs::create_dir(dir.path().join("db")).unwrap();
    let boot = options(PathBuf::new(), true).boot;
    let (mut mark, _) =
        crate::storage::watermark::WatermarkFile::open(&dir.path().join("watermark")).unwrap();
    mark.put(Watermark::uninitialized(boot)).unwrap();
    assert!(matches!(
        open(dir.path(), false),
        Err(OpenError::Empty { .. })
    ));
    // The same, and RocksDB has made the database, but nothing is in it yet.
    let layout = DataDir::new(dir.path());
    drop(open_database(&layout, &Arc::default(), true, &mut mark).unwrap());
    assert_eq!(layout.content().unwrap(), DirContent::Uninitialized);
    assert!(matches!(
        open(dir.path(), false),
        Err(OpenError::Empty { .. })
    ));
    assert!(is_new(dir.path()), "it can join a cluster");
    let born = open(dir.path(), true).unwrap();
    assert!(born.open_state().created);
    assert!(!is_new(dir.path()));
    born.close().unwrap();
    assert!(!is_new(dir.path()), "though it has counted nothing");
}

#[test]
fn expired_rows_go_when_files_are_compacted_and_only_by_the_published_clock() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path().to_owned(), true);
    let clocks = options.slot_clocks.clone();
    let store = RocksStore::open(&options).unwrap();
    let row = |expires_ms: u64| [&[0; 5], expires_ms.to_le_bytes().as_slice()].concat();
    store
        .put_states(&[(StateId(1), row(1000)), (StateId(2), row(2000))])
        .unwrap();
    store
        .put_states(&[(StateId(3), b"unreadable".to_vec())])
        .unwrap();
    clocks.publish(SlotTime::from_ms(5000));
    store.compact_states();
    assert_eq!(states(&store).len(), 3, "while no slot is served");
    clocks.open(StateId(1).slot(), -100);
    for (clock_ms, left) in [
        (0, vec![1, 2, 3]),
        (1099, vec![1, 2, 3]),
        (1100, vec![2, 3]),
        (2100, vec![3]),
    ] {
        clocks.publish(SlotTime::from_ms(clock_ms));
        store.compact_states();
        let ids: Vec<u128> = states(&store).iter().map(|(id, _)| id.0).collect();
        assert_eq!(ids, left, "at {clock_ms} ms");
    }
}

#[test]
fn a_directory_that_is_not_in_its_place_any_more_is_told() {
    let changes: [fn(&Path, &Path); 3] = [
        |path, _| fs::remove_dir_all(path).unwrap(),
        |path, beside| fs::rename(path, beside).unwrap(),
        |path, beside| {
            fs::rename(path, beside).unwrap();
            fs::create_dir(path).unwrap();
            fs::copy(beside.join("lock"), path.join("lock")).unwrap();
        },
    ];
    for (n, change) in changes.into_iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let store = open(&path, true).unwrap();
        store.put_meta("clock", b"1").unwrap();
        change(&path, &dir.path().join("beside"));
        let error = store.put_meta("clock", b"2").unwrap_err();
        let is_told = matches!(error, StoreError::Displaced { .. });
        assert!(is_told, "change {n}: {error:?}");
    }
}

#[test]
fn a_store_deletes_nothing_of_what_has_replaced_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    // RocksDB deletes no files with higher numbers than its own.
    for _ in 0..10 {
        open(&path, true).unwrap().close().unwrap();
    }
    let store = open(&path, false).unwrap();
    fs::rename(&path, dir.path().join("beside")).unwrap();
    fs::rename(filled(In::Tables).path(), &path).unwrap();
    let there = files(&path);
    drop(store);
    assert_eq!(files(&path), there);
}

#[test]
fn a_lock_that_is_given_up_in_a_moment_is_waited_for() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path(), true).unwrap().close().unwrap();
    // As a program does that was started before the directory was closed.
    let held = fs::File::open(dir.path().join("lock")).unwrap();
    // Waits: what another test starts just now may hold it in the same way.
    held.lock().unwrap();
    let release = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(30));
        drop(held);
    });
    open(dir.path(), false).unwrap();
    release.join().unwrap();
}
