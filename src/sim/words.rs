//! Effects and messages in the words of a trace.

use super::machine::node_of;
use super::world::MS;
use crate::cluster::consensus::{ConsensusEffect, ConsensusMessage};
use crate::types::Slot;

fn numbers(slots: impl Iterator<Item = Slot>) -> String {
    let all: Vec<String> = slots.map(|slot| slot.to_string()).collect();
    all.join(",")
}

pub(super) fn brief(effect: &ConsensusEffect) -> String {
    match effect {
        ConsensusEffect::Send { to, message } => {
            format!("send to {}: {}", node_of(*to), brief_message(message))
        }
        ConsensusEffect::Persist {
            task,
            states: registers,
        } => {
            let all = registers.iter().map(|(slot, it)| {
                let version = it.chosen.map_or(0, |chosen| chosen.version);
                let accepted = it.accepted.map(|(_, accepted)| node_of(accepted.owner));
                format!(
                    "{slot} (promised {}, version {version}, accepted {accepted:?})",
                    it.promised
                )
            });
            let all: Vec<String> = all.collect();
            format!("persist {}: {}", task.0, all.join(" "))
        }
        ConsensusEffect::Freeze { task, slots } => format!("freeze {}: {slots:?}", task.0),
        ConsensusEffect::PreCopy { task, from, slots } => {
            format!("pre-copy {} from {}: {slots:?}", task.0, node_of(*from))
        }
        ConsensusEffect::Fetch {
            task, from, slots, ..
        } => {
            let slots = numbers(slots.iter().map(|it| it.0));
            format!("fetch {} from {}: {slots}", task.0, node_of(*from))
        }
        ConsensusEffect::Install { task, epoch, slots } => {
            let slots = numbers(slots.iter().map(|it| it.slot));
            format!("install {} at {epoch}: {slots}", task.0)
        }
        ConsensusEffect::Serve { slots } => {
            format!("serve {}", numbers(slots.iter().map(|it| it.0)))
        }
        ConsensusEffect::CatchUp { task, from, slots } => {
            let slots = numbers(slots.iter().map(|it| it.0));
            format!("catch up {} from {}: {slots}", task.0, node_of(*from))
        }
        ConsensusEffect::AdoptEpoch { task, epoch, slots } => {
            let slots = numbers(slots.iter().map(|it| it.slot));
            format!("adopt epoch {} at {epoch}: {slots}", task.0)
        }
        ConsensusEffect::Follow { slots } => format!("follow {slots:?}"),
        ConsensusEffect::Drop { slots } => format!("drop {slots:?}"),
        ConsensusEffect::Announce { records } => {
            let all = records.iter().map(|it| {
                let chosen = it.chosen;
                format!(
                    "slot {} is owned by node {} at epoch {}",
                    it.slot,
                    node_of(chosen.owner),
                    chosen.epoch
                )
            });
            all.collect::<Vec<_>>().join("; ")
        }
        ConsensusEffect::WakeAt(at) => format!("wake at {} ms", at.as_ns() / MS),
    }
}

pub(super) fn brief_message(message: &ConsensusMessage) -> String {
    match message {
        ConsensusMessage::Prepare { ballot, slots } => format!("Prepare {ballot} {slots:?}"),
        ConsensusMessage::Promise {
            ballot,
            slots,
            rejected: refused,
        } => {
            let slots = numbers(slots.iter().map(|it| it.slot));
            format!("Promise {ballot} [{slots}], {} rejected", refused.len())
        }
        ConsensusMessage::Accept { ballot, slots } => {
            let slots = numbers(slots.iter().map(|it| it.slot));
            format!("Accept {ballot} [{slots}]")
        }
        ConsensusMessage::Accepted {
            ballot,
            slots,
            rejected: refused,
        } => format!("Accepted {ballot} {slots:?}, {} rejected", refused.len()),
        ConsensusMessage::Digest { .. } => "Digest".to_owned(),
        ConsensusMessage::Chosen { records } => {
            format!("Chosen [{}]", numbers(records.iter().map(|it| it.slot)))
        }
        ConsensusMessage::AdoptEpoch { ballot, slots } => {
            let slots = numbers(slots.iter().map(|it| it.slot));
            format!("AdoptEpoch {ballot} [{slots}]")
        }
        ConsensusMessage::EpochAdopted {
            ballot,
            slots,
            rejected: refused,
        } => format!(
            "EpochAdopted {ballot} {slots:?}, {} rejected",
            refused.len()
        ),
        ConsensusMessage::PreVote { owner } => format!("PreVote {}", node_of(*owner)),
        ConsensusMessage::PreVoteReply {
            owner,
            owner_alive: lately,
        } => format!("PreVoteReply {} alive: {lately}", node_of(*owner)),
    }
}
