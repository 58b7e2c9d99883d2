//! How a node becomes one of its cluster: it creates it, joins it, or goes on in it.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use super::control::LocalSettings;
use crate::cluster::gossip::identity::Address;
use crate::cluster::gossip::roster::MAX_NAME_BYTES;
use crate::cluster::peer::{JoiningNode, join};
use crate::cluster::proxy::ProxyOptions;
use crate::config::ClusterConfig;
use crate::engine::NodeRole;
use crate::node::StartError;
use crate::node::workers::runtime;
use crate::storage::data_dir::is_new;
use crate::transport::certs;
use crate::transport::tls::Credentials;
use crate::types::{BootCounter, MAX_WEIGHT, NodeId};

// The roster takes the name of every certificate.
const _: () = assert!(certs::MAX_NAME_BYTES <= MAX_NAME_BYTES);

/// How long a node that joins asks the others before it gives up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// What a node is told of its part in the cluster.
#[derive(Debug, Clone)]
pub(crate) struct ClusterOptions<'a> {
    /// Its certificate.
    pub(crate) credentials: &'a Credentials,
    /// What the operator has said of it.
    pub(crate) config: ClusterConfig,
    /// Where others reach it: as `cluster` says, or else at the address that it listens on.
    pub(crate) advertise: String,
    /// The address that it connects to others from; any if it listens on all.
    pub(crate) source_ip: Option<IpAddr>,
    /// Most checks that wait for one other node.
    pub(crate) max_forwarded_checks: usize,
}

/// What the node becomes: asks the nodes to join, if its directory is new and it is to join any.
///
/// # Errors
/// [`StartError`]; nothing was changed anywhere.
pub(crate) fn bootstrap(
    part: &ClusterOptions<'_>,
    data_dir: Option<&Path>,
) -> Result<NodeRole, StartError> {
    let new = data_dir.is_none_or(is_new);
    if part.config.join.is_empty() || !new {
        return Ok(NodeRole::Bootstrap);
    }
    let joiner = JoiningNode {
        node: NodeId(rand::random()),
        address: part.address()?,
        boot: BootCounter(1),
    };
    let seeds = part.seeds()?;
    tracing::info!(
        seeds = %part.config.join.join(", "),
        patience = ?JOIN_TIMEOUT,
        "waiting for one of these nodes to let this one join"
    );
    let ask = || {
        let joining = join(&seeds, part.credentials, &joiner, JOIN_TIMEOUT);
        let runtime = runtime().map_err(StartError::Thread)?;
        let joined = runtime.block_on(joining);
        joined.map_err(|error| StartError::Join(Box::new(error)))
    };
    // Whoever starts a node may be inside a runtime, where no other one can be waited for.
    let joined = std::thread::scope(|scope| scope.spawn(ask).join());
    let joined = joined.unwrap_or(Err(StartError::NotReady))?;
    tracing::info!(peer = %joined.seed.node, "the cluster lets this node join");
    Ok(NodeRole::Join {
        node: joiner.node,
        cluster: joined.cluster.cluster,
        key_secret: joined.cluster.key_secret,
        slot_count: joined.cluster.slot_count,
    })
}

impl ClusterOptions<'_> {
    pub(super) fn address(&self) -> Result<Address, StartError> {
        let advertise = self.advertise.clone();
        Address::new(&advertise).ok_or(StartError::Advertise { advertise })
    }

    pub(super) fn seeds(&self) -> Result<Vec<Address>, StartError> {
        let seeds = self.config.join.iter().map(|seed| {
            Address::new(seed).ok_or_else(|| StartError::BadSeed { seed: seed.clone() })
        });
        seeds.collect()
    }

    pub(super) fn waits(&self) -> ProxyOptions {
        ProxyOptions {
            max_checks_per_owner: self.max_forwarded_checks,
            ..ProxyOptions::default()
        }
    }

    pub(super) fn settings(&self, advertise: Address) -> LocalSettings {
        let mut config = self.config.clone();
        config.weight = config.weight.clamp(1, MAX_WEIGHT);
        LocalSettings {
            advertise,
            certificate: self.credentials.name().unwrap_or_default(),
            config,
        }
    }
}
