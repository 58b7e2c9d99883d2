//! The handshake between nodes on `drl-peer/1`.
//!
//! The dialer sends a [`PeerHello`] on its first stream, and the listener replies with a
//! [`PeerHelloResponse`]. After a rejection the connection is closed. Otherwise, what follows
//! depends on the [`ConnectionKind`].

use serde::{Deserialize, Serialize};

use crate::types::{ClusterVersion, VersionRange};

/// The purpose of a connection between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionKind {
    /// Consensus, roster and policy messages on the first stream, and gossip in datagrams. They
    /// flow both ways, once both ends have sent a [`PeerConfirm`]. The node with the lower id
    /// dials.
    Control,
    /// Forwarded [client requests](super::client) and their responses.
    Requests,
    /// One [snapshot request](super::snapshot) per stream.
    Snapshot,
    /// Only the handshake. It gives a new node what it needs to join the cluster.
    Join,
    /// The [replication stream](super::replication) from the dialer to a replica, on the first
    /// stream.
    Replicate,
    /// Only the handshake. It identifies the node at an address, and prompts it to dial back.
    Probe,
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

/// The dialer's first message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// The oldest protocol version that the dialer supports.
    pub oldest: u16,
    /// The newest protocol version that the dialer supports.
    pub newest: u16,
    /// The cluster's id. It is 0 if the dialer has no cluster yet, which only
    /// [`ConnectionKind::Join`] allows.
    pub cluster: u128,
    /// The cluster's slot count, or 0 if the dialer has no cluster yet.
    pub slot_count: u16,
    pub node: u128,
    /// The dialer's boot counter.
    pub boot_counter: u64,
    /// The dialer's advertised address, as `host:port`.
    pub address: String,
    /// The software name and version, for logs. The listener truncates it to 64 bytes.
    pub agent: String,
    /// The generation at which the dialer's process started.
    pub generation: Generation,
    pub kind: ConnectionKind,
    /// The dialer's cluster versions. The listener makes the same promise before it replies.
    pub versions: VersionRange,
}

/// The listener's reply to a [`PeerHello`] that it accepts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerWelcome {
    /// The negotiated protocol version.
    pub version: u16,
    pub cluster: u128,
    pub slot_count: u16,
    pub node: u128,
    /// The listener's boot counter.
    pub boot_counter: u64,
    /// The listener's advertised address, as `host:port`.
    pub address: String,
    /// The cluster's key-hash secret. Sent only for [`ConnectionKind::Join`].
    pub key_secret: Option<[u8; 16]>,
    /// The maximum number of checks in flight per stream, for [`ConnectionKind::Requests`].
    pub max_in_flight: u32,
    /// Whether every slot has several replicas, or `None` if the listener does not know yet.
    pub is_replicated: Option<bool>,
    /// The listener's cluster versions. The dialer makes the same promise before it reads on.
    pub versions: VersionRange,
}

impl std::fmt::Debug for PeerWelcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omits `key_secret`.
        f.debug_struct("PeerWelcome")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .field("boot_counter", &self.boot_counter)
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

pub type PeerHelloResponse = Result<PeerWelcome, PeerRejection>;

/// The sender's confirmation that it has reached the node it intended to.
///
/// Until then the listener must not let the connection replace an earlier one: the address may now
/// belong to a different node, or the dialer may have given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerConfirm {
    /// The receiver's id.
    pub node: u128,
}

/// Why the listener rejects a dialer. The messages are addressed to the dialer's operator, and
/// "this node" in them is the listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PeerRejection {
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
        "node {node:032x} has reached itself: its data directory was copied, or the address points \
         back to it; start one of the two with --join and a data directory that is empty except \
         for `certs`"
    )]
    SameNode { node: u128 },
    /// The dialer has the listener's id but another address. The other members decide which one
    /// stays.
    #[error("another node with the same id runs there; the cluster admits only one of the two")]
    DuplicateNodeId,
    /// An operator has removed the dialer from the cluster, so it must stop granting.
    #[error(
        "node {node:032x} was removed from the cluster; stop it, and add it as a new node: start it \
         with --join and a data directory that is empty except for `certs`"
    )]
    Removed { node: u128 },
    /// The dialer's data directory is a clone or an old backup. It must stop granting, because it
    /// does not know what has been granted since.
    #[error("{reason}")]
    StaleDataDir { reason: String },
    /// One of the two nodes has promised a cluster version that the other does not support.
    #[error(
        "the cluster requires cluster version {required}, but the release of node {node:032x} \
         supports only {supported}; upgrade that node to the release that the others run"
    )]
    ReleaseTooOld {
        node: u128,
        supported: ClusterVersion,
        required: ClusterVersion,
    },
}
