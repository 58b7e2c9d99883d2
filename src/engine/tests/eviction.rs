//! Keys that were evicted: left over by who must not wait, and never forgotten.

use std::iter;
use std::sync::Arc;

use crate::engine::response::CheckMode;
use crate::engine::test_util::{check_all, open_on, open_with, policies};
use crate::engine::{Engine, OnEvicted};
use crate::policy::{Durability, OnFailure};
use crate::protocol::client::{CheckRequest, PolicyKey, RequestBody, ResponseBody, WireSource};
use crate::protocol::error::WireError;
use crate::storage::memory::MemoryStore;
use crate::storage::store::Store as _;
use crate::table::ExportError;
use crate::types::SlotSet;

fn ask(key: &str) -> CheckRequest<'_> {
    CheckRequest::named("api", key, 1)
}

/// How many of these checks are left over by who must not wait.
fn left_over(engine: &Engine, keys: &[String]) -> usize {
    let asks: Vec<_> = keys.iter().map(|key| ask(key)).collect();
    let mut answers = Vec::new();
    let late = engine.check_batch(&asks, CheckMode::Consume, OnEvicted::Defer, &mut answers);
    assert_eq!(answers.len(), keys.len());
    late.len()
}

#[tokio::test]
async fn what_only_the_store_can_tell_is_left_over_and_then_read() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    for _ in 0..3 {
        assert!(check_all(&engine).iter().all(|it| *it == Ok(true)));
    }
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    assert!(engine.table().evict_all(engine.now()) > 0);
    let keys: Vec<String> = (0..40).map(|n| format!("key-{n}")).collect();
    let grants = engine.table().counters().grants;
    assert_eq!(left_over(&engine, &keys), keys.len());
    assert_eq!(
        engine.table().counters().grants,
        grants,
        "nothing is counted"
    );
    let reset = RequestBody::Reset {
        target: PolicyKey::named("api", "key-7"),
    };
    assert!(engine.execute(&reset, OnEvicted::Defer).is_none());
    assert!(check_all(&engine).iter().all(|it| *it == Ok(false)));
    assert_eq!(left_over(&engine, &keys), 0, "they are here again");
    assert!(engine.table().evict_all(engine.now()) > 0);
    let (done, _) = engine.execute(&reset, OnEvicted::Load).unwrap();
    assert_eq!(done, ResponseBody::Done);
    // Of keys that it certainly never had, the store is not asked.
    let fresh: Vec<String> = (0..400).map(|n| format!("fresh-{n}")).collect();
    assert!(left_over(&engine, &fresh) < fresh.len() / 10);
}

#[tokio::test]
async fn a_read_that_fails_costs_no_counts() {
    let mut set = policies(Durability::Process);
    let mut open = set.policies["api"].clone();
    open.on_failure = OnFailure::Allow;
    set.policies.insert("open".to_owned(), open);
    let store = Arc::new(MemoryStore::new());
    let engine = open_on(&store, &set);
    for policy in ["api", "open"].repeat(3) {
        assert!(engine.check_one(policy, "key", 1).decision.unwrap().allowed);
    }
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    assert_eq!(engine.table().evict_all(engine.now()), 2);
    let current = engine.policies().current();
    let rows = || {
        ["api", "open"].map(|policy| {
            let id = engine.state_id(current.named(policy).unwrap(), "key");
            store.state(id).unwrap().unwrap()
        })
    };
    let before = rows();

    store.fail_read(1);
    let refused = engine.check_one("api", "key", 1).decision;
    assert_eq!(refused, Err(WireError::StorageFailed));
    store.fail_read(1);
    let passed = engine.check_one("open", "key", 1).decision.unwrap();
    assert!(passed.allowed && passed.source == WireSource::Degraded);
    store.fail_read(1);
    let ask = ask("key");
    let reserve = RequestBody::Reserve {
        check: ask,
        ttl_ms: 1000,
    };
    let (refused, _) = engine.execute(&reserve, OnEvicted::Load).unwrap();
    assert_eq!(refused, ResponseBody::Failed(WireError::StorageFailed));
    assert_eq!(rows(), before);
    for policy in ["api", "open"] {
        let denied = engine.check_one(policy, "key", 1).decision.unwrap();
        assert!(!denied.allowed && denied.source == WireSource::Owner);
    }
}

#[tokio::test]
async fn a_read_that_fails_in_a_hand_off_denies_no_key() {
    let store = Arc::new(MemoryStore::new());
    let engine = open_on(&store, &policies(Durability::Process));
    let (table, stored) = (engine.table(), engine.slots().stored_rows());
    let slots: SlotSet = iter::once(engine.slot_of("key")).collect();
    let (mut export, mut rows) = (table.begin_export(slots.clone()), Vec::new());
    assert!(
        !table
            .export_snapshot(&mut export, stored, &mut rows)
            .unwrap()
    );
    assert!(engine.check_one("api", "key", 1).decision.unwrap().allowed);
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    assert_eq!(table.evict_all(engine.now()), 1);
    engine.slots().freeze(&slots).await.unwrap();

    store.fail_read(1);
    let refused = table.export_delta(&mut export, stored, &mut rows);
    assert!(matches!(refused, Err(ExportError::Store(_))), "{refused:?}");
    // It is tried again from the start.
    let mut export = table.begin_export(slots);
    while table.export_delta(&mut export, stored, &mut rows).unwrap() {}
    assert_eq!(rows.len(), 1);
    assert_eq!(table.quarantined_count(engine.now(), 3_600_000), 0);
}

#[tokio::test]
async fn a_full_table_whose_states_all_changed_turns_no_key_away() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let keys: Vec<String> = (0..3000).map(|n| format!("key-{n}")).collect();
    let mut late = 0;
    for keys in keys.chunks(50) {
        let asks: Vec<_> = keys.iter().map(|key| ask(key)).collect();
        let mut answers = Vec::new();
        let places = engine.check_batch(&asks, CheckMode::Consume, OnEvicted::Defer, &mut answers);
        late += places.len();
        let asks: Vec<_> = places.iter().map(|place| asks[*place].clone()).collect();
        engine.committer().flush().await.unwrap();
        let mut read = Vec::new();
        assert!(
            engine
                .check_batch(&asks, CheckMode::Consume, OnEvicted::Load, &mut read)
                .is_empty()
        );
        for (place, answer) in places.into_iter().zip(read) {
            answers[place] = answer;
        }
        for answer in answers {
            assert!(answer.decision.unwrap().allowed);
        }
        engine.committer().flush().await.unwrap();
    }
    assert!(late > 0, "who must not wait leaves some over");
}

#[tokio::test]
async fn a_full_table_takes_reservations_of_new_keys() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    for n in 0..3000 {
        let key = format!("key-{n}");
        let ask = ask(&key);
        let reserve = RequestBody::Reserve {
            check: ask,
            ttl_ms: 1000,
        };
        let (reserved, _) = engine.execute(&reserve, OnEvicted::Load).unwrap();
        assert!(
            matches!(reserved, ResponseBody::Reserved { .. }),
            "{key}: {reserved:?}"
        );
        engine.committer().flush().await.unwrap();
    }
}
