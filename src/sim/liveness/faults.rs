//! The faults that a node keeps until the end of a run.

use clap::ValueEnum;

use crate::hardware::network::MachineId;
use crate::machine::Crash;
use crate::scenarios::sickness::{self, Degree, Sickness, Spread};
use crate::workloads::limit_types::choose;
use crate::world::World;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LastingFault {
    Dead,
    /// As by `SIGSTOP`.
    Paused,
    SendOnly,
    ReceiveOnly,
    /// Frozen for 300 of every 400 ms, which is too short for a failover.
    Stuttering,
    /// This and the following are the severe degrees of a [`Sickness`].
    Freezes,
    SlowWrites,
    PacketLoss,
}

impl LastingFault {
    /// A random one of the faults that are allowed.
    pub(super) fn choose(is_allowed: impl Fn(Self) -> bool) -> Self {
        let mut faults = Self::value_variants().to_vec();
        faults.retain(|&fault| is_allowed(fault));
        choose(&faults)
    }

    /// Whether the node still takes part in the cluster.
    pub(super) const fn is_sickness(self) -> bool {
        !matches!(
            self,
            Self::Dead | Self::Paused | Self::SendOnly | Self::ReceiveOnly
        )
    }

    /// Gives machine `id` the fault for the next [`sickness::STEP`], or ends it. A dead node is
    /// not started.
    pub(super) fn apply(self, world: &mut World, id: MachineId, is_active: bool) {
        let severe = |kind| sickness::Fault::new(kind, Degree::Severe, Spread::One);
        match self {
            Self::Dead if world.machine(id).is_up() => world.crash(id, Crash::Kill),
            Self::Dead => {}
            Self::Paused if is_active => world.pause(id),
            Self::Paused => world.unpause(id),
            Self::SendOnly => set_cut(world, |other| (other, id), is_active),
            Self::ReceiveOnly => set_cut(world, |other| (id, other), is_active),
            Self::Stuttering => sickness::Fault::Frozen(300, 400).apply(world, id, is_active),
            Self::Freezes => severe(Sickness::Freezes).apply(world, id, is_active),
            Self::SlowWrites => severe(Sickness::SlowWrites).apply(world, id, is_active),
            Self::PacketLoss => severe(Sickness::PacketLoss).apply(world, id, is_active),
        }
    }
}

/// Cuts or restores the `link` of each machine, which includes the clients' and the next to join.
fn set_cut(world: &World, link: impl Fn(MachineId) -> (MachineId, MachineId), is_cut: bool) {
    let newest = world.machines().pop().expect("there are nodes");
    for (from, to) in (0..=newest + 1).map(link) {
        if is_cut {
            world.network().cut(from, to);
        } else {
            world.network().reconnect(from, to);
        }
    }
}
