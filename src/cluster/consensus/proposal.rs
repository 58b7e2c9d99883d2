//! The Paxos proposer for one slot (T1 to T9).
//!
//! ```text
//! Preparing -> [Fetching] -> Installing -> [Adopting] -> Accepting -> chosen, serve
//!     ^  \
//!     |   -> Finishing (an earlier proposal, T4)
//!     +---------/
//! ```
//!
//! Replies are only recorded when they arrive. The [proposer](super::proposer) calls
//! [`SlotProposal::advance`] later, so that the slots of a batch move in step. Methods that return
//! `Option<ProposalOutcome>` return `Some` when the proposal has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratelimit_core::protocol::admin::HandOffStep;
use ratelimit_core::types::{
    Epoch, MonoTime, NodeId, Position, Replicas, Slot, SlotConfig, SlotPosition, SlotTime,
};
use ratelimit_engine::slots::SlotSource;

use super::context::RoleContext;
use super::event::{FetchedSlot, TaskId};
use super::ignored::IgnoreReason;
use super::message::{PromisedData, Proposal, SlotPromise};
use super::state::{Completeness, is_well_formed, same_nodes};

/// Why this node proposes itself as the owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProposalReason {
    /// It owns the slot but is not serving it, or a replica has promised a higher ballot.
    Reelection,
    /// The targets assign the slot to it, and the current owner is alive.
    HandOff,
    /// It owns the slot and changes the replica set.
    ReplicaChange,
    /// The owner is suspected to have failed.
    Failover,
}

/// The replica set to propose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NewReplicas {
    /// The replicas of the base, even if the base changes (T3).
    Unchanged,
    Exactly(Replicas),
}

/// Whether a quorum has replied in a proposal's current phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Replies {
    Enough,
    TooFew,
    /// The phase waits for a snapshot or for the disk instead.
    NotNeeded,
}

/// How a proposal ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProposalOutcome {
    /// This node's configuration is chosen, and it may serve at this epoch (T8).
    Chosen(Epoch),
    /// It was rejected (T9), lost its quorum or timed out, and may be retried after a backoff.
    Failed,
    /// A configuration with another owner was chosen.
    Superseded,
}

/// One attempt to make this node the owner of one slot.
#[derive(Debug)]
pub(super) struct SlotProposal {
    slot: Slot,
    reason: ProposalReason,
    ballot: Epoch,
    /// The newest configuration known to be chosen. Its replicas are the acceptors (T1).
    base: SlotConfig,
    new_replicas: NewReplicas,
    phase: ProposalPhase,
    /// When the requests of the current phase were sent.
    waiting_since: MonoTime,

    /// Peers that were sent `Prepare`.
    prepared: Vec<NodeId>,
    /// Peers that disconnected before replying to `Prepare`. They only reply to a new ballot (R3).
    interrupted: Vec<NodeId>,
    promises: Vec<(NodeId, SlotPromise)>,

    /// The position of the selected data (T5), or `None` if no replica has any.
    data_position: Option<Position>,
    /// What that data may lack, which is quarantined when it is installed (T5).
    loss: Loss,
    /// The slot clock to resume from (T5).
    clock: SlotTime,
    /// Whether the local acceptance was written together with the data.
    accepted_with_install: bool,
    /// Peers that were sent `AdoptEpoch`.
    adopt_requested: Vec<NodeId>,

    /// Unacknowledged `Accept`s as `(acceptor, version)`, in the order sent. Replies carry no
    /// version, and a late reply to one proposal must not count for the next.
    accepts_in_flight: Vec<(NodeId, u64)>,
}

/// What the data that a proposal has selected may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// Every quorum has a replica with complete data.
    Nothing,
    /// A quorum has data, but some of it was truncated by a power loss.
    Unsynced,
    /// No quorum has usable data.
    Anything,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ProposalPhase {
    /// Waiting for enough promises to select a value and the data (T2, T5).
    Preparing,
    /// Completing an earlier proposal, unchanged (T4).
    Finishing(Tally),
    /// Fetching the selected data (T5).
    Fetching { from: NodeId, task: TaskId },
    /// Installing the data locally (T6).
    Installing { task: TaskId },
    /// Waiting for a quorum of the new replicas to adopt the epoch (T6).
    Adopting {
        adopted: Vec<NodeId>,
        rejected: Vec<NodeId>,
    },
    /// Waiting for a quorum of the old replicas to accept this node's configuration (T7).
    Accepting(Tally),
}

/// A proposed configuration and the acceptors that have accepted it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Tally {
    proposed: SlotConfig,
    accepted_by: Vec<NodeId>,
}

/// The result of Paxos phase 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PrepareResult {
    /// More promises are needed.
    Wait,
    /// This earlier proposal may be chosen and must be completed first (T4).
    Finish(SlotConfig),
    /// This node has the newest data.
    UseLocal { position: Position, clock: SlotTime },
    /// Another replica has the newest data.
    Fetch {
        from: NodeId,
        position: Position,
        clock: SlotTime,
    },
    /// No quorum has usable data. The slot is quarantined, and starts from the best surviving copy.
    DataLost {
        /// The replica with the newest data that is not invalid, if any has some.
        survivor: Option<(NodeId, Position)>,
        clock: SlotTime,
    },
}

/// Evaluates the promises received so far (T2, T4, T5).
///
/// If no quorum has complete data, this waits for every replica that was not `removed`, and then
/// settles for a quorum with truncated data.
///
/// Suppose that all three replicas lose power, and come back with commits up to 7, 9 and 8. A
/// commit that a quorum had synced has survived on that quorum, so the copy at 9 has it. Only
/// unsynced grants can be missing, which are quarantined. `tests/model` checks this.
fn evaluate_promises(
    base: &SlotConfig,
    promises: &[(NodeId, SlotPromise)],
    me: NodeId,
    removed: &BTreeSet<NodeId>,
) -> PrepareResult {
    let quorum = base.replicas.quorum();
    let from_acceptors = || {
        promises
            .iter()
            .filter(|(node, _)| base.replicas.contains(*node))
    };
    if from_acceptors().count() < quorum {
        return PrepareResult::Wait;
    }

    // T4: the accepted proposal with the highest ballot takes precedence over our own.
    let earlier_proposal = from_acceptors()
        .filter_map(|(_, promise)| promise.accepted)
        .filter(|vote| Some(vote.config.version) == base.version.checked_add(1))
        .max_by_key(|vote| vote.ballot);
    if let Some(vote) = earlier_proposal {
        return PrepareResult::Finish(vote.config);
    }

    // T5: truncated data is a last resort, so wait while a complete replica may still reply.
    let complete = from_acceptors().filter(|(_, promise)| promise.is_complete());
    let has_complete_quorum = complete.count() >= quorum;
    let may_still_reply = |replica: &NodeId| {
        !promises.iter().any(|(node, _)| node == replica) && !removed.contains(replica)
    };
    if !has_complete_quorum && base.replicas.as_slice().iter().any(may_still_reply) {
        return PrepareResult::Wait;
    }
    let is_usable = |promise: &SlotPromise| {
        if has_complete_quorum {
            promise.is_complete()
        } else {
            promise.has_trusted_data()
        }
    };
    let usable = || from_acceptors().filter(|(_, promise)| is_usable(promise));

    // T5: take the highest position within a quorum of usable replicas.
    let newest = usable().map(|(_, promise)| promise.position()).max();
    let Some(position) = newest.filter(|_| usable().count() >= quorum) else {
        let clock = from_acceptors().map(|(_, promise)| promise.clock).max();
        let survivor = from_acceptors()
            .filter(|(_, promise)| promise.data != PromisedData::Invalid)
            .max_by_key(|(node, promise)| (promise.position(), *node == me));
        return PrepareResult::DataLost {
            survivor: survivor.map(|(node, promise)| (*node, promise.position())),
            clock: clock.unwrap_or(SlotTime::ZERO),
        };
    };

    // Clocks of lower epochs are ignored, because they may have run ahead of this epoch's clock.
    let clock = usable()
        .filter(|(_, promise)| promise.position().epoch == position.epoch)
        .map(|(_, promise)| promise.clock)
        .max()
        .unwrap_or(SlotTime::ZERO);

    let is_newest = |promise: &SlotPromise| is_usable(promise) && promise.position() == position;
    // Local data will do even if this node is not an acceptor.
    if promises
        .iter()
        .any(|(node, promise)| *node == me && is_newest(promise))
    {
        return PrepareResult::UseLocal { position, clock };
    }
    from_acceptors()
        .find(|(_, promise)| is_newest(promise))
        .map_or(PrepareResult::Wait, |&(from, _)| PrepareResult::Fetch {
            from,
            position,
            clock,
        })
}

/// Whether a grant can have been acknowledged without any of the replicas whose data is complete.
fn may_have_lost_grants(base: &SlotConfig, promises: &[(NodeId, SlotPromise)]) -> bool {
    let may_lack_grants = |replica| {
        let mut promises = promises.iter();
        !promises.any(|(node, promise)| *node == replica && promise.is_complete())
    };
    base.replicas.has_quorum(may_lack_grants)
}

impl SlotProposal {
    /// Creates a proposal that waits for the local acceptor's promise.
    pub(super) const fn new(
        slot: Slot,
        reason: ProposalReason,
        base: SlotConfig,
        new_replicas: NewReplicas,
        ballot: Epoch,
        now: MonoTime,
    ) -> Self {
        Self {
            slot,
            reason,
            ballot,
            base,
            new_replicas,
            phase: ProposalPhase::Preparing,
            waiting_since: now,
            prepared: Vec::new(),
            interrupted: Vec::new(),
            promises: Vec::new(),
            data_position: None,
            loss: Loss::Nothing,
            clock: SlotTime::ZERO,
            accepted_with_install: false,
            adopt_requested: Vec::new(),
            accepts_in_flight: Vec::new(),
        }
    }

    pub(super) const fn stage(&self) -> HandOffStep {
        match self.phase {
            ProposalPhase::Preparing => HandOffStep::Prepare,
            ProposalPhase::Finishing(_) => HandOffStep::Finish,
            ProposalPhase::Fetching { .. } => HandOffStep::Fetch,
            ProposalPhase::Installing { .. } => HandOffStep::Install,
            ProposalPhase::Adopting { .. } => HandOffStep::AdoptEpoch,
            ProposalPhase::Accepting(_) => HandOffStep::Accept,
        }
    }

    /// Whether the current phase has enough replies.
    pub(super) fn replies(&self, cx: &RoleContext) -> Replies {
        let has_quorum = match &self.phase {
            ProposalPhase::Preparing => self.prepare_result(cx) != PrepareResult::Wait,
            ProposalPhase::Adopting { adopted, .. } => {
                adopted.len() >= self.new_replicas().quorum()
            }
            ProposalPhase::Finishing(_) | ProposalPhase::Accepting(_) => self.chosen().is_some(),
            ProposalPhase::Fetching { .. } | ProposalPhase::Installing { .. } => {
                return Replies::NotNeeded;
            }
        };
        if has_quorum {
            Replies::Enough
        } else {
            Replies::TooFew
        }
    }

    /// Enters the next phase if the current one has enough replies.
    pub(super) fn advance(&mut self, cx: &mut RoleContext) -> Option<ProposalOutcome> {
        if self.replies(cx) != Replies::Enough {
            return None;
        }
        match self.phase {
            ProposalPhase::Preparing => self.act_on_promises(cx),
            ProposalPhase::Adopting { .. } => self.propose_own_config(cx),
            ProposalPhase::Finishing(_) | ProposalPhase::Accepting(_) => {
                self.conclude_if_chosen(cx)
            }
            ProposalPhase::Fetching { .. } | ProposalPhase::Installing { .. } => None,
        }
    }

    // Phase 1: prepare.

    /// Sends `Prepare` to the connected acceptors that have not received it yet (T1).
    ///
    /// A hand-off prepares the owner first, and the others only if its promise is late or not
    /// enough. They keep acknowledging its commits until it has stopped granting, so no grant fails
    /// for lack of a quorum.
    pub(super) fn send_prepares(&mut self, cx: &mut RoleContext) {
        if self.phase != ProposalPhase::Preparing || self.replies(cx) == Replies::Enough {
            return;
        }
        let owner = self.base.owner;
        let timeout = if cx.ranking().is_unfit(owner) {
            cx.config().unfit_owner_timeout
        } else {
            cx.timers().timeout(cx.config().owner_first_timeout)
        };
        let owner_is_late =
            self.prepared.contains(&owner) && cx.now().since(self.waiting_since) >= timeout;
        let is_owner_pending =
            cx.peers().is_connected(owner) && !owner_is_late && !self.is_prepare_resolved(owner);
        let owner_only =
            self.reason == ProposalReason::HandOff && !timeout.is_zero() && is_owner_pending;

        let mut restart_timer = self.prepared.is_empty();
        for &node in self.base.replicas.as_slice() {
            let is_eligible = cx.peers().is_connected(node) && (!owner_only || node == owner);
            if is_eligible && !self.prepared.contains(&node) {
                self.prepared.push(node);
                cx.outbox().send_prepare(node, self.ballot, self.slot);
                restart_timer = true;
            }
        }
        if restart_timer {
            self.waiting_since = cx.now();
        }
    }

    /// Records a promise. The local one proves that the ballot is synced, so `Prepare` can be sent.
    pub(super) fn on_promise(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        promise: &SlotPromise,
    ) -> Option<ProposalOutcome> {
        let is_local = from == cx.me();
        let was_requested = is_local || self.prepared.contains(&from);
        // An acceptor with data at or above the ballot could not have promised it.
        if !was_requested || self.has_promised(from) || promise.position().epoch >= self.ballot {
            cx.ignore(IgnoreReason::Unsolicited);
            return None;
        }
        // We may have to get the accepted configuration chosen (T4), so it must be valid.
        if let Some(vote) = &promise.accepted
            && !is_well_formed(&vote.config)
        {
            cx.ignore(IgnoreReason::MalformedConfiguration);
            return None;
        }

        self.promises.push((from, *promise));
        if !is_local {
            // A newer configuration becomes the base when the slot is reconciled (T3).
            if let Some(chosen) = promise.chosen {
                cx.learn_from_peer(self.slot, chosen);
            }
            return None;
        }

        let sync_time = cx.now().since(self.waiting_since);
        if self.reason == ProposalReason::HandOff && sync_time > cx.config().reply_timeout {
            // With a disk this slow, the owner would re-elect itself before our install finishes.
            // Do not freeze it for nothing.
            return Some(ProposalOutcome::Failed);
        }
        self.send_prepares(cx);
        None
    }

    fn has_promised(&self, node: NodeId) -> bool {
        self.promise_from(node).is_some()
    }

    fn promise_from(&self, node: NodeId) -> Option<&SlotPromise> {
        self.promises
            .iter()
            .find_map(|(from, promise)| (*from == node).then_some(promise))
    }

    /// Whether `node` has promised this ballot, or never will.
    fn is_prepare_resolved(&self, node: NodeId) -> bool {
        self.has_promised(node) || self.interrupted.contains(&node)
    }

    fn prepare_result(&self, cx: &RoleContext) -> PrepareResult {
        evaluate_promises(&self.base, &self.promises, cx.me(), cx.peers().removed())
    }

    /// Leaves phase 1 if the promises allow it: finishes an earlier proposal (T4), or gets the
    /// newest data (T5).
    pub(super) fn act_on_promises(&mut self, cx: &mut RoleContext) -> Option<ProposalOutcome> {
        // If a newer configuration is known, the proposal must be rebased first (T3).
        if self.phase != ProposalPhase::Preparing
            || cx.slots().state(self.slot).version() > self.base.version
        {
            return None;
        }
        let result = self.prepare_result(cx);
        self.loss = match result {
            PrepareResult::Wait | PrepareResult::Finish(_) => Loss::Nothing,
            PrepareResult::DataLost { .. } => Loss::Anything,
            _ if may_have_lost_grants(&self.base, &self.promises) => Loss::Unsynced,
            PrepareResult::UseLocal { .. } | PrepareResult::Fetch { .. } => Loss::Nothing,
        };
        if self.loss != Loss::Nothing && !self.fall_back_to_local_install(cx) {
            return Some(ProposalOutcome::Failed);
        }

        match result {
            PrepareResult::Wait => None,
            PrepareResult::Finish(proposed) => {
                self.phase = ProposalPhase::Finishing(Tally {
                    proposed,
                    accepted_by: Vec::new(),
                });
                cx.slots_mut().set_obsolete(self.slot, false);
                self.send_accepts(cx, proposed);
                None
            }
            PrepareResult::UseLocal { position, clock } => {
                self.data_position = Some(position);
                self.clock = clock;
                self.install(cx, SlotSource::Local)
            }
            PrepareResult::Fetch {
                from,
                position,
                clock,
            } => {
                self.data_position = Some(position);
                self.clock = clock;
                let task = cx.outbox().fetch(from, self.ballot, self.slot, position);
                self.phase = ProposalPhase::Fetching { from, task };
                None
            }
            PrepareResult::DataLost { survivor, clock } => {
                self.clock = clock;
                self.recover_from_loss(cx, survivor)
            }
        }
    }

    /// After a loss, only this node's copy will have the quarantine, so no other replica may adopt the
    /// epoch. This drops a change of replicas that would need one to. Returns `false` if a local
    /// install is still not enough (T6).
    fn fall_back_to_local_install(&mut self, cx: &RoleContext) -> bool {
        if !self.is_local_install_enough() && self.base.replicas.contains(cx.me()) {
            self.new_replicas = NewReplicas::Unchanged;
        }
        self.is_local_install_enough()
    }

    /// Restarts the slot in quarantine, from the copy of `survivor` or else from what is left of
    /// the local one (T5).
    fn recover_from_loss(
        &mut self,
        cx: &mut RoleContext,
        survivor: Option<(NodeId, Position)>,
    ) -> Option<ProposalOutcome> {
        // Damaged data cannot be fetched, so only a replica can save what is left of it.
        let is_replica = self.base.replicas.contains(cx.me());
        if survivor.is_none() && !is_replica {
            return Some(ProposalOutcome::Failed);
        }

        self.data_position = survivor.map(|(_, position)| position);
        match survivor {
            Some((from, position)) if from != cx.me() => {
                let task = cx.outbox().fetch(from, self.ballot, self.slot, position);
                self.phase = ProposalPhase::Fetching { from, task };
                None
            }
            Some(_) | None => self.install(cx, SlotSource::Lost),
        }
    }

    // Between the phases: install the data at a quorum of the new replicas (T6).

    const fn new_replicas(&self) -> Replicas {
        match self.new_replicas {
            NewReplicas::Unchanged => self.base.replicas,
            NewReplicas::Exactly(replicas) => replicas,
        }
    }

    /// Whether T6 needs no other replica: the set is unchanged, or consists of this node alone.
    fn is_local_install_enough(&self) -> bool {
        let new_replicas = self.new_replicas();
        new_replicas.quorum() == 1 || same_nodes(&new_replicas, &self.base.replicas)
    }

    /// The configuration that this node proposes, or `None` if versions are exhausted.
    fn own_config(&self, me: NodeId) -> Option<SlotConfig> {
        Some(SlotConfig {
            version: self.base.version.checked_add(1)?,
            epoch: self.ballot,
            owner: me,
            replicas: self.new_replicas(),
        })
    }

    /// If `task` is this proposal's fetch, takes the slot's data out of `fetched` and installs it.
    pub(super) fn on_fetched(
        &mut self,
        cx: &mut RoleContext,
        task: TaskId,
        fetched: &mut BTreeMap<Slot, FetchedSlot>,
    ) -> Option<ProposalOutcome> {
        if !matches!(self.phase, ProposalPhase::Fetching { task: own, .. } if own == task) {
            return None;
        }
        match fetched.remove(&self.slot) {
            Some(data) if Some(data.position) == self.data_position => {
                let source = match data.source {
                    source if self.loss != Loss::Anything => source,
                    SlotSource::Local | SlotSource::Lost => SlotSource::Lost,
                    SlotSource::Rows(rows) | SlotSource::LostExcept(rows) => {
                        SlotSource::LostExcept(rows)
                    }
                };
                self.install(cx, source)
            }
            Some(_) | None => Some(ProposalOutcome::Failed),
        }
    }

    /// Installs the data locally at `(ballot, 0)`.
    ///
    /// If this node is an acceptor and no other replica needs the data first, its acceptance (T7)
    /// goes into the same atomic write.
    fn install(&mut self, cx: &mut RoleContext, source: SlotSource) -> Option<ProposalOutcome> {
        let slot = self.slot;
        let ballot = self.ballot;
        let proposed = self.own_config(cx.me())?;
        // R2: never install below a promise or a chosen epoch.
        if cx.slots().state(slot).promised > ballot || ballot <= self.base.epoch {
            return Some(ProposalOutcome::Failed);
        }

        let accept_now = self.base.replicas.contains(cx.me()) && self.is_local_install_enough();
        if accept_now && !cx.accept(slot, ballot, self.base, proposed) {
            return Some(ProposalOutcome::Failed);
        }
        self.accepted_with_install = accept_now;

        cx.slots_mut()
            .set_completeness(slot, Completeness::Complete);
        let data = FetchedSlot {
            slot,
            source,
            position: Position {
                epoch: ballot,
                index: 0,
            },
            clock: self.clock,
        };
        let task = match self.loss {
            Loss::Unsynced => cx.outbox().install_truncated(data),
            Loss::Nothing | Loss::Anything => cx.outbox().install(data),
        };
        self.phase = ProposalPhase::Installing { task };
        None
    }

    /// Continues if `task` is this proposal's install.
    pub(super) fn on_installed(
        &mut self,
        cx: &mut RoleContext,
        task: TaskId,
    ) -> Option<ProposalOutcome> {
        if self.phase != (ProposalPhase::Installing { task }) {
            return None;
        }
        if self.is_local_install_enough() {
            return self.propose_own_config(cx);
        }
        self.phase = ProposalPhase::Adopting {
            adopted: vec![cx.me()],
            rejected: Vec::new(),
        };
        self.request_adoption(cx)
    }

    fn request_adoption(&mut self, cx: &mut RoleContext) -> Option<ProposalOutcome> {
        self.send_adopt_epoch(cx);
        self.waiting_since = cx.now();
        self.fail_unless_viable(cx)
    }

    /// Sends `AdoptEpoch`, once, to each connected new replica that may have the selected data. A
    /// replica that has promised with different data is skipped and catches up later.
    fn send_adopt_epoch(&mut self, cx: &mut RoleContext) {
        // After a loss, the other copies lack the quarantine.
        if self.loss != Loss::Nothing {
            return;
        }
        let Some(position) = self.data_position else {
            return;
        };

        let expected = SlotPosition {
            slot: self.slot,
            position,
            clock: self.clock,
        };
        for &node in self.new_replicas().as_slice() {
            let may_match = self
                .promise_from(node)
                .is_none_or(|promise| promise.is_complete() && promise.position() == position);
            if cx.peers().is_connected(node) && may_match && !self.adopt_requested.contains(&node) {
                self.adopt_requested.push(node);
                cx.outbox().send_adopt_epoch(node, self.ballot, expected);
            }
        }
    }

    /// Records a reply to `AdoptEpoch`.
    pub(super) fn on_adoption_reply(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        succeeded: bool,
    ) -> Option<ProposalOutcome> {
        if !self.adopt_requested.contains(&from) {
            cx.ignore(IgnoreReason::Unsolicited);
            return None;
        }
        let is_new_replica = self.new_replicas().contains(from);
        let ProposalPhase::Adopting { adopted, rejected } = &mut self.phase else {
            return None;
        };
        if adopted.contains(&from) {
            return None;
        }
        if !succeeded {
            rejected.push(from);
            return self.fail_unless_viable(cx);
        }
        if is_new_replica {
            adopted.push(from);
        }
        None
    }

    // Phase 2: accept.

    /// Proposes this node's configuration (T7). A quorum of the new replicas has the data.
    fn propose_own_config(&mut self, cx: &mut RoleContext) -> Option<ProposalOutcome> {
        let proposed = self.own_config(cx.me())?;
        let accepted_by = if self.accepted_with_install {
            vec![cx.me()]
        } else {
            Vec::new()
        };
        self.phase = ProposalPhase::Accepting(Tally {
            proposed,
            accepted_by,
        });
        // From now on the local data may be the only data of a chosen configuration.
        cx.slots_mut().set_obsolete(self.slot, false);
        self.send_accepts(cx, proposed);
        self.conclude_if_chosen(cx)
    }

    /// Sends `Accept` to the reachable acceptors that have not accepted yet, including this node.
    fn send_accepts(&mut self, cx: &mut RoleContext, proposed: SlotConfig) {
        let proposal = Proposal {
            slot: self.slot,
            base: self.base,
            proposed,
        };
        for &node in proposal.base.replicas.as_slice() {
            let has_accepted = self
                .tally()
                .is_some_and(|tally| tally.accepted_by.contains(&node));
            if !has_accepted && cx.peers().is_reachable(node) {
                self.accepts_in_flight.push((node, proposed.version));
                cx.outbox().send_accept(node, self.ballot, &proposal);
            }
        }
        self.waiting_since = cx.now();
    }

    /// Matches a reply from `node` with its oldest unacknowledged `Accept`, and returns the version
    /// that was proposed there.
    pub(super) fn take_accept_in_flight(&mut self, node: NodeId) -> Option<u64> {
        let index = self
            .accepts_in_flight
            .iter()
            .position(|(to, _)| *to == node)?;
        let (_, version) = self.accepts_in_flight.remove(index);
        Some(version)
    }

    /// Counts an acceptance towards the current proposal, if it is for that proposal.
    pub(super) fn on_accepted(&mut self, cx: &mut RoleContext, from: NodeId) {
        let Some(version) = self.take_accept_in_flight(from) else {
            cx.ignore(IgnoreReason::Unsolicited);
            return;
        };
        if let ProposalPhase::Finishing(tally) | ProposalPhase::Accepting(tally) = &mut self.phase
            && tally.proposed.version == version
            && self.base.replicas.contains(from)
            && !tally.accepted_by.contains(&from)
        {
            tally.accepted_by.push(from);
        }
    }

    const fn tally(&self) -> Option<&Tally> {
        match &self.phase {
            ProposalPhase::Finishing(tally) | ProposalPhase::Accepting(tally) => Some(tally),
            ProposalPhase::Preparing
            | ProposalPhase::Fetching { .. }
            | ProposalPhase::Installing { .. }
            | ProposalPhase::Adopting { .. } => None,
        }
    }

    /// The proposed configuration, once a quorum of the *old* replicas has accepted it (T7).
    pub(super) fn chosen(&self) -> Option<SlotConfig> {
        let tally = self.tally()?;
        let has_accepted = |node| tally.accepted_by.contains(&node);
        let is_chosen = self.base.replicas.has_quorum(has_accepted);
        is_chosen.then_some(tally.proposed)
    }

    /// Enforces "serve only once chosen" (T8). This is the only source of
    /// [`ProposalOutcome::Chosen`].
    pub(super) fn conclude_if_chosen(&mut self, cx: &mut RoleContext) -> Option<ProposalOutcome> {
        let chosen = self.chosen()?;
        // An earlier proposal (T4) comes from a peer's promise, so it may be invalid.
        if !cx.slots().state(self.slot).agrees_with(&chosen) {
            cx.ignore(IgnoreReason::Contradiction);
            return Some(ProposalOutcome::Failed);
        }
        cx.learn(self.slot, chosen);
        cx.outbox().broadcast_chosen(self.slot);

        if !matches!(self.phase, ProposalPhase::Accepting(_)) {
            // An earlier proposal (T4) is never served, even if it names this node. It becomes the
            // base when the slot is reconciled.
            return None;
        }
        // While the proposal lingered, a rejection may have reported an even newer configuration.
        let state = cx.slots().state(self.slot);
        if state.promised > self.ballot || state.chosen != Some(chosen) {
            return Some(ProposalOutcome::Failed);
        }

        // Spares the remaining replicas a catch-up. Learners still need one, because only a
        // catch-up subscribes them to the commits.
        self.send_adopt_epoch(cx);
        Some(ProposalOutcome::Chosen(self.ballot))
    }

    // Interruptions.

    /// The version of the base.
    pub(super) const fn base_version(&self) -> u64 {
        self.base.version
    }

    /// Restarts phase 1 from a newer base, keeping the ballot and the promises (T3). Fails if the
    /// proposal has already selected its data.
    pub(super) fn rebase(
        &mut self,
        cx: &mut RoleContext,
        base: SlotConfig,
    ) -> Option<ProposalOutcome> {
        if !matches!(
            self.phase,
            ProposalPhase::Preparing | ProposalPhase::Finishing(_)
        ) {
            return Some(ProposalOutcome::Failed);
        }

        self.base = base;
        self.phase = ProposalPhase::Preparing;
        self.accepted_with_install = false;
        self.data_position = None;
        self.adopt_requested.clear();
        self.send_prepares(cx);
        self.act_on_promises(cx)
    }

    /// Sends the requests of the current phase to peers that have just become reachable.
    pub(super) fn on_connected(&mut self, cx: &mut RoleContext) -> Option<ProposalOutcome> {
        self.send_prepares(cx);
        if matches!(self.phase, ProposalPhase::Adopting { .. }) {
            return self.request_adoption(cx);
        }
        None
    }

    /// Forgets the requests to `peer`, which will get no reply (R6).
    pub(super) fn on_disconnected(
        &mut self,
        cx: &RoleContext,
        peer: NodeId,
    ) -> Option<ProposalOutcome> {
        self.accepts_in_flight.retain(|(to, _)| *to != peer);
        self.adopt_requested.retain(|to| *to != peer);
        if self.prepared.contains(&peer) && !self.has_promised(peer) {
            self.interrupted.push(peer);
        }
        self.fail_unless_viable(cx)
    }

    fn fail_unless_viable(&self, cx: &RoleContext) -> Option<ProposalOutcome> {
        (!self.is_viable(cx)).then_some(ProposalOutcome::Failed)
    }

    /// Whether the current phase can still complete with the peers that are connected.
    fn is_viable(&self, cx: &RoleContext) -> bool {
        match &self.phase {
            ProposalPhase::Preparing => self.base.replicas.has_quorum(|node| {
                node == cx.me()
                    || self.has_promised(node)
                    || (cx.peers().is_connected(node) && !self.interrupted.contains(&node))
            }),
            ProposalPhase::Fetching { from, .. } => cx.peers().is_connected(*from),
            ProposalPhase::Installing { .. } => true,
            ProposalPhase::Adopting { adopted, rejected } => {
                self.new_replicas().has_quorum(|node| {
                    adopted.contains(&node)
                        || (cx.peers().is_connected(node)
                            && self.adopt_requested.contains(&node)
                            && !rejected.contains(&node))
                })
            }
            ProposalPhase::Finishing(tally) | ProposalPhase::Accepting(tally) => {
                self.base.replicas.has_quorum(|node| {
                    node == cx.me()
                        || tally.accepted_by.contains(&node)
                        || self.accepts_in_flight.iter().any(|(to, _)| *to == node)
                })
            }
        }
    }

    /// Whether the replies of the current phase are overdue, or can only be had with a new ballot.
    pub(super) fn is_stalled(&self, cx: &RoleContext, timeout: Duration) -> bool {
        let timed_out = cx.now().since(self.waiting_since) > timeout;
        (timed_out || self.needs_new_ballot(cx)) && self.replies(cx) == Replies::TooFew
    }

    /// Whether no promise is outstanding and an interrupted acceptor has reconnected.
    fn needs_new_ballot(&self, cx: &RoleContext) -> bool {
        let is_connected = |&node: &NodeId| cx.peers().is_connected(node);
        self.phase == ProposalPhase::Preparing
            && self.interrupted.iter().any(is_connected)
            && self
                .prepared
                .iter()
                .all(|&node| self.is_prepare_resolved(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::Vote;
    use crate::consensus::tests::{epoch, node, slot};

    fn config(version: u64, epoch: Epoch) -> SlotConfig {
        SlotConfig {
            version,
            epoch,
            owner: epoch.node,
            replicas: Replicas::from_nodes(&[node(1), node(2), node(3)]),
        }
    }

    /// A promise with complete data at position `((counter, 1), index)`.
    fn promise(counter: u64, index: u64, clock: u64) -> SlotPromise {
        SlotPromise {
            slot: slot(0),
            chosen: None,
            accepted: None,
            data: PromisedData::Complete(Position {
                epoch: epoch(counter, 1),
                index,
            }),
            clock: SlotTime::from_ms(clock),
        }
    }

    fn truncated(promise: &SlotPromise) -> SlotPromise {
        SlotPromise {
            data: PromisedData::Truncated(promise.position()),
            ..*promise
        }
    }

    fn distrusted(promise: &SlotPromise) -> SlotPromise {
        SlotPromise {
            data: PromisedData::Distrusted(promise.position()),
            ..*promise
        }
    }

    fn damaged(promise: &SlotPromise) -> SlotPromise {
        SlotPromise {
            data: PromisedData::Invalid,
            ..*promise
        }
    }

    fn with_accepted(promise: &SlotPromise, counter: u64, version: u64) -> SlotPromise {
        let ballot = epoch(counter, 2);
        SlotPromise {
            accepted: Some(Vote {
                ballot,
                config: config(version, ballot),
            }),
            ..*promise
        }
    }

    /// Evaluates promises at node 1, with version 5 as the base.
    fn evaluate(promises: &[(u128, SlotPromise)], removed: &[u128]) -> PrepareResult {
        let promises: Vec<_> = promises
            .iter()
            .map(|&(from, promise)| (node(from), promise))
            .collect();
        let removed = removed.iter().copied().map(node).collect();
        evaluate_promises(&config(5, epoch(9, 1)), &promises, node(1), &removed)
    }

    fn local(clock: u64) -> PrepareResult {
        PrepareResult::UseLocal {
            position: promise(9, 4, 0).position(),
            clock: SlotTime::from_ms(clock),
        }
    }

    fn fetch(from: u128, promise: &SlotPromise) -> PrepareResult {
        PrepareResult::Fetch {
            from: node(from),
            position: promise.position(),
            clock: promise.clock,
        }
    }

    fn lost(survivor: u128, clock: u64) -> PrepareResult {
        PrepareResult::DataLost {
            survivor: Some((node(survivor), promise(9, 4, 0).position())),
            clock: SlotTime::from_ms(clock),
        }
    }

    #[test]
    fn grants_may_be_lost_only_if_a_whole_quorum_has_lost_power() {
        for (replicas, truncated_copies, expected) in
            [(3, 1, false), (3, 2, true), (2, 1, false), (2, 2, true)]
        {
            let nodes: Vec<_> = (1..=replicas).map(node).collect();
            let base = SlotConfig {
                replicas: Replicas::from_nodes(&nodes),
                ..config(5, epoch(9, 1))
            };
            let mut promises: Vec<_> = nodes.iter().map(|&it| (it, promise(9, 4, 70))).collect();
            for (_, promise) in &mut promises[..truncated_copies] {
                *promise = truncated(promise);
            }
            let may_be_lost = may_have_lost_grants(&base, &promises);
            assert_eq!(may_be_lost, expected, "{truncated_copies} of {replicas}");
        }
    }

    #[test]
    fn removed_replicas_are_not_waited_for() {
        let newest = promise(9, 4, 70);
        for (other, expected) in [
            (truncated(&newest), local(70)),
            (damaged(&newest), lost(1, 70)),
        ] {
            let promises = [(1, newest), (2, other)];
            assert_eq!(evaluate(&promises, &[]), PrepareResult::Wait);
            assert_eq!(evaluate(&promises, &[3]), expected);
        }
        assert_eq!(
            evaluate(&[(1, newest)], &[2, 3]),
            PrepareResult::Wait,
            "one of three is still not a quorum"
        );
    }

    #[test]
    fn a_quorum_of_promises_selects_the_value_and_the_data() {
        use PrepareResult::{Finish, Wait};
        let newest = promise(9, 4, 70);
        #[rustfmt::skip]
        let cases = [
            ("one of three is not a quorum", vec![(1, newest)], Wait),
            ("a non-replica does not count", vec![(1, newest), (7, newest)], Wait),
            ("local data is used if it is the newest", vec![(1, newest), (2, promise(9, 3, 60))], local(70)),
            ("the highest index is fetched", vec![(1, promise(9, 3, 60)), (2, newest)], fetch(2, &newest)),
            ("the epoch outranks the index", vec![(1, promise(8, 99, 60)), (2, newest)], fetch(2, &newest)),
            ("clocks of lower epochs are ignored", vec![(1, promise(8, 99, 900)), (2, newest)], fetch(2, &newest)),
            ("the highest clock of the epoch is used", vec![(1, newest), (2, promise(9, 3, 80))], local(80)),
            ("one complete replica is not enough", vec![(1, newest), (2, truncated(&newest))], Wait),
            ("two complete replicas are enough", vec![(1, truncated(&newest)), (2, newest), (3, newest)], fetch(2, &newest)),
            ("a complete quorum outranks truncated data",
                vec![(1, truncated(&promise(9, 9, 90))), (2, newest), (3, newest)], fetch(2, &newest)),
            ("truncated data counts once all have replied",
                vec![(1, truncated(&promise(9, 3, 60))), (2, truncated(&newest)), (3, promise(9, 2, 50))], fetch(2, &newest)),
            ("local truncated data counts too",
                vec![(1, truncated(&newest)), (2, damaged(&newest)), (3, promise(9, 3, 60))], local(70)),
            ("data is lost if no quorum has any", vec![(1, damaged(&newest)), (2, damaged(&newest)), (3, newest)], lost(3, 70)),
            ("the survivor is the longest copy, even if it is distrusted",
                vec![(1, promise(9, 2, 50)), (2, distrusted(&newest)), (3, distrusted(&promise(9, 3, 60)))], lost(2, 70)),
            ("an accepted proposal is finished", vec![(1, newest), (2, with_accepted(&newest, 11, 6))],
                Finish(config(6, epoch(11, 2)))),
            ("the highest accepted ballot wins", vec![(1, with_accepted(&newest, 12, 6)), (2, with_accepted(&newest, 11, 6))],
                Finish(config(6, epoch(12, 2)))),
            ("an accepted proposal of an old version is ignored", vec![(1, with_accepted(&newest, 4, 5)), (2, newest)], local(70)),
            ("nothing is finished without a quorum", vec![(1, with_accepted(&newest, 11, 6))], Wait),
        ];
        for (name, promises, expected) in cases {
            assert_eq!(evaluate(&promises, &[]), expected, "{name}");
        }
    }

    #[test]
    fn a_late_reply_to_one_accept_does_not_count_for_the_next() {
        let base = config(5, epoch(9, 1));
        let reason = ProposalReason::Reelection;
        let ballot = epoch(10, 1);
        let now = MonoTime::default();
        let mut proposal =
            SlotProposal::new(slot(0), reason, base, NewReplicas::Unchanged, ballot, now);
        proposal.accepts_in_flight = vec![(node(3), 6), (node(3), 7)];
        assert_eq!(proposal.take_accept_in_flight(node(3)), Some(6));
        assert_eq!(proposal.take_accept_in_flight(node(3)), Some(7));
        assert_eq!(proposal.take_accept_in_flight(node(3)), None);
    }
}
