//! How a node without a cluster becomes one of a cluster: it asks the seeds, with its certificate,
//! for what is born with the cluster.

use std::time::Duration;

use super::dial::{
    Handshaker, MAX_REDIAL_BACKOFF, PeerDialError, close, more_informative, resolve,
};
use super::local as own;
use super::local::ClusterIdentity;
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::engine::clock;
use crate::protocol::peer::{ConnectionKind, PeerRejection};
use crate::transport::tls::Credentials;
use crate::transport::{Backoff, CertError, CloseCode};
use crate::types::{BootCounter, NodeId, SLOT_COUNT};

/// The node that wants to join, as it will be.
#[derive(Debug, Clone)]
pub(crate) struct JoiningNode {
    /// Its id, made for its data directory.
    pub(crate) node: NodeId,
    /// Where the others will reach it.
    pub(crate) address: Address,
    /// The boot counter that it will have.
    pub(crate) boot: BootCounter,
}

/// What a node of the cluster has told.
#[derive(Debug, Clone)]
pub(crate) struct Joined {
    /// The cluster.
    pub(crate) cluster: ClusterIdentity,
    /// The node that told: the first one to talk to.
    pub(crate) seed: MemberId,
}

/// Why a node has not joined. Nothing was changed anywhere.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    /// The certificate cannot be used.
    #[error(transparent)]
    Credentials(#[from] CertError),
    /// There is nobody to ask.
    #[error("no node to join is named; set [cluster] join or --join")]
    NoSeeds,
    /// A node of the cluster does not want this one; it will not change its mind.
    #[error("the node at `{address}` does not let this node join")]
    Rejected {
        /// Where it is.
        address: Address,
        /// Why, and what to do.
        #[source]
        refusal: PeerRejection,
    },
    /// No seed has answered in time.
    #[error("no node to join has answered for {} s; are they started and reachable?", timeout.as_secs())]
    Unreachable {
        /// How long they were asked.
        timeout: Duration,
        /// What the last one did.
        #[source]
        last: PeerDialError,
    },
    /// The cluster has another number of slots than this version of the software knows.
    #[error("the cluster has {slot_count} slots, this version knows {SLOT_COUNT} only; upgrade it")]
    SlotCount {
        /// The cluster's number.
        slot_count: u16,
    },
}

/// Asks all addresses of all seeds, again and again for `patience`, until one answers. Must be
/// awaited on a tokio runtime. Cancel safe.
///
/// # Errors
/// [`JoinError`].
pub(crate) async fn join(
    seeds: &[Address],
    credentials: &Credentials,
    joiner: &JoiningNode,
    patience: Duration,
) -> Result<Joined, JoinError> {
    let caller = Handshaker::new(credentials)?;
    let identity = MemberId::new(joiner.node, joiner.address.clone(), joiner.boot);
    let mut backoff = Backoff::up_to(MAX_REDIAL_BACKOFF);
    let since = clock::mono_now();
    loop {
        let last = match try_seeds(&caller, seeds, &identity).await {
            Ok(joined) => return check_slot_count(joined),
            Err(None) => return Err(JoinError::NoSeeds),
            Err(Some(PeerDialError::RejectedByPeer { address, refusal }))
                if refusal != PeerRejection::DuplicateNodeId =>
            {
                return Err(JoinError::Rejected { address, refusal });
            }
            Err(Some(error)) => error,
        };
        if clock::mono_now().since(since) >= patience {
            return Err(JoinError::Unreachable {
                timeout: patience,
                last,
            });
        }
        tracing::debug!(%last, "no node to join has answered yet");
        tokio::time::sleep(backoff.next_delay()).await;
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

/// What the first node to answer says, or the most telling error; `None` without seeds.
async fn try_seeds(
    caller: &Handshaker,
    seeds: &[Address],
    identity: &MemberId,
) -> Result<Joined, Option<PeerDialError>> {
    let mut told: Option<PeerDialError> = None;
    let mut tell = |error| {
        told = Some(match told.take() {
            Some(told) => more_informative(told, error),
            None => error,
        });
    };
    for seed in seeds {
        match resolve(seed).await {
            Ok(found) => {
                for to in found {
                    match try_seed(caller, seed, to, identity).await {
                        Ok(joined) => return Ok(joined),
                        Err(error) => tell(error),
                    }
                }
            }
            Err(error) => tell(error),
        }
    }
    Err(told)
}

async fn try_seed(
    caller: &Handshaker,
    seed: &Address,
    to: std::net::SocketAddr,
    identity: &MemberId,
) -> Result<Joined, PeerDialError> {
    let hello = own::hello(identity, ConnectionKind::Join, 0, 0);
    let greeted = caller.connect(seed, to, &hello).await?;
    close(&greeted.connection, CloseCode::Done);
    let welcome = greeted.welcome;
    let address = Address::new(&welcome.address).unwrap_or_else(|| seed.clone());
    let Some(key_secret) = welcome.key_secret.filter(|_| welcome.cluster != 0) else {
        return Err(PeerDialError::Protocol {
            address: seed.clone(),
        });
    };
    Ok(Joined {
        cluster: ClusterIdentity {
            cluster: welcome.cluster,
            slot_count: welcome.slot_count,
            key_secret,
        },
        seed: MemberId::new(NodeId(welcome.node), address, BootCounter(welcome.boot)),
    })
}
