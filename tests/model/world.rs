//! What there is: three replicas of a slot, and what became of each epoch.
//!
//! A configuration goes by the epoch of its owner.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

pub(super) const REPLICAS: usize = 3;
pub(super) const QUORUM: u8 = 2;
/// The one that is served at the start, and three takeovers.
pub(super) const EPOCHS: usize = 4;
/// How many grants an epoch has room for.
pub(super) const GRANTS: u8 = 3;

/// In place of a number of commits: no state of that epoch can come any more.
pub(super) const NEVER: u8 = u8::MAX;

/// A set of grants: [`GRANTS`] bits for each epoch.
pub(super) type Grants = u16;

/// The grants of an epoch with these numbers, counted from 0.
pub(super) fn grants(epoch: u8, numbers: Range<u8>) -> Grants {
    numbers.map(|n| 1 << (epoch * GRANTS + n)).sum()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct Position {
    pub(super) epoch: u8,
    pub(super) n: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct SlotState {
    pub(super) at: Position,
    pub(super) grants: Grants,
}

/// What a replica's state is worth.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) enum Completeness {
    #[default]
    Complete,
    /// By a loss of power: it is what the replica had at an earlier position of the same epoch.
    Truncated,
    /// It may lack anything.
    Damaged,
}

/// None, if the ballot is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct Proposal {
    pub(super) ballot: u8,
    pub(super) configuration: u8,
}

/// A replica and its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct Replica {
    /// This and the next two are synced before anybody hears of them.
    pub(super) promised: u8,
    /// Of the newest configuration that it knows to be chosen.
    pub(super) version: u8,
    /// For the version after that.
    pub(super) accepted: Proposal,
    pub(super) completeness: Completeness,
    pub(super) state: SlotState,
    /// So many of the state's commits outlast a loss of power.
    pub(super) synced: u8,
    /// By epoch: the most commits that were ever on the disk.
    pub(super) ever_written: [u8; EPOCHS],
    /// By epoch: the most commits that were ever synced.
    pub(super) ever_synced: [u8; EPOCHS],
    /// By epoch: how many commits the earliest state has that can still be installed here (R5).
    pub(super) installable: [u8; EPOCHS],
    /// Whether this life of its process is the candidate or the owner of the epoch it has promised.
    pub(super) is_owner: bool,
    /// Whether it has answered the candidate of the epoch it has promised.
    pub(super) has_replied: bool,
}

impl Replica {
    pub(super) fn promise(&mut self, ballot: u8) {
        if self.promised < ballot {
            self.promised = ballot;
            self.is_owner = false;
            self.has_replied = false;
        }
    }

    pub(super) fn owns(&self, epoch: u8) -> bool {
        self.is_owner && self.promised == epoch
    }

    /// Whether it may serve an epoch, as far as its own disk says.
    pub(super) fn may_serve(&self, epoch: u8) -> bool {
        self.owns(epoch)
            && self.state.at.epoch == epoch
            && self.completeness == Completeness::Complete
    }

    /// Has so many of its epoch's commits on the disk, and so many of these synced.
    pub(super) fn write(&mut self, written: u8, synced: u8) {
        self.state.at.n = written;
        self.synced = synced;
        let epoch = usize::from(self.state.at.epoch);
        self.ever_written[epoch] = self.ever_written[epoch].max(written);
        self.ever_synced[epoch] = self.ever_synced[epoch].max(synced);
    }

    /// R2, T6: state, position and promise in one synced write.
    pub(super) fn install(&mut self, state: SlotState) {
        self.promise(state.at.epoch);
        self.state = state;
        self.completeness = Completeness::Complete;
        self.installable = [0; EPOCHS];
        self.write(state.at.n, state.at.n);
    }
}

/// Answers to a candidate whose states count alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Promises {
    pub(super) count: u8,
    /// Of the highest position.
    pub(super) best: SlotState,
}

/// What a candidate knows from the answers to its seal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Preparing {
    /// Of the base.
    pub(super) version: u8,
    /// What was accepted on top of it with the highest ballot.
    pub(super) found: Proposal,
    pub(super) answers: u8,
    pub(super) complete: Promises,
    /// The complete ones and those that were cut short.
    pub(super) with_state: Promises,
}

/// How far a candidate is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum Round {
    #[default]
    NotStarted,
    /// T1 to T5.
    Preparing(Preparing),
    /// T4 with the configuration that was found, T7 with its own.
    Proposing {
        /// Of the base.
        version: u8,
        proposal: Proposal,
        votes: u8,
    },
    /// Nothing more can come of it.
    Finished,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum Tenure {
    #[default]
    NotStarted,
    /// It began when a higher epoch had been served: no majority will take its grants.
    StartedLate,
    Started,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Epoch {
    pub(super) round: Round,
    pub(super) tenure: Tenure,
    /// The state that its owner began with (T6).
    pub(super) installed: Grants,
    /// How many grants its owner has committed since, in memory.
    pub(super) commits: u8,
}

/// A protection that is switched off, to see that the search notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Mutation {
    /// R2: the position of an installed state may reach the disk without it.
    InstallTorn,
    /// R5: a replica whose state was cut short takes in the owner's newest commit.
    TruncatedFollows,
    /// T4: what a replica has accepted is not looked at.
    AcceptedIgnored,
    /// T5: of two states that with more commits wins, whatever their epochs.
    HighestNumberWins,
    /// T5: a state that was cut short counts before all have answered.
    TruncatedTrusted,
    /// T5: a damaged state counts like one that was cut short.
    DamagedTrusted,
    /// T5: a state is taken for what the answer told of, though the power has failed since.
    FetchUnchecked,
}

/// How often each of these may still happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Budget {
    /// Not counted down: each has its epoch.
    pub(super) failovers: u8,
    pub(super) grants: u8,
    pub(super) power_losses: u8,
    pub(super) damages: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct World {
    pub(super) replicas: [Replica; REPLICAS],
    pub(super) epochs: [Epoch; EPOCHS],
    /// By version; 0 where none is.
    pub(super) chosen: [u8; EPOCHS + 1],
    /// Whether two configurations were chosen for one version.
    pub(super) chose_twice: bool,
    /// Grants that were on a disk and are on none now.
    pub(super) lost: Grants,
    pub(super) budget: Budget,
    pub(super) mutation: Option<Mutation>,
}

impl World {
    /// The first replica serves the slot. `bounds` are those of takeovers, grants, losses of power and
    /// damages.
    pub(super) fn new(bounds: [u8; 4], mutation: Option<Mutation>) -> Self {
        let [takeovers, grants, power_losses, damages] = bounds;
        assert!(
            usize::from(takeovers) < EPOCHS,
            "there are too many takeovers"
        );
        let mut world = Self {
            budget: Budget {
                failovers: takeovers,
                grants,
                power_losses,
                damages,
            },
            mutation,
            ..Self::default()
        };
        world.replicas[0].is_owner = true;
        world.epochs[0].round = Round::Finished;
        world.epochs[0].tenure = Tenure::Started;
        world
    }

    pub(super) fn mutated(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    pub(super) fn epoch(&self, epoch: u8) -> &Epoch {
        &self.epochs[usize::from(epoch)]
    }

    pub(super) fn epoch_mut(&mut self, epoch: u8) -> &mut Epoch {
        &mut self.epochs[usize::from(epoch)]
    }

    pub(super) fn has_owner(&self, epoch: u8) -> bool {
        self.replicas.iter().any(|it| it.owns(epoch))
    }

    /// Enough to tell some 10^8 worlds apart. Which replica is which makes no difference.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut sorted = *self;
        sorted.replicas.sort_unstable();
        let mut hasher = DefaultHasher::new();
        sorted.hash(&mut hasher);
        hasher.finish()
    }
}
