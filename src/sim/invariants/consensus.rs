//! Checks the effects of consensus against the nodes' disks (I4, O5).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::cluster::consensus::{AcceptorState, ConsensusEffect, ConsensusMessage};
use crate::sim::disk::Disk;
use crate::sim::recorder::violation;
use crate::types::{Epoch, NodeId, Slot, SlotConfig};

#[derive(Debug, Default)]
pub(in crate::sim) struct ConsensusChecker {
    disks: BTreeMap<NodeId, Rc<RefCell<Disk>>>,
    /// Every configuration that some node has taken to be chosen, by version.
    chosen: BTreeMap<(Slot, u64), SlotConfig>,
    /// The highest ballot that each node has told another node it has promised.
    promised: BTreeMap<(NodeId, Slot), Epoch>,
    served: BTreeSet<(Slot, Epoch)>,
}

impl ConsensusChecker {
    pub(in crate::sim) fn chosen(&self, slot: Slot) -> Option<SlotConfig> {
        let mut versions = self.chosen.range((slot, 0)..=(slot, u64::MAX));
        versions.next_back().map(|(_, config)| *config)
    }

    /// The number of configurations chosen so far, over all slots.
    pub(in crate::sim) fn reconfigurations(&self) -> usize {
        self.chosen.len()
    }

    /// Checks that a node starts with every promise that it has made.
    pub(in crate::sim) fn on_start(&mut self, disk: &Rc<RefCell<Disk>>) {
        let node = disk.borrow().node().expect("the disk is initialized");
        self.disks.insert(node, Rc::clone(disk));
        let promises = self.promised.iter().filter(|((of, _), _)| *of == node);
        for (&(_, slot), &ballot) in promises {
            self.check_synced(node, slot, ballot, "restarted");
        }
    }

    /// Checks an effect that `node` is about to execute.
    pub(in crate::sim) fn check(&mut self, node: NodeId, effect: &ConsensusEffect) {
        match effect {
            ConsensusEffect::Send { message, .. } => self.check_message(node, message),
            ConsensusEffect::Announce { records } => {
                for record in records {
                    self.check_chosen(node, record.slot, record.chosen);
                }
            }
            ConsensusEffect::Serve { slots } => {
                for &(slot, config) in slots {
                    self.check_chosen(node, slot, config);
                    if !self.served.insert((slot, config.epoch)) {
                        let epoch = config.epoch;
                        let details = format!("{node} serves slot {slot} at {epoch} again");
                        violation("O5: an epoch is served once", details);
                    }
                }
            }
            _ => {}
        }
    }

    fn check_message(&mut self, node: NodeId, message: &ConsensusMessage) {
        let (ballot, slots): (_, Vec<_>) = match message {
            ConsensusMessage::Promise { ballot, slots, .. } => {
                (*ballot, slots.iter().map(|promise| promise.slot).collect())
            }
            ConsensusMessage::Accepted { ballot, slots, .. } => (*ballot, slots.iter().collect()),
            _ => return,
        };
        for slot in slots {
            let highest = self.promised.entry((node, slot)).or_default();
            *highest = ballot.max(*highest);
            let highest = *highest;
            self.check_synced(node, slot, highest, "replied");
        }
    }

    fn check_synced(&self, node: NodeId, slot: Slot, ballot: Epoch, action: &str) {
        let synced = self.synced_state(node, slot).promised;
        if synced < ballot {
            violation(
                "I4: promises are durable",
                format!(
                    "{node} promised {ballot} for slot {slot}, but {action} with {synced} on disk"
                ),
            );
        }
    }

    fn check_chosen(&mut self, node: NodeId, slot: Slot, config: SlotConfig) {
        match self.chosen.insert((slot, config.version), config) {
            Some(known) if known == config => {}
            Some(known) => violation(
                "I4: one configuration per version",
                format!("slot {slot} has both {known:?} and, on {node}, {config:?}"),
            ),
            None => self.check_quorum(node, slot, config),
        }
    }

    /// Checks that a quorum of the previous replicas has accepted a new configuration. They may have
    /// accepted it again under a higher ballot since, or learned that it is chosen.
    fn check_quorum(&self, node: NodeId, slot: Slot, config: SlotConfig) {
        // The first version and a forced recovery have no predecessor.
        let Some(base) = self.chosen.get(&(slot, config.version - 1)) else {
            return;
        };
        let has_accepted = |&&replica: &&NodeId| {
            let state = self.synced_state(replica, slot);
            state.version() >= config.version
                || state.accepted.is_some_and(|(_, value)| value == config)
        };
        let acceptors = base.replicas.as_slice().iter().filter(has_accepted);
        if acceptors.count() < base.replicas.quorum() {
            violation(
                "I4: a quorum chooses",
                format!("{node} takes {config:?} of slot {slot} as chosen after {base:?}"),
            );
        }
    }

    fn synced_state(&self, node: NodeId, slot: Slot) -> AcceptorState {
        self.disks[&node].borrow().synced_acceptor_state(slot)
    }
}
