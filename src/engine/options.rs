//! What an engine is opened with, and the facts about the node that result.

use std::path::PathBuf;
use std::time::Duration;

use ratelimit_config::{AfterPowerLoss, WaitersConfig};
use ratelimit_core::types::{ClusterVersion, MonoTime, NodeId};

/// Options for opening an engine.
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// `None` keeps all counts in memory.
    pub data_dir: Option<PathBuf>,
    /// Initialize the directory if it is missing or empty.
    pub create: bool,
    pub max_keys: u64,
    pub max_bytes: u64,
    pub sync_interval: Duration,
    /// Maximum error of the wall clock. With `None`, the downtime of a reboot does not advance the
    /// slot clock, and calendar quotas are unavailable.
    pub max_clock_error: Option<Duration>,
    pub after_power_loss: AfterPowerLoss,
    pub max_in_flight: u32,
    pub waiters: WaitersConfig,
    pub role: NodeRole,
    /// Whether the node has seeds through which it could join again without its data directory.
    pub can_rejoin: bool,
    /// [`ClusterVersion::NEWEST`], except in tests that imitate another release.
    pub supported_version: ClusterVersion,
}

impl EngineOptions {
    /// What a new data directory promises. A joining node gets the cluster's promise from its peers.
    pub(crate) const fn initial_version(&self) -> ClusterVersion {
        match self.role {
            NodeRole::Standalone | NodeRole::Bootstrap => self.supported_version,
            NodeRole::Join { .. } => ClusterVersion::OLDEST,
        }
    }
}

/// How the engine is used, which determines the identity of a new data directory.
#[derive(Debug, Clone, Copy)]
pub enum NodeRole {
    /// The embedded limiter, which serves all slots without consensus.
    Standalone,
    /// A cluster node. If its data directory is new, it creates a new cluster.
    Bootstrap,
    /// A new node that an existing cluster has admitted under this identity.
    Join {
        node: NodeId,
        cluster: u128,
        key_secret: [u8; 16],
        slot_count: u16,
    },
}

/// Facts about the node that do not change while it runs.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    pub node: NodeId,
    pub cluster: u128,
    pub key_secret: [u8; 16],
    /// Whether this node created the cluster, and therefore initially owned all slots.
    pub is_bootstrap_node: bool,
    pub boot_counter: u64,
    pub started: MonoTime,
    pub data_dir: Option<String>,
    pub max_in_flight: u32,
    /// False if there is no data directory. All policies then count in memory only.
    pub persistent: bool,
}
