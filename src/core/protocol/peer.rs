//! The handshake between nodes on `ratelimit-peer/1`.
//!
//! The dialer sends a [`PeerHello`] on its first stream, and the listener replies with a
//! [`PeerHelloResponse`]. After a rejection the connection is closed. Otherwise, what follows
//! depends on the [`ConnectionKind`].

use serde::{Deserialize, Serialize};

use crate::types::{BootCounter, ClusterVersion, NodeId, VersionRange};

/// The purpose of a connection between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionKind {
    /// Only the handshake. It gives a new node what it needs to join the cluster.
    Join,
    /// Only the handshake. It identifies the node at an address, and prompts it to dial back.
    Probe,
    /// Consensus, roster and policy messages on the first stream, and gossip in datagrams. They
    /// flow both ways, once both ends have sent a [`PeerConfirm`]. The node with the lower id
    /// dials.
    Control,
    /// Forwarded [client requests](super::client) and their responses.
    Requests,
    /// The [replication stream](super::replication) from the dialer to a replica, on the first
    /// stream.
    Replicate,
    /// One [snapshot request](super::snapshot) per stream.
    Snapshot,
}

impl ConnectionKind {
    /// Whether a connection of this kind replaces the previous one between the same nodes. If so,
    /// the dialer must send a [`PeerConfirm`] first.
    pub const fn replaces_previous(self) -> bool {
        match self {
            Self::Control | Self::Replicate => true,
            Self::Requests | Self::Snapshot | Self::Join | Self::Probe => false,
        }
    }
}

/// How far a node has written to its data directory. A copy of the directory falls behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// A random number that identifies the node's process.
    pub incarnation: u64,
    pub counter: u64,
}

/// The cluster that a node belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The cluster's id.
    pub cluster: u128,
    pub slot_count: u16,
}

/// The dialer's first message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// The oldest protocol version that the dialer supports.
    pub oldest: u16,
    /// The newest protocol version that the dialer supports.
    pub newest: u16,
    pub kind: ConnectionKind,
    /// `None` if the dialer has no cluster yet, which only [`ConnectionKind::Join`] allows.
    pub membership: Option<Membership>,
    pub node: NodeId,
    pub boot_counter: BootCounter,
    /// The dialer's advertised address, as `host:port`.
    pub address: String,
    /// The generation at which the dialer's process started.
    pub generation: Generation,
    /// The dialer's cluster versions. The listener makes the same promise before it replies.
    pub versions: VersionRange,
}

/// The listener's reply to a [`PeerHello`] that it accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerWelcome {
    /// The negotiated protocol version.
    pub version: u16,
    pub membership: Membership,
    pub node: NodeId,
    pub boot_counter: BootCounter,
    /// The listener's advertised address, as `host:port`.
    pub address: String,
    /// The listener's cluster versions. The dialer makes the same promise before it reads on.
    pub versions: VersionRange,
    /// The maximum number of checks in flight per stream, for [`ConnectionKind::Requests`].
    pub max_in_flight: u32,
    /// Sent only for [`ConnectionKind::Join`].
    pub join: Option<JoinDetails>,
}

/// What only a joining node is told.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinDetails {
    /// The cluster's secret for hashing keys.
    pub key_secret: [u8; 16],
    pub advice: DataDirAdvice,
}

impl std::fmt::Debug for JoinDetails {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omits the secret.
        f.debug_struct("JoinDetails")
            .field("advice", &self.advice)
            .finish_non_exhaustive()
    }
}

/// What a seed tells a node whose data directory is damaged or stale: whether the cluster can do
/// without its data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataDirAdvice {
    /// The node may set its directory aside, and join as a new member.
    SetAside,
    /// Some slot has a single replica, so the directory may hold its only copy.
    Keep,
    /// The seed does not know every slot's replicas yet, or cannot reach a quorum of them.
    #[default]
    AskAgain,
}

pub type PeerHelloResponse = Result<PeerWelcome, HelloRejection>;

/// The sender's confirmation that it has reached the node it intended to.
///
/// Until then the listener must not let the connection replace an earlier one: the address may now
/// belong to a different node, or the dialer may have given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerConfirm {
    /// The receiver's id.
    pub node: NodeId,
}

/// Why the listener rejects a dialer. The messages are addressed to the dialer's operator, and
/// "this node" in them is the listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum HelloRejection {
    #[error("this node speaks protocol versions {oldest} to {newest}; upgrade the older one")]
    VersionMismatch { oldest: u16, newest: u16 },
    /// The first frame is not a valid hello.
    #[error("the hello cannot be read: {reason}")]
    Malformed { reason: String },
    #[error(
        "this node belongs to cluster {cluster:032x}; correct the addresses in [cluster] join, or \
         join this cluster with a data directory that is empty except for `certs`"
    )]
    ClusterMismatch { cluster: u128 },
    /// The cluster ids match but the slot counts do not, which means a bug or a forged hello.
    #[error("this cluster has {slot_count} slots")]
    SlotCountMismatch { slot_count: u16 },
    /// The dialer's claimed identity is not accepted, e.g. because its certificate is another
    /// node's.
    #[error("{reason}")]
    NotAdmitted { reason: String },
    /// The dialer has the listener's own id and address.
    #[error(
        "node {node} has reached itself: its data directory was copied, or the address points \
         back to it; start one of the two with --join and a data directory that is empty except \
         for `certs`"
    )]
    SameNode { node: NodeId },
    /// The dialer has the listener's id but another address. The other members decide which one
    /// stays.
    #[error("another node with the same id runs there; the cluster admits only one of the two")]
    DuplicateNodeId,
    /// An operator has removed the dialer from the cluster, so it must stop granting.
    #[error(
        "node {node} was removed from the cluster; stop it, and add it as a new node: start it \
         with --join and a data directory that is empty except for `certs`"
    )]
    Removed { node: NodeId },
    /// The dialer's data directory is a clone or an old backup. It must stop granting, because it
    /// does not know what has been granted since.
    #[error("{reason}")]
    StaleDataDir { reason: String },
    /// One of the two nodes has promised a cluster version that the other does not support.
    #[error(
        "the cluster requires cluster version {required}, but the release of node {node} \
         supports only {supported}; upgrade that node to the release that the others run"
    )]
    ReleaseTooOld {
        node: NodeId,
        supported: ClusterVersion,
        required: ClusterVersion,
    },
}
