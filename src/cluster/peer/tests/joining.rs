//! Joining a cluster through seeds.

use std::time::Duration;

use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::member_status::ReplicaEligibility;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::{BootCounter, ClusterVersion, NodeId, Role};
use ratelimit_server::node::{Node, NodeOptions};
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::UdpOptions;

use super::{CLUSTER, TestNode, credentials, free_address, node_name};
use crate::gossip::identity::Address;
use crate::gossip::roster::{Roster, RosterEntry};
use crate::peer::join::JoinError;
use crate::peer::rejections::LogTopic;
use crate::peer::{JoiningNode, join};

fn joiner(id: u128) -> JoiningNode {
    JoiningNode {
        node: NodeId(id),
        address: free_address(),
        boot_counter: BootCounter(1),
        udp: UdpOptions::default(),
        supported_version: ClusterVersion::NEWEST,
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn the_first_responding_seed_supplies_the_cluster_identity() {
    let authority = CertificateAuthority::create("test").unwrap();
    let one = TestNode::start(&authority, 1);
    let (_, port) = one.address.host_and_port();
    let seeds = [
        free_address(),
        Address::new(&format!("localhost:{port}")).unwrap(),
    ];
    let credentials = credentials(&authority, Role::Node, &node_name(2));
    let joiner = joiner(2);
    let joined = join(&seeds, &credentials, &joiner, Duration::from_secs(60));
    let joined = joined.await.unwrap();
    assert_eq!(joined.cluster, CLUSTER);
    assert_eq!(joined.seed, one.identity());
    let debug = format!("{:?}", joined.cluster);
    assert!(!debug.contains("48, 49"), "the secret is shown: {debug}");
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_rejected_join_fails_immediately_with_the_reason() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut roster = Roster::default();
    let removed = RosterEntry {
        node: NodeId(2),
        boot_counter: BootCounter(1),
        revision: 1,
        status: ReplicaEligibility::Removed.into(),
        weight: 1,
        addresses: vec![free_address()],
        certificate: None,
        zone: None,
    };
    roster.merge(removed).unwrap();
    let mut one = TestNode::start_at(&authority, (1, 1), &free_address(), roster);
    let seeds = [one.address.clone()];
    let timeout = Duration::from_secs(60);
    let node = credentials(&authority, Role::Node, &node_name(2));
    for (id, expected) in [
        (2, "was removed"),
        (1, "from a copy of the same data directory"),
    ] {
        let joined = join(&seeds, &node, &joiner(id), timeout).await;
        match joined {
            Err(JoinError::Rejected { reason, .. }) => {
                assert!(reason.to_string().contains(expected), "{reason}");
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(one.rejections(LogTopic::Identity).await, 2);
    let none = join(&[], &node, &joiner(3), timeout).await;
    assert!(matches!(none, Err(JoinError::NoSeeds)), "{none:?}");

    let joined = join(&[free_address()], &node, &joiner(3), Duration::ZERO).await;
    let Err(error @ JoinError::Unreachable { .. }) = joined else {
        panic!("{joined:?}");
    };
    assert!(error.to_string().contains("running and reachable"));
}

#[tokio::test]
async fn a_client_certificate_cannot_join() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut options = NodeOptions::new(credentials(&authority, Role::Node, &node_name(1)));
    options.workers = 1;
    let node = Node::start(&options, &PolicySet::default()).unwrap();
    let seeds = [Address::new(&node.address().to_string()).unwrap()];

    let client = credentials(&authority, Role::Client, "c");
    let joined = join(&seeds, &client, &joiner(3), Duration::ZERO).await;
    assert!(joined.is_err(), "{joined:?}");

    let stop = move || node.stop(Duration::ZERO).unwrap();
    tokio::task::spawn_blocking(stop).await.unwrap();
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_certificate_of_another_authority_fails_at_once_with_the_cause() {
    let one = TestNode::start(&CertificateAuthority::create("test").unwrap(), 1);
    // The other authority may have the same name, and another seed may be down.
    for (name, silent_seed) in [("other", None), ("test", Some(free_address()))] {
        let other = CertificateAuthority::create(name).unwrap();
        let seeds: Vec<_> = [one.address.clone()]
            .into_iter()
            .chain(silent_seed)
            .collect();
        let node = credentials(&other, Role::Node, &node_name(2));
        let joined = join(&seeds, &node, &joiner(2), Duration::from_secs(60)).await;
        let Err(error @ JoinError::Handshake { .. }) = joined else {
            panic!("{joined:?}");
        };
        let message = error_chain(&error);
        for expected in [
            "certificate authority",
            "127.0.0.1",
            "invalid peer certificate",
        ] {
            assert!(message.contains(expected), "{message}");
        }
    }
}
