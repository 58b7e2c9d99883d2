//! An owner's ends of its links, as the node has them: what is committed goes to whom the tracker
//! names, before it is written here (O2), and answers leave when the tracker says so (O3).
//!
//! A link is a connection of its own beside that of the messages, so the two may overtake each other.

use super::disk::Write;
use super::judge::Fact;
use super::machine::{Waiting, node_id, node_of};
use super::mutations::Mutation;
use super::queue::{AfterSync, NodeEvent};
use super::state::SlotState;
use super::wire::{Answer, GroupId, OwnerSaid, ReplicaSaid, Wire};
use super::world::{MS, World};
use crate::algorithm::KeyState;
use crate::cluster::consensus::ConsensusEvent;
use crate::cluster::replication::{ReplicaReport, SyncRequest};
use crate::policy::Durability;
use crate::types::{DurabilityLevel, Position, Slot, SlotSet, SlotTime};

/// How often the tracker is told that time has passed.
const TICK_NS: u64 = 50 * MS;
/// How often a replica is told what the clocks show.
const CLOCKS_NS: u64 = 250 * MS;

/// One slot's part of a commit, as it goes to replicas.
#[derive(Debug, Clone)]
pub(super) struct Group {
    pub(super) slot: Slot,
    pub(super) at: Position,
    pub(super) clock: SlotTime,
    /// The keys that changed, as they are since.
    pub(super) keys: Vec<(usize, KeyState)>,
}

impl World {
    /// A connection works: the owner dials its link.
    pub(super) fn dial_soon(&mut self, node: usize, peer: usize, connection: u64) {
        let after_ns = self.random.between(1, 30) * MS;
        self.plan_node(node, after_ns, NodeEvent::Dial { peer, connection });
    }

    pub(super) fn dial(&mut self, node: usize, peer: usize, connection: u64) {
        if self.connections.open(node, peer) != Some(connection) {
            return;
        }
        self.links_made += 1;
        let link = self.links_made;
        let Some(process) = self.process(node) else {
            return;
        };
        if process.links.contains_key(&peer) {
            return;
        }
        process.links.insert(peer, link);
        process.tracker.on_connected(node_id(peer), link);
        self.say_to_replica(node, peer, link, OwnerSaid::Begin);
        self.report(node);
        self.tell_clocks(node, peer, link);
    }

    /// A link ends at the owner's end.
    pub(super) fn unlink(&mut self, node: usize, peer: usize) {
        let Some(process) = self.process(node) else {
            return;
        };
        if let Some(link) = process.links.remove(&peer) {
            process.tracker.on_disconnected(node_id(peer), link);
            self.report(node);
        }
    }

    /// A link is lost, though the connection of the messages is not; it is dialled anew.
    pub(super) fn reset_link(&mut self, node: usize, peer: usize) {
        let link = self
            .process(node)
            .and_then(|it| it.links.get(&peer).copied());
        if let (Some(link), Some(connection)) = (link, self.connections.open(node, peer)) {
            self.coverage.note(("fault", "replication stream reset"));
            self.say_to_replica(node, peer, link, OwnerSaid::End);
            self.unlink(node, peer);
            self.dial_soon(node, peer, connection);
        }
    }

    pub(super) fn say_to_replica(&mut self, node: usize, peer: usize, link: u64, said: OwnerSaid) {
        self.send(node, peer, Wire::FromOwner { link, said });
    }

    /// Tells what the clocks show of the slots whose commits go to a peer, again and again.
    pub(super) fn tell_clocks(&mut self, node: usize, peer: usize, link: u64) {
        let Some(process) = self.process(node) else {
            return;
        };
        if process.links.get(&peer) != Some(&link) {
            return;
        }
        let given = process.tracker.subscribed_slots(node_id(peer), link);
        let mut clocks = Vec::with_capacity(given.len());
        for (slot, epoch) in given {
            if let Some(reading) = self.reading(node, slot) {
                clocks.push((slot, epoch, reading));
            }
        }
        self.say_to_replica(node, peer, link, OwnerSaid::Clocks(clocks));
        self.plan_node(node, CLOCKS_NS, NodeEvent::Clocks { peer, link });
    }

    /// Time passes for the tracker.
    pub(super) fn track(&mut self, node: usize) {
        let mono = self.machines[node].clocks.mono(self.now);
        if let Some(process) = self.process(node) {
            process.tracker.tick(mono);
        }
        self.ask_sync(node);
        self.report(node);
        self.release(node);
        self.plan_node(node, TICK_NS, NodeEvent::Track);
    }

    /// What a replica says.
    pub(super) fn replica_said(&mut self, node: usize, peer: usize, link: u64, said: &ReplicaSaid) {
        let Some(process) = self.process(node) else {
            return;
        };
        let (tracker, id) = (&mut process.tracker, node_id(peer));
        let honest = match said {
            ReplicaSaid::Applied { through, refused } => {
                tracker.on_applied(id, link, *through, refused)
            }
            ReplicaSaid::Synced { through } => tracker.on_synced(id, link, *through),
            ReplicaSaid::InSync(slots) => {
                tracker.on_in_sync(id, link, slots);
                true
            }
            ReplicaSaid::OutOfSync(slots) => {
                tracker.on_out_of_sync(id, link, slots);
                true
            }
            ReplicaSaid::Deaf(slots) => {
                tracker.on_stale_epoch(id, link, slots);
                true
            }
        };
        if !honest {
            let what = format!("node {node} rejects {said:?} from node {peer} as invalid");
            self.judge.report(
                self.now,
                "no correct replica is accused of a protocol violation",
                what,
            );
        }
        self.report(node);
        self.release(node);
    }

    /// Tells what the tracker has to tell: peers that they are behind, the ownership all else.
    pub(super) fn report(&mut self, node: usize) {
        let Some(process) = self.process(node) else {
            return;
        };
        for report in process.tracker.take_reports() {
            let event = match report {
                ReplicaReport::Behind {
                    peer,
                    stream_id: link,
                    slots,
                } => {
                    let peer = node_of(peer);
                    self.say_to_replica(node, peer, link, OwnerSaid::Behind(slots));
                    continue;
                }
                ReplicaReport::InSync { peer, slots } => ConsensusEvent::InSync { peer, slots },
                ReplicaReport::OutOfSync { peer, slots } => {
                    ConsensusEvent::OutOfSync { peer, slots }
                }
                ReplicaReport::StaleEpoch { peer, slots } => {
                    ConsensusEvent::StaleEpoch { peer, slots }
                }
            };
            self.tell_soon(node, event);
        }
    }

    /// The ownership hears of links from another thread, in order.
    pub(super) fn tell_soon(&mut self, node: usize, event: ConsensusEvent) {
        self.plan_node(node, 100_000, NodeEvent::Told(event));
    }

    /// Whether nothing may be granted in a slot: too few replicas take its commits in.
    pub(super) fn lacks_majority(&mut self, node: usize, slot: Slot) -> bool {
        self.process(node)
            .is_some_and(|it| !it.tracker.has_quorum(slot))
    }

    /// Group commit: everything that has changed goes to replicas and is written at once, behind what
    /// waits for the journal.
    pub(super) fn commit(&mut self, node: usize) {
        self.journal(node);
        let Some(process) = self.process(node) else {
            return;
        };
        process.committing = false;
        process.commits += 1;
        let number = process.commits;
        let answers = std::mem::take(&mut process.uncommitted);
        process.waiting.extend(answers);
        let (mut slots, mut groups, mut grants) = (Vec::new(), Vec::new(), Vec::new());
        let mut committed = Vec::new();
        for (&slot, held) in process.held.iter_mut().filter(|it| it.1.dirty) {
            held.dirty = false;
            held.state.reach(held.state.at.index + 1);
            let fresh = std::mem::take(&mut held.fresh);
            if held.has_others {
                committed.extend(fresh.into_iter().map(|grant| (grant, held.state.at)));
            } else {
                grants.extend(fresh);
            }
            let changed = std::mem::take(&mut held.changed);
            let keys = (0..).zip(&held.state.keys);
            let keys = keys.filter(|(n, _)| changed[*n]);
            groups.push(Group {
                slot,
                at: held.state.at,
                clock: held.state.clock,
                keys: keys.map(|(n, key)| (n, key.clone())).collect(),
            });
            slots.push((slot, held.state.clone()));
        }
        if slots.is_empty() {
            process.tracker.on_empty_commit(number);
        } else {
            for (grant, at) in committed {
                self.see(&Fact::Committed { grant, at });
            }
            self.replicate(node, number, groups);
            if self.accident(node, ("crash before write", "commit")) {
                return;
            }
            self.write_commit(node, slots, grants);
            if self.accident(node, ("crash before sync", "commit")) {
                return;
            }
        }
        self.keep(node, number);
    }

    fn write_commit(
        &mut self,
        node: usize,
        slots: Vec<(Slot, SlotState)>,
        grants: Vec<super::judge::GrantId>,
    ) {
        for (slot, state) in &slots {
            let (slot, all) = (*slot, true);
            self.see(&Fact::Held { slot, state, all });
        }
        self.machines[node].disk.write(Write::Commit(slots, grants));
    }

    /// A commit is written here, and synced where somebody may wait for that.
    fn keep(&mut self, node: usize, number: u64) {
        if let Some(process) = self.process(node) {
            process.kept.appended = number;
        }
        if self.mutated(Mutation::AnswerBeforeSync) {
            self.kept(node, number);
            return;
        }
        if self.options.durability.contains(&Durability::Fsync) {
            self.sync(node, AfterSync::Kept { number });
        }
        self.release(node);
    }

    /// A commit is synced here.
    pub(super) fn kept(&mut self, node: usize, number: u64) {
        if let Some(process) = self.process(node) {
            process.kept.synced = process.kept.synced.max(number);
        }
        self.release(node);
    }

    /// O2: a commit goes to the replicas.
    fn replicate(&mut self, node: usize, number: u64, groups: Vec<Group>) {
        let first = self.groups.len();
        let at: Vec<(Slot, Position)> = groups.iter().map(|it| (it.slot, it.at)).collect();
        self.groups.extend(groups);
        let Some(process) = self.process(node) else {
            return;
        };
        let mut parts = std::mem::take(&mut process.parts);
        process.tracker.on_commit(number, &at, &mut parts);
        for part in parts.iter() {
            let groups: Vec<GroupId> = part.groups.iter().map(|place| first + place).collect();
            let said = OwnerSaid::Commit { number, groups };
            self.say_to_replica(node, node_of(part.peer), part.stream_id, said);
        }
        for (peer, _) in parts.overflowed().to_vec() {
            self.unlink(node, node_of(peer));
        }
        if let Some(process) = self.process(node) {
            process.parts = parts;
        }
        self.ask_sync(node);
    }

    fn ask_sync(&mut self, node: usize) {
        let Some(process) = self.process(node) else {
            return;
        };
        let waits = process
            .waiting
            .iter()
            .any(|it| it.goal == DurabilityLevel::Synced);
        let mut requests = Vec::new();
        process.tracker.collect_sync_requests(waits, &mut requests);
        for SyncRequest {
            peer,
            stream_id: link,
            through,
        } in requests
        {
            self.say_to_replica(node, node_of(peer), link, OwnerSaid::Sync { through });
        }
    }

    /// O3: gives the answers whose commits are kept here and on a majority, or lost.
    pub(super) fn release(&mut self, node: usize) {
        let early = self.mutated(Mutation::AnswerBeforeMajority);
        let Some(process) = self.process(node) else {
            return;
        };
        let (kept, replicated) = (process.kept, process.tracker.replicated());
        let ready = |it: &mut Waiting| {
            it.ticket <= kept.get(it.goal) && (early || it.ticket <= replicated.get(it.goal))
        };
        let ready: Vec<Waiting> = process.waiting.extract_if(.., ready).collect();
        if ready.is_empty() {
            return;
        }
        if self.accident(node, ("crash before report", "commit")) {
            return;
        }
        for it in ready {
            let lost = self
                .process(node)
                .is_some_and(|process| process.tracker.is_in_doubt(it.slot, it.ticket, it.goal));
            let answer = if lost && !early {
                self.coverage.note(("rule", "grant without a quorum"));
                Answer::Unavailable
            } else {
                it.answer
            };
            self.reply(node, it.asker, it.request, answer);
        }
    }

    /// The tracker gives slots up: what of them is outstanding is lost.
    pub(super) fn stop_replicating(&mut self, node: usize, slots: &SlotSet) {
        if let Some(process) = self.process(node) {
            process.tracker.stop_serving(slots);
        }
        self.report(node);
        self.release(node);
    }
}
