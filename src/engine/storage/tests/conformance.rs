//! The [`Store`] contract, tested against both `MemoryStore` and RocksDB, before and after
//! reopening.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use ratelimit_core::types::{ClusterVersion, NodeId, StateId};

use crate::storage::memory::MemoryStore;
use crate::storage::meta::NodeIdentity;
use crate::storage::open::StoreOptions;
use crate::storage::rocks::RocksStore;
use crate::storage::store::{ALL_IDS, ScanOutcome, StateRow, Store, StoreError};
use crate::storage::watermark::{BootId, Watermark};

/// Creates and reopens one kind of store.
pub(super) trait StoreHarness {
    type Store: Store;
    fn create() -> Self;
    fn store(&self) -> &Self::Store;
    /// Closes the store and opens it again.
    fn reopen(&mut self);
}

pub(super) struct MemoryHarness(MemoryStore);

impl StoreHarness for MemoryHarness {
    type Store = MemoryStore;

    fn create() -> Self {
        Self(MemoryStore::new())
    }

    fn store(&self) -> &MemoryStore {
        &self.0
    }

    fn reopen(&mut self) {
        self.0.close().unwrap();
        self.0 = self.0.kill();
    }
}

pub(super) struct RocksHarness {
    store: Option<RocksStore>,
    dir: tempfile::TempDir,
}

pub(super) fn options(path: PathBuf, create: bool) -> StoreOptions {
    StoreOptions {
        path,
        create,
        initial_version: ClusterVersion::NEWEST,
        supported_version: ClusterVersion::NEWEST,
        new_identity: NodeIdentity {
            node: NodeId(5),
            cluster: 6,
            key_secret: [7; 16],
            slot_count: 4096,
            bootstrapped: true,
        },
        boot: BootId(8),
        slot_clocks: Arc::default(),
    }
}

impl StoreHarness for RocksHarness {
    type Store = RocksStore;

    fn create() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(&options(dir.path().to_owned(), true)).unwrap();
        Self {
            store: Some(store),
            dir,
        }
    }

    fn store(&self) -> &RocksStore {
        self.store.as_ref().unwrap()
    }

    fn reopen(&mut self) {
        self.store().close().unwrap();
        // Closing releases the directory, even though the old store has not been dropped yet.
        let opened = RocksStore::open(&options(self.dir.path().to_owned(), false)).unwrap();
        self.store = Some(opened);
    }
}

pub(super) fn states(store: &impl Store) -> Vec<StateRow> {
    states_in(store, ALL_IDS)
}

fn states_in(store: &impl Store, ids: RangeInclusive<StateId>) -> Vec<StateRow> {
    let mut rows = Vec::new();
    let scan = store
        .scan_states(ids, &mut |id, row| rows.push((id, row.to_vec())))
        .unwrap();
    assert_eq!(scan, ScanOutcome::Complete);
    rows
}

pub(super) fn journal(store: &impl Store) -> Vec<(u64, Vec<u8>)> {
    let mut records = Vec::new();
    let scan = store.scan_journal(&mut |seq, record| records.push((seq, record.to_vec())));
    assert_eq!(scan.unwrap(), ScanOutcome::Complete);
    records
}

fn an_empty_store_holds_nothing<H: StoreHarness>() {
    let mut harness = H::create();
    for created in [true, false] {
        assert_eq!(harness.store().open_state().created, created);
        assert_eq!(harness.store().meta("clock").unwrap(), None);
        assert_eq!(harness.store().state(StateId(1)).unwrap(), None);
        assert_eq!(harness.store().journal_floor().unwrap(), 0);
        assert_eq!(states(harness.store()), []);
        assert_eq!(journal(harness.store()), []);
        harness.reopen();
    }
}

fn the_last_value_written_under_a_name_wins<H: StoreHarness>() {
    let mut harness = H::create();
    harness.store().put_meta("clock", b"1").unwrap();
    harness.store().put_meta("clock", b"2").unwrap();
    harness.store().put_meta("empty", b"").unwrap();
    for _ in 0..2 {
        assert_eq!(harness.store().meta("clock").unwrap(), Some(b"2".to_vec()));
        assert_eq!(harness.store().meta("empty").unwrap(), Some(Vec::new()));
        harness.reopen();
    }
}

fn the_journal_is_scanned_in_sequence_order<H: StoreHarness>() {
    let mut harness = H::create();
    let seqs = [
        1,
        2,
        3,
        255,
        256,
        65_536,
        u64::from(u32::MAX) + 1,
        u64::MAX - 1,
    ];
    let expected: Vec<_> = seqs.map(|n| (n, n.to_string().into_bytes())).to_vec();
    for (seq, record) in &expected {
        harness.store().append_commit(*seq, record).unwrap();
    }
    for _ in 0..2 {
        assert_eq!(journal(harness.store()), expected);
        harness.reopen();
    }
}

fn rows_are_scanned_in_id_order_and_the_last_write_wins<H: StoreHarness>() {
    let mut harness = H::create();
    let row = |id: u128, byte| (StateId(id), vec![byte; 3]);
    let store = harness.store();
    store
        .put_states(&[row(1 << 127, 1), row(256, 1), row(255, 1)])
        .unwrap();
    store.put_states(&[row(256, 2), row(0, 2)]).unwrap();
    store.put_states(&[]).unwrap();
    let expected = [row(0, 2), row(255, 1), row(256, 2), row(1 << 127, 1)];
    for _ in 0..2 {
        assert_eq!(states(harness.store()), expected);
        for (ids, rows) in [(0..=254, 0..1), (255..=256, 1..3), (257..=u128::MAX, 3..4)] {
            let ids = StateId(*ids.start())..=StateId(*ids.end());
            assert_eq!(states_in(harness.store(), ids), expected[rows]);
        }
        assert_eq!(
            harness.store().state(StateId(256)).unwrap(),
            Some(vec![2; 3])
        );
        assert_eq!(harness.store().state(StateId(9)).unwrap(), None);
        harness.reopen();
    }
}

fn the_journal_is_dropped_up_to_the_floor_and_no_further<H: StoreHarness>() {
    let mut harness = H::create();
    for seq in 1..=10 {
        harness.store().append_commit(seq, &[1; 100]).unwrap();
    }
    harness.store().drop_journal(0).unwrap();
    harness.store().drop_journal(7).unwrap();
    harness.store().drop_journal(4).unwrap();
    for _ in 0..2 {
        let seqs: Vec<_> = journal(harness.store())
            .into_iter()
            .map(|(n, _)| n)
            .collect();
        assert_eq!(seqs, [8, 9, 10]);
        assert_eq!(harness.store().journal_floor().unwrap(), 7);
        harness.reopen();
    }
}

fn the_watermark_is_found_by_the_next_process<H: StoreHarness>() {
    let mut harness = H::create();
    harness.store().put_watermark(3, false).unwrap();
    harness.store().put_watermark(4, true).unwrap();
    let boot = harness.store().open_state().boot;
    harness.reopen();
    let expected = Watermark {
        synced: 4,
        clean: true,
        boot,
    };
    assert_eq!(harness.store().open_state().watermark, Some(expected));
}

fn marking_unsynced_writes_lost_looks_like_a_power_loss_to_the_next_process<H: StoreHarness>() {
    let mut harness = H::create();
    harness.store().put_watermark(3, true).unwrap();
    harness.store().mark_unsynced_lost().unwrap();
    harness.reopen();
    let opened = harness.store().open_state();
    let watermark = opened.watermark.unwrap();
    assert!(watermark.synced == 3 && !watermark.clean && watermark.boot != opened.boot);
    // The mark does not carry over to the next process's own watermarks.
    harness.store().put_watermark(4, true).unwrap();
    harness.reopen();
    let opened = harness.store().open_state();
    assert_eq!(opened.watermark.unwrap().boot, opened.boot);
}

fn a_closed_store_rejects_every_call_except_close<H: StoreHarness>() {
    let harness = H::create();
    let store = harness.store();
    store.close().unwrap();
    store.close().unwrap();
    let results = [
        store.meta("x").map(drop),
        store.put_meta("x", b""),
        store.append_commit(1, b""),
        store.sync(),
        store.put_states(&[(StateId(1), Vec::new())]),
        store.state(StateId(1)).map(drop),
        store.scan_states(ALL_IDS, &mut |_, _| ()).map(drop),
        store.scan_journal(&mut |_, _| ()).map(drop),
        store.drop_journal(1),
        store.journal_floor().map(drop),
        store.put_watermark(1, true),
    ];
    for (index, result) in results.into_iter().enumerate() {
        assert!(
            matches!(result, Err(StoreError::Closed)),
            "call {index}: {result:?}"
        );
    }
}

/// Defines a test of each generic function for each kind of store.
macro_rules! test_every_store {
    ($($case:ident),* $(,)?) => {
        mod memory {
            $(#[test] fn $case() { super::$case::<super::MemoryHarness>(); })*
        }
        mod rocks {
            $(#[test] fn $case() { super::$case::<super::RocksHarness>(); })*
        }
    };
}
pub(super) use test_every_store;

test_every_store!(
    an_empty_store_holds_nothing,
    the_last_value_written_under_a_name_wins,
    the_journal_is_scanned_in_sequence_order,
    rows_are_scanned_in_id_order_and_the_last_write_wins,
    the_journal_is_dropped_up_to_the_floor_and_no_further,
    the_watermark_is_found_by_the_next_process,
    marking_unsynced_writes_lost_looks_like_a_power_loss_to_the_next_process,
    a_closed_store_rejects_every_call_except_close,
);
