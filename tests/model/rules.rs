//! What can happen next, and what follows from it by the rules of `src/ownership/mod.rs`.
//!
//! Each event is a function that returns the world after it, or none where it cannot happen.

use super::world::{
    Completeness, Epoch, GRANTS, Grants, Mutation, NEVER, Position, Preparing, Promises, Proposal,
    QUORUM, REPLICAS, Replica, Round, SlotState, Tenure, World, grants,
};

/// What happened, at which replica, and for which epoch, if that matters.
pub(super) type Event = (&'static str, usize, u8);

impl World {
    /// All that can happen, each with the world after it.
    pub(super) fn next(&self) -> Vec<(Event, Self)> {
        let mut all = Vec::new();
        let mut add = |what, place, epoch, next: Option<Self>| {
            all.extend(next.map(|next| ((what, place, epoch), next.tidy())));
        };
        add("all lose power", 0, 0, self.lose_power(0..REPLICAS));
        for place in 0..REPLICAS {
            add("loses power", place, 0, self.lose_power(place..place + 1));
            add("is damaged", place, 0, self.damage(place));
            add("syncs a commit", place, 0, self.sync(place));
            add("hears what is chosen", place, 0, self.hear(place));
            for epoch in 0..=self.budget.failovers {
                let mut add = |what, next| add(what, place, epoch, next);
                add("promises", self.promise(place, epoch));
                add("decides", self.decide(place, epoch));
                add("accepts", self.accept(place, epoch));
                add("serves", self.serve(place, epoch));
                add("grants", self.grant(place, epoch));
                add("takes in a commit", self.replicate(place, epoch));
                add("installs", self.install(place, epoch));
                add("installs half", self.install_half(place, epoch));
            }
        }
        all
    }

    /// In the background, as with the durability `process`.
    fn sync(&self, place: usize) -> Option<Self> {
        let Replica { state, synced, .. } = self.replicas[place];
        if synced == state.at.n {
            return None;
        }
        let mut next = *self;
        next.replicas[place].write(state.at.n, synced + 1);
        Some(next)
    }

    /// Of the newest configuration that was chosen.
    fn hear(&self, place: usize) -> Option<Self> {
        let versions = (0..).zip(self.chosen);
        let newest = versions.filter(|it| it.1 != 0).map(|it| it.0).max()?;
        if self.replicas[place].version == newest {
            return None;
        }
        let mut next = *self;
        let replica = &mut next.replicas[place];
        replica.version = newest;
        replica.accepted = Proposal::default();
        Some(next)
    }

    /// R3, and the answer arrives. The first to promise a ballot is its candidate (T1).
    fn promise(&self, place: usize, epoch: u8) -> Option<Self> {
        let replica = &self.replicas[place];
        if replica.promised > epoch || replica.promised == epoch && replica.has_replied {
            return None;
        }
        let (mut sealing, is_first) = match self.epoch(epoch).round {
            Round::NotStarted => (Preparing::default(), true),
            Round::Preparing(sealing) => (sealing, false),
            Round::Proposing { .. } | Round::Finished => return None,
        };
        self.count(&mut sealing, replica);
        let mut next = *self;
        next.epoch_mut(epoch).round = Round::Preparing(sealing);
        let replica = &mut next.replicas[place];
        replica.promise(epoch);
        replica.is_owner |= is_first;
        replica.has_replied = true;
        Some(next)
    }

    fn count(&self, sealing: &mut Preparing, replica: &Replica) {
        if replica.version > sealing.version {
            // T3
            sealing.version = replica.version;
            sealing.found = Proposal::default();
        }
        if replica.version == sealing.version {
            sealing.found = sealing.found.max(replica.accepted);
        }
        sealing.answers += 1;
        if replica.completeness == Completeness::Complete {
            self.add(&mut sealing.complete, replica.state);
        }
        if replica.completeness != Completeness::Damaged || self.mutated(Mutation::DamagedTrusted) {
            self.add(&mut sealing.with_state, replica.state);
        }
    }

    fn add(&self, answers: &mut Promises, state: SlotState) {
        let is_better = if self.mutated(Mutation::HighestNumberWins) {
            state.at.n > answers.best.at.n
        } else {
            state.at > answers.best.at
        };
        if answers.count == 0 || is_better {
            answers.best = state;
        }
        answers.count += 1;
    }

    /// T4 to T6, as far as the answers allow.
    fn decide(&self, place: usize, epoch: u8) -> Option<Self> {
        let Round::Preparing(sealing) = self.epoch(epoch).round else {
            return None;
        };
        if !self.replicas[place].owns(epoch) || sealing.answers < QUORUM {
            return None;
        }
        let mut next = *self;
        let mut configuration = sealing.found.configuration;
        if sealing.found.ballot == 0 || self.mutated(Mutation::AcceptedIgnored) {
            let grants = self.choose_state(&sealing, epoch)?;
            let at = Position { epoch, n: 0 };
            next.replicas[place].install(SlotState { at, grants });
            next.epoch_mut(epoch).installed = grants;
            configuration = epoch;
        }
        next.epoch_mut(epoch).round = Round::Proposing {
            version: sealing.version,
            proposal: Proposal {
                ballot: epoch,
                configuration,
            },
            votes: 0,
        };
        Some(next)
    }

    /// T5, as `Candidate::next` has it.
    fn choose_state(&self, sealing: &Preparing, epoch: u8) -> Option<Grants> {
        if sealing.complete.count >= QUORUM {
            return Some(sealing.complete.best.grants);
        }
        let have_all_answered = usize::from(sealing.answers) == REPLICAS;
        if !have_all_answered && !self.mutated(Mutation::TruncatedTrusted) {
            return None;
        }
        if sealing.with_state.count >= QUORUM {
            return Some(sealing.with_state.best.grants);
        }
        // To deny all keys for a window is to count whatever may have been granted.
        have_all_answered.then(|| grants(0, 0..epoch * GRANTS))
    }

    /// R4, and the answer arrives: what a majority has accepted is chosen (T4, T7).
    fn accept(&self, place: usize, epoch: u8) -> Option<Self> {
        let Round::Proposing {
            version,
            proposal,
            votes,
        } = self.epoch(epoch).round
        else {
            return None;
        };
        if !self.may_accept(place, epoch) {
            return None;
        }
        let mut next = *self;
        let replica = &mut next.replicas[place];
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

    /// Whether a replica would accept what an epoch's candidate proposes, and has not yet.
    fn may_accept(&self, place: usize, epoch: u8) -> bool {
        let Round::Proposing {
            version, proposal, ..
        } = self.epoch(epoch).round
        else {
            return false;
        };
        let replica = &self.replicas[place];
        let may = replica.promised <= epoch && replica.version <= version;
        may && (replica.version, replica.accepted) != (version, proposal)
    }

    fn choose(&mut self, version: u8, proposal: Proposal) {
        let Proposal {
            ballot,
            configuration,
        } = proposal;
        let chosen = &mut self.chosen[usize::from(version)];
        self.chose_twice |= *chosen != 0 && *chosen != configuration;
        *chosen = configuration;
        if configuration != ballot && self.has_owner(ballot) {
            // T4: that is the new base, and the candidate asks again.
            let sealing = Preparing {
                version,
                ..Preparing::default()
            };
            self.epoch_mut(ballot).round = Round::Preparing(sealing);
        }
    }

    /// T8.
    fn serve(&self, place: usize, epoch: u8) -> Option<Self> {
        let may = self.replicas[place].may_serve(epoch) && self.chosen.contains(&epoch);
        if !may || self.epoch(epoch).tenure != Tenure::NotStarted {
            return None;
        }
        let mut higher = self.epochs[usize::from(epoch)..].iter();
        let is_late = higher.any(|it| it.tenure != Tenure::NotStarted);
        let mut next = *self;
        next.epoch_mut(epoch).tenure = if is_late {
            Tenure::StartedLate
        } else {
            Tenure::Started
        };
        Some(next)
    }

    /// O1, O2: the commit is on its way to all disks, the owner's own among them.
    fn grant(&self, place: usize, epoch: u8) -> Option<Self> {
        let Epoch {
            tenure: reign,
            commits,
            ..
        } = *self.epoch(epoch);
        let may = self.replicas[place].may_serve(epoch) && reign != Tenure::NotStarted;
        // Nobody comes after the last epoch who could miss a grant of it.
        if !may || commits == GRANTS || epoch == self.budget.failovers {
            return None;
        }
        let mut next = *self;
        next.budget.grants = self.budget.grants.checked_sub(1)?;
        next.epoch_mut(epoch).commits += 1;
        Some(next)
    }

    /// R1.
    fn replicate(&self, place: usize, epoch: u8) -> Option<Self> {
        let replica = &self.replicas[place];
        let SlotState { at, .. } = replica.state;
        let commits = self.epoch(epoch).commits;
        if replica.promised > epoch || at.epoch != epoch || at.n >= commits {
            return None;
        }
        let written = match replica.completeness {
            Completeness::Complete => at.n + 1,
            Completeness::Truncated if self.mutated(Mutation::TruncatedFollows) => commits,
            Completeness::Truncated | Completeness::Damaged => return None,
        };
        let mut next = *self;
        let replica = &mut next.replicas[place];
        replica.state.grants |= grants(epoch, written - 1..written);
        replica.write(written, replica.synced);
        Some(next)
    }

    /// R2, with the earliest state that may come: a later one is the same as this one and some commits.
    pub(super) fn install(&self, place: usize, epoch: u8) -> Option<Self> {
        let sender = self.epoch(epoch);
        let replica = &self.replicas[place];
        let n = replica.installable[usize::from(epoch)];
        let is_sent = sender.tenure != Tenure::NotStarted && n != NEVER && !replica.owns(epoch);
        let at = Position { epoch, n };
        let is_repair = at == replica.state.at && replica.completeness != Completeness::Complete;
        let is_news = at > replica.state.at || is_repair;
        if !is_sent || !is_news || replica.promised > epoch {
            return None;
        }
        let grants = sender.installed | grants(epoch, 0..n);
        let mut next = *self;
        next.replicas[place].install(SlotState { at, grants });
        Some(next)
    }

    /// Without what can no longer matter, so that fewer worlds differ.
    fn tidy(mut self) -> Self {
        for replica in &self.replicas {
            // Another disk has these.
            self.lost &= !replica.state.grants;
        }
        for epoch in 0..=self.budget.failovers {
            let may_go_on =
                self.has_owner(epoch) || (0..REPLICAS).any(|place| self.may_accept(place, epoch));
            let attempt = &mut self.epoch_mut(epoch).round;
            if !may_go_on && *attempt != Round::NotStarted {
                *attempt = Round::Finished;
            }
            if !matches!(attempt, Round::Preparing(_)) {
                let replicas = self.replicas.iter_mut();
                for replica in replicas.filter(|it| it.promised == epoch) {
                    replica.has_replied = false;
                }
            }
        }
        self
    }
}
