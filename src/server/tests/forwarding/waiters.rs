//! Waiters that enter at node 1 for a key of node 2.

use futures_util::FutureExt;
use ratelimit_core::protocol::client::{
    CallerId, MAX_WAIT_MS, Request, RequestBody, ResponseBody, WaitContext, WaitRequest,
};
use ratelimit_core::protocol::error::QueueScope;
use ratelimit_transport::endpoint::client_endpoint;

use super::*;
use crate::admission::per_host::caller_of;
use crate::tests::{TestClient, request as frame};

const KEY: &str = "20:a";
const HOUR_MS: u32 = 3_600_000;

fn waiter(policy: &'static str, wait_ms: u32) -> RequestBody<'static> {
    let request = WaitRequest {
        check: request(policy, KEY),
        reservation: None,
        wait_ms,
        caller: Some(CallerId(7)),
    };
    RequestBody::Wait {
        request,
        context: WaitContext::NEW,
    }
}

fn grant(source: WireSource) -> ResponseBody {
    ResponseBody::Decisions(vec![granted(KEY, source)])
}

/// Connects to node 1 and sends `count` waiters, whose ids and costs count up from 1.
async fn send_waiters(cluster: &Cluster, count: u64) -> TestClient {
    let address = cluster.node(1).clients;
    let credentials = credentials(&cluster.authority, Role::Client);
    let config = client_config(&credentials, ALPN_CLIENT, UdpOptions::default()).unwrap();
    let endpoint = client_endpoint(address).unwrap();
    let connecting = endpoint.connect_with(config, address, "localhost").unwrap();
    let mut client = TestClient::handshake(connecting.await.unwrap()).await;

    let numbered = |id| {
        let mut body = waiter("open", HOUR_MS);
        if let RequestBody::Wait {
            request: waiter, ..
        } = &mut body
        {
            waiter.check.cost = id;
        }
        frame(id, body)
    };
    let frames: Vec<Request<'_>> = (1..=count).map(numbered).collect();
    client.send_frames(&frames).await;
    client
}

async fn until_queued(node: &Node, count: usize) {
    let reached = async {
        while node.backend.queued() != count {
            tokio::time::sleep(SHORT).await;
        }
    };
    tokio::time::timeout(LONG, reached).await.unwrap();
}

#[tokio::test]
async fn a_flood_is_bounded_keeps_its_order_and_holds_up_no_check() {
    let options = ProxyOptions {
        max_checks_per_owner: 8,
        ..ProxyOptions::default()
    };
    let cluster = Cluster::with_owners(2, options);
    cluster.add_fail_open_policy("open");
    let mut client = send_waiters(&cluster, 2001).await;
    let refused = client.response().await;
    let scope = QueueScope::Caller;
    assert_eq!(refused.id, 2001);
    assert_eq!(
        refused.body,
        ResponseBody::Failed(WireError::QueueFull { scope })
    );

    until_queued(cluster.node(2), 2000).await;
    let arrivals = cluster.node(2).backend.arrivals();
    assert!(arrivals.is_sorted_by_key(|arrival| arrival.cost));
    let host = caller_of(cluster.node(1).clients.ip());
    assert_eq!(
        arrivals[0].caller,
        Some(host),
        "a client cannot choose its id"
    );

    let check = RequestBody::Check(vec![request("free", KEY)]);
    client.send_frames(&[frame(0, check)]).await;
    assert_eq!(client.response().await.body, grant(WireSource::Forwarded));
}

#[tokio::test]
async fn the_owner_charges_the_original_caller() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let owner = &cluster.node(2).backend;
    owner.grant_waiters();
    let response = cluster
        .node(1)
        .execute(waiter("free", 0), LONG, Hop::Client);
    assert_eq!(response.await, grant(WireSource::Forwarded));
    assert_eq!(owner.arrivals()[0].caller, Some(CallerId(7)));
}

#[tokio::test]
async fn a_waiter_in_shadow_mode_brings_its_time_to_the_owner_in_case_its_key_is_paused() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    cluster.add_shadow_policy("shadow");
    let owner = &cluster.node(2).backend;
    owner.grant_waiters();
    let response = cluster
        .node(1)
        .execute(waiter("shadow", HOUR_MS), LONG, Hop::Client);
    assert_eq!(response.await, grant(WireSource::Forwarded));
    assert!(owner.arrivals()[0].wait_ms > 0);
}

#[tokio::test]
async fn a_waiter_whose_caller_has_gone_leaves_the_owners_queue() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    cluster.add_fail_open_policy("open");
    let mut client = send_waiters(&cluster, 2).await;
    until_queued(cluster.node(2), 2).await;

    client
        .send_frames(&[frame(3, RequestBody::Abandon { request: 1 })])
        .await;
    let responses = client.responses(2).await;
    assert_eq!(responses[0].id, 1);
    assert_eq!(
        responses[0].body,
        ResponseBody::Failed(WireError::ResponseLost)
    );
    assert_eq!(responses[1].body, ResponseBody::Done);
    until_queued(cluster.node(2), 1).await;

    client.connection.close(0_u8.into(), b"");
    until_queued(cluster.node(2), 0).await;
}

#[tokio::test]
async fn a_waiter_follows_its_slot_with_the_time_that_is_left() {
    let cluster = Cluster::with_owners(3, ProxyOptions::default());
    cluster.add_fail_open_policy("open");
    let mut client = send_waiters(&cluster, 1).await;
    until_queued(cluster.node(2), 1).await;

    cluster.node(3).set_owner(20, 9, 3);
    cluster.node(3).serve(20);
    cluster.node(3).backend.grant_waiters();
    cluster.node(2).backend.freeze(20);
    cluster.node(2).set_owner(20, 9, 3);
    assert_eq!(client.response().await.body, grant(WireSource::Forwarded));
    let wait_ms = cluster.node(3).backend.arrivals()[0].wait_ms;
    assert!((1..HOUR_MS).contains(&wait_ms), "{wait_ms}");
    assert!(cluster.node(3).backend.arrivals()[0].waited_ms > 0);
}

#[tokio::test]
async fn on_failure_applies_only_once_the_time_is_up() {
    let cluster = Cluster::with_owners(1, ProxyOptions::default());
    cluster.add_fail_open_policy("open");
    cluster.add_shadow_policy("shadow");
    let one = cluster.node(1);
    // An owner with no known address.
    one.set_owner(20, 1, 77);
    let wait = |policy, wait_ms| one.execute(waiter(policy, wait_ms), SHORT, Hop::Client);
    let mut patient = Box::pin(wait("open", HOUR_MS));
    assert_eq!(patient.as_mut().now_or_never(), None);

    assert_eq!(wait("open", 30).await, grant(WireSource::Degraded));
    let outage = ResponseBody::Failed(OWNER_UNREACHABLE);
    assert_eq!(wait("free", 30).await, outage);
    assert!(wait("shadow", HOUR_MS).now_or_never().is_some());
    let too_long = wait("open", MAX_WAIT_MS + 1).await.into_error();
    assert!(matches!(too_long, Some(WireError::InvalidArgument { .. })));

    one.set_owner(20, 2, 1);
    one.serve(20);
    one.backend.grant_waiters();
    assert_eq!(patient.await, grant(WireSource::Owner));
}

#[tokio::test]
async fn shutdown_sends_the_waiters_of_all_frontends_away() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    cluster.add_fail_open_policy("open");
    let dispatcher = &cluster.node(1).dispatcher;
    let mut client = send_waiters(&cluster, 1).await;
    let body = waiter("open", HOUR_MS);
    let shut_down = async {
        until_queued(cluster.node(2), 2).await;
        dispatcher.lifecycle().shutdown(LONG);
    };
    let (response, ()) = tokio::join!(dispatcher.command(&body, LONG), shut_down);

    assert_eq!(response, ResponseBody::Failed(WireError::Unavailable));
    assert_eq!(client.response().await.body, response);
    until_queued(cluster.node(2), 0).await;
    assert_eq!(dispatcher.recorder().take_activity().latencies, []);
}
