//! Establishing and replacing control connections, discovery, and forwarded requests.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::policy::{Limit, Policy, PolicySet};
use ratelimit_core::protocol::client::{
    CheckRequest, Request, RequestBody, Response, ResponseBody,
};
use ratelimit_core::protocol::frame::{FrameBuffer, decode, encode};
use ratelimit_core::protocol::peer::{Generation, HelloRejection, PeerHelloResponse};
use ratelimit_core::types::{BootCounter, ClusterVersion, NodeId, Role};
use ratelimit_engine::VersionGate;
use ratelimit_server::node::{Node, NodeOptions};
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::{UdpOptions, client_endpoint, peer_config};

use super::{PeerEvent, TestNode, connected_pair, credentials, free_address, node_name};
use crate::consensus::ConsensusMessage;
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::Roster;
use crate::gossip::swim::MAX_PACKET_BYTES;
use crate::peer::frame::PeerFrame;
use crate::peer::rejections::LogTopic;
use crate::peer::{JoiningNode, LocalPeer, PeerNetwork, decode_requests_welcome, join};

#[tokio::test]
async fn a_datagram_overtakes_more_frames_than_the_queue_holds() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, mut two) = connected_pair(&authority).await;
    let send_frames =
        |net: &mut PeerNetwork| (0..400).all(|n| net.send(NodeId(2), &PeerFrame::RosterDigest(n)));
    assert!(one.with_network(send_frames).await);
    while two.events.is_empty() {
        tokio::task::yield_now().await;
    }

    assert!(
        one.with_network(|net| net.send_datagram(NodeId(2), vec![7]))
            .await
    );
    let datagram = loop {
        if let Some(datagram) = two.with_network(PeerNetwork::take_datagram).await {
            break datagram;
        }
    };
    assert_eq!(datagram.bytes, [7]);
    assert_eq!(two.describe_next().await, "1 sent RosterDigest(0)");
}

#[tokio::test]
async fn frames_and_datagrams_flow_in_both_directions() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, mut two) = connected_pair(&authority).await;
    for n in 0..500 {
        let frame = PeerFrame::RosterDigest(n);
        assert!(
            one.with_network(move |net| net.send(NodeId(2), &frame))
                .await
        );
        assert_eq!(
            two.describe_next().await,
            format!("1 sent RosterDigest({n})")
        );
    }
    let frame = PeerFrame::RosterDigest(7);
    assert!(
        two.with_network(move |net| net.send(NodeId(1), &frame))
            .await
    );
    assert_eq!(one.describe_next().await, "2 sent RosterDigest(7)");

    assert!(
        one.with_network(|net| net.send_datagram(NodeId(2), vec![1, 2]))
            .await
    );
    assert_eq!(two.describe_next().await, "1 sent datagram [1, 2]");
    let longest = vec![0; MAX_PACKET_BYTES];
    assert!(
        two.with_network(|net| net.send_datagram(NodeId(1), longest))
            .await
    );
    assert!(one.describe_next().await.starts_with("2 sent datagram"));
    assert!(
        !one.with_network(|net| net.send_datagram(NodeId(2), vec![0; 60_000]))
            .await
    );

    let round_trips = one.with_network(|net| net.round_trips()).await;
    assert!(matches!(&round_trips[..], [(NodeId(2), rtt)] if !rtt.is_zero()));
    let frame = PeerFrame::RosterDigest(1);
    assert!(
        !one.with_network(move |net| net.send(NodeId(9), &frame))
            .await
    );
}

#[tokio::test]
async fn a_peer_that_only_one_side_knows_is_connected() {
    let authority = CertificateAuthority::create("test").unwrap();
    for (known, unknown) in [(1, 2), (2, 1)] {
        let mut member = TestNode::start(&authority, known);
        let mut new = TestNode::start(&authority, unknown);
        new.set_targets(&[&member]).await;
        assert_eq!(member.describe_next().await, format!("connected {unknown}"));
        assert_eq!(new.describe_next().await, format!("connected {known}"));
        new.stop().await;
        assert_eq!(
            member.describe_next().await,
            format!("disconnected {unknown}")
        );
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn discovery_tolerates_a_dead_seed_and_the_node_itself() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut one = TestNode::start(&authority, 1);
    let mut two = TestNode::start(&authority, 2);
    let port = one.address.host_and_port().1;
    let by_name = format!("localhost:{port}");
    let seeds = vec![
        free_address(),
        two.address.clone(),
        Address::new(&by_name).unwrap(),
    ];
    two.with_network(|net| net.set_seeds(seeds)).await;
    assert_eq!(two.describe_next().await, "connected 1");
    assert_eq!(one.describe_next().await, "connected 2");
    assert_eq!(two.with_network(|net| net.connected().count()).await, 1);
    assert_eq!(two.rejections(LogTopic::Identity).await, 0);
}

#[tokio::test]
async fn a_restarted_peer_gets_a_new_connection() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, two) = connected_pair(&authority).await;
    let address = two.address.clone();
    two.stop().await;
    assert_eq!(one.describe_next().await, "disconnected 2");
    let frame = PeerFrame::RosterDigest(1);
    assert!(
        !one.with_network(move |net| net.send(NodeId(2), &frame))
            .await
    );

    let mut two = TestNode::start_at(&authority, (2, 2), &address, Roster::default());
    let PeerEvent::Connected { peer, .. } = one.event().await else {
        panic!("not connected");
    };
    assert_eq!(peer, two.identity());
    // Node 2 has no targets, so it has dialled back.
    assert_eq!(two.describe_next().await, "connected 1");
    let frame = PeerFrame::RosterDigest(2);
    assert!(
        one.with_network(move |net| net.send(NodeId(2), &frame))
            .await
    );
    assert_eq!(two.describe_next().await, "1 sent RosterDigest(2)");
}

#[tokio::test]
async fn a_peer_that_changes_address_is_reconnected() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, two) = connected_pair(&authority).await;
    two.stop().await;
    assert_eq!(one.describe_next().await, "disconnected 2");
    let elsewhere = free_address();
    let mut two = TestNode::start_at(&authority, (2, 2), &elsewhere, Roster::default());
    two.set_targets(&[&one]).await;
    assert_eq!(one.describe_next().await, "connected 2");
    assert_eq!(two.describe_next().await, "connected 1");
}

#[tokio::test]
async fn a_newer_incarnation_replaces_and_removes_a_connected_one() {
    let authority = CertificateAuthority::create("test").unwrap();
    for lower_id_restarts in [false, true] {
        let (mut observer, mut old) = connected_pair(&authority).await;
        if lower_id_restarts {
            std::mem::swap(&mut observer, &mut old);
        }
        let id = old.id.0;
        let address = free_address();
        let mut new = TestNode::start_at(&authority, (id, 2), &address, Roster::default());
        new.set_targets(&[&observer]).await;
        assert_eq!(observer.describe_next().await, format!("disconnected {id}"));
        let event = observer.event().await;
        assert!(matches!(event, PeerEvent::Connected { peer } if peer == new.identity()));
        assert!(old.describe_next().await.starts_with("disconnected"));
        assert!(old.describe_next().await.contains("is a stale copy"));
    }
}

#[tokio::test]
async fn nodes_that_have_all_moved_find_each_other_by_seeds() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut one = TestNode::start_at(&authority, (1, 2), &free_address(), Roster::default());
    let mut two = TestNode::start_at(&authority, (2, 2), &free_address(), Roster::default());
    // Each roster has the other node's old address.
    for (node, other) in [(&mut one, NodeId(2)), (&mut two, NodeId(1))] {
        let before = (other, free_address());
        node.with_network(|net| net.set_targets(vec![before])).await;
    }
    let seeds = vec![two.address.clone()];
    one.with_network(|net| net.set_seeds(seeds)).await;
    assert_eq!(one.describe_next().await, "connected 2");
    assert_eq!(two.describe_next().await, "connected 1");
}

#[tokio::test]
async fn a_connected_node_discovers_a_moved_peer_through_seeds() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, two) = connected_pair(&authority).await;
    // Node 3 has neither targets nor seeds.
    let mut three = TestNode::start(&authority, 3);
    let before = (three.id, free_address());
    let targets = vec![(two.id, two.address.clone()), before];
    let seeds = vec![three.address.clone()];
    one.with_network(|net| net.set_targets(targets)).await;
    one.with_network(|net| net.set_seeds(seeds)).await;
    assert_eq!(one.describe_next().await, "connected 3");
    assert_eq!(three.describe_next().await, "connected 1");
}

#[tokio::test]
async fn removing_a_target_closes_the_connection() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, mut two) = connected_pair(&authority).await;
    two.set_targets(&[]).await;
    assert_eq!(two.describe_next().await, "disconnected 1");
    assert_eq!(one.describe_next().await, "disconnected 2");
}

#[tokio::test]
async fn a_peer_that_stops_reading_gets_a_new_connection_with_an_empty_queue() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, mut two) = connected_pair(&authority).await;
    let groups = vec![u64::MAX; 64];
    let long = PeerFrame::Consensus(ConsensusMessage::Digest { groups });
    let long = &long;
    let mut sent = 0;
    loop {
        let frame = long.clone();
        if !one
            .with_network(move |net| net.send(NodeId(2), &frame))
            .await
        {
            break;
        }
        sent += 1;
        assert!(sent < 100_000, "the queue is unbounded");
        if sent % 32 == 0 {
            tokio::task::yield_now().await;
        }
    }
    // Node 2 resumes reading: some old frames, the close, then the new connection.
    let receiving = async {
        let mut received = 0;
        while two.describe_next().await != "disconnected 1" {
            received += 1;
        }
        assert!(received < sent);
        assert_eq!(two.describe_next().await, "connected 1");
        let next = two.describe_next().await;
        assert_eq!(next, "1 sent RosterDigest(1)");
    };
    let sending = async {
        assert_eq!(one.describe_next().await, "disconnected 2");
        assert_eq!(one.describe_next().await, "connected 2");
        let frame = PeerFrame::RosterDigest(1);
        assert!(
            one.with_network(move |net| net.send(NodeId(2), &frame))
                .await
        );
    };
    tokio::join!(receiving, sending);
}

#[tokio::test]
async fn three_nodes_that_start_at_once_all_connect() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut nodes = [1, 2, 3].map(|id| TestNode::start(&authority, id));
    for n in 0..3 {
        let (before, rest) = nodes.split_at_mut(n);
        let (node, after) = rest.split_first_mut().unwrap();
        let others: Vec<&TestNode> = before.iter().chain(after.iter()).collect();
        node.set_targets(&others).await;
    }
    // A node accepts no connection while its events are not being read.
    let check = async |node: &mut TestNode| {
        let mut events = [node.describe_next().await, node.describe_next().await];
        events.sort();
        let others = [1, 2, 3].into_iter().filter(|id| NodeId(*id) != node.id);
        let expected: Vec<_> = others.map(|id| format!("connected {id}")).collect();
        assert_eq!(events.as_slice(), expected);
    };
    let [one, two, three] = &mut nodes;
    tokio::join!(check(one), check(two), check(three));
}

#[tokio::test]
async fn a_forwarding_peer_is_served_like_a_client() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut options = NodeOptions::new(credentials(&authority, Role::Node, &node_name(1)));
    options.workers = 1;
    options.max_in_flight = 100;
    let mut policies = PolicySet::default();
    let limit: Limit = "1000/hour".parse().unwrap();
    policies
        .policies
        .insert("free".to_owned(), Policy::new(limit));
    let node = Node::start(&options, &policies).unwrap();
    let to = node.address();

    let certificate = credentials(&authority, Role::Node, &node_name(2));
    let joiner = JoiningNode {
        node: NodeId(2),
        address: free_address(),
        boot_counter: BootCounter(1),
        udp: UdpOptions::default(),
        supported_version: ClusterVersion::NEWEST,
    };
    let seeds = [Address::new(&to.to_string()).unwrap()];
    let joined = join(&seeds, &certificate, &joiner, Duration::from_secs(60))
        .await
        .unwrap();
    let two = LocalPeer {
        cluster: joined.cluster,
        identity: MemberId::new(joiner.node, joiner.address, joiner.boot_counter),
        generation: Generation::default(),
        source_ip: None,
        udp: UdpOptions::default(),
        versions: VersionGate::in_memory(ClusterVersion::OLDEST),
        max_in_flight: 1,
        lateness: Arc::default(),
    };

    let config = peer_config(&certificate, UdpOptions::default()).unwrap();
    let endpoint = client_endpoint(to).unwrap();
    let connecting = endpoint.connect_with(config, to, "127.0.0.1").unwrap();
    let (mut send, mut receive) = connecting.await.unwrap().open_bi().await.unwrap();
    let request = Request {
        id: 5,
        deadline_ms: 60_000,
        body: RequestBody::Check(vec![CheckRequest::named("free", "k", 1)]),
    };
    let mut bytes = two.requests_hello();
    encode(&request, &mut bytes).unwrap();
    send.write_all(&bytes).await.unwrap();
    let mut buffer = FrameBuffer::default();
    let mut frames = Vec::new();
    while frames.len() < 2 {
        let chunk = receive.read_chunk(usize::MAX, true).await.unwrap().unwrap();
        buffer.push(&chunk.bytes);
        while let Some(frame) = buffer.take().unwrap() {
            frames.push(frame.to_vec());
        }
    }
    let welcome = decode_requests_welcome(&frames[0]).unwrap().unwrap();
    assert_eq!(NodeId(welcome.node), joined.seed.node);
    assert_eq!(welcome.max_in_flight, 100);
    assert_eq!(welcome.key_secret, [0; 16]);
    let response: Response = decode(&frames[1]).unwrap();
    assert_eq!(response.id, 5);
    assert!(matches!(response.body, ResponseBody::Decisions(decisions) if decisions[0].is_ok()));
    let stop = move || node.stop(Duration::ZERO).unwrap();
    tokio::task::spawn_blocking(stop).await.unwrap();

    let rejection = HelloRejection::ClusterMismatch { cluster: 77 };
    let mut bytes = Vec::new();
    encode(&PeerHelloResponse::Err(rejection), &mut bytes).unwrap();
    let error = decode_requests_welcome(&bytes[4..]).unwrap().unwrap_err();
    assert!(error.to_string().contains("[cluster] join"), "{error}");
}
