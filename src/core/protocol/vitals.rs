//! What a node has measured about its CPU, its disk and its network.
//!
//! A shortage of any of the three makes replies late, so the symptoms do not tell them apart.

use serde::{Deserialize, Serialize};

use crate::encoding::extensible::extensible;

/// A node's measurements of the last ten seconds or so. All shares range from 0 to 100.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NodeVitals {
    /// The share of a worker's timers that fired 30 ms late or more.
    pub late_percent: u8,
    /// The share of the seconds in which writes held up a worker, or syncs took 100 ms or more.
    pub slow_disk_percent: u8,
    /// The loss on the link to each neighbour.
    pub links: Vec<LinkLoss>,
}
extensible!(NodeVitals);

/// The packet loss between a node and one of its neighbours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct LinkLoss {
    /// The neighbour's id.
    pub node: u128,
    /// The share of the pings that were lost, in either direction. A late echo is not a loss.
    pub loss_percent: u8,
}
extensible!(LinkLoss);

/// What slows a node down, other than the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bottleneck {
    /// The node's threads wait for a core, or for their cgroup's quota.
    Cpu,
    /// Writes or syncs are slow.
    Disk,
}

impl NodeVitals {
    /// What has slowed the node down for at least half of the time, if anything.
    pub const fn bottleneck(&self) -> Option<Bottleneck> {
        // Workers write to the disk themselves, so a slow disk makes them late too.
        let may_wait_for_disk = self.slow_disk_percent >= 30;
        if self.slow_disk_percent >= 50 {
            Some(Bottleneck::Disk)
        } else if self.late_percent >= 50 && !may_wait_for_disk {
            Some(Bottleneck::Cpu)
        } else {
            None
        }
    }
}

impl LinkLoss {
    /// Whether so much is lost that requests on this link miss their deadlines.
    pub const fn is_lossy(self) -> bool {
        self.loss_percent >= 20
    }
}
