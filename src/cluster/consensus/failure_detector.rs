//! Decides when a replica should fail over the slots of a silent owner.
//!
//! The replica first runs a pre-vote, and does nothing until a quorum has replied that the owner is
//! silent. A missing reply is no vote, so a node that cannot receive never starts a failover.
//! Replicas then take turns by rank. Safety does not depend on any of this: it only keeps replicas
//! from disturbing a healthy owner, or each other. Slots with one replica never fail over.
//!
//! A node that is itself late waits longer before it finds an owner silent, both as a candidate and
//! as a voter. See [`Lateness`](ratelimit_core::telemetry::Lateness).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratelimit_core::types::{MonoTime, NodeId, Slot, SlotConfig};

use super::context::RoleContext;
use super::ignored::IgnoreReason;
use super::message::ConsensusMessage;

/// Tracks which nodes are silent, and runs pre-votes about silent owners.
#[derive(Debug, Default)]
pub(super) struct FailureDetector {
    last_tick: Option<MonoTime>,
    /// The time since the first tick, excluding this node's own stalls: it hears no peer during
    /// one. While this node is late, it passes more slowly, by the local health multiplier.
    uptime: Duration,
    /// The local health multiplier, or 0 until one is reported.
    multiplier: u32,
    nodes: BTreeMap<NodeId, NodeStatus>,
    /// The running pre-votes, by suspected owner.
    pre_votes: BTreeMap<NodeId, PreVote>,
}

#[derive(Debug, Default, Clone, Copy)]
struct NodeStatus {
    /// The last heartbeat or message. A message does not show that its sender can receive.
    last_heard: MonoTime,
    /// The uptime at the last heartbeat.
    responded_at: Duration,
    is_unresponsive: bool,
}

#[derive(Debug, Default)]
struct PreVote {
    sent_at: MonoTime,
    votes: BTreeMap<NodeId, Vote>,
    /// Since when each voter has found the owner silent. Unlike `votes`, this is kept when the
    /// pre-vote starts over.
    silent_since: BTreeMap<NodeId, MonoTime>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Vote {
    Pending,
    OwnerAlive,
    OwnerSilent,
}

impl FailureDetector {
    pub(super) fn on_message(&mut self, cx: &RoleContext, from: NodeId) {
        self.nodes.entry(from).or_default().last_heard = cx.now();
    }

    pub(super) fn on_heartbeat(&mut self, cx: &mut RoleContext, peer: NodeId, is_responsive: bool) {
        let status = self.nodes.entry(peer).or_default();
        status.is_unresponsive = !is_responsive;
        if is_responsive {
            status.last_heard = cx.now();
            status.responded_at = self.uptime;
        } else {
            tick_now(cx);
        }
    }

    pub(super) const fn on_local_health_changed(&mut self, multiplier: u32) {
        self.multiplier = multiplier;
    }

    pub(super) fn last_heard(&self, node: NodeId) -> Option<MonoTime> {
        self.nodes.get(&node).map(|status| status.last_heard)
    }

    pub(super) fn is_unresponsive(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|status| status.is_unresponsive)
    }

    fn is_silent(&self, cx: &RoleContext, node: NodeId) -> bool {
        let status = self.nodes.get(&node).copied().unwrap_or_default();
        status.is_unresponsive || self.uptime > status.responded_at + cx.config().failure_timeout
    }

    /// Removes `peer` from all pre-votes. It is asked again when it reconnects.
    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        for pre_vote in self.pre_votes.values_mut() {
            pre_vote.votes.remove(&peer);
            pre_vote.silent_since.remove(&peer);
        }
    }

    pub(super) fn on_pre_vote(&mut self, cx: &mut RoleContext, from: NodeId, owner: NodeId) {
        let owner_alive = owner == cx.me() || !self.is_silent(cx, owner);
        cx.outbox()
            .send(from, ConsensusMessage::PreVoteReply { owner, owner_alive });
        // The sender voted that the owner is alive, but now suspects it too, so ask it again.
        if let Some(pre_vote) = self.pre_votes.get_mut(&owner)
            && pre_vote.votes.get(&from) == Some(&Vote::OwnerAlive)
        {
            pre_vote.ask(cx, from, owner);
        }
    }

    pub(super) fn on_pre_vote_reply(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        owner: NodeId,
        owner_alive: bool,
    ) {
        match self.pre_votes.get_mut(&owner) {
            Some(pre_vote) if pre_vote.votes.contains_key(&from) => {
                pre_vote.record(cx, from, owner_alive);
            }
            // This is normal if the owner has been heard from in the meantime.
            _ => cx.ignore(IgnoreReason::Unsolicited),
        }
    }

    /// Checks the [`monitored_owners`], runs a pre-vote about each silent one, and returns those.
    pub(super) fn on_tick(
        &mut self,
        cx: &mut RoleContext,
        owners: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let now = cx.now();
        let timeout = cx.config().failure_timeout;

        // A long gap between ticks is a stall of this node, and must not make its peers look
        // silent.
        let last_tick = self.last_tick.replace(now).unwrap_or(now);
        self.uptime += now.since(last_tick).min(timeout / 2) / self.multiplier.max(1);

        self.nodes.retain(|&node, status| {
            cx.peers().is_connected(node)
                || owners.contains(&node)
                || now.since(status.last_heard) <= timeout
        });

        let mut suspects: Vec<NodeId> = owners.iter().copied().collect();
        suspects.retain(|&owner| self.is_silent(cx, owner));
        self.pre_votes.retain(|owner, _| suspects.contains(owner));
        for &owner in &suspects {
            self.pre_votes.entry(owner).or_default().poll(cx, owner);
        }
        suspects
    }

    /// The slots of `owner` that it is this node's turn to fail over.
    pub(super) fn slots_to_fail_over(&self, cx: &RoleContext, owner: NodeId) -> Vec<Slot> {
        let Some(pre_vote) = self.pre_votes.get(&owner) else {
            return Vec::new();
        };
        let slots = || monitored_slots(cx).filter(move |(_, config)| config.owner == owner);
        let rank_delay = if cx.ranking().is_unfit(cx.me()) {
            cx.config().unfit_rank_delay
        } else {
            cx.config().rank_delay
        };
        let turn = rank_delay + cx.config().transmission_allowance(slots().count());
        // In a busy cluster, a failover can take longer than a turn. Preempting it just before its
        // end would leave the slot without a quorum for seconds.
        let turn_for = |slot, config| {
            if is_failover_under_way(cx, slot, config) {
                turn + cx.config().reply_timeout
            } else {
                turn
            }
        };
        slots()
            .filter(|&(slot, config)| pre_vote.allows_failover(cx, config, turn_for(slot, config)))
            .map(|(slot, _)| slot)
            .collect()
    }
}

impl PreVote {
    /// Asks the voters that have not been asked, including newly connected ones. Starts over when
    /// the votes are too old.
    fn poll(&mut self, cx: &mut RoleContext, owner: NodeId) {
        if cx.now().since(self.sent_at) > cx.config().failure_timeout {
            self.sent_at = cx.now();
            self.votes.clear();
        }
        for voter in voters(cx, owner) {
            if !self.votes.contains_key(&voter) {
                self.ask(cx, voter, owner);
            }
        }
    }

    fn ask(&mut self, cx: &mut RoleContext, voter: NodeId, owner: NodeId) {
        self.votes.insert(voter, Vote::Pending);
        cx.outbox().send(voter, ConsensusMessage::PreVote { owner });
    }

    fn record(&mut self, cx: &mut RoleContext, voter: NodeId, owner_alive: bool) {
        if owner_alive {
            self.votes.insert(voter, Vote::OwnerAlive);
            self.silent_since.remove(&voter);
        } else {
            self.votes.insert(voter, Vote::OwnerSilent);
            self.silent_since.entry(voter).or_insert_with(|| cx.now());
            tick_now(cx);
        }
    }

    /// Whether a quorum of `config` finds the owner silent, and every agreeing replica that ranks
    /// before this node has had `turn` to start its own failover.
    fn allows_failover(&self, cx: &RoleContext, config: &SlotConfig, turn: Duration) -> bool {
        let agrees = |node: &NodeId| self.votes.get(node) == Some(&Vote::OwnerSilent);
        let replicas = config.replicas.as_slice();

        // This node's own vote counts too.
        let votes = 1 + replicas.iter().filter(|node| agrees(node)).count();
        if votes < config.replicas.quorum() {
            return false;
        }

        let mut ranked = replicas.to_vec();
        ranked.sort_by_key(|&node| cx.ranking().is_unfit(node));

        // Suppose that the replicas are [owner, A, B], and this node is B. If A agrees, B waits one
        // turn from A's vote, so that the two do not preempt each other.
        let mut my_turn_at = MonoTime::default();
        for node in ranked.iter().take_while(|&&node| node != cx.me()) {
            if agrees(node) {
                my_turn_at = my_turn_at.max(self.silent_since[node]).plus(turn);
            }
        }
        my_turn_at <= cx.now()
    }
}

/// Whether this node has promised the slot to another replica since `config` was chosen.
fn is_failover_under_way(cx: &RoleContext, slot: Slot, config: &SlotConfig) -> bool {
    let promised = cx.slots().state(slot).promised;
    promised > config.epoch && ![cx.me(), config.owner].contains(&promised.node)
}

/// The connected peers whose votes count: the other replicas of the slots that this node could take
/// over from `owner`.
fn voters(cx: &RoleContext, owner: NodeId) -> BTreeSet<NodeId> {
    let mut voters = BTreeSet::new();
    for (_, config) in monitored_slots(cx).filter(|(_, config)| config.owner == owner) {
        voters.extend(config.replicas.as_slice());
    }
    voters.retain(|&node| node != owner && cx.peers().is_connected(node));
    voters
}

/// Failovers start in a tick, and must not wait for the regular one.
fn tick_now(cx: &mut RoleContext) {
    let now = cx.now();
    cx.outbox().wake_at(now);
}

/// The owners of the slots that this node could fail over.
pub(super) fn monitored_owners(cx: &RoleContext) -> BTreeSet<NodeId> {
    // If this node votes in a slot that another node owns, the slot has several replicas. So their
    // number needs no check.
    let table = cx.slots();
    table
        .by_owner()
        .filter(|&(owner, slots)| owner != cx.me() && !(slots & table.voting()).is_empty())
        .map(|(owner, _)| owner)
        .collect()
}

/// The slots of other owners where this node is one of several replicas.
fn monitored_slots(cx: &RoleContext) -> impl Iterator<Item = (Slot, &SlotConfig)> {
    cx.slots().should_follow().iter().filter_map(|slot| {
        let config = cx.slots().chosen(slot)?;
        (config.replicas.quorum() > 1 && config.replicas.contains(cx.me()))
            .then_some((slot, config))
    })
}
