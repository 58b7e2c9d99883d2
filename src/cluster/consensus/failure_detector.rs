//! Decides when a replica should fail over the slots of a silent owner.
//!
//! The replica first runs a pre-vote among its peers, and does nothing if a quorum still hears the
//! owner. Replicas then take turns by rank. Safety does not depend on any of this: it only keeps
//! replicas from disturbing a healthy owner, or each other. Slots with one replica never fail over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::context::Context;
use super::ignored::IgnoreReason;
use super::message::ConsensusMessage;
use crate::types::{MonoTime, NodeId, Slot, SlotConfig};

/// Tracks when each node was last heard from, and runs pre-votes about silent owners.
#[derive(Debug, Default)]
pub(super) struct FailureDetector {
    /// The time of the first check. Stands in for nodes that were never heard from.
    started_at: Option<MonoTime>,
    last_heard: BTreeMap<NodeId, MonoTime>,
    /// The running pre-votes, by suspected owner.
    pre_votes: BTreeMap<NodeId, PreVoteState>,
}

#[derive(Debug)]
struct PreVoteState {
    sent_at: MonoTime,
    voters: BTreeSet<NodeId>,
    /// For each voter that has replied, whether it still hears the owner.
    replies: BTreeMap<NodeId, bool>,
    /// When the pre-vote first completed. The delay by rank counts from here.
    completed_at: Option<MonoTime>,
    /// The extra time that a preceding replica needs if the owner has many slots.
    transmission_allowance: Duration,
    jitter: Duration,
}

impl FailureDetector {
    pub(super) fn record_heartbeat(&mut self, node: NodeId, now: MonoTime) {
        self.last_heard.insert(node, now);
    }

    pub(super) fn last_heard(&self, node: NodeId) -> Option<MonoTime> {
        self.last_heard.get(&node).copied()
    }

    fn is_silent(&mut self, cx: &Context, node: NodeId) -> bool {
        let started_at = *self.started_at.get_or_insert_with(|| cx.now());
        let last_heard = self.last_heard(node).unwrap_or(started_at);
        cx.now().since(last_heard) > cx.config().failure_timeout
    }

    /// Removes `peer` from all pre-votes. It is asked again when it reconnects.
    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        for pre_vote in self.pre_votes.values_mut() {
            pre_vote.voters.remove(&peer);
            pre_vote.replies.remove(&peer);
        }
    }

    pub(super) fn on_pre_vote(&mut self, cx: &mut Context, from: NodeId, owner: NodeId) {
        let owner_alive = owner == cx.me() || !self.is_silent(cx, owner);
        cx.outbox()
            .send(from, ConsensusMessage::PreVoteReply { owner, owner_alive });
    }

    pub(super) fn on_pre_vote_reply(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        owner: NodeId,
        owner_alive: bool,
    ) {
        match self.pre_votes.get_mut(&owner) {
            Some(pre_vote) if pre_vote.voters.contains(&from) => {
                pre_vote.replies.insert(from, owner_alive);
            }
            // This is normal if the owner has been heard from in the meantime.
            _ => cx.ignore(IgnoreReason::Unsolicited),
        }
    }

    /// Checks the [`monitored_owners`], runs a pre-vote about each silent one, and returns those.
    pub(super) fn on_tick(&mut self, cx: &mut Context, owners: &BTreeSet<NodeId>) -> Vec<NodeId> {
        self.last_heard.retain(|&node, &mut heard_at| {
            cx.is_connected(node)
                || owners.contains(&node)
                || cx.now().since(heard_at) <= cx.config().failure_timeout
        });
        self.pre_votes.retain(|owner, _| owners.contains(owner));
        let mut suspects = Vec::new();
        for &owner in owners {
            if self.is_silent(cx, owner) {
                let entry = self.pre_votes.entry(owner);
                let pre_vote = entry.or_insert_with(|| PreVoteState::new(cx, owner));
                pre_vote.poll(cx, owner);
                suspects.push(owner);
            } else {
                self.pre_votes.remove(&owner);
            }
        }
        suspects
    }

    /// The slots of `owner` that it is this node's turn to fail over.
    pub(super) fn slots_to_fail_over(&self, cx: &Context, owner: NodeId) -> Vec<Slot> {
        match self.pre_votes.get(&owner) {
            Some(pre_vote) if pre_vote.is_complete(cx) => monitored_slots(cx)
                .filter(|(_, config)| config.owner == owner && pre_vote.allows_failover(cx, config))
                .map(|(slot, _)| slot)
                .collect(),
            _ => Vec::new(),
        }
    }
}

impl PreVoteState {
    fn new(cx: &mut Context, owner: NodeId) -> Self {
        let slots = monitored_slots(cx).filter(|(_, config)| config.owner == owner);
        Self {
            sent_at: MonoTime::default(),
            voters: BTreeSet::new(),
            replies: BTreeMap::new(),
            completed_at: None,
            transmission_allowance: cx.config().transmission_allowance(slots.count()),
            jitter: cx.jitter(cx.config().rank_delay),
        }
    }

    /// Sends `PreVote` to the peers that have not received it, including newly connected ones.
    /// Starts over when the replies are too old.
    fn poll(&mut self, cx: &mut Context, owner: NodeId) {
        let now = cx.now();
        if now.since(self.sent_at) > cx.config().failure_timeout {
            self.voters.clear();
            self.replies.clear();
        }
        let new_voters: Vec<NodeId> = cx
            .peers()
            .iter()
            .copied()
            .filter(|peer| *peer != owner && !self.voters.contains(peer))
            .collect();
        if !new_voters.is_empty() {
            self.sent_at = now;
            for &peer in &new_voters {
                cx.outbox().send(peer, ConsensusMessage::PreVote { owner });
            }
            self.voters.extend(new_voters);
            let deadline = now.plus(cx.config().pre_vote_timeout);
            cx.outbox().wake_at(deadline);
        }
        if self.is_complete(cx) {
            self.completed_at.get_or_insert(now);
        }
    }

    /// Whether there is at least one voter, and all have replied or timed out.
    fn is_complete(&self, cx: &Context) -> bool {
        let timed_out = cx.now().since(self.sent_at) >= cx.config().pre_vote_timeout;
        let all_replied = self
            .voters
            .iter()
            .all(|voter| self.replies.contains_key(voter));
        !self.voters.is_empty() && (timed_out || all_replied)
    }

    /// Whether the owner has lost its quorum in `config`, and this replica's turn has come.
    fn allows_failover(&self, cx: &Context, config: &SlotConfig) -> bool {
        let replicas = config.replicas.as_slice().iter().copied();
        let backups = replicas.filter(|&node| node != config.owner);
        let hearing_owner = backups
            .clone()
            .filter(|node| self.replies.get(node) == Some(&true))
            .count();
        let owner_has_quorum = hearing_owner + 1 >= config.replicas.quorum();

        let mut delay = self.jitter;
        let mut has_live_predecessor = false;
        for predecessor in backups.take_while(|&node| node != cx.me()) {
            delay += cx.config().rank_delay;
            has_live_predecessor |= cx.is_connected(predecessor);
        }
        if has_live_predecessor {
            delay += self.transmission_allowance;
        }
        !owner_has_quorum
            && self
                .completed_at
                .is_some_and(|completed_at| completed_at.plus(delay) <= cx.now())
    }
}

/// The owners of the slots that this node could fail over.
pub(super) fn monitored_owners(cx: &Context) -> BTreeSet<NodeId> {
    // `collect` would sort thousands of duplicates to find a few owners.
    let mut owners = BTreeSet::new();
    owners.extend(monitored_slots(cx).map(|(_, config)| config.owner));
    owners
}

/// The slots of other owners where this node is one of several replicas.
fn monitored_slots(cx: &Context) -> impl Iterator<Item = (Slot, &SlotConfig)> {
    cx.slots().followed().iter().filter_map(|slot| {
        let config = cx.slots().chosen(slot)?;
        (config.replicas.quorum() > 1 && config.replicas.contains(cx.me()))
            .then_some((slot, config))
    })
}
