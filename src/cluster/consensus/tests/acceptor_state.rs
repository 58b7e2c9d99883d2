//! The decisions and the encoding of `AcceptorState`.

use proptest::prelude::*;
use ratelimit_core::types::{Epoch, Replicas, SlotConfig};
use ratelimit_golden::assert_golden;

use super::harness::{epoch, node};
use crate::consensus::state::{AcceptorState, AcceptorStateError, Completeness, Vote};

fn configuration(version: u64, epoch: Epoch, replicas: &[u128]) -> SlotConfig {
    let replicas: Vec<_> = replicas.iter().map(|n| node(*n)).collect();
    SlotConfig {
        version,
        epoch,
        owner: epoch.node,
        replicas: Replicas::from_nodes(&replicas),
    }
}

#[test]
fn a_slot_is_replicated_if_it_has_other_replicas_or_follows_another_node() {
    let single = AcceptorState::bootstrap(node(7));
    let chosen = Some(configuration(2, epoch(2, 7), &[7, 8, 9]));
    let accepted = chosen.map(|config| Vote {
        ballot: config.epoch,
        config,
    });
    for (state, data_epoch, expected) in [
        (single, Epoch::default(), false),
        (single, epoch(1, 7), false),
        (single, epoch(1, 8), true),
        (AcceptorState { chosen, ..single }, epoch(1, 7), true),
        (AcceptorState { accepted, ..single }, epoch(1, 7), true),
    ] {
        assert_eq!(
            state.is_replicated(node(7), data_epoch),
            expected,
            "{state:?}"
        );
    }
}

#[test]
fn the_encoding_is_stable() {
    let state = AcceptorState {
        promised: epoch(3, 0x0102),
        chosen: Some(configuration(2, epoch(1, 7), &[7])),
        accepted: Some(Vote {
            ballot: epoch(3, 9),
            config: configuration(3, epoch(3, 9), &[9, 7]),
        }),
        completeness: Completeness::Complete,
    };
    let bytes = state.encode();
    assert_golden("disk/acceptor-state", "chosen and accepted", &bytes);
    assert_eq!(AcceptorState::decode(&bytes), Ok(state));

    let bare = AcceptorState {
        promised: epoch(3, 0x0102),
        ..AcceptorState::default()
    };
    assert_golden("disk/acceptor-state", "only a promise", &bare.encode());

    let truncated = AcceptorState {
        completeness: Completeness::Truncated,
        ..state
    };
    assert_golden("disk/acceptor-state", "truncated", &truncated.encode());
}

#[test]
fn invalid_encodings_are_rejected() {
    let good = AcceptorState::bootstrap(node(1)).encode();
    let mut newer = good.clone();
    newer[0] = 2;
    assert_eq!(
        AcceptorState::decode(&newer),
        Err(AcceptorStateError::UnknownFormat(2))
    );
    let mut unknown_completeness = good.clone();
    *unknown_completeness.last_mut().unwrap() = 3;
    let owner_is_no_replica = AcceptorState {
        chosen: Some(configuration(2, epoch(1, 7), &[8])),
        ..AcceptorState::default()
    };
    let bad = [
        Vec::new(),
        good[..good.len() - 1].to_vec(),
        [good, vec![0]].concat(),
        unknown_completeness,
        owner_is_no_replica.encode(),
    ];
    for bytes in bad {
        assert_eq!(
            AcceptorState::decode(&bytes),
            Err(AcceptorStateError::Malformed)
        );
    }
}

#[test]
fn an_inconsistent_state_is_rejected() {
    let good = AcceptorState {
        promised: epoch(5, 1),
        chosen: Some(configuration(1, epoch(2, 1), &[1])),
        ..AcceptorState::default()
    };
    for (case, ballot, version, counter) in [
        ("the ballot is above the promise", 6, 2, 4),
        ("the epoch is above the ballot", 3, 2, 4),
        ("the epoch does not rise", 5, 2, 2),
        ("not the next version", 5, 3, 4),
    ] {
        let config = configuration(version, epoch(counter, 1), &[1]);
        let ballot = epoch(ballot, 1);
        let accepted = Some(Vote { ballot, config });
        let bytes = AcceptorState { accepted, ..good }.encode();
        let decoded = AcceptorState::decode(&bytes);
        assert_eq!(decoded, Err(AcceptorStateError::Malformed), "{case}");
    }
}

#[test]
fn only_a_higher_ballot_is_promised() {
    let mut state = AcceptorState::default();
    assert!(state.promise(epoch(2, 1)));
    assert!(!state.promise(epoch(2, 1)), "R3: the same ballot");
    assert!(!state.promise(epoch(1, 9)), "R3: a lower ballot");
    assert!(state.promise(epoch(2, 2)));
}

#[test]
fn only_the_next_version_is_accepted() {
    let first = AcceptorState::bootstrap(node(1));
    let base = first.chosen.unwrap();
    let proposed = configuration(2, epoch(5, 2), &[2]);
    let accepts = |promised: Epoch, base: SlotConfig, proposed: SlotConfig| {
        let mut state = AcceptorState { promised, ..first };
        let accepted = state.accept(epoch(5, 2), base, proposed);
        assert_eq!(accepted, state.accepted.is_some());
        accepted
    };
    assert!(accepts(epoch(5, 2), base, proposed));
    assert!(
        accepts(epoch(4, 9), base, proposed),
        "R4: no prior promise is needed"
    );
    assert!(
        !accepts(epoch(5, 3), base, proposed),
        "R4: a higher ballot was promised"
    );
    let later = configuration(3, epoch(5, 2), &[2]);
    assert!(!accepts(epoch(5, 2), base, later), "not the next version");
    let other = configuration(1, epoch(1, 3), &[3]);
    assert!(
        !accepts(epoch(5, 2), other, proposed),
        "I4: a different base with the same version"
    );
    let newer = configuration(2, epoch(4, 3), &[1]);
    assert!(accepts(epoch(5, 2), newer, later), "a newer base");
    let mut ahead = first;
    assert!(ahead.learn(newer));
    assert!(
        !ahead.accept(epoch(5, 2), base, proposed),
        "R4: a newer configuration is chosen"
    );
}

#[test]
fn learning_a_configuration_clears_the_accepted_one() {
    let mut state = AcceptorState::bootstrap(node(1));
    let base = state.chosen.unwrap();
    let second = configuration(2, epoch(5, 2), &[2]);
    assert!(state.accept(epoch(5, 2), base, second));
    assert!(state.learn(second));
    assert_eq!(state.accepted, None);
    assert!(!state.learn(base), "the version never decreases");
    assert_eq!(state.chosen, Some(second));
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_rejected_or_round_trip(
        bytes in prop::collection::vec(any::<u8>(), 0..400),
    ) {
        let framed = [vec![1], bytes.clone()].concat();
        for bytes in [bytes, framed] {
            if let Ok(state) = AcceptorState::decode(&bytes) {
                prop_assert_eq!(AcceptorState::decode(&state.encode()), Ok(state));
            }
        }
    }

    #[test]
    fn any_consistent_state_round_trips(
        version in 0..u64::MAX,
        counters in prop::collection::btree_set(any::<u64>(), 4),
        nodes in prop::collection::btree_set(any::<u128>(), 1..=5),
        flags in any::<[bool; 2]>(),
        completeness in prop::sample::select(vec![Completeness::Invalid, Completeness::Truncated, Completeness::Complete]),
    ) {
        let nodes: Vec<u128> = nodes.into_iter().collect();
        let counters: Vec<u64> = counters.into_iter().collect();
        let nth_epoch = |n: usize| epoch(counters[n], nodes[0]);
        let chosen = configuration(version, nth_epoch(0), &nodes);
        let accepted = configuration(version + 1, nth_epoch(1), &nodes);
        let state = AcceptorState {
            promised: nth_epoch(3),
            chosen: flags[0].then_some(chosen),
            accepted: (flags[0] && flags[1]).then_some(Vote { ballot: nth_epoch(2), config: accepted }),
            completeness,
        };
        prop_assert_eq!(AcceptorState::decode(&state.encode()), Ok(state));
    }
}
