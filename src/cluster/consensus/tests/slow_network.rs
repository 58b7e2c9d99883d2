//! Failover of many slots over a network so slow that the messages take seconds.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "only the messages that grow with the number of slots are split"
)]

use std::collections::VecDeque;

use ratelimit_core::types::NodeId;

use super::harness::{Packet, World, node, settled_cluster};
use crate::consensus::{ConsensusEffect, ConsensusEvent, ConsensusMessage};

/// The number of slots that the crashed owner had.
const SLOTS: u16 = 800;

/// The number of slots that a node can send in 100 ms.
const SLOTS_PER_TICK: usize = 20;

/// Three replicas whose owner has crashed, with a slow link between the other two.
struct SlowNetwork {
    world: World,
    in_flight: VecDeque<(NodeId, NodeId, ConsensusMessage)>,
}

impl SlowNetwork {
    fn new() -> Self {
        let mut world = World::replicating(SLOTS, 3);
        world.crash(1);
        world.connect_all();
        let in_flight = VecDeque::new();
        Self { world, in_flight }
    }

    /// Advances by `ticks` times 100 ms.
    fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.world.tick(1);
            self.flush_disks();
            self.deliver_from(node(2));
            self.deliver_from(node(3));
        }
    }

    /// Completes all disk writes, and queues the resulting messages on the slow link.
    fn flush_disks(&mut self) {
        loop {
            for (from, to, packet) in std::mem::take(&mut self.world.messages) {
                if let Packet::Consensus(message) = packet {
                    let parts = split(message).into_iter().map(|part| (from, to, part));
                    self.in_flight.extend(parts);
                }
            }
            if !self.world.micro_step() {
                return;
            }
        }
    }

    /// Delivers, in order, what `from` can send in 100 ms.
    fn deliver_from(&mut self, from: NodeId) {
        while let Some(index) = self
            .in_flight
            .iter()
            .position(|(sender, ..)| *sender == from)
        {
            let (from, to, message) = self.in_flight.remove(index).unwrap();
            let is_long = matches!(
                message,
                ConsensusMessage::Promise { .. }
                    | ConsensusMessage::Accept { .. }
                    | ConsensusMessage::Chosen { .. }
            );
            self.world
                .event(to.0, ConsensusEvent::Received { from, message });
            self.flush_disks();
            if is_long {
                return;
            }
        }
    }

    /// The number of `Prepare` messages that node `n` has sent.
    fn prepare_count(&self, n: u128) -> usize {
        let is_prepare = |effect: &&ConsensusEffect| {
            matches!(
                effect,
                ConsensusEffect::Send {
                    message: ConsensusMessage::Prepare { .. },
                    ..
                }
            )
        };
        self.world.node(n).log.iter().filter(is_prepare).count()
    }
}

/// Splits a message into parts of at most `SLOTS_PER_TICK` slots.
fn split(message: ConsensusMessage) -> Vec<ConsensusMessage> {
    match message {
        ConsensusMessage::Promise {
            ballot,
            slots,
            rejected,
        } if rejected.is_empty() => {
            let parts = slots
                .chunks(SLOTS_PER_TICK)
                .map(|slots| ConsensusMessage::Promise {
                    ballot,
                    slots: slots.to_vec(),
                    rejected: Vec::new(),
                });
            parts.collect()
        }
        ConsensusMessage::Accept { ballot, slots } => {
            let parts = slots
                .chunks(SLOTS_PER_TICK)
                .map(|slots| ConsensusMessage::Accept {
                    ballot,
                    slots: slots.to_vec(),
                });
            parts.collect()
        }
        ConsensusMessage::Chosen { records } => {
            let parts = records
                .chunks(SLOTS_PER_TICK)
                .map(|records| ConsensusMessage::Chosen {
                    records: records.to_vec(),
                });
            parts.collect()
        }
        other => vec![other],
    }
}

#[test]
fn the_second_replica_gives_the_first_more_time_for_many_slots() {
    let mut network = SlowNetwork::new();
    network.run(30);
    assert_eq!([network.prepare_count(2), network.prepare_count(3)], [1, 0]);
}

#[test]
fn many_slots_are_taken_over_at_the_first_attempt() {
    let mut network = SlowNetwork::new();
    network.run(120);
    assert_eq!(network.world.node(2).serves().len(), usize::from(SLOTS));
    assert_eq!([network.prepare_count(2), network.prepare_count(3)], [1, 0]);
}

#[test]
fn a_proposer_waiting_for_replies_gets_no_rejection_for_its_own_ballot() {
    let mut world = settled_cluster(3);
    let from = world.node(3).log.len();
    world.crash(1);
    world.start(1);
    for _ in 0..25 {
        world.tick(1);
        world.messages.retain(|(_, to, _)| *to != node(1));
        while world.micro_step() {
            world.messages.retain(|(_, to, _)| *to != node(1));
        }
    }
    let is_rejection = |effect: &&ConsensusEffect| {
        matches!(
            effect,
            ConsensusEffect::Send {
                message: ConsensusMessage::Promise { rejected, .. },
                ..
            } if !rejected.is_empty()
        )
    };
    let rejections = world.node(3).log[from..].iter().filter(is_rejection);
    assert_eq!(rejections.count(), 0);
}
