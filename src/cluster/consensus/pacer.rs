//! Paces planned moves, so that they yield to the checks that a node serves.
//!
//! A *move* is a hand-off or a change of a replica set. It freezes its slots for one round, and it
//! competes with checks for the CPUs, disks and links of the nodes. Whichever of those is short, the
//! round takes longer, so its duration is the only signal needed. As in LEDBAT (RFC 6817), a round
//! is slow if it takes much longer than the quickest recent one. So 300 ms is slow within a rack,
//! where it means that work is queueing, but not between distant zones.
//!
//! The pacer reacts as TCP does to congestion (Chiu and Jain, 1989):
//!
//! | the round | the next batch | starts |
//! |---|---|---|
//! | was quick | is a little larger | at once |
//! | was slow | is half as large | after a pause twice as long as the round |
//! | has failed | is half as large | after that pause, or an exponential backoff if that is longer |
//!
//! All of this applies to the whole node. A backoff per slot would not help, because there are
//! hundreds of other slots to try, and each attempt freezes some more.
//!
//! A cluster that holds no keys has no checks to yield to. Its moves start with the largest batch
//! that the rules above allow, grow it further, and pause only after a failed round.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use ratelimit_core::types::{MonoTime, NodeId, Slot, SlotConfig};

use super::config::ConsensusConfig;
use super::context::RoleContext;
use super::proposal::NewReplicas;
use super::proposer::FinishedRound;

/// How much each round may raise the base duration, so that a very quick one is soon forgotten.
const BASE_ROUND_DRIFT: Duration = Duration::from_millis(10);

/// A move that is ready to start.
#[derive(Debug, Clone, Copy)]
pub(super) struct Move {
    pub(super) slot: Slot,
    /// The slot's current configuration. The move is a hand-off unless this node is the owner.
    pub(super) from: SlotConfig,
    pub(super) new_replicas: NewReplicas,
    /// How often it has been tried.
    pub(super) attempts: u8,
}

/// How much a move may cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// A join, a drain, a rebalance or a new replica count. It is paced, and it also waits while
    /// one of its nodes has frozen slots.
    Voluntary,
    /// The slot has lost replicas. The move is paced, and those that have lost most go first.
    Repair { lost_copies: usize },
    /// The owner is stopping or unfit to serve, or a replica is leaving as it stops. Waiting would
    /// cost more than moving.
    Evacuation,
}

/// Decides which moves may start, and how many at a time.
#[derive(Debug)]
pub(super) struct MovePacer {
    batch_slots: usize,
    /// How long a round takes without queueing: about as long as the quickest recent one.
    base_round: Duration,
    consecutive_failures: u8,
    paused_until: MonoTime,
    /// Since when voluntary moves have been waiting for frozen slots or for the disk.
    held_since: Option<MonoTime>,
    is_disk_slow: bool,
    is_cluster_empty: bool,
}

impl MovePacer {
    pub(super) const fn new(config: &ConsensusConfig) -> Self {
        Self {
            batch_slots: config.initial_batch_slots,
            base_round: config.slow_round,
            consecutive_failures: 0,
            paused_until: MonoTime::from_ns(0),
            held_since: None,
            is_disk_slow: false,
            is_cluster_empty: false,
        }
    }

    pub(super) const fn batch_slots(&self) -> usize {
        self.batch_slots
    }

    pub(super) const fn is_cluster_empty(&self) -> bool {
        self.is_cluster_empty
    }

    /// Starts over, because the pace with keys and the pace without them have nothing in common.
    pub(super) const fn set_cluster_empty(&mut self, config: &ConsensusConfig, is_empty: bool) {
        self.is_cluster_empty = is_empty;
        self.batch_slots = self.initial_batch_slots(config);
    }

    const fn initial_batch_slots(&self, config: &ConsensusConfig) -> usize {
        if self.is_cluster_empty {
            config.max_batch_slots
        } else {
            config.initial_batch_slots
        }
    }

    pub(super) const fn is_disk_slow(&self) -> bool {
        self.is_disk_slow
    }

    /// A disk that has just recovered often stalls again, so moves resume with the smallest batch.
    pub(super) const fn set_disk_slow(&mut self, cx: &RoleContext, is_slow: bool) {
        self.is_disk_slow = is_slow;
        if is_slow && !self.is_cluster_empty {
            self.batch_slots = cx.config().min_batch_slots;
        }
    }

    /// Starts over when all moves are done. By the next ones, the load may be quite different.
    pub(super) fn on_settled(&mut self, config: &ConsensusConfig) {
        self.batch_slots = self.batch_slots.min(self.initial_batch_slots(config));
        self.held_since = None;
    }

    /// Adapts the pace to a round of moves that has ended.
    pub(super) fn on_round_finished(&mut self, cx: &mut RoleContext, round: FinishedRound) {
        let config = cx.config();
        let duration = cx.now().since(round.started_at);
        self.consecutive_failures = if round.has_failed {
            self.consecutive_failures.saturating_add(1)
        } else {
            0
        };

        if !round.has_failed {
            self.base_round = duration.min(self.base_round + BASE_ROUND_DRIFT);
            if self.is_cluster_empty {
                self.batch_slots = next_batch_without_keys(config, self.batch_slots, duration);
                return;
            }
        }

        // Twice the base, because a hand-off has more phases than a change of replicas.
        let expected = 2 * self.base_round + config.max_queueing_delay;
        if !round.has_failed && duration <= expected.min(config.slow_round) {
            let larger = self.batch_slots + config.min_batch_slots;
            self.batch_slots = larger.min(config.max_batch_slots);
            return;
        }

        self.batch_slots = (self.batch_slots / 2).max(config.min_batch_slots);
        let mut pause = (2 * duration).min(config.max_backoff);
        if round.has_failed {
            let backoff = config.backoff(self.consecutive_failures);
            pause = pause.max(backoff + cx.timers_mut().retry_jitter());
        }
        self.paused_until = self.paused_until.max(cx.now().plus(pause));
        cx.outbox().wake_at(self.paused_until);
    }

    /// Whether no move at all may start now, so that the caller need not look for any.
    pub(super) fn is_paused(&self, cx: &RoleContext) -> bool {
        cx.now() < self.paused_until && cx.ranking().unavailable().next().is_none()
    }

    /// Chooses the next batch from `moves`, which may be none of them.
    pub(super) fn next_batch(
        &mut self,
        cx: &RoleContext,
        moves: Vec<Move>,
    ) -> Vec<(Slot, NewReplicas)> {
        if moves.is_empty() {
            return Vec::new();
        }

        let frozen = owners_with_frozen_slots(cx);
        let is_paused = cx.now() < self.paused_until;
        let is_overdue = self
            .held_since
            .is_some_and(|since| cx.now().since(since) >= cx.config().max_hold);
        let may_start = |urgency, planned: &Move| match urgency {
            Urgency::Evacuation => true,
            Urgency::Repair { .. } => !is_paused,
            Urgency::Voluntary => {
                let is_held =
                    self.is_disk_slow || frozen.iter().any(|&node| planned.involves(cx, node));
                !is_paused && (!is_held || is_overdue || self.is_cluster_empty)
            }
        };
        let mut allowed: Vec<(Urgency, Move)> = moves
            .into_iter()
            .map(|planned| (self.urgency(cx, &planned), planned))
            .filter(|(urgency, planned)| may_start(*urgency, planned))
            .collect();

        // Moves that keep failing go last, or they would fill every batch.
        allowed.sort_by_key(|(urgency, planned)| (Reverse(*urgency), planned.attempts));
        let Some(&(urgency, _)) = allowed.first() else {
            self.held_since.get_or_insert_with(|| cx.now());
            return Vec::new();
        };
        self.held_since = None;

        let batch_slots = match urgency {
            Urgency::Evacuation => cx.config().max_batch_slots,
            Urgency::Repair { .. } | Urgency::Voluntary => self.batch_slots,
        };
        allowed
            .into_iter()
            .take_while(|(other, _)| *other == urgency)
            .take(batch_slots)
            .map(|(_, planned)| (planned.slot, planned.new_replicas))
            .collect()
    }

    fn urgency(&self, cx: &RoleContext, planned: &Move) -> Urgency {
        let is_hand_off = planned.from.owner != cx.me();
        let lost_copies = cx.peers().lost_copies(cx.slots(), planned.slot);
        let is_contested = cx.slots().contested().contains(planned.slot);

        if is_contested && cx.ranking().is_unfit(planned.from.owner) {
            // Such an owner does not resume, so the slot is frozen until it has moved.
            Urgency::Evacuation
        } else if is_hand_off && self.is_disk_slow {
            // This node's own disk is slow, so taking the slot over would not help it. Do not
            // hurry.
            Urgency::Voluntary
        } else if cx.ranking().is_unavailable(planned.from.owner)
            || planned.releases_stopping_replica(cx)
        {
            Urgency::Evacuation
        } else if lost_copies > 0 {
            Urgency::Repair { lost_copies }
        } else {
            Urgency::Voluntary
        }
    }
}

impl Move {
    /// Whether `node` owns the slot before or after the move, or gains a replica by it.
    fn involves(&self, cx: &RoleContext, node: NodeId) -> bool {
        let gains_replica = match self.new_replicas {
            NewReplicas::Unchanged => false,
            NewReplicas::Exactly(new) => new.contains(node) && !self.from.replicas.contains(node),
        };
        node == cx.me() || node == self.from.owner || gains_replica
    }

    /// Whether the move drops a replica that leaves the cluster as it stops. Such a node waits for
    /// the move only until its drain timeout.
    fn releases_stopping_replica(&self, cx: &RoleContext) -> bool {
        let ranking = cx.ranking();
        let is_stopping = |&node: &NodeId| cx.peers().is_reachable(node) && !ranking.is_unfit(node);
        let mut stopping = ranking.unavailable().filter(is_stopping);
        stopping.any(|node| ranking.excluded().contains(&node) && self.drops(node))
    }

    /// Whether `node` loses its replica by the move.
    fn drops(&self, node: NodeId) -> bool {
        match self.new_replicas {
            NewReplicas::Unchanged => false,
            NewReplicas::Exactly(new) => self.from.replicas.contains(node) && !new.contains(node),
        }
    }
}

/// The batch size of an empty cluster, after a round that has succeeded in `duration`.
///
/// Few large rounds cost less than many small ones, so the batch doubles, as in TCP's slow start.
/// But a frozen owner gives up on a hand-off after `preempted_timeout`, so a longer round halves it
/// again. A fast machine thus moves 64, 128, 256 and then 512 slots at a time, and a starved one 64.
fn next_batch_without_keys(
    config: &ConsensusConfig,
    batch_slots: usize,
    duration: Duration,
) -> usize {
    let next = if duration <= config.preempted_timeout {
        2 * batch_slots
    } else {
        batch_slots / 2
    };
    next.clamp(config.max_batch_slots, config.max_batch_slots_without_keys)
}

/// The nodes that have frozen slots, as far as this node can tell from its own promises. Slots
/// without a quorum do not count, because waiting would not thaw them.
fn owners_with_frozen_slots(cx: &RoleContext) -> BTreeSet<NodeId> {
    let table = cx.slots();
    let held = table.owned() | table.should_follow();
    let mut owners = BTreeSet::new();
    for slot in (&held & table.contested()).iter() {
        if let Some(chosen) = table.chosen(slot)
            && !owners.contains(&chosen.owner)
            && cx.peers().can_reach_quorum(table.state(slot))
        {
            owners.insert(chosen.owner);
        }
    }
    owners
}
