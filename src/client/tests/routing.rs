//! Requests go to the key's owner, or through another node while the owner is not connected.

use ratelimit_core::protocol::client::{CheckRequest, RequestBody, ResponseBody, WireDecision};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::Welcome;
use ratelimit_core::types::{KeyError, SlotTime};

use super::clusters::{TwoNodes, not_owner};
use super::fake_node::{FakeNode, grant_at, granted, key_in, routes, slot_of};
use crate::{Check, Error, OnUnavailable, RetryPolicy};

#[tokio::test]
async fn a_batch_is_split_by_owner_and_reassembled_in_order() {
    let (cluster, other) = TwoNodes::connected().await;
    let TwoNodes { client, stream, .. } = cluster;
    let by = |node: u64| {
        move |check: &CheckRequest<'_>| -> Result<WireDecision, WireError> {
            Ok(granted(node * 1_000_000 + check.cost))
        }
    };
    let servers = [
        tokio::spawn(stream.decide_all(by(1))),
        tokio::spawn(other.decide_all(by(2))),
    ];
    let keys: Vec<String> = (0..3000).map(|n| format!("key-{n}")).collect();
    let checks = (0..).zip(&keys).map(|(n, key)| match n % 500 {
        9 => Check::new("api", ""),
        _ => Check::new("api", key).cost(n),
    });
    let results = client.check_batch(checks).await;
    assert_eq!(results.len(), keys.len());
    for ((n, key), result) in (0..).zip(&keys).zip(results) {
        let owner = 1 + u64::from(slot_of(key).number() / 2048);
        match result {
            Ok(decision) => assert_eq!(decision.remaining, owner * 1_000_000 + n),
            Err(Error::InvalidKey(KeyError::Empty)) => assert_eq!(n % 500, 9),
            Err(error) => panic!("{error:?}"),
        }
        if n < 50 && n != 9 {
            let single = client.check("api", key).await.unwrap();
            assert_eq!(single.remaining / 1_000_000, owner);
            let peeked = client.peek("api", key).await.unwrap();
            assert_eq!(peeked.remaining / 1_000_000, owner);
        }
    }
    drop(client);
    for server in servers {
        server.await.unwrap();
    }
}

#[tokio::test]
async fn new_routes_apply_at_once_and_unneeded_connections_are_drained() {
    let (cluster, mut other) = TwoNodes::connected().await;
    let TwoNodes {
        first,
        client,
        mut stream,
        mut watch,
        keys,
        ..
    } = cluster;
    // A request in flight to the former owner still gets its response.
    let in_flight = tokio::spawn({
        let client = client.clone();
        let key = keys[1].clone();
        async move { client.check("api", &key).await.unwrap().remaining }
    });
    let late = other.frame().await;
    watch.send_routes(2, &routes(6, &[&first])).await;
    let (decision, ()) = tokio::join!(async { client.check("api", &keys[1]).await }, async {
        let frame = stream.frame().await;
        stream.decide(&frame, |_| Ok(granted(1))).await;
    });
    assert_eq!(decision.unwrap().remaining, 1);
    other.decide(&late, |_| Ok(granted(2))).await;
    assert_eq!(in_flight.await.unwrap(), 2);
    assert!(other.next().await.is_none(), "the connection is closed");
}

#[tokio::test]
async fn a_redirect_updates_the_routes_and_is_followed_once() {
    let (mut cluster, mut other) = TwoNodes::connected().await;
    let client = &cluster.client;
    let key = cluster.keys[1].as_str();
    let to_first = not_owner(&cluster.first, key, 7);
    let to_second = not_owner(&cluster.second, key, 8);
    let stream = &mut cluster.stream;

    let script = async {
        let frame = other.frame().await;
        other.decide(&frame, |_| Err(to_first.clone())).await;
        for _ in 0..2 {
            let frame = stream.frame().await;
            stream.decide(&frame, |_| Ok(granted(1))).await;
        }
    };
    let calls = async {
        let moved = client.check("api", key).await.unwrap();
        let next = client.check("api", key).await.unwrap();
        (moved.remaining, next.remaining)
    };
    assert_eq!(tokio::join!(calls, script).0, (1, 1));

    // A second redirect fails the call, but still updates the routes.
    let script = async {
        let frame = stream.frame().await;
        stream.decide(&frame, |_| Err(to_second.clone())).await;
        let frame = other.frame().await;
        other
            .decide(&frame, |_| Err(not_owner(&cluster.first, key, 9)))
            .await;
        let frame = stream.frame().await;
        stream.decide(&frame, |_| Ok(granted(1))).await;
    };
    let calls = async {
        let error = client.check("api", key).await.unwrap_err();
        assert!(
            matches!(error, Error::Refused(WireError::NotOwner { epoch: 9, .. })),
            "{error:?}"
        );
        assert!(error.is_unavailable() && !error.may_have_counted());
        assert!(client.check("api", key).await.unwrap().allowed);
    };
    tokio::join!(calls, script);
}

#[tokio::test]
async fn batches_and_refunds_follow_redirects_too() {
    let (mut cluster, mut other) = TwoNodes::connected().await;
    let client = &cluster.client;
    let [mine, moved] = &cluster.keys;
    let next = key_in(1 + moved[4..].parse::<u32>().unwrap(), 2048..4096);
    let stream = &mut cluster.stream;
    let script = async {
        let frame = other.frame().await;
        assert_eq!(frame.keys(), [moved, &next]);
        let error = not_owner(&cluster.first, moved, 7);
        other
            .decide(&frame, |check| {
                let is_moved = check.target.key == moved;
                if is_moved {
                    Err(error.clone())
                } else {
                    Ok(granted(2))
                }
            })
            .await;
        let frame = stream.frame().await;
        assert_eq!(frame.keys(), [mine]);
        stream.decide(&frame, |_| Ok(granted(1))).await;
        let frame = stream.frame().await;
        assert_eq!(frame.keys(), [moved]);
        stream.decide(&frame, |_| Ok(granted(11))).await;

        let frame = other.frame().await;
        assert!(matches!(frame.request().body, RequestBody::Refund { .. }));
        let error = ResponseBody::Failed(not_owner(&cluster.first, &next, 7));
        other.respond(frame.request().id, error).await;
        let frame = stream.frame().await;
        let refunded = ResponseBody::Refunded { permits: 3 };
        stream.respond(frame.request().id, refunded).await;
    };
    let calls = async {
        let batch = [("api", moved.as_str()), ("api", mine), ("api", &next)];
        let results = client.check_batch(batch).await;
        let remaining = results.into_iter().map(|result| result.unwrap().remaining);
        assert_eq!(remaining.collect::<Vec<_>>(), [11, 1, 2]);
        let at = SlotTime::from_ms(1);
        let grant = grant_at(at, 3);
        assert_eq!(client.refund("api", &next, grant).await.unwrap(), 3);
    };
    tokio::join!(calls, script);
}

#[tokio::test]
async fn another_node_acts_as_a_proxy_while_the_owner_is_down() {
    let (mut cluster, mut other) = TwoNodes::connected().await;
    let client = &cluster.client;
    let key = cluster.keys[1].as_str();
    let stream = &mut cluster.stream;
    // One check is in flight when the owner dies, and one is made afterwards.
    let script = async {
        other.frame().await;
        other.close();
        cluster.second.refuse().await;
        for _ in 0..2 {
            let frame = stream.frame().await;
            assert_eq!(frame.keys(), [key]);
            stream.decide(&frame, |_| Ok(granted(1))).await;
        }
    };
    let calls = async {
        let lost = client.check("api", key).await.unwrap();
        let next = client.check("api", key).await.unwrap();
        assert_eq!((lost.remaining, next.remaining), (1, 1));
    };
    tokio::join!(calls, script);
}

#[tokio::test]
async fn the_fallback_applies_when_all_nodes_are_down() {
    let (cluster, other) = TwoNodes::connected().await;
    let client = cluster
        .client
        .with_retry_policy(RetryPolicy::AtMostOnce)
        .with_timeout(std::time::Duration::from_millis(200))
        .with_on_unavailable(OnUnavailable::Allow);
    other.close();
    cluster.stream.close();
    let down = async {
        loop {
            tokio::select! {
                () = cluster.first.refuse() => {}
                () = cluster.second.refuse() => {}
            }
        }
    };
    let calls = async {
        for key in &cluster.keys {
            let decision = client.check("api", key).await.unwrap();
            assert!(decision.allowed && decision.is_degraded());
        }
        let results = client.check_batch(cluster.keys.iter().map(|key| ("api", key.as_str())));
        for result in results.await {
            assert!(result.unwrap().is_degraded());
        }
    };
    tokio::select! {
        () = calls => {}
        () = down => {}
    }
}

#[tokio::test]
async fn the_route_watch_moves_to_another_node_when_its_connection_is_lost() {
    let (cluster, mut other) = TwoNodes::connected().await;
    cluster.stream.close();
    let mut watch = other.watch().await;
    watch.send_routes(1, &routes(7, &[&cluster.second])).await;
    let key = &cluster.keys[0];
    let (decision, ()) = tokio::join!(async { cluster.client.check("api", key).await }, async {
        let frame = other.frame().await;
        other.decide(&frame, |_| Ok(granted(2))).await;
    });
    assert_eq!(decision.unwrap().remaining, 2);
}

#[tokio::test]
async fn known_nodes_replace_an_endpoint_that_is_down() {
    let mut cluster = TwoNodes::start().await;
    cluster.stream.close();
    drop((cluster.watch, cluster.stream));
    let script = async {
        cluster.first.refuse().await;
        let mut stream = cluster.second.accept_client().await;
        let frame = stream.frame().await;
        stream.decide(&frame, |_| Ok(granted(2))).await;
        stream
    };
    let key = std::mem::take(&mut cluster.keys[0]);
    let (decision, _stream) =
        tokio::join!(async { cluster.client.check("api", &key).await }, script);
    assert_eq!(decision.unwrap().remaining, 2);
}

#[tokio::test]
async fn a_node_that_refuses_the_route_watch_still_serves_checks_and_is_polled_again() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let mut watch = stream.watch().await;
    watch.refuse(1).await;
    let mut watch = stream.watch().await;
    let (decision, ()) = tokio::join!(async { client.check("api", "user").await }, async {
        let frame = stream.frame().await;
        stream.decide(&frame, |_| Ok(granted(1))).await;
    });
    assert!(decision.unwrap().allowed);
    watch.send_routes(1, &routes(3, &[&node])).await;
}

#[tokio::test]
async fn a_single_node_needs_no_second_connection() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let mut watch = stream.watch().await;
    watch.send_routes(1, &routes(3, &[&node])).await;
    for key in ["a", "b", "c"] {
        let (decision, ()) = tokio::join!(async { client.check("api", key).await }, async {
            tokio::select! {
                frame = stream.frame() => stream.decide(&frame, |_| Ok(granted(1))).await,
                _ = node.accept() => panic!("a second connection"),
            }
        });
        assert!(decision.unwrap().allowed);
    }
}

#[tokio::test]
async fn the_routes_are_discarded_when_the_endpoint_joins_another_cluster() {
    let (cluster, other) = TwoNodes::connected().await;
    drop(other);
    cluster.stream.close();
    // The client reconnects to the endpoint, which now has a different cluster id and secret.
    let other_cluster = Welcome {
        node: 9,
        cluster: 2,
        key_secret: [9; 16],
        ..super::fake_node::welcome()
    };
    let mut stream = cluster.first.accept_client_with(Ok(other_cluster)).await;
    for key in &cluster.keys {
        let call = async { cluster.client.check("api", key).await.unwrap() };
        let script = async {
            let frame = stream.frame().await;
            stream.decide(&frame, |_| Ok(granted(9))).await;
        };
        assert_eq!(tokio::join!(call, script).0.remaining, 9);
    }
}
