//! One node with arbitrary peers and an arbitrarily slow disk. It must never panic, go back on a
//! promise, or send a message before the state that it depends on is synced.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use ratelimit_core::types::{
    Epoch, MonoTime, NodeId, Position, Replicas, SLOT_COUNT, Slot, SlotPosition, SlotSet, SlotTime,
};
use ratelimit_engine::slots::SlotSource;

use super::harness::{node, slot, unavailable_node};
use super::strategies::{SLOTS, any_epoch, any_slot, any_slots, message};
use crate::consensus::machine::SlotRole;
use crate::consensus::{
    AcceptorState, Consensus, ConsensusConfig, ConsensusEffect, ConsensusEvent, ConsensusMessage,
    FetchedSlot, Rank, TaskId,
};

const ME: NodeId = NodeId(1);

/// A task that the node has requested and that has not completed.
#[derive(Debug, Clone)]
enum PendingTask {
    Persist(TaskId, Vec<(Slot, AcceptorState)>),
    Install(TaskId, Vec<(Slot, AcceptorState)>),
    Freeze(TaskId, SlotSet),
    Fetch(TaskId, Vec<(Slot, Position)>),
    AdoptEpoch(TaskId, Epoch, SlotSet),
}

/// The node under test, with a model of its controller that checks each effect.
struct CheckedNode {
    consensus: Consensus,
    now: MonoTime,
    stored: BTreeMap<Slot, AcceptorState>,
    serving: BTreeMap<Slot, Epoch>,
    pending: Vec<PendingTask>,
}

#[derive(Debug, Clone)]
enum Action {
    Receive(u128, Box<ConsensusMessage>),
    /// Completes a pending task. The numbers select the task and its result.
    Complete(usize, u64),
    Wait(u64),
    Connected(u128),
    Disconnected(u128),
    SingleTarget(u128),
    ReplicaTargets(Vec<u128>),
    FellBehind(NodeId, SlotSet),
    InSync(u128, SlotSet),
    OutOfSync(u128, SlotSet),
    StaleEpoch(u128, Slot, Epoch),
    Heartbeat(u128, bool),
    ForceRecover(u128),
    Crash,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        12 => (1u128..=3, message()).prop_map(|(from, message)| Action::Receive(from, Box::new(message))),
        16 => (any::<usize>(), any::<u64>()).prop_map(|(which, seed)| Action::Complete(which, seed)),
        4 => (0u64..30).prop_map(Action::Wait),
        2 => (1u128..=3).prop_map(Action::Connected),
        1 => (1u128..=3).prop_map(Action::Disconnected),
        1 => (1u128..=3).prop_map(Action::SingleTarget),
        1 => prop::collection::vec(1u128..=3, 2..4).prop_map(Action::ReplicaTargets),
        1 => (1u128..=3, any_slots()).prop_map(|(n, slots)| Action::FellBehind(node(n), slots)),
        2 => (1u128..=3, any_slots()).prop_map(|(n, slots)| Action::InSync(n, slots)),
        1 => (1u128..=3, any_slots()).prop_map(|(n, slots)| Action::OutOfSync(n, slots)),
        1 => (1u128..=3, any_slot(), any_epoch()).prop_map(|(n, slot, epoch)| Action::StaleEpoch(n, slot, epoch)),
        1 => (1u128..=3, any::<bool>()).prop_map(|(n, is_responsive)| Action::Heartbeat(n, is_responsive)),
        1 => (1u128..=3).prop_map(Action::ForceRecover),
        1 => Just(Action::Crash),
    ]
}

impl CheckedNode {
    fn new() -> Self {
        let state = AcceptorState::bootstrap(ME);
        let stored = (0..SLOTS).map(|n| (slot(n), state)).collect();
        let mut node = Self {
            consensus: Consensus::new(ME, Vec::new(), ConsensusConfig::default(), 1),
            now: MonoTime::from_ns(1),
            stored,
            serving: BTreeMap::new(),
            pending: Vec::new(),
        };
        node.crash();
        node
    }

    fn crash(&mut self) {
        let stored = |slot: Slot| self.stored.get(&slot).copied();
        let acceptor_states = Slot::all().map(stored).collect();
        self.consensus = Consensus::new(ME, acceptor_states, ConsensusConfig::default(), 1);
        self.serving.clear();
        self.pending.clear();
        self.step(ConsensusEvent::Start);
    }

    fn step(&mut self, event: ConsensusEvent) {
        let before: Vec<AcceptorState> = (0..SLOTS)
            .map(|n| self.consensus.acceptor_state(slot(n)))
            .collect();
        let effects = self.consensus.step(self.now, event);
        for (n, before) in (0..SLOTS).zip(before) {
            let after = self.consensus.acceptor_state(slot(n));
            assert!(
                after.promised >= before.promised,
                "I4: the promise decreased"
            );
            assert!(
                after.version() >= before.version(),
                "I4: the chosen version decreased"
            );
        }
        let phase = |effect: &ConsensusEffect| match effect {
            ConsensusEffect::Freeze { .. } => 0,
            ConsensusEffect::Persist { .. } | ConsensusEffect::Install { .. } => 1,
            ConsensusEffect::Send { .. } => 3,
            ConsensusEffect::Fetch { .. }
            | ConsensusEffect::CatchUp { .. }
            | ConsensusEffect::AdoptEpoch { .. }
            | ConsensusEffect::Follow { .. }
            | ConsensusEffect::Serve { .. }
            | ConsensusEffect::Drop { .. }
            | ConsensusEffect::Announce { .. }
            | ConsensusEffect::WakeAt(_) => 2,
        };
        let phases: Vec<i32> = effects
            .iter()
            .filter(|effect| !matches!(effect, ConsensusEffect::WakeAt(_)))
            .map(phase)
            .collect();
        assert!(
            phases.is_sorted(),
            "effects must be ordered freeze, write, send: {effects:?}"
        );
        for effect in effects {
            self.execute(effect);
        }
        for n in 0..SLOTS {
            let serving = self.serving.get(&slot(n)).copied();
            let role = self.consensus.role(slot(n));
            let expected = match role {
                SlotRole::Serving { epoch } => Some(epoch),
                SlotRole::Frozen | SlotRole::Remote { .. } | SlotRole::Unknown => None,
            };
            assert_eq!(
                serving, expected,
                "O1, O4: the role must match the Serve effects"
            );
            if let Some(epoch) = serving {
                let state = self.consensus.acceptor_state(slot(n));
                assert!(state.promised <= epoch, "O4");
                assert_eq!(state.chosen.unwrap().epoch, epoch, "T8");
            }
        }
    }

    fn execute(&mut self, effect: ConsensusEffect) {
        match effect {
            ConsensusEffect::Send { to, message } => {
                assert_ne!(to, ME);
                self.check_sent(&message);
            }
            ConsensusEffect::Persist {
                task,
                states: acceptor_states,
            } => self
                .pending
                .push(PendingTask::Persist(task, acceptor_states)),
            ConsensusEffect::Install { task, slots, epoch } => {
                let caught_up = epoch.node != ME;
                for install in slots.iter().filter(|_| caught_up) {
                    assert_eq!(install.acceptor_state.promised, epoch, "R2");
                    assert_eq!(install.acceptor_state.chosen.unwrap().epoch, epoch, "R2");
                }
                let acceptor_states = slots
                    .iter()
                    .map(|install| (install.slot, install.acceptor_state))
                    .collect();
                self.pending
                    .push(PendingTask::Install(task, acceptor_states));
            }
            ConsensusEffect::Freeze { task, slots } => {
                self.serving.retain(|slot, _| !slots.contains(*slot));
                self.pending.push(PendingTask::Freeze(task, slots));
            }
            ConsensusEffect::Fetch { task, slots, .. } => {
                self.pending.push(PendingTask::Fetch(task, slots));
            }
            ConsensusEffect::Serve { slots } => {
                let slots = slots.into_iter().map(|(slot, chosen)| (slot, chosen.epoch));
                self.serving.extend(slots);
            }
            ConsensusEffect::CatchUp { task, slots, .. } => {
                let at_start = |(slot, epoch)| (slot, Position { epoch, index: 0 });
                let slots = slots.into_iter().map(at_start).collect();
                self.pending.push(PendingTask::Fetch(task, slots));
            }
            ConsensusEffect::AdoptEpoch { task, epoch, slots } => {
                let slots = slots.into_iter().map(|adopted| adopted.slot).collect();
                self.pending
                    .push(PendingTask::AdoptEpoch(task, epoch, slots));
            }
            ConsensusEffect::Follow { slots } => {
                for (slot, epoch) in slots {
                    assert!(!self.serving.contains_key(&slot));
                    assert!(self.consensus.acceptor_state(slot).promised <= epoch, "R1");
                    let stored = self.stored[&slot];
                    assert!(stored.is_complete() && stored.promised >= epoch, "R2");
                }
            }
            ConsensusEffect::Drop { slots } => {
                for slot in slots.iter() {
                    let chosen = self.stored[&slot].chosen.unwrap();
                    assert!(
                        !chosen.replicas.contains(ME),
                        "R8: the tombstone must be synced first"
                    );
                    assert!(!self.serving.contains_key(&slot));
                }
            }
            ConsensusEffect::Announce { .. } | ConsensusEffect::WakeAt(_) => {}
        }
    }

    /// R3, R4: the state that a message depends on is synced, and granting has stopped.
    fn check_sent(&self, message: &ConsensusMessage) {
        let stored = |slot: &Slot| self.stored.get(slot).copied().unwrap_or_default();
        match message {
            ConsensusMessage::Prepare { ballot, slots } => {
                assert!(
                    slots.iter().all(|slot| stored(&slot).promised >= *ballot),
                    "T1"
                );
            }
            ConsensusMessage::Promise { ballot, slots, .. } => {
                for promise in slots {
                    assert!(stored(&promise.slot).promised >= *ballot, "R3");
                    assert!(!self.serving.contains_key(&promise.slot), "R3, O4");
                }
            }
            ConsensusMessage::Accepted { ballot, slots, .. } => {
                assert!(
                    slots.iter().all(|slot| stored(&slot).promised >= *ballot),
                    "R4"
                );
            }
            ConsensusMessage::Accept { ballot, slots } => {
                for proposal in slots
                    .iter()
                    .filter(|proposal| proposal.proposed.epoch == *ballot)
                {
                    assert!(
                        stored(&proposal.slot).is_complete(),
                        "T7: must be installed first"
                    );
                }
            }
            ConsensusMessage::EpochAdopted { ballot, slots, .. } => {
                assert!(
                    slots.iter().all(|slot| stored(&slot).promised >= *ballot),
                    "R2"
                );
            }
            ConsensusMessage::AdoptEpoch { slots, .. } => {
                assert!(
                    slots
                        .iter()
                        .all(|adopted| stored(&adopted.slot).is_complete()),
                    "T6: must be installed first"
                );
            }
            ConsensusMessage::Digest { .. }
            | ConsensusMessage::Chosen { .. }
            | ConsensusMessage::PreVote { .. }
            | ConsensusMessage::DigestAnswered
            | ConsensusMessage::PreVoteReply { .. } => {}
        }
    }

    /// Completes a pending task: writes in order, other tasks in any order.
    fn complete_task(&mut self, which: usize, seed: u64) {
        if self.pending.is_empty() {
            return;
        }
        let mut index = which % self.pending.len();
        let is_write = |task: &PendingTask| {
            matches!(
                task,
                PendingTask::Persist(..) | PendingTask::Install(..) | PendingTask::AdoptEpoch(..)
            )
        };
        if is_write(&self.pending[index]) {
            index = self.pending.iter().position(is_write).unwrap();
        }
        let event = match self.pending.remove(index) {
            PendingTask::Persist(task, acceptor_states) => {
                self.stored.extend(acceptor_states);
                ConsensusEvent::Persisted { task }
            }
            PendingTask::Install(task, acceptor_states) => {
                self.stored.extend(acceptor_states);
                ConsensusEvent::Installed { task }
            }
            PendingTask::AdoptEpoch(task, epoch, slots) => {
                assert!(
                    slots
                        .iter()
                        .all(|slot| self.stored[&slot].promised >= epoch),
                    "R2"
                );
                let slots = slots.iter().filter(|slot| seed >> slot.number() & 1 == 0);
                let slots = slots.collect();
                ConsensusEvent::EpochAdopted { task, slots }
            }
            PendingTask::Fetch(task, slots) => {
                let succeeded = slots
                    .iter()
                    .filter(|(slot, _)| seed >> slot.number() & 1 == 0);
                let fetched = succeeded.map(|&(slot, position)| FetchedSlot {
                    slot,
                    source: SlotSource::Rows(Vec::new()),
                    position,
                    clock: SlotTime::ZERO,
                });
                let slots = fetched.collect();
                ConsensusEvent::Fetched { task, slots }
            }
            PendingTask::Freeze(task, slots) => {
                let frozen = |slot: Slot| {
                    let chosen = self.stored.get(&slot).and_then(|state| state.chosen);
                    let epoch = chosen.map_or(Epoch::ZERO, |config| config.epoch);
                    SlotPosition {
                        slot,
                        position: Position {
                            epoch,
                            index: seed % 7,
                        },
                        clock: SlotTime::from_ms(seed % 99),
                    }
                };
                let slots = slots.iter().map(frozen).collect();
                ConsensusEvent::Frozen { task, slots }
            }
        };
        self.step(event);
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::Receive(from, message) => self.step(ConsensusEvent::Received {
                from: node(from),
                message: *message,
            }),
            Action::Complete(which, seed) => self.complete_task(which, seed),
            Action::Wait(ticks) => {
                self.now = self.now.plus(Duration::from_millis(100 * ticks));
                self.step(ConsensusEvent::Tick);
            }
            Action::Connected(n) => {
                self.step(ConsensusEvent::Connected { peer: node(n) });
                self.step(ConsensusEvent::Received {
                    from: node(n),
                    message: ConsensusMessage::DigestAnswered,
                });
            }
            Action::Disconnected(n) => self.step(ConsensusEvent::Disconnected { peer: node(n) }),
            Action::SingleTarget(n) => self.step(ConsensusEvent::TargetsChanged {
                targets: vec![Replicas::single(node(n)); usize::from(SLOT_COUNT)],
                ranking: unavailable_node(3, Rank::Stopping, &[]),
            }),
            Action::ReplicaTargets(nodes) => {
                let nodes: Vec<NodeId> = nodes.into_iter().map(node).collect();
                self.step(ConsensusEvent::TargetsChanged {
                    targets: vec![Replicas::from_nodes(&nodes); usize::from(SLOT_COUNT)],
                    ranking: unavailable_node(3, Rank::Stopping, &[]),
                });
            }
            Action::FellBehind(owner, slots) => {
                self.step(ConsensusEvent::FellBehind { owner, slots });
            }
            Action::InSync(n, slots) => self.step(ConsensusEvent::InSync {
                peer: node(n),
                slots,
            }),
            Action::OutOfSync(n, slots) => {
                self.step(ConsensusEvent::OutOfSync {
                    peer: node(n),
                    slots,
                });
            }
            Action::StaleEpoch(n, slot, promised) => self.step(ConsensusEvent::StaleEpoch {
                peer: node(n),
                slots: vec![(slot, promised)],
            }),
            Action::Heartbeat(n, is_responsive) => self.step(ConsensusEvent::Heartbeat {
                peer: node(n),
                is_responsive,
            }),
            Action::ForceRecover(n) => {
                let nodes = [node(n)].into();
                self.step(ConsensusEvent::NodesRemoved { nodes });
                let slots = (0..SLOTS).map(slot).collect();
                self.step(ConsensusEvent::ForceRecover { slots });
            }
            Action::Crash => self.crash(),
        }
    }
}

/// Gives a reply the node's latest ballot, so that it is likely to match a running round.
fn with_current_ballot(consensus: &Consensus, message: ConsensusMessage) -> ConsensusMessage {
    let promises = (0..SLOTS).map(|n| consensus.acceptor_state(slot(n)).promised);
    let own = promises.filter(|ballot| ballot.node == ME).max();
    match (own, message) {
        (
            Some(ballot),
            ConsensusMessage::Promise {
                slots, rejected, ..
            },
        ) => ConsensusMessage::Promise {
            ballot,
            slots,
            rejected,
        },
        (
            Some(ballot),
            ConsensusMessage::Accepted {
                slots, rejected, ..
            },
        ) => ConsensusMessage::Accepted {
            ballot,
            slots,
            rejected,
        },
        (
            Some(ballot),
            ConsensusMessage::EpochAdopted {
                slots, rejected, ..
            },
        ) => ConsensusMessage::EpochAdopted {
            ballot,
            slots,
            rejected,
        },
        (_, other) => other,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn arbitrary_input_never_breaks_a_promise_or_sends_before_syncing(
        actions in prop::collection::vec(action(), 0..200),
    ) {
        let mut node = CheckedNode::new();
        for action in actions {
            if let Action::Receive(from, message) = action {
                let message = Box::new(with_current_ballot(&node.consensus, *message));
                node.apply(Action::Receive(from, message));
            } else {
                node.apply(action);
            }
        }
    }
}
