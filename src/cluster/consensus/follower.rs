//! The follower role: how a replica or learner gets the owner's data and starts to apply its
//! commits.
//!
//! A slot *follows* an epoch (R1) once its data is complete at that epoch. There are two ways to
//! get there (R2):
//! - **Catch-up** installs a snapshot from the owner, which keeps serving. The snapshot counts only
//!   if it was requested in this incarnation (R5) and on this connection (R6), and no commit was
//!   missed in the meantime. A complete copy of the same epoch may get only the commits that it
//!   lacks. The driver applies those (R1), and the local data then stands in for the snapshot.
//! - **Epoch adoption** needs no transfer. If the local data equals what a proposer has installed,
//!   it is relabelled as `(ballot, 0)` (T6).
//!
//! Following ends with a higher promise, a newer configuration, a missed commit or a disconnect
//! from the owner. None of this state is durable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratelimit_core::protocol::admin::{HandOff, HandOffStep};
use ratelimit_core::runtime::simulation::{self, ReplicaMoveEvent};
use ratelimit_core::types::{Epoch, MonoTime, NodeId, Slot, SlotArray, SlotPosition, SlotSet};

use super::acceptor::MAX_PENDING_REPLIES;
use super::context::RoleContext;
use super::event::{FetchedSlot, TaskId};
use super::ignored::IgnoreReason;
use super::message::{ConsensusMessage, SlotRejection};
use super::state::AcceptorState;

/// The parts of a transfer that have piled up are installed at this interval, which leaves time for
/// other inputs between them.
const PART_INTERVAL: Duration = Duration::from_millis(20);

/// The state of each slot, and the catch-ups and adoptions in progress.
#[derive(Debug, Default)]
pub(super) struct FollowerRole {
    states: SlotArray<FollowerState>,
    /// The slots whose state is [`FollowerState::Following`].
    following: SlotSet,
    /// The slots whose state is [`FollowerState::Installing`].
    installing: SlotSet,
    timers: SlotArray<CatchUpTimers>,
    /// At most one per owner is being transferred.
    catch_ups: Vec<CatchUp>,
    adoptions: Vec<PendingAdoptionReply>,
    /// When this node last began to fetch slots as a learner.
    last_learner_fetch: MonoTime,
}

/// ```text
/// Idle -> Fetching -> Installing -> Following
///   \________ epoch adoption ________/
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum FollowerState {
    #[default]
    Idle,
    /// Waiting for this catch-up's snapshot. It is discarded if the slot leaves this state first.
    Fetching(TaskId, Epoch),
    /// Waiting for this install.
    Installing(TaskId, Epoch),
    Following(Epoch),
}

#[derive(Debug)]
struct CatchUp {
    task: TaskId,
    owner: NodeId,
    slots: Vec<Slot>,
    /// Present once the transfer, or this part of it, has ended.
    snapshots: Option<Vec<FetchedSlot>>,
    /// Set if another part of the same transfer has just been installed.
    waits_for_tick: bool,
}

/// An `AdoptEpoch` request whose reply waits until the promise and the new epoch are synced.
#[derive(Debug)]
struct PendingAdoptionReply {
    /// `None` once the proposer has disconnected (R6).
    reply_to: Option<NodeId>,
    ballot: Epoch,
    /// The slots that are eligible. The driver checks their positions.
    eligible: SlotSet,
    adopted: SlotSet,
    rejected: SlotSet,
    persist_task: Option<TaskId>,
    adopt_task: Option<TaskId>,
}

#[derive(Debug, Clone, Copy, Default)]
struct CatchUpTimers {
    consecutive_failures: u8,
    /// How many of the failures were missed commits, usually because the buffer overflowed.
    overruns: u8,
    backoff_until: MonoTime,
    /// When to report to the owner that a ballot above its epoch was promised.
    report_stale_at: Option<MonoTime>,
}

impl FollowerRole {
    /// The epoch whose commits are applied to the slot.
    pub(super) fn epoch(&self, slot: Slot) -> Option<Epoch> {
        if let FollowerState::Following(epoch) = self.states[slot] {
            Some(epoch)
        } else {
            None
        }
    }

    /// Whether the slot follows the epoch of its chosen configuration.
    pub(super) fn follows_owner(&self, cx: &RoleContext, slot: Slot) -> bool {
        cx.slots()
            .chosen(slot)
            .is_some_and(|chosen| self.epoch(slot) == Some(chosen.epoch))
    }

    /// The slots that follow some epoch, which may not be known to be chosen yet.
    pub(super) const fn following(&self) -> &SlotSet {
        &self.following
    }

    /// Whether a snapshot of the slot is being installed.
    pub(super) fn is_installing(&self, slot: Slot) -> bool {
        self.installing.contains(slot)
    }

    fn is_adopting(&self, slot: Slot) -> bool {
        self.adoptions
            .iter()
            .any(|adoption| adoption.eligible.contains(slot))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.catch_ups.is_empty() && self.adoptions.is_empty()
    }

    pub(super) fn is_catch_up(&self, task: TaskId) -> bool {
        self.catch_ups.iter().any(|catch_up| catch_up.task == task)
    }

    /// Whether snapshots are waiting for [`FollowerRole::install_snapshots`].
    pub(super) fn has_snapshots(&self) -> bool {
        self.catch_ups
            .iter()
            .any(|catch_up| catch_up.snapshots.is_some())
    }

    pub(super) fn progress(&self, me: NodeId) -> impl Iterator<Item = HandOff> {
        self.catch_ups.iter().map(move |catch_up| HandOff {
            from: catch_up.owner.0,
            to: me.0,
            slots: u32::try_from(catch_up.slots.len()).expect("there are 4,096 slots"),
            step: HandOffStep::CatchUp,
            bytes: 0,
        })
    }

    fn set_state(&mut self, slot: Slot, state: FollowerState) {
        self.states[slot] = state;
        self.following
            .set(slot, matches!(state, FollowerState::Following(_)));
        self.installing
            .set(slot, matches!(state, FollowerState::Installing(..)));
    }

    fn start_following(&mut self, cx: &mut RoleContext, slot: Slot, epoch: Epoch) {
        let state = cx.slots().state(slot);
        assert!(
            state.is_complete() && state.promised <= epoch,
            "R1: only complete data follows an epoch, and never below a promise, but slot {slot} \
             would follow {epoch} with {state:?}"
        );
        self.set_state(slot, FollowerState::Following(epoch));
        cx.outbox().follow(slot, epoch);
    }

    /// Stops following or fetching the slot if `should_stop` holds for the epoch. An install cannot
    /// be stopped.
    fn stop_if(&mut self, slot: Slot, should_stop: impl Fn(Epoch) -> bool) {
        if let FollowerState::Following(epoch) | FollowerState::Fetching(_, epoch) =
            self.states[slot]
            && should_stop(epoch)
        {
            self.set_state(slot, FollowerState::Idle);
        }
    }

    /// Forgets a slot that this node starts to serve, or whose data it drops. A running fetch is
    /// discarded too, because it may report that the old local data is up to date.
    pub(super) fn stop(&mut self, slot: Slot) {
        self.stop_if(slot, |_| true);
    }

    /// Stops following or fetching an epoch that the slot's acceptor state has superseded.
    pub(super) fn reconcile(&mut self, cx: &RoleContext, slot: Slot) {
        let state = cx.slots().state(slot);
        let chosen_epoch = state.chosen.map_or(Epoch::ZERO, |chosen| chosen.epoch);
        self.stop_if(slot, |epoch| epoch < state.promised.max(chosen_epoch));
    }

    /// Ends everything that depends on the connection to `peer` (R6).
    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        for slot in Slot::all() {
            self.stop_if(slot, |epoch| epoch.node == peer);
        }
        self.catch_ups.retain(|catch_up| catch_up.owner != peer);
        for adoption in &mut self.adoptions {
            adoption.reply_to.take_if(|proposer| *proposer == peer);
        }
    }

    /// Handles missed commits from `owner`.
    ///
    /// A deposed owner may keep committing for a while. That does not affect slots which follow, or
    /// are fetched from, its successor.
    pub(super) fn on_fell_behind(&mut self, cx: &mut RoleContext, owner: NodeId, slots: &SlotSet) {
        for slot in slots.iter() {
            if matches!(self.states[slot], FollowerState::Fetching(_, epoch) if epoch.node == owner)
            {
                self.timers[slot].overruns = self.timers[slot].overruns.saturating_add(1);
                self.back_off(cx, slot);
            }
            self.stop_if(slot, |epoch| epoch.node == owner);
        }
        cx.request_replica_scan();
    }

    // Catch-up.

    /// Starts catch-ups for the slots that should follow a connected owner but do not. Slots for
    /// which `is_proposing` holds are skipped. `batch_slots` is the present size of a batch of moves.
    pub(super) fn start_catch_ups(
        &mut self,
        cx: &mut RoleContext,
        batch_slots: usize,
        is_proposing: impl Fn(Slot) -> bool,
    ) {
        self.report_stale_epochs(cx, &is_proposing);

        let table = cx.slots();
        let behind = &(table.should_follow() - &self.following) - table.contested();
        let owners: Vec<NodeId> = table
            .by_owner()
            .filter(|&(owner, owned)| {
                cx.peers().is_connected(owner) && !(owned & &behind).is_empty()
            })
            .map(|(owner, _)| owner)
            .collect();
        for owner in owners {
            let behind = &behind & cx.slots().owned_by(owner);
            self.start_catch_up(cx, owner, &behind, batch_slots, &is_proposing);
        }
    }

    /// Fetches one batch of the slots of `owner` that are `behind`, unless a fetch from it is
    /// running or the limit is reached.
    fn start_catch_up(
        &mut self,
        cx: &mut RoleContext,
        owner: NodeId,
        behind: &SlotSet,
        batch_slots: usize,
        is_proposing: &impl Fn(Slot) -> bool,
    ) {
        let is_due = |slot: Slot| {
            self.states[slot] == FollowerState::Idle
                && self.timers[slot].backoff_until <= cx.now()
                && !is_proposing(slot)
                && !self.is_adopting(slot)
        };

        // Slots where this node counts towards the quorum go before those where it is a learner,
        // and do not wait for a deferred install.
        let as_replica = behind & cx.slots().voting();
        let is_replica = as_replica.iter().any(is_due);
        let mut running = self
            .catch_ups
            .iter()
            .filter(|other| !is_replica || other.snapshots.is_none());
        if running.clone().count() >= cx.config().max_concurrent_catch_ups
            || running.any(|other| other.owner == owner)
        {
            return;
        }

        let is_overdue = cx.now().since(self.last_learner_fetch) >= cx.config().max_hold;
        let candidates = if is_replica {
            as_replica
        } else if is_overdue {
            // The slots that are next in line may be stuck. After `max_hold`, fetch any that are
            // due.
            let due = behind.iter().filter(|&slot| is_due(slot));
            due.take(batch_slots).collect()
        } else {
            // One batch can move while the other is fetched.
            behind & &next_to_move(cx, owner, 2 * batch_slots)
        };
        let slots: Vec<(Slot, Epoch)> = candidates
            .iter()
            .filter(|&slot| is_due(slot))
            .filter_map(|slot| Some((slot, cx.slots().chosen(slot)?.epoch)))
            .collect();
        if slots.is_empty() {
            return;
        }
        if !is_replica {
            self.last_learner_fetch = cx.now();
            for &(slot, _) in &slots {
                simulation::observe(&ReplicaMoveEvent { slot, to: cx.me() });
            }
        }
        let max_slots = cx.config().max_catch_up_slots.max(batch_slots);
        self.start_fetch(cx, owner, slots, max_slots);
    }

    fn report_stale_epochs(&mut self, cx: &mut RoleContext, is_proposing: &impl Fn(Slot) -> bool) {
        let mut stale: BTreeMap<(NodeId, Epoch), Vec<SlotRejection>> = BTreeMap::new();
        for slot in (cx.slots().should_follow() & cx.slots().contested()).iter() {
            let state = cx.slots().state(slot);
            let Some(chosen) = &state.chosen else {
                continue;
            };
            let is_busy = is_proposing(slot) || self.is_installing(slot) || self.is_adopting(slot);
            // The owner needs no report about its own ballot.
            let is_stale =
                state.promised.node != chosen.owner && cx.peers().is_connected(chosen.owner);
            if is_stale && !is_busy && self.is_stale_report_due(cx, slot) {
                let rejections = stale.entry((chosen.owner, chosen.epoch)).or_default();
                rejections.push(cx.slots().rejection(slot));
            }
        }

        // These slots cannot follow until the owner starts a higher epoch, so prompt it to.
        for ((owner, ballot), rejected) in stale {
            let report = ConsensusMessage::Promise {
                ballot,
                slots: Vec::new(),
                rejected,
            };
            cx.outbox().send(owner, report);
        }
    }

    /// Returns `true` once per `preempted_timeout`, starting one timeout after the first call.
    fn is_stale_report_due(&mut self, cx: &RoleContext, slot: Slot) -> bool {
        let timeout = cx.timers().timeout(cx.config().preempted_timeout);
        let next = cx.now().plus(timeout);
        let report_at = self.timers[slot].report_stale_at.get_or_insert(next);
        let is_due = *report_at <= cx.now();
        if is_due {
            *report_at = next;
        }
        is_due
    }

    /// Fetches up to `max_slots` of `slots`.
    fn start_fetch(
        &mut self,
        cx: &mut RoleContext,
        owner: NodeId,
        mut slots: Vec<(Slot, Epoch)>,
        max_slots: usize,
    ) {
        // The commits made during a transfer must fit in the buffer. Slots for which they keep
        // overflowing it are fetched unpaced, in ever smaller batches. One overrun means little,
        // because a new replication stream causes one too. With the default limit, a batch has 128
        // slots at level 0, then 8, then 1.
        let urgency = |&(slot, _): &(Slot, Epoch)| self.timers[slot].overruns.saturating_sub(1);
        let level = slots.iter().map(urgency).min().unwrap_or(0);
        slots.retain(|entry| urgency(entry) == level);
        let divisor = 16_usize.saturating_pow(u32::from(level));
        slots.truncate(max_slots.div_ceil(divisor));

        let task = cx.outbox().catch_up(owner, slots.clone(), level == 0);
        self.catch_ups.push(CatchUp {
            task,
            owner,
            slots: slots.iter().map(|&(slot, _)| slot).collect(),
            snapshots: None,
            waits_for_tick: false,
        });
        for (slot, epoch) in slots {
            self.set_state(slot, FollowerState::Fetching(task, epoch));
        }
    }

    /// Whether the slot still waits for the catch-up `task`, and could install its result.
    pub(super) fn awaits(&self, cx: &RoleContext, task: TaskId, slot: Slot, epoch: Epoch) -> bool {
        self.states[slot] == FollowerState::Fetching(task, epoch)
            && self.may_install(cx, slot, epoch)
    }

    /// Keeps the result of a catch-up for [`FollowerRole::install_snapshots`].
    pub(super) fn on_fetched(&mut self, task: TaskId, snapshots: Vec<FetchedSlot>) {
        if let Some(catch_up) = self.running_catch_up(task) {
            catch_up.snapshots = Some(snapshots);
        }
    }

    /// Moves the slots of `snapshots` from a running catch-up into a finished one with the same
    /// task, so that they can be installed before the rest arrive.
    pub(super) fn on_partly_fetched(&mut self, task: TaskId, snapshots: Vec<FetchedSlot>) {
        let Some(running) = self.running_catch_up(task) else {
            return;
        };
        let fetched: SlotSet = snapshots.iter().map(|snapshot| snapshot.slot).collect();
        let slots = running.slots.extract_if(.., |slot| fetched.contains(*slot));
        let part = CatchUp {
            task,
            owner: running.owner,
            slots: slots.collect(),
            snapshots: Some(snapshots),
            waits_for_tick: false,
        };
        self.catch_ups.push(part);
    }

    fn running_catch_up(&mut self, task: TaskId) -> Option<&mut CatchUp> {
        self.catch_ups
            .iter_mut()
            .find(|catch_up| catch_up.task == task && catch_up.snapshots.is_none())
    }

    /// Installs the fetched snapshots that their slots are still waiting for. With
    /// `defer_learners`, those that no quorum depends on are kept for a later call.
    pub(super) fn install_snapshots(
        &mut self,
        cx: &mut RoleContext,
        defer_learners: bool,
        is_proposing: impl Fn(Slot) -> bool,
    ) {
        for catch_up in self.take_installable(cx, defer_learners) {
            let task = catch_up.task;
            for snapshot in catch_up.snapshots.unwrap_or_default() {
                let slot = snapshot.slot;
                let epoch = snapshot.position.epoch;
                if self.states[slot] != FollowerState::Fetching(task, epoch) {
                    continue;
                }
                let state = if self.may_install(cx, slot, epoch) && !is_proposing(slot) {
                    cx.slots_mut().install_snapshot(slot, epoch);
                    FollowerState::Installing(cx.outbox().install(snapshot), epoch)
                } else {
                    FollowerState::Idle
                };
                self.set_state(slot, state);
            }

            // Slots that are still waiting got no snapshot, and try again later.
            for slot in catch_up.slots {
                if matches!(self.states[slot], FollowerState::Fetching(own, _) if own == task) {
                    self.set_state(slot, FollowerState::Idle);
                    self.back_off(cx, slot);
                }
            }
            cx.request_replica_scan();
        }
    }

    /// Removes the catch-ups that are to be installed now: at most one part of each transfer.
    fn take_installable(&mut self, cx: &mut RoleContext, defer_learners: bool) -> Vec<CatchUp> {
        let is_due =
            |snapshot: &FetchedSlot| !defer_learners || cx.slots().is_replica(snapshot.slot);
        let mut tasks = BTreeSet::new();
        let is_next = |catch_up: &mut CatchUp| {
            let snapshots = catch_up.snapshots.as_ref();
            let is_ready = snapshots
                .is_some_and(|snapshots| snapshots.is_empty() || snapshots.iter().any(is_due));
            is_ready && !catch_up.waits_for_tick && tasks.insert(catch_up.task)
        };
        let installable = self.catch_ups.extract_if(.., is_next).collect();

        let next_turn = cx.now().plus(PART_INTERVAL);
        for part in &mut self.catch_ups {
            if part.snapshots.is_some() && tasks.contains(&part.task) {
                part.waits_for_tick = true;
                cx.outbox().wake_at(next_turn);
            }
        }
        installable
    }

    pub(super) fn on_tick(&mut self) {
        for part in &mut self.catch_ups {
            part.waits_for_tick = false;
        }
    }

    /// Whether a snapshot of `epoch` may replace the local data (R2).
    ///
    /// It may not if the slot is about to adopt the epoch. Suppose that the slot adopts it and
    /// acknowledges commits 1 to 5. A snapshot that was taken at commit 3 would undo two of those.
    fn may_install(&self, cx: &RoleContext, slot: Slot, epoch: Epoch) -> bool {
        is_current_epoch(cx.slots().state(slot), epoch)
            && cx.slots().should_hold(slot)
            && !self.is_adopting(slot)
    }

    fn back_off(&mut self, cx: &mut RoleContext, slot: Slot) {
        let timers = &mut self.timers[slot];
        timers.consecutive_failures = timers.consecutive_failures.saturating_add(1);
        let backoff = cx.config().backoff(timers.consecutive_failures);
        timers.backoff_until = cx.now().plus(backoff + cx.timers_mut().jitter(backoff));
        cx.outbox().wake_at(timers.backoff_until);
    }

    /// Starts following the slots of an installed snapshot, if their epoch is still current.
    pub(super) fn on_installed(&mut self, cx: &mut RoleContext, task: TaskId) {
        for slot in self.installing.clone().iter() {
            let FollowerState::Installing(own, epoch) = self.states[slot] else {
                continue;
            };
            if own != task {
                continue;
            }
            self.set_state(slot, FollowerState::Idle);
            // Reconciliation skipped some work while the slot was busy.
            cx.slots_mut().mark_changed(slot);

            let state = cx.slots().state(slot);
            if is_current_epoch(state, epoch)
                && state.is_complete()
                && cx.peers().is_connected(epoch.node)
            {
                self.timers[slot] = CatchUpTimers::default();
                self.start_following(cx, slot, epoch);
            }
            if !cx.slots().should_hold(slot) {
                cx.slots_mut().set_obsolete(slot, true);
            }
        }
    }

    // Epoch adoption.

    /// Promises `ballot` for the eligible slots and has the driver relabel their data.
    pub(super) fn on_adopt_epoch(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        ballot: Epoch,
        slots: &[SlotPosition],
    ) {
        if self.adoptions.len() >= MAX_PENDING_REPLIES {
            cx.ignore(IgnoreReason::Busy);
            return;
        }
        let mut adoption = PendingAdoptionReply {
            reply_to: Some(from),
            ballot,
            eligible: SlotSet::EMPTY,
            adopted: SlotSet::EMPTY,
            rejected: SlotSet::EMPTY,
            persist_task: None,
            adopt_task: None,
        };

        for expected in slots {
            let slot = expected.slot;
            if adoption.eligible.contains(slot) || adoption.rejected.contains(slot) {
                cx.ignore(IgnoreReason::WrongSize);
            } else if may_adopt(cx.slots().state(slot), ballot, expected) {
                adoption.eligible.insert(slot);
                adoption.persist_task = cx.promise(slot, ballot).or(adoption.persist_task);
                adoption.adopt_task = Some(cx.outbox().adopt_epoch(ballot, *expected));
            } else {
                adoption.rejected.insert(slot);
            }
        }
        self.adoptions.push(adoption);
        self.finish_adoptions(cx);
    }

    /// Records which slots the driver has relabelled.
    pub(super) fn on_epoch_adopted(&mut self, cx: &mut RoleContext, task: TaskId, slots: &SlotSet) {
        for adoption in &mut self.adoptions {
            if adoption.adopt_task == Some(task) {
                adoption.adopt_task = None;
                adoption.adopted = slots
                    .iter()
                    .filter(|&slot| adoption.eligible.contains(slot))
                    .collect();
            }
        }
        self.finish_adoptions(cx);
    }

    pub(super) fn on_persisted(&mut self, cx: &mut RoleContext, task: TaskId) {
        for adoption in &mut self.adoptions {
            adoption.persist_task.take_if(|pending| *pending == task);
        }
        self.finish_adoptions(cx);
    }

    /// Completes the adoptions whose writes are synced.
    fn finish_adoptions(&mut self, cx: &mut RoleContext) {
        let is_synced = |adoption: &mut PendingAdoptionReply| {
            adoption.persist_task.is_none() && adoption.adopt_task.is_none()
        };
        let synced: Vec<_> = self.adoptions.extract_if(.., is_synced).collect();
        for adoption in synced {
            self.finish_adoption(cx, adoption);
        }
        cx.request_replica_scan();
    }

    fn finish_adoption(&mut self, cx: &mut RoleContext, mut adoption: PendingAdoptionReply) {
        let ballot = adoption.ballot;
        for slot in adoption.eligible.iter() {
            let state = cx.slots().state(slot);
            let is_current = state.promised == ballot;
            if is_current && adoption.adopted.contains(slot) && state.is_complete() {
                // After a disconnect, commits may have been missed (R6).
                if adoption.reply_to.is_some() {
                    self.start_following(cx, slot, ballot);
                }
            } else {
                adoption.adopted.remove(slot);
                adoption.rejected.insert(slot);
                // The promise stands, so commits of lower epochs must no longer be applied (R3). If
                // a higher ballot was promised since, the slot is frozen already.
                if is_current && self.epoch(slot) != Some(ballot) {
                    cx.outbox().freeze(slot);
                }
            }
            cx.slots_mut().mark_changed(slot);
        }

        if let Some(proposer) = adoption.reply_to {
            let reply = ConsensusMessage::EpochAdopted {
                ballot,
                slots: adoption.adopted,
                rejected: adoption.rejected,
            };
            cx.outbox().send(proposer, reply);
        }
    }
}

/// Of the slots of `owner` for which this node is a learner, the next `count` to be repaired and the
/// next `count` to move otherwise.
///
/// A learner fetches only these. It thus keeps to the pace of the moves, which matters because the
/// owner must send it every commit of the slots that it follows.
///
/// All learners go by slot number, so a slot that needs two of them gets both. Slots that cannot
/// move for now are left out, or they would hold up the others.
fn next_to_move(cx: &RoleContext, owner: NodeId, count: usize) -> SlotSet {
    let table = cx.slots();
    let as_learner = &(table.should_follow() - table.voting()) & table.owned_by(owner);
    let has_quorum = |&slot: &Slot| cx.peers().can_reach_quorum(table.state(slot));
    let with_quorum = || as_learner.iter().filter(has_quorum);
    let can_reach_targets = |&slot: &Slot| {
        let targets = table.targets(slot);
        let is_awaited = |&&node: &&NodeId| cx.ranking().is_healthy(node);
        let mut awaited = targets.as_slice().iter().filter(is_awaited);
        awaited.all(|&node| cx.peers().is_reachable(node))
    };

    let repairs = with_quorum().filter(|&slot| cx.peers().lost_copies(table, slot) > 0);
    let moves = with_quorum().filter(can_reach_targets);
    repairs.take(count).chain(moves.take(count)).collect()
}

/// Whether `epoch` is that of the chosen configuration, and no higher ballot is promised.
fn is_current_epoch(state: &AcceptorState, epoch: Epoch) -> bool {
    state.promised <= epoch && state.chosen.is_some_and(|chosen| chosen.epoch == epoch)
}

/// Whether no higher ballot is promised or chosen (R2), and the local data is complete (R5).
fn may_adopt(state: &AcceptorState, ballot: Epoch, expected: &SlotPosition) -> bool {
    state.promised <= ballot
        && state.chosen.is_none_or(|chosen| chosen.epoch <= ballot)
        && state.is_complete()
        && expected.position.epoch < ballot
}
