//! How chosen configurations spread to all nodes.

use std::time::Duration;

use ratelimit_core::types::{MonoTime, Replicas, SLOT_COUNT, SlotConfig, SlotRecord};
use ratelimit_golden::assert_golden;

use super::harness::{SLOTS, World, epoch, node, slot};
use crate::consensus::{
    Consensus, ConsensusConfig, ConsensusEffect, ConsensusEvent, ConsensusMessage, IgnoreReason,
};

#[test]
fn a_node_that_connects_learns_all_records() {
    let mut world = World::new(3);
    world.run();
    for n in 2..=3 {
        for number in 0..SLOTS {
            let record = world.node(n).consensus.chosen(slot(number));
            assert_eq!(record.unwrap().owner, node(1));
            let stored = world.node(n).acceptor_states[usize::from(number)];
            assert_eq!(
                stored.unwrap().chosen,
                record,
                "the record must be synced too"
            );
        }
    }
}

#[test]
fn missed_records_are_learned_within_one_round_of_digests() {
    let mut world = World::new(3);
    world.run_for(Duration::from_millis(400));
    world.target(&[0, 1], 2);
    // Node 3 misses the announcement.
    for _ in 0..10 {
        world.now = world.now.plus(Duration::from_millis(100));
        world.event(2, ConsensusEvent::Tick);
        while world.micro_step() {
            world.messages.retain(|(_, to, _)| *to != node(3));
        }
    }
    assert_eq!(world.node(2).serves(), [0, 1]);
    assert_eq!(
        world.node(3).consensus.chosen(slot(0)).unwrap().owner,
        node(1)
    );
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.node(3).consensus.chosen(slot(0)).unwrap().owner,
        node(2)
    );
    world.check_settled();
}

#[test]
fn an_empty_digest_is_answered_with_all_records() {
    let mut consensus = Consensus::new(
        node(1),
        Consensus::bootstrap_states(node(1)),
        ConsensusConfig::default(),
        1,
    );
    let groups = vec![0; usize::from(SLOT_COUNT) / 64];
    let message = ConsensusMessage::Digest { groups };
    let effects = consensus.step(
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
        ConsensusEffect::Send {
            message: ConsensusMessage::DigestAnswered,
            ..
        },
    ] = effects.as_slice()
    else {
        panic!("expected records, got {effects:?}");
    };
    assert_eq!(records.len(), usize::from(SLOT_COUNT));
}

#[test]
fn a_large_reply_is_repeated_only_after_a_delay_or_a_reconnect() {
    let mut consensus = Consensus::new(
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
    let mut sends_records = |seconds: u64, event: ConsensusEvent| {
        let effects = consensus.step(MonoTime::from_ns(seconds * 1_000_000_000), event);
        let is_records = |effect: &ConsensusEffect| {
            matches!(
                effect,
                ConsensusEffect::Send {
                    message: ConsensusMessage::Chosen { .. },
                    ..
                }
            )
        };
        effects.iter().any(is_records)
    };
    assert!(sends_records(1, digest()));
    assert!(
        !sends_records(2, digest()),
        "the first reply may still be in flight"
    );
    assert!(sends_records(22, digest()));
    sends_records(23, ConsensusEvent::Connected { peer: node(2) });
    assert!(
        sends_records(23, digest()),
        "the reply was lost with the old connection"
    );
}

#[test]
fn digest_hashes_are_stable() {
    let mut consensus = Consensus::new(
        node(1),
        Consensus::bootstrap_states(node(1)),
        ConsensusConfig::default(),
        1,
    );
    let effects = consensus.step(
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
        panic!("expected a digest, got {effects:?}");
    };
    assert_eq!(groups.len(), 64);
    let ends = [groups[0], groups[63]].map(u64::to_be_bytes);
    assert_golden("derived", "consensus digest", ends.as_flattened());
}

#[test]
fn a_node_that_joins_after_thousands_of_removals_learns_the_records() {
    let mut consensus = Consensus::new(node(1), Vec::new(), ConsensusConfig::default(), 1);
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
    consensus.step(
        MonoTime::from_ns(1),
        ConsensusEvent::Received {
            from: node(2),
            message: ConsensusMessage::Chosen { records },
        },
    );
    assert_eq!(consensus.chosen(slot(0)), Some(chosen));
}

#[test]
fn invalid_records_are_ignored_and_counted() {
    let mut consensus = Consensus::new(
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
    let wrong_owner = SlotConfig {
        owner: node(3),
        ..good
    };
    let owner_not_a_replica = SlotConfig {
        replicas: Replicas::single(node(3)),
        ..good
    };
    let zero_counter = SlotConfig {
        epoch: epoch(0, 2),
        ..good
    };
    let huge_counter = SlotConfig {
        epoch: epoch(1 << 50, 2),
        ..good
    };
    let same_version = SlotConfig { version: 1, ..good };
    let lower_epoch = SlotConfig {
        epoch: epoch(1, 0),
        owner: node(0),
        replicas: Replicas::single(node(0)),
        ..good
    };
    for (bad, reason) in [
        (wrong_owner, IgnoreReason::MalformedConfiguration),
        (owner_not_a_replica, IgnoreReason::MalformedConfiguration),
        (zero_counter, IgnoreReason::MalformedConfiguration),
        (huge_counter, IgnoreReason::ImplausibleCounter),
        (same_version, IgnoreReason::Contradiction),
        (lower_epoch, IgnoreReason::Contradiction),
    ] {
        let before = (
            consensus.ignored().count(reason),
            consensus.acceptor_state(slot(0)),
        );
        let records = vec![SlotRecord {
            slot: slot(0),
            chosen: bad,
        }];
        let message = ConsensusMessage::Chosen { records };
        consensus.step(
            MonoTime::from_ns(1),
            ConsensusEvent::Received {
                from: node(2),
                message,
            },
        );
        let after = (
            consensus.ignored().count(reason),
            consensus.acceptor_state(slot(0)),
        );
        assert_eq!(after, (before.0 + 1, before.1), "{bad:?}");
    }
    let message = ConsensusMessage::Digest { groups: vec![1, 2] };
    consensus.step(
        MonoTime::from_ns(1),
        ConsensusEvent::Received {
            from: node(2),
            message,
        },
    );
    assert_eq!(consensus.ignored().count(IgnoreReason::WrongSize), 1);
}
