//! The faults that the chaos test injects.

use std::fmt;

use crate::support::{Cluster, HANG_TIMEOUT, eventually, now_ns};

/// A fault of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// SIGKILL, with an immediate restart.
    Killed,
    /// SIGKILL, with a restart after failover.
    Lost,
    /// SIGSTOP, and SIGCONT later.
    Stopped,
    /// Partitioned from other nodes, but not from clients.
    Partitioned,
    /// Partitioned from other nodes and from clients.
    Isolated,
    /// SIGKILL and a deleted data directory. A new node joins, and replaces the old one.
    Wiped,
    /// A full disk.
    DiskFull,
}

impl Fault {
    pub(super) const ALL: [Self; 7] = [
        Self::Killed,
        Self::Lost,
        Self::Stopped,
        Self::Partitioned,
        Self::Isolated,
        Self::Wiped,
        Self::DiskFull,
    ];

    /// Whether the fault is reverted only after failover.
    pub(super) const fn lasts(self) -> bool {
        match self {
            Self::Killed => false,
            Self::Lost
            | Self::Stopped
            | Self::Partitioned
            | Self::Isolated
            | Self::Wiped
            | Self::DiskFull => true,
        }
    }

    /// Injects the fault.
    pub(super) fn begin(self, cluster: &mut Cluster, index: usize) {
        match self {
            Self::Killed | Self::Lost => cluster.kill(index),
            Self::Stopped => cluster.node_mut(index).signal("STOP"),
            Self::Partitioned => cluster.isolate(index),
            Self::Isolated => cluster.isolate_completely(index),
            Self::Wiped => cluster.wipe(index),
            Self::DiskFull => cluster.disk(index).unwrap().fill(0),
        }
    }

    /// Reverts the fault and waits until the node serves. `node_id` is its ID before the fault.
    pub(super) fn end(self, cluster: &mut Cluster, index: usize, node_id: u128) {
        match self {
            Self::Killed | Self::Lost => cluster.restart(index),
            Self::Stopped => cluster.node_mut(index).signal("CONT"),
            Self::Partitioned | Self::Isolated => cluster.heal(),
            Self::Wiped => {
                cluster.restart(index);
                remove(cluster, index, node_id);
            }
            Self::DiskFull => {
                cluster.disk(index).unwrap().free_space();
                // The node has exited by itself, so that the others take over.
                let node = cluster.node_mut(index);
                let code = node.wait();
                assert_eq!(code, Some(1), "a storage failure is not a clean exit");
                cluster.restart(index);
            }
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Killed => "killed",
            Self::Lost => "killed until failover",
            Self::Stopped => "stopped",
            Self::Partitioned => "partitioned from peers",
            Self::Isolated => "partitioned from peers and clients",
            Self::Wiped => "wiped",
            Self::DiskFull => "disk full",
        })
    }
}

/// Removes the wiped node's old identity, retrying until the others know that it is down.
fn remove(cluster: &Cluster, index: usize, node_id: u128) {
    let other = cluster.running().into_iter().find(|item| *item != index);
    let node_id = format!("{node_id:032x}");
    let mut printed = String::new();
    let deadline = now_ns() + u64::try_from(HANG_TIMEOUT.as_nanos()).unwrap();
    eventually("the wiped node is removed", || {
        let (code, result) = cluster.ctl(
            other.unwrap(),
            &["node", "remove", &node_id, "--yes", "--accept-data-loss"],
        );
        if printed != result {
            println!(
                "  node remove: {}",
                result.lines().next().unwrap_or_default()
            );
            printed = result;
        }
        assert!(now_ns() < deadline, "{printed}");
        code == Some(0)
    });
}
