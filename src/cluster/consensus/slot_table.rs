//! What all parts of the room share: the registers of this node, the highest counter seen, who is
//! connected, and what is to be done.
//!
//! A register changes in memory at once, since a promise that is not yet synced only refuses more;
//! but what rests on it is said only when its write is synced (R3, R4). Every change marks its slot,
//! and the step is not over before `ownership` has drawn the consequences for all that are marked.

use std::collections::BTreeSet;

use super::acceptor::PendingReply;
use super::anti_entropy::Digest;
use super::config::{ConsensusConfig, Jitter, MAX_COUNTER_JUMP, MAX_PLAUSIBLE_COUNTER};
use super::event::TaskId;
use super::ignored::{IgnoreReason, IgnoredCounts};
use super::outbox::Outbox;
use super::state::{AcceptorState, Completeness, is_well_formed};
use crate::types::{Epoch, MonoTime, NodeId, Replicas, SLOT_COUNT, Slot, SlotConfig, SlotSet};

const UNKNOWN: &AcceptorState = &AcceptorState {
    promised: Epoch::ZERO,
    chosen: None,
    accepted: None,
    completeness: Completeness::Invalid,
};

/// See the module.
#[derive(Debug)]
pub(super) struct SlotTable {
    pub(super) me: NodeId,
    pub(super) now: MonoTime,
    pub(super) settings: ConsensusConfig,
    pub(super) out: Outbox,
    pub(super) refusals: IgnoredCounts,
    pub(super) jitter: Jitter,
    /// Who is connected.
    pub(super) peers: BTreeSet<NodeId>,
    /// Who was taken out for good.
    pub(super) removed: BTreeSet<NodeId>,
    /// Answers that wait for the disk.
    pub(super) owed: Vec<PendingReply>,
    /// Slots of which something has changed in this step.
    pub(super) changed: SlotSet,
    /// Slots whose newest configuration names others, and whose state has not been dropped yet.
    pub(super) leaving: SlotSet,
    pub(super) registers: Vec<AcceptorState>,
    /// Of each slot, who should hold it; the first should own it. None before that was told.
    pub(super) targets: Vec<Replicas>,
    /// Slots that several nodes hold, or should hold: all others have no replicas to look after.
    pub(super) replicated: SlotSet,
    /// Slots that this node owns, as far as it knows.
    pub(super) owned: SlotSet,
    /// Slots that others own and this node should hold, too.
    pub(super) held: SlotSet,
    digest: Digest,
    counter: u64,
    /// Those of the first and the last ballot of this life.
    made: Option<(u64, u64)>,
}

impl SlotTable {
    pub(super) fn new(
        me: NodeId,
        registers: Vec<Option<AcceptorState>>,
        settings: ConsensusConfig,
        seed: u64,
    ) -> Self {
        let stored = registers.into_iter().map(Option::unwrap_or_default);
        let mut registers: Vec<AcceptorState> = stored.collect();
        registers.resize(usize::from(SLOT_COUNT), AcceptorState::default());
        let counter = registers.iter().map(Self::counter_in).max().unwrap_or(0);
        let mut ledger = Self {
            me,
            now: MonoTime::default(),
            settings,
            out: Outbox::default(),
            refusals: IgnoredCounts::default(),
            jitter: Jitter::new(seed),
            peers: BTreeSet::new(),
            removed: BTreeSet::new(),
            owed: Vec::new(),
            changed: SlotSet::EMPTY,
            leaving: SlotSet::EMPTY,
            registers,
            targets: Vec::new(),
            replicated: SlotSet::EMPTY,
            owned: SlotSet::EMPTY,
            held: SlotSet::EMPTY,
            digest: Digest::default(),
            counter,
            made: None,
        };
        Slot::all().for_each(|slot| ledger.note_replicas(slot));
        ledger
    }

    fn counter_in(register: &AcceptorState) -> u64 {
        let chosen = register.chosen.map_or(0, |it| it.epoch.counter);
        let accepted = register.accepted.map_or(0, |it| it.0.counter);
        register.promised.counter.max(chosen).max(accepted)
    }

    /// The hashes by which other nodes see whether their records differ.
    pub(super) fn digest(&mut self) -> Vec<u64> {
        self.digest.of(&self.registers)
    }

    pub(super) fn register(&self, slot: Slot) -> &AcceptorState {
        self.registers.get(slot.index()).unwrap_or(UNKNOWN)
    }

    /// What is known to be chosen of a slot.
    pub(super) fn chosen(&self, slot: Slot) -> Option<&SlotConfig> {
        self.register(slot).chosen.as_ref()
    }

    /// Whether this node is the owner, as far as it knows.
    pub(super) fn is_owner(&self, slot: Slot) -> bool {
        self.owned.contains(slot)
    }

    /// Takes new targets of all slots.
    pub(super) fn retarget(&mut self, targets: Vec<Replicas>) {
        let old = std::mem::replace(&mut self.targets, targets);
        for slot in Slot::all() {
            if old.get(slot.index()) != self.targets.get(slot.index()) {
                self.note_replicas(slot);
            }
        }
    }

    /// Draws from a slot's register and targets in which sets it is: most looks are for slots of one of
    /// them, and a look at all slots for each message would be a quarter of what it costs to move them.
    fn note_replicas(&mut self, slot: Slot) {
        let wanted = !self.wanted_replicas(slot).as_slice().is_empty();
        let chosen = self.chosen(slot);
        let replicated = chosen.is_some_and(|it| wanted || it.replicas.quorum() > 1);
        let owned = chosen.is_some_and(|it| it.owner == self.me);
        let held = !owned && self.should_hold(slot);
        self.replicated.set(slot, replicated);
        self.owned.set(slot, owned);
        self.held.set(slot, held);
    }

    /// Who should hold a slot beside its owner: nobody where one replica is wanted, since a slot of
    /// one replica is moved whole.
    pub(super) fn wanted_replicas(&self, slot: Slot) -> Replicas {
        let targets = self.targets.get(slot.index()).copied().unwrap_or_default();
        if targets.as_slice().len() > 1 {
            targets
        } else {
            Replicas::default()
        }
    }

    /// Whether this node should hold the state of a slot: it is one of its replicas, or shall be.
    pub(super) fn should_hold(&self, slot: Slot) -> bool {
        let chosen = self.chosen(slot);
        let named = chosen.is_some_and(|it| it.replicas.contains(self.me));
        named || (chosen.is_some() && self.wanted_replicas(slot).contains(self.me))
    }

    /// A ballot above all seen. Its promise to this node itself is synced before it is told to
    /// anyone, so that it is never used twice.
    pub(super) fn next_ballot(&mut self) -> Epoch {
        self.counter = self.counter.saturating_add(1);
        let (first, _) = self.made.unwrap_or((self.counter, self.counter));
        self.made = Some((first, self.counter));
        Epoch {
            counter: self.counter,
            node: self.me,
        }
    }

    /// Whether a ballot of this node may be one that it has made in this life: answers to it that nobody
    /// waits for are late.
    pub(super) fn has_made(&self, ballot: Epoch) -> bool {
        self.made
            .is_some_and(|(first, last)| (first..=last).contains(&ballot.counter))
    }

    /// Leaves out numbers, so that the next ballot is above what others may have used unheard.
    pub(super) fn skip_ballots(&mut self, count: u64) {
        self.counter = self.counter.saturating_add(count);
    }

    /// Takes note of a counter that was heard, if it can be.
    pub(super) fn heard(&mut self, epoch: Epoch) -> bool {
        let near = self.counter.saturating_add(MAX_COUNTER_JUMP);
        let may = epoch.counter <= near.max(MAX_PLAUSIBLE_COUNTER);
        if may {
            self.counter = self.counter.max(epoch.counter);
        } else {
            self.refusals.record(IgnoreReason::ImplausibleCounter);
        }
        may
    }

    /// R3, on one register; the write that must be synced before it counts.
    pub(super) fn promise(&mut self, slot: Slot, ballot: Epoch) -> Option<TaskId> {
        let register = self.registers.get_mut(slot.index())?;
        register.promise(ballot).then(|| {
            self.changed.insert(slot);
            self.out.persist(slot)
        })
    }

    /// R4, on one register, without the write: the caller sees to it.
    pub(super) fn accept(
        &mut self,
        slot: Slot,
        ballot: Epoch,
        base: SlotConfig,
        proposed: SlotConfig,
    ) -> bool {
        let was_replica = self.is_one_of_several(slot);
        let Some(register) = self.registers.get_mut(slot.index()) else {
            return false;
        };
        let news = register.version() < base.version;
        let accepted = register.accept(ballot, base, proposed);
        if accepted {
            self.changed.insert(slot);
            if news {
                self.note_chosen(slot, base, was_replica);
            }
        }
        accepted
    }

    /// Takes note of a configuration that is chosen, if it is news.
    pub(super) fn learn(&mut self, slot: Slot, chosen: SlotConfig) -> bool {
        let was_replica = self.is_one_of_several(slot);
        let Some(register) = self.registers.get_mut(slot.index()) else {
            return false;
        };
        let news = register.learn(chosen);
        if news {
            self.changed.insert(slot);
            self.out.persist(slot);
            self.note_chosen(slot, chosen, was_replica);
        }
        news
    }

    /// Whether this node is one of several replicas: it may hold something even if it is not whole.
    fn is_one_of_several(&self, slot: Slot) -> bool {
        let chosen = self.chosen(slot);
        chosen.is_some_and(|it| it.replicas.quorum() > 1 && it.replicas.contains(self.me))
    }

    fn note_chosen(&mut self, slot: Slot, chosen: SlotConfig, was_replica: bool) {
        self.out.announce(slot);
        self.digest.forget(slot);
        self.note_replicas(slot);
        // R8: another's now. Until then the state may be the only one of a configuration that this
        // node proposed and does not know the fate of.
        if chosen.replicas.contains(self.me) {
            self.leaving.remove(slot);
        } else if was_replica || self.register(slot).has_data() {
            self.leaving.insert(slot);
        }
    }

    /// Like [`SlotTable::learn`], for what another node says.
    pub(super) fn hear(&mut self, slot: Slot, chosen: SlotConfig) -> bool {
        if !is_well_formed(&chosen) {
            self.refusals.record(IgnoreReason::MalformedConfiguration);
            return false;
        }
        if !self.register(slot).agrees_with(&chosen) {
            self.refusals.record(IgnoreReason::Contradiction);
            return false;
        }
        self.heard(chosen.epoch) && self.learn(slot, chosen)
    }

    /// R2: a whole state of `epoch` is being installed. The write is that of the install.
    pub(super) fn take_in(&mut self, slot: Slot, epoch: Epoch) {
        if let Some(register) = self.registers.get_mut(slot.index()) {
            register.promised = register.promised.max(epoch);
            register.set_complete(true);
            self.changed.insert(slot);
        }
    }

    /// Says whether the state that goes with a register is whole, and returns its write.
    pub(super) fn set_complete(&mut self, slot: Slot, complete: bool) {
        if let Some(register) = self.registers.get_mut(slot.index()) {
            register.set_complete(complete);
        }
    }
}
