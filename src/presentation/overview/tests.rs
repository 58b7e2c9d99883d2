//! Polling a cluster in which some nodes are dead, slow or replaced.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, Endpoint};
use ratelimit_client::admin::{NodeState, RingNode, RingStatus};
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse};
use ratelimit_core::protocol::frame;
use ratelimit_core::protocol::frame::MAX_ADMIN_RESPONSE_BYTES;
use ratelimit_core::protocol::hello::{HelloResponse, VERSIONS, Welcome};
use ratelimit_core::types::Role;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::{ServerEndpointConfig, UdpOptions, bind};
use ratelimit_transport::tls::{ClientAuth, Credentials};
use ratelimit_transport::with_ping_replies;
use tokio::time::sleep;

use super::{ClusterPoller, NodeReply};

fn credentials(authority: &CertificateAuthority, role: Role, name: &str) -> Credentials {
    let issued = authority.issue(role, name, &[]).unwrap();
    authority.credentials(&issued).unwrap()
}

struct FakeNode {
    node: u128,
    endpoint: Endpoint,
    authority: Arc<CertificateAuthority>,
}

impl FakeNode {
    fn start(node: u128, authority: Arc<CertificateAuthority>) -> Self {
        let credentials = credentials(&authority, Role::Node, "node");
        let config =
            ServerEndpointConfig::new(&credentials, ClientAuth::Required, UdpOptions::default())
                .unwrap();
        let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
        Self {
            node,
            endpoint: config.endpoint(socket).unwrap(),
            authority,
        }
    }

    fn address(&self) -> String {
        self.endpoint.local_addr().unwrap().to_string()
    }

    /// Accepts the next connection that the client has not abandoned, and answers its hello.
    async fn accept_client(&self) -> Connection {
        let connection = loop {
            if let Ok(connection) = self.endpoint.accept().await.unwrap().await {
                break connection;
            }
        };
        let (mut send, recv) = connection.accept_bi().await.unwrap();
        let welcome: HelloResponse = Ok(Welcome {
            version: VERSIONS.0,
            node: self.node,
            cluster: 1,
            slot_count: 4096,
            key_secret: [0; 16],
            max_in_flight: 8192,
        });
        let mut bytes = Vec::new();
        frame::encode(&welcome, &mut bytes).unwrap();
        send.write_all(&bytes).await.unwrap();
        let pinged = connection.clone();
        tokio::spawn(async move {
            let _open_stream = (send, recv);
            with_ping_replies(&pinged, || true, pinged.closed()).await;
        });
        connection
    }
}

/// Returns two nodes that accept no connection yet, and their entries in the ring.
fn two_nodes() -> ([Arc<FakeNode>; 2], Vec<RingNode>) {
    let authority = Arc::new(CertificateAuthority::create("test").unwrap());
    let nodes = [1, 2].map(|node| Arc::new(FakeNode::start(node, Arc::clone(&authority))));
    let members = nodes.iter().map(|node| RingNode {
        node: node.node,
        address: node.address(),
        ..RingNode::default()
    });
    let members = members.collect();
    (nodes, members)
}

fn poller(endpoints: &[&Arc<FakeNode>]) -> ClusterPoller {
    let credentials = credentials(&endpoints[0].authority, Role::Admin, "admin");
    let builder = ratelimit_client::Client::builder().tls(credentials);
    ClusterPoller::new(builder, endpoints.iter().map(|n| n.address()).collect())
}

/// Accepts one connection, and answers each request for the ring after `delay`.
fn serve(node: &Arc<FakeNode>, members: &[RingNode], delay: Duration) {
    let ring = RingStatus {
        node: node.node,
        nodes: members.to_vec(),
        ..RingStatus::default()
    };
    let node = Arc::clone(node);
    tokio::spawn(async move {
        let connection = node.accept_client().await;
        while let Ok((mut send, mut recv)) = connection.accept_bi().await {
            let request = recv.read_to_end(1 << 10).await.unwrap();
            let response = match frame::decode(&request[4..]).unwrap() {
                AdminRequest::RingStatus => {
                    sleep(delay).await;
                    AdminResponse::RingStatus(Box::new(ring.clone()))
                }
                _ => AdminResponse::NodeStatus(Box::default()),
            };
            let mut bytes = Vec::new();
            frame::encode_within(MAX_ADMIN_RESPONSE_BYTES, &response, &mut bytes).unwrap();
            send.write_all(&bytes).await.unwrap();
            send.finish().unwrap();
        }
    });
}

fn errors(replies: &[NodeReply]) -> Vec<String> {
    assert_eq!(replies.len(), 2);
    let errors = replies.iter().filter_map(|r| r.result.as_ref().err());
    errors.map(ToString::to_string).collect()
}

#[tokio::test]
async fn a_silent_endpoint_is_reported_before_its_handshake_times_out_and_found_later() {
    let ([first, second], mut members) = two_nodes();
    members[1].state = NodeState::Down;
    serve(&first, &members, Duration::ZERO);
    let mut poller = poller(&[&second, &first]);
    let replies = poller.poll_with_rates().await.unwrap();
    assert_eq!(errors(&replies), ["no response"]);

    serve(&second, &members, Duration::ZERO);
    for _ in 0..1000 {
        if errors(&poller.poll().await.unwrap()).is_empty() {
            return;
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("the node is still unreachable");
}

#[tokio::test]
async fn a_node_that_acknowledges_a_request_may_take_longer_to_answer_it() {
    let ([first, second], members) = two_nodes();
    serve(&first, &members, Duration::ZERO);
    serve(&second, &members, Duration::from_millis(1100));
    let replies = poller(&[&first]).poll().await.unwrap();
    assert!(errors(&replies).is_empty(), "{replies:?}");
}

#[tokio::test]
async fn a_stranger_at_the_address_of_a_member_is_not_taken_for_it() {
    let ([first, second], mut members) = two_nodes();
    members[1].node = u128::MAX;
    serve(&first, &members, Duration::ZERO);
    serve(&second, &[], Duration::ZERO);
    let replies = poller(&[&first]).poll_with_full_timeout().await.unwrap();
    assert!(errors(&replies)[0].starts_with("a different node"));
}
