//! The state that all consensus roles share. Codes such as T5 name the rules in [`super`].

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use ratelimit_core::types::{Epoch, MonoTime, NodeId, Slot, SlotConfig, SplitMix64};

use super::config::ConsensusConfig;
use super::event::{ConsensusEffect, TaskId};
use super::ignored::{IgnoreReason, IgnoredCounts};
use super::message::ConsensusMessage;
use super::outbox::Outbox;
use super::reply_timer::ReplyTimer;
use super::slot_table::SlotTable;
use super::state::is_well_formed;

/// The least by which a [forced recovery](super::force_recovery) raises a slot's version and the
/// ballot counter: far more than a lone node uses by restarting.
pub(super) const FORCED_JUMP: u64 = 1 << 20;

/// Counters up to this value are always plausible, even to a node that has just joined and seen
/// none. The largest legitimate increase is forced recovery, at most 2^28 per removed node.
const MAX_PLAUSIBLE_COUNTER: u64 = 1 << 48;

/// Above [`MAX_PLAUSIBLE_COUNTER`], how far a counter may exceed the highest one seen. This keeps a
/// faulty peer from exhausting the counter space.
const MAX_COUNTER_JUMP: u64 = 1 << 32;

/// The time, the connected peers, the slot table, the ballot counter and the effects of the current
/// step. Passed to every role as `cx`.
#[derive(Debug)]
pub(super) struct RoleContext {
    me: NodeId,
    config: ConsensusConfig,
    now: MonoTime,
    rng: SplitMix64,
    peers: BTreeSet<NodeId>,
    /// The connected peers that have answered a digest, so that this node knows what they knew.
    synced_peers: BTreeSet<NodeId>,
    removed: BTreeSet<NodeId>,
    unfit: BTreeSet<NodeId>,
    /// The nodes that are down, stopping or unfit. May include this one.
    unavailable: BTreeSet<NodeId>,
    slots: SlotTable,
    outbox: Outbox,
    reply_timer: ReplyTimer,
    ignored: IgnoredCounts,
    /// The highest ballot counter seen or issued.
    max_counter: u64,
    /// The counters of the first and last ballot issued in this incarnation.
    issued: Option<RangeInclusive<u64>>,
    replica_scan_requested: bool,
}

impl RoleContext {
    pub(super) fn new(me: NodeId, slots: SlotTable, config: ConsensusConfig, seed: u64) -> Self {
        Self {
            me,
            config,
            now: MonoTime::default(),
            rng: SplitMix64::new(seed),
            peers: BTreeSet::new(),
            synced_peers: BTreeSet::new(),
            removed: BTreeSet::new(),
            unfit: BTreeSet::new(),
            unavailable: BTreeSet::new(),
            max_counter: slots.max_counter(),
            slots,
            outbox: Outbox::default(),
            reply_timer: ReplyTimer::default(),
            ignored: IgnoredCounts::default(),
            issued: None,
            replica_scan_requested: false,
        }
    }

    pub(super) const fn me(&self) -> NodeId {
        self.me
    }

    pub(super) const fn config(&self) -> &ConsensusConfig {
        &self.config
    }

    pub(super) const fn now(&self) -> MonoTime {
        self.now
    }

    pub(super) const fn slots(&self) -> &SlotTable {
        &self.slots
    }

    pub(super) const fn slots_mut(&mut self) -> &mut SlotTable {
        &mut self.slots
    }

    pub(super) const fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    pub(super) fn begin_step(&mut self, now: MonoTime) {
        self.now = self.now.max(now);
    }

    /// Returns the effects of the step, in execution order.
    pub(super) fn end_step(&mut self) -> Vec<ConsensusEffect> {
        let effects = self.outbox.take_effects(&self.slots, &self.peers);
        for effect in &effects {
            if let ConsensusEffect::Send { to, message } = effect {
                self.reply_timer.on_sent(*to, message, self.now);
            }
        }
        effects
    }

    /// Measures how long `from` has taken, if `message` is a reply.
    pub(super) fn time_reply(&mut self, from: NodeId, message: &ConsensusMessage) {
        self.reply_timer.on_received(from, message, self.now);
    }

    /// How long to wait for a peer: `minimum`, or longer if recent replies were slow.
    pub(super) fn timeout(&self, minimum: Duration) -> Duration {
        self.reply_timer.timeout(minimum, self.now)
    }

    /// A random duration below half of `wait`, which keeps nodes from retrying in lockstep.
    pub(super) fn jitter(&mut self, wait: Duration) -> Duration {
        let half_ms = u64::try_from(wait.as_millis() / 2).unwrap_or(u64::MAX);
        Duration::from_millis(self.rng.next().checked_rem(half_ms).unwrap_or(0))
    }

    /// Jitter for retries. Callers draw it once for many slots, so that they retry as one batch.
    pub(super) fn retry_jitter(&mut self) -> Duration {
        self.jitter(self.config.min_backoff)
    }

    /// Requests a search for catch-ups and moves to start, before the step ends.
    pub(super) const fn request_replica_scan(&mut self) {
        self.replica_scan_requested = true;
    }

    pub(super) const fn is_replica_scan_requested(&self) -> bool {
        self.replica_scan_requested
    }

    pub(super) fn take_replica_scan_request(&mut self) -> bool {
        std::mem::take(&mut self.replica_scan_requested)
    }

    /// Counts input that failed validation.
    pub(super) fn ignore(&mut self, reason: IgnoreReason) {
        self.ignored.record(reason);
    }

    pub(super) const fn ignored(&self) -> &IgnoredCounts {
        &self.ignored
    }

    /// The connected peers. Never includes this node.
    pub(super) const fn peers(&self) -> &BTreeSet<NodeId> {
        &self.peers
    }

    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.peers.contains(&node)
    }

    /// Whether `node` is this one, or is connected.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        node == self.me || self.is_connected(node)
    }

    /// How many of the copies that the slot should have are gone or out of reach. A slot that is
    /// not replicated yet has lost none.
    pub(super) fn lost_copies(&self, slot: Slot) -> usize {
        let Some(chosen) = self.slots.chosen(slot) else {
            return 0;
        };
        let replicas = chosen.replicas.as_slice();
        // Forced recovery leaves one replica too, but that slot has lost copies. Its version tells.
        let was_recovered_by_force = chosen.version >= FORCED_JUMP;
        if replicas.len() == 1 && !was_recovered_by_force {
            return 0;
        }

        let wanted = self.slots.targets(slot).as_slice().len();
        let reachable = replicas.iter().filter(|&&node| self.is_reachable(node));
        wanted.saturating_sub(reachable.count())
    }

    pub(super) fn add_peer(&mut self, peer: NodeId) {
        self.peers.insert(peer);
    }

    pub(super) fn remove_peer(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
        self.synced_peers.remove(&peer);
        self.reply_timer.on_disconnected(peer);
    }

    pub(super) fn on_digest_answered(&mut self, peer: NodeId) {
        if self.is_connected(peer) {
            self.synced_peers.insert(peer);
        }
    }

    pub(super) const fn synced_peers(&self) -> &BTreeSet<NodeId> {
        &self.synced_peers
    }

    pub(super) fn is_unfit(&self, node: NodeId) -> bool {
        self.unfit.contains(&node)
    }

    pub(super) fn set_unfit(&mut self, nodes: BTreeSet<NodeId>) {
        self.unfit = nodes;
    }

    pub(super) const fn unavailable(&self) -> &BTreeSet<NodeId> {
        &self.unavailable
    }

    pub(super) fn set_unavailable(&mut self, nodes: BTreeSet<NodeId>) {
        self.unavailable = nodes;
    }

    /// Whether `node` is neither unavailable nor draining.
    pub(super) fn is_healthy(&self, node: NodeId) -> bool {
        !self.unavailable.contains(&node) && !self.slots.is_excluded(node)
    }

    /// The node that should take the slot over next.
    ///
    /// That is its target owner. But an unavailable owner does not wait until that node has become
    /// a replica: if a healthy one of the present replicas can take over, it does.
    pub(super) fn next_owner(&self, slot: Slot) -> Option<NodeId> {
        let targets = self.slots.targets(slot);
        let target_owner = *targets.as_slice().first()?;
        let chosen = self.slots.chosen(slot)?;
        if targets.quorum() == 1 || !self.unavailable.contains(&chosen.owner) {
            return Some(target_owner);
        }
        let mut candidates = targets.as_slice().iter().chain(chosen.replicas.as_slice());
        let stand_in = candidates.find(|&&it| chosen.replicas.contains(it) && self.is_healthy(it));
        Some(stand_in.copied().unwrap_or(target_owner))
    }

    /// The nodes that an operator has removed from the cluster.
    pub(super) const fn removed(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    /// Replaces the set of removed nodes, and returns whether it changed.
    pub(super) fn set_removed(&mut self, nodes: BTreeSet<NodeId>) -> bool {
        let changed = self.removed != nodes;
        self.removed = nodes;
        changed
    }

    /// Whether enough replicas are connected for a proposal to succeed, and have answered a digest.
    ///
    /// If the local data is incomplete, that takes a quorum without this node, or every replica
    /// that has not been removed (T5). Proposing earlier would pause the slot clock, and so prolong
    /// the keys' denials by the time spent waiting.
    pub(super) fn can_reach_quorum(&self, slot: Slot) -> bool {
        let state = self.slots.state(slot);
        let Some(chosen) = &state.chosen else {
            return false;
        };
        let replicas = chosen.replicas.as_slice();
        let quorum = chosen.replicas.quorum();
        let synced = replicas
            .iter()
            .filter(|node| self.synced_peers.contains(node))
            .count();
        let available = synced + usize::from(replicas.contains(&self.me));
        // A proposal that is already accepted can be finished without data (T4).
        if state.is_complete() || state.accepted.is_some() {
            return available >= quorum;
        }

        // The local data does not count. Either the peers are a quorum by themselves, or T5 has to
        // hear from every replica before it settles for less.
        let is_missing = |&node: &NodeId| {
            node != self.me && !self.is_connected(node) && !self.removed.contains(&node)
        };
        synced >= quorum || (available >= quorum && !replicas.iter().any(is_missing))
    }

    /// Issues a ballot above all ballots seen. The caller must sync its own promise before sending
    /// the ballot, so that it is not issued again after a restart.
    pub(super) fn next_ballot(&mut self) -> Epoch {
        self.max_counter = self.max_counter.saturating_add(1);
        let first = self
            .issued
            .as_ref()
            .map_or(self.max_counter, |issued| *issued.start());
        self.issued = Some(first..=self.max_counter);
        Epoch {
            counter: self.max_counter,
            node: self.me,
        }
    }

    /// Skips `count` counters, so that the next ballot exceeds those of an unreachable node.
    pub(super) fn skip_ballots(&mut self, count: u64) {
        self.max_counter = self.max_counter.saturating_add(count);
    }

    /// Whether this incarnation may have issued `ballot`. Tells late replies from unsolicited ones.
    pub(super) fn may_have_issued(&self, ballot: Epoch) -> bool {
        self.issued
            .as_ref()
            .is_some_and(|issued| issued.contains(&ballot.counter))
    }

    /// Raises the ballot counter to that of `ballot`. Returns `false` if the counter is
    /// implausible.
    pub(super) fn observe_ballot(&mut self, ballot: Epoch) -> bool {
        let limit = self.max_counter.saturating_add(MAX_COUNTER_JUMP);
        if ballot.counter > limit.max(MAX_PLAUSIBLE_COUNTER) {
            self.ignore(IgnoreReason::ImplausibleCounter);
            return false;
        }
        self.max_counter = self.max_counter.max(ballot.counter);
        true
    }

    /// Checks that the ballot of a request belongs to its sender and is plausible, and observes it.
    pub(super) fn validate_ballot(&mut self, sender: NodeId, ballot: Epoch) -> bool {
        if ballot.node != sender {
            self.ignore(IgnoreReason::ForeignBallot);
            return false;
        }
        self.observe_ballot(ballot)
    }

    /// Promises `ballot` if it is the highest so far (R3). Returns the write that must be synced
    /// before anything relies on the promise.
    pub(super) fn promise(&mut self, slot: Slot, ballot: Epoch) -> Option<TaskId> {
        self.slots
            .update(slot, |state| state.promise(ballot))
            .then(|| self.outbox.persist(slot))
    }

    /// Accepts `proposed` if R4 allows it, which also learns `base`. The caller persists the state.
    pub(super) fn accept(
        &mut self,
        slot: Slot,
        ballot: Epoch,
        base: SlotConfig,
        proposed: SlotConfig,
    ) -> bool {
        let base_is_new = self.slots.state(slot).version() < base.version;
        let accepted = self
            .slots
            .update(slot, |state| state.accept(ballot, base, proposed));
        if accepted && base_is_new {
            self.outbox.announce(slot);
        }
        accepted
    }

    /// Persists and announces a chosen configuration if it is new, and returns whether it was.
    pub(super) fn learn(&mut self, slot: Slot, chosen: SlotConfig) -> bool {
        let is_new = self.slots.update(slot, |state| state.learn(chosen));
        if is_new {
            self.outbox.persist(slot);
            self.outbox.announce(slot);
        }
        is_new
    }

    /// Validates and learns a configuration that a peer reports as chosen.
    pub(super) fn learn_from_peer(&mut self, slot: Slot, chosen: SlotConfig) {
        if !is_well_formed(&chosen) {
            self.ignore(IgnoreReason::MalformedConfiguration);
        } else if !self.slots.state(slot).agrees_with(&chosen) {
            self.ignore(IgnoreReason::Contradiction);
        } else if self.observe_ballot(chosen.epoch) {
            self.learn(slot, chosen);
        }
    }
}
