//! Recovery and checkpoints on a `MemoryStore`: what survives each kind of crash, and which losses
//! are reported.

use parking_lot::Mutex;
use proptest::prelude::*;
use ratelimit_core::types::StateId;

use crate::storage::checkpoint::{CheckpointSource, CheckpointStats};
use crate::storage::fail_stop::{FailStop, StorageFailed};
use crate::storage::memory::MemoryStore;
use crate::storage::record;
use crate::storage::recovery::{
    BadRecord, CommitLoss, MAX_BAD_ROWS, RecoveryReport, RecoverySink, recover,
};
use crate::storage::row_writer::{RowLock, RowWriter};
use crate::storage::store::{StateRow, Store};

const STATES: usize = 8;

/// Counters whose changes are committed as absolute values, like the table's.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Counters([u8; STATES]);

impl RecoverySink for Counters {
    fn load_row(&mut self, id: StateId, row: &[u8]) -> Result<(), BadRecord> {
        let [value] = row else {
            let reason = "not one byte".to_owned();
            return Err(BadRecord { reason });
        };
        self.0[usize::try_from(id.0).unwrap() % STATES] = *value;
        Ok(())
    }

    fn replay(&mut self, _seq: u64, record: &[u8]) -> Result<(), BadRecord> {
        let [state, value] = record else {
            let reason = "not two bytes".to_owned();
            return Err(BadRecord { reason });
        };
        self.0[usize::from(*state) % STATES] = *value;
        Ok(())
    }
}

/// A checkpoint source that yields two rows at a time.
struct Unsaved(Mutex<Vec<StateRow>>);

impl CheckpointSource for Unsaved {
    type Cursor = ();

    fn next_unsaved(&self, (): &mut (), rows: &mut Vec<StateRow>) -> bool {
        let mut remaining = self.0.lock();
        let taken = remaining.len().min(2);
        rows.extend(remaining.drain(..taken));
        taken > 0
    }

    fn positions(&self, committed: u64) -> Vec<u8> {
        committed.to_le_bytes().to_vec()
    }

    fn mark_saved(&self, _rows: &[StateRow]) {}
}

fn checkpoint(
    store: &MemoryStore,
    source: &Unsaved,
    fail_stop: &FailStop,
    through: u64,
) -> Result<CheckpointStats, StorageFailed> {
    let lock = &RowLock::default();
    RowWriter {
        store,
        lock,
        fail_stop,
    }
    .checkpoint(source, through)
}

fn rows_of(counters: &Counters) -> Unsaved {
    let rows = counters.0.iter().enumerate();
    Unsaved(Mutex::new(
        rows.map(|(id, value)| (StateId(id as u128), vec![*value]))
            .collect(),
    ))
}

fn append(store: &MemoryStore, seq: u64, previous: u64, content: &[u8]) {
    let mut stored = Vec::new();
    record::begin(&mut stored);
    stored.extend_from_slice(content);
    record::finish(&mut stored, seq, previous);
    store.append_commit(seq, &stored).unwrap();
}

fn read(store: &MemoryStore) -> (RecoveryReport, Counters) {
    let mut counters = Counters::default();
    let recovery = recover(store, &mut counters).unwrap();
    (recovery, counters)
}

#[derive(Debug, Clone)]
enum Step {
    Change { state: u8, value: u8 },
    EmptyCommit,
    Sync,
    Checkpoint,
    Kill,
    PowerLoss(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..u8::try_from(STATES).unwrap(), any::<u8>()).prop_map(|(state, value)| Step::Change { state, value }),
        1 => Just(Step::EmptyCommit),
        2 => Just(Step::Sync),
        2 => Just(Step::Checkpoint),
        1 => Just(Step::Kill),
        1 => any::<u64>().prop_map(Step::PowerLoss),
    ]
}

/// A node that commits one change at a time, and the history of its counters.
struct Node {
    store: MemoryStore,
    counters: Counters,
    /// The counters at the last sync, and after each commit since.
    since_sync: Vec<Counters>,
    next_seq: u64,
    last_written: u64,
}

impl Node {
    fn apply(&mut self, step: &Step) {
        match step {
            Step::Change { state, value } => {
                self.counters.0[usize::from(*state)] = *value;
                append(
                    &self.store,
                    self.next_seq,
                    self.last_written,
                    &[*state, *value],
                );
                self.last_written = self.next_seq;
                self.next_seq += 1;
                self.since_sync.push(self.counters.clone());
            }
            Step::EmptyCommit => self.next_seq += 1,
            Step::Sync => {
                self.store.sync().unwrap();
                self.store.put_watermark(self.last_written, false).unwrap();
                self.since_sync = vec![self.counters.clone()];
            }
            Step::Checkpoint => {
                let source = rows_of(&self.counters);
                checkpoint(&self.store, &source, &FailStop::new(), self.next_seq - 1).unwrap();
                self.since_sync = vec![self.counters.clone()];
            }
            Step::Kill => {
                self.store = self.store.kill();
                let recovery = self.recover();
                assert!(!recovery.rebooted);
                assert_eq!(Some(&self.counters), self.since_sync.last());
            }
            Step::PowerLoss(seed) => {
                self.store = self.store.power_loss(*seed);
                let recovery = self.recover();
                assert!(recovery.rebooted);
                assert!(
                    self.since_sync.contains(&self.counters),
                    "{:?}",
                    self.counters
                );
                self.since_sync = vec![self.counters.clone()];
            }
        }
    }

    fn recover(&mut self) -> RecoveryReport {
        let (recovery, counters) = read(&self.store);
        assert_eq!(recovery.lost_commits, None);
        assert_eq!(recovery.bad_rows, []);
        assert!(recovery.unclean);
        self.counters = counters;
        self.next_seq = recovery.next_commit;
        self.last_written = recovery.next_commit - 1;
        self.store.put_watermark(self.last_written, false).unwrap();
        recovery
    }
}

proptest! {
    #[test]
    fn any_crash_preserves_what_the_store_promises(steps in prop::collection::vec(step(), 1..60)) {
        let store = MemoryStore::new();
        store.put_watermark(0, false).unwrap();
        let mut node = Node {
            store,
            counters: Counters::default(),
            since_sync: vec![Counters::default()],
            next_seq: 1,
            last_written: 0,
        };
        for step in &steps {
            node.apply(step);
        }
    }
}

#[test]
fn a_checkpoint_writes_all_rows_and_drops_only_what_was_committed_before() {
    let store = MemoryStore::new();
    for seq in 1..=5 {
        append(&store, seq, seq - 1, &[0, 9]);
    }
    let source = rows_of(&Counters([1; STATES]));
    let stats = checkpoint(&store, &source, &FailStop::new(), 3).unwrap();
    assert_eq!(
        stats,
        CheckpointStats {
            rows: STATES as u64,
            through: 3
        }
    );
    let (recovery, counters) = read(&store.kill());
    assert_eq!(
        (recovery.rows, recovery.records, recovery.next_commit),
        (STATES as u64, 2, 6)
    );
    assert_eq!(counters, Counters([9, 1, 1, 1, 1, 1, 1, 1]));
}

#[test]
fn a_failed_checkpoint_trips_the_latch_and_drops_nothing() {
    for fail_write in 1..=5 {
        let store = MemoryStore::new();
        append(&store, 1, 0, &[0, 9]);
        store.fail_write(fail_write);
        let fail_stop = FailStop::new();
        let source = rows_of(&Counters([1; STATES]));
        assert_eq!(
            checkpoint(&store, &source, &fail_stop, 1),
            Err(StorageFailed)
        );
        assert!(fail_stop.is_tripped());
        assert_eq!(
            checkpoint(&store, &source, &fail_stop, 1),
            Err(StorageFailed)
        );
        assert_eq!(read(&store.kill()).0.records, 1, "write {fail_write}");
    }
}

/// Fills a store, kills it, and asserts which loss recovery reports.
fn assert_loss(fill: impl FnOnce(&MemoryStore), expected: Option<&CommitLoss>) {
    let store = MemoryStore::new();
    store.put_watermark(0, false).unwrap();
    fill(&store);
    let (recovery, _) = read(&store.kill());
    assert_eq!(recovery.lost_commits.as_ref(), expected, "{recovery:?}");
}

#[test]
fn gaps_in_sequence_numbers_are_fine_if_no_record_refers_to_them() {
    assert_loss(|_| (), None);
    assert_loss(
        |store| {
            append(store, 1, 0, &[0, 1]);
            append(store, 4, 1, &[0, 2]);
        },
        None,
    );
    assert_loss(
        |store| {
            store.drop_journal(3).unwrap();
            append(store, 4, 1, &[0, 2]);
        },
        None,
    );
}

#[test]
fn a_missing_predecessor_is_reported() {
    let gap = |missing, number| CommitLoss::Gap { missing, number };
    assert_loss(
        |store| {
            append(store, 1, 0, &[0, 1]);
            append(store, 3, 2, &[0, 2]);
        },
        Some(&gap(2, 3)),
    );
    assert_loss(|store| append(store, 2, 1, &[0, 2]), Some(&gap(1, 2)));
}

#[test]
fn a_damaged_record_is_reported() {
    let bad = |reason: &str| {
        let reason = reason.to_owned();
        CommitLoss::BadCommit { number: 1, reason }
    };
    assert_loss(
        |store| append(store, 1, 0, &[0, 1, 2]),
        Some(&bad("not two bytes")),
    );
    assert_loss(
        |store| store.append_commit(1, &[0, 1]).unwrap(),
        Some(&bad("its header does not match its sequence number")),
    );
}

#[test]
fn a_journal_that_ends_below_the_watermark_is_reported() {
    let fill = |synced| {
        move |store: &MemoryStore| {
            append(store, 2, 0, &[0, 1]);
            store.put_watermark(synced, false).unwrap();
        }
    };
    assert_loss(fill(2), None);
    assert_loss(
        fill(3),
        Some(&CommitLoss::BelowWatermark { last: 2, synced: 3 }),
    );
    let (recovery, _) = read(&MemoryStore::new().kill());
    assert_eq!(recovery.lost_commits, Some(CommitLoss::NoWatermark));
}

#[test]
fn the_next_commit_is_above_all_that_were_synced() {
    let store = MemoryStore::new();
    append(&store, 3, 0, &[0, 1]);
    store.put_watermark(7, false).unwrap();
    assert_eq!(read(&store.kill()).0.next_commit, 8);
}

#[test]
fn bad_rows_are_reported_individually_up_to_a_limit_and_then_as_a_total_loss() {
    for (bad, is_total_loss) in [(1, false), (MAX_BAD_ROWS, false), (MAX_BAD_ROWS + 1, true)] {
        let store = MemoryStore::new();
        store.put_watermark(0, true).unwrap();
        store.put_states(&[(StateId(1 << 60), vec![1])]).unwrap();
        let rows: Vec<_> = (0..bad)
            .map(|id| (StateId(id as u128), Vec::new()))
            .collect();
        store.put_states(&rows).unwrap();
        let (recovery, _) = read(&store.kill());
        assert_eq!(recovery.bad_rows.len(), bad.min(MAX_BAD_ROWS));
        assert_eq!(
            recovery.lost_commits == Some(CommitLoss::ManyBadRows),
            is_total_loss
        );
        assert_eq!(recovery.rows, 1);
    }
}
