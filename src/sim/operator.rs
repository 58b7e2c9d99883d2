//! An operator with spare machines, who repairs a cluster by following its advice.
//!
//! The operator polls the nodes as `ratelimitctl status` does, and takes the [`NextStep`]
//! of each finding. Beyond that, it knows only which disks still exist. If that does not bring the
//! cluster back to full health, the advice is wrong.

use std::cell::RefCell;
use std::rc::Rc;

use ratelimit_core::protocol::admin::{NodeCommand, NodeState};
use ratelimit_core::types::{NodeId, Slot, SlotConfig};
use ratelimit_presentation::overview::{
    ClusterPoller, ClusterSnapshot, Finding, Health, NextStep, NodeRef, Recovery,
};

use crate::hardware::network::MachineId;
use crate::machine::Crash;
use crate::recorder;
use crate::time::{Millis, SECOND, now};
use crate::workloads::limit_types::choose;
use crate::world::{World, address};

/// The pause between following the advice and asking for more.
const PAUSE: Millis = 2 * SECOND;

/// How long a cluster without faults may take to return to full health.
const REPAIR_TIMEOUT: Millis = 120 * SECOND;

/// How long `node remove` may be refused for a node that has been stopped.
const REMOVAL_TIMEOUT: Millis = 30 * SECOND;

/// Enough to rebuild a cluster around its last node.
const SPARE_MACHINES: u32 = 2;

/// What a poll has found.
#[derive(Debug)]
enum Status {
    NoNodeResponds,
    Known {
        findings: Vec<Finding>,
        members: Vec<NodeId>,
    },
}

#[derive(Debug)]
enum State {
    OffDuty,
    Pausing {
        until: Millis,
    },
    /// The poll runs on the clients' machine, and leaves its result here.
    Polling(Rc<RefCell<Option<Status>>>),
}

#[derive(Debug)]
pub(crate) struct Operator {
    state: State,
    spare_machines: u32,
    /// Until then, the operator starts and repairs no machine, because that would cut short the
    /// faults that the nemesis ends by itself.
    have_faults_stopped: bool,
    last_status: Option<Status>,
}

impl Operator {
    pub(crate) const fn new() -> Self {
        Self {
            state: State::OffDuty,
            spare_machines: SPARE_MACHINES,
            have_faults_stopped: false,
            last_status: None,
        }
    }

    /// Puts the operator to work until the cluster is healthy.
    pub(crate) fn page(&mut self) {
        if matches!(self.state, State::OffDuty) {
            self.state = State::Pausing { until: now() };
        }
    }

    /// Does whatever is due. Advances time only once the faults have stopped.
    pub(crate) fn take_turn(&mut self, world: &mut World) {
        match &self.state {
            State::Pausing { until } if now() >= *until => self.state = State::Polling(poll(world)),
            State::OffDuty | State::Pausing { .. } => {}
            State::Polling(result) => {
                if let Some(status) = result.take() {
                    self.state = self.respond_to(&status, world);
                    self.last_status = Some(status);
                }
            }
        }
    }

    /// Follows the advice until the cluster is healthy (A1). All faults must have stopped.
    pub(crate) fn restore_health(mut self, world: &mut World) {
        self.have_faults_stopped = true;
        // A poll that has begun already may miss the last fault.
        self.state = State::Pausing { until: now() };
        let deadline = now() + REPAIR_TIMEOUT;
        while !matches!(self.state, State::OffDuty) && !recorder::has_violation() {
            if now() > deadline {
                let status = &self.last_status;
                return recorder::violation("A1", format!("the advice has not helped: {status:?}"));
            }
            self.take_turn(world);
            world.run_for(10);
        }
        if let Some(erased) = world.history().erased_mut() {
            erased.on_repaired();
        }
    }

    fn respond_to(&mut self, status: &Status, world: &mut World) -> State {
        match status {
            Status::NoNodeResponds => {}
            Status::Known { findings, .. } if findings.iter().all(is_aftermath) => {
                return State::OffDuty;
            }
            Status::Known { findings, members } => {
                for finding in findings {
                    tracing::info!("advice: {finding}");
                    self.follow(&finding.next_step, members, world);
                }
            }
        }
        let until = now() + PAUSE;
        State::Pausing { until }
    }

    fn follow(&mut self, step: &NextStep, members: &[NodeId], world: &mut World) {
        match step {
            NextStep::StartNodes { nodes, .. } => {
                let endpoint = any_running_machine(world);
                for node in nodes {
                    match machine_of(node, world) {
                        Some(id) if self.have_faults_stopped => world.start_node(id),
                        Some(_) => {}
                        None => remove(node, endpoint, world),
                    }
                }
            }
            NextStep::RemoveNodes { nodes } => remove_nodes_without_data(nodes, world),
            NextStep::RepeatRemoval { nodes } => remove_all(nodes, world),
            NextStep::KeepOneReplica {
                keep, stop, remove, ..
            } if self.have_faults_stopped => {
                keep_one_replica(keep, stop, remove, world);
            }
            // The nodes that were added last time may still be joining.
            NextStep::AddNodes { count } if machines_outside(members, world).is_empty() => {
                for _ in 0..self.spare_machines.min(*count) {
                    recorder::count("operator: added a node");
                    self.spare_machines -= 1;
                    world.add_node();
                }
            }
            NextStep::ResumeNodes { nodes } => {
                for id in nodes.iter().filter_map(|node| machine_of(node, world)) {
                    world.command(id, NodeCommand::Resume);
                }
            }
            NextStep::AcknowledgeLoss => {
                recorder::count("operator: acknowledged a loss");
                for id in world.machines() {
                    world.command(id, NodeCommand::AcknowledgeLoss);
                }
            }
            NextStep::RepairDisk { node } if self.have_faults_stopped => {
                if let Some(id) = machine_of(node, world) {
                    world.crash(id, Crash::PowerLoss);
                    world.start_node(id);
                }
            }
            // The node that complains may be the one whose clock is right.
            NextStep::CorrectClock { .. } if self.have_faults_stopped => {
                for id in world.machines() {
                    world.machine(id).synchronize_wall_clock();
                }
            }
            // The other steps are to wait, or to look for a fault that the nemesis ends.
            _ => {}
        }
    }
}

/// A quarantine ends by itself, but one of a calendar quota takes longer than a run.
fn is_aftermath(finding: &Finding) -> bool {
    let is_quarantine = matches!(
        finding.next_step,
        NextStep::Wait {
            until: Recovery::QuarantineOver | Recovery::UnsyncedGrantsLapsed
        }
    );
    // The status reports failed checks for half a minute after the last one.
    let is_past_failure = matches!(finding.next_step, NextStep::FixFailingChecks { .. });
    is_past_failure || is_quarantine
}

fn poll(world: &World) -> Rc<RefCell<Option<Status>>> {
    let machines = world.machines().into_iter();
    let endpoints = machines.map(|id| address(id).to_string()).collect();
    let mut poller = ClusterPoller::new(world.client(), endpoints);
    let result = Rc::new(RefCell::new(None));
    let task_result = Rc::clone(&result);
    world.spawn(async move {
        let status = match Box::pin(poller.poll()).await {
            Ok(replies) => {
                let cluster = ClusterSnapshot::new(&replies);
                Status::Known {
                    findings: Health::new(&cluster).findings,
                    members: cluster.nodes.iter().map(|node| NodeId(node.id.0)).collect(),
                }
            }
            Err(_) => Status::NoNodeResponds,
        };
        task_result.replace(Some(status));
        poller.close().await;
    });
    result
}

/// Removes nodes that have returned without usable data.
///
/// A cluster must rebuild such nodes by itself whenever a quorum has their data. Removing them
/// anyway would hide its failure to do so, so the operator then leaves them alone.
fn remove_nodes_without_data(nodes: &[NodeRef], world: &World) {
    if nodes.iter().any(|node| is_irreplaceable(node, world)) {
        remove_all(nodes, world);
    }
}

/// Follows the runbook for contradicting configurations.
fn keep_one_replica(keep: &NodeRef, stop: &[NodeRef], others: &[NodeRef], world: &mut World) {
    recorder::count("operator: kept one replica");
    if world.history().erased_mut().is_none() {
        return recorder::violation("A2", format!("no vote is lost, but {stop:?} are to go"));
    }
    let endpoint = machine_of(keep, world);
    let stopped: Vec<_> = stop
        .iter()
        .filter_map(|node| machine_of(node, world))
        .collect();
    for &id in &stopped {
        world.destroy(id);
    }

    let deadline = now() + REMOVAL_TIMEOUT;
    for node in others {
        let is_removed = |world: &World| {
            let kept = endpoint.and_then(|id| world.node(id));
            kept.is_some_and(|kept| {
                let view = kept.cluster.view();
                let mut entries = view.nodes.iter();
                entries.any(|entry| entry.node == node.node.0 && entry.state == NodeState::Removed)
            })
        };
        while !world.run_until(PAUSE, is_removed) && !recorder::has_violation() {
            if now() > deadline {
                return recorder::violation("A1", format!("{node:?} cannot be removed"));
            }
            remove(node, endpoint, world);
        }
    }
    for id in stopped {
        world.add_node_at(id);
    }
}

fn remove_all(nodes: &[NodeRef], world: &World) {
    let endpoint = any_running_machine(world);
    for node in nodes {
        remove(node, endpoint, world);
    }
}

/// Whether some slot of `lost` has no quorum of complete replicas without it.
fn is_irreplaceable(lost: &NodeRef, world: &World) -> bool {
    let lost = NodeId(lost.node.0);
    let is_complete = |node: NodeId, slot| {
        world.machines().into_iter().any(|id| {
            let disk = world.machine(id).disk().borrow();
            let is_running = world.node(id).is_some();
            is_running
                && disk.node() == Some(node)
                && disk.synced_acceptor_state(slot).is_complete()
        })
    };
    Slot::all().any(|slot| {
        newest_config(slot, world).is_some_and(|chosen| {
            let replicas = chosen.replicas.as_slice().iter();
            let others = replicas.filter(|&&node| node != lost);
            let complete = others.filter(|&&node| is_complete(node, slot)).count();
            chosen.replicas.contains(lost) && complete < chosen.replicas.quorum()
        })
    })
}

/// The configuration that the nodes must continue from.
///
/// After an unnoticed restore, [`World::chosen`] forgets the configurations that the restored node
/// has forgotten, until one is served again. Other nodes may still know them.
fn newest_config(slot: Slot, world: &World) -> Option<SlotConfig> {
    let machines = world.machines().into_iter();
    let running = machines.filter(|&id| world.node(id).is_some());
    let stored = running.filter_map(|id| {
        let disk = world.machine(id).disk().borrow();
        disk.synced_acceptor_state(slot).chosen
    });
    let known = stored.chain(world.chosen(slot));
    known.max_by_key(|config| config.version)
}

fn remove(node: &NodeRef, endpoint: Option<MachineId>, world: &World) {
    if machine_of(node, world).is_some_and(|id| world.node(id).is_some()) {
        return recorder::violation(
            "A2",
            format!("the advice is to remove {node:?}, which runs"),
        );
    }
    if let Some(endpoint) = endpoint {
        recorder::count("operator: removed a node");
        let node = node.node.0;
        world.command(endpoint, NodeCommand::Remove { node });
    }
}

/// A command must work whichever node receives it.
fn any_running_machine(world: &World) -> Option<MachineId> {
    let mut machines = world.machines();
    machines.retain(|&id| world.node(id).is_some());
    (!machines.is_empty()).then(|| choose(&machines))
}

/// The machine that has the node's disk, unless that is lost.
fn machine_of(node: &NodeRef, world: &World) -> Option<MachineId> {
    let mut machines = world.machines().into_iter();
    machines.find(|&id| world.node_id(id) == Some(NodeId(node.node.0)))
}

/// The machines whose nodes are not among `members`.
fn machines_outside(members: &[NodeId], world: &World) -> Vec<MachineId> {
    let mut machines = world.machines();
    machines.retain(|&id| {
        world
            .node_id(id)
            .is_none_or(|node| !members.contains(&node))
    });
    machines
}
