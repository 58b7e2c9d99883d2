//! A node's health and counters.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{CredentialStatus, RecentChecks};
use crate::encoding::extensible::extensible;
use crate::protocol::replicas::ReplicaLink;
use crate::protocol::vitals::NodeVitals;
use crate::types::ClusterVersion;

/// A node's health and statistics. Counters start at zero when the process starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NodeStatus {
    // The process.
    /// The node's id, formatted for display.
    pub node: String,
    /// The node's release, such as `0.1.0`.
    pub version: String,
    /// The cluster version in which the node sends and stores data.
    pub cluster_version: ClusterVersion,
    /// The version that a release must support to open the node's data directory. It is above
    /// `cluster_version` while a [`Finalize`](super::NodeCommand::Finalize) is incomplete.
    pub promised_version: ClusterVersion,
    /// The newest cluster version that the node's release supports.
    pub supported_version: ClusterVersion,
    /// How many times the node has started on this data directory.
    pub boot_counter: u64,
    /// Time since the process began serving.
    pub uptime_ms: u64,
    /// Open connections.
    pub connections: u64,
    /// Whether the wall clock makes calendar quotas unavailable on this node.
    pub clock: ClockHealth,
    /// The node's certificates, tokens and revocation lists.
    pub credentials: CredentialStatus,

    // Checks.
    /// Checks decided.
    pub checks: u64,
    /// Checks granted.
    pub grants: u64,
    /// Checks denied, including those whose cost exceeds the limit.
    pub denials: u64,
    /// Degraded decisions, made without the key's counts.
    pub degraded: u64,
    /// Checks and peeks that this node could not decide, including invalid ones.
    pub errors: u64,
    /// Requests rejected because of overload.
    pub overloaded: u64,
    /// Checks rejected because another node owns their slot.
    pub not_owner: u64,
    /// Checks that timed out while their slot was being handed off.
    pub hand_off_timeouts: u64,
    /// The outcomes of the latest checks that callers have sent to this node.
    pub recent_checks: RecentChecks,

    // Memory.
    /// Key states in memory.
    pub keys: u64,
    /// The limit on `keys`.
    pub keys_max: u64,
    /// Memory used by key states.
    pub table_bytes: u64,
    /// The limit on `table_bytes`.
    pub table_bytes_max: u64,
    /// Resident memory of the process.
    pub resident_bytes: u64,
    /// Key states evicted to disk.
    pub evictions: u64,

    // Storage.
    /// Whether the node can store grants.
    pub storage: StorageHealth,
    /// The path of the data directory, unless the node keeps its counts only in memory.
    pub data_dir: Option<String>,
    /// Whether a disk write or sync is taking seconds, or did so within the last 10 s. Requests
    /// that wait for it may fail.
    pub disk_is_slow: bool,
    /// `None` without a data directory.
    pub disk_space: Option<DiskSpace>,
    /// Commits written.
    pub commits: u64,
    /// The sequence number of the last appended commit.
    pub committed: u64,
    /// The sequence number of the last synced commit.
    pub synced: u64,

    // Lost counts.
    /// Served slots that have lost data, which may include overrides. They count until
    /// [`AcknowledgeLoss`](super::NodeCommand::AcknowledgeLoss).
    pub lost_slots: u64,
    /// Served slots that are quarantined, at least for the longest window.
    pub quarantined_slots: u64,
    /// Quarantined keys. A quarantined slot counts as one.
    pub quarantined_keys: u64,
    /// If all of the node's slots are quarantined, the time until the last one ends.
    pub quarantine_ms: Option<u64>,

    // Policies.
    /// Configured policies.
    pub policies: u64,
    /// The limit on `policies`.
    pub policies_max: u64,
    /// The number of policies with each durability.
    pub durability: DurabilityCounts,
    /// How the node's policy file relates to the cluster's active set.
    pub policy_file: PolicyFileState,
    /// If the node follows its policy file, for how long that has differed from the active set. The
    /// file's next edit would undo the difference.
    pub followed_file_differs_ms: Option<u64>,

    // The cluster.
    /// Why the cluster has removed this node and what to do about it, if it has. A removed node
    /// serves nothing.
    pub removed_from_cluster: Option<String>,
    /// Why the node cannot replace the member that had its address, and what to do about it.
    pub replacement_blocked: Option<String>,
    /// Rejected peer connections and messages: unknown nodes, wrong roles and protocol violations.
    pub peers_refused: u64,
    /// Completed slot freezes for hand-offs. A slot counts each time that it is frozen.
    pub freezes: u64,
    /// The longest freeze, during which checks for the slot had to wait.
    pub longest_freeze_ms: u64,
    /// Served slots that grant nothing because a quorum of their replicas is unreachable.
    pub without_quorum: u64,
    /// The replication streams to neighbours, and a broken link for any other unreachable member.
    pub replica_links: Vec<ReplicaLink>,
    /// Rejected replica acknowledgements, by a description of the reason. Some are normal after a
    /// reconnect or a hand-off.
    pub acknowledgements_refused: BTreeMap<String, u64>,

    /// What the node has measured about its CPU, its disk and its network.
    #[serde(default)]
    pub vitals: NodeVitals,

    /// What an admin should know about the node's counts and keys.
    #[serde(default, skip_serializing_if = "NodeNotices::is_empty")]
    pub notices: NodeNotices,
}
extensible!(NodeStatus);

/// The part of a [`NodeStatus`] that is empty on most days.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NodeNotices {
    /// If a power loss has quarantined limits of a minute or less, the time until the last is over.
    pub power_loss_quarantine_ms: Option<u64>,
    /// The policies without a `secret_keys` setting that had stored the text of some keys when those
    /// turned out to be credentials. Earlier logs and backups may have that text.
    pub exposed_policies: Vec<String>,
    /// The first policies by name whose tolerance has no effect on this node, and why.
    pub tolerance_obstacles: BTreeMap<String, ToleranceObstacle>,
}
extensible!(NodeNotices);

impl NodeNotices {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Why a node answers no checks from memory under a policy that has a tolerance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToleranceObstacle {
    /// The policy has a limit on trial, or is in shadow mode.
    Suspended,
    /// The node shares no slot with other replicas.
    NoReplicas,
    /// Not every member has confirmed the tolerance to this node.
    Unconfirmed,
    /// They have, less than the policy's longest window ago.
    Waiting,
    /// All of the latest checks were of a kind that needs the key's owner.
    UnsuitableChecks,
    /// A value that a newer release has added.
    #[serde(other)]
    Unknown,
}

impl NodeStatus {
    /// Whether the followed policy file is valid, but its change has to be forced.
    pub const fn is_policy_file_refused(&self) -> bool {
        matches!(self.policy_file, PolicyFileState::Invalid(_))
            && self.followed_file_differs_ms.is_some()
    }
}

/// Whether a node can use its wall clock for calendar quotas. No other limit needs that clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClockHealth {
    /// The clock is trusted, or `clock.max_error` is `"off"` and no calendar quota is in use.
    #[default]
    Ok,
    /// `clock.max_error` is `"off"`, but a calendar quota is in use.
    Off,
    /// The clock has stepped by more than twice `clock.max_error`.
    Stepped,
    /// The clock differs from those of most peers by more than twice `clock.max_error`.
    Skewed,
    /// A value that a newer release has added. It counts as a problem.
    #[serde(other)]
    Unknown,
}

impl ClockHealth {
    /// What is wrong and what to do about it, or `None` for [`Self::Ok`].
    pub const fn problem(self) -> Option<&'static str> {
        match self {
            Self::Ok => None,
            Self::Off => Some(
                "calendar quotas are unavailable, because clock.max_error is \"off\"; set it to the \
                 maximum error of the wall clock, and restart the node",
            ),
            Self::Stepped => Some(
                "calendar quotas are unavailable, because the wall clock has stepped by more than \
                 twice clock.max_error; correct the clock. If the new time is right, run \
                 `ratelimitctl node confirm-clock`, or wait until most nodes agree with it",
            ),
            Self::Skewed => Some(
                "calendar quotas are unavailable, because the wall clock differs from those of \
                 most reachable peers by more than twice clock.max_error; check the time on all \
                 nodes. If no majority agrees, as in a cluster of two, correct clocks are \
                 distrusted too. After a reboot, the clock is not trusted until a majority is \
                 reachable, or `ratelimitctl node confirm-clock` is run",
            ),
            Self::Unknown => Some(
                "the clock is in a state that this release does not know; use a newer ratelimitctl",
            ),
        }
    }
}

/// The health of a node's storage. In `Display` it is `ok` or the description.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageHealth {
    /// Storage is working.
    #[default]
    Ok,
    /// Storage has failed or stalled, as described, and the node grants nothing.
    Failed(String),
    /// The node cannot use its data directory, as described. It has not started, and waits until
    /// the cluster can do without that data.
    Damaged(String),
    /// A value that a newer release has added. It counts as a problem.
    #[serde(other)]
    Unknown,
}

impl StorageHealth {
    /// Whether this is [`Self::Ok`].
    pub const fn is_ok(&self) -> bool {
        matches!(self, Self::Ok)
    }

    /// `ok`, or the description of the failure.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Ok => "ok",
            Self::Failed(description) | Self::Damaged(description) => description,
            Self::Unknown => "its state is unknown to this release; use a newer ratelimitctl",
        }
    }
}

impl fmt::Display for StorageHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The free space on the disk of a node's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct DiskSpace {
    /// The bytes that the node could still write.
    pub free_bytes: u64,
    /// With less free space than this, the node refuses all new keys.
    pub watermark_bytes: u64,
}
extensible!(DiskSpace);

impl DiskSpace {
    /// The free bytes above twice the watermark. At 0, the policies with the most keys get no new
    /// ones.
    pub const fn headroom_bytes(self) -> u64 {
        self.free_bytes
            .saturating_sub(self.watermark_bytes.saturating_mul(2))
    }
}

/// Numbers of policies by their [`Durability`](crate::policy::Durability).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilityCounts {
    /// With durability `none`.
    pub none: u64,
    /// With durability `process`.
    pub process: u64,
    /// With durability `fsync`.
    pub fsync: u64,
}

/// How a node's policy file relates to the active policies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyFileState {
    /// The file has the active policies.
    #[default]
    Same,
    /// The file has different policies, which are not active.
    Differs,
    /// The file cannot be used, for this reason. The previous set stays active meanwhile. It may be
    /// well-formed: see [`NodeStatus::is_policy_file_refused`].
    Invalid(String),
    /// A value that a newer release has added.
    #[serde(other)]
    Unknown,
}
