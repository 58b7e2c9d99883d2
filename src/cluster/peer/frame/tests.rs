//! Messages go over the wire and come back as they were, however long they are.

use proptest::collection::vec;
use proptest::prelude::*;

use super::{consensus_frames, ownership_message, roster_entry, roster_frames};
use crate::cluster::consensus::message::{ConsensusMessage, Proposal, SlotPromise, SlotRejection};
use crate::cluster::gossip::identity::Address;
use crate::cluster::gossip::roster::{MAX_NODES, MemberStatus, Roster, RosterEntry};
use crate::protocol::frame::{MAX_FRAME_BYTES, decode, encode};
use crate::protocol::ownership::{BadWire, WireMessage};
use crate::protocol::peer::PeerFrame;
use crate::types::{
    BootCounter, Epoch, MAX_REPLICAS, MAX_WEIGHT, NodeId, Position, Replicas, Slot, SlotConfig,
    SlotPosition, SlotRecord, SlotSet, SlotTime,
};

/// What arrives when `frames` are sent.
fn sent(frames: &[PeerFrame]) -> Vec<PeerFrame> {
    let over_the_wire = |frame| {
        let mut bytes = Vec::new();
        encode(frame, &mut bytes).unwrap();
        assert!(bytes.len() <= 4 + MAX_FRAME_BYTES);
        decode(&bytes[4..]).unwrap()
    };
    frames.iter().map(over_the_wire).collect()
}

fn messages(message: &ConsensusMessage) -> Vec<ConsensusMessage> {
    let frames = sent(&consensus_frames(message)).into_iter();
    let messages = frames.map(|frame| match frame {
        PeerFrame::Consensus(wire) => ownership_message(&wire).unwrap(),
        other => panic!("{other:?}"),
    });
    messages.collect()
}

fn longest_epoch() -> Epoch {
    Epoch {
        counter: u64::MAX,
        node: NodeId(u128::MAX),
    }
}

fn longest() -> SlotConfig {
    let nodes: Vec<NodeId> = (0..5).map(|n| NodeId(u128::MAX - n)).collect();
    assert_eq!(nodes.len(), MAX_REPLICAS);
    SlotConfig {
        version: u64::MAX,
        epoch: longest_epoch(),
        owner: nodes[4],
        replicas: Replicas::from_nodes(&nodes),
    }
}

/// All slots, each at its longest.
fn longest_messages() -> [ConsensusMessage; 7] {
    let ballot = longest_epoch();
    let sealed = |slot| SlotPromise {
        slot,
        chosen: Some(longest()),
        accepted: Some((longest_epoch(), longest())),
        position: Position {
            epoch: longest_epoch(),
            index: u64::MAX,
        },
        clock: SlotTime::from_ms(u64::MAX),
        complete: true,
    };
    let refused = |slot| SlotRejection {
        slot,
        promised: longest_epoch(),
        chosen: Some(longest()),
    };
    let proposal = |slot| Proposal {
        slot,
        base: longest(),
        proposed: longest(),
    };
    let record = |slot| SlotRecord {
        slot,
        chosen: longest(),
    };
    [
        ConsensusMessage::Prepare {
            ballot,
            slots: Slot::all().collect(),
        },
        ConsensusMessage::Promise {
            ballot,
            slots: Slot::all().map(sealed).collect(),
            rejected: Slot::all().map(refused).collect(),
        },
        ConsensusMessage::Accept {
            ballot,
            slots: Slot::all().map(proposal).collect(),
        },
        ConsensusMessage::Accepted {
            ballot,
            slots: Slot::all().collect(),
            rejected: Slot::all().map(refused).collect(),
        },
        ConsensusMessage::Digest {
            groups: vec![u64::MAX; 64],
        },
        ConsensusMessage::Chosen {
            records: Slot::all().map(record).collect(),
        },
        ConsensusMessage::EpochAdopted {
            ballot,
            slots: Slot::all().collect(),
            rejected: Slot::all().collect(),
        },
    ]
}

#[test]
fn what_replicas_say_comes_over_whole() {
    let becoming = |slot| SlotPosition {
        slot,
        position: Position {
            epoch: longest_epoch(),
            index: u64::MAX,
        },
        clock: SlotTime::from_ms(u64::MAX),
    };
    let becoming: Vec<SlotPosition> = Slot::all().map(becoming).collect();
    let ballot = longest_epoch();
    let slots = becoming.clone();
    let parts = messages(&ConsensusMessage::AdoptEpoch { ballot, slots });
    let parts = parts.into_iter().map(|part| match part {
        ConsensusMessage::AdoptEpoch { ballot: it, slots } if it == ballot => slots,
        other => panic!("{other:?}"),
    });
    assert_eq!(parts.flatten().collect::<Vec<_>>(), becoming);
    let owner = NodeId(u128::MAX);
    let lately = true;
    for message in [
        ConsensusMessage::PreVote { owner },
        ConsensusMessage::PreVoteReply {
            owner,
            owner_alive: lately,
        },
    ] {
        assert_eq!(messages(&message), [message]);
    }
}

#[test]
fn a_message_about_all_slots_comes_over_whole_in_parts_that_fit() {
    for message in longest_messages() {
        let parts = messages(&message);
        let mut whole: Option<ConsensusMessage> = None;
        for part in parts {
            whole = Some(match (whole, part) {
                (None, part) => part,
                (
                    Some(ConsensusMessage::Promise {
                        ballot,
                        slots,
                        rejected: refused,
                    }),
                    ConsensusMessage::Promise {
                        slots: s,
                        rejected: r,
                        ..
                    },
                ) => {
                    let (slots, refused) = ([slots, s].concat(), [refused, r].concat());
                    ConsensusMessage::Promise {
                        ballot,
                        slots,
                        rejected: refused,
                    }
                }
                (
                    Some(ConsensusMessage::Accept { ballot, slots }),
                    ConsensusMessage::Accept { slots: s, .. },
                ) => ConsensusMessage::Accept {
                    ballot,
                    slots: [slots, s].concat(),
                },
                (
                    Some(ConsensusMessage::Accepted {
                        ballot,
                        slots,
                        rejected: refused,
                    }),
                    ConsensusMessage::Accepted {
                        slots: s,
                        rejected: r,
                        ..
                    },
                ) => {
                    assert!(s.is_empty());
                    ConsensusMessage::Accepted {
                        ballot,
                        slots,
                        rejected: [refused, r].concat(),
                    }
                }
                (
                    Some(ConsensusMessage::Chosen { records }),
                    ConsensusMessage::Chosen { records: r },
                ) => ConsensusMessage::Chosen {
                    records: [records, r].concat(),
                },
                (whole, part) => panic!("{whole:?} and {part:?}"),
            });
        }
        assert_eq!(whole, Some(message));
    }
}

#[test]
fn what_cannot_be_is_refused() {
    let chosen = longest();
    let record = |chosen| ConsensusMessage::Chosen {
        records: vec![SlotRecord {
            slot: Slot::new(4095).unwrap(),
            chosen,
        }],
    };
    let spoilt = |spoil: fn(&mut crate::protocol::ownership::WireRecord)| {
        let frames = consensus_frames(&record(chosen));
        let [PeerFrame::Consensus(WireMessage::Chosen { records })] = &frames[..] else {
            panic!("{frames:?}");
        };
        let mut records = records.clone();
        spoil(&mut records[0]);
        ownership_message(&WireMessage::Chosen { records })
    };
    assert_eq!(spoilt(|_| {}), Ok(record(chosen)));
    assert_eq!(spoilt(|it| it.slot = 4096), Err(BadWire::Slot(4096)));
    assert_eq!(spoilt(|it| it.chosen.owner = 1), Err(BadWire::Replicas));
    assert_eq!(
        spoilt(|it| it.chosen.replicas.clear()),
        Err(BadWire::Replicas)
    );
    assert_eq!(
        spoilt(|it| it.chosen.replicas[0] = it.chosen.replicas[1]),
        Err(BadWire::Replicas)
    );
}

#[test]
fn a_whole_roster_comes_over_in_parts_that_fit() {
    let mut roster = Roster::default();
    for n in 0..u128::try_from(MAX_NODES).unwrap() {
        let address = |port| Address::new(&format!("{}:1{port:04}", "h".repeat(253))).unwrap();
        let standings = [
            MemberStatus::Active,
            MemberStatus::Draining,
            MemberStatus::Left,
            MemberStatus::Removed,
        ];
        let entry = RosterEntry {
            node: NodeId(u128::MAX - n),
            boot: BootCounter(u64::MAX),
            revision: u64::MAX,
            status: standings[usize::try_from(n % 4).unwrap()],
            weight: MAX_WEIGHT,
            policy_hash: u64::MAX,
            addresses: (0..4).map(address).collect(),
            certificate: "c".repeat(64),
            zone: "z".repeat(64),
        };
        assert_eq!(roster.merge(entry), Ok(true));
    }
    let mut copy = Roster::default();
    for frame in sent(&roster_frames(roster.entries())) {
        let PeerFrame::Roster(nodes) = frame else {
            panic!("{frame:?}");
        };
        for node in &nodes {
            assert_eq!(copy.merge(roster_entry(node).unwrap()), Ok(true));
        }
    }
    assert_eq!(copy, roster);
    assert_eq!(roster_frames([]), []);
}

fn any_epoch() -> impl Strategy<Value = Epoch> {
    (any::<u64>(), any::<u128>()).prop_map(|(counter, node)| Epoch {
        counter,
        node: NodeId(node),
    })
}

fn any_configuration() -> impl Strategy<Value = SlotConfig> {
    let nodes = vec(any::<u128>(), 1..6);
    (any::<u64>(), any_epoch(), nodes).prop_map(|(version, epoch, nodes)| {
        let nodes: Vec<NodeId> = nodes.into_iter().map(NodeId).collect();
        SlotConfig {
            version,
            epoch,
            owner: nodes[0],
            replicas: Replicas::from_nodes(&nodes),
        }
    })
}

fn any_slot() -> impl Strategy<Value = Slot> {
    (0..4096_u16).prop_map(|n| Slot::new(n).unwrap())
}

proptest! {
    #[test]
    fn any_message_comes_back_as_it_was(
        ballot in any_epoch(),
        slots in vec(any_slot(), 0..40),
        chosen in prop::option::of(any_configuration()),
        accepted in prop::option::of((any_epoch(), any_configuration())),
        n: u64,
        complete: bool,
    ) {
        let set: SlotSet = slots.iter().copied().collect();
        let refused: Vec<SlotRejection> = slots
            .iter()
            .map(|&slot| SlotRejection { slot, promised: ballot, chosen })
            .collect();
        let sealed = |&slot: &Slot| SlotPromise {
            slot,
            chosen,
            accepted,
            position: Position { epoch: ballot, index: n },
            clock: SlotTime::from_ms(n),
            complete,
        };
        let sealed = ConsensusMessage::Promise {
            ballot,
            slots: slots.iter().map(sealed).collect(),
            rejected: refused.clone(),
        };
        for message in [
            ConsensusMessage::Prepare { ballot, slots: set.clone() },
            sealed,
            ConsensusMessage::Accepted { ballot, slots: set, rejected: refused },
        ] {
            prop_assert_eq!(messages(&message), std::slice::from_ref(&message));
        }
    }
}
