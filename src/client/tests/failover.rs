//! Routing around an owner that is down or unresponsive, but not around one that is merely busy.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use ratelimit_core::protocol::client::RequestBody;
use ratelimit_core::types::SlotTime;
use ratelimit_transport::tls::ClientAuth;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

use super::clusters::{KEY, ThreeNodes, TwoNodes, grant, replicated_routes, start_three_nodes};
use super::fake_node::{FakeNode, grant_at, granted, wait_for_healthy_pools};
use crate::{ConnectError, Error, RetryPolicy};

#[tokio::test]
async fn requests_go_to_the_next_replica_while_the_owner_is_down() {
    let mut cluster = ThreeNodes::start(|builder| builder).await;
    cluster.owner.close();
    let down = async {
        loop {
            cluster.nodes[0].refuse().await;
        }
    };
    let client = &cluster.client;
    let calls = async {
        let lost = client.check("api", KEY).await;
        assert_eq!(lost.unwrap().remaining, 1);
        let batch = client.check_batch([("api", "a"), ("api", "b")]).await;
        assert!(batch.iter().all(Result::is_ok));
        let at = SlotTime::from_ms(1);
        let refund = client.refund("api", KEY, grant_at(at, 3));
        assert_eq!(refund.await.unwrap(), 3);
    };
    let script = async {
        assert_eq!(grant(&mut cluster.next).await.keys(), [KEY]);
        assert_eq!(grant(&mut cluster.next).await.keys(), ["a", "b"]);
        let frame = cluster.next.frame().await;
        assert!(matches!(frame.request().body, RequestBody::Refund { .. }));
        let refunded = ratelimit_core::protocol::client::ResponseBody::Refunded { permits: 3 };
        cluster.next.respond(frame.request().id, refunded).await;
    };
    tokio::select! {
        _ = async { tokio::join!(calls, script) } => {}
        () = down => {}
        frame = cluster.endpoint.frame() => panic!("the endpoint received {:?}", frame.keys()),
    }
}

#[tokio::test]
async fn a_saturated_owner_sheds_checks_but_not_refunds() {
    let mut cluster = ThreeNodes::start(|builder| builder.max_pending(1)).await;
    let client = &cluster.client;
    let first = async { client.check("api", KEY).await };
    let script = async {
        let frame = cluster.owner.frame().await;
        tokio::select! {
            next = async { client.check("api", KEY).await } => {
                let error = next.unwrap_err();
                assert!(matches!(error, Error::Overloaded), "{error:?}");
            }
            frame = cluster.next.frame() => panic!("the replica received {:?}", frame.keys()),
            frame = cluster.endpoint.frame() => panic!("the endpoint received {:?}", frame.keys()),
        }
        // A refund goes through the replica, or its permits would stay counted.
        let at = SlotTime::from_ms(1);
        tokio::select! {
            refund = client.refund("api", KEY, grant_at(at, 3)) => panic!("{refund:?}"),
            frame = cluster.next.frame() => {
                assert!(matches!(frame.request().body, RequestBody::Refund { .. }));
            }
        }
        cluster.owner.decide(&frame, |_| Ok(granted(1))).await;
    };
    let (first, ()) = tokio::join!(first, script);
    assert_eq!(first.unwrap().remaining, 1);
}

#[tokio::test]
async fn forwarded_checks_do_not_share_a_frame_with_checks_for_the_owner() {
    let (mut cluster, other) = TwoNodes::connected().await;
    other.close();
    wait_for_healthy_pools(&cluster.client, 1).await;
    let [own, forwarded] = cluster.keys.clone().map(|key| {
        let client = cluster.client.clone();
        tokio::spawn(async move { client.check("api", &key).await.unwrap().remaining })
    });
    let frame = cluster.stream.frame().await;
    assert_eq!(frame.keys(), [&cluster.keys[0]]);
    let late = cluster.stream.frame().await;
    assert_eq!(late.keys(), [&cluster.keys[1]]);
    cluster.stream.decide(&frame, |_| Ok(granted(1))).await;
    assert_eq!(own.await.unwrap(), 1);
    cluster.stream.decide(&late, |_| Ok(granted(2))).await;
    assert_eq!(forwarded.await.unwrap(), 2);
}

/// A node on its own thread. Once frozen, it does not even acknowledge packets.
struct FreezableNode {
    runtime: Option<Runtime>,
    received: mpsc::Receiver<Vec<String>>,
    freeze: Option<SyncSender<()>>,
}

impl FreezableNode {
    /// Starts a node that grants everything, with the id and CA of `template` but a new address.
    async fn start(template: &FakeNode) -> (Self, FakeNode) {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let id = template.node;
        let authority = Arc::clone(&template.authority);
        let (keys_sender, received) = mpsc::channel(64);
        let (handle_sender, handle) = tokio::sync::oneshot::channel();
        runtime.spawn(async move {
            let node = FakeNode::new(id, authority, ClientAuth::Required);
            handle_sender.send(node.clone()).ok();
            let mut stream = node.accept_client().await;
            while let Some(frame) = stream.next().await {
                let keys = frame.keys().into_iter().map(str::to_owned).collect();
                stream.decide(&frame, |_| Ok(granted(7))).await;
                keys_sender.send(keys).await.ok();
            }
        });
        let freezable = Self {
            runtime: Some(runtime),
            received,
            freeze: None,
        };
        (freezable, handle.await.unwrap())
    }

    /// Blocks the node's only thread.
    async fn freeze(&mut self) {
        let (freeze, unfrozen): (SyncSender<()>, Receiver<()>) = sync_channel(0);
        let (frozen_sender, frozen) = tokio::sync::oneshot::channel();
        let runtime = self.runtime.as_ref().unwrap();
        runtime.spawn(async move {
            frozen_sender.send(()).ok();
            unfrozen.recv().ok();
        });
        frozen.await.unwrap();
        self.freeze = Some(freeze);
    }
}

impl Drop for FreezableNode {
    fn drop(&mut self) {
        self.freeze = None;
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[tokio::test]
async fn an_unresponsive_owner_is_bypassed_and_its_checks_follow_the_retry_policy() {
    for retry_policy in [RetryPolicy::AtLeastOnce, RetryPolicy::AtMostOnce] {
        let [first, second, third] = start_three_nodes();
        let (mut owner, first) = FreezableNode::start(&first).await;
        let builder = third.client().retry_policy(retry_policy);
        let (client, endpoint) = tokio::join!(builder.connect(), third.accept_client());
        let client = client.unwrap();
        let mut endpoint = endpoint;
        let mut watch = endpoint.watch().await;
        let routes = replicated_routes(5, [&first, &second, &third]);
        watch.send_routes(1, &routes).await;
        let (_, mut next) = tokio::join!(async { client.check("api", KEY).await }, async {
            grant(&mut endpoint).await;
            second.accept_client().await
        });
        // Serve as proxies until the checks reach the owner.
        let by_owner = async { while client.check("api", KEY).await.unwrap().remaining != 7 {} };
        let others = async {
            loop {
                tokio::select! {
                    frame = endpoint.frame() => endpoint.decide(&frame, |_| Ok(granted(1))).await,
                    frame = next.frame() => next.decide(&frame, |_| Ok(granted(1))).await,
                }
            }
        };
        tokio::select! {
            () = by_owner => {}
            () = others => {}
        }
        wait_for_healthy_pools(&client, 3).await;
        owner.freeze().await;
        let sent = tokio::spawn({
            let client = client.clone();
            async move { client.check("api", KEY).await }
        });
        wait_for_healthy_pools(&client, 2).await;
        let (decision, frame) = tokio::join!(
            async { client.check("api", "later").await },
            grant(&mut next)
        );
        assert_eq!(
            frame.keys(),
            ["later"],
            "the earlier check is still in flight"
        );
        assert_eq!(decision.unwrap().remaining, 1);
        match retry_policy {
            RetryPolicy::AtLeastOnce => {
                assert_eq!(grant(&mut next).await.keys(), [KEY]);
                assert_eq!(sent.await.unwrap().unwrap().remaining, 1);
            }
            RetryPolicy::AtMostOnce => {
                let error = sent.await.unwrap().unwrap_err();
                assert!(matches!(error, Error::ConnectionLost), "{error:?}");
            }
        }
        let received = std::iter::from_fn(|| owner.received.try_recv().ok()).count();
        assert!(
            received >= 1,
            "the owner served checks before it was frozen"
        );
    }
}

#[tokio::test]
async fn a_dead_node_is_detected_even_if_all_calls_time_out_sooner() {
    let (mut owner, node) = FreezableNode::start(&FakeNode::start()).await;
    let client = node.client().connect().await.unwrap();
    assert!(client.check("api", KEY).await.unwrap().allowed);
    let connection = client.driver.router().established_connections().remove(0);
    owner.freeze().await;
    // On a busy machine, the first calls may time out before they are sent.
    loop {
        let call = client.check("api", KEY).timeout(Duration::from_millis(10));
        if call.await.unwrap_err().may_have_counted() {
            break;
        }
    }
    let error = connection.quic.closed().await;
    let by_client = matches!(error, quinn::ConnectionError::LocallyClosed);
    assert!(by_client, "{error}, and not by QUIC after half a minute");
}

#[tokio::test]
async fn calls_stop_waiting_for_a_silent_node_after_three_timeouts() {
    let node = FakeNode::start();
    let client = node.client().connect_lazy().unwrap();
    // With the clock paused, the connection attempt cannot time out before the calls do.
    tokio::time::pause();
    for _ in 0..3 {
        let result = client
            .check("api", KEY)
            .timeout(Duration::from_millis(10))
            .await;
        assert!(matches!(result, Err(Error::Timeout { .. })), "{result:?}");
    }
    let error = client.check("api", KEY).await.unwrap_err();
    let Error::Unreachable(cause) = error else {
        panic!("{error:?}");
    };
    assert!(matches!(*cause, ConnectError::Unresponsive), "{cause:?}");
}
