//! What a single node reports about itself and the cluster.

use std::fmt;

use ratelimit_client::{NodeLoad, NodeState, NodeStatus, RingNode, RingStatus};
use serde::Serialize;

use super::format::{NodeId, escape, per_second};

/// One node's reply to a request that was sent to all nodes.
#[derive(Debug, Clone)]
pub struct NodeReply<T = NodeReport> {
    pub node: NodeId,
    /// The node's advertised address.
    pub address: String,
    /// The response, or the reason why there was none.
    pub result: Result<T, String>,
}

impl<T> NodeReply<T> {
    pub fn response(&self) -> Option<&T> {
        self.result.as_ref().ok()
    }

    pub fn unreachable(&self) -> Option<UnreachableNode> {
        let reason = self.result.as_ref().err()?;
        Some(UnreachableNode {
            node: self.node,
            address: escape(&self.address),
            reason: escape(reason),
        })
    }
}

#[derive(Debug, Serialize)]
pub struct UnreachableNode {
    node: NodeId,
    address: String,
    reason: String,
}

impl fmt::Display for UnreachableNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node;
        let address = &self.address;
        write!(f, "{node} at {address} is unreachable: {}", self.reason)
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
    pub const fn node(&self) -> NodeId {
        NodeId(self.ring.node)
    }
}

/// Numbers of checks, either in total or per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckRates {
    /// Decided by this node.
    pub checks: u64,
    /// Forwarded to the owner.
    pub proxied: u64,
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
                proxied: load.proxied,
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
            proxied: rate(now.proxied, before.proxied),
            degraded: rate(now.degraded, before.degraded),
            grants: rate(now.grants, before.grants),
            denials: rate(now.denials, before.denials),
        }
    }
}

/// Returns whether a node is no longer a member. The ring lists such nodes forever.
pub const fn has_departed(state: NodeState) -> bool {
    matches!(state, NodeState::Left | NodeState::Removed)
}

pub fn find_member(ring: &RingStatus, node: NodeId) -> Option<&RingNode> {
    ring.nodes.iter().find(|member| member.node == node.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_the_time_since_the_previous_sample_or_the_start() {
        let sample = |uptime_ms, checks, proxied| {
            let mut load = NodeLoad::default();
            (load.uptime_ms, load.checks, load.proxied) = (uptime_ms, checks, proxied);
            CounterSample::new(&load, None)
        };
        let now = sample(10_000, 5000, 100);
        for (previous, checks, proxied) in [
            (None, 500, 10),
            (Some(sample(8000, 4000, 100)), 500, 0),
            // The node has restarted.
            (Some(sample(20_000, 90_000, 0)), 500, 10),
            // No time has passed.
            (Some(now), 500, 10),
        ] {
            let expected = CheckRates {
                checks,
                proxied,
                ..CheckRates::default()
            };
            assert_eq!(now.rates_since(previous), expected, "{previous:?}");
        }
        let at_start = CounterSample::default().rates_since(None);
        assert_eq!(at_start, CheckRates::default());
    }
}
