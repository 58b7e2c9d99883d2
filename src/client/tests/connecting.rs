//! Which nodes a client connects to, and the errors when it cannot.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::{ALPN_CLIENT, HelloResponse, VERSIONS, Welcome};
use ratelimit_core::runtime::isolate_test;
use ratelimit_core::types::{NodeId, Role, Source};
use ratelimit_transport::CloseCode;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::{UdpOptions, client_config};
use ratelimit_transport::tls::{ClientAuth, revocations_of};

use super::clusters::TwoNodes;
use super::fake_node::{FakeNode, NodeStream, credentials, granted, routes, welcome};
use crate::conn::{EncodedChecks, Handshake};
use crate::peer::{ForwardBudget, ForwardError, PeerClient, PeerClientConfig};
use crate::{Client, ClientBuilder, ConnectError, OnUnavailable};

/// Returns the error of a connection attempt that the node does not refuse by itself.
async fn connect(node: &FakeNode, builder: ClientBuilder) -> ConnectError {
    let accept = async {
        let connection = node.endpoint.accept().await.unwrap().await;
        if let Ok(connection) = connection {
            connection.closed().await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        outcome = builder.connect() => outcome.unwrap_err(),
        () = accept => unreachable!(),
    }
}

async fn connect_with_response(
    node: &FakeNode,
    response: HelloResponse,
) -> Result<(Client, NodeStream), ConnectError> {
    let (client, stream) = tokio::join!(node.client().connect(), node.accept_client_with(response));
    Ok((client?, stream))
}

#[tokio::test]
async fn a_version_mismatch_reports_the_versions_of_both_sides() {
    let node = FakeNode::start();
    let oldest = 7;
    let newest = 9;
    let refused = Err(WireError::VersionMismatch { oldest, newest });
    let version = VERSIONS.1 + 1;
    let unsupported = Ok(Welcome {
        version,
        ..welcome()
    });
    for (response, expected) in [(refused, (7, 9)), (unsupported, (version, version))] {
        let error = connect_with_response(&node, response).await.unwrap_err();
        match &error {
            ConnectError::VersionMismatch { node, client, .. } => {
                assert_eq!((*node, *client), (expected, VERSIONS));
            }
            other => panic!("{other:?}"),
        }
        assert!(error.to_string().contains("upgrade"), "{error}");
    }
}

#[tokio::test]
async fn a_node_that_speaks_another_protocol_is_reported_as_such() {
    let node = FakeNode::start();
    let dialer = node.client().dialer(b"unknown/1").unwrap();
    let handshake = async { node.endpoint.accept().await.unwrap().await };
    let (session, accepted) = tokio::join!(dialer.connect(), handshake);
    accepted.unwrap_err();
    let Err(error @ ConnectError::WrongProtocol { .. }) = session else {
        panic!("the protocol was not refused");
    };
    assert!(error.to_string().contains("release"), "{error}");
}

#[tokio::test]
async fn a_refused_connection_reports_the_reason() {
    let node = FakeNode::start();
    let error = connect_with_response(&node, Err(WireError::Unavailable)).await;
    assert!(matches!(
        error.unwrap_err(),
        ConnectError::Refused {
            source: WireError::Unavailable,
            ..
        }
    ));
    let (error, ()) = tokio::join!(node.client().connect(), node.refuse());
    assert!(matches!(
        error.unwrap_err(),
        ConnectError::Refused {
            source: WireError::Overloaded { .. },
            ..
        }
    ));
    for (code, expected_text) in [
        (CloseCode::RoleRefused, "role"),
        (CloseCode::ShuttingDown, "refused the connection"),
        (CloseCode::Full, "refused the connection"),
        (CloseCode::NoHello, "failed during the handshake"),
    ] {
        let (error, ()) = tokio::join!(node.client().connect(), async {
            node.accept().await.close(code.number(), b"");
        });
        let error = error.unwrap_err().to_string();
        assert!(error.contains(expected_text), "{code}: {error}");
    }
}

#[tokio::test]
async fn an_untrusted_node_and_a_refused_client_certificate_give_distinct_errors() {
    let node = FakeNode::start();
    let other_ca = CertificateAuthority::create("another").unwrap();
    let error = connect(
        &node,
        node.client().tls(credentials(&other_ca, Role::Client)),
    )
    .await;
    assert!(
        matches!(error, ConnectError::NodeNotTrusted { .. }),
        "{error:?}"
    );
    let anonymous = node.authority.anonymous_credentials().unwrap();
    let error = connect(&node, node.client().tls(anonymous)).await;
    assert!(
        matches!(error, ConnectError::CertificateRefused { .. }),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_client_without_a_certificate_connects_if_the_node_allows_it() {
    let node = FakeNode::with_client_auth(ClientAuth::Optional);
    let anonymous = node.authority.anonymous_credentials().unwrap();
    let (client, _stream) = node.connected(node.client().tls(anonymous)).await;
    assert!(client.is_connected());
}

#[tokio::test]
async fn missing_or_invalid_endpoints_and_missing_credentials_are_rejected() {
    let tls = credentials(&CertificateAuthority::create("test").unwrap(), Role::Client);
    let none: [&str; 0] = [];
    let error = Client::builder().endpoints(none).tls(tls.clone());
    assert!(matches!(
        error.connect().await.unwrap_err(),
        ConnectError::NoEndpoints
    ));
    let error = Client::builder().endpoints(["127.0.0.1:1"]);
    assert!(matches!(
        error.connect().await.unwrap_err(),
        ConnectError::NoTls
    ));
    let error = Client::builder()
        .endpoints(["127.0.0.1:1", "host"])
        .tls(tls);
    assert!(matches!(
        error.connect().await.unwrap_err(),
        ConnectError::InvalidEndpoint { endpoint, .. } if endpoint == "host"
    ));
}

#[tokio::test]
async fn a_lazy_client_uses_the_fallback_until_a_node_is_reachable() {
    let node = FakeNode::start();
    let builder = node.client().on_unavailable(OnUnavailable::Allow);
    let client = builder.connect_lazy().unwrap();
    let check = async || client.check("api", "user").await.unwrap();
    node.refuse_until_down(&client).await;
    let decision = check().await;
    assert!(decision.allowed && decision.is_degraded());
    let server = async {
        node.accept_client()
            .await
            .decide_all(|_| Ok(granted(6)))
            .await;
    };
    let recovered = async {
        loop {
            let decision = check().await;
            if !decision.is_degraded() {
                return decision;
            }
        }
    };
    tokio::select! {
        decision = recovered => assert_eq!(decision.source, Source::Owner),
        () = server => panic!("the client disconnected"),
    }
}

#[tokio::test]
async fn an_undecodable_handshake_response_is_reported() {
    let node = FakeNode::start();
    let garbage = async {
        let connection = node.accept().await;
        let (mut send, _recv) = connection.accept_bi().await.unwrap();
        send.write_all(&[4, 0, 0, 0, 9, 9, 9, 9]).await.unwrap();
        connection.closed().await;
    };
    let (error, ()) = tokio::join!(node.client().connect(), garbage);
    let error = error.unwrap_err();
    assert!(
        matches!(error, ConnectError::InvalidResponse { .. }),
        "{error:?}"
    );
}

#[tokio::test]
async fn an_unresponsive_endpoint_does_not_block_the_next_one() {
    let unresponsive = FakeNode::start();
    let node = FakeNode::start();
    let endpoints = [
        unresponsive.endpoint.local_addr().unwrap(),
        node.endpoint.local_addr().unwrap(),
    ];
    let dialer = node
        .client()
        .endpoints(endpoints)
        .dialer(ALPN_CLIENT)
        .unwrap();
    let (session, _stream) = tokio::join!(dialer.connect(), node.accept_client());
    session.unwrap();
}

#[tokio::test]
async fn clients_with_the_same_endpoints_spread_over_them() {
    let one = FakeNode::start();
    let other = one.sibling();
    let endpoints = [&one, &other].map(FakeNode::address);
    let mut first_choices = BTreeSet::new();
    // This fails by chance once in 2^31 runs.
    for _ in 0..32 {
        let accepted = async {
            tokio::select! {
                stream = one.accept_client() => (one.node, stream),
                stream = other.accept_client() => (other.node, stream),
            }
        };
        let builder = one.client().endpoints(&endpoints);
        let (client, (id, _stream)) = tokio::join!(builder.connect(), accepted);
        client.unwrap();
        first_choices.insert(id);
    }
    assert_eq!(first_choices.len(), 2);
}

#[test]
fn a_slow_dns_lookup_does_not_block_the_next_endpoint() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    // Occupy the only thread that resolves names until the test ends.
    let (_busy, ended) = std::sync::mpsc::sync_channel::<()>(0);
    runtime.spawn_blocking(move || ended.recv().ok());
    runtime.block_on(async {
        let node = FakeNode::start();
        let name = "localhost:1";
        let builder = node.client().endpoints([name, &node.address()]);
        let dialer = builder.dialer(ALPN_CLIENT).unwrap();
        let connected = async { tokio::join!(dialer.connect(), node.accept_client()).0 };
        tokio::select! {
            session = connected => assert!(session.is_ok()),
            _ = tokio::net::lookup_host(name) => panic!("the lookup was not blocked"),
        }
    });
}

#[tokio::test]
async fn a_client_of_a_partitioned_node_gets_its_routes_from_another_one() {
    let node = FakeNode::start();
    let other = node.sibling();
    let endpoints = [&node, &other].map(FakeNode::address);
    let (client, stream) = node.connected(node.client().endpoints(endpoints)).await;
    let mut watch = stream.watch().await;
    watch.fail(1, WireError::Unavailable).await;
    let dedicated = tokio::select! {
        dedicated = other.accept_client() => dedicated,
        _ = stream.watch() => panic!("the partitioned node was polled again"),
    };
    let mut watch = dedicated.watch().await;
    watch.send_routes(1, &routes(5, &[&other])).await;
    tokio::spawn(stream.decide_all(|_| Ok(granted(1))));
    tokio::spawn(async move {
        other
            .accept_client()
            .await
            .decide_all(|_| Ok(granted(2)))
            .await;
    });
    // The first node acts as a proxy until the new connection is up.
    while client.check("api", "user").await.unwrap().remaining != 2 {}
}

#[tokio::test]
async fn an_endpoint_in_another_cluster_closes_the_connections_to_the_old_one() {
    let node = FakeNode::start();
    let (_client, first) = node.connected(node.client().connections(2)).await;
    let mut second = node.accept_client().await;
    first.close();
    let other_cluster = Welcome {
        node: 9,
        cluster: 2,
        ..welcome()
    };
    let _moved = node.accept_client_with(Ok(other_cluster)).await;
    assert!(second.next().await.is_none());
}

#[tokio::test]
async fn calls_are_spread_over_the_connections() {
    let node = FakeNode::start();
    let (client, first) = node.connected(node.client().connections(2)).await;
    let streams = [first, node.accept_client().await];
    let served = streams.map(|stream| tokio::spawn(stream.grant_all()));
    for _ in 0..40 {
        assert!(client.check("api", "user").await.unwrap().allowed);
    }
    drop(client);
    let mut checks = Vec::new();
    for connection in served {
        checks.push(connection.await.unwrap().1);
    }
    assert_eq!(checks.iter().sum::<usize>(), 40);
    assert!(checks.iter().all(|&checks| checks > 0), "{checks:?}");
}

/// Starts connecting to `node` as a forwarder does.
fn peer_client(node: &FakeNode) -> PeerClient {
    let tls = credentials(&node.authority, Role::Node);
    let setup = PeerClientConfig {
        revocations: revocations_of(&tls).clone(),
        lateness: Arc::default(),
        config: client_config(&tls, ALPN_CLIENT, UdpOptions::default()).unwrap(),
        handshake: Handshake::client(),
        bind_ip: None,
    };
    let budget = Arc::new(ForwardBudget::new(1));
    PeerClient::new(NodeId(node.node), &node.address(), setup, budget)
}

/// Answers the next connection to `node` as another member, and asserts that it is closed unused.
async fn assert_wrong_node_is_refused(node: &FakeNode) {
    let other_member = Welcome {
        node: 9,
        ..welcome()
    };
    let mut stream = node.accept_client_with(Ok(other_member)).await;
    assert!(stream.next().await.is_none(), "it was sent a request");
}

#[tokio::test]
async fn a_forwarder_that_reaches_the_wrong_node_dials_again() {
    let owner = FakeNode::start();
    let peer = peer_client(&owner);
    let request = EncodedChecks::default().to_request(true);
    let timeout = Duration::from_secs(60);
    let forwarded = peer.request(&request, 1, timeout, std::future::pending(), &NoReplica);
    let (result, ()) = tokio::join!(forwarded, assert_wrong_node_is_refused(&owner));
    assert!(matches!(result, Err(ForwardError::NotSent { .. })));

    let _stream = owner.accept_client().await;
    while !peer.is_up() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_client_that_reaches_the_wrong_node_dials_again() {
    let cluster = TwoNodes::start().await;
    let owner = cluster.second;
    tokio::spawn(cluster.stream.decide_all(|_| Ok(granted(1))));
    let script = async {
        assert_wrong_node_is_refused(&owner).await;
        let stream = owner.accept_client().await;
        tokio::spawn(stream.decide_all(|_| Ok(granted(2))));
    };

    // The endpoint acts as a proxy until the owner is connected.
    let client = cluster.client;
    let key = &cluster.keys[1];
    let calls = async { while client.check("api", key).await.unwrap().remaining != 2 {} };
    tokio::join!(calls, script);
}

#[tokio::test]
async fn reconnect_now_restarts_a_slow_attempt_only_once() {
    let node = FakeNode::start();
    let stream = peer_client(&node);
    let _stale = node.endpoint.accept().await.unwrap();
    stream.reconnect_now();
    let slow = node.endpoint.accept().await.unwrap();
    stream.reconnect_now();
    // Wait for longer than it took to abandon the first attempt.
    let soon = Duration::from_millis(500);
    let request = EncodedChecks::default().to_request(true);
    let late = stream.request(&request, 1, soon, std::future::pending(), &NoReplica);
    late.await.unwrap_err();
    assert!(slow.await.is_ok(), "the second attempt was abandoned too");
}

#[tokio::test]
async fn closing_the_connection_to_a_former_owner_is_logged_at_debug_level() {
    // If another test reached the line first, `tracing` would remember that nobody wants it.
    if !isolate_test("closing_the_connection_to_a_former_owner") {
        return;
    }
    let log = tempfile::NamedTempFile::new().unwrap();
    let lines = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_writer(log.reopen().unwrap())
        .finish();
    let _logged = tracing::subscriber::set_default(lines);
    let (mut cluster, mut other) = TwoNodes::connected().await;
    cluster
        .watch
        .send_routes(2, &routes(6, &[&cluster.first]))
        .await;
    assert!(other.next().await.is_none());
    let line = loop {
        tokio::task::yield_now().await;
        let text = std::fs::read_to_string(log.path()).unwrap();
        let mut expected_text = text
            .lines()
            .filter(|line| line.contains("no longer needed"));
        if let Some(line) = expected_text.next() {
            break line.to_owned();
        }
    };
    assert!(line.contains("DEBUG"), "{line}");
}

#[tokio::test]
async fn options_out_of_range_are_rejected() {
    let node = FakeNode::start();
    for (builder, expected) in [
        (node.client().connections(0), "connections"),
        (node.client().connections(1025), "connections"),
        (node.client().max_pending(0), "max_pending"),
        (node.client().max_mtu(1279), "max_mtu"),
        (
            node.client().denial_cache_size(usize::MAX),
            "denial_cache_size",
        ),
    ] {
        let error = builder.connect_lazy().unwrap_err();
        assert!(
            matches!(error, ConnectError::InvalidOption { option, .. } if option == expected),
            "{error:?}"
        );
    }
}

struct NoReplica;

impl crate::peer::StoredCommits for NoReplica {
    async fn wait_until_stored(&self, _: &[ratelimit_core::protocol::provisional::NeededCommit]) {
        std::future::pending::<()>().await;
    }
}

#[test]
fn a_silent_name_server_neither_outlasts_a_call_nor_keeps_it_from_other_endpoints() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    // No name is resolved while this occupies the only thread for blocking work.
    let (_unblock, unblocked) = std::sync::mpsc::sync_channel::<()>(0);
    runtime.spawn_blocking(move || unblocked.recv());

    runtime.block_on(async {
        let node = FakeNode::start();
        let silent = "silent.example:7400".to_owned();
        let builder = node.client().timeout(Duration::from_millis(200));
        let client = builder.endpoints([&silent]).connect_lazy().unwrap();
        let error = client.check("api", "user").await.unwrap_err();
        assert!(error.is_unavailable() && !error.may_have_counted());

        let builder = node.client().endpoints([silent, node.address()]);
        let client = builder.connect_lazy().unwrap();
        tokio::spawn(async move { node.accept_client().await.grant_all().await });
        assert!(client.check("api", "user").await.unwrap().allowed);
    });
}
