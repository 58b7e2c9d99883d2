//! The first words on a connection: which versions are spoken, and with whom.
//!
//! | version | what is new |
//! |---|---|
//! | 2 | the oldest that is spoken |
//! | 3 | a node that dials another one to stay says so once it knows who has answered |
//! | 4 | an admin may say which policies are to be replaced |
//! | 5 | an admin is told whether the node's disk is slow |

use serde::{Deserialize, Serialize};

use super::error::WireError;

/// ALPN of clients of the limiter.
pub(crate) const ALPN_CLIENT: &[u8] = b"drl-client/1";
/// ALPN of nodes among each other.
#[cfg(feature = "server")]
pub(crate) const ALPN_PEER: &[u8] = b"drl-peer/1";
/// ALPN of the admin command line.
pub(crate) const ALPN_ADMIN: &[u8] = b"drl-admin/1";

/// Oldest and newest protocol version that this build speaks.
pub(crate) const VERSIONS: (u16, u16) = (2, 5);
/// The first version in which a node says whom it has found
/// ([`PeerFound`](super::peer::PeerFound)).
#[cfg(feature = "server")]
pub(crate) const FOUND_SINCE: u16 = 3;
/// The first version that knows [`PolicyReplace`](super::admin::AdminRequest::PolicyReplace).
pub(crate) const POLICY_REPLACE_SINCE: u16 = 4;
/// The first version whose [`Status`](super::admin::Status) may say that the disk is slow.
#[cfg(feature = "server")]
pub(crate) const SLOW_DISK_SINCE: u16 = 5;

/// What a client says first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// Oldest protocol version that the sender speaks.
    pub(crate) oldest: u16,
    /// Newest protocol version that the sender speaks.
    pub(crate) newest: u16,
    /// Name and version of the software, for logs; at most 64 bytes are kept.
    pub(crate) agent: String,
}

/// What the node answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    /// The version that both will speak from here on: the newest that both know.
    pub(crate) version: u16,
    /// Id of the node.
    pub(crate) node: u128,
    /// Id of the cluster, born with it.
    pub(crate) cluster: u128,
    /// Number of slots of the cluster.
    pub(crate) slot_count: u16,
    /// The cluster's key-hash secret, so that a client can route to owners itself.
    pub(crate) key_secret: [u8; 16],
    /// Most checks that the node takes in flight on one stream; more are answered `Overloaded`.
    pub(crate) max_in_flight: u32,
}

/// The answer to a [`Hello`].
pub(crate) type HelloResponse = Result<Welcome, WireError>;

/// The newest version that both sides speak, if there is one; the other speaks `oldest` to `newest`.
#[cfg(feature = "server")]
pub(crate) fn negotiate_version(oldest: u16, newest: u16) -> Option<u16> {
    let newest = newest.min(VERSIONS.1);
    (newest >= oldest.max(VERSIONS.0)).then_some(newest)
}
