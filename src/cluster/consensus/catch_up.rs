//! R2, how a replica or learner that lacks what the owner has comes to have it: a copy from the owner,
//! which goes on serving, and from there on its commits (R1).
//!
//! It leaves out the copy itself. Invariant: a copy is installed only if nothing above its reign was
//! promised or chosen since, and only the one that was asked for in this life (R5) and on this
//! connection (R6); what was missed in between makes it start anew. It never replaces a state that has
//! become the owner's without it, which may be further.

use std::collections::{BTreeMap, BTreeSet};

use super::event::{CaughtUpSlot, TaskId};
use super::machine::Consensus;
use super::message::{ConsensusMessage, SlotRejection};
use super::outbox::ToInstall;
use super::proposer::{MoveProgress, MoveStage};
use super::slot_table::SlotTable;
use crate::types::{Epoch, MonoTime, NodeId, SLOT_COUNT, Slot, SlotSet};

/// A copy under way.
#[derive(Debug)]
struct Copying {
    from: NodeId,
    /// Each slot and the reign whose state is copied.
    slots: BTreeMap<Slot, Epoch>,
    /// Those of which a commit was missed meanwhile.
    spoiled: SlotSet,
}

/// Since when a slot waits, and for what.
#[derive(Debug, Clone, Copy, Default)]
struct Wait {
    failures: u8,
    /// No copy before this time.
    not_before: MonoTime,
    /// When its owner is told that this node has promised more than its reign.
    deaf_at: Option<MonoTime>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct CatchUps {
    copying: BTreeMap<TaskId, Copying>,
    installing: BTreeMap<TaskId, Vec<(Slot, Epoch)>>,
    /// The slots of both.
    busy: SlotSet,
    waits: Vec<Wait>,
}

impl CatchUps {
    pub(super) fn new() -> Self {
        Self {
            copying: BTreeMap::new(),
            installing: BTreeMap::new(),
            busy: SlotSet::EMPTY,
            waits: vec![Wait::default(); usize::from(SLOT_COUNT)],
        }
    }

    /// Whether a state is being installed.
    pub(super) fn is_installing(&self, slot: Slot) -> bool {
        let installing = self.installing.values().flatten();
        self.busy.contains(slot) && installing.map(|it| it.0).any(|it| it == slot)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.copying.is_empty() && self.installing.is_empty()
    }

    pub(super) fn progress(&self, me: NodeId) -> impl Iterator<Item = MoveProgress> {
        self.copying.values().map(move |it| MoveProgress {
            from: it.from,
            to: me,
            slots: it.slots.len(),
            stage: MoveStage::CatchUp,
        })
    }

    /// R6: what was asked of `peer` does not come any more.
    pub(super) fn lose(&mut self, peer: NodeId) {
        let of_peer = |it: &&Copying| it.from == peer;
        let lost = self.copying.values().filter(of_peer);
        for slot in lost.flat_map(|it| it.slots.keys()) {
            self.busy.remove(*slot);
        }
        self.copying.retain(|_, it| it.from != peer);
    }

    /// A register has changed: a copy of an older reign is of no use.
    pub(super) fn obey(&mut self, ledger: &SlotTable, slot: Slot) {
        let chosen = ledger.chosen(slot).map(|it| it.epoch);
        self.abandon(slot, |epoch| Some(epoch) != chosen);
    }

    /// The state of a slot goes: a copy may be no more than word that it is what the owner has.
    pub(super) fn state_goes(&mut self, slot: Slot) {
        self.abandon(slot, |_| true);
    }

    fn abandon(&mut self, slot: Slot, is_useless: impl Fn(Epoch) -> bool) {
        if !self.busy.contains(slot) {
            return;
        }
        for copying in self.copying.values_mut() {
            if copying.slots.get(&slot).is_some_and(|it| is_useless(*it)) {
                copying.slots.remove(&slot);
                self.busy.remove(slot);
            }
        }
    }

    /// A commit of `owner` was missed.
    fn spoil(&mut self, owner: NodeId, slot: Slot) {
        for copying in self.copying.values_mut() {
            if copying.from == owner && copying.slots.contains_key(&slot) {
                copying.spoiled.insert(slot);
            }
        }
    }

    fn failed(&mut self, ledger: &mut SlotTable, slot: Slot) {
        let Some(wait) = self.waits.get_mut(slot.index()) else {
            return;
        };
        wait.failures = wait.failures.saturating_add(1);
        let after = ledger.settings.backoff(wait.failures);
        let after = ledger.jitter.add_to(after);
        wait.not_before = ledger.now.plus(after);
        ledger.out.wake(wait.not_before);
    }

    fn calm(&mut self, slot: Slot) {
        if let Some(wait) = self.waits.get_mut(slot.index()) {
            *wait = Wait::default();
        }
    }

    fn may_begin(&self, now: MonoTime, slot: Slot) -> bool {
        let wait = self.waits.get(slot.index());
        !self.busy.contains(slot) && wait.is_none_or(|it| it.not_before <= now)
    }

    /// Whether the owner of a slot is to be told that this node is deaf to it, and now.
    fn is_deaf_for_long(&mut self, ledger: &SlotTable, slot: Slot) -> bool {
        let Some(wait) = self.waits.get_mut(slot.index()) else {
            return false;
        };
        let next = ledger.now.plus(ledger.settings.preempted_timeout);
        let due = *wait.deaf_at.get_or_insert(next) <= ledger.now;
        if due {
            wait.deaf_at = Some(next);
        }
        due
    }
}

impl Consensus {
    /// Slots that do not follow `owner` any more. One that was taken over may go on committing for a while:
    /// what follows the new owner, or is copied from it, lacks nothing of that.
    pub(super) fn on_behind(&mut self, owner: NodeId, slots: &SlotSet) {
        for slot in slots.iter() {
            let followed = self.following.epoch(slot);
            if followed.is_some_and(|it| it.node == owner) {
                self.following.clear(slot);
            }
            self.catch_ups.spoil(owner, slot);
        }
        self.recheck = true;
    }

    /// Copies have come: those that still count are installed.
    pub(super) fn on_caught_up(&mut self, task: TaskId, slots: &[CaughtUpSlot]) {
        let Some(copying) = self.catch_ups.copying.remove(&task) else {
            return;
        };
        for (slot, epoch) in copying.slots {
            self.catch_ups.busy.remove(slot);
            let copied = slots.iter().find(|it| it.slot == slot);
            let copied = copied.filter(|it| it.position.epoch == epoch);
            let Some(copied) = copied.filter(|_| !copying.spoiled.contains(slot)) else {
                self.catch_ups.failed(&mut self.ledger, slot);
                continue;
            };
            if !self.may_install(slot, epoch) {
                continue;
            }
            let ledger = &mut self.ledger;
            ledger.take_in(slot, epoch);
            let task = ledger.out.install(
                epoch,
                ToInstall {
                    slot,
                    origin: copied.source,
                    n: copied.position.index,
                    clock: copied.clock,
                    vouched: None,
                },
            );
            self.catch_ups.busy.insert(slot);
            // Those of several reigns are several effects.
            let installing = self.catch_ups.installing.entry(task).or_default();
            installing.push((slot, epoch));
        }
        self.recheck = true;
    }

    /// R2: nothing higher is promised, this is still the owner's reign, and the state here has not become
    /// the owner's while the copy was on its way, nor may be about to. Such a state takes in commits and
    /// acknowledges them, and a copy that began before would take them back. It lacks nothing; if it does
    /// not become the owner's after all, or falls behind, it is copied anew.
    fn may_install(&self, slot: Slot, epoch: Epoch) -> bool {
        let register = self.ledger.register(slot);
        register.promised <= epoch
            && register.chosen.is_some_and(|it| it.epoch == epoch)
            && self.ledger.should_hold(slot)
            && self.following.epoch(slot) != Some(epoch)
            && !self.is_becoming(slot)
            && !self.is_busy(slot)
    }

    /// The states are whole: their slots follow.
    pub(super) fn on_caught_up_installed(&mut self, task: TaskId) {
        let Some(installed) = self.catch_ups.installing.remove(&task) else {
            return;
        };
        for (slot, epoch) in installed {
            self.catch_ups.busy.remove(slot);
            let ledger = &mut self.ledger;
            // What does not hold any more is drawn from the register anew.
            ledger.changed.insert(slot);
            let register = ledger.register(slot);
            let current = register.promised <= epoch
                && register.is_complete()
                && register.chosen.is_some_and(|it| it.epoch == epoch)
                && ledger.peers.contains(&epoch.node);
            if current {
                self.catch_ups.calm(slot);
                self.following.follow(ledger, slot, epoch);
            }
            if !ledger.should_hold(slot) {
                ledger.leaving.insert(slot);
            }
        }
        self.recheck = true;
    }

    /// Begins the copies that are due: of the replicas before the learners, one from an owner at a
    /// time.
    pub(super) fn begin_catch_ups(&mut self) {
        let mut due: BTreeMap<NodeId, [Vec<(Slot, Epoch)>; 2]> = BTreeMap::new();
        let mut deaf: BTreeMap<(NodeId, Epoch), Vec<SlotRejection>> = BTreeMap::new();
        for slot in self.ledger.held.clone().iter() {
            let Some((owner, epoch)) = self.lacks(slot) else {
                continue;
            };
            let register = self.ledger.register(slot);
            if register.promised > epoch {
                let refused = SlotRejection {
                    slot,
                    promised: register.promised,
                    chosen: register.chosen,
                };
                // Its own ballots an owner knows, and is waiting for the answers to this one.
                let is_news = register.promised.node != owner;
                if is_news && self.catch_ups.is_deaf_for_long(&self.ledger, slot) {
                    deaf.entry((owner, epoch)).or_default().push(refused);
                }
            } else if self.catch_ups.may_begin(self.ledger.now, slot) {
                let member = register
                    .chosen
                    .is_some_and(|it| it.replicas.contains(self.ledger.me));
                let [members, learners] = due.entry(owner).or_default();
                if member { members } else { learners }.push((slot, epoch));
            }
        }
        self.tell_deaf(deaf);
        for (owner, [members, learners]) in due {
            self.copy_from(owner, members.into_iter().chain(learners));
        }
    }

    /// From whom this node lacks a slot that it should hold for another, and of which reign.
    fn lacks(&self, slot: Slot) -> Option<(NodeId, Epoch)> {
        let ledger = &self.ledger;
        let chosen = ledger.chosen(slot)?;
        let lacks = self.following.epoch(slot) != Some(chosen.epoch)
            && ledger.peers.contains(&chosen.owner)
            && !self.is_busy(slot)
            && !self.is_becoming(slot);
        lacks.then_some((chosen.owner, chosen.epoch))
    }

    fn copy_from(&mut self, owner: NodeId, slots: impl Iterator<Item = (Slot, Epoch)>) {
        let catch_ups = &mut self.catch_ups;
        let running: BTreeSet<NodeId> = catch_ups.copying.values().map(|it| it.from).collect();
        let settings = &self.ledger.settings;
        if running.contains(&owner) || running.len() >= settings.max_concurrent_catch_ups {
            return;
        }
        let slots: Vec<(Slot, Epoch)> = slots.take(settings.max_catch_up_slots).collect();
        if slots.is_empty() {
            return;
        }
        for (slot, _) in &slots {
            catch_ups.busy.insert(*slot);
        }
        let task = self.ledger.out.catch_up(owner, slots.clone());
        let copying = Copying {
            from: owner,
            slots: slots.into_iter().collect(),
            spoiled: SlotSet::EMPTY,
        };
        catch_ups.copying.insert(task, copying);
    }

    /// Tells owners that this node has promised more than their reigns, as a refused seal would: only
    /// a new reign of theirs will be heard here (liveness).
    fn tell_deaf(&mut self, deaf: BTreeMap<(NodeId, Epoch), Vec<SlotRejection>>) {
        for ((owner, ballot), refused) in deaf {
            let message = ConsensusMessage::Promise {
                ballot,
                slots: Vec::new(),
                rejected: refused,
            };
            self.ledger.out.answer(owner, message);
        }
    }
}
