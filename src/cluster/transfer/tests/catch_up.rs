//! A replica catches up while the owner keeps granting.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use ratelimit_core::policy::Durability;
use ratelimit_core::protocol::snapshot::{SlotRequest, SnapshotRequest, TransferMode};
use ratelimit_core::types::{Epoch, NodeId, Position, Slot};
use ratelimit_engine::slots::{Installation, SlotSource};
use ratelimit_engine::test_util::ReplicaPair;
use ratelimit_transport::certs::CertificateAuthority;

use crate::consensus::{ConsensusEvent, FetchedSlot, TaskId};
use crate::replication::Replicator;
use crate::replication::streams::tests::{
    TestNode, assert_same, epoch_of, keys, rows_of, start_pair,
};
use crate::test_util::replicator;
use crate::transfer::receiver::{ReceivedSlot, receive_slots};
use crate::transfer::sender::{SnapshotPlan, SnapshotSender};
use crate::transfer::{IncomingTransfers, TransferRequest};

fn request_all(epoch: Epoch, held: impl Fn(Slot) -> Option<Position>) -> Vec<SlotRequest> {
    let request = |slot| SlotRequest {
        slot,
        epoch,
        held: held(slot),
    };
    Slot::all().map(request).collect()
}

/// Serves the next catch-up request, and meanwhile grants checks for 200 keys from `first_key` on.
async fn serve_catch_up(owner: &mut TestNode, first_key: usize) {
    let (from, request, writer) = owner.snapshot_requests.recv().await.unwrap();
    let SnapshotRequest::Slots { slots, .. } = request else {
        panic!("{request:?}");
    };
    let add_learner = |slots: &_| owner.streams.add_learner(from, slots);
    let plan = SnapshotPlan::served(
        &owner.engine,
        &replicator(&owner.engine),
        &slots,
        add_learner,
    )
    .unwrap();
    let sender = SnapshotSender::new(Arc::clone(&owner.engine), writer, 1 << 30);
    let grant = async {
        for batch in keys(first_key..first_key + 200).chunks(20) {
            owner.grant_and_commit_locally(batch).await;
        }
    };
    tokio::join!(sender.send_slots(plan), grant);
}

async fn fetch(replica: &TestNode, owner: NodeId, slots: Vec<SlotRequest>) -> Vec<FetchedSlot> {
    let received = receive(replica, owner, slots).await;
    let mut transfers = IncomingTransfers::new(&replica.engine);
    transfers.accept(received, |_, _| true).await.unwrap()
}

async fn receive(replica: &TestNode, owner: NodeId, slots: Vec<SlotRequest>) -> Vec<ReceivedSlot> {
    let client = replica
        .with_network(|network| network.snapshot_client())
        .await;
    let request = SnapshotRequest::Slots {
        mode: TransferMode::Served { is_paced: true },
        slots: slots.clone(),
    };
    let reader = client.fetch(owner, &request).await.unwrap();
    let mut snapshots = Vec::new();
    let collect = async |slot| snapshots.push(slot);
    receive_slots(reader, &slots, 1 << 30, &AtomicU64::new(0), collect)
        .await
        .unwrap();
    snapshots
}

fn install_and_follow(replica: &TestNode, epoch: Epoch, snapshots: Vec<FetchedSlot>) {
    let installations = snapshots.into_iter().map(|snapshot| Installation {
        is_truncated: false,
        slot: snapshot.slot,
        index: snapshot.position.index,
        acceptor_state: vec![1],
        clock: snapshot.clock,
        state: snapshot.source,
    });
    let installations = installations.collect();
    replica
        .engine
        .slots()
        .install(epoch, installations)
        .unwrap();
    let slots: Vec<_> = Slot::all().map(|slot| (slot, epoch)).collect();
    replica.streams.follow(&slots);
}

#[tokio::test]
async fn a_replica_catches_up_during_grants_and_needs_no_rows_when_up_to_date() {
    let authority = CertificateAuthority::create("test").unwrap();
    // Without a data directory, changes to unreplicated slots are never committed.
    let dir = tempfile::tempdir().unwrap();
    let mut owner = TestNode::start_in(&authority, 1, dir.path());
    let replica = TestNode::start(&authority, 2);
    let epoch = epoch_of(owner.id());
    owner.serve(epoch, &[owner.id()]);
    replica.install_empty(epoch);
    owner.grant_and_commit_locally(&keys(0..300)).await;
    owner.connect_to(&[&replica]).await;
    replica.connect_to(&[&owner]).await;
    let behind = replica.streams.next_event().await;
    assert!(
        matches!(behind, ConsensusEvent::FellBehind { .. }),
        "{behind:?}"
    );

    replica
        .streams
        .begin_catch_up(owner.id(), &Slot::all().collect());
    let request = request_all(epoch, |_| None);
    let (snapshots, ()) = {
        let id = owner.id();
        let fetch = fetch(&replica, id, request);
        tokio::join!(fetch, serve_catch_up(&mut owner, 200))
    };
    assert_eq!(snapshots.len(), Slot::all().len());
    assert!(
        snapshots
            .iter()
            .all(|snapshot| snapshot.source != SlotSource::Local)
    );
    install_and_follow(&replica, epoch, snapshots);
    replica.wait_until_in_sync(&owner).await;
    let more = keys(0..20);
    assert_eq!(
        owner.grant_and_replicate(&more, Durability::Fsync).await,
        more
    );
    // The node is only a learner, so grants do not wait for it.
    let is_same = |slot| {
        owner.engine.table().slots().position(slot) == replica.engine.table().slots().position(slot)
    };
    while !Slot::all().all(is_same) {
        tokio::task::yield_now().await;
    }
    assert_same(&owner.engine, &replica.engine);

    replica
        .streams
        .begin_catch_up(owner.id(), &Slot::all().collect());
    let request = request_all(epoch, |slot| {
        Some(replica.engine.table().slots().position(slot))
    });
    let wrong_epoch = Epoch {
        counter: 6,
        ..epoch
    };
    let id = owner.id();
    let (up_to_date, ()) =
        tokio::join!(fetch(&replica, id, request), serve_catch_up(&mut owner, 0));
    assert!(
        up_to_date
            .iter()
            .all(|snapshot| snapshot.source == SlotSource::Local)
    );
    assert_eq!(up_to_date.len(), Slot::all().len());
    let request = request_all(wrong_epoch, |_| None);
    let (not_served, ()) =
        tokio::join!(fetch(&replica, id, request), serve_catch_up(&mut owner, 0));
    assert_eq!(not_served, []);
}

#[tokio::test]
async fn a_large_transfer_arrives_in_parts_of_whole_slots() {
    const KEYS: usize = 10_000;
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut owner, replica) = start_pair(&authority).await;
    owner.grant_and_commit_locally(&keys(0..KEYS)).await;
    let request = TransferRequest {
        task: TaskId(1),
        peer: owner.id(),
        mode: TransferMode::Served { is_paced: true },
        slots: request_all(epoch_of(owner.id()), |_| None),
    };
    let client = replica
        .with_network(|network| network.snapshot_client())
        .await;

    let tasks = tokio::task::LocalSet::new();
    let receive = tasks.run_until(async {
        let mut transfers = IncomingTransfers::new(&replica.engine);
        transfers.start(request, client);
        let mut parts = Vec::new();
        loop {
            let part = transfers.next_part().await;
            parts.push(part.received);
            if let Some(result) = part.end {
                return result.map(|()| parts).unwrap();
            }
        }
    });
    let (parts, ()) = tokio::join!(receive, serve_catch_up(&mut owner, 0));

    let key_count = |part: &Vec<ReceivedSlot>| part.iter().map(ReceivedSlot::key_count).sum();
    let sizes: Vec<usize> = parts.iter().map(key_count).collect();
    assert_eq!(sizes.iter().sum::<usize>(), KEYS);
    assert!(sizes.iter().all(|&keys| keys < 4200), "{sizes:?}");
    let slots = parts.iter().flatten().map(|received| received.fetched.slot);
    assert!(slots.eq(Slot::all()));
}

/// Has the replica miss two commits of some slots, and returns its request to catch up.
async fn fall_behind(owner: &TestNode, replica: &TestNode) -> Vec<SlotRequest> {
    replica
        .streams
        .begin_catch_up(owner.id(), &Slot::all().collect());
    owner.grant_and_commit_locally(&keys(0..50)).await;
    owner.grant_and_commit_locally(&keys(0..50)).await;
    request_all(epoch_of(owner.id()), |slot| {
        Some(replica.engine.table().slots().position(slot))
    })
}

#[tokio::test]
async fn a_replica_of_the_same_epoch_gets_only_the_commits_that_it_has_missed() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut owner, replica) = start_pair(&authority).await;
    let id = owner.id();
    let request = fall_behind(&owner, &replica).await;
    let expected = rows_of(&owner.engine);

    let (fetched, ()) = tokio::join!(fetch(&replica, id, request), serve_catch_up(&mut owner, 0));
    assert_eq!(fetched.len(), Slot::all().len());
    assert!(fetched.iter().all(|slot| slot.source == SlotSource::Local));
    assert_eq!(rows_of(&replica.engine), expected);
}

#[tokio::test]
async fn a_slot_is_left_out_if_its_commits_are_no_longer_awaited_or_do_not_apply() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut owner, replica) = start_pair(&authority).await;
    let id = owner.id();
    let request = fall_behind(&owner, &replica).await;
    let (mut received, ()) = tokio::join!(
        receive(&replica, id, request),
        serve_catch_up(&mut owner, 0)
    );
    received.retain(|slot| !slot.commits.is_empty());

    // The only slot that is still awaited has lost its data.
    let awaited = received[0].fetched.slot;
    let dropped = [awaited].into_iter().collect();
    replica.engine.slots().drop_slots(&dropped).unwrap();
    let before = rows_of(&replica.engine);

    let mut transfers = IncomingTransfers::new(&replica.engine);
    let ready = transfers.accept(received, |slot, _| slot == awaited).await;
    assert_eq!(ready.unwrap(), []);
    assert_eq!(rows_of(&replica.engine), before);
}

#[tokio::test]
async fn a_replica_needs_a_quarantined_slots_rows_only_if_it_missed_a_change() {
    let pair = ReplicaPair::new();
    let owner = &*pair.owner;
    let replicator = Replicator::new(pair.epoch.node, &Arc::default());
    owner.quarantine().begin(owner.now());
    let request = request_all(pair.epoch, |slot| {
        Some(owner.table().slots().position(slot))
    });
    let plan = SnapshotPlan::served(owner, &replicator, &request, |_| true).unwrap();
    assert_eq!(plan.outdated_count(), 0);

    owner.quarantine().resume_after_loss().await.unwrap();
    let plan = SnapshotPlan::served(owner, &replicator, &request, |_| true).unwrap();
    assert_eq!(plan.outdated_count(), Slot::all().len());
}

#[tokio::test]
async fn a_frozen_replica_replays_the_owners_commits_up_to_a_position_and_no_further() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (owner, replica) = start_pair(&authority).await;
    let key = keys(0..1);
    let slot = owner.engine.resolver().slot_of(&key[0]);
    let slots = [slot].into_iter().collect();
    replica.streams.unfollow(&slots);
    replica.engine.slots().freeze(&slots).await.unwrap();
    owner.grant_and_commit_locally(&key).await;
    let through = owner.engine.table().slots().position(slot);
    let rows = rows_of(&owner.engine);
    owner.grant_and_commit_locally(&key).await;

    let table = replica.engine.table();
    while table.slots().position(slot) < through {
        assert!(replica.streams.replay(slot, through));
        tokio::task::yield_now().await;
    }
    assert_eq!(table.slots().position(slot), through);
    assert_eq!(rows_of(&replica.engine), rows);
    assert!(!table.slots().is_followed(slot));
}
