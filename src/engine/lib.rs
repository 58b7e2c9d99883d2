//! One node's rate limiter: resolves each check's policy, decides it against the table, and reports
//! which commit must be durable before the response may be sent.
//!
//! [`Engine`] is the entry point for the server, the cluster and the embedded [`Limiter`]. It knows
//! nothing about the network; other replicas are reached only through [`CommitQuorum`].
//!
//! A check passes through:
//! 1. [`resolver`]: key hashing, and the lookup among the configured [`policies`] or the
//!    [`inline`] ones.
//! 2. [`decide`]: the table lookup, and the fallbacks for quarantine, lost quorum and storage
//!    failure.
//! 3. [`state_store`]: loading the key from disk, if it was evicted.
//! 4. [`Engine::wait_durable`]: group commit and replication. [`response`] has the types that hold
//!    a grant back until then.
//!
//! The [`executor`] handles the other operations on keys, such as refunds and overrides, and
//! [`commands`] runs them against the table. [`wait`] queues the checks that wait for their turn.
//!
//! Beneath all this, [`ratelimit_algorithm`] has the types of limit, [`table`] holds the key states in
//! memory, and [`storage`] makes them durable.
//!
//! [`slots`] executes what consensus decides (freeze, install, serve, follow). [`startup`] recovers
//! the data directory with the help of [`loader`], [`repair`] and [`incomplete`]. [`maintenance`]
//! runs the [`checkpointer`] in the background, and updates the [`key_budgets`] from the
//! [`disk_space`]. [`backup`] copies the rows to a file, and builds a data directory from one.
//! The [`version_gate`] says which encodings may be used during an upgrade.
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
#[doc(hidden)]
pub mod bench;
mod checkpointer;
pub mod clock;
mod clock_stamp;
mod commands;
mod damage;
pub mod data_dir;
mod decide;
mod disk_space;
mod engine;
#[warn(missing_docs, unnameable_types, clippy::missing_errors_doc)]
mod error;
mod executor;
mod hot_keys;
mod incomplete;
mod inline;
mod interval_scale;
mod key_budgets;
#[warn(missing_docs, unnameable_types, clippy::missing_errors_doc)]
mod limiter;
mod listing;
mod loader;
pub mod maintenance;
mod metrics;
mod policies;
mod quarantine;
mod quorum;
mod repair;
mod resolver;
mod response;
pub mod slots;
mod startup;
mod state_store;
mod status;
pub mod storage;
pub mod table;
mod version_gate;
mod wait;
mod wal_source;
mod wall_clock;

#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
#[cfg(test)]
mod tests;

pub use self::decide::OnEvicted;
pub use self::engine::Engine;
pub use self::error::EngineError;
pub use self::incomplete::StoredSlotState;
pub use self::limiter::{Limiter, LimiterOptions};
#[cfg(any(test, feature = "test-util"))]
pub use self::metrics::DegradedCounts;
pub use self::metrics::{CommitLatencies, DegradedReason, PolicyMetrics};
pub use self::policies::INLINE_POLICIES_LABEL;
pub use self::quorum::{CommitQuorum, SyncDemand};
pub use self::response::{
    CheckMode, CheckResult, CommitBarrier, CommitStatus, GrantTracker, OWNER_UNREACHABLE,
    PendingDecision, release_command_response,
};
pub use self::startup::{ClusterHooks, EngineOptions, NodeInfo, NodeRole, OpenedStore, open_store};
pub use self::version_gate::{PromiseError, VersionGate};
pub use self::wait::{WaitMetrics, WaitPermit, WaitQueues, WaitRefusals};
pub use self::wall_clock::ClockReport;
