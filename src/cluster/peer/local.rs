//! What a node says of itself to other nodes.

use std::fmt;
use std::net::IpAddr;

use crate::cluster::gossip::identity::MemberId;
use crate::protocol::error::WireError;
use crate::protocol::frame::{decode, encode};
use crate::protocol::hello::{HelloResponse, VERSIONS, Welcome};
use crate::protocol::peer::{
    ConnectionKind, PeerHello, PeerHelloResponse, PeerRejection, PeerWelcome,
};

/// What is born with a cluster, the same for all its nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClusterIdentity {
    /// Its id; never 0.
    pub(crate) cluster: u128,
    /// Its number of slots.
    pub(crate) slot_count: u16,
    /// Under which it hashes keys.
    pub(crate) key_secret: [u8; 16],
}

impl fmt::Debug for ClusterIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The secret stays one.
        f.debug_struct("ClusterIdentity")
            .field("cluster", &self.cluster)
            .field("slot_count", &self.slot_count)
            .finish_non_exhaustive()
    }
}

/// This node in this life.
#[derive(Debug, Clone)]
pub(crate) struct LocalPeer {
    /// Its cluster.
    pub(crate) cluster: ClusterIdentity,
    /// Its id, advertised address and boot counter.
    pub(crate) identity: MemberId,
    /// The address that it connects to others from; any if it has no address of its own.
    pub(crate) source_ip: Option<IpAddr>,
    /// Most checks that it takes in flight on one stream.
    pub(crate) max_in_flight: u32,
}

impl LocalPeer {
    /// What it says first on a connection.
    pub(crate) fn hello(&self, purpose: ConnectionKind) -> PeerHello {
        hello(
            &self.identity,
            purpose,
            self.cluster.cluster,
            self.cluster.slot_count,
        )
    }

    /// The bytes of its hello on connections for requests; see [`requests_answer`].
    pub(crate) fn requests_hello(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Err(error) = encode(&self.hello(ConnectionKind::Requests), &mut bytes) {
            tracing::error!(%error, "a hello cannot be written; please report this");
        }
        bytes
    }

    /// What it answers a node that it lets in.
    pub(super) fn welcome(&self, version: u16, purpose: ConnectionKind) -> PeerWelcome {
        PeerWelcome {
            version,
            cluster: self.cluster.cluster,
            slot_count: self.cluster.slot_count,
            node: self.identity.node.0,
            boot: self.identity.boot.0,
            address: self.identity.address.as_str().to_owned(),
            key_secret: (purpose == ConnectionKind::Join).then_some(self.cluster.key_secret),
            max_in_flight: self.max_in_flight,
        }
    }
}

/// The hello of a node that may have no cluster yet (`cluster` and `slot_count` are 0 then).
pub(super) fn hello(
    identity: &MemberId,
    purpose: ConnectionKind,
    cluster: u128,
    slot_count: u16,
) -> PeerHello {
    PeerHello {
        oldest: VERSIONS.0,
        newest: VERSIONS.1,
        cluster,
        slot_count,
        node: identity.node.0,
        boot: identity.boot.0,
        address: identity.address.as_str().to_owned(),
        agent: concat!(env!("CARGO_PKG_NAME"), "/", env!("CARGO_PKG_VERSION")).to_owned(),
        kind: purpose,
    }
}

/// Reads the answer to [`LocalPeer::requests_hello`] in the words of an answer to a client; `None` if it is
/// none. The cluster's secret is not in it.
pub(crate) fn decode_requests_welcome(body: &[u8]) -> Option<HelloResponse> {
    let answer: PeerHelloResponse = decode(body).ok()?;
    Some(match answer {
        Ok(welcome) => Ok(Welcome {
            version: welcome.version,
            node: welcome.node,
            cluster: welcome.cluster,
            slot_count: welcome.slot_count,
            key_secret: welcome.key_secret.unwrap_or_default(),
            max_in_flight: welcome.max_in_flight,
        }),
        Err(PeerRejection::VersionMismatch { oldest, newest }) => {
            Err(WireError::VersionMismatch { oldest, newest })
        }
        Err(PeerRejection::DuplicateNodeId) => Err(WireError::Unavailable),
        Err(
            refusal @ (PeerRejection::Malformed { .. }
            | PeerRejection::ClusterMismatch { .. }
            | PeerRejection::SlotCountMismatch { .. }
            | PeerRejection::NotAdmitted { .. }
            | PeerRejection::SameNode { .. }
            | PeerRejection::Removed { .. }
            | PeerRejection::StaleDataDir { .. }),
        ) => Err(WireError::Malformed {
            reason: refusal.to_string(),
        }),
    })
}
