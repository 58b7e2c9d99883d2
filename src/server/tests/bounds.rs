//! What there is too much of is turned away, and only that.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connecting, Connection, TransportConfig, VarInt};
use tokio::net::UdpSocket;

use super::{TestClient, TestNode, advance_ms, check, code_of};
use crate::cluster::peer::{PeerAcceptor, PeerSession, PeerSessionOutcome, RejectReason};
use crate::protocol::client::{MAX_BATCH_SIZE, Request, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::frame::encode;
use crate::protocol::hello::{ALPN_ADMIN, ALPN_CLIENT, ALPN_PEER};
use crate::server::ServerLimits;
use crate::transport::endpoint::{client_endpoint, client_endpoint_from};
use crate::transport::{CloseCode, Role};

#[tokio::test]
async fn checks_above_the_bound_in_flight_are_told_when_to_come_again() {
    let overloaded = ResponseBody::Failed(WireError::Overloaded { retry_ms: 20 });
    for (in_flight_max, in_flight_total_max) in [(4, 1000), (1000, 4)] {
        let node = TestNode::start(ServerLimits {
            max_in_flight: in_flight_max,
            max_total_in_flight: in_flight_total_max,
            ..ServerLimits::default()
        });
        node.backend.update_progress(|kept| kept.synced = 0);
        let mut caller = node.client().await;
        // Three wait, then a fourth; whatever comes after it is turned away.
        for (id, checks) in [(1, 3), (2, 1)] {
            caller
                .send_frames(&[check(id, &["fsync"; 3][..checks])])
                .await;
            node.backend.wait_for_batch(checks).await;
        }
        caller.send_frames(&[check(3, &["deny"])]).await;
        let third = caller.response().await;
        assert_eq!((third.id, third.body), (3, overloaded.clone()));
        assert_eq!(*node.backend.overloads.lock(), 1);

        node.backend.update_progress(|kept| kept.synced = 1);
        for id in [1, 2] {
            assert_eq!(caller.response().await.id, id);
        }
        caller.send_frames(&[check(4, &["fsync"; 4])]).await;
        let fourth = caller.response().await;
        assert!(
            matches!(fourth.body, ResponseBody::Decisions(_)),
            "{fourth:?}"
        );
    }
}

#[tokio::test]
async fn a_sync_that_hangs_keeps_nobody_out_once_its_callers_have_given_up() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 3,
        ..ServerLimits::default()
    });
    node.backend.update_progress(|kept| kept.synced = 0);
    let (mut caller, mut other) = (node.client().await, node.client().await);
    let short = |id| Request {
        deadline_ms: 50,
        ..check(id, &["fsync"])
    };
    // Behind one whose caller has patience.
    for requests in [&[check(1, &["fsync"])][..], &[short(2), short(3)]] {
        caller.send_frames(requests).await;
        node.backend.wait_for_batch(requests.len()).await;
    }
    other.send_frames(&[check(4, &["free"])]).await;
    let overloaded = ResponseBody::Failed(WireError::Overloaded { retry_ms: 20 });
    assert_eq!(other.response().await.body, overloaded);

    advance_ms(50);
    for id in [2, 3] {
        let lost = ResponseBody::Decisions(vec![Err(WireError::ResponseLost)]);
        let answer = caller.response().await;
        assert_eq!((answer.id, answer.body), (id, lost));
    }
    let is_granted =
        |body: ResponseBody| matches!(body, ResponseBody::Decisions(each) if each[0].is_ok());
    other.send_frames(&[check(5, &["free"])]).await;
    assert!(is_granted(other.response().await.body));
    node.backend.update_progress(|kept| kept.synced = 1);
    assert!(is_granted(caller.response().await.body));
}

/// A caller to whom the node can send 2000 bytes before some are read.
async fn deaf(node: &TestNode) -> TestClient {
    let mut config = node.config(Role::Client, ALPN_CLIENT);
    let mut transport = TransportConfig::default();
    transport.stream_receive_window(VarInt::from_u32(2000));
    config.transport_config(Arc::new(transport));
    TestClient::handshake(node.try_connect(config).await.unwrap()).await
}

#[tokio::test]
async fn what_waits_behind_unread_answers_keeps_nobody_out_once_it_is_kept() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 10,
        slow_reader_timeout: Duration::from_secs(600),
        ..ServerLimits::default()
    });
    node.backend.update_progress(|kept| kept.synced = 0);
    let mut deaf = deaf(&node).await;
    for (id, checks) in [(1, &["fsync"; 9][..]), (2, &["deny"; MAX_BATCH_SIZE])] {
        deaf.send_frames(&[check(id, checks)]).await;
        node.backend.wait_for_batch(checks.len()).await;
    }
    let admission = node.server.admission();
    let _anothers = admission.track_in_flight(1);
    assert!(!admission.has_capacity());
    node.backend.update_progress(|kept| kept.synced = 1);
    let let_in = async {
        while !admission.has_capacity() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), let_in)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_client_that_does_not_read_its_answers_is_closed_alone() {
    for bounds in [
        ServerLimits {
            slow_reader_timeout: Duration::from_millis(100),
            ..ServerLimits::default()
        },
        ServerLimits {
            max_unread_bytes: 1000,
            ..ServerLimits::default()
        },
    ] {
        let node = TestNode::start(bounds);
        let mut other = node.client().await;
        let mut deaf = deaf(&node).await;
        let mut frames = Vec::new();
        encode(&check(1, &["deny"; MAX_BATCH_SIZE]), &mut frames).unwrap();
        let flood = async { while deaf.send.write_all(&frames).await.is_ok() {} };
        flood.await;
        assert_eq!(deaf.closed().await, CloseCode::SlowReader);
        other.send_frames(&[check(9, &["free"])]).await;
        assert_eq!(other.response().await.id, 9);
    }
}

#[tokio::test]
async fn connections_above_the_bound_are_closed_until_one_ends() {
    let node = TestNode::start(ServerLimits {
        max_connections: 2,
        ..ServerLimits::default()
    });
    let (first, mut second) = (node.client().await, node.client().await);
    let config = node.config(Role::Client, ALPN_CLIENT);
    let third = node.try_connect(config).await.unwrap();
    assert_eq!(code_of(&third.closed().await), CloseCode::Full);
    assert_eq!(*node.backend.overloads.lock(), 1);
    second.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(second.response().await.id, 1);

    let mut open = node.backend.connections.subscribe();
    assert_eq!(*open.borrow_and_update(), 2);
    first.connection.close(VarInt::from_u32(0), b"");
    open.wait_for(|open| *open == 1).await.unwrap();
    node.client().await;
}

#[tokio::test]
async fn a_host_that_has_all_places_over_quic_gives_up_its_oldest() {
    let node = TestNode::start(ServerLimits {
        max_connections: 2,
        ..ServerLimits::default()
    });
    node.backend.update_progress(|kept| kept.synced = 0);
    let from = "127.0.0.2".parse().unwrap();
    let endpoint = client_endpoint_from(Some(from), node.address).unwrap();
    let config = node.config(Role::Client, ALPN_CLIENT);
    let mut greedy = Vec::new();
    for _ in 0..2 {
        let connecting = endpoint.connect_with(config.clone(), node.address, "localhost");
        greedy.push(TestClient::handshake(connecting.unwrap().await.unwrap()).await);
    }
    greedy[0].send_frames(&[check(1, &["fsync"])]).await;
    node.backend.wait_for_batch(1).await;
    let mut other = node.client().await;

    // What it had asked for is answered all the same.
    node.backend.update_progress(|kept| kept.synced = 1);
    assert_eq!(greedy[0].response().await.id, 1);
    assert_eq!(greedy[0].closed().await, CloseCode::Full);
    for caller in [&mut greedy[1], &mut other] {
        caller.send_frames(&[check(2, &["free"])]).await;
        assert_eq!(caller.response().await.id, 2);
    }
}

/// Sends every node away again.
#[derive(Debug)]
struct Door;

impl PeerAcceptor for Door {
    fn accept<'a>(&'a self, _connection: &'a Connection) -> PeerSession<'a> {
        Box::pin(async { PeerSessionOutcome::Closed(Some(CloseCode::Done)) })
    }

    fn on_rejected(&self, _address: SocketAddr, _why: RejectReason) {}
}

#[tokio::test]
async fn clients_never_keep_a_node_or_an_admin_out() {
    let node = TestNode::start(ServerLimits {
        max_connections: 1,
        ..ServerLimits::default()
    });
    node.server.set_peer_acceptor(Arc::new(Door));
    let mut client = node.client().await;
    let admin = node.config(Role::Admin, ALPN_ADMIN);
    let _admin = TestClient::handshake(node.try_connect(admin).await.unwrap()).await;
    let peer = node.config(Role::Node, ALPN_PEER);
    let peer = node.try_connect(peer).await.unwrap();
    assert_eq!(code_of(&peer.closed().await), CloseCode::Done);
    client.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(client.response().await.id, 1);
}

/// Begins handshakes from another host, to which no answer comes.
async fn fall_silent(node: &TestNode, handshakes: usize) -> Vec<Connecting> {
    let relay = UdpSocket::bind("127.0.0.2:0").await.unwrap();
    let (way, address) = (relay.local_addr().unwrap(), node.address);
    tokio::spawn(async move {
        let mut packet = [0; 2000];
        loop {
            let (length, from) = relay.recv_from(&mut packet).await.unwrap();
            if from != address {
                relay.send_to(&packet[..length], address).await.unwrap();
            }
        }
    });
    let endpoint = client_endpoint(way).unwrap();
    let config = node.config(Role::Client, ALPN_CLIENT);
    let begin = |_| endpoint.connect_with(config.clone(), way, "localhost");
    (0..handshakes).map(|n| begin(n).unwrap()).collect()
}

#[tokio::test]
async fn a_host_that_falls_silent_in_its_handshakes_keeps_nobody_else_out() {
    let node = TestNode::start(ServerLimits {
        max_handshakes: 4,
        handshake_timeout: Duration::from_secs(3600),
        ..ServerLimits::default()
    });
    let _silent = fall_silent(&node, 4).await;
    while node.server.admission().handshakes.count() < 4 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    node.client().await;
}

/// Of 300 handshakes, or as many as `HANDSHAKES` says: `HANDSHAKES=10000 cargo test --lib storm`.
#[tokio::test]
async fn a_storm_of_handshakes_leaves_nothing_behind() {
    let wanted = std::env::var("HANDSHAKES").map_or(300, |wanted| wanted.parse().unwrap());
    let node = TestNode::start(ServerLimits {
        handshakes_before_retry: 4,
        max_handshakes: 8,
        ..ServerLimits::default()
    });
    let mut other = node.client().await;
    let config = node.config(Role::Client, ALPN_CLIENT);
    let endpoint = client_endpoint(node.address).unwrap();
    let mut refused = 0;
    for _ in 0..wanted / 30 {
        let storm: Vec<_> = (0..30)
            .map(|_| endpoint.connect_with(config.clone(), node.address, "localhost"))
            .map(|connecting| tokio::spawn(connecting.unwrap().into_future()))
            .collect();
        for connecting in storm {
            match connecting.await.unwrap() {
                Ok(connection) => connection.close(VarInt::from_u32(0), b""),
                Err(_) => refused += 1,
            }
        }
        other.send_frames(&[check(1, &["free"])]).await;
        assert_eq!(other.response().await.id, 1);
    }
    assert!(refused < wanted / 30 * 30, "nobody got in");
    while node.server.admission().handshakes.count() > 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let mut open = node.backend.connections.subscribe();
    open.wait_for(|open| *open == 1).await.unwrap();
}
