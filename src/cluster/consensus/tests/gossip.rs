//! How records spread.

use std::time::Duration;

use super::super::event::{ConsensusEffect, ConsensusEvent};
use super::super::message::ConsensusMessage;
use super::super::{Consensus, ConsensusConfig, IgnoreReason};
use super::world::{SLOTS, World, epoch, node, slot};
use crate::types::{MonoTime, Replicas, SLOT_COUNT, SlotConfig, SlotRecord};

#[test]
fn a_node_that_connects_learns_all_records() {
    let mut world = World::new(3);
    world.run();
    for n in 2..=3 {
        for number in 0..SLOTS {
            let record = world.at(n).life.chosen(slot(number));
            assert_eq!(record.unwrap().owner, node(1));
            let stored = world.at(n).registers[usize::from(number)];
            assert_eq!(stored.unwrap().chosen, record, "it is synced too");
        }
    }
}

#[test]
fn what_was_missed_is_learned_within_a_turn_of_all_peers() {
    let mut world = World::new(3);
    world.run_for(Duration::from_millis(400));
    world.target(&[0, 1], 2);
    // Node 3 is told nothing of what is chosen.
    for _ in 0..10 {
        world.now = world.now.plus(Duration::from_millis(100));
        world.event(2, ConsensusEvent::Tick);
        while world.micro_step() {
            world.messages.retain(|it| it.1 != node(3));
        }
    }
    assert_eq!(world.at(2).serves(), [0, 1]);
    assert_eq!(world.at(3).life.chosen(slot(0)).unwrap().owner, node(1));
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.at(3).life.chosen(slot(0)).unwrap().owner, node(2));
    world.check_settled();
}

#[test]
fn who_knows_nothing_is_told_of_the_full_ring() {
    let mut life = Consensus::new(
        node(1),
        Consensus::bootstrap_states(node(1)),
        ConsensusConfig::default(),
        1,
    );
    let groups = vec![0; usize::from(SLOT_COUNT) / 64];
    let message = ConsensusMessage::Digest { groups };
    let effects = life.step(
        MonoTime::from_ns(1),
        ConsensusEvent::Received {
            from: node(2),
            message,
        },
    );
    let [
        ConsensusEffect::Send {
            message: ConsensusMessage::Chosen { records },
            ..
        },
    ] = effects.as_slice()
    else {
        panic!("not the records: {effects:?}");
    };
    assert_eq!(records.len(), usize::from(SLOT_COUNT));
}

#[test]
fn many_records_are_told_again_when_they_may_have_arrived_or_are_lost() {
    let mut life = Consensus::new(
        node(1),
        Consensus::bootstrap_states(node(1)),
        ConsensusConfig::default(),
        1,
    );
    let digest = || ConsensusEvent::Received {
        from: node(2),
        message: ConsensusMessage::Digest {
            groups: vec![0; usize::from(SLOT_COUNT) / 64],
        },
    };
    let mut tells = |seconds: u64, event: ConsensusEvent| {
        let effects = life.step(MonoTime::from_ns(seconds * 1_000_000_000), event);
        let is_told = |it: &ConsensusEffect| {
            matches!(
                it,
                ConsensusEffect::Send {
                    message: ConsensusMessage::Chosen { .. },
                    ..
                }
            )
        };
        effects.iter().any(is_told)
    };
    assert!(tells(1, digest()));
    assert!(!tells(2, digest()), "they are on their way");
    assert!(tells(22, digest()));
    tells(23, ConsensusEvent::Connected { peer: node(2) });
    assert!(tells(23, digest()), "nothing has come to a new connection");
}

#[test]
fn the_hashes_are_these() {
    let mut life = Consensus::new(
        node(1),
        Consensus::bootstrap_states(node(1)),
        ConsensusConfig::default(),
        1,
    );
    let effects = life.step(
        MonoTime::from_ns(1),
        ConsensusEvent::Connected { peer: node(2) },
    );
    let [
        ConsensusEffect::Send {
            message: ConsensusMessage::Digest { groups },
            ..
        },
    ] = effects.as_slice()
    else {
        panic!("not a digest: {effects:?}");
    };
    assert_eq!(groups.len(), 64);
    assert_eq!(
        [groups[0], groups[63]],
        [4_339_904_075_418_665_516, 11_744_127_405_433_678_460]
    );
}

#[test]
fn a_node_that_joins_after_thousands_of_removals_learns_the_records() {
    let mut life = Consensus::new(node(1), Vec::new(), ConsensusConfig::default(), 1);
    let chosen = SlotConfig {
        version: 1 << 40,
        epoch: epoch(1 << 40, 2),
        owner: node(2),
        replicas: Replicas::single(node(2)),
    };
    let records = vec![SlotRecord {
        slot: slot(0),
        chosen,
    }];
    life.step(
        MonoTime::from_ns(1),
        ConsensusEvent::Received {
            from: node(2),
            message: ConsensusMessage::Chosen { records },
        },
    );
    assert_eq!(life.chosen(slot(0)), Some(chosen));
}

#[test]
fn records_that_cannot_be_are_refused_and_counted() {
    let mut life = Consensus::new(
        node(1),
        Consensus::bootstrap_states(node(1)),
        ConsensusConfig::default(),
        1,
    );
    let good = SlotConfig {
        version: 2,
        epoch: epoch(2, 2),
        owner: node(2),
        replicas: Replicas::single(node(2)),
    };
    let strange_owner = SlotConfig {
        owner: node(3),
        ..good
    };
    let no_replica = SlotConfig {
        replicas: Replicas::single(node(3)),
        ..good
    };
    let old_epoch = SlotConfig {
        epoch: epoch(0, 2),
        ..good
    };
    let far = SlotConfig {
        epoch: epoch(1 << 50, 2),
        ..good
    };
    let same_version = SlotConfig { version: 1, ..good };
    let low = SlotConfig {
        epoch: epoch(1, 0),
        owner: node(0),
        replicas: Replicas::single(node(0)),
        ..good
    };
    for (bad, refusal) in [
        (strange_owner, IgnoreReason::MalformedConfiguration),
        (no_replica, IgnoreReason::MalformedConfiguration),
        (old_epoch, IgnoreReason::MalformedConfiguration),
        (far, IgnoreReason::ImplausibleCounter),
        (same_version, IgnoreReason::Contradiction),
        (low, IgnoreReason::Contradiction),
    ] {
        let before = (life.ignored().count(refusal), life.acceptor_state(slot(0)));
        let records = vec![SlotRecord {
            slot: slot(0),
            chosen: bad,
        }];
        let message = ConsensusMessage::Chosen { records };
        life.step(
            MonoTime::from_ns(1),
            ConsensusEvent::Received {
                from: node(2),
                message,
            },
        );
        let after = (life.ignored().count(refusal), life.acceptor_state(slot(0)));
        assert_eq!(after, (before.0 + 1, before.1), "{bad:?}");
    }
    let message = ConsensusMessage::Digest { groups: vec![1, 2] };
    life.step(
        MonoTime::from_ns(1),
        ConsensusEvent::Received {
            from: node(2),
            message,
        },
    );
    assert_eq!(life.ignored().count(IgnoreReason::WrongSize), 1);
}
