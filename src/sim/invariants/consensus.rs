//! Checks the effects of consensus against the nodes' disks and tables. Rule codes refer to the
//! list in [`ratelimit_cluster::consensus`].

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Weak};

use ratelimit_cluster::consensus::{
    AcceptorState, ConsensusEffect, ConsensusMessage, InstallRequest, SlotPromise,
};
use ratelimit_core::protocol::provisional::NeededCommit;
use ratelimit_core::types::{Epoch, NodeId, Position, Slot, SlotConfig, SlotTime};
use ratelimit_engine::Engine;
use ratelimit_engine::slots::SlotSource;

use super::erased::ForgottenVotes;
use crate::hardware::disk::Disk;
use crate::recorder::violation;

#[derive(Debug, Default)]
pub(crate) struct ConsensusChecker {
    disks: BTreeMap<NodeId, Rc<RefCell<Disk>>>,
    engines: BTreeMap<NodeId, Weak<Engine>>,
    /// The nodes whose disks were destroyed or rolled back.
    lost: BTreeSet<NodeId>,
    /// A node that may take part although its disk was rolled back, and what it has forgotten.
    restored: Option<NodeId>,
    forgotten: BTreeMap<Slot, ForgottenVotes>,
    /// Every configuration that some node has taken to be chosen, by version.
    chosen: BTreeMap<(Slot, u64), SlotConfig>,
    /// The highest ballot that each node has sent in a promise.
    promised: BTreeMap<(NodeId, Slot), Epoch>,
    /// The promises sent for each ballot, whether or not they have arrived.
    promises: BTreeMap<(Slot, Epoch), BTreeMap<NodeId, SlotPromise>>,
    /// The position of the data that each ballot's proposer has requested.
    fetched: BTreeMap<(Slot, Epoch), Position>,
    served: BTreeSet<(Slot, Epoch)>,
    /// Whether the operator has ever asked for one replica.
    may_unreplicate: bool,
}

impl ConsensusChecker {
    pub(crate) fn chosen(&self, slot: Slot) -> Option<SlotConfig> {
        let mut versions = self.chosen.range((slot, 0)..=(slot, u64::MAX));
        versions.next_back().map(|(_, config)| *config)
    }

    /// The number of configurations chosen so far, over all slots.
    pub(crate) fn reconfigurations(&self) -> usize {
        self.chosen.len()
    }

    /// The ballot of each round that has succeeded, with the number of slots that it has changed.
    pub(crate) fn rounds(&self) -> BTreeMap<Epoch, usize> {
        let mut rounds = BTreeMap::new();
        for config in self.chosen.values() {
            *rounds.entry(config.epoch).or_default() += 1;
        }
        rounds
    }

    /// Checks that a node starts with every promise that it has made.
    pub(crate) fn on_start(&mut self, disk: &Rc<RefCell<Disk>>) {
        let node = disk.borrow().node().expect("the disk is initialized");
        if self.lost.contains(&node) {
            return;
        }
        self.disks.insert(node, Rc::clone(disk));
        let promises = self.promised.iter().filter(|((of, _), _)| *of == node);
        for (&(_, slot), &ballot) in promises {
            self.check_synced(node, slot, ballot, "restarted");
        }
    }

    /// Checks that a node which has lost power distrusts its copies of shared slots.
    pub(crate) fn on_recovered(&mut self, engine: &Arc<Engine>) {
        let node = engine.info().node;
        self.engines.insert(node, Arc::downgrade(engine));
        if self.lost.contains(&node) || !self.disks[&node].borrow().was_opened_after_power_loss() {
            return;
        }

        for slot in engine.table().slots().local().iter() {
            let state = self.synced_state(node, slot);
            let epoch = engine.table().slots().position(slot).epoch;
            let is_follower = epoch != Epoch::ZERO && epoch.node != node;
            let is_replicated = state
                .chosen
                .is_some_and(|chosen| chosen.replicas.quorum() > 1);
            if (is_follower || is_replicated) && state.is_complete() {
                let details = format!("{node} lost power, but trusts slot {slot} at {epoch}");
                violation("R5: truncated data is marked", details);
            }
        }
    }

    pub(crate) const fn on_replica_count_requested(&mut self, replicas: u8) {
        self.may_unreplicate |= replicas == 1;
    }

    pub(crate) fn on_disk_lost(&mut self, node: NodeId) {
        self.lost.insert(node);
    }

    /// `original` was the node's disk until a backup replaced it.
    pub(crate) fn on_disk_restored(&mut self, node: NodeId, original: Disk) {
        self.on_disk_lost(node);
        self.disks.insert(node, Rc::new(RefCell::new(original)));
    }

    /// Like [`Self::on_disk_restored`], if the peers may not notice. The checker forgets what the
    /// node has forgotten, and holds it to all rules from there on.
    pub(crate) fn on_unnoticed_restore(
        &mut self,
        node: NodeId,
        original: &Disk,
    ) -> BTreeMap<Slot, ForgottenVotes> {
        self.restored = Some(node);
        for slot in Slot::all() {
            let kept = self.synced_state(node, slot);
            self.promised.insert((node, slot), kept.promised);
            self.served
                .retain(|&(of, epoch)| of != slot || epoch.node != node || epoch <= kept.promised);

            let later = self
                .chosen
                .range((slot, kept.version() + 1)..=(slot, u64::MAX));
            let chosen: Vec<SlotConfig> = later.map(|(_, config)| *config).collect();
            let last = original.synced_acceptor_state(slot);
            let accepted = last.accepted.map(|vote| vote.config);
            let configs = chosen.iter().chain(&kept.chosen).chain(&accepted);
            let replica_sets: BTreeSet<BTreeSet<NodeId>> = configs
                .map(|config| config.replicas.as_slice().iter().copied().collect())
                .collect();
            if !replica_sets.iter().any(|replicas| replicas.contains(&node)) {
                continue;
            }

            for config in &chosen {
                self.chosen.remove(&(slot, config.version));
            }
            let votes = ForgottenVotes {
                promised: last.promised,
                chosen,
                have_changed_replicas: replica_sets.len() > 1,
            };
            self.forgotten.insert(slot, votes);
        }
        self.forgotten.clone()
    }

    fn forgotten_configs(&self, slot: Slot) -> &[SlotConfig] {
        self.forgotten.get(&slot).map_or(&[], |votes| &votes.chosen)
    }

    /// Checks an effect that `node` is about to execute.
    pub(crate) fn check(&mut self, node: NodeId, effect: &ConsensusEffect) {
        tracing::trace!(?effect);
        match effect {
            ConsensusEffect::Send { to, .. } if self.lost.contains(&node) => {
                let details = format!("{node} has forgotten its promises, but talks to {to}");
                violation("R7: a node without its disk stays out", details);
            }
            ConsensusEffect::Send { message, .. } => self.check_message(node, message),
            ConsensusEffect::Fetch { ballot, slots, .. } => {
                for &(slot, position) in slots {
                    self.fetched.insert((slot, *ballot), position);
                }
            }
            ConsensusEffect::Install { epoch, slots, .. } if epoch.node == node => {
                for install in slots {
                    self.check_selection(*epoch, install);
                }
            }
            ConsensusEffect::Announce { records } => {
                for record in records {
                    if !self.forgotten_configs(record.slot).contains(&record.chosen) {
                        self.check_chosen(node, record.slot, record.chosen);
                    }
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

    /// Checks a message to another node, or a reply to the node's own proposer.
    pub(crate) fn check_message(&mut self, node: NodeId, message: &ConsensusMessage) {
        match message {
            ConsensusMessage::Promise { ballot, slots, .. } => {
                for promise in slots {
                    self.check_reply(node, promise.slot, *ballot);
                    self.check_not_served(node, promise.slot, "O4: a promise stops grants");
                    let promises = self.promises.entry((promise.slot, *ballot));
                    promises.or_default().insert(node, *promise);
                }
            }
            ConsensusMessage::Accept { ballot, slots } => {
                for own in slots.iter().filter(|it| it.proposed.epoch == *ballot) {
                    let slot = own.slot;
                    self.check_not_served(node, slot, "T8: only a chosen epoch is served");
                    if self.engine(node).table().slots().position(slot).epoch < *ballot {
                        let details = format!("{node} proposes {ballot} without slot {slot}");
                        violation("T6: the data is installed first", details);
                    }
                }
            }
            ConsensusMessage::Accepted { ballot, slots, .. } => {
                for slot in slots.iter() {
                    self.check_reply(node, slot, *ballot);
                }
            }
            _ => {}
        }
    }

    /// Checks that `node`, which releases a provisional decision, counts towards its quorum.
    pub(crate) fn check_release(&self, node: NodeId, commit: &NeededCommit) {
        let slot = Slot::new(commit.slot).expect("the slot exists");
        let epoch = commit.position.epoch;
        let versions = self.chosen.range((slot, 0)..=(slot, u64::MAX));
        let mut configs = versions
            .map(|(_, config)| config)
            .chain(self.forgotten_configs(slot));
        let config = configs.find(|config| config.epoch == epoch);
        if !config.is_some_and(|config| config.replicas.contains(node)) {
            let details = format!("{node} releases {commit:?} under {config:?}");
            violation("O3: only a replica releases a decision", details);
        }
    }

    /// Checks a node that is about to apply commits of `epoch` from the owner's backlog.
    pub(crate) fn check_replay(&self, node: NodeId, slot: Slot, epoch: Epoch) {
        let state = self.synced_state(node, slot);
        let details = || format!("{node} replays {epoch} of slot {slot} with {state:?}");
        if state.promised > epoch {
            violation("R1: a promise stops a replay", details());
        }
        if !state.is_complete() {
            violation("R5: an incomplete copy needs a snapshot", details());
        }
    }

    fn check_reply(&mut self, node: NodeId, slot: Slot, ballot: Epoch) {
        let highest = self.promised.entry((node, slot)).or_default();
        *highest = ballot.max(*highest);
        let highest = *highest;
        self.check_synced(node, slot, highest, "replied");
    }

    fn check_not_served(&self, node: NodeId, slot: Slot, invariant: &str) {
        if self.engine(node).table().slots().is_served(slot) {
            violation(invariant, format!("{node} is serving slot {slot}"));
        }
    }

    /// Checks that some quorum of the promises for `ballot` justifies what its proposer installs.
    fn check_selection(&self, ballot: Epoch, install: &InstallRequest) {
        let slot = install.slot;
        let Some(base) = install.acceptor_state.chosen else {
            return;
        };

        // A forced recovery stores its own configuration as chosen, and has no promises.
        if base.epoch == ballot {
            return;
        }

        let position = match install.source {
            SlotSource::Local => Some(self.engine(ballot.node).table().slots().position(slot)),
            SlotSource::Rows(_) => Some(self.fetched[&(slot, ballot)]),
            SlotSource::Lost | SlotSource::LostExcept(_) => None,
        };
        let installed = position.map(|position| (position, install.clock));
        let promises = &self.promises[&(slot, ballot)];
        let details = || format!("{ballot} installs {installed:?} after {base:?} and {promises:?}");

        let replicas = base.replicas.as_slice();
        let quorum = base.replicas.quorum();
        // A promise that reports an accepted successor of `base` binds the proposer to that one.
        let is_unbound = |promise: &&SlotPromise| {
            promise
                .accepted
                .is_none_or(|vote| vote.config.version != base.version + 1)
        };
        let unbound: Vec<_> = replicas
            .iter()
            .filter_map(|node| {
                let promise = promises.get(node).filter(is_unbound)?;
                Some((*node, *promise))
            })
            .collect();
        if unbound.len() < quorum {
            violation("T4: an accepted configuration is completed", details());
            return;
        }

        // Which of the promises have reached the proposer is unknown, so try every subset.
        let is_justified = subsets(&unbound).any(|replies| {
            let is_lost = |node| self.lost.contains(node) || self.restored.as_ref() == Some(node);
            let is_resolved = |node| replies.contains_key(node) || is_lost(node);
            let complete: Vec<_> = replies.values().filter(|it| it.is_complete()).collect();
            if complete.len() >= quorum {
                return installed == newest(&complete);
            }
            // Truncated data counts only once every replica has replied or is lost.
            let usable: Vec<_> = replies
                .values()
                .filter(|it| it.has_trusted_data())
                .collect();
            replicas.iter().all(is_resolved)
                && installed == newest(&usable).filter(|_| usable.len() >= quorum)
        });
        if !is_justified {
            violation("T5: the newest data is selected", details());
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
            // The old and the new replicas each have a quorum.
            Some(known)
                if self
                    .forgotten
                    .get(&slot)
                    .is_some_and(|it| it.have_changed_replicas) =>
            {
                let votes = self.forgotten.entry(slot);
                votes.and_modify(|votes| votes.chosen.push(known));
            }
            Some(known) => violation(
                "I4: one configuration per version",
                format!("slot {slot} has both {known:?} and, on {node}, {config:?}"),
            ),
            None => {
                self.check_quorum(node, slot, config);
                self.check_copies(slot, config);
            }
        }
    }

    /// Checks that a new configuration with fewer replicas drops no running node, unless the
    /// operator has asked for that.
    fn check_copies(&self, slot: Slot, config: SlotConfig) {
        let after = config.replicas.as_slice();
        if after.len() == 1 && self.may_unreplicate {
            return;
        }

        let is_running = |node: &NodeId| {
            let engine = self.engines.get(node);
            !self.lost.contains(node) && engine.is_some_and(|engine| engine.strong_count() > 0)
        };
        let loses_a_copy = |base: &SlotConfig| {
            let before = base.replicas.as_slice();
            let mut dropped = before.iter().filter(|node| !after.contains(node));
            after.len() < before.len() && dropped.any(is_running)
        };
        // Only a forced recovery skips versions, and so may continue any history.
        let is_predecessor = |base: &SlotConfig| base.version + 1 == config.version;
        let mut bases = self.latest_configs_before(slot, config.version);
        if bases.iter().any(is_predecessor) {
            bases.retain(is_predecessor);
        }
        if !bases.is_empty() && bases.iter().all(loses_a_copy) {
            let details = format!("a running node loses slot {slot}: {config:?} follows {bases:?}");
            violation("K1: only a lower replica count discards copies", details);
        }
    }

    /// The last configuration of each of the slot's histories. There is only one history, unless a
    /// restored node has voted twice. What that node has forgotten, the others still know.
    fn latest_configs_before(&self, slot: Slot, version: u64) -> Vec<SlotConfig> {
        let last = self.chosen.range((slot, 0)..(slot, version)).next_back();
        let mut earlier = self.forgotten_configs(slot).to_vec();
        earlier.retain(|config| config.version < version);
        earlier.extend(last.map(|(_, config)| config));

        let is_latest = |old: &SlotConfig| {
            let supersedes = |new: &SlotConfig| new.version > old.version && new.epoch > old.epoch;
            !earlier.iter().any(supersedes)
        };
        earlier.iter().copied().filter(is_latest).collect()
    }

    /// Checks that a quorum of the previous replicas has accepted a new configuration. They may
    /// have accepted it again under a higher ballot since, or learned that it is chosen.
    fn check_quorum(&self, node: NodeId, slot: Slot, config: SlotConfig) {
        // The first version and a forced recovery have no predecessor.
        let forgotten = self.forgotten_configs(slot).iter();
        let bases: Vec<_> = forgotten
            .filter(|base| base.version == config.version - 1)
            .chain(self.chosen.get(&(slot, config.version - 1)))
            .collect();
        if bases.is_empty() {
            return;
        }
        let has_accepted = |&&replica: &&NodeId| {
            let state = self.synced_state(replica, slot);
            state.version() >= config.version
                || state.accepted.is_some_and(|vote| vote.config == config)
        };
        let has_quorum = |base: &&SlotConfig| {
            let acceptors = base.replicas.as_slice().iter().filter(has_accepted);
            acceptors.count() >= base.replicas.quorum()
        };
        if !bases.iter().any(has_quorum) {
            violation(
                "I4: a quorum chooses",
                format!("{node} takes {config:?} of slot {slot} as chosen after {bases:?}"),
            );
        }
    }

    fn synced_state(&self, node: NodeId, slot: Slot) -> AcceptorState {
        self.disks[&node].borrow().synced_acceptor_state(slot)
    }

    fn engine(&self, node: NodeId) -> Arc<Engine> {
        self.engines[&node].upgrade().expect("the node is running")
    }
}

fn subsets(
    promises: &[(NodeId, SlotPromise)],
) -> impl Iterator<Item = BTreeMap<NodeId, SlotPromise>> {
    (0..1_u32 << promises.len()).map(move |mask| {
        let members = (0..promises.len()).filter(|index| (mask >> index) & 1 == 1);
        members.map(|index| promises[index]).collect()
    })
}

/// The highest position, and the highest clock of its epoch.
fn newest(promises: &[&SlotPromise]) -> Option<(Position, SlotTime)> {
    let position = promises.iter().map(|it| it.position()).max()?;
    let clock = promises
        .iter()
        .filter(|promise| promise.position().epoch == position.epoch)
        .map(|promise| promise.clock)
        .max()?;
    Some((position, clock))
}
