//! Evicted keys are deferred or reloaded, and never lose their counts.

use std::iter;
use std::sync::Arc;

use ratelimit_core::policy::{Durability, OnFailure};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ReservationTerms, ResponseBody, WireSource,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::SlotSet;

use crate::storage::memory::MemoryStore;
use crate::storage::store::Store as _;
use crate::table::FuzzySnapshot;
use crate::test_util::{check_all, open_on, open_with, policies};
use crate::{CheckMode, Engine, OnEvicted};

fn request(key: &str) -> CheckRequest<'_> {
    CheckRequest::named("api", key, 1)
}

/// Checks `keys` with [`OnEvicted::Defer`] and returns how many were deferred.
fn count_deferred(engine: &Engine, keys: &[String]) -> usize {
    let requests: Vec<_> = keys.iter().map(|key| request(key)).collect();
    let mut decisions = Vec::new();
    let deferred = engine.check_batch(
        &requests,
        CheckMode::Consume,
        OnEvicted::Defer,
        &mut decisions,
    );
    assert_eq!(decisions.len(), keys.len());
    deferred.len()
}

#[tokio::test]
async fn evicted_keys_are_deferred_and_then_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    for _ in 0..3 {
        assert!(check_all(&engine).iter().all(|result| *result == Ok(true)));
    }
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    assert!(engine.table().evictor().evict_all(engine.now()) > 0);
    let keys: Vec<String> = (0..40).map(|n| format!("key-{n}")).collect();
    let grants = engine.table().counters().grants;
    assert_eq!(count_deferred(&engine, &keys), keys.len());
    assert_eq!(
        engine.table().counters().grants,
        grants,
        "nothing is counted"
    );
    let reset = RequestBody::Reset {
        target: PolicyKey::named("api", "key-7"),
    };
    assert!(
        engine
            .commands()
            .execute(&reset, OnEvicted::Defer)
            .is_none()
    );
    assert!(check_all(&engine).iter().all(|result| *result == Ok(false)));
    assert_eq!(
        count_deferred(&engine, &keys),
        0,
        "the keys are back in memory"
    );
    assert!(engine.table().evictor().evict_all(engine.now()) > 0);
    let done = engine
        .commands()
        .execute(&reset, OnEvicted::Load)
        .unwrap()
        .body;
    assert!(matches!(done, ResponseBody::Cleared(_)), "{done:?}");
    // Most new keys are known to be absent without a read.
    let fresh: Vec<String> = (0..400).map(|n| format!("fresh-{n}")).collect();
    assert!(count_deferred(&engine, &fresh) < fresh.len() / 10);
}

#[tokio::test]
async fn a_failed_read_loses_no_counts() {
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
    assert_eq!(engine.table().evictor().evict_all(engine.now()), 2);
    let current = engine.policies().current();
    let rows = || {
        ["api", "open"].map(|policy| {
            let id = engine.state_id(current.named(policy).unwrap(), "key");
            store.state(id).unwrap().unwrap()
        })
    };
    let before = rows();

    store.fail_read(1);
    let rejected = engine.check_one("api", "key", 1).decision;
    assert_eq!(rejected, Err(WireError::StorageFailed));
    store.fail_read(1);
    let decision = engine.check_one("open", "key", 1).decision.unwrap();
    assert!(decision.allowed && decision.source == WireSource::Degraded);
    store.fail_read(1);
    let reserve = RequestBody::Reserve {
        check: request("key"),
        terms: ReservationTerms {
            ttl_ms: Some(1000),
            id: 1,
            idempotency_key: None,
        },
        if_needed: false,
    };
    let rejected = engine
        .commands()
        .execute(&reserve, OnEvicted::Load)
        .unwrap()
        .body;
    assert_eq!(rejected, ResponseBody::Failed(WireError::StorageFailed));
    assert_eq!(rows(), before);
    for policy in ["api", "open"] {
        let denied = engine.check_one(policy, "key", 1).decision.unwrap();
        assert!(!denied.allowed && denied.source == WireSource::Owner);
    }
}

#[tokio::test]
async fn a_failed_read_during_a_hand_off_quarantines_no_key() {
    let store = Arc::new(MemoryStore::new());
    let engine = open_on(&store, &policies(Durability::Process));
    let table = engine.table();
    let stored = engine.slots().stored_rows();
    let slots: SlotSet = iter::once(engine.resolver().slot_of("key")).collect();
    assert!(engine.check_one("api", "key", 1).decision.unwrap().allowed);
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    assert_eq!(table.evictor().evict_all(engine.now()), 1);
    engine.slots().freeze(&slots).await.unwrap();

    store.fail_read(1);
    let mut snapshot = FuzzySnapshot::new(slots.clone());
    let mut rows = Vec::new();
    snapshot.next_chunk(table, stored, &mut rows).unwrap_err();
    // The transfer starts over.
    let mut snapshot = FuzzySnapshot::new(slots);
    while snapshot.next_chunk(table, stored, &mut rows).unwrap() {}
    assert_eq!(rows.len(), 1);
    assert_eq!(table.quarantines().count(engine.now(), 3_600_000), 0);
}

#[tokio::test]
async fn a_full_table_of_dirty_states_rejects_no_key() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let keys: Vec<String> = (0..3000).map(|n| format!("key-{n}")).collect();
    let mut deferred = 0;
    for keys in keys.chunks(50) {
        let requests: Vec<_> = keys.iter().map(|key| request(key)).collect();
        let mut decisions = Vec::new();
        let indices = engine.check_batch(
            &requests,
            CheckMode::Consume,
            OnEvicted::Defer,
            &mut decisions,
        );
        deferred += indices.len();
        let requests: Vec<_> = indices
            .iter()
            .map(|index| requests[*index].clone())
            .collect();
        engine.committer().flush().await.unwrap();
        let mut loaded = Vec::new();
        assert!(
            engine
                .check_batch(&requests, CheckMode::Consume, OnEvicted::Load, &mut loaded)
                .is_empty()
        );
        for (index, pending) in indices.into_iter().zip(loaded) {
            decisions[index] = pending;
        }
        for pending in decisions {
            assert!(pending.decision.unwrap().allowed);
        }
        engine.committer().flush().await.unwrap();
    }
    assert!(deferred > 0, "some checks needed disk I/O");
}

#[tokio::test]
async fn a_full_table_accepts_reservations_for_new_keys() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    for n in 0..3000 {
        let key = format!("key-{n}");
        let reserve = RequestBody::Reserve {
            check: request(&key),
            terms: ReservationTerms {
                ttl_ms: Some(1000),
                id: 1,
                idempotency_key: None,
            },
            if_needed: false,
        };
        let reserved = engine
            .commands()
            .execute(&reserve, OnEvicted::Load)
            .unwrap()
            .body;
        assert!(
            matches!(reserved, ResponseBody::Reserved { .. }),
            "{key}: {reserved:?}"
        );
        engine.committer().flush().await.unwrap();
    }
}
