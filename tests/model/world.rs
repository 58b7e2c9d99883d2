//! The model's state: three replicas of one slot, and the progress of each epoch.
//!
//! A configuration is identified by its owner's epoch.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

pub(super) const REPLICAS: usize = 3;
pub(super) const QUORUM: u8 = 2;
/// The initial epoch and up to three failovers.
pub(super) const EPOCHS: usize = 4;
/// Maximum grants per epoch.
pub(super) const GRANTS: u8 = 3;

/// A commit count that means that no snapshot of the epoch can arrive any more.
pub(super) const NEVER: u8 = u8::MAX;

/// A set of grants: [`GRANTS`] bits for each epoch.
pub(super) type Grants = u16;

/// The set of an epoch's grants with these zero-based numbers.
pub(super) fn grants(epoch: u8, numbers: Range<u8>) -> Grants {
    numbers.map(|n| 1 << (epoch * GRANTS + n)).sum()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct Position {
    pub(super) epoch: u8,
    /// The number of commits in the epoch.
    pub(super) index: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct SlotState {
    pub(super) at: Position,
    pub(super) grants: Grants,
}

/// How durably a grant's policy wants it stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Level {
    Appended,
    Synced,
}

/// A decision that its forwarder may release once it has stored `commit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Provisional {
    pub(super) commit: Position,
    pub(super) level: Level,
}

/// How much of its data a replica has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) enum Completeness {
    #[default]
    Complete,
    /// After a power loss: the data of an earlier position in the same epoch.
    Truncated,
    /// Anything may be missing.
    Damaged,
}

/// Ballot 0 means no proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct Proposal {
    pub(super) ballot: u8,
    pub(super) configuration: u8,
}

/// A replica and its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct Replica {
    /// `promised`, `version` and `accepted` are synced before any reply reveals them.
    pub(super) promised: u8,
    /// The version of the newest configuration known to be chosen.
    pub(super) version: u8,
    /// The proposal accepted for the next version.
    pub(super) accepted: Proposal,
    pub(super) completeness: Completeness,
    pub(super) state: SlotState,
    /// The number of commits that survive a power loss.
    pub(super) synced: u8,
    /// Per epoch, the most commits that were ever written.
    pub(super) ever_written: [u8; EPOCHS],
    /// Per epoch, the most commits that were ever synced.
    pub(super) ever_synced: [u8; EPOCHS],
    /// Per epoch, the commit count of the earliest snapshot that can still be installed (R5).
    pub(super) installable: [u8; EPOCHS],
    /// Whether this incarnation is the proposer or owner of the promised epoch.
    pub(super) is_owner: bool,
    /// Whether it has sent its promise for that epoch.
    pub(super) has_replied: bool,
    /// The decision that this incarnation was sent as a forwarder, and has not released.
    pub(super) provisional: Option<Provisional>,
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

    /// Whether its local state allows it to serve the epoch.
    pub(super) fn may_serve(&self, epoch: u8) -> bool {
        self.owns(epoch)
            && self.state.at.epoch == epoch
            && self.completeness == Completeness::Complete
    }

    /// The most commits of `epoch` that it has ever stored at `level`.
    pub(super) fn stored(&self, epoch: u8, level: Level) -> u8 {
        match level {
            Level::Appended => self.ever_written[usize::from(epoch)],
            Level::Synced => self.ever_synced[usize::from(epoch)],
        }
    }

    /// Sets the number of written and synced commits in the current epoch.
    pub(super) fn write(&mut self, written: u8, synced: u8) {
        self.state.at.index = written;
        self.synced = synced;
        let epoch = usize::from(self.state.at.epoch);
        self.ever_written[epoch] = self.ever_written[epoch].max(written);
        self.ever_synced[epoch] = self.ever_synced[epoch].max(synced);
    }

    /// Writes data, position and promise atomically (R2, T6).
    pub(super) fn install(&mut self, state: SlotState) {
        self.promise(state.at.epoch);
        self.state = state;
        self.completeness = Completeness::Complete;
        self.installable = [0; EPOCHS];
        self.write(state.at.index, state.at.index);
    }
}

/// A summary of the promises whose data has some minimum completeness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Promises {
    pub(super) count: u8,
    /// The data with the highest position.
    pub(super) best: SlotState,
}

/// A proposer's phase 1 state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Preparing {
    /// The version of the base.
    pub(super) version: u8,
    /// The proposal with the highest ballot that was accepted for the next version.
    pub(super) highest_accepted: Proposal,
    pub(super) replies: u8,
    pub(super) complete: Promises,
    /// Complete or truncated data.
    pub(super) with_data: Promises,
}

/// A proposer's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum Round {
    #[default]
    NotStarted,
    /// Phase 1 (T1 to T5).
    Preparing(Preparing),
    /// Phase 2, with an earlier proposal (T4) or its own (T7).
    Proposing {
        /// The version of the base.
        version: u8,
        proposal: Proposal,
        votes: u8,
    },
    /// No further progress is possible.
    Finished,
}

/// Whether an epoch's owner has started serving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum Tenure {
    #[default]
    NotStarted,
    /// It started after a higher epoch, so no quorum will acknowledge its grants.
    StartedLate,
    Started,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Epoch {
    pub(super) round: Round,
    pub(super) tenure: Tenure,
    /// The data that its owner installed (T6).
    pub(super) installed: Grants,
    /// The number of grants that its owner has committed in memory since.
    pub(super) commits: u8,
}

/// A disabled safeguard, which the search must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Mutation {
    /// R2: an install may write the position without the data.
    InstallTorn,
    /// R5: a truncated replica applies the owner's newest commit.
    TruncatedFollows,
    /// T4: accepted proposals are ignored.
    AcceptedIgnored,
    /// T5: the higher commit index wins, regardless of epoch.
    HighestIndexWins,
    /// T5: truncated data counts before all replicas have replied.
    TruncatedTrusted,
    /// T5: damaged data counts like truncated data.
    DamagedTrusted,
    /// T5: fetched data is not checked against the promised position after a power loss.
    FetchUnchecked,
    /// O3: the owner sends a provisional decision before its own copy is stored.
    ProvisionalBeforeStored,
    /// O3: the forwarder releases it before its copy is stored.
    ReleaseBeforeStored,
    /// O3: the forwarder releases an `fsync` grant that it has only appended.
    ReleaseBeforeSynced,
    /// O3: the forwarder releases it although a higher promise made it refuse the commit.
    ReleaseRefused,
    /// O3: the forwarder is a learner.
    LearnerReleases,
}

/// How many more times each event may happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Budget {
    /// Never decremented, because each failover has its own epoch.
    pub(super) failovers: u8,
    pub(super) grants: u8,
    pub(super) power_losses: u8,
    pub(super) damages: u8,
    /// Whether an owner may send a provisional decision.
    pub(super) provisional: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct World {
    pub(super) replicas: [Replica; REPLICAS],
    pub(super) epochs: [Epoch; EPOCHS],
    /// The chosen epoch by version, or 0 if there is none.
    pub(super) chosen: [u8; EPOCHS + 1],
    /// Whether two configurations were chosen for one version.
    pub(super) chose_twice: bool,
    /// Grants that were on some disk but are now on none.
    pub(super) lost: Grants,
    /// The provisional decision that a forwarder has passed to its caller.
    pub(super) released: Option<Provisional>,
    pub(super) budget: Budget,
    pub(super) mutation: Option<Mutation>,
}

impl World {
    /// The initial state, in which the first replica serves.
    pub(super) fn new(budget: Budget, mutation: Option<Mutation>) -> Self {
        assert!(usize::from(budget.failovers) < EPOCHS, "too many failovers");
        let mut world = Self {
            budget,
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
        self.replicas.iter().any(|replica| replica.owns(epoch))
    }

    /// A hash that is invariant under permuting the replicas. It suffices for about 10^8 states.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut sorted = *self;
        sorted.replicas.sort_unstable();
        let mut hasher = DefaultHasher::new();
        sorted.hash(&mut hasher);
        hasher.finish()
    }
}
