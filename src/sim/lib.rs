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
//! | [`hardware`], [`machine`] | the simulated hardware, and the process that runs on it |
//! | [`world`] | the cluster: starts, stops and steps the machines |
//! | [`workloads`] | clients and admins that act at random, and record a history |
//! | [`nemesis`] | random faults and operator commands |
//! | [`liveness`] | faults that never end, and operations while they last |
//! | [`operator`] | repairs permanent faults by following the advice of `ratelimitctl status` |
//! | [`scenarios`] | runs that each examine one feature, with checks of their own |
//! | [`scripts`] | sequences of faults in a fixed order, some with an expected outcome |
//! | [`invariants`] | what must hold in every run |
//! | [`recorder`] | the violations and the coverage of one run |
//!
//! The approach follows Zhou et al., "FoundationDB: A Distributed Unbundled Transactional Key Value
//! Store", SIGMOD 2021, section 4.

mod hardware;
mod invariants;
mod liveness;
mod machine;
mod nemesis;
mod operator;
mod recorder;
mod run;
mod scenarios;
mod scripts;
mod time;
mod workloads;
mod world;

pub use self::recorder::{Coverage, Outcome, Violation};
pub use self::run::Plan;
