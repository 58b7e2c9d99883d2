//! Scripts in which nodes are lost for good, and an operator removes or replaces them.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ratelimit_core::policy::KeyOverride;
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::types::{NodeId, Replicas, Slot};

use crate::hardware::network::MachineId;
use crate::machine::Crash;
use crate::operator::Operator;
use crate::recorder::violation;
use crate::time::{SECOND, now};
use crate::workloads::windows;
use crate::world::{World, disconnect, reconnect};

/// Nothing else is asserted about this policy's keys.
const POLICY: &str = "scratch";

const BLOCKED_KEYS: u32 = 200;

/// Three nodes become two, and then one. The last one still has every block.
pub(crate) fn one_after_the_other(world: &mut World) {
    block_keys(world);
    let third = destroy(world, 3);
    remove(world, 1, third).expect("no slot has lost its quorum");
    world.settle();
    expect_copies(world, 2);

    for id in [1, 2] {
        world.crash(id, Crash::PowerLoss);
    }
    for id in [1, 2] {
        world.start_node(id);
    }
    world.settle();
    world.terminate(2);
    world.run_until(10 * SECOND, |world| !world.is_stopping(2));
    world.start_node(2);
    world.settle();
    expect_copies(world, 2);
    let refusal = execute(world, 2, NodeCommand::Leave).expect_err("it has one of two copies");
    assert!(refusal.contains("too few nodes"), "{refusal}");

    let first = destroy(world, 1);
    remove(world, 2, first).expect("the last node recovers all slots");
    world.settle();
    expect_blocks(world);
}

/// After two of three nodes are lost, each new node adds a copy.
pub(crate) fn regrowth(world: &mut World) {
    block_keys(world);
    let lost = [1, 2].map(|id| destroy(world, id));
    for node in lost {
        remove(world, 3, node).expect("no other node is down");
    }
    for copies in [2, 3] {
        world.add_node();
        world.settle();
        expect_copies(world, copies);
    }
    expect_blocks(world);
}

/// A node joins while another is dead, so some slots cannot reach their targets. Their owners must
/// still hand them off when they stop.
pub(crate) fn restarts_amid_blocked_moves(world: &mut World) {
    let mut machines = world.machines();
    let dead = machines.pop().expect("there are nodes");
    world.crash(dead, Crash::Kill);
    world.run_for(8 * SECOND);
    world.add_node();

    for id in machines {
        world.run_for(4 * SECOND);
        world.terminate(id);
        if !world.run_until(10 * SECOND, |world| !world.is_stopping(id)) {
            violation("availability", format!("node {id} cannot hand off"));
        }
        world.start_node(id);
    }
}

/// A node restarts while its slots wait to move to a new node that it cannot reach.
pub(crate) fn restarts_amid_stuck_join(world: &mut World) {
    // The new node tries its seeds in order, so the last one does not delay it.
    let old = world.machines().pop().expect("there are nodes");
    let new = world.add_node();
    disconnect(world, old, &[new]);
    world.run_for(3 * SECOND);
    world.terminate(old);
    if !world.run_until(3 * SECOND, |world| !world.is_stopping(old)) {
        violation("availability", format!("node {old} cannot hand off"));
    }
    reconnect(world, old, &[new]);
}

/// Two new nodes lose contact with the cluster as soon as it has admitted them, and find each other.
pub(crate) fn stranded_newcomers(world: &mut World) {
    let members = world.machines();
    let mut newcomers = Vec::new();
    for _ in 0..2 {
        let id = world.add_node();
        world.run_until(10 * SECOND, |world| world.node(id).is_some());
        disconnect(world, id, &members);
        newcomers.push(id);
    }
    world.run_for(25 * SECOND);
    for id in newcomers {
        reconnect(world, id, &members);
    }
}

/// Two of four nodes are told to drain before either has heard of the other.
pub(crate) fn concurrent_drains(world: &mut World) {
    disconnect(world, 4, &[1, 2, 3]);
    for id in [3, 4] {
        world.command(id, NodeCommand::Drain);
    }
    world.run_for(100);
    reconnect(world, 4, &[1, 2, 3]);
    world.run_for(2 * SECOND);
    world.settle();
    expect_copies(world, 3);
    for slot in Slot::all() {
        assert!(matches!(world.owner(slot), Some(1 | 2)), "slot {slot}");
    }
}

/// Two nodes that share slots are wiped. Each is removed once, at a node that has just joined and
/// so has none of the last copies.
pub(crate) fn wiped_pair(world: &mut World) {
    block_keys(world);
    let pair = sharing_pair(world);
    let lost = pair.map(|id| destroy(world, id));
    for id in pair {
        world.add_node_at(id);
    }
    world.run_for(SECOND);
    remove(world, pair[0], lost[0]).expect("no slot has lost its quorum for good");
    remove(world, pair[1], lost[1]).expect("all members are up");
    assert_eq!(slots_without_quorum(world, &lost), 0);
    world.settle();
    expect_blocks(world);
}

/// Two nodes are removed while a third is down. The slots recover when it returns.
pub(crate) fn removal_with_absent_node(world: &mut World) {
    let pair = sharing_pair(world);
    let lost = pair.map(|id| destroy(world, id));
    let endpoint = world.machines()[0];
    let absent = world.machines()[1];
    world.crash(absent, Crash::Kill);

    // With one replica, this fails in the same way as the next.
    remove(world, endpoint, lost[0]).ok();
    let error = remove(world, endpoint, lost[1]).expect_err("a member is down");
    assert!(error.contains("were not recovered"), "{error}");
    assert!(slots_without_quorum(world, &lost) > 0);

    world.start_node(absent);
    world.settle();
}

/// A machine's disk is replaced twice, and then all nodes restart. No slot moves between the other
/// nodes.
pub(crate) fn replaced_twice(world: &mut World) {
    let before = placement(world);
    let is_bystander = |slot: &Slot| !before[slot.index()].contains(&2);
    let bystanders: Vec<Slot> = Slot::all().filter(is_bystander).collect();
    let configs =
        |world: &World| -> Vec<_> { bystanders.iter().map(|&slot| world.chosen(slot)).collect() };
    let configs_before = configs(world);
    assert!(!bystanders.is_empty(), "this script needs five nodes");

    for _ in 0..2 {
        world.destroy(2);
        world.add_node_at(2);
        world.settle();
        assert_eq!(placement(world), before);
        assert_eq!(configs(world), configs_before);
    }

    for id in world.machines() {
        world.crash(id, Crash::Kill);
    }
    for id in world.machines() {
        world.start_node(id);
    }
    world.settle();
    assert_eq!(placement(world), before);
}

/// A node that has handed off all of its slots and stopped does not keep a new node from taking its
/// share.
pub(crate) fn stopped_partner(world: &mut World) {
    world.terminate(2);
    world.run_until(30 * SECOND, |world| !world.machine(2).is_up());
    world.run_for(8 * SECOND);

    let new = world.add_node();
    let has_slots = |world: &World| Slot::all().any(|slot| world.owner(slot) == Some(new));
    let took_slots = world.run_until(30 * SECOND, has_slots);
    assert!(took_slots, "the new node owns no slot");
}

/// Every peer would recognize a backup that is two seconds old, even if it shares no slot with the
/// node.
pub(crate) fn recent_backup(world: &mut World) {
    let node = world.node_id(1).expect("the node has started");
    let backup = world.machine(1).disk().borrow().backup();
    // A generation only advances when its node writes.
    block_keys(world);
    world.run_for(SECOND);
    for id in world.machines() {
        let known = world.machine(id).disk().borrow().generation_of(node);
        assert!(known > backup.generation_of(node), "node {id} is unaware");
    }
}

/// Node 2 helps to take over the slots of node 1. Restored from a snapshot, it then helps node 1 to
/// keep them. The blocks are older than the snapshot, so they survive the repair.
pub(crate) fn contradiction(world: &mut World) {
    block_keys(world);
    world.crash(1, Crash::Kill);
    let taken_at = now();
    let backup = world.machine(2).disk().borrow().backup();
    world.run_for(5 * SECOND);

    for id in world.machines() {
        world.crash(id, Crash::Kill);
    }
    world.restore_unnoticed(2, backup, taken_at);
    world.start_node(1);
    world.run_for(4 * SECOND);
    for id in world.machines() {
        world.start_node(id);
    }
    Operator::new().restore_health(world);
    world.settle();
    expect_blocks(world);
}

/// Destroys a machine, and returns the id of its node.
fn destroy(world: &mut World, id: MachineId) -> NodeId {
    let node = world.node_id(id).expect("the node has started");
    world.destroy(id);
    node
}

/// Sends `node remove` once, as soon as `endpoint` has seen the node go down.
fn remove(world: &mut World, endpoint: MachineId, node: NodeId) -> Result<(), String> {
    world.run_for(8 * SECOND);
    execute(world, endpoint, NodeCommand::Remove { node: node.0 })
}

fn execute(world: &mut World, endpoint: MachineId, command: NodeCommand) -> Result<(), String> {
    let builder = world
        .client_of(&[endpoint])
        .timeout(Duration::from_secs(20));
    let outcome = Rc::new(RefCell::new(Err("no response".to_owned())));
    let shared = Rc::clone(&outcome);
    world.run_task(async move {
        let admin = Box::pin(builder.connect_admin()).await;
        let result = admin.expect("the node is up").node_command(command).await;
        *shared.borrow_mut() = result.map_err(|error| error.to_string());
    });
    outcome.replace(Ok(()))
}

/// The machines of two replicas of one slot, or any two if slots have only one.
fn sharing_pair(world: &World) -> [MachineId; 2] {
    let partner = world.neighbours(1).first().copied();
    [1, partner.unwrap_or(2)]
}

fn slots_without_quorum(world: &World, lost: &[NodeId]) -> usize {
    let has_quorum = |replicas: Replicas| {
        let nodes = replicas.as_slice().iter();
        nodes.filter(|node| !lost.contains(node)).count() >= replicas.quorum()
    };
    let configs = Slot::all().filter_map(|slot| world.chosen(slot));
    configs
        .filter(|config| !has_quorum(config.replicas))
        .count()
}

/// The machines that hold each slot: the owner, and then all replicas in ascending order.
fn placement(world: &World) -> Vec<Vec<MachineId>> {
    let of_slot = |slot| {
        let chosen = world.chosen(slot).expect("the cluster has settled");
        let holds = |&id: &MachineId| {
            let node = world.node_id(id).expect("the cluster has settled");
            chosen.replicas.contains(node)
        };
        let replicas = world.machines().into_iter().filter(holds);
        world.owner(slot).into_iter().chain(replicas).collect()
    };
    Slot::all().map(of_slot).collect()
}

fn expect_copies(world: &World, copies: usize) {
    for (slot, machines) in placement(world).iter().enumerate() {
        let replicas = &machines[1..];
        assert_eq!(replicas.len(), copies, "slot {slot} is on {replicas:?}");
    }
}

fn blocked_keys() -> impl Iterator<Item = String> {
    // The workload resets the keys with lower numbers.
    (1000..1000 + BLOCKED_KEYS).map(windows::key)
}

fn block_keys(world: &mut World) {
    let builder = world.client().timeout(Duration::from_secs(5));
    world.run_task(async move {
        let client = builder.connect_lazy().expect("the options are valid");
        for key in blocked_keys() {
            let result = client.set_override(POLICY, &key, KeyOverride::blocked());
            result.await.expect("the cluster is healthy");
        }
    });
    // A block is acknowledged before the third replica has it.
    world.run_for(SECOND);
}

fn expect_blocks(world: &mut World) {
    let builder = world.client().timeout(Duration::from_secs(5));
    world.run_task(async move {
        let client = builder.connect_lazy().expect("the options are valid");
        for key in blocked_keys() {
            let stored = client.get_override(POLICY, &key).await;
            let is_blocked = matches!(&stored, Ok(Some(value)) if value.is_block());
            assert!(is_blocked, "{key} has lost its block: {stored:?}");
        }
    });
}
