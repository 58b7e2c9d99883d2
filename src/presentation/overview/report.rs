//! What a single node reports about itself and the cluster.

use std::fmt;

use ratelimit_client::admin::{NodeLoad, NodeStatus, RingNode, RingStatus, StorageHealth};
use serde::Serialize;

use super::format::{DisplayNodeId, escape, per_second};

/// One node's reply to a request that was sent to all nodes.
#[derive(Debug, Clone)]
pub struct NodeReply<T = NodeReport> {
    pub node: DisplayNodeId,
    /// The node's advertised address.
    pub address: String,
    /// The response, or the reason why there was none.
    pub result: Result<T, NoResponse>,
}

/// Why a node has not responded to a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoResponse {
    #[error("{0}")]
    Failed(String),
    /// The node is running, but cannot use its data directory for this reason. It waits until the
    /// cluster can do without that data.
    #[error("damaged, waiting: {0}")]
    Damaged(String),
    /// The node is running, but its certificate has expired.
    #[error("its certificate has expired")]
    Expired,
    /// The node is running, but refuses the expired certificate of whoever has asked it.
    #[error("it refuses the expired certificate that is in use here")]
    ObserverExpired,
}

impl From<&str> for NoResponse {
    fn from(reason: &str) -> Self {
        Self::Failed(reason.to_owned())
    }
}

impl<T> NodeReply<T> {
    pub fn response(&self) -> Option<&T> {
        self.result.as_ref().ok()
    }

    pub const fn is_damaged(&self) -> bool {
        matches!(self.result, Err(NoResponse::Damaged(_)))
    }

    pub fn unreachable(&self) -> Option<UnreachableNode> {
        let reason = self.result.as_ref().err()?;
        Some(UnreachableNode {
            node: self.node,
            address: escape(&self.address),
            reason: escape(&reason.to_string()),
            is_damaged: self.is_damaged(),
        })
    }
}

#[derive(Debug, Serialize)]
pub struct UnreachableNode {
    node: DisplayNodeId,
    address: String,
    reason: String,
    #[serde(skip)]
    is_damaged: bool,
}

impl fmt::Display for UnreachableNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node;
        let address = &self.address;
        let prefix = if self.is_damaged { "" } else { "unreachable: " };
        write!(f, "{node} at {address} is {prefix}{}", self.reason)
    }
}

/// A node's view of the ring, and its own status.
#[derive(Debug, Clone, Default)]
pub struct NodeReport {
    pub ring: RingStatus,
    /// `None` if that request failed.
    pub status: Option<NodeStatus>,
    pub round_trip_us: u64,
    pub rates: CheckRates,
}

impl NodeReport {
    pub const fn node(&self) -> DisplayNodeId {
        DisplayNodeId(self.ring.node)
    }

    /// Whether the node cannot take over from the member that had its address.
    pub(super) fn is_replacement_blocked(&self) -> bool {
        let status = self.status.as_ref();
        status.is_some_and(|status| status.replacement_blocked.is_some())
    }
}

/// The status of a node that waits because it cannot use its data directory.
pub fn damaged_status(cause: String, explanation: String) -> NodeStatus {
    NodeStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        storage: StorageHealth::Damaged(cause),
        replacement_blocked: Some(explanation),
        ..NodeStatus::default()
    }
}

/// Returns the cause, if `status` is a [`damaged_status`].
pub fn damage_of(status: &NodeStatus) -> Option<&str> {
    match &status.storage {
        StorageHealth::Damaged(cause) => Some(cause),
        StorageHealth::Failed(_) | StorageHealth::Ok | StorageHealth::Unknown => None,
    }
}

/// Numbers of checks, either in total or per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckRates {
    /// Decided by this node.
    pub checks: u64,
    /// Forwarded to the owner.
    pub forwarded: u64,
    pub degraded: u64,
    pub grants: u64,
    pub denials: u64,
}

/// A node's totals at one point of its uptime.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CounterSample {
    uptime_ms: u64,
    totals: CheckRates,
}

impl CounterSample {
    pub(super) fn new(load: &NodeLoad, status: Option<&NodeStatus>) -> Self {
        Self {
            uptime_ms: load.uptime_ms,
            totals: CheckRates {
                checks: load.checks,
                forwarded: load.forwarded,
                degraded: load.degraded,
                grants: status.map_or(0, |status| status.grants),
                denials: status.map_or(0, |status| status.denials),
            },
        }
    }

    /// Returns the rates since `previous`. If there is no previous sample or the node has restarted
    /// since, returns the rates since its start.
    pub(super) fn rates_since(&self, previous: Option<Self>) -> CheckRates {
        let previous = previous
            .filter(|previous| previous.uptime_ms < self.uptime_ms)
            .unwrap_or_default();
        let elapsed_ms = self.uptime_ms - previous.uptime_ms;
        let rate = |now: u64, before: u64| per_second(now.saturating_sub(before), elapsed_ms);
        let now = self.totals;
        let before = previous.totals;
        CheckRates {
            checks: rate(now.checks, before.checks),
            forwarded: rate(now.forwarded, before.forwarded),
            degraded: rate(now.degraded, before.degraded),
            grants: rate(now.grants, before.grants),
            denials: rate(now.denials, before.denials),
        }
    }
}

pub fn find_member(ring: &RingStatus, node: DisplayNodeId) -> Option<&RingNode> {
    ring.nodes.iter().find(|member| member.node == node.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_the_time_since_the_previous_sample_or_the_start() {
        let sample = |uptime_ms, checks, forwarded| {
            let mut load = NodeLoad::default();
            (load.uptime_ms, load.checks, load.forwarded) = (uptime_ms, checks, forwarded);
            CounterSample::new(&load, None)
        };
        let now = sample(10_000, 5000, 100);
        for (previous, checks, forwarded) in [
            (None, 500, 10),
            (Some(sample(8000, 4000, 100)), 500, 0),
            // The node has restarted.
            (Some(sample(20_000, 90_000, 0)), 500, 10),
            // No time has passed.
            (Some(now), 500, 10),
        ] {
            let expected = CheckRates {
                checks,
                forwarded,
                ..CheckRates::default()
            };
            assert_eq!(now.rates_since(previous), expected, "{previous:?}");
        }
        let at_start = CounterSample::default().rates_since(None);
        assert_eq!(at_start, CheckRates::default());
    }
}
