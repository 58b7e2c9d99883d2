//! What a proposer does when a quorum has accepted a configuration that it must not act on.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "only the effects on the disk need a response"
)]

use ratelimit_core::types::{
    Epoch, MonoTime, Position, Replicas, SlotConfig, SlotPosition, SlotTime,
};

use super::harness::{epoch, node, slot, slots};
use crate::consensus::machine::SlotRole;
use crate::consensus::{
    AcceptorState, Completeness, Consensus, ConsensusConfig, ConsensusEffect, ConsensusEvent,
    ConsensusMessage, IgnoreReason, PromisedData, SlotPromise, SlotRejection, Vote,
};

fn config(version: u64, epoch: Epoch) -> SlotConfig {
    SlotConfig {
        version,
        epoch,
        owner: epoch.node,
        replicas: Replicas::from_nodes(&[node(1), node(2), node(3)]),
    }
}

fn base() -> SlotConfig {
    config(5, epoch(9, 1))
}

fn position() -> Position {
    Position {
        epoch: base().epoch,
        index: 0,
    }
}

/// Delivers `event`, and completes the disk operations that follow from it.
fn step(consensus: &mut Consensus, event: ConsensusEvent) {
    let frozen = |slot| SlotPosition {
        slot,
        position: position(),
        clock: SlotTime::ZERO,
    };
    for effect in consensus.step(MonoTime::from_ns(1), event) {
        let completion = match effect {
            ConsensusEffect::Persist { task, .. } => ConsensusEvent::Persisted { task },
            ConsensusEffect::Install { task, .. } => ConsensusEvent::Installed { task },
            ConsensusEffect::Freeze { task, slots } => {
                let slots = slots.iter().map(frozen).collect();
                ConsensusEvent::Frozen { task, slots }
            }
            _ => continue,
        };
        step(consensus, completion);
    }
}

fn receive(consensus: &mut Consensus, from: u128, message: ConsensusMessage) {
    let from = node(from);
    step(consensus, ConsensusEvent::Received { from, message });
}

/// Node 1 re-elects itself for slots 0 and 1, and node 2 promises with `accepted`. Returns node 1
/// and its ballot.
fn promised_with(accepted: Option<SlotConfig>) -> (Consensus, Epoch) {
    let state = AcceptorState {
        promised: base().epoch,
        chosen: Some(base()),
        accepted: None,
        completeness: Completeness::Complete,
    };
    let states = vec![Some(state); 2];
    let mut consensus = Consensus::new(node(1), states, ConsensusConfig::default(), 1);
    for n in [2, 3] {
        step(&mut consensus, ConsensusEvent::Connected { peer: node(n) });
        receive(&mut consensus, n, ConsensusMessage::DigestAnswered);
    }
    step(&mut consensus, ConsensusEvent::Start);

    let ballot = consensus.acceptor_state(slot(0)).promised;
    let promise = |number| SlotPromise {
        slot: slot(number),
        chosen: Some(base()),
        accepted: accepted.map(|config| Vote {
            ballot: config.epoch,
            config,
        }),
        data: PromisedData::Complete(position()),
        clock: SlotTime::ZERO,
    };
    let message = ConsensusMessage::Promise {
        ballot,
        slots: vec![promise(0), promise(1)],
        rejected: Vec::new(),
    };
    receive(&mut consensus, 2, message);
    (consensus, ballot)
}

fn accepted(ballot: Epoch, numbers: &[u16], rejected: Vec<SlotRejection>) -> ConsensusMessage {
    ConsensusMessage::Accepted {
        ballot,
        slots: slots(numbers),
        rejected,
    }
}

#[test]
fn an_earlier_proposal_with_an_epoch_below_its_base_is_not_learned() {
    let forged = config(6, epoch(3, 2));
    let (mut consensus, ballot) = promised_with(Some(forged));
    for n in [2, 3] {
        receive(&mut consensus, n, accepted(ballot, &[0, 1], Vec::new()));
    }
    assert_eq!(consensus.chosen(slot(0)), Some(base()));
    assert_eq!(consensus.ignored().count(IgnoreReason::Contradiction), 2);
}

#[test]
fn a_configuration_that_is_superseded_while_it_lingers_is_not_served() {
    let (mut consensus, ballot) = promised_with(None);
    // Slot 0 has its quorum, and waits for slot 1.
    receive(&mut consensus, 2, accepted(ballot, &[0], Vec::new()));
    assert_eq!(consensus.role(slot(0)), SlotRole::Frozen);

    let newer = config(7, epoch(20, 3));
    let rejection = SlotRejection {
        slot: slot(0),
        promised: newer.epoch,
        chosen: Some(newer),
    };
    receive(&mut consensus, 3, accepted(ballot, &[1], vec![rejection]));
    assert_eq!(consensus.role(slot(0)), SlotRole::Remote { owner: node(3) });
    assert_eq!(consensus.role(slot(1)), SlotRole::Serving { epoch: ballot });
}
