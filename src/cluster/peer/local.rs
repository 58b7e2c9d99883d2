//! The identity that this node presents to its peers.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::{decode, encode};
use ratelimit_core::protocol::hello::{HelloResponse, VERSIONS, Welcome};
use ratelimit_core::protocol::peer::{
    ConnectionKind, DataDirAdvice, Generation, HelloRejection, JoinDetails, Membership, PeerHello,
    PeerHelloResponse, PeerWelcome,
};
use ratelimit_core::telemetry::Lateness;
use ratelimit_core::types::VersionRange;
use ratelimit_engine::VersionGate;
use ratelimit_transport::endpoint::UdpOptions;

use crate::gossip::identity::MemberId;

/// The values that are fixed when a cluster is created.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClusterIdentity {
    /// The cluster's id.
    pub(crate) cluster: u128,
    pub(crate) slot_count: u16,
    /// The secret for hashing keys.
    pub(crate) key_secret: [u8; 16],
}

impl ClusterIdentity {
    pub(crate) const fn membership(&self) -> Membership {
        Membership {
            cluster: self.cluster,
            slot_count: self.slot_count,
        }
    }
}

impl fmt::Debug for ClusterIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the secret.
        f.debug_struct("ClusterIdentity")
            .field("cluster", &self.cluster)
            .field("slot_count", &self.slot_count)
            .finish_non_exhaustive()
    }
}

/// This incarnation of this node.
#[derive(Debug, Clone)]
pub(crate) struct LocalPeer {
    pub(crate) cluster: ClusterIdentity,
    pub(crate) identity: MemberId,
    pub(crate) versions: Arc<VersionGate>,
    /// The generation at which this process started.
    pub(crate) generation: Generation,
    /// The local address for outbound connections, or `None` for any.
    pub(crate) source_ip: Option<IpAddr>,
    pub(crate) udp: UdpOptions,
    /// Maximum checks in flight per stream.
    pub(crate) max_in_flight: u32,
    pub(crate) lateness: Arc<Lateness>,
}

impl LocalPeer {
    pub(crate) fn hello(&self, kind: ConnectionKind) -> PeerHello {
        PeerHello {
            membership: Some(self.cluster.membership()),
            generation: self.generation,
            kind,
            ..join_hello(&self.identity, self.versions.range())
        }
    }

    /// The encoded hello for a connection that forwards requests. See [`decode_requests_welcome`].
    pub(crate) fn requests_hello(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Err(error) = encode(&self.hello(ConnectionKind::Requests), &mut bytes) {
            tracing::error!(%error, "failed to encode a peer hello; please report this");
        }
        bytes
    }

    /// The response to an admitted peer. Only a joining node gets the key secret.
    pub(super) fn welcome(
        &self,
        version: u16,
        kind: ConnectionKind,
        advice: DataDirAdvice,
    ) -> PeerWelcome {
        let key_secret = self.cluster.key_secret;
        PeerWelcome {
            version,
            membership: self.cluster.membership(),
            node: self.identity.node,
            boot_counter: self.identity.boot_counter,
            address: self.identity.address.as_str().to_owned(),
            versions: self.versions.range(),
            max_in_flight: self.max_in_flight,
            join: (kind == ConnectionKind::Join).then_some(JoinDetails { key_secret, advice }),
        }
    }
}

/// The hello of a joining node, which has no cluster yet.
pub(super) fn join_hello(identity: &MemberId, versions: VersionRange) -> PeerHello {
    PeerHello {
        oldest: VERSIONS.0,
        newest: VERSIONS.1,
        kind: ConnectionKind::Join,
        membership: None,
        node: identity.node,
        boot_counter: identity.boot_counter,
        address: identity.address.as_str().to_owned(),
        generation: Generation::default(),
        versions,
    }
}

/// Decodes the response to [`LocalPeer::requests_hello`] as if it were the response to a client's
/// hello, with a zeroed key secret. Returns `None` if it is malformed.
pub(crate) fn decode_requests_welcome(body: &[u8]) -> Option<HelloResponse> {
    let response: PeerHelloResponse = decode(body).ok()?;
    Some(match response {
        Ok(welcome) => Ok(Welcome {
            version: welcome.version,
            node: welcome.node.0,
            cluster: welcome.membership.cluster,
            slot_count: welcome.membership.slot_count,
            key_secret: [0; 16],
            max_in_flight: welcome.max_in_flight,
        }),
        Err(HelloRejection::VersionMismatch { oldest, newest }) => {
            Err(WireError::VersionMismatch { oldest, newest })
        }
        Err(HelloRejection::DuplicateNodeId) => Err(WireError::Unavailable),
        Err(
            rejection @ (HelloRejection::Malformed { .. }
            | HelloRejection::ClusterMismatch { .. }
            | HelloRejection::SlotCountMismatch { .. }
            | HelloRejection::NotAdmitted { .. }
            | HelloRejection::SameNode { .. }
            | HelloRejection::ReleaseTooOld { .. }
            | HelloRejection::Removed { .. }
            | HelloRejection::StaleDataDir { .. }),
        ) => Err(WireError::Malformed {
            reason: rejection.to_string(),
        }),
    })
}
