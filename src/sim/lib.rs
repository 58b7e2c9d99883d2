//! Deterministic simulation of whole clusters.
//!
//! The simulator runs real [`Node`](ratelimit_server::node::Node)s and real
//! [`Client`](ratelimit_client::Client)s, with QUIC and TLS, on a simulated network, clock and
//! disk. Each simulated process is a single-threaded tokio runtime with a paused clock, and
//! [`world`] advances them in turn, one millisecond at a time.
//!
//! All randomness comes from the seed, so a seed replays exactly. The source of randomness is
//! global, so the `simulator` binary starts a real process for each run.
//!
//! | module | role |
//! |---|---|
//! | [`network`], [`disk`], [`cpu`], [`machine`] | the simulated hardware, and the process that runs on it |
//! | [`world`] | the cluster: starts, stops and steps the machines |
//! | [`workload`] | clients that check, refund and reserve, and record a history |
//! | [`limit_workload`] | the same for the other types of limit, overrides, blocks and charges |
//! | [`lease_workload`] | clients that spend leases, on machines that drift, pause and suspend |
//! | [`policy_workload`] | admins that change the policies concurrently |
//! | [`policy_files`] | files that reach the nodes late, amid rollbacks, restarts and removals |
//! | [`new_policy`] | clients that use a change of the policies at once |
//! | [`backup`] | a backup amid faults, restored into a new cluster |
//! | [`nemesis`] | random faults and operator commands |
//! | [`operator`] | repairs permanent faults by following the advice of `ratelimitctl status` |
//! | [`burst`] | more checks than a node's queues hold |
//! | [`availability`] | scripted faults, with bounds on what callers notice |
//! | [`forming`] | how many rounds a new cluster needs |
//! | [`rolling_restart`] | the next node stops once all report that they are in sync |
//! | [`catch_up`] | the bytes transferred to a replica that was briefly away |
//! | [`control_plane`] | how nodes that are not neighbours learn of failures and changes |
//! | [`waiters`] | long wait queues: their order, their use of the limit, and failovers |
//! | [`atomic_waiters`] | calls that wait for several keys, judged by when they are released |
//! | [`upgrade`] | an upgrade, with rollbacks before, during and after its finalization |
//! | [`zones`] | how many round trips between zones a grant takes |
//! | [`scaling`] | dozens of real nodes: their costs, and the loss of a zone |
//! | [`large_cluster`] | one client of 256 stub nodes |
//! | [`scripts`] | sequences of faults in a fixed order, some with an expected outcome |
//! | [`limit_scripts`] | requests and faults that test one rule of a limit type at a time |
//! | [`lease_scripts`] | the same for the rules of leases |
//! | [`invariants`] | what must hold in every run |
//! | [`recorder`] | the violations and the coverage of one run |
//!
//! The approach follows Zhou et al., "FoundationDB: A Distributed Unbundled Transactional Key Value
//! Store", SIGMOD 2021, section 4.

mod atomic_waiters;
mod availability;
mod backup;
mod burst;
mod catch_up;
mod control_plane;
mod cpu;
mod disk;
mod forming;
mod invariants;
mod large_cluster;
mod lease_scripts;
mod lease_workload;
mod limit_scripts;
mod limit_workload;
mod lost_nodes;
mod machine;
mod nemesis;
mod network;
mod new_policy;
mod operator;
mod policy_files;
mod policy_workload;
mod recorder;
mod rolling_restart;
mod run;
mod scaling;
mod scripts;
mod time;
mod upgrade;
mod waiters;
mod workload;
mod world;
mod zones;

pub use self::recorder::{Coverage, Outcome, Violation};
pub use self::run::Plan;
