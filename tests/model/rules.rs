//! The transitions, following the rules in `src/cluster/consensus/mod.rs`.
//!
//! Each transition returns the next state, or `None` if it is not enabled.

use super::world::{
    Completeness, Epoch, GRANTS, Grants, Level, Mutation, NEVER, Position, Preparing, Promises,
    Proposal, QUORUM, REPLICAS, Replica, Round, SlotState, Tenure, World, grants,
};

/// A transition's name, replica and epoch.
pub(super) type Event = (&'static str, usize, u8);

impl World {
    /// All enabled transitions, each with its resulting state.
    pub(super) fn next(&self) -> Vec<(Event, Self)> {
        let mut all = Vec::new();
        let mut add = |name, node, epoch, next: Option<Self>| {
            if let Some(next) = next {
                let event = (name, node, epoch);
                all.push((event, next.normalize()));
            }
        };

        add("all lose power", 0, 0, self.lose_power(0..REPLICAS));
        for node in 0..REPLICAS {
            add("loses power", node, 0, self.lose_power(node..node + 1));
            add("is damaged", node, 0, self.damage(node));
            add("syncs a commit", node, 0, self.sync(node));
            add("learns the chosen configuration", node, 0, self.learn(node));
            add(
                "releases a provisional decision",
                node,
                0,
                self.release(node),
            );
            for epoch in 0..=self.budget.failovers {
                let mut add = |name, next| add(name, node, epoch, next);
                add("promises", self.promise(node, epoch));
                add("decides", self.decide(node, epoch));
                add("accepts", self.accept(node, epoch));
                add("serves", self.serve(node, epoch));
                add("grants", self.grant(node, epoch));
                add("applies a commit", self.replicate(node, epoch));
                add("installs", self.install(node, epoch));
                add("installs partially", self.torn_install(node, epoch));
                for level in [Level::Appended, Level::Synced] {
                    let next = self.send_provisional(node, epoch, level);
                    add("is sent a provisional decision", next);
                }
            }
        }
        all
    }

    /// Syncs one commit in the background, as with `process` durability.
    fn sync(&self, node: usize) -> Option<Self> {
        let Replica { state, synced, .. } = self.replicas[node];
        if synced == state.at.index {
            return None;
        }

        let mut next = *self;
        next.replicas[node].write(state.at.index, synced + 1);
        Some(next)
    }

    /// Learns the newest chosen configuration.
    fn learn(&self, node: usize) -> Option<Self> {
        let newest = (0..)
            .zip(self.chosen)
            .filter(|(_, epoch)| *epoch != 0)
            .map(|(version, _)| version)
            .max()?;
        if self.replicas[node].version == newest {
            return None;
        }

        let mut next = *self;
        let replica = &mut next.replicas[node];
        replica.version = newest;
        replica.accepted = Proposal::default();
        Some(next)
    }

    /// Promises a ballot and delivers the promise (R3). The first replica to promise is the
    /// proposer (T1).
    fn promise(&self, node: usize, epoch: u8) -> Option<Self> {
        let replica = &self.replicas[node];
        let has_replied = replica.promised == epoch && replica.has_replied;
        if replica.promised > epoch || has_replied {
            return None;
        }
        let (mut preparing, is_first) = match self.epoch(epoch).round {
            Round::NotStarted => (Preparing::default(), true),
            Round::Preparing(preparing) => (preparing, false),
            Round::Proposing { .. } | Round::Finished => return None,
        };
        self.count(&mut preparing, replica);

        let mut next = *self;
        next.epoch_mut(epoch).round = Round::Preparing(preparing);
        let replica = &mut next.replicas[node];
        replica.promise(epoch);
        replica.is_owner |= is_first;
        replica.has_replied = true;
        Some(next)
    }

    /// Adds a replica's promise to what the proposer knows.
    fn count(&self, preparing: &mut Preparing, replica: &Replica) {
        if replica.version > preparing.version {
            // A newer chosen configuration becomes the base (T3).
            preparing.version = replica.version;
            preparing.highest_accepted = Proposal::default();
        }
        if replica.version == preparing.version {
            preparing.highest_accepted = preparing.highest_accepted.max(replica.accepted);
        }
        preparing.replies += 1;
        if replica.completeness == Completeness::Complete {
            self.add(&mut preparing.complete, replica.state);
        }
        if replica.completeness != Completeness::Damaged || self.mutated(Mutation::DamagedTrusted) {
            self.add(&mut preparing.with_data, replica.state);
        }
    }

    /// Counts a promise, and keeps its data if that is the newest so far.
    fn add(&self, promises: &mut Promises, state: SlotState) {
        let is_better = if self.mutated(Mutation::HighestIndexWins) {
            state.at.index > promises.best.at.index
        } else {
            state.at > promises.best.at
        };
        if promises.count == 0 || is_better {
            promises.best = state;
        }
        promises.count += 1;
    }

    /// Leaves phase 1 if the promises allow it (T4 to T6).
    fn decide(&self, node: usize, epoch: u8) -> Option<Self> {
        let Round::Preparing(preparing) = self.epoch(epoch).round else {
            return None;
        };
        if !self.replicas[node].owns(epoch) || preparing.replies < QUORUM {
            return None;
        }

        let mut next = *self;
        let mut configuration = preparing.highest_accepted.configuration;
        // A proposal that some replica has accepted must be finished first (T4).
        if preparing.highest_accepted.ballot == 0 || self.mutated(Mutation::AcceptedIgnored) {
            let grants = self.select_data(&preparing, epoch)?;
            let at = Position { epoch, index: 0 };
            next.replicas[node].install(SlotState { at, grants });
            next.epoch_mut(epoch).installed = grants;
            configuration = epoch;
        }
        next.epoch_mut(epoch).round = Round::Proposing {
            version: preparing.version,
            proposal: Proposal {
                ballot: epoch,
                configuration,
            },
            votes: 0,
        };
        Some(next)
    }

    /// Selects the data (T5), like `evaluate_promises` in the real proposer.
    fn select_data(&self, preparing: &Preparing, epoch: u8) -> Option<Grants> {
        if preparing.complete.count >= QUORUM {
            return Some(preparing.complete.best.grants);
        }

        let all_replied = usize::from(preparing.replies) == REPLICAS;
        if !all_replied && !self.mutated(Mutation::TruncatedTrusted) {
            return None;
        }
        if preparing.with_data.count >= QUORUM {
            return Some(preparing.with_data.best.grants);
        }
        // The best surviving copy is installed with a quarantine, which is equivalent to counting
        // every grant that could have been made.
        all_replied.then(|| preparing.with_data.best.grants | grants(0, 0..epoch * GRANTS))
    }

    /// Accepts a proposal and delivers the reply (R4). A quorum of acceptances chooses it (T4, T7).
    fn accept(&self, node: usize, epoch: u8) -> Option<Self> {
        let Round::Proposing {
            version,
            proposal,
            votes,
        } = self.epoch(epoch).round
        else {
            return None;
        };
        if !self.may_accept(node, epoch) {
            return None;
        }

        let mut next = *self;
        let replica = &mut next.replicas[node];
        replica.promise(epoch);
        replica.version = version;
        replica.accepted = proposal;

        let votes = votes + 1;
        next.epoch_mut(epoch).round = Round::Proposing {
            version,
            proposal,
            votes,
        };
        if votes == QUORUM {
            next.choose(version + 1, proposal);
        }
        Some(next)
    }

    /// Whether the replica may accept the epoch's proposal and has not done so yet.
    fn may_accept(&self, node: usize, epoch: u8) -> bool {
        let Round::Proposing {
            version, proposal, ..
        } = self.epoch(epoch).round
        else {
            return false;
        };
        let replica = &self.replicas[node];
        let enabled = replica.promised <= epoch && replica.version <= version;
        enabled && (replica.version, replica.accepted) != (version, proposal)
    }

    /// Records that a quorum has accepted `proposal` for `version`.
    fn choose(&mut self, version: u8, proposal: Proposal) {
        let Proposal {
            ballot,
            configuration,
        } = proposal;
        let chosen = &mut self.chosen[usize::from(version)];
        self.chose_twice |= *chosen != 0 && *chosen != configuration;
        *chosen = configuration;
        if configuration != ballot && self.has_owner(ballot) {
            // The finished proposal becomes the base, and phase 1 restarts (T4).
            let preparing = Preparing {
                version,
                ..Preparing::default()
            };
            self.epoch_mut(ballot).round = Round::Preparing(preparing);
        }
    }

    /// Starts serving a chosen epoch (T8).
    fn serve(&self, node: usize, epoch: u8) -> Option<Self> {
        let enabled = self.replicas[node].may_serve(epoch) && self.chosen.contains(&epoch);
        if !enabled || self.epoch(epoch).tenure != Tenure::NotStarted {
            return None;
        }
        let is_late = self.epochs[usize::from(epoch)..]
            .iter()
            .any(|higher| higher.tenure != Tenure::NotStarted);

        let mut next = *self;
        next.epoch_mut(epoch).tenure = if is_late {
            Tenure::StartedLate
        } else {
            Tenure::Started
        };
        Some(next)
    }

    /// Grants and sends the commit to all disks, including the owner's (O1, O2).
    fn grant(&self, node: usize, epoch: u8) -> Option<Self> {
        let Epoch {
            tenure, commits, ..
        } = *self.epoch(epoch);
        let enabled = self.replicas[node].may_serve(epoch) && tenure != Tenure::NotStarted;
        // Grants of the last epoch are irrelevant, because no later epoch can lose them.
        if !enabled || commits == GRANTS || epoch == self.budget.failovers {
            return None;
        }

        let mut next = *self;
        next.budget.grants = self.budget.grants.checked_sub(1)?;
        next.epoch_mut(epoch).commits += 1;
        Some(next)
    }

    /// Applies the next commit (R1).
    fn replicate(&self, node: usize, epoch: u8) -> Option<Self> {
        let replica = &self.replicas[node];
        let SlotState { at, .. } = replica.state;
        let commits = self.epoch(epoch).commits;
        if replica.promised > epoch || at.epoch != epoch || at.index >= commits {
            return None;
        }
        let written = match replica.completeness {
            Completeness::Complete => at.index + 1,
            Completeness::Truncated if self.mutated(Mutation::TruncatedFollows) => commits,
            Completeness::Truncated | Completeness::Damaged => return None,
        };

        let mut next = *self;
        let replica = &mut next.replicas[node];
        replica.state.grants |= grants(epoch, written - 1..written);
        replica.write(written, replica.synced);
        Some(next)
    }

    /// Installs the earliest possible snapshot (R2). A later one equals this one plus some commits.
    pub(super) fn install(&self, node: usize, epoch: u8) -> Option<Self> {
        let sender = self.epoch(epoch);
        let replica = &self.replicas[node];
        let index = replica.installable[usize::from(epoch)];
        let is_sent = sender.tenure != Tenure::NotStarted && index != NEVER && !replica.owns(epoch);
        let at = Position { epoch, index };
        let is_repair = at == replica.state.at && replica.completeness != Completeness::Complete;
        let is_ahead = at > replica.state.at || is_repair;
        if !is_sent || !is_ahead || replica.promised > epoch {
            return None;
        }
        let grants = sender.installed | grants(epoch, 0..index);

        let mut next = *self;
        next.replicas[node].install(SlotState { at, grants });
        Some(next)
    }

    /// Discards irrelevant detail, which shrinks the state space.
    fn normalize(mut self) -> Self {
        for replica in &self.replicas {
            // These grants survive on another disk.
            self.lost &= !replica.state.grants;
        }
        for epoch in 0..=self.budget.failovers {
            let is_live =
                self.has_owner(epoch) || (0..REPLICAS).any(|node| self.may_accept(node, epoch));
            let round = &mut self.epoch_mut(epoch).round;
            if !is_live && *round != Round::NotStarted {
                *round = Round::Finished;
            }
            if !matches!(round, Round::Preparing(_)) {
                let replicas = self.replicas.iter_mut();
                for replica in replicas.filter(|replica| replica.promised == epoch) {
                    replica.has_replied = false;
                }
            }
        }
        self
    }
}
