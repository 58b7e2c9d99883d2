//! Joins a new node to a cluster by fetching the cluster's identity from a seed.

use std::time::Duration;

use ratelimit_core::api::{CERT_EXPIRED_HINT, CertError};
use ratelimit_core::protocol::peer::{DataDirAdvice, HelloRejection, PeerHello};
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::{
    Backoff, BootCounter, ClusterVersion, HumanDuration, NodeId, SLOT_COUNT, VersionRange,
};
use ratelimit_engine::clock;
use ratelimit_transport::endpoint::UdpOptions;
use ratelimit_transport::tls::Credentials;
use ratelimit_transport::{ALERT_CERT_EXPIRED, ALERT_UNKNOWN_PROTOCOL};

use super::dial::{
    Handshaker, MAX_REDIAL_BACKOFF, PeerDialError, more_informative, try_each_address,
};
use super::dial_failures::UNKNOWN_PROTOCOL_HINT;
use super::local::{self, ClusterIdentity};
use crate::gossip::identity::{Address, MemberId};

/// The identity that a new node will have, and how it sends packets.
#[derive(Debug, Clone)]
pub(crate) struct JoiningNode {
    pub(crate) node: NodeId,
    pub(crate) address: Address,
    pub(crate) boot_counter: BootCounter,
    pub(crate) udp: UdpOptions,
    pub(crate) supported_version: ClusterVersion,
}

/// The result of a successful [`join`].
#[derive(Debug, Clone)]
pub(crate) struct Joined {
    pub(crate) cluster: ClusterIdentity,
    /// The seed that responded.
    pub(crate) seed: MemberId,
    pub(crate) advice: DataDirAdvice,
}

/// Why joining failed. No state was changed on any node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error(transparent)]
    Credentials(#[from] CertError),
    #[error("no seeds to join; set [cluster] join or --join")]
    NoSeeds,
    /// Retrying will not help.
    #[error("the node at `{address}` rejected the join")]
    Rejected {
        address: Address,
        #[source]
        reason: HelloRejection,
    },
    /// One side does not accept the other's certificate or protocol. Retrying will not help.
    #[error("the TLS handshake with a seed failed; {advice}")]
    Handshake {
        advice: &'static str,
        #[source]
        cause: PeerDialError,
    },
    #[error(
        "no seed has admitted this node for {}; check that the seeds are running and reachable, or \
         run `ratelimitctl cluster init` if the cluster is new",
        HumanDuration(*timeout)
    )]
    Unreachable {
        timeout: Duration,
        #[source]
        last: PeerDialError,
    },
    #[error(
        "the cluster has {slot_count} slots, but this version only supports {SLOT_COUNT}; upgrade it"
    )]
    SlotCount { slot_count: u16 },
}

/// Tries all addresses of all seeds until one admits the node or `timeout` expires.
///
/// Needs a tokio runtime. Cancel safe.
///
/// # Errors
/// See [`JoinError`].
pub(crate) async fn join(
    seeds: &[Address],
    credentials: &Credentials,
    joiner: &JoiningNode,
    timeout: Duration,
) -> Result<Joined, JoinError> {
    let handshaker = Handshaker::new(credentials, joiner.udp)?;
    let identity = MemberId::new(joiner.node, joiner.address.clone(), joiner.boot_counter);
    let versions = VersionRange {
        promised: ClusterVersion::OLDEST,
        supported: joiner.supported_version,
    };
    let hello = local::join_hello(&identity, versions);
    let mut backoff = Backoff::up_to(MAX_REDIAL_BACKOFF);
    let started_at = clock::mono_now();
    let mut warned = false;
    loop {
        let last = match try_seeds(&handshaker, seeds, &hello).await {
            Ok(joined) => return check_slot_count(joined),
            Err(None) => return Err(JoinError::NoSeeds),
            Err(Some(PeerDialError::RejectedByPeer { address, reason }))
                if reason != HelloRejection::DuplicateNodeId =>
            {
                return Err(JoinError::Rejected { address, reason });
            }
            Err(Some(error)) => error,
        };

        if let Some(alert) = last.tls_alert() {
            let advice = match alert {
                ALERT_CERT_EXPIRED => CERT_EXPIRED_HINT,
                ALERT_UNKNOWN_PROTOCOL => UNKNOWN_PROTOCOL_HINT,
                _ => {
                    "check that this node's ca.pem and node certificate come from the cluster's \
                     certificate authority, and that the seed's certificate covers its host name"
                }
            };
            return Err(JoinError::Handshake {
                advice,
                cause: last,
            });
        }

        if clock::mono_now().since(started_at) >= timeout {
            return Err(JoinError::Unreachable { timeout, last });
        }
        if !warned {
            warned = true;
            let cause = error_chain(&last);
            tracing::info!(cause, "no seed has admitted this node yet; still trying");
        }
        tokio::time::sleep(backoff.next_jittered_delay(rand::random())).await;
    }
}

fn check_slot_count(joined: Joined) -> Result<Joined, JoinError> {
    let slot_count = joined.cluster.slot_count;
    if slot_count == SLOT_COUNT {
        Ok(joined)
    } else {
        Err(JoinError::SlotCount { slot_count })
    }
}

/// Returns the first success, or else the most informative error. The error is `None` without
/// seeds.
async fn try_seeds(
    handshaker: &Handshaker,
    seeds: &[Address],
    hello: &PeerHello,
) -> Result<Joined, Option<PeerDialError>> {
    let mut best_error = None;
    for seed in seeds {
        match try_each_address(seed, |to| try_seed(handshaker, seed, to, hello)).await {
            Ok(joined) => return Ok(joined),
            Err(error) => best_error = Some(more_informative(best_error, error)),
        }
    }
    Err(best_error)
}

async fn try_seed(
    handshaker: &Handshaker,
    seed: &Address,
    to: std::net::SocketAddr,
    hello: &PeerHello,
) -> Result<Joined, PeerDialError> {
    let welcome = handshaker.connect(seed, to, hello).await?.welcome;
    let address = Address::new(&welcome.address).unwrap_or_else(|| seed.clone());
    let Some(details) = welcome.join else {
        return Err(PeerDialError::Protocol {
            address: seed.clone(),
        });
    };
    Ok(Joined {
        cluster: ClusterIdentity {
            cluster: welcome.membership.cluster,
            slot_count: welcome.membership.slot_count,
            key_secret: details.key_secret,
        },
        seed: MemberId::new(welcome.node, address, welcome.boot_counter),
        advice: details.advice,
    })
}
