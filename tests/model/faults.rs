//! The faults: power loss and disk damage. A lost message or a killed process needs no event,
//! because it is the same as a step that never happens.

use std::ops::Range;

use super::world::{
    Completeness, EPOCHS, Epoch, Mutation, NEVER, Round, SlotState, Tenure, World, grants,
};

impl World {
    /// Discards the unsynced commits of the given replicas.
    pub(super) fn lose_power(&self, nodes: Range<usize>) -> Option<Self> {
        let mut next = *self;
        next.budget.power_losses = self.budget.power_losses.checked_sub(1)?;
        next.kill_processes(nodes.clone());

        for replica in &mut next.replicas[nodes] {
            let before = replica.state;
            replica.state.at.index = replica.synced;
            replica.state.grants &= !grants(before.at.epoch, replica.synced..before.at.index);
            replica.completeness = replica.completeness.max(Completeness::Truncated);
            next.lost |= before.grants & !replica.state.grants;

            // With this mutation, a proposer that was promised the data from before the power loss
            // fetches what is left of it, and does not notice the difference.
            let round = &mut next.epochs[usize::from(replica.promised)].round;
            if let Round::Preparing(preparing) = round
                && self.mutated(Mutation::FetchUnchecked)
            {
                for promises in [&mut preparing.complete, &mut preparing.with_data] {
                    if promises.best == before {
                        promises.best.grants = replica.state.grants;
                    }
                }
            }
        }
        Some(next)
    }

    /// Discards everything except the acceptor state.
    pub(super) fn damage(&self, node: usize) -> Option<Self> {
        let mut next = *self;
        next.budget.damages = self.budget.damages.checked_sub(1)?;
        next.kill_processes(node..node + 1);
        let replica = &mut next.replicas[node];
        next.lost |= replica.state.grants;
        replica.state = SlotState::default();
        replica.synced = 0;
        replica.completeness = Completeness::Damaged;
        Some(next)
    }

    /// Kills the processes. Their successors can only install snapshots that a live owner sends
    /// from now on (R5).
    fn kill_processes(&mut self, nodes: Range<usize>) {
        for replica in &mut self.replicas[nodes.clone()] {
            replica.is_owner = false;
            replica.provisional = None;
        }

        let mut installable = [NEVER; EPOCHS];
        for (epoch, earliest) in (0..).zip(&mut installable) {
            let Epoch {
                tenure, commits, ..
            } = *self.epoch(epoch);
            if tenure == Tenure::NotStarted || self.has_owner(epoch) {
                *earliest = commits;
            }
        }
        for replica in &mut self.replicas[nodes] {
            replica.installable = installable;
        }
    }

    /// The power fails in the middle of an install.
    pub(super) fn torn_install(&self, node: usize, epoch: u8) -> Option<Self> {
        if !self.mutated(Mutation::InstallTorn) {
            return None;
        }
        let at = self.install(node, epoch)?.replicas[node].state.at;
        let mut next = self.lose_power(node..node + 1)?;
        next.replicas[node].state.at = at;
        next.replicas[node].synced = at.index;
        Some(next)
    }
}
