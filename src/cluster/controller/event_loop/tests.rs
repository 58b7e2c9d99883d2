//! Drives a controller by hand, without its main loop.

use std::path::Path;
use std::time::Duration;

use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::protocol::member_status::{
    MemberStatus, OwnerEligibility, ReplicaEligibility, UnfitReason,
};
use ratelimit_core::types::{
    NodeId, Position, Replicas, Role, SLOT_COUNT, Slot, SlotConfig, SlotRecord, SlotTime,
};
use ratelimit_engine::slots::SlotSource;
use ratelimit_engine::storage::store::{StoreError, StoreOp};
use ratelimit_engine::{NodeRole, clock};
use ratelimit_transport::certs::CertificateAuthority;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::LocalSet;

use super::{Controller, Input};
use crate::consensus::{
    Consensus, ConsensusConfig, ConsensusEffect, ConsensusEvent, ConsensusMessage, FetchedSlot,
    Ranking,
};
use crate::controller::handle::{CommandError, ControllerCommand};
use crate::controller::tests::{cluster_options, roster_entry};
use crate::controller::topology::placement::Placement;
use crate::peer::frame::PeerFrame;
use crate::peer::tests::{credentials, node_name};
use crate::replication::streams::tests::{epoch_of, join_as};
use crate::test_util::{open, replicator};

/// An active peer.
const OTHER: NodeId = NodeId(3);

fn new_controller(authority: &CertificateAuthority, dir: &Path, role: NodeRole) -> Controller {
    let engine = open(dir, role);
    let credentials = credentials(authority, Role::Node, &node_name(2));
    let policies = PolicySet::default();
    let workers = vec![Handle::current()];
    let options = cluster_options(&credentials);
    let stop = oneshot::channel().1;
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
        .coordinator
        .add_connected_peer(roster_entry(OTHER, ReplicaEligibility::Eligible));
}

/// Starts moving a slot from [`OTHER`] to the controller's node.
async fn begin_move(controller: &mut Controller) {
    let local = controller.engine.info().node;
    let config = ConsensusConfig {
        rebalance_delay: Duration::ZERO,
        ..ConsensusConfig::default()
    };
    let slots = usize::from(SLOT_COUNT);
    let mut consensus = Consensus::new(local, vec![None; slots], config, 1);
    let chosen = SlotConfig {
        version: 1,
        epoch: epoch_of(OTHER),
        owner: OTHER,
        replicas: Replicas::single(OTHER),
    };
    let slot = Slot::new(9).unwrap();
    let records = vec![SlotRecord { slot, chosen }];
    let targets = vec![Replicas::single(local); slots];
    let ranking = Ranking::default();
    let mut step = |event| consensus.step(clock::mono_now(), event);
    step(ConsensusEvent::Connected { peer: OTHER });
    step(ConsensusEvent::Received {
        from: OTHER,
        message: ConsensusMessage::Chosen { records },
    });
    step(ConsensusEvent::Received {
        from: OTHER,
        message: ConsensusMessage::DigestAnswered,
    });
    let effects = step(ConsensusEvent::TargetsChanged { targets, ranking });
    let Some(&ConsensusEffect::CatchUp { task, .. }) = effects.first() else {
        panic!("{effects:?}");
    };
    let slots = vec![FetchedSlot {
        slot,
        source: SlotSource::Rows(Vec::new()),
        position: Position {
            epoch: chosen.epoch,
            index: 0,
        },
        clock: SlotTime::ZERO,
    }];
    controller
        .coordinator
        .driver_mut()
        .replace_consensus(consensus);
    for event in [
        ConsensusEvent::Fetched { task, slots },
        ConsensusEvent::Tick,
    ] {
        controller.coordinator.step_consensus(event).await;
    }
    assert_eq!(controller.coordinator.consensus().progress().len(), 1);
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
    controller.drain.advance(&mut controller.coordinator).await;
    assert_eq!(
        result.try_recv(),
        Ok(false),
        "the node still owns its slots"
    );
}

async fn execute(controller: &mut Controller, command: NodeCommand) -> Result<(), CommandError> {
    let (reply, result) = oneshot::channel();
    controller
        .on_command(ControllerCommand::Operator(command, reply))
        .await;
    result.await.unwrap()
}

#[tokio::test]
async fn neither_a_shutdown_nor_what_follows_it_undoes_a_drain() {
    use NodeCommand::{Drain, Leave, Resume, Weight};
    use ReplicaEligibility::{Drained, Eligible, Leaving, Left};

    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut controller = new_controller(&authority, dir.path(), NodeRole::Bootstrap);
    connect_other(&mut controller);
    for replica in [Eligible, Drained, Leaving, Left] {
        controller
            .coordinator
            .set_replica_eligibility(replica)
            .await;
        let (reply, _result) = oneshot::channel();
        controller.on_command(ControllerCommand::Drain(reply)).await;
        for reason in [Some(UnfitReason::LosingPackets), None] {
            controller.coordinator.set_unfit(reason).await;
        }

        let owner = OwnerEligibility::Stopping;
        for command in [Resume, Drain, Leave, Weight(2)] {
            let result = execute(&mut controller, command).await;
            let is_repeat = matches!((replica, command), (Left, Leave));
            assert_eq!(result.is_ok(), is_repeat, "{replica:?}: {command:?}");
            let status = controller.coordinator.members().status();
            assert_eq!(status, MemberStatus { replica, owner });
        }
    }
}

#[tokio::test]
async fn no_command_brings_back_a_node_that_has_left() {
    use NodeCommand::{Drain, Resume, Weight};

    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut controller = new_controller(&authority, dir.path(), NodeRole::Bootstrap);
    controller
        .coordinator
        .set_replica_eligibility(ReplicaEligibility::Left)
        .await;
    for command in [Resume, Drain, Weight(2)] {
        let refused = execute(&mut controller, command).await;
        assert!(
            matches!(refused, Err(CommandError::AlreadyLeft)),
            "{refused:?}"
        );
    }
}

#[tokio::test]
async fn a_leaving_node_must_be_resumed_before_it_is_drained() {
    use NodeCommand::{Drain, Leave, Resume};

    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut controller = new_controller(&authority, dir.path(), NodeRole::Bootstrap);
    connect_other(&mut controller);
    execute(&mut controller, Leave).await.unwrap();
    let refused = execute(&mut controller, Drain).await;
    assert!(matches!(refused, Err(CommandError::Leaving)), "{refused:?}");

    execute(&mut controller, Resume).await.unwrap();
    execute(&mut controller, Drain).await.unwrap();
    let status = controller.coordinator.members().status();
    assert_eq!(status.replica, ReplicaEligibility::Drained);
}

#[tokio::test]
async fn a_node_is_not_drained_while_slots_are_moving_to_it() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let test = async {
        let mut controller = new_controller(&authority, dir.path(), join_as(2));
        connect_other(&mut controller);
        Box::pin(begin_move(&mut controller)).await;
        let (reply, mut result) = oneshot::channel();
        controller
            .coordinator
            .set_replica_eligibility(ReplicaEligibility::Leaving)
            .await;
        controller.on_command(ControllerCommand::Drain(reply)).await;
        controller.drain.advance(&mut controller.coordinator).await;
        assert_eq!(result.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(
            controller.coordinator.members().status().replica,
            ReplicaEligibility::Leaving
        );
        controller
            .coordinator
            .step_consensus(ConsensusEvent::Disconnected { peer: OTHER })
            .await;
        controller.drain.advance(&mut controller.coordinator).await;
        assert_eq!(result.try_recv(), Ok(true));
        assert_eq!(
            controller.coordinator.members().status().replica,
            ReplicaEligibility::Left
        );
    };
    LocalSet::new().run_until(Box::pin(test)).await;
}

#[tokio::test]
async fn a_node_that_starts_after_a_failure_replaces_the_failed_node_when_its_peers_do() {
    const FAILED: NodeId = NodeId(9);
    const HOUR_MS: u64 = 3_600_000;

    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let test = async {
        let mut controller = new_controller(&authority, dir.path(), join_as(2));
        let coordinator = &mut controller.coordinator;
        for node in [OTHER, NodeId(4), NodeId(5), FAILED] {
            coordinator.add_connected_peer(roster_entry(node, ReplicaEligibility::Eligible));
        }

        // A node without slots would be replaced at once.
        let chosen = SlotConfig {
            version: 1,
            epoch: epoch_of(OTHER),
            owner: OTHER,
            replicas: Replicas::from_nodes(&[OTHER, NodeId(4), FAILED]),
        };
        let records = Slot::all()
            .map(|slot| SlotRecord { slot, chosen })
            .collect();
        coordinator
            .step_consensus(ConsensusEvent::Connected { peer: OTHER })
            .await;
        coordinator
            .driver_mut()
            .on_message(OTHER, ConsensusMessage::Chosen { records })
            .await;
        coordinator.on_disconnected(FAILED).await;

        for (case, node, for_ms, is_target) in [
            ("down only briefly", FAILED, 1000, true),
            ("connected to this node", NodeId(4), HOUR_MS, true),
            ("overdue", FAILED, HOUR_MS, false),
            ("a shorter time changes nothing", FAILED, 1000, false),
        ] {
            controller
                .on_frame(OTHER, PeerFrame::Down { node, for_ms })
                .await;

            let coordinator = &controller.coordinator;
            let mut placement = Placement::new(3, Duration::from_secs(600));
            placement.update(coordinator.members(), coordinator.consensus());
            let mut targets = placement.targets().iter();
            assert_eq!(targets.any(|set| set.contains(node)), is_target, "{case}");
        }

        let is_passed_on = controller.digests().iter().any(|frame| {
            matches!(
                frame,
                PeerFrame::Down {
                    node: FAILED,
                    for_ms: HOUR_MS..
                }
            )
        });
        assert!(is_passed_on);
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

    controller.timers.expire_housekeeping();
    assert!(matches!(
        controller.next_input().await,
        Input::Replication(_)
    ));
    assert!(matches!(controller.next_input().await, Input::Timer));
}
