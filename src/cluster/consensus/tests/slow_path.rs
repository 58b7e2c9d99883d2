//! Many slots at once, on a path that carries so little that what is said about them takes seconds.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test cuts the messages that grow with the slots"
)]

use std::collections::VecDeque;

use super::super::event::{ConsensusEffect, ConsensusEvent};
use super::super::message::ConsensusMessage;
use super::replicated::at_rest;
use super::world::{Said, World, node};
use crate::types::NodeId;

/// Slots of the owner that is dead.
const SLOTS: u16 = 800;

/// So many of them a node can tell of in 100 ms.
const TOLD_MAX: usize = 20;

/// Three replicas without their owner, and what two say to each other.
struct Path {
    world: World,
    on_the_way: VecDeque<(NodeId, NodeId, ConsensusMessage)>,
}

impl Path {
    fn new() -> Self {
        let mut world = World::replicating(SLOTS, 3);
        world.crash(1);
        world.connect_all();
        let on_the_way = VecDeque::new();
        Self { world, on_the_way }
    }

    /// Lets so many times 100 ms pass.
    fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.world.tick(1);
            self.write();
            self.carry(node(2));
            self.carry(node(3));
        }
    }

    /// All that the disks have to do. What is said goes on its way.
    fn write(&mut self) {
        loop {
            for (from, to, said) in std::mem::take(&mut self.world.messages) {
                if let Said::Word(message) = said {
                    let parts = cut(message).into_iter().map(|part| (from, to, part));
                    self.on_the_way.extend(parts);
                }
            }
            if !self.world.micro_step() {
                return;
            }
        }
    }

    /// What arrives from a node in 100 ms, in order.
    fn carry(&mut self, from: NodeId) {
        while let Some(place) = self.on_the_way.iter().position(|it| it.0 == from) {
            let (from, to, message) = self.on_the_way.remove(place).unwrap();
            let is_long = matches!(
                message,
                ConsensusMessage::Promise { .. }
                    | ConsensusMessage::Accept { .. }
                    | ConsensusMessage::Chosen { .. }
            );
            self.world
                .event(to.0, ConsensusEvent::Received { from, message });
            self.write();
            if is_long {
                return;
            }
        }
    }

    /// How often a node has sealed slots.
    fn seals(&self, n: u128) -> usize {
        let is_seal = |it: &&ConsensusEffect| {
            matches!(
                it,
                ConsensusEffect::Send {
                    message: ConsensusMessage::Prepare { .. },
                    ..
                }
            )
        };
        self.world.at(n).log.iter().filter(is_seal).count()
    }
}

/// A message in parts about a few slots each.
fn cut(message: ConsensusMessage) -> Vec<ConsensusMessage> {
    match message {
        ConsensusMessage::Promise {
            ballot,
            slots,
            rejected: refused,
        } if refused.is_empty() => {
            let parts = slots
                .chunks(TOLD_MAX)
                .map(|slots| ConsensusMessage::Promise {
                    ballot,
                    slots: slots.to_vec(),
                    rejected: Vec::new(),
                });
            parts.collect()
        }
        ConsensusMessage::Accept { ballot, slots } => {
            let parts = slots
                .chunks(TOLD_MAX)
                .map(|slots| ConsensusMessage::Accept {
                    ballot,
                    slots: slots.to_vec(),
                });
            parts.collect()
        }
        ConsensusMessage::Chosen { records } => {
            let parts = records
                .chunks(TOLD_MAX)
                .map(|records| ConsensusMessage::Chosen {
                    records: records.to_vec(),
                });
            parts.collect()
        }
        other => vec![other],
    }
}

#[test]
fn the_next_by_rank_leaves_the_first_time_for_many_slots() {
    let mut path = Path::new();
    path.run(30);
    assert_eq!([path.seals(2), path.seals(3)], [1, 0]);
}

#[test]
fn many_slots_are_taken_over_at_the_first_attempt() {
    let mut path = Path::new();
    path.run(120);
    assert_eq!(path.world.at(2).serves().len(), usize::from(SLOTS));
    assert_eq!([path.seals(2), path.seals(3)], [1, 0]);
}

#[test]
fn an_owner_that_waits_for_answers_is_not_told_of_its_own_ballot() {
    let mut world = at_rest(3);
    let from = world.at(3).log.len();
    world.crash(1);
    world.start(1);
    for _ in 0..25 {
        world.tick(1);
        world.messages.retain(|it| it.1 != node(1));
        while world.micro_step() {
            world.messages.retain(|it| it.1 != node(1));
        }
    }
    let is_refusal = |it: &&ConsensusEffect| {
        matches!(
            it,
            ConsensusEffect::Send {
                message: ConsensusMessage::Promise { rejected: refused, .. },
                ..
            } if !refused.is_empty()
        )
    };
    let refusals = world.at(3).log[from..].iter().filter(is_refusal);
    assert_eq!(refusals.count(), 0);
}
