//! Decides when a node that loses packets hands off its slots, and when it takes them back.
//!
//! Such a node still echoes most pings, so its slots never fail over, yet many of their checks time
//! out. It therefore announces that it may own no slots, as a node does that shuts down:
//! its peers take the slots that it owns, and it remains a replica and a voter.
//!
//! A node cannot tell by itself which end of a link is at fault. So every node reports whether it
//! *hears its peers well*: whether at least half of its links are clean. A *witness* is a neighbour
//! that hears its peers well, although the link to it is lossy. A node is at fault if most of its
//! neighbours are witnesses.
//!
//! | lossy links among A, B and C | hear their peers well | at fault |
//! |---|---|---|
//! | AB and AC | B and C | A |
//! | AB | all | nobody: A and B have only one witness each |
//! | all | nobody | nobody |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::types::{MonoTime, NodeId};

use crate::vitals::VitalsMonitor;

/// How many reports in a row make a witness; one is sent each second. When all links turn bad at
/// once, a report that was sent just before must not count.
const WITNESS_REPORTS: u8 = 3;

/// With one witness, the fault could be in the link alone.
const MIN_WITNESSES: usize = 2;

/// How long a node must hear its peers well before it takes its slots back.
const QUIET_PERIOD: Duration = Duration::from_secs(30);

/// The verdict on this node's links, and the peers' reports that it rests on.
#[derive(Debug)]
pub(super) struct PacketLoss {
    vitals: Arc<VitalsMonitor>,
    /// By peer, its consecutive reports as a witness.
    reports: BTreeMap<NodeId, u8>,
    state: State,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Normal,
    /// The node owns no slots before this time.
    Lossy {
        until: MonoTime,
    },
}

impl PacketLoss {
    pub(super) const fn new(vitals: Arc<VitalsMonitor>) -> Self {
        Self {
            vitals,
            reports: BTreeMap::new(),
            state: State::Normal,
        }
    }

    /// What this node reports, given the neighbours that respond.
    pub(super) fn hears_peers_well(&self, peers: &[NodeId]) -> bool {
        let clean = peers
            .iter()
            .filter(|&&peer| self.vitals.is_link_clean(peer));
        !peers.is_empty() && 2 * clean.count() >= peers.len()
    }

    pub(super) fn on_report(&mut self, from: NodeId, hears_peers_well: bool) {
        if hears_peers_well && self.vitals.is_link_lossy(from) {
            let reports = self.reports.entry(from).or_default();
            *reports = reports.saturating_add(1);
        } else {
            self.reports.remove(&from);
        }
    }

    /// Returns whether this node should own no slots. `peers` are the neighbours that respond.
    pub(super) fn update(&mut self, peers: &[NodeId], now: MonoTime) -> bool {
        self.reports.retain(|peer, _| peers.contains(peer));
        let stays_lossy = match self.state {
            State::Normal => self.is_at_fault(peers),
            State::Lossy { .. } => !self.hears_peers_well(peers),
        };
        self.state = match self.state {
            _ if stays_lossy => State::Lossy {
                until: now.plus(QUIET_PERIOD),
            },
            State::Lossy { until } if now < until => self.state,
            State::Lossy { .. } | State::Normal => State::Normal,
        };
        matches!(self.state, State::Lossy { .. })
    }

    fn is_at_fault(&self, peers: &[NodeId]) -> bool {
        let is_witness = |reports: &&u8| **reports >= WITNESS_REPORTS;
        let witnesses = self.reports.values().filter(is_witness).count();
        // A node that cannot keep up drops packets from its full socket buffers. That would end
        // with the hand-off, and begin again when the slots return.
        let keeps_up = || self.vitals.report().bottleneck().is_none();
        witnesses >= MIN_WITNESSES && 2 * witnesses > peers.len() && keeps_up()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes that ping each other, and exchange their reports.
    struct Cluster {
        nodes: Vec<PacketLoss>,
        now: MonoTime,
    }

    impl Cluster {
        fn new(size: usize) -> Self {
            let nodes = (0..size).map(|_| PacketLoss::new(Arc::default()));
            Self {
                nodes: nodes.collect(),
                now: MonoTime::default(),
            }
        }

        /// Every third ping is lost on the links for which `is_lossy` holds. Returns the nodes that
        /// should own no slots in the end.
        fn run(&mut self, seconds: u32, is_lossy: fn(u128, u128) -> bool) -> Vec<u128> {
            let size = self.nodes.len() as u128;
            let peers = |me| -> Vec<_> { (0..size).filter(|&id| id != me).map(NodeId).collect() };
            let mut lossy = Vec::new();
            for _ in 0..seconds {
                self.now = self.now.plus(Duration::from_secs(1));
                let mut reports = Vec::new();
                for (me, node) in (0..).zip(&self.nodes) {
                    for peer in peers(me) {
                        let is_lossy = is_lossy(me.min(peer.0), me.max(peer.0));
                        (0..9).for_each(|n| node.vitals.on_echo(peer, is_lossy && n % 3 == 0));
                    }
                    reports.push((NodeId(me), node.hears_peers_well(&peers(me))));
                }
                lossy.clear();
                for (me, node) in (0..).zip(&mut self.nodes) {
                    for &(from, hears_peers_well) in &reports {
                        node.on_report(from, hears_peers_well);
                    }
                    lossy.extend(node.update(&peers(me), self.now).then_some(me));
                }
            }
            lossy
        }
    }

    #[test]
    fn only_a_node_whose_peers_hear_each_other_well_is_at_fault() {
        type IsLossy = fn(u128, u128) -> bool;
        let cases: [(&str, usize, IsLossy, &[u128]); 7] = [
            ("one of three", 3, |a, _| a == 0, &[0]),
            ("two of five", 5, |a, _| a <= 1, &[0, 1]),
            ("one link", 3, |a, b| (a, b) == (0, 1), &[]),
            ("a pair", 2, |_, _| true, &[]),
            ("all links", 5, |_, _| true, &[]),
            ("between two halves", 4, |a, b| a / 2 != b / 2, &[]),
            ("between all zones", 6, |a, b| a / 2 != b / 2, &[]),
        ];
        for (case, size, is_lossy, expected) in cases {
            let mut cluster = Cluster::new(size);
            assert!(cluster.run(10, |_, _| false).is_empty(), "{case}");
            assert_eq!(cluster.run(15, is_lossy), expected, "{case}");
        }
    }

    #[test]
    fn a_relapse_restarts_the_quiet_period() {
        let mut cluster = Cluster::new(3);
        assert_eq!(cluster.run(15, |a, _| a == 0), [0]);
        assert_eq!(cluster.run(30, |_, _| false), [0]);
        assert_eq!(cluster.run(2, |a, _| a == 0), [0]);
        assert_eq!(cluster.run(30, |_, _| false), [0]);
        assert!(cluster.run(10, |_, _| false).is_empty());
    }
}
