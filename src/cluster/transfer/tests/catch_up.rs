//! A replica catches up while the owner keeps granting.

use std::sync::Arc;

use crate::cluster::consensus::ConsensusEvent;
use crate::cluster::replication::streams::tests::{TestNode, assert_same, epoch_of, keys, rows_of};
use crate::cluster::transfer::receiver::{CatchUpRequest, CatchUpSnapshot, SnapshotReceiver};
use crate::cluster::transfer::sender::{CatchUpPlan, SnapshotSender};
use crate::engine::slots::{Installation, SlotSource};
use crate::engine::test_util::ReplicaPair;
use crate::policy::Durability;
use crate::protocol::snapshot::SnapshotRequest;
use crate::transport::certs::CertificateAuthority;
use crate::types::{Epoch, NodeId, Slot};

/// Serves the next catch-up request, and meanwhile grants checks for 200 keys from `first_key` on.
async fn serve_catch_up(owner: &mut TestNode, first_key: usize) {
    let (from, request, writer) = owner.snapshot_requests.recv().await.unwrap();
    let SnapshotRequest::CatchUp { slots } = request else {
        panic!("{request:?}");
    };
    let request: CatchUpRequest = slots
        .into_iter()
        .map(|(slot, epoch, position)| (Slot::new(slot).unwrap(), (epoch, position)))
        .collect();
    let add_learner = |slots: &_| owner.streams.add_learner(from, slots);
    let plan = CatchUpPlan::new(&owner.engine, &request, add_learner).unwrap();
    let sender = SnapshotSender::new(Arc::clone(&owner.engine), writer, 1 << 30);
    let grant = async {
        for batch in keys(first_key..first_key + 200).chunks(20) {
            owner.grant_and_commit_locally(batch).await;
        }
    };
    tokio::join!(sender.send_catch_up(plan), grant);
}

async fn fetch(replica: &TestNode, owner: NodeId, slots: CatchUpRequest) -> Vec<CatchUpSnapshot> {
    let client = replica
        .with_network(|network| network.snapshot_client())
        .await;
    let request = SnapshotRequest::CatchUp {
        slots: slots
            .iter()
            .map(|(slot, &(epoch, position))| (slot.number(), epoch, position))
            .collect(),
    };
    let reader = client.fetch(owner, &request).await.unwrap();
    let mut snapshots = Vec::new();
    let receiver = SnapshotReceiver::new(reader, Arc::default(), 1 << 30);
    receiver
        .receive_catch_up(&slots, &mut snapshots)
        .await
        .unwrap();
    snapshots
}

fn install_and_follow(replica: &TestNode, epoch: Epoch, snapshots: Vec<CatchUpSnapshot>) {
    let installations = snapshots.into_iter().map(|snapshot| Installation {
        slot: snapshot.slot,
        index: snapshot.position.index,
        acceptor_state: vec![1],
        clock: snapshot.clock,
        state: snapshot.rows.map_or(SlotSource::Local, SlotSource::Rows),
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
    let request: CatchUpRequest = Slot::all().map(|slot| (slot, (epoch, None))).collect();
    let (snapshots, ()) = {
        let id = owner.id();
        let fetch = fetch(&replica, id, request);
        tokio::join!(fetch, serve_catch_up(&mut owner, 200))
    };
    assert_eq!(snapshots.len(), Slot::all().len());
    assert!(snapshots.iter().all(|snapshot| snapshot.rows.is_some()));
    install_and_follow(&replica, epoch, snapshots);
    replica.wait_until_in_sync(&owner).await;
    let more = keys(0..20);
    assert_eq!(
        owner.grant_and_replicate(&more, Durability::Fsync).await,
        more
    );
    // The node is only a learner, so grants do not wait for it.
    let is_same =
        |slot| owner.engine.table().position(slot) == replica.engine.table().position(slot);
    while !Slot::all().all(is_same) {
        tokio::task::yield_now().await;
    }
    assert_same(&owner.engine, &replica.engine);

    let at_current_position = |slot| (slot, (epoch, Some(replica.engine.table().position(slot))));
    let request: CatchUpRequest = Slot::all().map(at_current_position).collect();
    let wrong_epoch = Epoch {
        counter: 6,
        ..epoch
    };
    let id = owner.id();
    let (up_to_date, ()) =
        tokio::join!(fetch(&replica, id, request), serve_catch_up(&mut owner, 0));
    assert!(up_to_date.iter().all(|snapshot| snapshot.rows.is_none()));
    assert_eq!(up_to_date.len(), Slot::all().len());
    let request: CatchUpRequest = Slot::all()
        .map(|slot| (slot, (wrong_epoch, None)))
        .collect();
    let (not_served, ()) =
        tokio::join!(fetch(&replica, id, request), serve_catch_up(&mut owner, 0));
    assert_eq!(not_served, []);
}

#[tokio::test]
async fn an_up_to_date_replica_still_receives_the_owners_quarantine() {
    let pair = ReplicaPair::new();
    let owner = &*pair.owner;
    owner.quarantine().begin(owner.now());
    let at_current_position = |slot| (slot, (pair.epoch, Some(owner.table().position(slot))));
    let request: CatchUpRequest = Slot::all().map(at_current_position).collect();
    let plan = CatchUpPlan::new(owner, &request, |_| true).unwrap();
    assert_eq!(plan.outdated_count(), Slot::all().len());
    // Nothing was granted, so each slot's only row is its quarantine marker.
    assert_eq!(rows_of(owner).len(), Slot::all().len());
}
