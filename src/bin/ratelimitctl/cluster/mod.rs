//! Queries every node of a cluster and merges their views.
//!
//! [`ClusterClient`] discovers the nodes and collects a `NodeReport` from each.
//! [`ClusterSnapshot`] merges the reports, taking the most common opinion where they differ, and
//! [`warnings()`] describes the differences.

mod client;
#[cfg(test)]
pub(crate) mod fixtures;
mod redundancy;
mod report;
mod slots;
mod snapshot;
mod warnings;

pub(crate) use client::ClusterClient;
pub(crate) use report::{NodeReply, UnreachableNode, find_member, has_departed};
pub(crate) use slots::{SlotAssignment, SlotMove, SlotRange};
pub(crate) use snapshot::{ClusterSnapshot, NodeSummary};
pub(crate) use warnings::{lost_slots_warning, warnings};
