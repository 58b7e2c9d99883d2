//! Turns what nodes say to each other into what the rooms understand, and back.
//!
//! From the wire comes only what can be: anything else is an error, and nothing of its frame counts.

use crate::cluster::consensus::message::{ConsensusMessage, Proposal, SlotPromise, SlotRejection};
use crate::cluster::gossip::identity::Address;
use crate::cluster::gossip::roster::{MemberStatus, RosterEntry};
use crate::protocol::ownership::{
    BadWire, WireBecoming, WireConfiguration, WireMessage, WireProposal, WireRecord, WireRefused,
    WireSealed, slot,
};
use crate::protocol::peer::{MAX_ROSTER_ENTRIES, PeerFrame, WireMemberState, WireNode};
use crate::types::{BootCounter, NodeId, SlotConfig, SlotPosition, SlotRecord, SlotTime};

/// The frames that tell a message: one, or several if it is long.
pub(crate) fn consensus_frames(message: &ConsensusMessage) -> Vec<PeerFrame> {
    let parts = to_wire(message).split().into_iter();
    parts.map(PeerFrame::Consensus).collect()
}

/// The frames that tell nodes of the roster; none if there are none.
pub(crate) fn roster_frames<'a>(
    entries: impl IntoIterator<Item = &'a RosterEntry>,
) -> Vec<PeerFrame> {
    let nodes: Vec<WireNode> = entries.into_iter().map(node_to_wire).collect();
    let parts = nodes.chunks(MAX_ROSTER_ENTRIES);
    parts.map(|part| PeerFrame::Roster(part.to_vec())).collect()
}

fn to_wire(message: &ConsensusMessage) -> WireMessage {
    match message {
        ConsensusMessage::Prepare { ballot, slots } => WireMessage::Seal {
            ballot: (*ballot).into(),
            slots: slots.into(),
        },
        ConsensusMessage::Promise {
            ballot,
            slots,
            rejected: refused,
        } => WireMessage::Sealed {
            ballot: (*ballot).into(),
            slots: slots.iter().map(sealed_to_wire).collect(),
            refused: refused.iter().map(refused_to_wire).collect(),
        },
        ConsensusMessage::Accept { ballot, slots } => WireMessage::Accept {
            ballot: (*ballot).into(),
            slots: slots.iter().map(proposal_to_wire).collect(),
        },
        ConsensusMessage::Accepted {
            ballot,
            slots,
            rejected: refused,
        } => WireMessage::Accepted {
            ballot: (*ballot).into(),
            slots: slots.into(),
            refused: refused.iter().map(refused_to_wire).collect(),
        },
        ConsensusMessage::Digest { groups } => WireMessage::Digest {
            groups: groups.clone(),
        },
        ConsensusMessage::Chosen { records } => WireMessage::Chosen {
            records: records.iter().map(record_to_wire).collect(),
        },
        ConsensusMessage::AdoptEpoch { ballot, slots } => WireMessage::Become {
            ballot: (*ballot).into(),
            slots: slots.iter().map(becoming_to_wire).collect(),
        },
        ConsensusMessage::EpochAdopted {
            ballot,
            slots,
            rejected: refused,
        } => WireMessage::Became {
            ballot: (*ballot).into(),
            slots: slots.into(),
            refused: refused.into(),
        },
        ConsensusMessage::PreVote { owner } => WireMessage::AskHeard { owner: owner.0 },
        ConsensusMessage::PreVoteReply {
            owner,
            owner_alive: lately,
        } => WireMessage::Heard {
            owner: owner.0,
            lately: *lately,
        },
    }
}

/// A message from the wire.
///
/// # Errors
/// [`BadWire`]; the whole frame is to be refused.
pub(crate) fn ownership_message(wire: &WireMessage) -> Result<ConsensusMessage, BadWire> {
    Ok(match wire {
        WireMessage::Seal { ballot, slots } => ConsensusMessage::Prepare {
            ballot: (*ballot).into(),
            slots: slots.into(),
        },
        WireMessage::Sealed {
            ballot,
            slots,
            refused,
        } => ConsensusMessage::Promise {
            ballot: (*ballot).into(),
            slots: all(slots, sealed)?,
            rejected: all(refused, refused_slot)?,
        },
        WireMessage::Accept { ballot, slots } => ConsensusMessage::Accept {
            ballot: (*ballot).into(),
            slots: all(slots, proposal)?,
        },
        WireMessage::Accepted {
            ballot,
            slots,
            refused,
        } => ConsensusMessage::Accepted {
            ballot: (*ballot).into(),
            slots: slots.into(),
            rejected: all(refused, refused_slot)?,
        },
        WireMessage::Digest { groups } => ConsensusMessage::Digest {
            groups: groups.clone(),
        },
        WireMessage::Chosen { records } => ConsensusMessage::Chosen {
            records: all(records, record)?,
        },
        WireMessage::Become { ballot, slots } => ConsensusMessage::AdoptEpoch {
            ballot: (*ballot).into(),
            slots: all(slots, becoming)?,
        },
        WireMessage::Became {
            ballot,
            slots,
            refused,
        } => ConsensusMessage::EpochAdopted {
            ballot: (*ballot).into(),
            slots: slots.into(),
            rejected: refused.into(),
        },
        WireMessage::AskHeard { owner } => ConsensusMessage::PreVote {
            owner: NodeId(*owner),
        },
        WireMessage::Heard { owner, lately } => ConsensusMessage::PreVoteReply {
            owner: NodeId(*owner),
            owner_alive: *lately,
        },
    })
}

fn all<W, T>(list: &[W], one: impl Fn(&W) -> Result<T, BadWire>) -> Result<Vec<T>, BadWire> {
    list.iter().map(one).collect()
}

fn sealed_to_wire(sealed: &SlotPromise) -> WireSealed {
    let accepted = sealed.accepted.as_ref();
    WireSealed {
        slot: sealed.slot.number(),
        chosen: sealed.chosen.as_ref().map(Into::into),
        accepted: accepted.map(|(ballot, it)| ((*ballot).into(), it.into())),
        at: sealed.position.into(),
        clock_ms: sealed.clock.as_ms(),
        complete: sealed.complete,
    }
}

fn sealed(wire: &WireSealed) -> Result<SlotPromise, BadWire> {
    let accepted = match &wire.accepted {
        Some((ballot, it)) => Some(((*ballot).into(), it.try_into()?)),
        None => None,
    };
    Ok(SlotPromise {
        slot: slot(wire.slot)?,
        chosen: configuration(wire.chosen.as_ref())?,
        accepted,
        position: wire.at.into(),
        clock: SlotTime::from_ms(wire.clock_ms),
        complete: wire.complete,
    })
}

fn refused_to_wire(refused: &SlotRejection) -> WireRefused {
    WireRefused {
        slot: refused.slot.number(),
        promised: refused.promised.into(),
        chosen: refused.chosen.as_ref().map(Into::into),
    }
}

fn refused_slot(wire: &WireRefused) -> Result<SlotRejection, BadWire> {
    Ok(SlotRejection {
        slot: slot(wire.slot)?,
        promised: wire.promised.into(),
        chosen: configuration(wire.chosen.as_ref())?,
    })
}

fn proposal_to_wire(proposal: &Proposal) -> WireProposal {
    WireProposal {
        slot: proposal.slot.number(),
        base: (&proposal.base).into(),
        proposed: (&proposal.proposed).into(),
    }
}

fn proposal(wire: &WireProposal) -> Result<Proposal, BadWire> {
    Ok(Proposal {
        slot: slot(wire.slot)?,
        base: (&wire.base).try_into()?,
        proposed: (&wire.proposed).try_into()?,
    })
}

fn record_to_wire(record: &SlotRecord) -> WireRecord {
    WireRecord {
        slot: record.slot.number(),
        chosen: (&record.chosen).into(),
    }
}

fn record(wire: &WireRecord) -> Result<SlotRecord, BadWire> {
    Ok(SlotRecord {
        slot: slot(wire.slot)?,
        chosen: (&wire.chosen).try_into()?,
    })
}

fn becoming_to_wire(becoming: &SlotPosition) -> WireBecoming {
    WireBecoming {
        slot: becoming.slot.number(),
        at: becoming.position.into(),
        clock_ms: becoming.clock.as_ms(),
    }
}

fn becoming(wire: &WireBecoming) -> Result<SlotPosition, BadWire> {
    Ok(SlotPosition {
        slot: slot(wire.slot)?,
        position: wire.at.into(),
        clock: SlotTime::from_ms(wire.clock_ms),
    })
}

fn configuration(wire: Option<&WireConfiguration>) -> Result<Option<SlotConfig>, BadWire> {
    wire.map(SlotConfig::try_from).transpose()
}

fn node_to_wire(entry: &RosterEntry) -> WireNode {
    let addresses = entry.addresses.iter();
    WireNode {
        node: entry.node.0,
        boot: entry.boot.0,
        revision: entry.revision,
        state: match entry.status {
            MemberStatus::Active => WireMemberState::Active,
            MemberStatus::Draining => WireMemberState::Draining,
            MemberStatus::Left => WireMemberState::Left,
            MemberStatus::Removed => WireMemberState::Removed,
            MemberStatus::Stopping => WireMemberState::Stopping,
        },
        weight: entry.weight,
        policies: entry.policy_hash,
        addresses: addresses.map(|it| it.as_str().to_owned()).collect(),
        certificate: entry.certificate.clone(),
        zone: entry.zone.clone(),
    }
}

/// A node of the roster from the wire.
///
/// # Errors
/// [`BadWire::Node`].
pub(crate) fn roster_entry(wire: &WireNode) -> Result<RosterEntry, BadWire> {
    let addresses = wire.addresses.iter().map(|text| Address::new(text));
    let entry = RosterEntry {
        node: NodeId(wire.node),
        boot: BootCounter(wire.boot),
        revision: wire.revision,
        status: match wire.state {
            WireMemberState::Active => MemberStatus::Active,
            WireMemberState::Draining => MemberStatus::Draining,
            WireMemberState::Left => MemberStatus::Left,
            WireMemberState::Removed => MemberStatus::Removed,
            WireMemberState::Stopping => MemberStatus::Stopping,
        },
        weight: wire.weight,
        policy_hash: wire.policies,
        addresses: addresses.collect::<Option<_>>().ok_or(BadWire::Node)?,
        certificate: wire.certificate.clone(),
        zone: wire.zone.clone(),
    };
    if entry.is_valid() {
        Ok(entry)
    } else {
        Err(BadWire::Node)
    }
}

#[cfg(test)]
mod tests;
