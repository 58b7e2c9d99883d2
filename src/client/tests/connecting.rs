//! Whom a client connects to, and what it is told when it cannot.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::fake_node::{Peer, Toy, credentials, granted, routes, welcome};
use super::routing::Two;
use crate::client::peer::{PeerBacklog, PeerClient, PeerClientConfig};
use crate::client::{Client, ClientBuilder, ConnectError, EncodedChecks, Handshake, OnUnavailable};
use crate::protocol::error::WireError;
use crate::protocol::hello::{ALPN_CLIENT, HelloResponse, VERSIONS, Welcome};
use crate::transport::certs::CertificateAuthority;
use crate::transport::endpoint::client_config;
use crate::transport::tls::{ClientAuth, Credentials};
use crate::transport::{CloseCode, Role};
use crate::types::Source;

/// Connects while the node accepts whoever comes.
async fn connect(toy: &Toy, builder: ClientBuilder) -> ConnectError {
    let accept = async {
        let connection = toy.endpoint.accept().await.unwrap().await;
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

async fn answered(toy: &Toy, answer: HelloResponse) -> Result<(Client, Peer), ConnectError> {
    let (client, peer) = tokio::join!(toy.client().connect(), toy.greet_with(answer));
    Ok((client?, peer))
}

#[tokio::test]
async fn versions_that_do_not_fit_are_named_on_both_sides() {
    let toy = Toy::start();
    let (oldest, newest) = (7, 9);
    let refused = Err(WireError::VersionMismatch { oldest, newest });
    let version = VERSIONS.1 + 1;
    let imposed = Ok(Welcome {
        version,
        ..welcome()
    });
    for (answer, expected) in [(refused, (7, 9)), (imposed, (version, version))] {
        let error = answered(&toy, answer).await.unwrap_err();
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
async fn a_node_that_turns_clients_away_says_why() {
    let toy = Toy::start();
    let error = answered(&toy, Err(WireError::Unavailable)).await;
    assert!(matches!(
        error.unwrap_err(),
        ConnectError::Refused {
            source: WireError::Unavailable,
            ..
        }
    ));
    let (error, ()) = tokio::join!(toy.client().connect(), toy.refuse());
    assert!(matches!(
        error.unwrap_err(),
        ConnectError::Refused {
            source: WireError::Overloaded { .. },
            ..
        }
    ));
    for (code, told) in [
        (CloseCode::RoleRefused, "role"),
        (CloseCode::ShuttingDown, "refused the connection"),
        (CloseCode::Full, "refused the connection"),
        (CloseCode::NoHello, "failed during the handshake"),
    ] {
        let (error, ()) = tokio::join!(toy.client().connect(), async {
            toy.accept().await.close(code.number(), b"");
        });
        let error = error.unwrap_err().to_string();
        assert!(error.contains(told), "{code}: {error}");
    }
}

#[tokio::test]
async fn certificates_of_another_cluster_are_named_as_the_reason() {
    let toy = Toy::start();
    let stranger = CertificateAuthority::create("another").unwrap();
    let error = connect(&toy, toy.client().tls(credentials(&stranger, Role::Client))).await;
    assert!(
        matches!(error, ConnectError::NodeNotTrusted { .. }),
        "{error:?}"
    );
    let anonymous = Credentials::anonymous(&toy.authority).unwrap();
    let error = connect(&toy, toy.client().tls(anonymous)).await;
    assert!(
        matches!(error, ConnectError::CertificateRefused { .. }),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_client_without_a_certificate_connects_where_that_is_allowed() {
    let toy = Toy::with_client_auth(ClientAuth::Optional);
    let anonymous = Credentials::anonymous(&toy.authority).unwrap();
    let (client, _peer) = toy.connected(toy.client().tls(anonymous)).await;
    assert!(client.is_connected());
}

#[tokio::test]
async fn what_is_missing_or_wrong_in_the_builder_is_told_before_anything_is_sent() {
    let tls = credentials(&CertificateAuthority::create("test").unwrap(), Role::Client);
    let none: [&str; 0] = [];
    let error = Client::builder().seeds(none).tls(tls.clone());
    assert!(matches!(
        error.connect().await.unwrap_err(),
        ConnectError::NoSeeds
    ));
    let error = Client::builder().seeds(["127.0.0.1:1"]);
    assert!(matches!(
        error.connect().await.unwrap_err(),
        ConnectError::NoTls
    ));
    let error = Client::builder().seeds(["127.0.0.1:1", "host"]).tls(tls);
    assert!(matches!(
        error.connect().await.unwrap_err(),
        ConnectError::InvalidSeed { seed } if seed == "host"
    ));
}

#[tokio::test]
async fn a_client_that_starts_before_all_nodes_answers_as_told_until_one_is_there() {
    let toy = Toy::start();
    let builder = toy.client().on_unavailable(OnUnavailable::Allow);
    let client = builder.connect_lazy().unwrap();
    let check = async || client.check("api", "user").await.unwrap();
    let (decision, ()) = tokio::join!(check(), toy.refuse());
    assert!(decision.allowed && decision.is_degraded());
    let node = async { toy.greet().await.decide_all(|_| Ok(granted(6))).await };
    let asked = async {
        loop {
            let decision = check().await;
            if !decision.is_degraded() {
                return decision;
            }
        }
    };
    tokio::select! {
        decision = asked => assert_eq!(decision.source, Source::Owner),
        () = node => panic!("the client has left"),
    }
}

#[tokio::test]
async fn rubbish_instead_of_a_welcome_is_told() {
    let toy = Toy::start();
    let rubbish = async {
        let connection = toy.accept().await;
        let (mut send, _recv) = connection.accept_bi().await.unwrap();
        send.write_all(&[4, 0, 0, 0, 9, 9, 9, 9]).await.unwrap();
        connection.closed().await;
    };
    let (error, ()) = tokio::join!(toy.client().connect(), rubbish);
    let error = error.unwrap_err();
    assert!(
        matches!(error, ConnectError::InvalidResponse { .. }),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_seed_that_fails_does_not_keep_the_next_one_from_answering() {
    let (gone, toy) = (Toy::start(), Toy::start());
    let seeds = [
        gone.endpoint.local_addr().unwrap(),
        toy.endpoint.local_addr().unwrap(),
    ];
    let dialer = toy.client().seeds(seeds).dialer(ALPN_CLIENT).unwrap();
    let (session, _peer) = tokio::join!(dialer.connect(), toy.greet());
    session.unwrap();
}

#[tokio::test]
async fn clients_with_the_same_seeds_do_not_all_begin_with_the_same_one() {
    let one = Toy::start();
    let other = one.sibling();
    let seeds = [&one, &other].map(Toy::address);
    let mut begun_with = BTreeSet::new();
    // Once in two thousand million runs they do.
    for _ in 0..32 {
        let greeted = async {
            tokio::select! {
                peer = one.greet() => (one.node, peer),
                peer = other.greet() => (other.node, peer),
            }
        };
        let builder = one.client().seeds(&seeds);
        let (client, (node, _peer)) = tokio::join!(builder.connect(), greeted);
        client.unwrap();
        begun_with.insert(node);
    }
    assert_eq!(begun_with.len(), 2);
}

#[test]
fn a_name_that_is_not_resolved_does_not_keep_the_next_seed_from_answering() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    // The one thread that resolves names has something else to do until the test ends.
    let (_busy, ended) = std::sync::mpsc::sync_channel::<()>(0);
    runtime.spawn_blocking(move || ended.recv().ok());
    runtime.block_on(async {
        let toy = Toy::start();
        let name = "localhost:1";
        let builder = toy.client().seeds([name, &toy.address()]);
        let dialer = builder.dialer(ALPN_CLIENT).unwrap();
        let connected = async { tokio::join!(dialer.connect(), toy.greet()).0 };
        tokio::select! {
            session = connected => assert!(session.is_ok()),
            _ = tokio::net::lookup_host(name) => panic!("the client waited for the name"),
        }
    });
}

#[tokio::test]
async fn a_client_whose_node_is_cut_off_asks_another_one_whom_to_use() {
    let toy = Toy::start();
    let other = toy.sibling();
    let seeds = [&toy, &other].map(Toy::address);
    let (client, peer) = toy.connected(toy.client().seeds(seeds)).await;
    let mut watch = peer.watch().await;
    watch.fail(1, WireError::Unavailable).await;
    let aside = tokio::select! {
        aside = other.greet() => aside,
        _ = peer.watch() => panic!("the same one is asked again"),
    };
    let mut watch = aside.watch().await;
    watch.tell(1, &routes(5, &[&other])).await;
    tokio::spawn(peer.decide_all(|_| Ok(granted(1))));
    tokio::spawn(async move { other.greet().await.decide_all(|_| Ok(granted(2))).await });
    // Nobody waits for the new link; meanwhile the first is asked.
    while client.check("api", "user").await.unwrap().remaining != 2 {}
}

#[tokio::test]
async fn when_a_seed_leads_to_another_cluster_no_connection_stays_with_the_old_one() {
    let toy = Toy::start();
    let (_client, first) = toy.connected(toy.client().connections(2)).await;
    let mut second = toy.greet().await;
    first.close();
    let elsewhere = Welcome {
        node: 9,
        cluster: 2,
        ..welcome()
    };
    let _moved = toy.greet_with(Ok(elsewhere)).await;
    assert!(second.next().await.is_none());
}

#[tokio::test]
async fn several_connections_share_the_calls() {
    let toy = Toy::start();
    let (client, first) = toy.connected(toy.client().connections(2)).await;
    let peers = [first, toy.greet().await];
    let served = peers.map(|peer| tokio::spawn(peer.grant_all()));
    for _ in 0..40 {
        client.check("api", "user").await.unwrap();
    }
    drop(client);
    let mut checks = Vec::new();
    for connection in served {
        checks.push(connection.await.unwrap().1);
    }
    assert_eq!(checks.iter().sum::<usize>(), 40);
    assert!(checks.iter().all(|&checks| checks > 0), "{checks:?}");
}

#[tokio::test]
async fn a_peer_that_is_said_to_live_all_the_time_may_be_slow_to_connect() {
    let toy = Toy::start();
    let tls = credentials(&toy.authority, Role::Node);
    let setup = PeerClientConfig {
        config: client_config(&tls, ALPN_CLIENT).unwrap(),
        handshake: Handshake::client(),
        bind_ip: None,
    };
    let peer = PeerClient::new(&toy.address(), setup, Arc::new(PeerBacklog::new(1)));
    let _stale = toy.endpoint.accept().await.unwrap();
    peer.reconnect_now();
    let slow = toy.endpoint.accept().await.unwrap();
    peer.reconnect_now();
    // Longer than after which the first attempt was given up.
    let soon = Duration::from_millis(500);
    let late = peer.request(EncodedChecks::default().to_request(true), soon);
    late.unwrap().await.unwrap_err();
    assert!(slow.await.is_ok(), "this one was given up too");
}

#[tokio::test]
async fn a_connection_to_a_node_that_has_left_the_routes_is_not_logged_as_lost() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let lines = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_writer(log.reopen().unwrap())
        .finish();
    let _logged = tracing::subscriber::set_default(lines);
    let (mut two, mut other) = Two::connected().await;
    two.watch.tell(2, &routes(6, &[&two.first])).await;
    assert!(other.next().await.is_none());
    let line = loop {
        tokio::task::yield_now().await;
        let text = std::fs::read_to_string(log.path()).unwrap();
        let mut told = text
            .lines()
            .filter(|line| line.contains("no longer needed"));
        if let Some(line) = told.next() {
            break line.to_owned();
        }
    };
    assert!(line.contains("DEBUG"), "{line}");
}
