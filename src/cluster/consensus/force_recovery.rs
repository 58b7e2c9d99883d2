//! What the operator's word does: slots of a node that is gone for good start empty, in
//! quarantine, at the node that is told; from there they move to their targets like any others.
//!
//! One node is told, and takes them all, whatever its targets are. Were several told, each for the
//! slots that it thinks are its own, two whose targets differ would both take a slot, with no
//! majority to decide between them. Only a node that sees all others is told. If two such are told at the
//! same moment, both take it, and one yields when it hears of the other: they do not jump equally far.
//!
//! The operator stands in for the majority that cannot answer any more, and nothing checks the word. If
//! the node is not gone but only out of sight, it goes on granting what it owns until it hears of the new
//! configuration, and both together may grant more than a limit. So: only a node that is not connected,
//! only slots whose replicas are all gone (of several each must have been vouched for in this life, but
//! this node itself, which alone is no majority), and a version and a ballot far above all that the node
//! may reach by restarting alone, so that it yields as soon as it hears of them. Grants that it knew of
//! are forgotten; the quarantine of one window makes up for them.

use std::collections::BTreeSet;

use super::event::{DataSource, TaskId};
use super::ignored::IgnoreReason;
use super::machine::Consensus;
use super::outbox::ToInstall;
use crate::types::{Epoch, NodeId, Replicas, Slot, SlotConfig, SlotSet, SlotTime};

/// How far above the last known the version and the ballot are at least: far more than a lone node uses
/// up by restarting.
pub(super) const FORCED_JUMP: u64 = 1 << 20;

/// Slots that are being installed on the operator's word.
#[derive(Debug)]
pub(super) struct Vouched {
    pub(super) ballot: Epoch,
    pub(super) slots: SlotSet,
    chosen: Vec<(Slot, SlotConfig)>,
}

impl Consensus {
    /// The operator vouches that `gone` is gone.
    pub(super) fn vouch(&mut self, gone: NodeId) {
        if gone == self.ledger.me || self.ledger.peers.contains(&gone) {
            self.ledger.refusals.record(IgnoreReason::NodeAlive);
            return;
        }
        self.gone.insert(gone);
        self.forget_gone_without_slots();
        let orphaned = |slot: &Slot| {
            let chosen = self.ledger.chosen(*slot);
            chosen.is_some_and(|it| {
                it.replicas.contains(gone) && self.is_orphaned(&it.replicas, &self.gone)
            })
        };
        let orphaned: Vec<Slot> = Slot::all().filter(orphaned).collect();
        if orphaned.is_empty() {
            return;
        }
        // Of two that are told at once one must be ahead by version and by epoch, whatever moves since.
        let before = self.ledger.peers.range(..self.ledger.me);
        let jump = before.fold(FORCED_JUMP, |jump, _| jump.saturating_add(FORCED_JUMP));
        self.ledger.skip_ballots(jump);
        let ballot = self.ledger.next_ballot();
        let mut vouched: Option<(TaskId, Vouched)> = None;
        for slot in orphaned {
            self.coordinator.abandon(slot);
            if let Some((task, configuration)) = self.install_vouched(slot, ballot) {
                let (_, vouched) = vouched.get_or_insert_with(|| (task, Vouched::new(ballot)));
                vouched.slots.insert(slot);
                vouched.chosen.push((slot, configuration));
            }
        }
        self.vouched.extend(vouched);
    }

    /// Who is gone is remembered while a slot names it, since the slot's other replicas may go later. Nobody else
    /// is: in a long life thousands go.
    fn forget_gone_without_slots(&mut self) {
        let chosen = Slot::all().filter_map(|slot| self.ledger.chosen(slot));
        let named = chosen.flat_map(|it| it.replicas.as_slice());
        let named: BTreeSet<NodeId> = named.copied().collect();
        self.gone.retain(|it| named.contains(it));
    }

    /// Whether any slot would start empty here if the operator vouched that all these are gone.
    pub(crate) fn would_force_recover(&self, gone: &BTreeSet<NodeId>) -> bool {
        let mut chosen = Slot::all().filter_map(|slot| self.ledger.chosen(slot));
        chosen.any(|it| self.is_orphaned(&it.replicas, gone))
    }

    /// Whether nobody is left of a slot's replicas but perhaps this node, which is no majority: as long
    /// as another is left, that one may know more.
    fn is_orphaned(&self, replicas: &Replicas, gone: &BTreeSet<NodeId>) -> bool {
        let nodes = replicas.as_slice();
        let lost = nodes.iter().filter(|it| gone.contains(it)).count();
        let left = nodes.iter().filter(|it| !gone.contains(it));
        lost >= replicas.quorum() && left.into_iter().all(|it| *it == self.ledger.me)
    }

    fn install_vouched(&mut self, slot: Slot, ballot: Epoch) -> Option<(TaskId, SlotConfig)> {
        let ledger = &mut self.ledger;
        let base = *ledger.chosen(slot)?;
        let configuration = SlotConfig {
            // By the ballot, so that the newer of two is so by both.
            version: base.version.checked_add(FORCED_JUMP)?.max(ballot.counter),
            epoch: ballot,
            owner: ledger.me,
            replicas: Replicas::single(ledger.me),
        };
        ledger.promise(slot, ballot)?;
        let task = ledger.out.install(
            ballot,
            ToInstall {
                slot,
                origin: DataSource::Lost,
                n: 0,
                clock: SlotTime::ZERO,
                vouched: Some(configuration),
            },
        );
        Some((task, configuration))
    }

    /// What was vouched for is installed: only now it is known as chosen, told, and served.
    pub(super) fn on_vouched_installed(&mut self, task: TaskId) {
        let Some(vouched) = self.vouched.remove(&task) else {
            return;
        };
        for (slot, chosen) in vouched.chosen {
            let ledger = &mut self.ledger;
            ledger.changed.insert(slot);
            // T8 holds here too.
            let register = ledger.register(slot);
            if register.promised != vouched.ballot
                || !register.agrees_with(&chosen)
                || !ledger.learn(slot, chosen)
            {
                continue;
            }
            ledger.set_complete(slot, true);
            ledger.out.tell(slot);
            ledger.out.serve(slot, chosen.epoch);
            self.owner.serve(slot, chosen.epoch);
        }
    }
}

impl Vouched {
    const fn new(ballot: Epoch) -> Self {
        Self {
            ballot,
            slots: SlotSet::EMPTY,
            chosen: Vec::new(),
        }
    }
}
