//! Queries every node of a cluster and merges their views, for `ratelimitctl` and the web console.
//!
//! [`ClusterPoller`] discovers the nodes and collects a [`NodeReport`] from each.
//! [`ClusterSnapshot`] merges the reports, taking the most common opinion where they differ.
//! [`Health`] is the verdict on a snapshot, with a [`NextStep`] for each fault, and [`warnings()`]
//! describes the differences. An [`Obstacle`] says why it is not yet safe to stop a node.
//! [`RecentDenials`] combines what the nodes remember of one key.
#![expect(
    missing_docs,
    reason = "only other crates of the workspace use these items"
)]

mod advice;
mod contradiction;
mod credentials;
mod denials;
mod exposed_keys;
mod failing_checks;
mod fitness;
#[cfg(any(test, feature = "test-util"))]
#[expect(
    clippy::unwrap_used,
    clippy::field_reassign_with_default,
    reason = "test code"
)]
pub mod fixtures;
pub mod format;
mod health;
mod obstacle;
mod policy_files;
mod poller;
mod redundancy;
mod report;
mod slots;
mod slowness;
mod snapshot;
#[cfg(test)]
mod tests;
mod tolerances;
mod upgrade;
mod warnings;

pub use self::advice::{Finding, NextStep, NodeRef, Recovery};
pub use self::denials::{DenialCount, RecentDenials};
pub use self::failing_checks::Visibility;
pub use self::format::DisplayNodeId;
pub use self::health::{Health, HealthState, unavailable_slots};
pub use self::obstacle::{Candidate, Obstacle};
pub use self::policy_files::nodes_with_differing_file;
pub use self::poller::{ClusterPoller, PollError};
pub use self::redundancy::Redundancy;
pub use self::report::{
    CheckRates, NoResponse, NodeReply, NodeReport, UnreachableNode, damage_of, damaged_status,
    find_member,
};
pub use self::slots::{SlotAssignment, SlotMove, SlotRange};
pub use self::snapshot::{ClusterSnapshot, NodeSummary};
pub use self::warnings::{lost_slots_warning, warnings};
