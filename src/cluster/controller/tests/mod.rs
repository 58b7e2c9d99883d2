//! Tests of whole nodes, most of them against a scripted peer.

mod fixture;
mod node_removal;
mod policies;
mod protocol_violations;
mod rejected_node;
mod roster_relay;
mod shutdown;
mod upgrade;
mod wall_clock;

use ratelimit_config::ClusterConfig;
use ratelimit_core::protocol::member_status::ReplicaEligibility;
use ratelimit_core::types::{BootCounter, ClusterVersion, NodeId};
use ratelimit_transport::endpoint::UdpOptions;
use ratelimit_transport::tls::Credentials;

use super::ClusterOptions;
use crate::gossip::roster::RosterEntry;
use crate::peer::tests::free_address;

pub(super) fn cluster_options(credentials: &Credentials) -> ClusterOptions<'_> {
    ClusterOptions {
        credentials,
        config: ClusterConfig::default(),
        advertise: free_address().to_string(),
        source_ip: None,
        udp: UdpOptions::default(),
        max_forwarded_checks: 1,
        follow_policies: false,
        is_throwaway: false,
        supported_version: ClusterVersion::NEWEST,
    }
}

/// A valid entry, with an address on which nothing listens.
pub(super) fn roster_entry(node: NodeId, status: ReplicaEligibility) -> RosterEntry {
    RosterEntry {
        node,
        boot_counter: BootCounter(1),
        revision: 1,
        status: status.into(),
        weight: 1,
        addresses: vec![free_address()],
        certificate: None,
        zone: None,
    }
}
