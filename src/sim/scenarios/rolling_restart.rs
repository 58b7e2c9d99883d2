//! "In sync" means that the next node may stop.

use std::cell::RefCell;
use std::rc::Rc;

use rand::{random_bool, random_range};
use ratelimit_core::types::SlotConfig;
use ratelimit_presentation::overview::{
    Candidate, ClusterPoller, ClusterSnapshot, NodeReply, Obstacle,
};

use super::availability::{self, Probes};
use crate::hardware::network::MachineId;
use crate::machine::Crash;
use crate::recorder::{has_violation, measurement, violation};
use crate::time::{Millis, SECOND, now, sleep};
use crate::workloads::limit_types::choose;
use crate::workloads::windows;
use crate::world::{World, address};

/// Often enough to find the gaps between two batches of hand-offs.
const POLL_INTERVAL: Millis = 10;

const IN_SYNC_TIMEOUT: Millis = 120 * SECOND;

/// The longest disk access in the other availability scenarios, whose bounds apply here too.
const DISK_LATENCY: Millis = 2;

const SLOW_DISK_LATENCY: Millis = 100;

/// What the last poll of all nodes has found.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    InSync,
    NotInSync(String),
}

/// A node loses power, and returns. At a random moment after all nodes have reported that they are
/// in sync, the next one is stopped or killed. No count is lost, and callers notice no more than in
/// any other failover.
pub(crate) fn after_power_loss(nodes: u8) {
    let policies = windows::policy_file() + availability::POLICIES;
    let mut world = World::start(nodes, &policies, |options| options.cluster.replicas = 3);
    let quarantines = false;
    world.history().record_replicas(3, quarantines);
    world.environment().max_disk_latency.set(DISK_LATENCY);

    let mut machines = world.machines();
    let first = choose(&machines);
    machines.retain(|&id| id != first);
    let next = choose(&machines);
    windows::start(&world);
    let probes = Probes::start(&mut world, 100, &[first, next]);

    // The node returns before its slots fail over, before it is declared down, or after both.
    let absence = choose(&[0, SECOND, 2 * SECOND, 6 * SECOND]) + random_range(0..SECOND);
    world.crash(first, Crash::PowerLoss);
    world.run_for(absence);
    let verdict = return_until_in_sync(&mut world, first);

    probes.reset();
    let delay = random_range(0..=choose(&[20, 2 * SECOND, 6 * SECOND]));
    expect_to_stay_in_sync(&mut world, &verdict, delay);
    if has_violation() {
        return;
    }
    // That ends the polls.
    drop(verdict);

    let stopped = world.node_id(next);
    if random_bool(0.5) {
        world.crash(next, Crash::Kill);
    } else {
        world.terminate(next);
    }
    world.run_for(3 * SECOND);
    let has_lost_owner = |slot: &SlotConfig| Some(slot.owner) == stopped;
    probes.expect_failover("the stopped node's keys", has_lost_owner);
    probes.expect_undisturbed("other keys", |slot| !has_lost_owner(slot));
}

/// Starts the node, and runs until all report that they are in sync.
fn return_until_in_sync(world: &mut World, id: MachineId) -> Rc<RefCell<Verdict>> {
    let started = now();
    world.start_node(id);
    world.run_until(IN_SYNC_TIMEOUT, |world| world.node(id).is_some());

    let verdict = keep_polling(world);
    let is_in_sync = |_: &World| *verdict.borrow() == Verdict::InSync;

    // The disks turn slow after the first batch of hand-offs, so the node pauses after the second.
    // All replicas are in sync during that pause, although the node is not done.
    let reconfigurations = world.reconfigurations();
    world.run_until(IN_SYNC_TIMEOUT, |world| {
        world.reconfigurations() > reconfigurations || is_in_sync(world)
    });
    world.environment().max_disk_latency.set(SLOW_DISK_LATENCY);
    if !world.run_until(IN_SYNC_TIMEOUT, is_in_sync) && !has_violation() {
        violation("liveness", format!("{:?}", verdict.borrow()));
    }
    world.environment().max_disk_latency.set(DISK_LATENCY);
    measurement(format!("in sync after {} ms", now() - started));
    verdict
}

/// Without a new fault, no node takes its word back, and no slot moves.
fn expect_to_stay_in_sync(world: &mut World, verdict: &RefCell<Verdict>, span: Millis) {
    let reconfigurations = world.reconfigurations();
    if world.run_until(span, |_| *verdict.borrow() != Verdict::InSync) && !has_violation() {
        let details = format!("all nodes were in sync, but now: {:?}", verdict.borrow());
        violation("in sync", details);
    } else if world.reconfigurations() > reconfigurations {
        violation("in sync", "a slot has moved after all nodes were in sync");
    }
}

/// Polls all nodes until the returned verdict is dropped.
fn keep_polling(world: &World) -> Rc<RefCell<Verdict>> {
    let verdict = Rc::new(RefCell::new(Verdict::NotInSync("no poll yet".to_owned())));
    let latest = Rc::downgrade(&verdict);
    let machines = world.machines();
    let endpoints = machines.iter().map(|&id| address(id).to_string());
    let mut poller = ClusterPoller::new(world.client(), endpoints.collect());
    world.spawn(async move {
        loop {
            let replies = Box::pin(poller.poll()).await.unwrap_or_default();
            let Some(latest) = latest.upgrade() else {
                return;
            };
            latest.replace(judge(&replies, machines.len()));
            drop(latest);
            sleep(POLL_INTERVAL).await;
        }
    });
    verdict
}

/// Asks what `/readyz?in_sync=1` asks on each node. If all are in sync, `ratelimitctl status` and
/// `ratelimitctl node ok-to-stop` must agree.
fn judge(replies: &[NodeReply], nodes: usize) -> Verdict {
    let cluster = ClusterSnapshot::new(replies);
    if cluster.reports.len() < nodes {
        return Verdict::NotInSync(format!("no response from {:?}", cluster.unreachable));
    }
    for report in &cluster.reports {
        if let Some(obstacle) = Obstacle::find(&report.ring, Candidate::Any) {
            return Verdict::NotInSync(obstacle.describe(&cluster.name(report.node())));
        }
    }

    let redundancy = &cluster.redundancy;
    if !redundancy.tolerates_node_loss() || redundancy.under_replicated > 0 {
        let summary = redundancy.summary(|node| cluster.name(node));
        violation("in sync", format!("`status` disagrees: {summary}"));
    }
    let mut members = cluster.nodes.iter();
    if let Some(reason) = members.find_map(|node| cluster.why_not_stop(node.id)) {
        violation("in sync", format!("`ok-to-stop` disagrees: {reason}"));
    }
    Verdict::InSync
}
