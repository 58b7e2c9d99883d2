//! The description of a run, and its entry point.

use std::fmt;

use clap::{Args, ValueEnum};
use ratelimit_core::types::{SLOT_COUNT, Slot};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

use crate::hardware::network::{LinkQuality, MachineLoss};
use crate::liveness::LastingFault;
use crate::nemesis::{self, Fault, Workloads};
use crate::recorder::{self, Coverage, Outcome};
use crate::scenarios::availability::{self, NodeFailure};
use crate::scenarios::flood::{self, Circumstance};
use crate::scenarios::sickness::{self, Degree, Sickness, Spread};
use crate::scenarios::{
    atomic_waiters, backup, catch_up, check_cost, control_plane, forming, large_cluster, margins,
    new_policy, policy_files, rolling_restart, scaling, upgrade, waiters, zones,
};
use crate::scripts::Script;
use crate::scripts::leases::LeaseScript;
use crate::scripts::limit_types::LimitScript;
use crate::scripts::tolerance::ToleranceScript;
use crate::time::now;
use crate::{liveness, machine, world};

/// What happens in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Random faults and operator commands
    Random,
    /// Random faults, and then operations while one or two faults never end
    Liveness,
    /// One of three nodes is killed
    Kill,
    /// One of three nodes is paused, as by SIGSTOP
    Pause,
    /// One of three nodes can send but not receive
    SendOnly,
    /// One of three nodes fails in one of those ways, just after all were short of CPU
    FailureAfterShortage,
    /// The same, while the shortage goes on
    FailureDuringShortage,
    /// One of three nodes returns after its slots have failed over
    Return,
    /// A node returns from a power loss, and the next one stops once all are in sync
    InSync,
    /// One of nine nodes is killed, as seen from a node that shares no slot with it
    Bystander,
    /// One of three nodes is away for five seconds, and gets only what it has missed
    CatchUp,
    /// Two of five nodes are killed
    TwoOfFive,
    /// A policy change and failures among twelve idle nodes
    ControlPlane,
    /// A planned restart with 40 ms each way
    DistantRestart,
    /// A node joins with 40 ms each way
    DistantJoin,
    /// A cluster without keys forms in few rounds
    Forming,
    /// The same, with very little CPU
    ThrottledForming,
    /// An empty node joins a cluster that holds one key, and paces its moves
    JoinWithOneKey,
    /// Three nodes join three that have just enough CPU for their load
    ThrottledJoin,
    /// One of four such nodes is drained
    ThrottledDrain,
    /// Ten minutes of 1 % packet loss
    StableWithLoss,
    /// Ten minutes with a round trip of 80 ms
    StableWithLatency,
    /// Two minutes in which all nodes are throttled, and then one is killed
    StableWhenThrottled,
    /// One of three nodes loses 30 % of its packets in each direction
    LossyNode,
    /// One of three nodes loses 30 % of the packets that are sent to it
    LossyReceiver,
    /// All nodes lose 30 % of their packets
    LossyCluster,
    /// Most keys must be read from disks that take up to 40 ms
    SlowDisks,
    /// A grant takes one round trip between zones, through any node and from the Rust client
    Zones,
    /// The replica that relays a zone's checks is killed, paused or cannot receive, by seed
    RelayFailure,
    /// That relay loses its link to an owner or, with odd seeds, to the other node of its zone
    BrokenRelayLink,
    /// Checks go around a relay for as long as it is behind
    RelayFallsBehind,
    /// A relay's link to a node of its zone, to a client or to an owner loses packets, by seed
    LossyRelayLink,
    /// The packets and log writes of a replicated check, alone and under load
    CheckCost,
    /// The messages and packets of 30 nodes, against those of 12
    FlatCost,
    /// Sixty nodes with a lost zone, joins and random faults
    SixtyNodes,
    /// One client routes checks to 256 stub nodes
    LargeCluster,
    /// Plans whose grants are acknowledged before they are synced, amid blackouts and random faults
    Margins,
    /// 1,000 waiters for each type of limit
    Waiters,
    /// The same, while their keys' owners fail
    WaitersWithFailovers,
    /// 200 waiters for token buckets with a burst of 1 or 2
    EvenlySpacedWaiters,
    /// Workers that wait for two keys with different owners
    AtomicWaiters,
    /// The same, while those owners are killed
    AtomicWaitersWithFailovers,
    /// An upgrade, with rollbacks before, during and after its finalization
    Upgrade,
    /// Late policy files, rollbacks, restarts, and removals down to one node
    PolicyFiles,
    /// A change of the policies is used as soon as it has returned
    NewPolicy,
    /// A backup amid faults, restored into a new cluster; odd seeds accept its stale usage
    Backup,
}

/// Everything that determines a run, apart from its seed.
#[derive(Debug, Clone, Args)]
pub struct Plan {
    /// What to simulate
    #[arg(long, value_enum, default_value = "random")]
    scenario: Scenario,
    /// Initial number of nodes [default: 3 to 7, by seed]
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=12))]
    nodes: Option<u8>,
    /// Initial replicas per slot, 1 or 3 [default: by seed]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=3))]
    replicas: Option<u8>,
    /// Number of slots, a power of two [default: 16 with random faults, otherwise 4096]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(SLOT_COUNT)))]
    slots: Option<u16>,
    /// Spread the nodes over three zones, so that they relay checks [default: by seed]
    #[arg(long)]
    zones: Option<bool>,
    /// Inject only these faults [default: some of them, by seed]
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// The first fault that never ends, in the scenario `liveness` [default: by seed]
    #[arg(long, value_enum)]
    lasting_fault: Option<LastingFault>,
    /// Also use the other types of limit, overrides and blocks [default: with odd seeds]
    #[arg(long)]
    limit_types: Option<bool>,
    /// Also run clients that spend leases [default: with every fourth seed]
    #[arg(long)]
    leases: Option<bool>,
    /// Also send bursts under a policy with a tolerance [default: with every fourth seed, unless faults are named]
    #[arg(long)]
    tolerance: Option<bool>,
    /// Also run admins that change the policies concurrently [default: with every fourth seed]
    #[arg(long)]
    policy_writers: Option<bool>,
    /// Inject this sequence of faults instead of random ones [default: 3 nodes, 3 replicas]
    #[arg(long, value_enum, conflicts_with_all = ["scenario", "faults"])]
    script: Option<Script>,
    /// Run this sequence of requests and faults, on 3 nodes with 1 replica
    #[arg(long, value_enum, conflicts_with_all = ["scenario", "faults", "script", "nodes", "replicas"])]
    limit_script: Option<LimitScript>,
    /// Run this sequence of leases and faults, on 3 nodes with 1 replica
    #[arg(long, value_enum, conflicts_with_all = ["scenario", "faults", "script", "limit_script", "nodes", "replicas"])]
    lease_script: Option<LeaseScript>,
    /// Run this sequence of answers from memory and faults, with 3 replicas
    #[arg(long, value_enum, conflicts_with_all = ["scenario", "faults", "script", "limit_script", "lease_script", "sickness", "flood", "nodes", "replicas"])]
    tolerance_script: Option<ToleranceScript>,
    /// Make nodes sick in this way [default: 3 nodes]
    #[arg(long, value_enum, conflicts_with_all = ["scenario", "faults", "script", "limit_script", "lease_script", "replicas"])]
    sickness: Option<Sickness>,
    /// How sick they are
    #[arg(long, value_enum, default_value = "severe", requires = "sickness")]
    degree: Degree,
    /// Which nodes are sick
    #[arg(long, value_enum, default_value = "one", requires = "sickness")]
    spread: Spread,
    /// Offer three nodes this percentage of their capacity
    #[arg(long, value_name = "PERCENT", conflicts_with_all = ["scenario", "faults", "script", "limit_script", "lease_script", "sickness", "nodes", "replicas"])]
    flood: Option<u64>,
    /// What else is so during the flood
    #[arg(long, value_enum, value_delimiter = ',', requires = "flood")]
    with: Vec<Circumstance>,
}

impl Plan {
    /// Simulates one run. The caller must have made all of the process's randomness depend on
    /// `seed`, and must call this only once per process, on a new thread.
    pub fn run(&self, seed: u64) -> Outcome {
        let default_slots = match self.scenario {
            Scenario::Random | Scenario::Liveness => 16,
            _ => SLOT_COUNT,
        };
        Slot::set_count(self.slots.unwrap_or(default_slots));
        crate::hardware::crypto::install();

        // Tokio would catch the panic of a task, and the run would go on without it.
        std::panic::set_hook(Box::new(|panic| recorder::violation("assertion", panic)));
        std::panic::catch_unwind(|| self.run_scenario(seed)).ok();
        recorder::finish()
    }

    fn run_scenario(&self, seed: u64) {
        if let Some(script) = self.script {
            return script.run(self.nodes.unwrap_or(3), self.replicas.unwrap_or(3));
        }
        if let Some(script) = self.limit_script {
            return script.run();
        }
        if let Some(script) = self.lease_script {
            return script.run();
        }
        if let Some(script) = self.tolerance_script {
            return script.run();
        }
        if let Some(kind) = self.sickness {
            return sickness::run(self.nodes.unwrap_or(3), kind, self.degree, self.spread);
        }
        if let Some(percent) = self.flood {
            return flood::run(percent, &self.with);
        }

        let nodes = self.nodes.unwrap_or(3 + (seed % 5) as u8);
        let has_zones = self.zones.unwrap_or(seed / 5 % 2 == 1);
        let failure = NodeFailure::ALL[(seed % 3) as usize];
        match self.scenario {
            Scenario::Random => {
                let default_replicas = if seed % 3 == 2 { 1 } else { 3 };
                nemesis::run(
                    nodes,
                    self.replicas.unwrap_or(default_replicas),
                    has_zones,
                    &self.faults,
                    Workloads {
                        limit_types: self.limit_types.unwrap_or(seed % 2 == 1),
                        leases: self.leases.unwrap_or(seed % 4 == 2),
                        tolerance: self
                            .tolerance
                            .unwrap_or_else(|| seed.is_multiple_of(4) && self.faults.is_empty()),
                        policy_writers: self.policy_writers.unwrap_or(seed % 4 == 3),
                    },
                );
            }
            Scenario::Liveness => liveness::run(nodes, has_zones, self.lasting_fault),
            Scenario::Kill => availability::node_failure(NodeFailure::Killed),
            Scenario::Pause => availability::node_failure(NodeFailure::Paused),
            Scenario::SendOnly => availability::node_failure(NodeFailure::SendOnly),
            Scenario::FailureAfterShortage => availability::failure_after_shortage(failure),
            Scenario::FailureDuringShortage => availability::failure_during_shortage(failure),
            Scenario::Return => availability::node_return(),
            Scenario::InSync => rolling_restart::after_power_loss(self.nodes.unwrap_or(3)),
            Scenario::Bystander => availability::bystander(),
            Scenario::CatchUp => catch_up::run(),
            Scenario::TwoOfFive => availability::two_of_five(),
            Scenario::ControlPlane => control_plane::run(self.replicas.unwrap_or(3)),
            Scenario::DistantRestart => availability::distant_restart(),
            Scenario::DistantJoin => availability::distant_join(),
            Scenario::Forming => forming::empty_cluster(self.nodes.unwrap_or(3), None),
            Scenario::ThrottledForming => {
                forming::empty_cluster(self.nodes.unwrap_or(3), Some(forming::SLOW_CPU_MILLICORES));
            }
            Scenario::JoinWithOneKey => forming::join_with_one_key(),
            Scenario::ThrottledJoin => availability::throttled_join(),
            Scenario::ThrottledDrain => availability::throttled_drain(),
            Scenario::StableWithLoss => availability::stability(LinkQuality {
                loss: 0.01,
                ..LinkQuality::default()
            }),
            Scenario::StableWithLatency => availability::stability(availability::distant()),
            Scenario::StableWhenThrottled => availability::throttled(),
            Scenario::LossyNode => availability::lossy_node(MachineLoss {
                sent: 0.3,
                received: 0.3,
            }),
            Scenario::LossyReceiver => availability::lossy_node(MachineLoss {
                sent: 0.0,
                received: 0.3,
            }),
            Scenario::LossyCluster => availability::lossy_cluster(),
            Scenario::SlowDisks => availability::slow_disks(),
            Scenario::Zones => zones::one_round_trip(self.nodes.unwrap_or(3)),
            Scenario::RelayFailure => availability::relay_failure(failure),
            Scenario::BrokenRelayLink => availability::broken_relay_link(seed % 2 == 1),
            Scenario::RelayFallsBehind => zones::relay_falls_behind(),
            Scenario::LossyRelayLink => {
                zones::lossy_relay_link(zones::RELAY_PEERS[(seed % 3) as usize]);
            }
            Scenario::CheckCost => check_cost::run(),
            Scenario::FlatCost => scaling::flat_cost(),
            Scenario::SixtyNodes => scaling::sixty_nodes(),
            Scenario::LargeCluster => large_cluster::run(),
            Scenario::Margins => margins::run(self.replicas.unwrap_or(3)),
            Scenario::Waiters => waiters::in_order(),
            Scenario::WaitersWithFailovers => waiters::with_failovers(),
            Scenario::EvenlySpacedWaiters => waiters::evenly_spaced(),
            Scenario::AtomicWaiters => atomic_waiters::in_order(),
            Scenario::AtomicWaitersWithFailovers => atomic_waiters::with_failovers(),
            Scenario::Upgrade => upgrade::run(),
            Scenario::PolicyFiles => policy_files::run(),
            Scenario::NewPolicy => new_policy::run(self.replicas.unwrap_or(3)),
            Scenario::Backup => backup::run(seed % 2 == 1),
        }
    }

    /// What many runs of this plan should have exercised, but `coverage` lacks.
    pub fn missing_coverage(&self, coverage: &Coverage) -> Vec<String> {
        let is_unrestricted = self.faults.is_empty()
            && self.limit_types != Some(false)
            && self.leases != Some(false)
            && self.tolerance != Some(false)
            && self.tolerance_script.is_none()
            && self.script.is_none()
            && self.sickness.is_none()
            && self.flood.is_none()
            && self.lease_script.is_none()
            && self.limit_script.is_none();
        if self.scenario == Scenario::Random && is_unrestricted {
            nemesis::missing_coverage(coverage)
        } else {
            Vec::new()
        }
    }

    /// Prints the logs of all machines that pass `filter`, with simulated timestamps.
    pub fn enable_trace(filter: Targets) {
        let timer: fn(&mut Writer<'_>) -> fmt::Result = |writer| {
            write!(writer, "{:>7} ms ", now())?;
            match machine::running() {
                None => write!(writer, "world "),
                Some(world::CLIENT_MACHINE) => write!(writer, "client"),
                Some(id @ world::FIRST_EXTRA_CLIENT..) => write!(writer, "client {id}"),
                Some(id) => write!(writer, "node {id}"),
            }
        };
        let format = tracing_subscriber::fmt::layer().with_timer(timer);
        let format = format.with_ansi(false).with_target(false);
        tracing_subscriber::registry()
            .with(format)
            .with(filter)
            .init();
    }
}
