//! Which forwarders may be sent a provisional decision, and which commits it names.

use ratelimit_core::protocol::provisional::NeededCommit;
use ratelimit_core::types::DurabilityLevel;
use ratelimit_engine::GrantTracker;

use super::*;
use crate::test_util::{open_engine, replicator};

const LEARNER: NodeId = NodeId(3);

/// [`setup`], with a learner of slot 1 that is in sync, and a first commit to every slot.
fn with_commit() -> Replicator {
    let (replicator, _) = setup();
    replicator
        .send_queues()
        .open(LEARNER, 6, MAX_SEND_QUEUE_BYTES);
    replicator.on_connected(LEARNER, 6);
    replicator.add_learner(LEARNER, 6, &SlotSet::from_iter([slot(1)]));
    replicator
        .on_frame(LEARNER, 6, &in_sync_at(slot(1), position(0)))
        .unwrap();
    let record = record(1, &[(1, 1, 20), (2, 1, 20), (3, 1, 20)]);
    replicator.on_commit(1, &record, false).unwrap();
    replicator
}

const fn position(index: u64) -> Position {
    Position {
        epoch: EPOCH,
        index,
    }
}

#[test]
fn only_a_replica_that_is_in_sync_completes_a_quorum() {
    let replicator = with_commit();
    let commits_needed_from =
        |node, slot| replicator.commits_needed_from(node, &[barrier(1, slot, Durability::Fsync)]);
    let commit = NeededCommit {
        slot: 1,
        position: position(1),
        level: DurabilityLevel::Synced,
    };
    assert_eq!(commits_needed_from(A, 1), Some(vec![commit]));
    assert_eq!(commits_needed_from(A, 2), None, "it is not in sync");
    assert_eq!(commits_needed_from(B, 1), None, "it is not connected");
    assert_eq!(commits_needed_from(LEARNER, 1), None);
    assert_eq!(commits_needed_from(A, 3), Some(Vec::new()), "it is durable");
}

#[test]
fn a_commit_that_is_not_taken_yet_or_is_in_doubt_is_not_named() {
    let replicator = with_commit();
    let needed = |seq| replicator.commits_needed_from(A, &[barrier(seq, 1, Durability::Process)]);
    assert_eq!(needed(2), None);
    replicator.stop_serving(&SlotSet::from_iter([slot(1)]));
    assert_eq!(needed(1), None);
}

#[tokio::test]
async fn the_owners_own_copy_comes_first() {
    let mut policy = Policy::new("2/hour".parse::<Limit>().unwrap());
    policy.durability = Some(Durability::Fsync);
    let mut set = PolicySet::default();
    set.policies.insert("api".to_owned(), policy);
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(Some(dir.path()), NodeRole::Standalone);
    options.sync_interval = std::time::Duration::from_secs(3600);
    let engine = open_engine(&options, &set).unwrap();

    let owner = engine.info().node;
    let slot = engine.resolver().slot_of("key");
    let chosen = SlotConfig {
        version: 1,
        epoch: engine.table().slots().position(slot).epoch,
        owner,
        replicas: Replicas::from_nodes(&[owner, A, B]),
    };
    let _send_queue = connect(&replicator(&engine), MAX_SEND_QUEUE_BYTES);
    replicator(&engine).start_serving(slot, &chosen, &[A]);

    let barrier = *engine.check_one("api", "key", 1).barrier().unwrap();
    for (stored, is_named) in [(Durability::Process, false), (Durability::Fsync, true)] {
        let committer = engine.committer();
        committer
            .wait_durable(barrier.commit, stored)
            .await
            .unwrap();
        let needed = GrantTracker::commits_needed_from(&*engine, A, &[barrier]);
        assert_eq!(needed.is_some(), is_named, "{stored:?}");
    }
}
