//! A CPU quota, enforced as by Linux's cgroups: a process that has used up its share of a period
//! does not run until the next one.
//!
//! Simulated code takes no time, so a node is charged for what it does instead. The costs are
//! roughly those of a real node.

use ratelimit_cluster::consensus::ConsensusEffect;

use crate::time::{Millis, now};

/// CPU time in microseconds.
pub(crate) type Micros = u64;

const PERIOD: Millis = 100;

/// Receiving a packet, and acting on it.
pub(crate) const PACKET_COST: Micros = 60;

/// One write or sync.
pub(crate) const DISK_ACCESS_COST: Micros = 20;

/// Freezing, storing, copying or serving one slot.
const SLOT_COST: Micros = 30;

/// The CPU time of one machine. It is unlimited by default.
#[derive(Debug, Default)]
pub(crate) struct Cpu {
    /// The CPU time per period.
    quota: Option<Micros>,
    /// A turn is never interrupted, so this can exceed the quota. Later periods then pay for it.
    used: Micros,
    next_period_at: Millis,
}

impl Cpu {
    /// Limits the machine to thousandths of a core, or with `None` lifts the limit.
    pub(crate) fn set_millicores(&mut self, millicores: Option<u64>) {
        let quota = millicores.map(|millicores| millicores * PERIOD);
        if quota == self.quota {
            return;
        }
        *self = Self {
            quota,
            used: 0,
            next_period_at: now() + rand::random_range(1..=PERIOD),
        };
    }

    pub(crate) const fn charge(&mut self, cost: Micros) {
        self.used += cost;
    }

    /// Whether the process must miss its turn.
    pub(crate) fn is_throttled(&mut self) -> bool {
        let Some(quota) = self.quota else {
            return false;
        };
        while now() >= self.next_period_at {
            self.next_period_at += PERIOD;
            self.used = self.used.saturating_sub(quota);
        }
        self.used >= quota
    }
}

/// The cost of an effect, beyond its packets and disk accesses.
pub(crate) fn effect_cost(effect: &ConsensusEffect) -> Micros {
    let slots = match effect {
        ConsensusEffect::Persist { states, .. } => states.len(),
        ConsensusEffect::Freeze { slots, .. } | ConsensusEffect::Drop { slots } => slots.len(),
        ConsensusEffect::Install { slots, .. } => slots.len(),
        ConsensusEffect::CatchUp { slots, .. } => slots.len(),
        ConsensusEffect::AdoptEpoch { slots, .. } => slots.len(),
        ConsensusEffect::Serve { slots } => slots.len(),
        _ => 0,
    };
    SLOT_COST * slots as Micros
}
