//! The second half of O3: a forwarder releases the owner's provisional decision.
//!
//! One provisional decision is followed per run. Every other event may happen between its sending
//! and its release.

use super::world::{Level, Mutation, Position, Provisional, World};

impl World {
    /// The owner sends `forwarder` a provisional decision on the last commit that it has stored.
    pub(super) fn send_provisional(
        &self,
        forwarder: usize,
        epoch: u8,
        level: Level,
    ) -> Option<Self> {
        let owner = self.replicas.iter().find(|owner| owner.may_serve(epoch))?;
        let index = if self.mutated(Mutation::ProvisionalBeforeStored) {
            self.epoch(epoch).commits
        } else {
            owner.stored(epoch, level)
        };
        if !self.budget.provisional || index == 0 || self.replicas[forwarder].owns(epoch) {
            return None;
        }

        let mut next = *self;
        next.budget.provisional = false;
        next.replicas[forwarder].provisional = Some(Provisional {
            commit: Position { epoch, index },
            level,
        });
        Some(next)
    }

    /// The forwarder releases the decision that it holds.
    pub(super) fn release(&self, forwarder: usize) -> Option<Self> {
        let replica = &self.replicas[forwarder];
        let provisional = replica.provisional?;
        let Position { epoch, index } = provisional.commit;

        // A replica applies no commit after it has promised a higher epoch (R1). So whatever it has
        // stored came before any such promise.
        let is_stored = replica.stored(epoch, provisional.level) >= index;
        let is_appended = replica.stored(epoch, Level::Appended) >= index;
        let is_refused = replica.promised > epoch;
        let may_release = match self.mutation {
            Some(Mutation::ReleaseBeforeStored) => !is_refused,
            Some(Mutation::ReleaseBeforeSynced) => is_appended,
            Some(Mutation::ReleaseRefused) => is_stored || is_refused,
            // A learner's copy is on none of the three disks that a proposer consults.
            Some(Mutation::LearnerReleases) => true,
            _ => is_stored,
        };
        if !may_release {
            return None;
        }

        let mut next = *self;
        next.replicas[forwarder].provisional = None;
        next.released = Some(provisional);
        Some(next)
    }
}
