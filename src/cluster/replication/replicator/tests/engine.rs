//! The replicator together with a real engine.

use std::time::Duration;

use ratelimit_core::policy::OnFailure;
use ratelimit_core::protocol::client::ReservationTerms;
use ratelimit_core::protocol::error::Outage;
use ratelimit_engine::clock::mono_now;

use super::*;
use crate::test_util::{open_engine, replicator};

/// An engine that owns all slots.
fn standalone_engine(data_dir: Option<&Path>) -> Arc<Engine> {
    let mut set = PolicySet::default();
    let mut policy = Policy::new("2/hour".parse::<Limit>().unwrap());
    policy.durability = Some(Durability::Process);
    let mut open = policy.clone();
    open.on_failure = OnFailure::Allow;
    let mut trial = open.clone();
    trial.shadow = true;
    set.policies.insert("open".to_owned(), open);
    set.policies.insert("api".to_owned(), policy);
    set.policies.insert("trial".to_owned(), trial);
    open_engine(&options(data_dir, NodeRole::Standalone), &set).unwrap()
}

#[test]
fn each_peer_is_sent_the_groups_of_its_own_slots() {
    let dir = tempfile::tempdir().unwrap();
    let engine = standalone_engine(Some(dir.path()));
    for key in ["one", "two", "one", "three"] {
        engine.check_one("api", key, 1).unreleased().unwrap();
    }
    let mut record = Vec::new();
    let stamp = SlotTime::from_ms(55);
    let taken = engine.table().commits().take(stamp, &mut record);
    let owner = engine.info().node;
    let [one, two, three] = ["one", "two", "three"].map(|key| engine.resolver().slot_of(key));
    let position = |slot| engine.table().slots().position(slot);
    let replicator = Replicator::new(owner, &Arc::default());
    let send_queue = connect(&replicator, MAX_SEND_QUEUE_BYTES);
    for (slot, nodes) in [
        (one, &[owner, A][..]),
        (two, &[owner]),
        (three, &[owner, A]),
    ] {
        let epoch = position(slot).epoch;
        let chosen = SlotConfig {
            version: 1,
            epoch,
            owner,
            replicas: Replicas::from_nodes(nodes),
        };
        replicator.start_serving(slot, &chosen, &nodes[1..]);
    }
    replicator
        .on_commit(taken.seq, &record, taken.empty)
        .unwrap();
    let frames = take_frames(&send_queue);
    let [frame] = &frames[..] else {
        panic!("{frames:?}");
    };
    let OwnerFrame::Commit {
        number,
        is_last,
        groups,
    } = decode(frame).unwrap()
    else {
        panic!("{frame:?}");
    };
    assert_eq!((number, is_last), (taken.seq, true));
    let groups = commit_record::split_groups(owner, groups).map(Result::unwrap);
    let sent_groups: Vec<_> = groups
        .map(|group| (group.slot, group.position, group.entries().count()))
        .collect();
    let mut expected = [one, three].map(|slot| (slot, position(slot), 1));
    expected.sort_unstable_by_key(|(slot, ..)| *slot);
    assert_eq!(sent_groups, expected);
}

#[test]
fn grants_in_a_slot_with_a_learner_are_committed_even_without_durability() {
    let engine = standalone_engine(None);
    let slot = engine.resolver().slot_of("key");
    let is_committed = || {
        engine.check_one("api", "key", 1).unreleased().unwrap();
        let mut record = Vec::new();
        !engine
            .table()
            .commits()
            .take(SlotTime::ZERO, &mut record)
            .empty
    };
    assert!(!is_committed());
    replicator(&engine).on_connected(A, 5);
    replicator(&engine).add_learner(A, 5, &[slot].into_iter().collect());
    assert!(is_committed());
}

#[test]
fn a_check_prepared_before_its_slot_got_a_learner_is_committed() {
    let engine = standalone_engine(None);
    let set = engine.policies().current();
    let query = engine
        .resolver()
        .key_query(set.named("api").unwrap(), "key", 1)
        .unwrap();
    replicator(&engine).on_connected(A, 5);
    let slots = [query.id.slot()].into_iter().collect();
    replicator(&engine).add_learner(A, 5, &slots);
    let outcome = engine.table().check(engine.now(), &query);
    let commit_seq = outcome.unwrap().commit_seq;
    assert!(commit_seq.is_some());
}

/// Replicates the slot of `key` to `others`, none of which is reachable.
fn serve(engine: &Engine, key: &str, others: &[NodeId]) {
    let owner = engine.info().node;
    let chosen = SlotConfig {
        version: 1,
        epoch: EPOCH,
        owner,
        replicas: Replicas::from_nodes(&[&[owner], others].concat()),
    };
    replicator(engine).start_serving(engine.resolver().slot_of(key), &chosen, &[]);
}

#[tokio::test]
async fn without_a_quorum_nothing_is_counted_and_keys_over_the_limit_are_denied() {
    let engine = standalone_engine(None);
    let check = |key| engine.check_one("api", key, 1).unreleased().unwrap();
    assert!(check("full").allowed && check("full").allowed && check("half").allowed);
    for key in ["full", "half"] {
        serve(&engine, key, &[A, B]);
    }
    expire_grace_periods(&replicator(&engine));
    let full = check("full");
    assert_eq!((full.allowed, full.source), (false, WireSource::Owner));
    let no_quorum = WireError::CountsUnavailable {
        cause: Outage::NoQuorum,
        retry_ms: 200,
    };
    let half = engine.check_one("api", "half", 1).unreleased();
    assert_eq!(half, Err(no_quorum.clone()));
    let reserve = |key| {
        let check = CheckRequest::named("api", key, 1);
        let body = RequestBody::Reserve {
            check,
            terms: ReservationTerms {
                ttl_ms: Some(1000),
                id: 1,
                idempotency_key: None,
            },
            if_needed: false,
        };
        match engine
            .commands()
            .execute(&body, OnEvicted::Load)
            .unwrap()
            .unreleased()
            .0
        {
            ResponseBody::Reserved {
                decision,
                reservation: None,
            } => Ok((decision.allowed, decision.source)),
            ResponseBody::Failed(error) => Err(error),
            reserved => panic!("{reserved:?}"),
        }
    };
    assert_eq!(reserve("full"), Ok((false, WireSource::Owner)));
    assert_eq!(reserve("half"), Err(no_quorum.clone()));
    let target = PolicyKey::named("api", "full");
    let usage = RequestBody::Usage {
        target: target.clone(),
    };
    for command in [usage, RequestBody::Reset { target }] {
        let error = no_quorum.clone();
        let executed = engine.commands().execute(&command, OnEvicted::Load);
        assert_eq!(
            executed.unwrap().unreleased(),
            (ResponseBody::Failed(error), None)
        );
    }
    for key in ["full", "half"] {
        serve(&engine, key, &[]);
    }
    assert_eq!(
        [check("full"), check("half"), check("half")].map(|decision| decision.allowed),
        [false, true, false]
    );
}

#[tokio::test]
async fn a_quarantined_key_without_a_quorum_counts_as_one_degraded_decision() {
    let engine = standalone_engine(None);
    let set = engine.policies().current();
    let id = engine.state_id(set.named("trial").unwrap(), "key");
    engine.table().quarantines().add_key(id, engine.now());
    serve(&engine, "key", &[A, B]);
    expire_grace_periods(&replicator(&engine));
    let decision = engine.check_one("trial", "key", 1).unreleased().unwrap();
    assert!(decision.allowed && decision.source == WireSource::Degraded);
    assert_eq!(engine.status().degraded, 1);
}

#[tokio::test]
async fn without_a_quorum_shadow_mode_reports_what_the_counts_would_deny() {
    let engine = standalone_engine(None);
    let check = |key| engine.check_one("trial", key, 1).unreleased().unwrap();
    assert!(check("full").allowed && check("full").allowed && check("half").allowed);
    for key in ["full", "half"] {
        serve(&engine, key, &[A, B]);
    }
    expire_grace_periods(&replicator(&engine));
    for (key, shadow_denied, source) in [
        ("full", true, WireSource::Owner),
        ("half", false, WireSource::Degraded),
    ] {
        let decision = check(key);
        let actual = (decision.allowed, decision.shadow_denied, decision.source);
        assert_eq!(actual, (true, shadow_denied, source), "{key}");
    }
}

#[tokio::test]
async fn an_overloaded_node_fails_open_on_silence_only_in_shadow_mode() {
    let after_the_test = mono_now().plus(Duration::from_hours(1));
    let long_ago = MonoTime::default();
    let degraded = Ok(WireSource::Degraded);
    let timeout = Err(WireError::CountsUnavailable {
        cause: Outage::Timeout,
        retry_ms: 3000,
    });
    let lost = Err(WireError::ResponseLost);
    let all_open = [&degraded; 4];
    for (policy, shed_at, expected) in [
        ("open", after_the_test, [&timeout, &timeout, &lost, &lost]),
        ("open", long_ago, all_open),
        ("trial", after_the_test, all_open),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let engine = standalone_engine(Some(dir.path()));
        engine.load().record_shedding(shed_at);

        // The replicas of one key fall silent while it gets its last permits, and a denial.
        let slot = engine.resolver().slot_of("spent");
        let owner = engine.info().node;
        let chosen = SlotConfig {
            version: 1,
            epoch: engine.table().slots().position(slot).epoch,
            owner,
            replicas: Replicas::from_nodes(&[owner, A, B]),
        };
        replicator(&engine).start_serving(slot, &chosen, &[]);
        let grant = engine.check_one(policy, "spent", 2);
        let denial = engine.check_one(policy, "spent", 1);
        engine.committer().commit_all().await.unwrap();
        serve(&engine, "new", &[A, B]);
        expire_grace_periods(&replicator(&engine));

        let results = [
            engine.owner_unreachable(&CheckRequest::named(policy, "remote", 1)),
            engine.check_one(policy, "new", 1).release(&*engine),
            grant.release(&*engine),
            denial.release(&*engine),
        ];
        let sources = results.map(|result| result.map(|decision| decision.source));
        assert_eq!(sources.each_ref(), expected, "{policy}, {shed_at:?}");
    }
}
