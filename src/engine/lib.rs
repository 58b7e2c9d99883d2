//! One node's rate limiter: resolves each check's policy, decides it against the table, and reports
//! which commit must be durable before the response may be sent.
//!
//! [`Engine`] is the entry point for the server, the cluster and the embedded [`Limiter`]. It knows
//! nothing about the network; other replicas are reached only through [`CommitQuorum`].
//!
//! A check passes through:
//! 1. [`policy`], which finds its policy and hashes its key.
//! 2. [`request::check`], which looks the key up in the [`table`]. There, [`ratelimit_algorithm`]
//!    applies the limits. If the key was evicted, [`state`] first loads it from disk.
//! 3. [`Engine::wait_durable`], which waits for [`storage`] and for the replicas. [`response`] has
//!    the types that hold a grant back until then.
//!
//! The other modules work beside the checks:
//!
//! | module | job |
//! |---|---|
//! | [`recovery`] | start-up, also after a crash or a power loss |
//! | [`slots`] | what consensus decides: freeze, install, serve and follow |
//! | [`escrow`] | answering from memory, under a policy with a tolerance |
//! | [`reports`] | counting what replicas have answered from memory |
//! | [`maintenance`] | checkpoints, sweeps and key budgets, in the background |
//! | [`backup`] | copying the rows to a file, and building a data directory from one |
//! | [`telemetry`] | metrics, hot keys and recent denials |
//! | [`status`] | the node's health and counters, for an admin |
//! | [`clock`] | the system's clocks, and whether the wall clock can be trusted |
//! | [`cgroup`] | the limits that control groups put on the process |
//! | [`platform`] | what differs between Linux and macOS |
//!
//! Applications get [`Limiter`] from the `distributed-rate-limiter` crate.
//! Everything else is internal to the workspace.

#![allow(
    missing_docs,
    unnameable_types,
    clippy::missing_errors_doc,
    reason = "internal to the workspace, except for the modules that turn these lints on again"
)]

pub mod backup;
pub mod bench;
pub mod cgroup;
pub mod clock;
mod engine;
#[warn(missing_docs, unnameable_types, clippy::missing_errors_doc)]
mod error;
pub mod escrow;
#[warn(missing_docs, unnameable_types, clippy::missing_errors_doc)]
mod limiter;
pub mod maintenance;
mod options;
pub mod platform;
mod policy;
pub mod recovery;
mod reports;
mod request;
mod response;
pub mod slots;
mod state;
mod status;
pub mod storage;
pub mod table;
mod telemetry;

#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
#[cfg(test)]
mod tests;

pub use self::clock::wall::{ClockReport, ClockVerdict};
pub use self::engine::Engine;
pub use self::error::{EngineError, lost_overrides_hint};
pub use self::limiter::{Limiter, LimiterOptions};
pub use self::options::{EngineOptions, NodeInfo, NodeRole};
pub use self::policy::credentials::CredentialMarks;
pub use self::policy::orphans::{OrphanCause, OrphanSearch, Orphans};
pub use self::policy::registry::INLINE_POLICIES_LABEL;
pub use self::policy::resolver::Resolver;
pub use self::recovery::incomplete::StoredSlotState;
pub use self::recovery::startup::{ClusterHooks, OpenedStore, open_store};
pub use self::reports::receive_reports;
pub use self::request::check::OnEvicted;
pub use self::request::wait_queues::{NoRoom, WaitMetrics, WaitPermit, WaitQueues, WaitRefusals};
pub use self::response::{
    CheckMode, CheckResult, CommitBarrier, CommitStatus, FailsOpen, GrantTracker, OWNER_SILENT,
    OWNER_UNREACHABLE, PendingDecision, PendingResponse, TIMED_OUT,
};
pub use self::state::quorum::{CommitQuorum, SyncDemand};
pub use self::state::version_gate::{PromiseError, VersionGate};
pub use self::status::{ClusterFields, node_status};
pub use self::telemetry::load::LoadMeter;
#[cfg(any(test, feature = "test-util"))]
pub use self::telemetry::metrics::DegradedCounts;
pub use self::telemetry::metrics::{CommitLatencies, DegradedReason, MemoryMiss, PolicyMetrics};
