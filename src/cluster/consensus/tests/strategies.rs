//! Proptest strategies for arbitrary messages, valid or not.

use proptest::prelude::*;
use ratelimit_core::types::{
    Epoch, NodeId, Position, Replicas, Slot, SlotConfig, SlotPosition, SlotRecord, SlotSet,
    SlotTime,
};

use super::harness::{epoch, node, slot};
use crate::consensus::{
    ConsensusMessage, PromisedData, Proposal, SlotPromise, SlotRejection, Vote,
};

/// The number of slots that the messages refer to.
pub(super) const SLOTS: u16 = 5;

pub(super) fn any_epoch() -> impl Strategy<Value = Epoch> {
    (prop_oneof![9 => 0u64..12, 1 => any::<u64>()], 1u128..=3)
        .prop_map(|(counter, n)| epoch(counter, n))
}

pub(super) fn any_slot() -> impl Strategy<Value = Slot> {
    (0..SLOTS).prop_map(slot)
}

pub(super) fn any_slots() -> impl Strategy<Value = SlotSet> {
    prop::collection::vec(any_slot(), 0..4).prop_map(|slots| slots.into_iter().collect())
}

fn valid_config() -> impl Strategy<Value = SlotConfig> {
    let parts = (1u64..6, any_epoch(), prop::collection::vec(1u128..=3, 0..3));
    parts.prop_map(|(version, epoch, others)| {
        let others = others.into_iter().map(node);
        let nodes: Vec<NodeId> = [epoch.node].into_iter().chain(others).collect();
        SlotConfig {
            version,
            epoch,
            owner: epoch.node,
            replicas: Replicas::from_nodes(&nodes),
        }
    })
}

fn any_config() -> impl Strategy<Value = SlotConfig> {
    prop_oneof![
        8 => valid_config(),
        1 => (valid_config(), 1u128..=4).prop_map(|(config, owner)| SlotConfig { owner: node(owner), ..config }),
        1 => valid_config().prop_map(|config| SlotConfig { version: u64::MAX, ..config }),
    ]
}

fn promised_data() -> impl Strategy<Value = PromisedData> {
    let position = || (any_epoch(), 0u64..9).prop_map(|(epoch, index)| Position { epoch, index });
    prop_oneof![
        1 => Just(PromisedData::Invalid),
        1 => position().prop_map(PromisedData::Distrusted),
        2 => position().prop_map(PromisedData::Truncated),
        3 => position().prop_map(PromisedData::Complete),
    ]
}

fn slot_promise() -> impl Strategy<Value = SlotPromise> {
    let vote = (any_epoch(), any_config()).prop_map(|(ballot, config)| Vote { ballot, config });
    (
        any_slot(),
        prop::option::of(any_config()),
        prop::option::of(vote),
        promised_data(),
        0u64..99,
    )
        .prop_map(|(slot, chosen, accepted, data, clock)| SlotPromise {
            slot,
            chosen,
            accepted,
            data,
            clock: SlotTime::from_ms(clock),
        })
}

fn rejections() -> impl Strategy<Value = Vec<SlotRejection>> {
    let rejection = (any_slot(), any_epoch(), prop::option::of(any_config()));
    let rejection = rejection.prop_map(|(slot, promised, chosen)| SlotRejection {
        slot,
        promised,
        chosen,
    });
    prop::collection::vec(rejection, 0..3)
}

fn proposal() -> impl Strategy<Value = Proposal> {
    (any_slot(), any_config(), any_config()).prop_map(|(slot, base, proposed)| Proposal {
        slot,
        base,
        proposed: SlotConfig {
            version: base.version.wrapping_add(1),
            ..proposed
        },
    })
}

fn slot_position() -> impl Strategy<Value = SlotPosition> {
    (any_slot(), any_epoch(), 0u64..9).prop_map(|(slot, epoch, n)| SlotPosition {
        slot,
        position: Position { epoch, index: n },
        clock: SlotTime::ZERO,
    })
}

pub(super) fn message() -> impl Strategy<Value = ConsensusMessage> {
    prop_oneof![
        3 => (any_epoch(), any_slots()).prop_map(|(ballot, slots)| ConsensusMessage::Prepare { ballot, slots }),
        4 => (any_epoch(), prop::collection::vec(slot_promise(), 0..4), rejections())
            .prop_map(|(ballot, slots, rejected)| ConsensusMessage::Promise { ballot, slots, rejected }),
        3 => (any_epoch(), prop::collection::vec(proposal(), 0..4))
            .prop_map(|(ballot, slots)| ConsensusMessage::Accept { ballot, slots }),
        4 => (any_epoch(), any_slots(), rejections())
            .prop_map(|(ballot, slots, rejected)| ConsensusMessage::Accepted { ballot, slots, rejected }),
        1 => prop::collection::vec(any::<u64>(), 0..70).prop_map(|groups| ConsensusMessage::Digest { groups }),
        3 => (any_epoch(), prop::collection::vec(slot_position(), 0..4))
            .prop_map(|(ballot, slots)| ConsensusMessage::AdoptEpoch { ballot, slots }),
        2 => (any_epoch(), any_slots(), any_slots())
            .prop_map(|(ballot, slots, rejected)| ConsensusMessage::EpochAdopted { ballot, slots, rejected }),
        1 => (1u128..=4).prop_map(|n| ConsensusMessage::PreVote { owner: node(n) }),
        1 => (1u128..=4, any::<bool>())
            .prop_map(|(n, owner_alive)| ConsensusMessage::PreVoteReply { owner: node(n), owner_alive }),
        2 => prop::collection::vec((any_slot(), any_config()), 0..4).prop_map(|pairs| {
            let records = pairs.into_iter().map(|(slot, chosen)| SlotRecord { slot, chosen });
            ConsensusMessage::Chosen { records: records.collect() }
        }),
    ]
}
