//! The same with a node's own table and log.

use super::*;
use crate::policy::OnFailure;

/// A node that owns all slots; it keeps its counts in the directory, if any.
fn alone(data_dir: Option<&Path>) -> Arc<Engine> {
    let mut set = PolicySet::default();
    let mut policy = Policy::new("2/hour".parse::<Limit>().unwrap());
    policy.durability = Durability::Process;
    let mut trial = policy.clone();
    (trial.shadow, trial.on_failure) = (true, OnFailure::Allow);
    set.policies.insert("api".to_owned(), policy);
    set.policies.insert("trial".to_owned(), trial);
    crate::engine::test_util::open_engine(&options(data_dir, NodeRole::Standalone), &set).unwrap()
}

#[test]
fn a_record_of_the_table_leaves_as_its_groups() {
    let dir = tempfile::tempdir().unwrap();
    let engine = alone(Some(dir.path()));
    for key in ["one", "two", "one", "three"] {
        engine.check_one("api", key, 1).decision.unwrap();
    }
    let mut record = Vec::new();
    let stamp = SlotTime::from_ms(55);
    let taken = engine.table().take_commit(stamp, &mut record);
    let owner = engine.info().node;
    let [one, two, three] = ["one", "two", "three"].map(|key| engine.slot_of(key));
    let at = |slot| engine.table().position(slot);
    let replication = Replicator::new(owner, &Arc::default());
    let links = Arc::new(Links::default());
    replication.attach(Arc::clone(&links) as Arc<dyn FrameSink>);
    replication.on_connected(A, 5);
    for (slot, nodes) in [
        (one, &[owner, A][..]),
        (two, &[owner]),
        (three, &[owner, A]),
    ] {
        let epoch = at(slot).epoch;
        let chosen = SlotConfig {
            version: 1,
            epoch,
            owner,
            replicas: Replicas::from_nodes(nodes),
        };
        replication.start_serving(slot, &chosen, &nodes[1..]);
    }
    replication.on_commit(taken.seq, &record, taken.empty);
    let sent = links.sent.lock();
    let [(A, 5, frame)] = &sent[..] else {
        panic!("{sent:?}");
    };
    let OwnerFrame::Commit {
        number,
        stamp_ms,
        last,
        groups,
    } = crate::protocol::frame::decode(&frame[4..]).unwrap()
    else {
        panic!("{frame:?}");
    };
    assert_eq!((number, stamp_ms, last), (taken.seq, 55, true));
    let groups = commit_record::split_groups(owner, groups).map(Result::unwrap);
    let told: Vec<_> = groups
        .map(|it| (it.slot, it.position, it.entries().count()))
        .collect();
    let mut expected = [one, three].map(|slot| (slot, at(slot), 1));
    expected.sort_unstable_by_key(|it| it.0);
    assert_eq!(told, expected);
}

#[test]
fn what_is_granted_while_a_replica_is_made_is_committed_though_its_policy_keeps_nothing() {
    let engine = alone(None);
    let slot = engine.slot_of("key");
    let is_committed = || {
        engine.check_one("api", "key", 1).decision.unwrap();
        let mut record = Vec::new();
        !engine
            .table()
            .take_commit(SlotTime::ZERO, &mut record)
            .empty
    };
    assert!(!is_committed());
    crate::engine::test_util::replicator(&engine).on_connected(A, 5);
    crate::engine::test_util::replicator(&engine).add_learner(A, 5, &[slot].into_iter().collect());
    assert!(is_committed());
}

#[test]
fn a_check_that_was_on_its_way_when_its_slot_got_a_replica_is_committed() {
    let engine = alone(None);
    let set = engine.policies().current();
    let asked = engine
        .key_query(set.named("api").unwrap(), "key", 1)
        .unwrap();
    crate::engine::test_util::replicator(&engine).on_connected(A, 5);
    let slots = [asked.id.slot()].into_iter().collect();
    crate::engine::test_util::replicator(&engine).add_learner(A, 5, &slots);
    let outcome = engine.table().check(engine.now(), &asked);
    let CheckOutcome::Decided {
        commit_seq: ticket, ..
    } = outcome
    else {
        panic!("{outcome:?}");
    };
    assert!(ticket.is_some());
}

/// Has the slot of `key` on `others` too, none of which can be reached.
fn serve(engine: &Engine, key: &str, others: &[NodeId]) {
    let owner = engine.info().node;
    let chosen = SlotConfig {
        version: 1,
        epoch: EPOCH,
        owner,
        replicas: Replicas::from_nodes(&[&[owner], others].concat()),
    };
    crate::engine::test_util::replicator(&engine).start_serving(engine.slot_of(key), &chosen, &[]);
}

#[tokio::test]
async fn without_a_majority_nothing_is_counted_and_what_is_over_the_limit_is_denied() {
    let engine = alone(None);
    let one = |key| engine.check_one("api", key, 1).decision.unwrap();
    assert!(one("full").allowed && one("full").allowed && one("half").allowed);
    for key in ["full", "half"] {
        serve(&engine, key, &[A, B]);
    }
    crate::engine::test_util::replicator(&engine).tick(MonoTime::from_ns(1));
    crate::engine::test_util::replicator(&engine).tick(MonoTime::from_ns(600_000_000));
    let (full, half) = (one("full"), one("half"));
    assert_eq!((full.allowed, full.source), (false, WireSource::Owner));
    assert_eq!((half.allowed, half.source), (false, WireSource::Degraded));
    let reserve = |key| {
        let ask = CheckRequest::named("api", key, 1);
        let body = RequestBody::Reserve {
            check: ask,
            ttl_ms: 1000,
        };
        match engine.execute(&body, OnEvicted::Load).unwrap().0 {
            ResponseBody::Reserved {
                decision,
                reservation: None,
            } => (decision.allowed, decision.source),
            reserved => panic!("{reserved:?}"),
        }
    };
    assert_eq!(reserve("full"), (false, WireSource::Owner));
    assert_eq!(reserve("half"), (false, WireSource::Degraded));
    let target = PolicyKey::named("api", "full");
    let (body, wait) = engine
        .execute(&RequestBody::Reset { target }, OnEvicted::Load)
        .unwrap();
    assert_eq!(
        (body, wait),
        (ResponseBody::Failed(WireError::Unavailable), None)
    );
    for key in ["full", "half"] {
        serve(&engine, key, &[]);
    }
    assert_eq!(
        [one("full"), one("half"), one("half")].map(|it| it.allowed),
        [false, true, false]
    );
}

#[tokio::test]
async fn without_a_majority_what_a_quarantine_lets_pass_is_counted_once() {
    let engine = alone(None);
    let set = engine.policies().current();
    let id = engine.state_id(set.named("trial").unwrap(), "key");
    engine.table().quarantine(id, engine.now());
    serve(&engine, "key", &[A, B]);
    crate::engine::test_util::replicator(&engine).tick(MonoTime::from_ns(1));
    crate::engine::test_util::replicator(&engine).tick(MonoTime::from_ns(600_000_000));
    let passed = engine.check_one("trial", "key", 1).decision.unwrap();
    assert!(passed.allowed && passed.source == WireSource::Degraded);
    assert_eq!(engine.status().degraded, 1);
}

#[tokio::test]
async fn without_a_majority_shadow_mode_tells_what_the_counts_would_deny() {
    let engine = alone(None);
    let one = |key| engine.check_one("trial", key, 1).decision.unwrap();
    assert!(one("full").allowed && one("full").allowed && one("half").allowed);
    for key in ["full", "half"] {
        serve(&engine, key, &[A, B]);
    }
    crate::engine::test_util::replicator(&engine).tick(MonoTime::from_ns(1));
    crate::engine::test_util::replicator(&engine).tick(MonoTime::from_ns(600_000_000));
    for (key, shadow_denied, source) in [
        ("full", true, WireSource::Owner),
        ("half", false, WireSource::Degraded),
    ] {
        let passed = one(key);
        let told = (passed.allowed, passed.shadow_denied, passed.source);
        assert_eq!(told, (true, shadow_denied, source), "{key}");
    }
}
