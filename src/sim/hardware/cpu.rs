//! A CPU quota, enforced as by Linux's cgroups: a process that has used up its share of a period
//! does not run until the next one. A machine can also have a slow core, on which all work takes time.
//!
//! Simulated code takes no time, so a node is charged for what it does instead. The costs are
//! roughly those of a real node.

use ratelimit_cluster::consensus::ConsensusEffect;
use ratelimit_core::runtime::simulation::AdmissionEvent;

use crate::time::{Millis, now};

/// CPU time in microseconds.
pub(crate) type Micros = u64;

const PERIOD: Millis = 100;

/// Receiving a packet, and acting on it.
pub(crate) const PACKET_COST: Micros = 60;

/// One write or sync.
pub(crate) const DISK_ACCESS_COST: Micros = 20;

/// Deciding or forwarding one check of a batch, and replicating it.
pub(crate) const CHECK_COST: Micros = 20;

/// Refusing one check of a batch.
pub(crate) const REFUSAL_COST: Micros = 2;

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
    /// The true time that a microsecond of CPU time takes. By default, it takes none.
    slowdown: u64,
    /// When the work so far ends, in microseconds of true time.
    busy_until: Micros,
    /// What a CPU clock shows. Work counts even if it takes no true time.
    running_time: Micros,
}

impl Cpu {
    /// Limits the machine to thousandths of a core, or with `None` lifts the limit.
    pub(crate) fn set_millicores(&mut self, millicores: Option<u64>) {
        let quota = millicores.map(|millicores| millicores * PERIOD);
        if quota == self.quota {
            return;
        }
        self.quota = quota;
        self.used = 0;
        self.next_period_at = now() + rand::random_range(1..=PERIOD);
    }

    pub(crate) const fn set_slowdown(&mut self, slowdown: u64) {
        self.slowdown = slowdown;
    }

    pub(crate) fn charge(&mut self, cost: Micros) {
        self.used += cost;
        self.running_time += cost * self.slowdown.max(1);
        self.busy_until = self.busy_until.max(now() * 1000) + cost * self.slowdown;
    }

    pub(crate) const fn running_time(&self) -> Micros {
        self.running_time
    }

    /// The quota, as a share of the [running time](Self::running_time) of this core.
    pub(crate) fn allowed_millicores(&self) -> Option<u64> {
        Some(self.quota? * self.slowdown.max(1) / PERIOD)
    }

    /// When a slow core finishes the work so far.
    pub(crate) const fn busy_until(&self) -> Millis {
        self.busy_until / 1000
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

/// The cost of checks, beyond their packets and disk accesses.
pub(crate) const fn admission_cost(event: &AdmissionEvent) -> Micros {
    CHECK_COST * event.admitted as Micros + REFUSAL_COST * event.refused as Micros
}
