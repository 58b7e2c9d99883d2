//! A control loop that takes no step by itself: tests tell it what happens, and see what it makes of that.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::{TryRecvError, bounded};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use super::shut_out::entry;
use crate::cluster::consensus::event::{ConsensusEvent, TaskId};
use crate::cluster::consensus::message::ConsensusMessage;
use crate::cluster::consensus::{Consensus, ConsensusConfig};
use crate::cluster::controller::ClusterOptions;
use crate::cluster::controller::control::{Controller, TransferOutcome};
use crate::cluster::controller::handle::ControllerCommand;
use crate::cluster::controller::thread::control;
use crate::cluster::gossip::roster::MemberStatus;
use crate::cluster::peer::tests::{CLUSTER, credentials, free_address, name};
use crate::cluster::replication::streams::tests::{TestNode, keys, reign};
use crate::cluster::transfer::sender::SnapshotSender;
use crate::config::ClusterConfig;
use crate::engine::NodeRole;
use crate::engine::test_util::open;
use crate::policy::{Durability, PolicySet};
use crate::storage::store::{StoreError, StoreOp};
use crate::transport::Role;
use crate::transport::certs::CertificateAuthority;
use crate::transport::tls::Credentials;
use crate::types::{NodeId, Replicas, SLOT_COUNT, Slot, SlotConfig, SlotRecord, SlotSet};

/// A node that takes slots.
const OTHER: NodeId = NodeId(3);

const JOINS: NodeRole = NodeRole::Join {
    node: NodeId(2),
    cluster: CLUSTER.cluster,
    key_secret: CLUSTER.key_secret,
    slot_count: CLUSTER.slot_count,
};

/// What a node is told of its part in its cluster.
pub(super) fn part(credentials: &Credentials) -> ClusterOptions<'_> {
    ClusterOptions {
        credentials,
        config: ClusterConfig::default(),
        advertise: free_address().to_string(),
        source_ip: None,
        max_forwarded_checks: 1,
    }
}

/// The control loop of a node that keeps its counts in `dir`.
fn control_of(authority: &CertificateAuthority, dir: &Path, birth: NodeRole) -> Controller {
    let engine = open(dir, birth);
    let credentials = credentials(authority, Role::Node, &name(2));
    let (policies, workers) = (PolicySet::default(), vec![Handle::current()]);
    let stop = oneshot::channel().1;
    control(
        &engine,
        &crate::engine::test_util::replicator(&engine),
        &part(&credentials),
        (Ok(&policies), workers),
        stop,
    )
    .unwrap()
}

/// The node meets [`OTHER`].
fn meet(control: &mut Controller) {
    let other = entry(OTHER, 1, MemberStatus::Active);
    assert!(control.roster.merge(other).unwrap());
    control.connected.insert(OTHER);
}

/// The node begins to take a slot from [`OTHER`].
async fn begin_move(control: &mut Controller) {
    let me = control.engine.info().node;
    let at_once = ConsensusConfig {
        rebalance_delay: Duration::ZERO,
        ..ConsensusConfig::default()
    };
    let slots = usize::from(SLOT_COUNT);
    control.ownership = Consensus::new(me, vec![None; slots], at_once, 1);
    let chosen = SlotConfig {
        version: 1,
        epoch: reign(OTHER),
        owner: OTHER,
        replicas: Replicas::single(OTHER),
    };
    let slot = Slot::new(9).unwrap();
    let records = vec![SlotRecord { slot, chosen }];
    let targets = vec![Replicas::single(me); slots];
    let reachable = vec![me, OTHER];
    for event in [
        ConsensusEvent::Connected { peer: OTHER },
        ConsensusEvent::Received {
            from: OTHER,
            message: ConsensusMessage::Chosen { records },
        },
        ConsensusEvent::TargetsChanged { targets, reachable },
        ConsensusEvent::Tick,
    ] {
        control.ownership(event).await;
    }
    assert_eq!(control.ownership.progress().len(), 1);
}

/// Has slots copied from an owner that goes on serving them; the end of it, which the loop has not taken
/// notice of yet.
async fn copied(
    control: &mut Controller,
    owner: &mut TestNode,
    task: u64,
    slots: &SlotSet,
) -> TransferOutcome {
    control.pre_copy(TaskId(task), owner.id(), slots);
    let (_, _, chunks) = owner.bulk.recv().await.unwrap();
    let export = owner.engine.table().begin_export(slots.clone());
    let push = SnapshotSender::new(Arc::clone(&owner.engine), chunks, 1 << 30);
    assert!(push.send_pre_copy(export).await.is_some());
    control.ended.recv().await.unwrap()
}

#[tokio::test]
async fn a_copy_that_was_given_up_replaces_no_newer_one() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let steps = async {
        let mut owner = TestNode::start(&authority, 1);
        owner.serve(reign(owner.id()), &[owner.id()]);
        let mut control = control_of(&authority, dir.path(), JOINS);
        let at = owner.identity.address.clone();
        control.net.set_targets(vec![(owner.id(), at)]);
        let key = keys(0..1);
        let slot = owner.engine.slot_of(&key[0]);
        let slots: SlotSet = [slot].into_iter().collect();
        owner.grant(&key, Durability::Process);
        let late = copied(&mut control, &mut owner, 1, &slots).await;
        owner.grant(&key, Durability::Process);
        let newer = copied(&mut control, &mut owner, 2, &slots).await;
        let store = Arc::clone(control.engine.store());
        let stored = || store.slot_rows(slot, None, 1 << 20).unwrap();
        control.transferred(newer).await;
        let rows = stored();
        assert_eq!(rows.len(), 1);
        control.transferred(late).await;
        assert_eq!(stored(), rows);
    };
    LocalSet::new().run_until(Box::pin(steps)).await;
}

#[tokio::test]
async fn nobody_waits_for_a_node_to_give_slots_away_whose_storage_failed() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut control = control_of(&authority, dir.path(), NodeRole::Bootstrap);
    meet(&mut control);
    let (drained, waits) = bounded(1);
    control.command(ControllerCommand::Drain(drained)).await;
    assert_eq!(waits.try_recv(), Err(TryRecvError::Empty));
    control.engine.fail_stop().trip(StoreError::Failed {
        operation: StoreOp::Sync,
        source: "injected".into(),
    });
    control.note_drained();
    assert_eq!(waits.try_recv(), Ok(false), "it owns all slots still");
}

#[tokio::test]
async fn a_node_that_still_takes_slots_has_not_given_all_away() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let steps = async {
        let mut control = control_of(&authority, dir.path(), JOINS);
        meet(&mut control);
        begin_move(&mut control).await;
        let (drained, waits) = bounded(1);
        control.leaving = true;
        control.command(ControllerCommand::Drain(drained)).await;
        control.leave_if_drained().await;
        assert_eq!(waits.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(control.standing, MemberStatus::Draining);
        control
            .ownership(ConsensusEvent::Disconnected { peer: OTHER })
            .await;
        control.note_drained();
        control.leave_if_drained().await;
        assert_eq!(waits.try_recv(), Ok(true));
        assert_eq!(control.standing, MemberStatus::Left);
    };
    LocalSet::new().run_until(Box::pin(steps)).await;
}
