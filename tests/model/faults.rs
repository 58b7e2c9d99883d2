//! What goes wrong: losses of power and damaged disks. All else, like a message that is lost or a process that
//! is killed, is an event that does not happen.

use std::ops::Range;

use super::world::{
    Completeness, EPOCHS, Epoch, Mutation, NEVER, Round, SlotState, Tenure, World, grants,
};

impl World {
    /// What was not synced is gone.
    pub(super) fn lose_power(&self, places: Range<usize>) -> Option<Self> {
        let mut next = *self;
        next.budget.power_losses = self.budget.power_losses.checked_sub(1)?;
        next.end_processes(places.clone());
        for replica in &mut next.replicas[places] {
            let had = replica.state;
            replica.state.at.n = replica.synced;
            replica.state.grants &= !grants(had.at.epoch, replica.synced..had.at.n);
            replica.completeness = replica.completeness.max(Completeness::Truncated);
            next.lost |= had.grants & !replica.state.grants;
            let attempt = &mut next.epochs[usize::from(replica.promised)].round;
            if let Round::Preparing(sealing) = attempt
                && self.mutated(Mutation::FetchUnchecked)
            {
                for answers in [&mut sealing.complete, &mut sealing.with_state] {
                    if answers.best == had {
                        answers.best.grants = replica.state.grants;
                    }
                }
            }
        }
        Some(next)
    }

    /// All but the register is gone.
    pub(super) fn damage(&self, place: usize) -> Option<Self> {
        let mut next = *self;
        next.budget.damages = self.budget.damages.checked_sub(1)?;
        next.end_processes(place..place + 1);
        let replica = &mut next.replicas[place];
        next.lost |= replica.state.grants;
        replica.state = SlotState::default();
        replica.synced = 0;
        replica.completeness = Completeness::Damaged;
        Some(next)
    }

    /// R5: what the next processes ask for is sent by owners that still live, as it is then or later.
    fn end_processes(&mut self, places: Range<usize>) {
        for replica in &mut self.replicas[places.clone()] {
            replica.is_owner = false;
        }
        let mut installable = [NEVER; EPOCHS];
        for (epoch, earliest) in (0..).zip(&mut installable) {
            let Epoch {
                tenure: reign,
                commits,
                ..
            } = *self.epoch(epoch);
            if reign == Tenure::NotStarted || self.has_owner(epoch) {
                *earliest = commits;
            }
        }
        for replica in &mut self.replicas[places] {
            replica.installable = installable;
        }
    }

    /// The power fails while a state is installed.
    pub(super) fn install_half(&self, place: usize, epoch: u8) -> Option<Self> {
        if !self.mutated(Mutation::InstallTorn) {
            return None;
        }
        let at = self.install(place, epoch)?.replicas[place].state.at;
        let mut next = self.lose_power(place..place + 1)?;
        next.replicas[place].state.at = at;
        next.replicas[place].synced = at.n;
        Some(next)
    }
}
