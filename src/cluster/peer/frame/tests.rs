//! Golden vectors, round trips, bounds and validation of control frames.

use proptest::collection::vec;
use proptest::prelude::*;
use ratelimit_core::protocol::frame::{MAX_FRAME_BYTES, decode, encode};
use ratelimit_core::protocol::member_status::ReplicaEligibility;
use ratelimit_core::types::{
    BootCounter, Epoch, MAX_REPLICAS, MAX_WEIGHT, NodeId, Position, Replicas, Slot, SlotConfig,
    SlotPosition, SlotRecord, SlotSet, SlotTime,
};
use ratelimit_golden::SerdeFormats;

use super::{PeerFrame, consensus_frames, roster_frames};
use crate::consensus::{
    ConsensusMessage, PromisedData, Proposal, SlotPromise, SlotRejection, Vote,
};
use crate::gossip::identity::Address;
use crate::gossip::roster::{MAX_NODES, Roster, RosterEntry};

const EPOCH: Epoch = Epoch {
    counter: 300,
    node: NodeId(1),
};

const MAX_EPOCH: Epoch = Epoch {
    counter: u64::MAX,
    node: NodeId(u128::MAX),
};

const MAX_POSITION: Position = Position {
    epoch: MAX_EPOCH,
    index: u64::MAX,
};

const STATUSES: [ReplicaEligibility; 5] = [
    ReplicaEligibility::Eligible,
    ReplicaEligibility::Drained,
    ReplicaEligibility::Left,
    ReplicaEligibility::Removed,
    ReplicaEligibility::Leaving,
];

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

fn config() -> SlotConfig {
    SlotConfig {
        version: 2,
        epoch: EPOCH,
        owner: NodeId(1),
        replicas: Replicas::from_nodes(&[NodeId(1), NodeId(200)]),
    }
}

/// A configuration with the longest possible encoding.
fn max_config() -> SlotConfig {
    let nodes: Vec<NodeId> = (0..5).map(|n| NodeId(u128::MAX - n)).collect();
    assert_eq!(nodes.len(), MAX_REPLICAS);
    SlotConfig {
        version: u64::MAX,
        epoch: MAX_EPOCH,
        owner: nodes[4],
        replicas: Replicas::from_nodes(&nodes),
    }
}

fn entry(status: ReplicaEligibility) -> RosterEntry {
    RosterEntry {
        node: NodeId(300),
        boot_counter: BootCounter(1),
        revision: 2,
        status: status.into(),
        weight: 3,
        addresses: vec![Address::new("a:1").unwrap()],
        certificate: Some("c".to_owned()),
        zone: Some("z".to_owned()),
    }
}

/// Encodes a frame, with its length prefix.
fn encoded(frame: &PeerFrame) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(frame, &mut bytes).unwrap();
    assert!(bytes.len() <= 4 + MAX_FRAME_BYTES);
    bytes
}

fn round_trip(frame: &PeerFrame) -> Option<PeerFrame> {
    decode(&encoded(frame)[4..]).ok()
}

/// The messages that a peer receives when `message` is sent.
fn transmit(message: &ConsensusMessage) -> Vec<ConsensusMessage> {
    consensus_frames(message)
        .iter()
        .map(|frame| match round_trip(frame) {
            Some(PeerFrame::Consensus(message)) => message,
            other => panic!("{other:?}"),
        })
        .collect()
}

#[test]
fn frames_match_their_golden_vectors() {
    SerdeFormats::default()
        .check::<PeerFrame>("peer/control-frame")
        .assert_complete();
}

/// One message of each kind, covering all slots with maximum-size items.
fn largest_messages() -> [ConsensusMessage; 10] {
    use ConsensusMessage::{
        Accept, Accepted, AdoptEpoch, Chosen, Digest, EpochAdopted, PreVote, PreVoteReply, Prepare,
        Promise,
    };
    let ballot = MAX_EPOCH;
    let config = max_config();
    let owner = NodeId(u128::MAX);
    let position = MAX_POSITION;
    let clock = SlotTime::from_ms(u64::MAX);
    let promise = |slot| SlotPromise {
        slot,
        chosen: Some(config),
        accepted: Some(Vote { ballot, config }),
        data: PromisedData::Complete(position),
        clock,
    };
    let rejection = |slot| SlotRejection {
        slot,
        promised: ballot,
        chosen: Some(config),
    };
    let all = Slot::all;
    #[rustfmt::skip]
    let messages = [
        Prepare { ballot, slots: all().collect() },
        Promise { ballot, slots: all().map(promise).collect(), rejected: all().map(rejection).collect() },
        Accept { ballot, slots: all().map(|slot| Proposal { slot, base: config, proposed: config }).collect() },
        Accepted { ballot, slots: all().collect(), rejected: all().map(rejection).collect() },
        Digest { groups: vec![u64::MAX; 64] },
        Chosen { records: all().map(|slot| SlotRecord { slot, chosen: config }).collect() },
        AdoptEpoch { ballot, slots: all().map(|slot| SlotPosition { slot, position, clock }).collect() },
        EpochAdopted { ballot, slots: all().collect(), rejected: all().collect() },
        PreVote { owner },
        PreVoteReply { owner, owner_alive: true },
    ];
    messages
}

/// Reverses [`ConsensusMessage::split`].
fn join(mut whole: ConsensusMessage, part: ConsensusMessage) -> ConsensusMessage {
    use ConsensusMessage::{Accept, Accepted, AdoptEpoch, Chosen, Promise};
    #[rustfmt::skip]
    match (&mut whole, part) {
        (Promise { ballot, slots, rejected }, Promise { ballot: b, slots: s, rejected: r }) if *ballot == b => {
            slots.extend(s);
            rejected.extend(r);
        }
        (Accept { ballot, slots }, Accept { ballot: b, slots: s }) if *ballot == b => slots.extend(s),
        (Accepted { ballot, rejected, .. }, Accepted { ballot: b, slots: s, rejected: r }) if *ballot == b => {
            assert!(s.is_empty());
            rejected.extend(r);
        }
        (Chosen { records }, Chosen { records: r }) => records.extend(r),
        (AdoptEpoch { ballot, slots }, AdoptEpoch { ballot: b, slots: s }) if *ballot == b => slots.extend(s),
        (whole, part) => panic!("cannot join {whole:?} and {part:?}"),
    };
    whole
}

#[test]
fn the_largest_messages_are_split_into_frames_that_fit() {
    for message in largest_messages() {
        assert_eq!(transmit(&message).into_iter().reduce(join), Some(message));
    }
}

#[test]
fn the_largest_roster_is_split_into_frames_that_fit() {
    let mut roster = Roster::default();
    for (n, status) in (0..).zip(STATUSES.into_iter().cycle().take(MAX_NODES)) {
        let address = |port| Address::new(&format!("{}:1{port:04}", "h".repeat(253))).unwrap();
        let entry = RosterEntry {
            node: NodeId(u128::MAX - n),
            boot_counter: BootCounter(u64::MAX),
            revision: u64::MAX,
            status: status.into(),
            weight: MAX_WEIGHT,
            addresses: (0..4).map(address).collect(),
            certificate: Some("c".repeat(64)),
            zone: Some("z".repeat(64)),
        };
        assert_eq!(roster.merge(entry), Ok(true));
    }
    let mut received = Roster::default();
    for frame in roster_frames(roster.entries()) {
        let Some(PeerFrame::Roster(entries)) = round_trip(&frame) else {
            panic!("{frame:?}");
        };
        for entry in entries {
            assert_eq!(received.merge(entry), Ok(true));
        }
    }
    assert_eq!(received, roster);
    assert_eq!(roster_frames([]), []);
}

#[test]
fn invalid_slots_and_configurations_are_rejected() {
    // A `Chosen` with one record: frame tag, message tag, list length, slot, configuration.
    let is_valid = |slot: u16, owner: u128, replicas: &[u128]| {
        let config = (1_u64, EPOCH, owner, replicas);
        let bytes = postcard::to_vec(&(0_u8, 5_u8, 1_u8, slot, config)).unwrap();
        decode::<PeerFrame>(&bytes).is_ok()
    };
    assert!(is_valid(4095, 1, &[1, 2, 3, 4, 5]));
    assert!(!is_valid(4096, 1, &[1]), "slot out of range");
    assert!(!is_valid(0, 1, &[2, 3]), "owner is not a replica");
    assert!(!is_valid(0, 1, &[]), "no replicas");
    assert!(!is_valid(0, 1, &[1, 2, 2]), "duplicate replica");
    assert!(!is_valid(0, 1, &[1, 2, 3, 4, 5, 6]), "too many replicas");
}

#[test]
fn lists_above_their_limit_are_rejected() {
    let record = SlotRecord {
        slot: slot(1),
        chosen: config(),
    };
    for (count, fits) in [(380, true), (381, false)] {
        let records = vec![record; count];
        let frame = PeerFrame::Consensus(ConsensusMessage::Chosen { records });
        assert_eq!(round_trip(&frame).is_some(), fits);
    }
    for (words, fits) in [(64, true), (65, false)] {
        let prepare = postcard::to_vec(&(0_u8, 0_u8, EPOCH, vec![1_u64; words])).unwrap();
        assert_eq!(decode::<PeerFrame>(&prepare).is_ok(), fits);
    }
    let mut entry = entry(ReplicaEligibility::Eligible);
    entry.addresses = vec![entry.addresses[0].clone(); 5];
    assert_eq!(round_trip(&PeerFrame::Roster(vec![entry])), None);
    // A huge length prefix must not cause an allocation.
    let accept = [0, 2, 1, 1, 0xff, 0xff, 0xff, 0xff, 0x0f];
    assert!(decode::<PeerFrame>(&accept).is_err());
}

fn any_epoch() -> impl Strategy<Value = Epoch> {
    (any::<u64>(), any::<u128>()).prop_map(|(counter, node)| Epoch {
        counter,
        node: NodeId(node),
    })
}

fn any_config() -> impl Strategy<Value = SlotConfig> {
    let nodes = vec(any::<u128>().prop_map(NodeId), 1..6);
    (any::<u64>(), any_epoch(), nodes).prop_map(|(version, epoch, nodes)| SlotConfig {
        version,
        epoch,
        owner: nodes[0],
        replicas: Replicas::from_nodes(&nodes),
    })
}

proptest! {
    #[test]
    fn messages_round_trip(
        ballot in any_epoch(),
        slots in vec((0..4096_u16).prop_map(slot), 0..40),
        chosen in prop::option::of(any_config()),
        accepted in prop::option::of((any_epoch(), any_config())),
        index: u64,
    ) {
        let set: SlotSet = slots.iter().copied().collect();
        let rejected: Vec<SlotRejection> = slots
            .iter()
            .map(|&slot| SlotRejection { slot, promised: ballot, chosen })
            .collect();
        let promise = |&slot: &Slot| SlotPromise {
            slot,
            chosen,
            accepted: accepted.map(|(ballot, config)| Vote { ballot, config }),
            data: PromisedData::Truncated(Position { epoch: ballot, index }),
            clock: SlotTime::from_ms(index),
        };
        let promises = slots.iter().map(promise).collect();
        for message in [
            ConsensusMessage::Prepare { ballot, slots: set.clone() },
            ConsensusMessage::Promise { ballot, slots: promises, rejected: rejected.clone() },
            ConsensusMessage::Accepted { ballot, slots: set, rejected },
        ] {
            prop_assert_eq!(transmit(&message), std::slice::from_ref(&message));
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..2000), tag in 0_u8..8) {
        let tagged = [vec![tag], bytes.clone()].concat();
        for bytes in [bytes, tagged] {
            if let Ok(PeerFrame::Consensus(message)) = decode::<PeerFrame>(&bytes) {
                prop_assert_eq!(message.clone().split(), [message]);
            }
        }
    }
}
