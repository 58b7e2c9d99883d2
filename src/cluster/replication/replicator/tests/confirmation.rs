//! Answers of an owner whose replicas acknowledge nothing.

use ratelimit_core::protocol::client::{CheckRequest, RequestBody, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::listing::{ListFilter, ListRequest, OverrideFilter};
use ratelimit_core::types::{NodeId, Replicas, Slot, SlotConfig};
use ratelimit_engine::test_util::{ReplicaPair, apply_frames};
use ratelimit_engine::{CheckMode, CommitBarrier, OnEvicted, PendingDecision};

use crate::test_util::{open, replicator};

fn isolated_owner() -> ReplicaPair {
    let pair = ReplicaPair::opened_by(open);
    let owner = pair.epoch.node;
    let config = SlotConfig {
        version: 2,
        epoch: pair.epoch,
        owner,
        replicas: Replicas::from_nodes(&[owner, NodeId(77), NodeId(78)]),
    };
    for slot in Slot::all() {
        replicator(&pair.owner).start_serving(slot, &config, &[]);
    }
    pair
}

fn all_overrides() -> ListRequest {
    ListRequest {
        filter: ListFilter::Overrides(OverrideFilter::default()),
        cursor: None,
    }
}

#[tokio::test]
async fn a_page_is_sent_only_if_every_one_of_its_slots_is_confirmed() {
    let pair = isolated_owner();
    let page = pair.owner.list(&all_overrides()).unwrap();
    pair.owner.committer().commit_all().await.unwrap();
    let slots = page.barriers().iter().map(|barrier| barrier.slot);
    assert!(slots.eq(Slot::all()));
    let response = page.release(&*pair.owner);
    assert_eq!(response, ResponseBody::Failed(WireError::DeadlineExceeded));
}

#[tokio::test]
async fn an_isolated_owner_never_says_that_something_does_not_exist() {
    let pair = isolated_owner();
    let target = || CheckRequest::named("api", "key", 1).target;
    let commands = [
        RequestBody::Settle {
            target: target(),
            reservation: 1,
            actual: 900,
        },
        RequestBody::Cancel {
            target: target(),
            reservation: 1,
        },
        RequestBody::Renew {
            target: target(),
            reservation: 1,
        },
        RequestBody::GetOverride { target: target() },
        RequestBody::Usage { target: target() },
    ];
    for command in commands {
        let pending = pair
            .owner
            .commands()
            .execute(&command, OnEvicted::Load)
            .unwrap();
        pair.owner.committer().commit_all().await.unwrap();
        let response = pending.release(&*pair.owner);
        assert_eq!(
            response,
            ResponseBody::Failed(WireError::DeadlineExceeded),
            "{command:?}"
        );
    }
}

#[tokio::test]
async fn an_isolated_owner_denies_nothing_because_of_its_unacknowledged_grants() {
    let pair = isolated_owner();
    pair.owner.check_one("api", "key", 3);
    for mode in [CheckMode::Consume, CheckMode::Peek] {
        let pending = pair
            .owner
            .check_single(&CheckRequest::named("api", "key", 1), mode);
        pair.owner.committer().commit_all().await.unwrap();
        let barrier = CommitBarrier {
            fails_open: ratelimit_engine::FailsOpen::InOutage,
            ..*pending.barrier().unwrap()
        };
        let on_failure_allow = PendingDecision::new(pending.unreleased(), Some(barrier));
        for pending in [pending, on_failure_allow] {
            let error = pending.release(&*pair.owner).unwrap_err();
            assert!(
                error.is_counting_failure() && !error.may_fail_open(),
                "{error}"
            );
        }
    }
}

#[tokio::test]
async fn a_replica_applies_the_empty_group_that_confirms_a_read() {
    let pair = isolated_owner();
    pair.owner.list(&all_overrides()).unwrap();
    let groups = pair.grant(0..0);
    let (rejected, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&groups]);
    appended.await.unwrap();
    assert_eq!(rejected, []);
    assert_eq!(
        pair.replica
            .table()
            .slots()
            .position(Slot::new(0).unwrap())
            .index,
        1
    );
}
