//! The follower role: how a replica or learner gets the owner's data and starts to apply its
//! commits.
//!
//! A slot *follows* an epoch (R1) once its data is complete at that epoch. There are two ways to
//! get there (R2):
//! - **Catch-up** installs a snapshot from the owner, which keeps serving. The snapshot counts only
//!   if it was requested in this incarnation (R5) and on this connection (R6), and no commit was
//!   missed in the meantime.
//! - **Epoch adoption** needs no transfer. If the local data equals what a proposer has installed,
//!   it is relabelled as `(ballot, 0)` (T6).
//!
//! Following ends with a higher promise, a newer configuration, a missed commit or a disconnect
//! from the owner. None of this state is durable.

use std::collections::{BTreeMap, BTreeSet};

use super::acceptor::MAX_PENDING_REPLIES;
use super::context::Context;
use super::event::{CaughtUpSlot, MoveProgress, MoveStage, TaskId};
use super::ignored::IgnoreReason;
use super::message::{ConsensusMessage, SlotRejection};
use super::state::AcceptorState;
use crate::types::{Epoch, MonoTime, NodeId, Slot, SlotArray, SlotPosition, SlotSet};

/// The epoch that each slot follows, and the catch-ups and adoptions in progress.
#[derive(Debug, Default)]
pub(super) struct FollowerRole {
    following: SlotArray<Option<Epoch>>,
    adoptions: Vec<PendingAdoption>,
    /// Catch-ups that are fetching their snapshot.
    fetches: BTreeMap<TaskId, CatchUpFetch>,
    /// Catch-ups that are installing their snapshot, with the epoch of each slot.
    installs: BTreeMap<TaskId, Vec<(Slot, Epoch)>>,
    /// The slots of `fetches` and `installs`.
    catching_up: SlotSet,
    timers: SlotArray<CatchUpTimers>,
}

/// An `AdoptEpoch` request whose reply waits until the promise and the new epoch are synced.
#[derive(Debug)]
struct PendingAdoption {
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

#[derive(Debug)]
struct CatchUpFetch {
    owner: NodeId,
    /// Each slot with the epoch that was requested.
    slots: BTreeMap<Slot, Epoch>,
    /// Slots that have missed a commit since the fetch started. They must start over.
    missed_commit: SlotSet,
}

#[derive(Debug, Clone, Copy, Default)]
struct CatchUpTimers {
    consecutive_failures: u8,
    backoff_until: MonoTime,
    /// When to report to the owner that a ballot above its epoch was promised.
    report_stale_at: Option<MonoTime>,
}

impl FollowerRole {
    /// The epoch whose commits are applied to the slot.
    pub(super) fn epoch(&self, slot: Slot) -> Option<Epoch> {
        self.following[slot]
    }

    /// Whether the slot follows the epoch of its chosen configuration.
    pub(super) fn follows_owner(&self, cx: &Context, slot: Slot) -> bool {
        cx.slots()
            .chosen(slot)
            .is_some_and(|chosen| self.following[slot] == Some(chosen.epoch))
    }

    /// Whether a snapshot of the slot is being installed.
    pub(super) fn is_installing(&self, slot: Slot) -> bool {
        let mut installing = self.installs.values().flatten();
        self.catching_up.contains(slot) && installing.any(|&(other, _)| other == slot)
    }

    fn is_adopting(&self, slot: Slot) -> bool {
        self.adoptions
            .iter()
            .any(|adoption| adoption.eligible.contains(slot))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.fetches.is_empty() && self.installs.is_empty() && self.adoptions.is_empty()
    }

    pub(super) fn progress(&self, me: NodeId) -> impl Iterator<Item = MoveProgress> {
        self.fetches.values().map(move |fetch| MoveProgress {
            from: fetch.owner,
            to: me,
            slots: fetch.slots.len(),
            stage: MoveStage::CatchUp,
        })
    }

    fn start_following(&mut self, cx: &mut Context, slot: Slot, epoch: Epoch) {
        self.following[slot] = Some(epoch);
        cx.outbox().follow(slot, epoch);
    }

    pub(super) fn stop_following(&mut self, slot: Slot) {
        self.following[slot] = None;
    }

    fn stop_following_owner(&mut self, slot: Slot, owner: NodeId) {
        self.following[slot].take_if(|epoch| epoch.node == owner);
    }

    /// Stops following, and cancels fetches of, epochs that the slot's acceptor state has
    /// superseded.
    pub(super) fn reconcile(&mut self, cx: &Context, slot: Slot) {
        let state = cx.slots().state(slot);
        let chosen_epoch = state.chosen.map(|chosen| chosen.epoch);
        let newest = state.promised.max(chosen_epoch.unwrap_or(Epoch::ZERO));
        self.following[slot].take_if(|epoch| *epoch < newest);
        self.cancel_fetch_if(slot, |epoch| Some(epoch) != chosen_epoch);
    }

    /// Forgets a slot whose data is being dropped. A fetch must be cancelled too, because its
    /// result may be just "the local data is up to date".
    pub(super) fn on_data_dropped(&mut self, slot: Slot) {
        self.stop_following(slot);
        self.cancel_fetch_if(slot, |_| true);
    }

    fn cancel_fetch_if(&mut self, slot: Slot, should_cancel: impl Fn(Epoch) -> bool) {
        if !self.catching_up.contains(slot) {
            return;
        }
        for fetch in self.fetches.values_mut() {
            if fetch.slots.get(&slot).copied().is_some_and(&should_cancel) {
                fetch.slots.remove(&slot);
                self.catching_up.remove(slot);
            }
        }
    }

    /// Ends everything that depends on the connection to `peer` (R6).
    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        for slot in Slot::all() {
            self.stop_following_owner(slot, peer);
        }
        for fetch in self.fetches.values().filter(|fetch| fetch.owner == peer) {
            for &slot in fetch.slots.keys() {
                self.catching_up.remove(slot);
            }
        }
        self.fetches.retain(|_, fetch| fetch.owner != peer);
        for adoption in &mut self.adoptions {
            adoption.reply_to.take_if(|proposer| *proposer == peer);
        }
    }

    /// Handles missed commits from `owner`.
    ///
    /// A deposed owner may keep committing for a while. That does not affect slots which follow, or
    /// are fetched from, its successor.
    pub(super) fn on_fell_behind(&mut self, cx: &mut Context, owner: NodeId, slots: &SlotSet) {
        for slot in slots.iter() {
            self.stop_following_owner(slot, owner);
            for fetch in self.fetches.values_mut() {
                if fetch.owner == owner && fetch.slots.contains_key(&slot) {
                    fetch.missed_commit.insert(slot);
                }
            }
        }
        cx.request_replica_scan();
    }

    // Catch-up.

    /// Starts catch-ups for the slots that should follow a connected owner but do not. Slots for
    /// which `is_proposing` holds are skipped.
    pub(super) fn start_catch_ups(
        &mut self,
        cx: &mut Context,
        is_proposing: impl Fn(Slot) -> bool,
    ) {
        let mut due: BTreeMap<NodeId, Vec<(Slot, Epoch)>> = BTreeMap::new();
        let mut stale: BTreeMap<(NodeId, Epoch), Vec<SlotRejection>> = BTreeMap::new();
        for slot in cx.slots().followed().iter() {
            let state = cx.slots().state(slot);
            let Some(chosen) = &state.chosen else {
                continue;
            };
            let (owner, epoch) = (chosen.owner, chosen.epoch);
            let needs_catch_up = self.following[slot] != Some(epoch)
                && cx.is_connected(owner)
                && !is_proposing(slot)
                && !self.is_installing(slot)
                && !self.is_adopting(slot);
            if !needs_catch_up {
                continue;
            }
            if state.promised > epoch {
                // The owner needs no report about its own ballot.
                if state.promised.node != owner && self.is_stale_report_due(cx, slot) {
                    let rejections = stale.entry((owner, epoch)).or_default();
                    rejections.push(cx.slots().rejection(slot));
                }
            } else if !self.catching_up.contains(slot)
                && self.timers[slot].backoff_until <= cx.now()
            {
                due.entry(owner).or_default().push((slot, epoch));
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
        for (owner, slots) in due {
            self.start_fetch(cx, owner, slots);
        }
    }

    /// Returns `true` once per `preempted_timeout`, starting one timeout after the first call.
    fn is_stale_report_due(&mut self, cx: &Context, slot: Slot) -> bool {
        let next = cx.now().plus(cx.config().preempted_timeout);
        let report_at = self.timers[slot].report_stale_at.get_or_insert(next);
        let is_due = *report_at <= cx.now();
        if is_due {
            *report_at = next;
        }
        is_due
    }

    /// Fetches one batch of `slots`, unless a fetch from `owner` is running or the limit is
    /// reached.
    fn start_fetch(&mut self, cx: &mut Context, owner: NodeId, mut slots: Vec<(Slot, Epoch)>) {
        let sources: BTreeSet<NodeId> = self.fetches.values().map(|fetch| fetch.owner).collect();
        if sources.contains(&owner) || sources.len() >= cx.config().max_concurrent_catch_ups {
            return;
        }
        // Slots where this node counts towards the quorum go before those where it is a learner.
        slots.sort_by_key(|&(slot, _)| !cx.slots().is_replica(slot));
        slots.truncate(cx.config().max_catch_up_slots);
        if slots.is_empty() {
            return;
        }
        self.catching_up.extend(slots.iter().map(|&(slot, _)| slot));
        let fetch = CatchUpFetch {
            owner,
            slots: slots.iter().copied().collect(),
            missed_commit: SlotSet::EMPTY,
        };
        let task = cx.outbox().catch_up(owner, slots);
        self.fetches.insert(task, fetch);
    }

    /// Installs the fetched snapshots that are still valid.
    pub(super) fn on_caught_up(
        &mut self,
        cx: &mut Context,
        task: TaskId,
        snapshots: &[CaughtUpSlot],
        is_proposing: impl Fn(Slot) -> bool,
    ) {
        let Some(fetch) = self.fetches.remove(&task) else {
            return;
        };
        for (slot, epoch) in fetch.slots {
            self.catching_up.remove(slot);
            let snapshot = snapshots
                .iter()
                .find(|snapshot| snapshot.slot == slot)
                .filter(|snapshot| snapshot.position.epoch == epoch)
                .filter(|_| !fetch.missed_commit.contains(slot));
            let Some(snapshot) = snapshot else {
                self.back_off(cx, slot);
                continue;
            };
            if self.may_install(cx, slot, epoch) && !is_proposing(slot) {
                cx.slots_mut().install_snapshot(slot, epoch);
                let task = cx.outbox().install_snapshot(snapshot);
                self.catching_up.insert(slot);
                self.installs.entry(task).or_default().push((slot, epoch));
            }
        }
        cx.request_replica_scan();
    }

    /// Whether a snapshot of `epoch` may replace the local data (R2).
    ///
    /// It may not if the slot has adopted the epoch during the fetch, or is about to. The slot may
    /// then have acknowledged commits that the older snapshot would undo.
    fn may_install(&self, cx: &Context, slot: Slot, epoch: Epoch) -> bool {
        is_current_epoch(cx.slots().state(slot), epoch)
            && cx.slots().should_hold(slot)
            && self.following[slot] != Some(epoch)
            && !self.is_adopting(slot)
    }

    fn back_off(&mut self, cx: &mut Context, slot: Slot) {
        let timers = &mut self.timers[slot];
        timers.consecutive_failures = timers.consecutive_failures.saturating_add(1);
        let backoff = cx.config().backoff(timers.consecutive_failures);
        timers.backoff_until = cx.now().plus(backoff + cx.jitter(backoff));
        cx.outbox().wake_at(timers.backoff_until);
    }

    /// Starts following the slots of an installed snapshot, if their epoch is still current.
    pub(super) fn on_installed(&mut self, cx: &mut Context, task: TaskId) {
        let Some(installed) = self.installs.remove(&task) else {
            return;
        };
        for (slot, epoch) in installed {
            self.catching_up.remove(slot);
            // Reconciliation skipped some work while the slot was busy.
            cx.slots_mut().mark_changed(slot);
            let state = cx.slots().state(slot);
            if is_current_epoch(state, epoch) && state.is_complete() && cx.is_connected(epoch.node)
            {
                self.timers[slot] = CatchUpTimers::default();
                self.start_following(cx, slot, epoch);
            }
            if !cx.slots().should_hold(slot) {
                cx.slots_mut().set_obsolete(slot, true);
            }
        }
        cx.request_replica_scan();
    }

    // Epoch adoption.

    /// Promises `ballot` for the eligible slots and has the driver relabel their data.
    pub(super) fn on_adopt_epoch(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        ballot: Epoch,
        slots: &[SlotPosition],
    ) {
        if self.adoptions.len() >= MAX_PENDING_REPLIES {
            cx.ignore(IgnoreReason::Busy);
            return;
        }
        let mut adoption = PendingAdoption {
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
    pub(super) fn on_epoch_adopted(&mut self, cx: &mut Context, task: TaskId, slots: &SlotSet) {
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

    pub(super) fn on_persisted(&mut self, cx: &mut Context, task: TaskId) {
        for adoption in &mut self.adoptions {
            adoption.persist_task.take_if(|pending| *pending == task);
        }
        self.finish_adoptions(cx);
    }

    /// Completes the adoptions whose writes are synced.
    fn finish_adoptions(&mut self, cx: &mut Context) {
        let is_synced = |adoption: &mut PendingAdoption| {
            adoption.persist_task.is_none() && adoption.adopt_task.is_none()
        };
        let synced: Vec<_> = self.adoptions.extract_if(.., is_synced).collect();
        for adoption in synced {
            self.finish_adoption(cx, adoption);
        }
        cx.request_replica_scan();
    }

    fn finish_adoption(&mut self, cx: &mut Context, mut adoption: PendingAdoption) {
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
                if is_current && self.following[slot] != Some(ballot) {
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
