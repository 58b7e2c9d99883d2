//! Replicas that catch up by bulk, over real connections, while the owner goes on.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::cluster::consensus::event::ConsensusEvent;
use crate::cluster::replication::streams::tests::{TestNode, assert_same, keys, reign, rows_of};
use crate::cluster::transfer::receiver::{CatchUpRequest, CatchUpSnapshot, SnapshotReceiver};
use crate::cluster::transfer::sender::{CatchUpPlan, SnapshotSender};
use crate::engine::slots::{Installation, SlotSource};
use crate::engine::test_util::ReplicaPair;
use crate::policy::Durability;
use crate::protocol::snapshot::SnapshotRequest;
use crate::transport::certs::CertificateAuthority;
use crate::types::{Epoch, NodeId, Slot};

/// Answers the next request for bulk, granting meanwhile.
async fn give(owner: &mut TestNode, granting: usize) {
    let (from, request, chunks) = owner.bulk.recv().await.unwrap();
    let SnapshotRequest::CatchUp { slots } = request else {
        panic!("{request:?}");
    };
    let asked = slots.into_iter().map(|(slot, epoch, at)| {
        let own = at;
        (Slot::new(slot).unwrap(), (epoch, own))
    });
    let asked: CatchUpRequest = asked.collect();
    let feed = |slots: &_| owner.links.add_learner(from, slots);
    let served = CatchUpPlan::as_asked(&owner.engine, &asked, feed).unwrap();
    let push = SnapshotSender::new(Arc::clone(&owner.engine), chunks, 1 << 30);
    let grant = async {
        for part in keys(granting..granting + 200).chunks(20) {
            let waits = owner.grant(part, Durability::Process);
            let kept = owner
                .engine
                .committer()
                .wait_durable(waits[0].commit, Durability::Process);
            kept.await.unwrap();
        }
    };
    tokio::join!(push.send_catch_up(served), grant);
}

/// Asks for slots as they are asked for; what has come.
async fn fetch(replica: &TestNode, owner: NodeId, asked: CatchUpRequest) -> Vec<CatchUpSnapshot> {
    let fetcher = replica.tell(|net| net.snapshot_client()).await;
    let slots = asked
        .iter()
        .map(|(slot, (epoch, at))| (slot.number(), *epoch, *at));
    let request = SnapshotRequest::CatchUp {
        slots: slots.collect(),
    };
    let reader = fetcher.fetch(owner, &request).await.unwrap();
    let mut caught_up = Vec::new();
    let pull = SnapshotReceiver::new(reader, Arc::new(AtomicU64::new(0)), 1 << 30);
    pull.receive_catch_up(&asked, &mut caught_up).await.unwrap();
    caught_up
}

fn follow(replica: &TestNode, epoch: Epoch, caught_up: Vec<CatchUpSnapshot>) {
    let installations = caught_up.into_iter().map(|it| Installation {
        slot: it.slot,
        n: it.at.index,
        acceptor_state: vec![1],
        clock: it.clock,
        state: it.rows.map_or(SlotSource::Local, SlotSource::Rows),
    });
    let installations = installations.collect();
    replica
        .engine
        .slots()
        .install(epoch, installations)
        .unwrap();
    let slots: Vec<_> = Slot::all().map(|slot| (slot, epoch)).collect();
    replica.links.follow(&slots);
}

#[tokio::test]
async fn a_replica_catches_up_while_the_owner_goes_on_and_again_if_it_has_all() {
    let authority = CertificateAuthority::create("test").unwrap();
    // Without a directory, what has one replica is in no commit.
    let dir = tempfile::tempdir().unwrap();
    let mut owner = TestNode::start_in(&authority, 1, dir.path());
    let replica = TestNode::start(&authority, 2);
    let epoch = reign(owner.id());
    owner.serve(epoch, &[owner.id()]);
    replica.hold(epoch);
    let waits = owner.grant(&keys(0..300), Durability::Process);
    let kept = owner
        .engine
        .committer()
        .wait_durable(waits[0].commit, Durability::Process);
    kept.await.unwrap();
    owner.knows(&[&replica]).await;
    replica.knows(&[&owner]).await;
    let behind = replica.links.next_event().await;
    assert!(
        matches!(behind, ConsensusEvent::FellBehind { .. }),
        "{behind:?}"
    );

    replica
        .links
        .begin_catch_up(owner.id(), &Slot::all().collect());
    let asked: CatchUpRequest = Slot::all().map(|slot| (slot, (epoch, None))).collect();
    let (caught_up, ()) = {
        let id = owner.id();
        let fetch = fetch(&replica, id, asked);
        tokio::join!(fetch, give(&mut owner, 200))
    };
    assert_eq!(caught_up.len(), Slot::all().len());
    assert!(caught_up.iter().all(|it| it.rows.is_some()));
    follow(&replica, epoch, caught_up);
    replica.all_in_sync(&owner).await;
    let more = keys(0..20);
    assert_eq!(owner.granted(&more, Durability::Fsync).await, more);
    // It is no replica yet: nobody waits for what it takes in.
    let is_same =
        |slot| owner.engine.table().position(slot) == replica.engine.table().position(slot);
    while !Slot::all().all(is_same) {
        tokio::task::yield_now().await;
    }
    assert_same(&owner.engine, &replica.engine);

    let own = |slot| (slot, (epoch, Some(replica.engine.table().position(slot))));
    let asked: CatchUpRequest = Slot::all().map(own).collect();
    let other = Epoch {
        counter: 6,
        ..epoch
    };
    let id = owner.id();
    let (again, ()) = tokio::join!(fetch(&replica, id, asked), give(&mut owner, 0));
    assert!(again.iter().all(|it| it.rows.is_none()));
    assert_eq!(again.len(), Slot::all().len());
    let asked: CatchUpRequest = Slot::all().map(|slot| (slot, (other, None))).collect();
    let (none, ()) = tokio::join!(fetch(&replica, id, asked), give(&mut owner, 0));
    assert_eq!(none, []);
}

#[tokio::test]
async fn a_replica_gets_the_quarantine_of_its_owner_though_it_has_all_counts() {
    let pair = ReplicaPair::new();
    let owner = &*pair.owner;
    owner.quarantine().begin(owner.now());
    let own = |slot| (slot, (pair.epoch, Some(owner.table().position(slot))));
    let asked: CatchUpRequest = Slot::all().map(own).collect();
    let served = CatchUpPlan::as_asked(owner, &asked, |_| true).unwrap();
    assert_eq!(served.copied.len(), Slot::all().len());
    // Nothing was counted: what there is to copy of each slot says that its keys are denied.
    assert_eq!(rows_of(owner).len(), Slot::all().len());
}
