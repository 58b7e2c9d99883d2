use std::collections::BTreeMap;
use std::sync::Arc;

use ratelimit_algorithm::reservation::Reservations;
use ratelimit_algorithm::{KeyState, Quarantine};
use ratelimit_core::policy::{Durability, Limit, Limits};
use ratelimit_core::types::NodeId;

use super::*;
use crate::Engine;
use crate::storage::memory::MemoryStore;
use crate::storage::recovery::{RecoveryReport, recover};
use crate::storage::store::{ALL_IDS, StateRow};
use crate::table::codec::{encode_row, quarantine_row};
use crate::table::{FuzzySnapshot, TableCapacity};
use crate::test_util::{check_all, open_on, open_with, policies};

/// Recovers the engine's store with `threads` threads, and returns the report and the resulting
/// rows.
fn recovered(engine: &Engine, threads: usize) -> (RecoveryReport, BTreeMap<StateId, Vec<u8>>) {
    recovered_into(engine.table().evictor().capacity(), engine, threads)
}

/// Like [`recovered`], into a table of the given capacity.
fn recovered_into(
    capacity: TableCapacity,
    engine: &Engine,
    threads: usize,
) -> (RecoveryReport, BTreeMap<StateId, Vec<u8>>) {
    try_recover_into(capacity, engine, threads).unwrap()
}

/// Returns `None` if a read fails.
fn try_recover_table(
    capacity: TableCapacity,
    engine: &Engine,
    threads: usize,
) -> Option<(Table, RecoveryReport)> {
    let table = Table::new(capacity, 1, NodeId(1), Arc::default());
    Slot::all().for_each(|slot| table.slots().load_without_manifest(slot));
    let mut loader = TableLoader::new(&table, &**engine.store(), SlotTime::ZERO);
    loader.threads = threads;
    let report = recover(&**engine.store(), &mut loader).ok()?;
    drop(loader);
    Some((table, report))
}

/// Like [`recovered_into`], but returns `None` if a read fails.
fn try_recover_into(
    capacity: TableCapacity,
    engine: &Engine,
    threads: usize,
) -> Option<(RecoveryReport, BTreeMap<StateId, Vec<u8>>)> {
    let (table, report) = try_recover_table(capacity, engine, threads)?;
    let mut snapshot = FuzzySnapshot::new(Slot::all().collect());
    let stored = engine.slots().stored_rows();
    let mut rows = Vec::new();
    while snapshot.next_chunk(&table, stored, &mut rows).ok()? {}
    Some((report, rows.into_iter().collect()))
}

#[tokio::test]
async fn the_thread_count_does_not_affect_which_rows_are_loaded_or_reported_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    assert!(check_all(&engine).iter().all(|result| *result == Ok(true)));
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    let mut rows: Vec<StateRow> = Vec::new();
    let mut collect = |id, row: &[u8]| rows.push((id, row.to_vec()));
    engine.store().scan_states(ALL_IDS, &mut collect).unwrap();
    let lost = rows[1].0;
    rows[1].1 = quarantine_row(lost, Quarantine::new(engine.now()));
    let damaged = rows.iter_mut().step_by(5).map(|(id, row)| {
        row[0] ^= 1;
        *id
    });
    let damaged: Vec<StateId> = damaged.collect();
    engine.store().put_states(&rows).unwrap();

    let first = recovered(&engine, 1);
    let (report, loaded) = &first;
    assert_eq!(report.bad_rows, damaged);
    assert_eq!(report.rows, (rows.len() - damaged.len()) as u64);
    rows.retain(|(id, _)| !damaged.contains(id));
    assert!(loaded.keys().eq(rows.iter().map(|(id, _)| id)));
    for threads in 2..=MAX_THREADS {
        assert_eq!(recovered(&engine, threads), first, "{threads} threads");
    }
}

#[tokio::test]
async fn a_commit_on_top_of_a_corrupt_row_quarantines_no_other_key() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = policies(Durability::Process);
    let other = set.policies["api"].clone();
    set.policies.insert("other".to_owned(), other);
    let engine = open_with(dir.path(), &set);
    for policy in ["api", "other"] {
        assert!(engine.check_one(policy, "key", 1).decision.unwrap().allowed);
    }
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    let id = engine.state_id(engine.policies().current().named("api").unwrap(), "key");
    let mut row = engine.store().state(id).unwrap().unwrap();
    row[0] ^= 1;
    engine.store().put_states(&[(id, row)]).unwrap();
    assert!(engine.check_one("api", "key", 1).decision.unwrap().allowed);
    engine.committer().flush().await.unwrap();

    // With no capacity, rows stay in the store and are read when a commit changes them.
    let capacity = TableCapacity {
        max_keys: 0,
        ..engine.table().evictor().capacity()
    };
    let (_, report) = try_recover_table(capacity, &engine, 1).unwrap();
    assert_eq!(report.records, 1);
    assert_eq!((report.lost_commits, report.bad_rows), (None, vec![id]));
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn failed_reads_abort_recovery_or_quarantine_the_key_but_lose_no_counts() {
    let store = Arc::new(MemoryStore::new());
    let engine = open_on(&store, &policies(Durability::Process));
    for _ in 0..2 {
        assert!(engine.check_one("api", "key", 1).decision.unwrap().allowed);
    }
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    assert!(engine.check_one("api", "key", 1).decision.unwrap().allowed);
    engine.committer().flush().await.unwrap();
    // The last commit does not include the counts that were checkpointed before it.
    let capacity = TableCapacity {
        max_keys: 0,
        ..engine.table().evictor().capacity()
    };
    let (_, intact) = recovered_into(capacity, &engine, 1);
    assert_eq!(intact.len(), 1);
    let key: Vec<StateId> = intact.keys().copied().collect();
    let mut denied = 0;
    for nth in 1..20 {
        store.fail_read(nth);
        if let Some((report, rows)) = try_recover_into(capacity, &engine, 1) {
            assert_eq!(
                (report.bad_rows, rows),
                (vec![], intact.clone()),
                "read {nth} failed"
            );
        }
        store.fail_reads(nth, MAX_READ_ATTEMPTS as u64);
        if let Some((report, rows)) = try_recover_into(capacity, &engine, 1) {
            let is_denied = report.bad_rows == key;
            assert!(is_denied || rows == intact, "reads from {nth} on failed");
            denied += u64::from(is_denied);
        }
    }
    assert_eq!(denied, 1, "the row could not be read for its commit");
}

#[tokio::test]
async fn expired_rows_with_many_different_windows_do_not_affect_startup() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let counted = |window_ms: u64| {
        let limits = Limits::from(Limit::from_millis(1, window_ms).unwrap());
        let mut state = KeyState::new();
        state.charge(&limits, 1, SlotTime::ZERO);
        let id = StateId(window_ms.into());
        let row = encode_row(id, &state, &Reservations::default());
        (id, row)
    };
    let rows: Vec<StateRow> = (5_000..75_000).map(counted).collect();
    engine.store().put_states(&rows).unwrap();
    // Advance the stored slot clock past all of the windows.
    let stamp = [100_000_u64, 0, 0].map(u64::to_le_bytes).concat();
    engine.store().put_meta("clock", &stamp).unwrap();
    drop(engine);

    let engine = open_with(dir.path(), &policies(Durability::Process));
    assert_eq!(engine.status().quarantined_keys, 0);
    assert!(check_all(&engine).iter().all(|result| *result == Ok(true)));
}
