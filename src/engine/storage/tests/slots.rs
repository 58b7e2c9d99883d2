//! Acceptor states, manifests and whole-slot writes, on both stores and with a crash at every
//! point.

use std::fs;
use std::path::{Path, PathBuf};

use ratelimit_core::types::{Slot, SlotSet, StateId};

use super::conformance::{
    MemoryHarness, RocksHarness, StoreHarness, options, states, test_every_store,
};
use super::fixtures::copy;
use crate::storage::memory::MemoryStore;
use crate::storage::rocks::RocksStore;
use crate::storage::store::{
    MAX_INSTALL_BATCH_BYTES, SlotWrite, StateRow, Store, StoreError, install_batches,
};

pub(super) fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

/// Row `n` of a slot. 0 is the slot's first possible id, and 255 its last.
pub(super) fn row(slot_number: u16, n: u8, byte: u8) -> StateRow {
    let offset = match n {
        0 => 0,
        u8::MAX => (1 << 116) - 1,
        n => u128::from(n),
    };
    (
        StateId(StateId::first_in_slot(slot(slot_number)).0 | offset),
        vec![byte; 5],
    )
}

pub(super) fn install_of(slot_number: u16, byte: u8, rows: Option<Vec<StateRow>>) -> SlotWrite {
    SlotWrite {
        slot: slot(slot_number),
        acceptor_state: vec![byte; 3],
        manifest: vec![byte; 2],
        rows,
    }
}

fn acceptor_states_are_stored_per_slot_and_read_in_order<H: StoreHarness>() {
    let mut harness = H::create();
    let acceptor_state = |slot_number, byte| (slot(slot_number), vec![byte; 4]);
    harness.store().put_acceptor_states(&[]).unwrap();
    assert_eq!(harness.store().acceptor_states().unwrap(), []);
    let first = [
        acceptor_state(4095, 1),
        acceptor_state(0, 1),
        acceptor_state(70, 1),
    ];
    harness.store().put_acceptor_states(&first).unwrap();
    harness
        .store()
        .put_acceptor_states(&[acceptor_state(70, 2)])
        .unwrap();
    // Names that sort just before and after the prefix must not be included.
    harness.store().put_meta("registe", b"before").unwrap();
    harness.store().put_meta("registf", b"after").unwrap();
    for _ in 0..2 {
        let expected = [
            acceptor_state(0, 1),
            acceptor_state(70, 2),
            acceptor_state(4095, 1),
        ];
        assert_eq!(harness.store().acceptor_states().unwrap(), expected);
        assert_eq!(harness.store().slot_manifests().unwrap(), []);
        harness.reopen();
    }
}

fn writing_manifests_leaves_rows_and_acceptor_states_unchanged<H: StoreHarness>() {
    let mut harness = H::create();
    let rows = vec![row(7, 0, 1), row(7, 9, 1)];
    let installs = [install_of(7, 1, Some(rows.clone())), install_of(8, 1, None)];
    harness.store().install(&installs).unwrap();
    harness.store().put_slot_manifests(&[]).unwrap();
    harness
        .store()
        .put_slot_manifests(&[(slot(7), vec![5; 4])])
        .unwrap();
    for _ in 0..2 {
        let manifests = [(slot(7), vec![5; 4]), (slot(8), vec![1; 2])];
        assert_eq!(harness.store().slot_manifests().unwrap(), manifests);
        let acceptor_states = [7, 8].map(|slot_number| (slot(slot_number), vec![1; 3]));
        assert_eq!(harness.store().acceptor_states().unwrap(), acceptor_states);
        assert_eq!(states(harness.store()), rows);
        harness.reopen();
    }
}

fn an_install_replaces_the_rows_of_its_slots_only<H: StoreHarness>() {
    let mut harness = H::create();
    let all = |slot_number, byte| {
        [
            row(slot_number, 0, byte),
            row(slot_number, 9, byte),
            row(slot_number, u8::MAX, byte),
        ]
    };
    for slot_number in [6, 7, 8, 4095] {
        harness.store().put_states(&all(slot_number, 1)).unwrap();
    }
    let new = vec![row(7, 0, 2), row(7, 5, 2)];
    let last = vec![row(4095, 5, 2)];
    let installs = [
        install_of(7, 2, Some(new.clone())),
        install_of(8, 2, None),
        install_of(4095, 2, Some(last.clone())),
    ];
    harness.store().install(&installs).unwrap();
    let expected = [&all(6, 1)[..], &new, &all(8, 1), &last].concat();
    for _ in 0..2 {
        assert_eq!(states(harness.store()), expected);
        let values =
            |byte, len| [7, 8, 4095].map(|slot_number| (slot(slot_number), vec![byte; len]));
        assert_eq!(harness.store().acceptor_states().unwrap(), values(2, 3));
        assert_eq!(harness.store().slot_manifests().unwrap(), values(2, 2));
        harness.reopen();
    }
}

fn a_dropped_slot_keeps_only_its_acceptor_state<H: StoreHarness>() {
    let mut harness = H::create();
    let rows = |slot_number| vec![row(slot_number, 0, 1), row(slot_number, u8::MAX, 1)];
    let installs =
        [0, 7, 8, 4095].map(|slot_number| install_of(slot_number, 1, Some(rows(slot_number))));
    harness.store().install(&installs).unwrap();
    let dropped: SlotSet = [0, 7, 4095].map(slot).into_iter().collect();
    harness.store().drop_slots(&dropped, b"gone").unwrap();
    harness.store().put_states(&[row(7, 3, 4)]).unwrap();
    for _ in 0..2 {
        let remaining = [vec![row(7, 3, 4)], rows(8)].concat();
        assert_eq!(states(harness.store()), remaining);
        assert_eq!(harness.store().acceptor_states().unwrap().len(), 4);
        let manifests = harness.store().slot_manifests().unwrap();
        let dropped_manifests = manifests.iter().filter(|(_, manifest)| manifest == b"gone");
        assert!(dropped_manifests.map(|(slot, _)| *slot).eq(dropped.iter()));
        harness.reopen();
    }
}

fn slot_rows_pages_through_exactly_one_slot<H: StoreHarness>() {
    let harness = H::create();
    for slot_number in [6, 7, 8] {
        let rows: Vec<_> = [0, 1, 2, 3, u8::MAX].map(|n| row(slot_number, n, 1)).into();
        harness.store().put_states(&rows).unwrap();
    }
    let row_bytes = 16 + 5;
    for (max_bytes, page) in [(0, 1), (2 * row_bytes, 2), (1 << 20, 5)] {
        let mut seen = Vec::new();
        let mut after = None;
        loop {
            let rows = harness
                .store()
                .slot_rows(slot(7), after, max_bytes)
                .unwrap();
            let Some((last, _)) = rows.last() else { break };
            assert!(rows.len() <= page);
            after = Some(*last);
            seen.extend(rows);
        }
        let expected = [0, 1, 2, 3, u8::MAX].map(|n| row(7, n, 1));
        assert_eq!(seen, expected);
    }
    let none = harness.store().slot_rows(slot(9), None, 100).unwrap();
    assert_eq!(none, []);
}

fn a_closed_store_rejects_slot_operations<H: StoreHarness>() {
    let harness = H::create();
    let store = harness.store();
    store.close().unwrap();
    let results = [
        store.put_acceptor_states(&[]),
        store.acceptor_states().map(drop),
        store.slot_manifests().map(drop),
        store.install(&[install_of(1, 1, None)]),
        store.drop_slots(&SlotSet::EMPTY, b""),
        store.slot_rows(slot(1), None, 1).map(drop),
    ];
    for (index, result) in results.into_iter().enumerate() {
        assert!(matches!(result, Err(StoreError::Closed)), "call {index}");
    }
}

test_every_store!(
    acceptor_states_are_stored_per_slot_and_read_in_order,
    writing_manifests_leaves_rows_and_acceptor_states_unchanged,
    an_install_replaces_the_rows_of_its_slots_only,
    a_dropped_slot_keeps_only_its_acceptor_state,
    slot_rows_pages_through_exactly_one_slot,
    a_closed_store_rejects_slot_operations,
);

const SLOTS: u16 = 10;

/// Slots so large that only a few fit into each batch.
fn large(byte: u8) -> Vec<SlotWrite> {
    let rows = |slot_number| {
        (1..=byte + 3).map(move |n| {
            (
                row(slot_number, n, byte).0,
                vec![byte; MAX_INSTALL_BATCH_BYTES / 14],
            )
        })
    };
    (0..SLOTS)
        .map(|slot_number| install_of(slot_number, byte, Some(rows(slot_number).collect())))
        .collect()
}

/// How many slots match `new`. Asserts that all others match `old`.
fn count_new(store: &impl Store, old: &[SlotWrite], new: &[SlotWrite]) -> usize {
    let acceptor_states = store.acceptor_states().unwrap();
    let manifests = store.slot_manifests().unwrap();
    let rows = states(store);
    let found = acceptor_states
        .into_iter()
        .zip(manifests)
        .map(|(acceptor_state, manifest)| {
            assert_eq!(acceptor_state.0, manifest.0);
            let rows = rows.iter().filter(|(id, _)| id.slot() == acceptor_state.0);
            SlotWrite {
                slot: acceptor_state.0,
                acceptor_state: acceptor_state.1,
                manifest: manifest.1,
                rows: Some(rows.cloned().collect()),
            }
        });
    let found: Vec<_> = found.collect();
    assert_eq!(found.len(), old.len());
    let is_new = found
        .iter()
        .zip(old.iter().zip(new))
        .map(|(found, (old, new))| {
            assert!(found == old || found == new, "{} is mixed", found.slot);
            found == new
        });
    is_new.filter(|is_new| *is_new).count()
}

#[test]
fn installs_are_batched_without_splitting_a_slot() {
    let slots = large(1);
    let writes: Vec<_> = install_batches(&slots).map(<[_]>::len).collect();
    assert_eq!(writes, [3, 3, 3, 1]);
    assert!(install_batches(&[]).next().is_none());
}

#[test]
fn a_crash_at_any_point_of_an_installation_leaves_each_slot_old_or_new() {
    let old = large(1);
    let new = large(2);
    let writes = install_batches(&new).count() as u64;
    let mut counts = std::collections::BTreeSet::new();
    for failing in 1..=writes + 1 {
        for seed in 0..6 {
            let store = MemoryStore::new();
            store.install(&old).unwrap();
            if failing <= writes {
                store.fail_write(failing);
            } else {
                store.fail_sync(1);
            }
            store.install(&new).unwrap_err();
            counts.insert(count_new(&store.power_loss(seed), &old, &new));
            let store = MemoryStore::new();
            store.install(&old).unwrap();
            store.install(&new).unwrap();
            let after = store.power_loss(seed);
            assert_eq!(
                count_new(&after, &old, &new),
                new.len(),
                "the install must be synced"
            );
        }
    }
    assert!(counts.len() > 2, "{counts:?}");
}

#[test]
fn dropping_slots_is_atomic_and_synced() {
    let rows = |slot_number| vec![row(slot_number, 1, 1)];
    let all: SlotSet = [1, 2].map(slot).into_iter().collect();
    for seed in 0..8 {
        let store = MemoryStore::new();
        let installs =
            [1, 2].map(|slot_number| install_of(slot_number, 1, Some(rows(slot_number))));
        store.install(&installs).unwrap();
        if seed % 2 == 0 {
            store.fail_sync(1);
            store.drop_slots(&all, b"gone").unwrap_err();
        } else {
            store.drop_slots(&all, b"gone").unwrap();
        }
        let after = store.power_loss(seed);
        let manifests = after.slot_manifests().unwrap();
        let dropped_manifests = manifests
            .iter()
            .filter(|(_, manifest)| manifest == b"gone")
            .count();
        let remaining = states(&after).len();
        assert!(
            (dropped_manifests, remaining) == (2, 0)
                || seed % 2 == 0 && (dropped_manifests, remaining) == (0, 2)
        );
    }
}

fn last_wal(dir: &Path) -> PathBuf {
    let files = fs::read_dir(dir.join("database")).unwrap();
    let paths = files.map(|file| file.unwrap().path());
    let wal_files = paths.filter(|path| path.extension().is_some_and(|ext| ext == "log"));
    wal_files.max().unwrap()
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_wal_torn_anywhere_leaves_each_slot_old_or_new() {
    let small = |byte: u8| {
        let rows = |slot_number| Some((1..=byte * 9).map(|n| row(slot_number, n, byte)).collect());
        let slots = (0..4).map(|slot_number| install_of(slot_number, byte, rows(slot_number)));
        slots.collect::<Vec<_>>()
    };
    let old = small(1);
    let new = small(2);
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(&options(dir.path().to_owned(), true)).unwrap();
    store.install(&old).unwrap();
    // The flush starts a new WAL file.
    store.flush_meta_now();
    let wal = last_wal(dir.path());
    let before = fs::metadata(&wal).unwrap().len();
    // Write one batch per slot, and crash before the sync.
    for slot in &new {
        store
            .with(|db| db.write_slots(std::slice::from_ref(slot)))
            .unwrap();
    }
    let after = fs::metadata(&wal).unwrap().len();
    assert!(after > before + 2000);
    let mut counts = Vec::new();
    let cuts = (before..after).step_by(61).chain([after]);
    for cut in cuts {
        let torn = copy(dir.path());
        let wal = last_wal(torn.path());
        fs::File::options()
            .write(true)
            .open(wal)
            .unwrap()
            .set_len(cut)
            .unwrap();
        let store = RocksStore::open(&options(torn.path().to_owned(), false)).unwrap();
        counts.push(count_new(&store, &old, &new));
    }
    assert!(counts.is_sorted());
    assert_eq!((counts[0], counts.last()), (0, Some(&new.len())));
    counts.dedup();
    assert_eq!(counts, [0, 1, 2, 3, 4]);
}

#[test]
fn acceptor_states_survive_any_damage_to_the_wal() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(&options(dir.path().to_owned(), true)).unwrap();
    store
        .put_acceptor_states(&[(slot(1), vec![1]), (slot(2), vec![1])])
        .unwrap();
    store
        .install(&[install_of(2, 2, Some(vec![row(2, 1, 2)]))])
        .unwrap();
    store
        .drop_slots(&[slot(3)].into_iter().collect(), b"gone")
        .unwrap();
    let expected = (
        store.acceptor_states().unwrap(),
        store.slot_manifests().unwrap(),
    );
    store.append_commit(1, &[7; 500]).unwrap();
    store.close().unwrap();
    for file in fs::read_dir(dir.path().join("database")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|ext| ext == "log") {
            let mut bytes = fs::read(&path).unwrap();
            for byte in &mut bytes {
                *byte ^= 0x55;
            }
            fs::write(&path, bytes).unwrap();
        }
    }
    let store = RocksStore::open(&options(dir.path().to_owned(), false)).unwrap();
    let found = (
        store.acceptor_states().unwrap(),
        store.slot_manifests().unwrap(),
    );
    assert_eq!(found, expected);
}

#[test]
fn an_unreadable_acceptor_state_is_named_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(&options(dir.path().to_owned(), true)).unwrap();
    store.put_acceptor_states(&[(slot(1), vec![1])]).unwrap();
    store.put_meta("acceptor/4096", b"").unwrap();
    let unreadable = store.acceptor_states().unwrap_err();
    let StoreError::MetaUnreadable { name } = unreadable else {
        panic!("{unreadable:?}")
    };
    assert_eq!(name, "acceptor/4096");
}
