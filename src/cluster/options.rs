//! What a node needs to take part in a cluster.

use std::net::IpAddr;

use ratelimit_config::ClusterConfig;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::types::ClusterVersion;
use ratelimit_transport::endpoint::UdpOptions;
use ratelimit_transport::tls::Credentials;

use crate::gossip::identity::Address;
use crate::start_error::StartError;

/// The node's policy file, or the reason why it is invalid.
pub type LoadedPolicyFile<'a> = Result<&'a PolicySet, &'a str>;

/// The node's cluster-related configuration.
#[derive(Debug, Clone)]
pub struct ClusterOptions<'a> {
    pub credentials: &'a Credentials,
    pub config: ClusterConfig,
    /// The address at which peers reach this node: the configured one, or else the listen address.
    pub advertise: String,
    /// The source address of outbound connections. `None` if the node listens on all interfaces.
    pub source_ip: Option<IpAddr>,
    pub udp: UdpOptions,
    /// Limit on the checks that are in flight to any one peer.
    pub max_forwarded_checks: usize,
    /// Apply changes of the policy file. Otherwise it is only the seed of a new cluster.
    pub follow_policies: bool,
    /// The node is for development or tests, so nobody will miss the counts of a removed policy.
    pub is_throwaway: bool,
    /// What a joining node tells its seeds, before it has an engine.
    pub supported_version: ClusterVersion,
}

impl ClusterOptions<'_> {
    pub(crate) fn address(&self) -> Result<Address, StartError> {
        Address::new(&self.advertise).ok_or_else(|| StartError::Advertise {
            advertise: self.advertise.clone(),
        })
    }

    /// Whether this node could join its cluster again without its data directory.
    pub fn has_other_seeds(&self) -> bool {
        self.config.join.iter().any(|seed| *seed != self.advertise)
    }

    pub(crate) fn seeds(&self) -> Result<Vec<Address>, StartError> {
        let parse = |seed: &String| {
            Address::new(seed).ok_or_else(|| StartError::BadSeed { seed: seed.clone() })
        };
        self.config.join.iter().map(parse).collect()
    }
}
