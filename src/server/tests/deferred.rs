//! Requests that wait for another node or a disk read while their stream continues.
use std::collections::BTreeSet;

use ratelimit_cluster::peer::{
    ForwardingPeer, HandshakeProblem, PeerAcceptor, PeerSession, PeerSessionOutcome,
};
use ratelimit_core::protocol::client::ResponseBody;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::ALPN_PEER;
use ratelimit_core::types::NodeId;

use super::*;

fn check_keys(id: u64, checks: &[(&'static str, &'static str)]) -> Request<'static> {
    let checks = checks
        .iter()
        .map(|&(policy, key)| single_check(policy, key))
        .collect();
    request(id, RequestBody::Check(checks))
}

/// Returns the limit of each decision, which the fake backend sets to the length of the key.
fn limits(response: &Response) -> Vec<u64> {
    let ResponseBody::Decisions(results) = &response.body else {
        panic!("{response:?}");
    };
    let limit = |results: &Result<_, _>| -> u64 {
        let decision: &ratelimit_core::protocol::client::WireDecision = results.as_ref().unwrap();
        decision.limit
    };
    results.iter().map(limit).collect()
}

#[tokio::test]
async fn partly_deferred_request_gets_one_response_in_check_order() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deferred", Script::Defer);
    let mut client = node.client().await;
    let checks = [
        ("free", "1"),
        ("deferred", "22"),
        ("free", "333"),
        ("deferred", "4444"),
    ];
    client
        .send_frames(&[check_keys(1, &checks), check_keys(2, &[("free", "55555")])])
        .await;
    let first = client.response().await;
    assert_eq!((first.id, limits(&first)), (2, vec![5]));
    node.backend.open_gate("4444");
    client.send_frames(&[check(3, &["free"])]).await;
    assert_eq!(client.response().await.id, 3);
    node.backend.open_gate("22");
    let last = client.response().await;
    assert_eq!((last.id, limits(&last)), (1, vec![1, 2, 3, 4]));
}

#[tokio::test]
async fn deferred_requests_of_one_batch_do_not_wait_for_each_other() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deferred", Script::Defer);
    let mut client = node.client().await;
    let slow = check_keys(1, &[("deferred", "slow")]);
    let quick = check_keys(2, &[("deferred", "q")]);
    let peek = request(
        3,
        RequestBody::Peek(vec![
            single_check("deferred", "pp"),
            single_check("free", "k"),
        ]),
    );
    client.send_frames(&[slow, quick, peek]).await;
    node.backend.open_gate("q");
    assert_eq!(client.response().await.id, 2);
    node.backend.open_gate("pp");
    let peeked = client.response().await;
    assert_eq!((peeked.id, limits(&peeked)), (3, vec![2, 1]));
    node.backend.open_gate("slow");
    assert_eq!(client.response().await.id, 1);
}

#[tokio::test]
async fn local_grant_in_a_deferred_request_waits_for_its_commit() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("fsync", Script::GrantAfterSync);
    node.backend.script("deferred", Script::Defer);
    node.backend.update_progress(|progress| progress.synced = 0);
    let mut client = node.client().await;
    node.backend.open_gate("k");
    client
        .send_frames(&[check(1, &["fsync", "deferred"])])
        .await;
    client.send_frames(&[check(2, &["deferred", "free"])]).await;
    assert_eq!(client.response().await.id, 2);
    node.backend.update_progress(|progress| progress.synced = 1);
    assert_eq!(client.response().await.id, 1);
    node.backend.update_progress(|progress| progress.synced = 0);
    client
        .send_frames(&[check(3, &["fsync", "deferred"])])
        .await;
    node.backend.wait_for_batch(2).await;
    node.backend
        .update_progress(|progress| progress.failed = true);
    let response = client.response().await;
    let ResponseBody::Decisions(results) = response.body else {
        panic!("{response:?}");
    };
    assert_eq!(results[0], Err(WireError::StorageFailed));
    assert!(
        results[1].is_ok(),
        "the forwarded grant is durable on its owner"
    );
}

#[tokio::test]
async fn local_grant_that_is_not_durable_in_time_fails_alone() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("fsync", Script::GrantAfterSync);
    node.backend.script("deferred", Script::Defer);
    node.backend.update_progress(|progress| progress.synced = 0);
    node.backend.open_gate("k");
    let mut client = node.client().await;
    let short = Request {
        deadline_ms: 50,
        ..check(1, &["fsync", "deferred"])
    };
    client.send_frames(&[short]).await;
    node.backend.wait_for_batch(2).await;
    advance_ms(50);
    let response = client.response().await;
    let ResponseBody::Decisions(results) = response.body else {
        panic!("{response:?}");
    };
    assert_eq!(results[0], Err(WireError::ResponseLost));
    assert!(results[1].is_ok());
}

#[tokio::test]
async fn deferred_command_does_not_block_later_requests() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deferred", Script::Defer);
    let mut client = node.client().await;
    let target = single_check("deferred", "k").target;
    let cancel = RequestBody::Cancel {
        target,
        reservation: 1,
    };
    client
        .send_frames(&[request(1, cancel), check(2, &["free"])])
        .await;
    assert_eq!(client.response().await.id, 2);
    node.backend.open_gate("cancel");
    let done = client.response().await;
    assert_eq!((done.id, done.body), (1, ResponseBody::Done));
}

#[tokio::test]
async fn long_poll_gets_the_request_timeout_and_is_cancelled_with_the_stream() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deferred", Script::Defer);
    let mut client = node.client().await;
    let routes = |id| request(id, RequestBody::ReplicaRoutes { known_tag: Some(7) });
    client.send_frames(&[routes(1)]).await;
    node.backend.open_gate("routes");
    let response = client.response().await;
    let permits = 60_000;
    assert_eq!(response.body, ResponseBody::Refunded { permits });
    node.backend.open_gates.send_modify(BTreeSet::clear);
    client
        .send_frames(&[routes(2), check_keys(3, &[("deferred", "k")])])
        .await;
    client.finish().await;
    let cancelled = client.response().await;
    let unavailable = ResponseBody::Failed(WireError::Unavailable);
    assert_eq!((cancelled.id, cancelled.body), (2, unavailable));
    node.backend.open_gate("k");
    assert_eq!(client.response().await.id, 3);
}

#[tokio::test]
async fn deferred_checks_count_as_in_flight() {
    let node = TestNode::start(ServerLimits {
        max_in_flight: 3,
        ..ServerLimits::default()
    });
    node.backend.script("deferred", Script::Defer);
    let mut client = node.client().await;
    client
        .send_frames(&[check(1, &["deferred", "deferred", "deferred"])])
        .await;
    node.backend.wait_for_batch(3).await;
    client.send_frames(&[check(2, &["free"])]).await;
    let rejected = client.response().await;
    assert_eq!(rejected.id, 2);
    assert!(matches!(
        rejected.body,
        ResponseBody::Failed(WireError::Overloaded { .. })
    ));
    node.backend.open_gate("k");
    assert_eq!(client.response().await.id, 1);
    client.send_frames(&[check(3, &["free"])]).await;
    assert_eq!(limits(&client.response().await), [1]);
}

#[tokio::test]
async fn deferred_checks_leave_capacity_for_local_ones() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 4,
        ..ServerLimits::default()
    });
    node.backend.script("deferred", Script::Defer);
    let mut slow = node.client().await;
    slow.send_frames(&[check(1, &["deferred"; 2])]).await;
    node.backend.wait_for_batch(2).await;
    slow.send_frames(&[check(2, &["deferred", "free", "deferred"])])
        .await;
    node.backend.wait_for_batch(3).await;
    let mut other = node.client().await;
    other.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(limits(&other.response().await), [1]);
    let second = slow.response().await;
    let ResponseBody::Decisions(results) = second.body else {
        panic!("{second:?}");
    };
    let overloaded = Err(WireError::Overloaded { retry_ms: 20 });
    assert!(results[0] == overloaded && results[1].is_ok() && results[2] == overloaded);
    node.backend.open_gate("k");
    assert_eq!(limits(&slow.response().await), [1, 1]);
    slow.send_frames(&[check(3, &["deferred"])]).await;
    assert_eq!(limits(&slow.response().await), [1]);
}

#[tokio::test]
async fn each_deferred_check_holds_a_permit_until_it_is_decided() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 4,
        ..ServerLimits::default()
    });
    node.backend.script("deferred", Script::Defer);
    let mut client = node.client().await;
    let mut other = node.client().await;
    let checks = [
        ("deferred", "slow"),
        ("deferred", "q"),
        ("free", "1"),
        ("free", "2"),
    ];
    client.send_frames(&[check_keys(1, &checks)]).await;
    node.backend.wait_for_batch(4).await;
    other.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(limits(&other.response().await), [1]);

    node.backend.open_gate("q");
    while !node.dispatcher.admission().can_defer(1) {
        tokio::task::yield_now().await;
    }
    other
        .send_frames(&[check_keys(2, &[("deferred", "q")])])
        .await;
    assert_eq!(limits(&other.response().await), [1]);
}

#[tokio::test]
async fn decisions_buffered_behind_a_deferred_check_are_limited() {
    let server_limits = ServerLimits {
        max_total_in_flight: 4,
        ..ServerLimits::default()
    };
    let node = TestNode::start(server_limits);
    node.backend.script("deferred", Script::Defer);
    let admission = node.dispatcher.admission();
    let mut client = node.client().await;
    let mut policies = vec!["free"; server_limits.max_buffered_decisions()];
    policies[0] = "deferred";
    client.send_frames(&[check(1, &policies)]).await;
    node.backend.wait_for_batch(policies.len()).await;
    assert!(!admission.can_defer(1));

    node.backend.open_gate("k");
    assert_eq!(limits(&client.response().await).len(), policies.len());
    assert!(admission.can_defer(1));
}

#[tokio::test]
async fn shutdown_waits_for_deferred_checks_and_cancels_long_polls() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deferred", Script::Defer);
    let mut client = node.client().await;
    let routes = request(1, RequestBody::ReplicaRoutes { known_tag: Some(7) });
    client.send_frames(&[routes, check(2, &["deferred"])]).await;
    node.backend.wait_for_batch(1).await;
    node.dispatcher
        .lifecycle()
        .shutdown(Duration::from_secs(60));
    let cancelled = client.response().await;
    assert_eq!(cancelled.id, 1);
    node.backend.open_gate("k");
    assert_eq!(client.response().await.id, 2);
}

#[tokio::test]
async fn long_polls_are_limited_and_do_not_use_node_capacity() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 2,
        ..ServerLimits::default()
    });
    let mut client = node.client().await;
    let routes = |id| request(id, RequestBody::ReplicaRoutes { known_tag: Some(7) });
    client.send_frames(&[routes(1), routes(2), routes(3)]).await;
    let third = client.response().await;
    let overloaded = matches!(
        third.body,
        ResponseBody::Failed(WireError::Overloaded { .. })
    );
    assert!(third.id == 3 && overloaded, "{third:?}");
    let mut other = node.client().await;
    other.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(limits(&other.response().await), [1]);
}

/// Treats every peer connection as one that forwards requests, without a hello.
#[derive(Debug)]
struct ForwardingAcceptor;

impl PeerAcceptor for ForwardingAcceptor {
    fn accept<'a>(&'a self, connection: &'a Connection) -> PeerSession<'a> {
        Box::pin(async {
            let (send, recv) = connection.accept_bi().await.unwrap();
            PeerSessionOutcome::Requests(ForwardingPeer {
                node: NodeId(1),
                stream: (send, recv, FrameBuffer::default()),
            })
        })
    }

    fn on_rejected(&self, _reason: HandshakeProblem) {}
}

#[tokio::test]
async fn forwarded_request_is_not_forwarded_again() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deferred", Script::Defer);
    node.quic.set_peer_acceptor(Arc::new(ForwardingAcceptor));
    let config = node.config(Role::Node, ALPN_PEER);
    let mut peer = TestClient::open(node.try_connect(config).await.unwrap()).await;
    node.backend.open_gate("k");
    peer.send_frames(&[check(1, &["deferred", "free"])]).await;
    let ResponseBody::Decisions(results) = peer.response().await.body else {
        panic!("no decisions");
    };
    let owner = WireError::NotOwner {
        slot: 1,
        epoch: 2,
        owner: 3,
    };
    assert_eq!(results[0], Err(owner));
    assert!(results[1].is_ok());
    peer.connection.close(0_u32.into(), b"");
    node.wait_for_connections(0).await;
}
