//! IS IT ON ENOUGH NODES: which commits a majority of their slots' replicas has, and what a replica
//! takes in.
//!
//! Plain calls that return values: no socket, disk, clock or thread. The rules are those of
//! [`super::consensus`]: O2 and O3 for the owner, R1 and R6 for the replica.
//!
//! - [`tracker`]: the owner's side. What goes to whom, who has what, how far all is on a majority,
//!   and what is lost because there is none.
//! - [`follower`]: the replica's side of one link: apply, keep for later, or refuse.
//! - [`waiters`]: who waits until a commit is on a majority.
//! - [`marks`]: appended or synced, for numbers of commits.
//! - [`refusal`]: what was refused of what peers said; [`report`]: what the ownership is to be told.
#![warn(clippy::wildcard_enum_match_arm)]

mod follower;
pub(crate) mod replicator;
pub(crate) mod streams;
mod tracker;
mod waiters;
mod watermarks;

#[cfg(test)]
mod tests;

#[cfg(any(test, feature = "internals"))]
pub(crate) use follower::BufferedGroup;
pub(crate) use follower::{ApplyOutcome, Follower, GroupAction};
pub(crate) use tracker::{
    AckRejection, AckRejectionCounts, CommitFanout, QuorumTracker, ReplicaLag, ReplicaReport,
    SyncRequest,
};
pub(crate) use waiters::{Queue, Waiters};
pub(crate) use watermarks::Watermarks;
