//! How the replicas of slots stand, told to who asks: what the ownership knows, beside what is here.
//!
//! In sync is who the tracker counts: a grant waits for its acknowledgements.

use super::control::Controller;
use crate::protocol::replicas::{
    ReplicaGroup, RingReplicas, SlotConfiguration, SlotEpoch, SlotView,
};
use crate::protocol::routes::NO_INDEX;
use crate::types::{Epoch, NodeId, Slot, SlotConfig, SlotSet, SlotTime};

impl Controller {
    /// What is known and held here of a slot.
    pub(super) fn slot_view(&self, slot: Slot) -> SlotView {
        let (seen, table) = (self.ownership.replica_status(slot), self.engine.table());
        let (register, at) = (seen.acceptor_state, table.position(slot));
        let holds = table.has_slot(slot);
        let clock = holds.then(|| table.slot_now(slot, self.engine.now()));
        let serves = table.is_served(slot);
        let in_sync = follow(&self.replicator.in_sync_slots(), slot);
        let targets = self.targets.get(slot.index());
        SlotView {
            node: self.engine.info().node.0,
            slot: slot.number(),
            promised: epoch(register.promised),
            chosen: register.chosen.as_ref().map(configuration),
            accepted: register
                .accepted
                .as_ref()
                .map(|(ballot, accepted)| (epoch(*ballot), configuration(accepted))),
            complete: register.is_complete(),
            holds,
            serves,
            at: epoch(at.epoch),
            n: at.index,
            clock_ms: clock.map_or(0, SlotTime::as_ms),
            followed: seen.followed.map(epoch),
            in_sync: ids(&in_sync),
            without_majority: serves && !self.replicator.has_quorum(slot),
            targets: targets.map_or_else(Vec::new, |it| ids(it.as_slice())),
        }
    }

    /// How the replicas of all slots stand that are served or held here.
    pub(super) fn ring_replicas(&self) -> RingReplicas {
        let mut told = RingReplicas {
            wanted: self.wanted.replicas(),
            possible: u8::try_from(self.targeted.replicas()).unwrap_or(u8::MAX),
            members: u32::try_from(self.targeted.members()).unwrap_or(u32::MAX),
            ..RingReplicas::default()
        };
        let (me, followers) = (self.engine.info().node, self.replicator.in_sync_slots());
        for slot in Slot::all() {
            let seen = self.ownership.replica_status(slot);
            let chosen = seen.acceptor_state.chosen;
            let set = match &chosen {
                Some(chosen) if self.engine.table().is_served(slot) => place(
                    &mut told.sets,
                    replica_set(me, chosen, &follow(&followers, slot)),
                ),
                Some(_) | None => {
                    let held = chosen.filter(|it| it.replicas.contains(me));
                    // Before the first targets are known, any slot may be one that it should hold.
                    let targets = self.targets.get(slot.index());
                    if held.is_some() || targets.is_none_or(|it| it.contains(me)) {
                        told.held = told.held.saturating_add(1);
                        let follows = held.is_some_and(|it| seen.followed == Some(it.epoch));
                        told.behind = told.behind.saturating_add(u32::from(!follows));
                    }
                    NO_INDEX
                }
            };
            match told.runs.last_mut() {
                Some((slots, of)) if *of == set => *slots = slots.saturating_add(1),
                Some(_) | None => told.runs.push((1, set)),
            }
        }
        told
    }
}

/// Who holds a slot that `me` serves, and who of them is in sync.
fn replica_set(me: NodeId, chosen: &SlotConfig, in_sync: &[NodeId]) -> ReplicaGroup {
    let mut set = ReplicaGroup {
        replicas: ids(chosen.replicas.as_slice()),
        in_sync: 0,
    };
    let is_in_sync = |node: &NodeId| *node == me || in_sync.contains(node);
    for (n, node) in chosen.replicas.as_slice().iter().enumerate() {
        if is_in_sync(node) {
            set.in_sync |= 1 << n;
        }
    }
    set
}

/// Who of these has all of a slot.
fn follow(followers: &[(NodeId, SlotSet)], slot: Slot) -> Vec<NodeId> {
    let all = followers.iter().filter(|(_, slots)| slots.contains(slot));
    all.map(|(node, _)| *node).collect()
}

/// The place of a set among `sets`, where each is once.
fn place(sets: &mut Vec<ReplicaGroup>, set: ReplicaGroup) -> u16 {
    let known = sets.iter().rposition(|it| *it == set);
    let place = known.unwrap_or_else(|| {
        sets.push(set);
        sets.len().saturating_sub(1)
    });
    u16::try_from(place).unwrap_or(NO_INDEX)
}

fn ids(nodes: &[NodeId]) -> Vec<u128> {
    nodes.iter().map(|node| node.0).collect()
}

const fn epoch(epoch: Epoch) -> SlotEpoch {
    SlotEpoch {
        counter: epoch.counter,
        node: epoch.node.0,
    }
}

fn configuration(chosen: &SlotConfig) -> SlotConfiguration {
    SlotConfiguration {
        version: chosen.version,
        epoch: epoch(chosen.epoch),
        owner: chosen.owner.0,
        replicas: ids(chosen.replicas.as_slice()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Replicas;

    #[test]
    fn the_owner_and_who_follows_are_in_sync_and_like_sets_are_told_once() {
        let [a, b, c] = [NodeId(1), NodeId(2), NodeId(3)];
        let of = |nodes: &[NodeId]| SlotConfig {
            version: 4,
            epoch: Epoch {
                counter: 9,
                node: b,
            },
            owner: b,
            replicas: Replicas::from_nodes(nodes),
        };
        let mut sets = Vec::new();
        let mut placed = Vec::new();
        for (replicas, in_sync, expected) in [
            (&[a, b, c][..], &[][..], 0b010),
            (&[a, b, c], &[c], 0b110),
            (&[a, b, c], &[c, a], 0b111),
            // A learner is none of them.
            (&[b], &[c], 0b1),
            (&[a, b, c], &[c], 0b110),
        ] {
            let set = replica_set(b, &of(replicas), in_sync);
            assert_eq!(set.in_sync, expected, "{replicas:?} {in_sync:?}");
            placed.push(place(&mut sets, set));
        }
        assert_eq!((placed, sets.len()), (vec![0, 1, 2, 3, 1], 4));
    }
}
