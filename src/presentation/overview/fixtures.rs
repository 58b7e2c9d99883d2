//! Builds node reports for the tests of this module and of `ratelimitctl`.
//! Nodes are numbered from 1.

use ratelimit_client::admin::{
    GroupRun, HandOff, HandOffStep, NodeState, NodeStatus, NodeVitals, OwnerRun, ReplicaGroup,
    ReplicaLink, RingNode, RingReplicas, RingStatus,
};

use super::{DisplayNodeId, NodeReply, NodeReport};

/// Stands for no index in [`owner_runs`] and [`group_runs`].
pub const NONE: u16 = u16::MAX;

/// Each run is a number of slots and the indices of their owner and target.
pub fn owner_runs(runs: &[(u16, u16, u16)]) -> Vec<OwnerRun> {
    let run = |&(slots, owner, target)| OwnerRun {
        slots,
        owner: unless_none(owner),
        target: unless_none(target),
    };
    runs.iter().map(run).collect()
}

/// Each run is a number of slots and the index of their group.
pub fn group_runs(runs: &[(u16, u16)]) -> Vec<GroupRun> {
    let run = |&(slots, group)| GroupRun {
        slots,
        group: unless_none(group),
    };
    runs.iter().map(run).collect()
}

fn unless_none(index: u16) -> Option<u16> {
    (index != NONE).then_some(index)
}

/// Returns an ID that displays as `number` in hex.
pub const fn node_id(number: u16) -> u128 {
    (number as u128) << 96
}

/// Returns the view of `node` on a cluster whose `members` are at 10.0.0.1:7400 and up, with these
/// [`owner_runs`].
pub fn ring(node: u16, members: &[u16], runs: &[(u16, u16, u16)]) -> RingStatus {
    let mut ring = RingStatus::default();
    ring.node = node_id(node);
    ring.runs = owner_runs(runs);
    for (index, &number) in members.iter().enumerate() {
        let mut member = RingNode::default();
        member.node = node_id(number);
        member.address = format!("10.0.0.{}:7400", index + 1);
        member.state = NodeState::Alive;
        member.boot_counter = 1;
        member.weight = 1;
        member.policy_hash = Some(0xabcd_0000_0000_0000);
        ring.nodes.push(member);
    }
    ring.load.slots = ring.owned();
    ring
}

pub fn reply(ring: RingStatus) -> NodeReply {
    NodeReply {
        node: DisplayNodeId(ring.node),
        address: "10.0.0.99:7400".to_owned(),
        result: Ok(NodeReport {
            ring,
            round_trip_us: 500,
            ..NodeReport::default()
        }),
    }
}

pub fn failed_reply<T>(node: u16) -> NodeReply<T> {
    NodeReply {
        node: DisplayNodeId(node_id(node)),
        address: "10.0.0.99:7400".to_owned(),
        result: Err("timeout".into()),
    }
}

/// Returns the replies of `count` nodes under load that agree on everything.
pub fn healthy(count: u16) -> Vec<NodeReply> {
    let members: Vec<u16> = (1..=count).collect();
    let mut runs: Vec<_> = (0..count).map(|i| (4096 / count, i, i)).collect();
    runs[0].0 += 4096 % count;
    let node_reply = |&node: &u16| {
        let mut ring = ring(node, &members, &runs);
        ring.load.keys = 12_345;
        ring.load.checks = 90_000;
        ring.load.forwarded = 10_000;
        ring.load.uptime_ms = 10_000;
        ring.load.unsynced_commits = 3;
        let mut reply = reply(ring);
        let rates = &mut reply.result.as_mut().unwrap().rates;
        (rates.checks, rates.forwarded) = (9000, 1000);
        reply
    };
    members.iter().map(node_reply).collect()
}

/// Like [`healthy`], with three in-sync replicas per slot: the owner and the next two nodes.
pub fn replicated(count: u16) -> Vec<NodeReply> {
    let mut replies = healthy(count);
    for (index, reply) in (0..count).zip(&mut replies) {
        let mut group = ReplicaGroup::default();
        group.replicas = (0..3).map(|i| node_id((index + i) % count + 1)).collect();
        group.in_sync = 0b111;
        *status_mut(reply) = NodeStatus::default();
        let ring = ring_mut(reply);
        let runs = ring.runs.iter().map(|run| GroupRun {
            slots: run.slots,
            group: (run.owner == Some(index)).then_some(0),
        });
        ring.replicas = Some(RingReplicas {
            wanted: 3,
            possible: 3,
            members: count.into(),
            groups: vec![group],
            runs: runs.collect(),
            held: 2 * 4096 / u32::from(count),
            ..RingReplicas::default()
        });
    }
    replies
}

pub fn ring_mut(reply: &mut NodeReply) -> &mut RingStatus {
    &mut reply.result.as_mut().unwrap().ring
}

pub fn replicas_mut(reply: &mut NodeReply) -> &mut RingReplicas {
    ring_mut(reply).replicas.get_or_insert_default()
}

pub fn status_mut(reply: &mut NodeReply) -> &mut NodeStatus {
    let report = reply.result.as_mut().unwrap();
    report.status.get_or_insert_default()
}

pub fn vitals_mut(reply: &mut NodeReply) -> &mut NodeVitals {
    &mut status_mut(reply).vitals
}

/// Makes a node report that its replication streams to `peers` are down.
pub fn disconnect(reply: &mut NodeReply, peers: &[u16]) {
    for &peer in peers {
        let mut link = ReplicaLink::default();
        link.node = node_id(peer);
        status_mut(reply).replica_links.push(link);
    }
}

pub fn hand_off(from: u16, to: u16, slots: u32) -> HandOff {
    let mut hand_off = HandOff::default();
    hand_off.from = node_id(from);
    hand_off.to = node_id(to);
    hand_off.slots = slots;
    hand_off.step = HandOffStep::Install;
    hand_off
}
