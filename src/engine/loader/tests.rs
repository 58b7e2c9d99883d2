use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::algorithm::KeyState;
use crate::algorithm::layout::WindowLayout;
use crate::algorithm::reservation::Reservations;
use crate::engine::Engine;
use crate::engine::test_util::{check_all, open_on, open_with, policies};
use crate::policy::{Durability, Limit, Limits};
use crate::storage::memory::MemoryStore;
use crate::storage::recovery::{RecoveryReport, recover};
use crate::storage::store::{ALL_IDS, StateRow};
use crate::table::codec::{encode_row, quarantine_row};
use crate::table::{FuzzySnapshot, TableCapacity};
use crate::types::NodeId;

/// What so many threads recover of an engine's store, and what the table then holds.
fn recovered(engine: &Engine, threads: usize) -> (RecoveryReport, BTreeMap<StateId, Vec<u8>>) {
    recovered_into(engine.table().capacity(), engine, threads)
}

/// The same, into a table of this capacity.
fn recovered_into(
    capacity: TableCapacity,
    engine: &Engine,
    threads: usize,
) -> (RecoveryReport, BTreeMap<StateId, Vec<u8>>) {
    recovered_if_read(capacity, engine, threads).unwrap()
}

/// The same, if the store can be read.
fn recovered_if_read(
    capacity: TableCapacity,
    engine: &Engine,
    threads: usize,
) -> Option<(RecoveryReport, BTreeMap<StateId, Vec<u8>>)> {
    let table = Table::new(capacity, 1, NodeId(1), Arc::default());
    Slot::all().for_each(|slot| table.load_without_manifest(slot));
    let mut sink = TableLoader::new(&table, &**engine.store(), SlotTime::ZERO);
    sink.threads = threads;
    let recovery = recover(&**engine.store(), &mut sink).ok()?;
    let mut copy = FuzzySnapshot::new(Slot::all().collect());
    let (stored, mut rows) = (engine.slots().stored_rows(), Vec::new());
    while table.export_fuzzy(&mut copy, stored, &mut rows).ok()? {}
    Some((recovery, rows.into_iter().collect()))
}

#[tokio::test]
async fn however_many_threads_load_them_the_same_rows_are_there_and_the_same_are_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    assert!(check_all(&engine).iter().all(|it| *it == Ok(true)));
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    let mut rows: Vec<StateRow> = Vec::new();
    let mut note = |id, row: &[u8]| rows.push((id, row.to_vec()));
    engine.store().scan_states(ALL_IDS, &mut note).unwrap();
    let lost = rows[1].0;
    rows[1].1 = quarantine_row(lost, engine.now());
    let damaged = rows.iter_mut().step_by(5).map(|(id, row)| {
        row[0] ^= 1;
        *id
    });
    let damaged: Vec<StateId> = damaged.collect();
    engine.store().put_states(&rows).unwrap();

    let first = recovered(&engine, 1);
    let (recovery, held) = &first;
    assert_eq!(recovery.bad_rows, damaged);
    assert_eq!(recovery.rows, (rows.len() - damaged.len()) as u64);
    rows.retain(|(id, _)| !damaged.contains(id));
    assert!(held.keys().eq(rows.iter().map(|(id, _)| id)));
    for threads in 2..=MAX_THREADS {
        assert_eq!(recovered(&engine, threads), first, "{threads} threads");
    }
}

#[tokio::test]
async fn a_commit_on_top_of_a_damaged_row_denies_no_other_key() {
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

    // Rows stay in the store, and are fetched when a commit changes their states.
    let capacity = TableCapacity {
        max_keys: 0,
        ..engine.table().capacity()
    };
    let (recovery, _) = recovered_into(capacity, &engine, 1);
    assert_eq!(recovery.records, 1);
    assert_eq!((recovery.lost_commits, recovery.bad_rows), (None, vec![id]));
}

#[tokio::test]
async fn reads_that_fail_cost_a_start_or_deny_a_key_but_cost_no_counts() {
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
        ..engine.table().capacity()
    };
    let (_, whole) = recovered_into(capacity, &engine, 1);
    assert_eq!(whole.len(), 1);
    let key: Vec<StateId> = whole.keys().copied().collect();
    let mut denied = 0;
    for nth in 1..20 {
        store.fail_read(nth);
        if let Some((recovery, rows)) = recovered_if_read(capacity, &engine, 1) {
            assert_eq!(
                (recovery.bad_rows, rows),
                (vec![], whole.clone()),
                "read {nth} failed"
            );
        }
        store.fail_reads(nth, MAX_READ_ATTEMPTS as u64);
        if let Some((recovery, rows)) = recovered_if_read(capacity, &engine, 1) {
            let is_denied = recovery.bad_rows == key;
            assert!(is_denied || rows == whole, "reads from {nth} on failed");
            denied += u64::from(is_denied);
        }
    }
    assert_eq!(denied, 1, "the row could not be read for its commit");
}

#[tokio::test]
async fn more_windows_than_there_are_numbers_for_harm_no_start_once_they_have_expired() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let counted = |window_ms: u64| {
        let limits = Limits::from(Limit::from_millis(1, window_ms).unwrap());
        let mut state = KeyState::new();
        state.count(&limits, 1, SlotTime::ZERO);
        let id = StateId(window_ms.into());
        let row = encode_row(
            id,
            &state,
            &WindowLayout::from_limits(&limits),
            &Reservations::default(),
        );
        (id, row)
    };
    let rows: Vec<StateRow> = (5_000..75_000).map(counted).collect();
    engine.store().put_states(&rows).unwrap();
    // The slot clock has come this far.
    let stamp = [100_000_u64, 0, 0].map(u64::to_le_bytes).concat();
    engine.store().put_meta("clock", &stamp).unwrap();
    drop(engine);

    let engine = open_with(dir.path(), &policies(Durability::Process));
    assert_eq!(engine.quarantine().since(engine.now()), None);
    assert!(check_all(&engine).iter().all(|it| *it == Ok(true)));
}
