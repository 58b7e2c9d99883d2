//! Drives a controller by hand, without its main loop.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::LocalSet;

use super::{Controller, Input};
use crate::cluster::consensus::{
    Consensus, ConsensusConfig, ConsensusEvent, ConsensusMessage, TaskId,
};
use crate::cluster::controller::handle::ControllerCommand;
use crate::cluster::controller::tests::{cluster_options, roster_entry};
use crate::cluster::gossip::roster::MemberStatus;
use crate::cluster::peer::tests::{credentials, node_name};
use crate::cluster::replication::streams::tests::{TestNode, epoch_of, join_as, keys};
use crate::cluster::transfer::{FinishedTransfer, OutgoingTransfers};
use crate::engine::NodeRole;
use crate::engine::test_util::{open, replicator};
use crate::policy::{Durability, PolicySet};
use crate::storage::store::{StoreError, StoreOp};
use crate::transport::Role;
use crate::transport::certs::CertificateAuthority;
use crate::types::{MonoTime, NodeId, Replicas, SLOT_COUNT, Slot, SlotConfig, SlotRecord, SlotSet};

/// An active peer.
const OTHER: NodeId = NodeId(3);

fn new_controller(authority: &CertificateAuthority, dir: &Path, role: NodeRole) -> Controller {
    let engine = open(dir, role);
    let credentials = credentials(authority, Role::Node, &node_name(2));
    let (policies, workers) = (PolicySet::default(), vec![Handle::current()]);
    let (options, stop) = (cluster_options(&credentials), oneshot::channel().1);
    Controller::new(
        &engine,
        &replicator(&engine),
        &options,
        Ok(&policies),
        workers,
        stop,
    )
    .unwrap()
}

fn connect_other(controller: &mut Controller) {
    controller
        .members
        .add_connected_peer(roster_entry(OTHER, MemberStatus::Active));
}

/// Starts moving a slot from [`OTHER`] to the controller's node.
async fn begin_move(controller: &mut Controller) {
    let local = controller.engine.info().node;
    let config = ConsensusConfig {
        rebalance_delay: Duration::ZERO,
        ..ConsensusConfig::default()
    };
    let slots = usize::from(SLOT_COUNT);
    controller
        .driver
        .replace_consensus(Consensus::new(local, vec![None; slots], config, 1));
    let chosen = SlotConfig {
        version: 1,
        epoch: epoch_of(OTHER),
        owner: OTHER,
        replicas: Replicas::single(OTHER),
    };
    let slot = Slot::new(9).unwrap();
    let records = vec![SlotRecord { slot, chosen }];
    let targets = vec![Replicas::single(local); slots];
    let reachable = vec![local, OTHER];
    for event in [
        ConsensusEvent::Connected { peer: OTHER },
        ConsensusEvent::Received {
            from: OTHER,
            message: ConsensusMessage::Chosen { records },
        },
        ConsensusEvent::TargetsChanged { targets, reachable },
        ConsensusEvent::Tick,
    ] {
        controller.step_consensus(event).await;
    }
    assert_eq!(controller.consensus().progress().len(), 1);
}

/// Runs a pre-copy to its end, without delivering the result to the controller.
async fn run_pre_copy(
    controller: &mut Controller,
    owner: &mut TestNode,
    task: u64,
    slots: &SlotSet,
) -> FinishedTransfer {
    let client = controller.network.snapshot_client();
    controller.driver.transfers_mut().start_pre_copy(
        TaskId(task),
        owner.id(),
        slots.clone(),
        client,
    );
    let (from, _, writer) = owner.snapshot_requests.recv().await.unwrap();
    let mut outgoing = OutgoingTransfers::new(Arc::clone(&owner.engine), 1 << 30);
    outgoing.send_pre_copy(from, slots.clone(), writer);
    outgoing.next_sent_pre_copy().await;
    controller.driver.next_finished_transfer().await
}

#[tokio::test]
async fn an_abandoned_pre_copy_does_not_replace_a_newer_one() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let test = async {
        let mut owner = TestNode::start(&authority, 1);
        owner.serve(epoch_of(owner.id()), &[owner.id()]);
        let mut controller = new_controller(&authority, dir.path(), join_as(2));
        let address = owner.identity.address.clone();
        controller.network.set_targets(vec![(owner.id(), address)]);
        let key = keys(0..1);
        let slot = owner.engine.slot_of(&key[0]);
        let slots: SlotSet = [slot].into_iter().collect();
        owner.grant(&key, Durability::Process);
        let abandoned = run_pre_copy(&mut controller, &mut owner, 1, &slots).await;
        owner.grant(&key, Durability::Process);
        let newer = run_pre_copy(&mut controller, &mut owner, 2, &slots).await;
        let store = Arc::clone(controller.engine.store());
        let stored = || store.slot_rows(slot, None, 1 << 20).unwrap();
        controller
            .driver
            .on_transfer_finished(newer, &mut controller.network)
            .await;
        let rows = stored();
        assert_eq!(rows.len(), 1);
        controller
            .driver
            .on_transfer_finished(abandoned, &mut controller.network)
            .await;
        assert_eq!(stored(), rows);
    };
    LocalSet::new().run_until(Box::pin(test)).await;
}

#[tokio::test]
async fn a_drain_fails_at_once_if_storage_has_failed() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut controller = new_controller(&authority, dir.path(), NodeRole::Bootstrap);
    connect_other(&mut controller);
    let (reply, mut result) = oneshot::channel();
    controller.on_command(ControllerCommand::Drain(reply)).await;
    assert_eq!(result.try_recv(), Err(TryRecvError::Empty));
    controller.engine.fail_stop().trip(StoreError::Failed {
        operation: StoreOp::Sync,
        source: "injected".into(),
    });
    controller.notify_drain_waiters();
    assert_eq!(
        result.try_recv(),
        Ok(false),
        "the node still owns its slots"
    );
}

#[tokio::test]
async fn a_node_is_not_drained_while_slots_are_moving_to_it() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let test = async {
        let mut controller = new_controller(&authority, dir.path(), join_as(2));
        connect_other(&mut controller);
        begin_move(&mut controller).await;
        let (reply, mut result) = oneshot::channel();
        controller.is_leaving = true;
        controller.on_command(ControllerCommand::Drain(reply)).await;
        controller.leave_if_drained().await;
        assert_eq!(result.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(controller.members.status(), MemberStatus::Draining);
        controller
            .step_consensus(ConsensusEvent::Disconnected { peer: OTHER })
            .await;
        controller.notify_drain_waiters();
        controller.leave_if_drained().await;
        assert_eq!(result.try_recv(), Ok(true));
        assert_eq!(controller.members.status(), MemberStatus::Left);
    };
    LocalSet::new().run_until(Box::pin(test)).await;
}

#[tokio::test]
async fn an_overdue_timer_and_pending_events_take_turns() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut controller = new_controller(&authority, dir.path(), join_as(2));
    let (_stop, stop_rx) = oneshot::channel();
    controller.stop = stop_rx;
    // Following a slot that is not installed fails, which queues a replication event.
    controller
        .streams
        .follow(&[(Slot::new(9).unwrap(), epoch_of(OTHER))]);
    // The first housekeeping is due at once.
    assert!(matches!(controller.next_input().await, Input::Timer));
    controller.on_timer().await;

    controller.next_housekeeping = MonoTime::default();
    assert!(matches!(
        controller.next_input().await,
        Input::Replication(_)
    ));
    assert!(matches!(controller.next_input().await, Input::Timer));
}
