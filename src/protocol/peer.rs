//! What nodes tell each other on `drl-peer/1`: who they are, and what is new.
//!
//! The first stream of a connection carries a [`PeerHello`] one way and a [`PeerHelloResponse`] the other.
//! What follows depends on the hello's [`ConnectionKind`]:
//!
//! | purpose | what follows |
//! |---|---|
//! | `Control` | [`PeerConfirm`], then `PeerFrame`s behind the hello, one way, and gossip in datagrams; the other node talks back on a connection of its own |
//! | `Requests` | [`super::client::Request`]s and responses, as on `drl-client/1` |
//! | `Snapshot` | on each further stream one [`super::snapshot::BulkRequest`] and its chunks |
//! | `Join` | nothing: the welcome holds all that a node needs to be born into the cluster |
//! | `Replicate` | [`PeerConfirm`], then behind the hello the commits of the node that dials, behind the welcome what the other one acknowledges: a *link* |
//!
//! A refused node is told why, as a [`PeerRejection`]; then the connection is closed. Frames are at
//! most [`super::frame::FRAME_BYTES_MAX`] long, and every list has a bound.

use serde::{Deserialize, Serialize};

/// What a connection between nodes is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ConnectionKind {
    /// To tell what is new: ownership, roster, policies, gossip.
    Control,
    /// To pass checks on to the owner of their keys.
    Requests,
    /// To fetch the state of slots, or other things of size.
    Snapshot,
    /// To be born into the cluster, or to learn which node lives at an address.
    Join,
    /// To carry the commits of the node that dials to a replica: a link.
    Replicate,
}

impl ConnectionKind {
    /// Whether the connection takes the place of an earlier one, so that its dialler must say that it is
    /// to count ([`PeerConfirm`]).
    pub(crate) const fn replaces_previous(self) -> bool {
        match self {
            Self::Control | Self::Replicate => true,
            Self::Requests | Self::Snapshot | Self::Join => false,
        }
    }
}

/// What the node that connects says first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerHello {
    /// Oldest protocol version that the sender speaks.
    pub(crate) oldest: u16,
    /// Newest protocol version that the sender speaks.
    pub(crate) newest: u16,
    /// Id of its cluster; 0 if it has none yet, which only [`ConnectionKind::Join`] may say.
    pub(crate) cluster: u128,
    /// Number of slots of its cluster; 0 if it has none yet.
    pub(crate) slot_count: u16,
    /// Its id.
    pub(crate) node: u128,
    /// How often it has started.
    pub(crate) boot: u64,
    /// Where it is reached, `host:port`.
    pub(crate) address: String,
    /// Name and version of the software, for logs; at most 64 bytes are kept.
    pub(crate) agent: String,
    /// What the connection is for.
    pub(crate) kind: ConnectionKind,
}

/// What the other node answers.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerWelcome {
    /// The version that both will speak from here on: the newest that both know.
    pub(crate) version: u16,
    /// Id of the cluster.
    pub(crate) cluster: u128,
    /// Number of slots of the cluster.
    pub(crate) slot_count: u16,
    /// Id of the node.
    pub(crate) node: u128,
    /// How often it has started.
    pub(crate) boot: u64,
    /// Where it is reached, `host:port`.
    pub(crate) address: String,
    /// The cluster's key-hash secret; only for [`ConnectionKind::Join`].
    pub(crate) key_secret: Option<[u8; 16]>,
    /// Most checks that the node takes in flight on one stream, for [`ConnectionKind::Requests`].
    pub(crate) max_in_flight: u32,
}

impl std::fmt::Debug for PeerWelcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The secret stays one.
        f.debug_struct("PeerWelcome")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .field("boot", &self.boot)
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

/// The answer to a [`PeerHello`].
pub(crate) type PeerHelloResponse = Result<PeerWelcome, PeerRejection>;

/// What the node that connects says once it knows who has answered, where [`ConnectionKind::takes_a_place`]: it
/// is the one that was looked for. Before that the connection counts for nothing, since at an address may
/// live another node than did, and who dials may have given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerConfirm {
    /// Id of the node that was looked for and found.
    pub(crate) node: u128,
}

/// Why a node is not let in. Each says what to do at the node that is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum PeerRejection {
    /// No protocol version in common; normal only while a cluster is upgraded by two versions.
    #[error("this node speaks protocol versions {oldest} to {newest}; upgrade the older one")]
    VersionMismatch {
        /// Oldest version that the refusing node speaks.
        oldest: u16,
        /// Newest version that it speaks.
        newest: u16,
    },
    /// The first frame is not a hello, or something in it cannot be.
    #[error("the hello cannot be read: {reason}")]
    Malformed {
        /// What was wrong, in a few words.
        reason: String,
    },
    /// The nodes are of two clusters.
    #[error(
        "this node is of cluster {cluster:032x}; correct the addresses in [cluster] join, or join \
         this cluster with a data directory that is empty but for `certs`"
    )]
    ClusterMismatch {
        /// The cluster of the refusing node.
        cluster: u128,
    },
    /// The clusters have as many names but not as many slots; a bug or a forged hello.
    #[error("this cluster has {slot_count} slots")]
    SlotCountMismatch {
        /// Slots of the refusing node's cluster.
        slot_count: u16,
    },
    /// The node cannot be let in as what it claims to be: its certificate is another node's.
    #[error("{reason}")]
    NotAdmitted {
        /// Why, and what to do about it.
        reason: String,
    },
    /// The node claims the id and the address of the node that it talks to.
    #[error(
        "node {node:032x} is this one: the data directory was copied, or the address leads back; \
         start one of the two with --join and a data directory that is empty but for `certs`"
    )]
    SameNode {
        /// The id.
        node: u128,
    },
    /// The node claims the id of the node that it talks to, and others say which of the two gives way, or
    /// have said it.
    #[error("another node of this id runs there; the cluster lets in only one of the two")]
    DuplicateNodeId,
    /// An operator has removed the node that is refused: it must grant nothing any more.
    #[error(
        "node {node:032x} was removed from the cluster; stop it, and have it join as a new node: start \
         it with --join and a data directory that is empty but for `certs`"
    )]
    Removed {
        /// Its id.
        node: u128,
    },
    /// The data directory of the node that is refused is a copy, or an old one: it must grant
    /// nothing any more, since it does not know what was granted.
    #[error("{reason}")]
    StaleDataDir {
        /// Why, and what to do about it.
        reason: String,
    },
}
