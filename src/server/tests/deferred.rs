use std::collections::BTreeSet;

use super::*;
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::server::connection::serve_forwarded;
use crate::server::hello;
use crate::server::service::Hop;

fn keyed(id: u64, asks: &[(&'static str, &'static str)]) -> Request<'static> {
    let asks = asks.iter().map(|&(policy, key)| ask(policy, key)).collect();
    request(id, RequestBody::Check(asks))
}

/// The limits in an answer's decisions: the lengths of the keys.
fn limits(response: &Response) -> Vec<u64> {
    let ResponseBody::Decisions(each) = &response.body else {
        panic!("{response:?}");
    };
    let limit = |decided: &Result<_, _>| -> u64 {
        let decision: &crate::protocol::client::WireDecision = decided.as_ref().unwrap();
        decision.limit
    };
    each.iter().map(limit).collect()
}

#[tokio::test]
async fn a_request_of_which_some_is_late_is_answered_whole_and_in_order() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    let asks = [
        ("free", "1"),
        ("late", "22"),
        ("free", "333"),
        ("late", "4444"),
    ];
    caller
        .send_frames(&[keyed(1, &asks), keyed(2, &[("free", "55555")])])
        .await;
    let first = caller.response().await;
    assert_eq!((first.id, limits(&first)), (2, vec![5]));
    node.backend.open_gate("4444");
    caller.send_frames(&[check(3, &["free"])]).await;
    assert_eq!(caller.response().await.id, 3);
    node.backend.open_gate("22");
    let last = caller.response().await;
    assert_eq!((last.id, limits(&last)), (1, vec![1, 2, 3, 4]));
}

#[tokio::test]
async fn requests_of_one_read_wait_for_nothing_but_their_own_checks() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    let slow = keyed(1, &[("late", "slow")]);
    let quick = keyed(2, &[("late", "q")]);
    let peek = request(
        3,
        RequestBody::Peek(vec![ask("late", "pp"), ask("free", "k")]),
    );
    caller.send_frames(&[slow, quick, peek]).await;
    node.backend.open_gate("q");
    assert_eq!(caller.response().await.id, 2);
    node.backend.open_gate("pp");
    let peeked = caller.response().await;
    assert_eq!((peeked.id, limits(&peeked)), (3, vec![2, 1]));
    node.backend.open_gate("slow");
    assert_eq!(caller.response().await.id, 1);
}

#[tokio::test]
async fn what_is_granted_here_waits_for_its_commit_before_the_request_is_answered() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.update_progress(|kept| kept.synced = 0);
    let mut caller = node.client().await;
    node.backend.open_gate("k");
    caller.send_frames(&[check(1, &["fsync", "late"])]).await;
    caller.send_frames(&[check(2, &["late", "free"])]).await;
    assert_eq!(caller.response().await.id, 2);
    node.backend.update_progress(|kept| kept.synced = 1);
    assert_eq!(caller.response().await.id, 1);
    node.backend.update_progress(|kept| kept.synced = 0);
    caller.send_frames(&[check(3, &["fsync", "late"])]).await;
    node.backend.wait_for_batch(2).await;
    node.backend.update_progress(|kept| kept.failed = true);
    let answer = caller.response().await;
    let ResponseBody::Decisions(each) = answer.body else {
        panic!("{answer:?}");
    };
    assert_eq!(each[0], Err(WireError::StorageFailed));
    assert!(each[1].is_ok(), "the other node has kept its own");
}

#[tokio::test]
async fn what_is_granted_here_and_not_kept_by_the_deadline_is_lost_alone() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.update_progress(|kept| kept.synced = 0);
    node.backend.open_gate("k");
    let mut caller = node.client().await;
    let short = Request {
        deadline_ms: 50,
        ..check(1, &["fsync", "late"])
    };
    caller.send_frames(&[short]).await;
    let answer = caller.response().await;
    let ResponseBody::Decisions(each) = answer.body else {
        panic!("{answer:?}");
    };
    assert_eq!(each[0], Err(WireError::ResponseLost));
    assert!(each[1].is_ok());
}

#[tokio::test]
async fn late_commands_are_answered_when_they_are_done() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    let target = ask("free", "k").target;
    let cancel = RequestBody::Cancel {
        target,
        reservation: 1,
    };
    caller
        .send_frames(&[request(1, cancel), check(2, &["free"])])
        .await;
    assert_eq!(caller.response().await.id, 2);
    node.backend.open_gate("cancel");
    let done = caller.response().await;
    assert_eq!((done.id, done.body), (1, ResponseBody::Done));
}

#[tokio::test]
async fn a_hanging_request_is_told_how_long_it_may_and_ends_with_the_stream() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    let routes = |id| request(id, RequestBody::ReplicaRoutes { known: 7 });
    caller.send_frames(&[routes(1)]).await;
    node.backend.open_gate("routes");
    let answer = caller.response().await;
    let permits = 60_000;
    assert_eq!(answer.body, ResponseBody::Refunded { permits });
    node.backend.open_gates.send_modify(BTreeSet::clear);
    caller
        .send_frames(&[routes(2), keyed(3, &[("late", "k")])])
        .await;
    caller.finish().await;
    let cut = caller.response().await;
    let unavailable = ResponseBody::Failed(WireError::Unavailable);
    assert_eq!((cut.id, cut.body), (2, unavailable));
    node.backend.open_gate("k");
    assert_eq!(caller.response().await.id, 3);
}

#[tokio::test]
async fn late_checks_count_as_in_flight() {
    let node = TestNode::start(ServerLimits {
        max_in_flight: 3,
        ..ServerLimits::default()
    });
    let mut caller = node.client().await;
    caller
        .send_frames(&[check(1, &["late", "late", "late"])])
        .await;
    node.backend.wait_for_batch(3).await;
    caller.send_frames(&[check(2, &["free"])]).await;
    let turned = caller.response().await;
    assert_eq!(turned.id, 2);
    assert!(matches!(
        turned.body,
        ResponseBody::Failed(WireError::Overloaded { .. })
    ));
    node.backend.open_gate("k");
    assert_eq!(caller.response().await.id, 1);
    caller.send_frames(&[check(3, &["free"])]).await;
    assert_eq!(limits(&caller.response().await), [1]);
}

#[tokio::test]
async fn what_hangs_elsewhere_leaves_room_for_what_is_decided_here() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 4,
        ..ServerLimits::default()
    });
    let mut slow = node.client().await;
    slow.send_frames(&[check(1, &["late"; 2])]).await;
    node.backend.wait_for_batch(2).await;
    slow.send_frames(&[check(2, &["late", "free", "late"])])
        .await;
    node.backend.wait_for_batch(3).await;
    let mut other = node.client().await;
    other.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(limits(&other.response().await), [1]);
    let second = slow.response().await;
    let ResponseBody::Decisions(each) = second.body else {
        panic!("{second:?}");
    };
    let overloaded = Err(WireError::Overloaded { retry_ms: 20 });
    assert!(each[0] == overloaded && each[1].is_ok() && each[2] == overloaded);
    node.backend.open_gate("k");
    assert_eq!(limits(&slow.response().await), [1, 1]);
    slow.send_frames(&[check(3, &["late"])]).await;
    assert_eq!(limits(&slow.response().await), [1]);
}

#[tokio::test]
async fn only_checks_that_are_late_take_places_and_each_until_it_has_an_answer() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 4,
        ..ServerLimits::default()
    });
    let (mut caller, mut other) = (node.client().await, node.client().await);
    let asks = [
        ("late", "slow"),
        ("late", "q"),
        ("free", "1"),
        ("free", "2"),
    ];
    caller.send_frames(&[keyed(1, &asks)]).await;
    node.backend.wait_for_batch(4).await;
    other.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(limits(&other.response().await), [1]);

    node.backend.open_gate("q");
    while !node.server.admission().can_defer() {
        tokio::task::yield_now().await;
    }
    other.send_frames(&[keyed(2, &[("late", "q")])]).await;
    assert_eq!(limits(&other.response().await), [1]);
}

#[tokio::test]
async fn answers_that_wait_for_a_late_one_of_their_request_are_bounded_too() {
    let bounds = ServerLimits {
        max_total_in_flight: 4,
        ..ServerLimits::default()
    };
    let node = TestNode::start(bounds);
    let admission = node.server.admission();
    let mut caller = node.client().await;
    let mut policies = vec!["free"; bounds.max_buffered_decisions()];
    policies[0] = "late";
    caller.send_frames(&[check(1, &policies)]).await;
    node.backend.wait_for_batch(policies.len()).await;
    assert!(!admission.can_defer());

    node.backend.open_gate("k");
    assert_eq!(limits(&caller.response().await).len(), policies.len());
    assert!(admission.can_defer());
}

#[tokio::test]
async fn a_stop_waits_for_what_is_late_and_cuts_what_hangs() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    let routes = request(1, RequestBody::ReplicaRoutes { known: 7 });
    caller.send_frames(&[routes, check(2, &["late"])]).await;
    node.backend.wait_for_batch(1).await;
    node.server.shutdown(std::time::Duration::from_secs(60));
    let cut = caller.response().await;
    assert_eq!(cut.id, 1);
    node.backend.open_gate("k");
    assert_eq!(caller.response().await.id, 2);
}

#[tokio::test]
async fn who_asks_for_routes_over_and_over_keeps_nobody_out() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 2,
        ..ServerLimits::default()
    });
    let mut caller = node.client().await;
    let routes = |id| request(id, RequestBody::ReplicaRoutes { known: 7 });
    caller.send_frames(&[routes(1), routes(2), routes(3)]).await;
    let third = caller.response().await;
    let overloaded = matches!(
        third.body,
        ResponseBody::Failed(WireError::Overloaded { .. })
    );
    assert!(third.id == 3 && overloaded, "{third:?}");
    let mut other = node.client().await;
    other.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(limits(&other.response().await), [1]);
}

#[tokio::test]
async fn what_another_node_passed_on_is_told_apart() {
    assert_ne!(Hop::Client, Hop::Forwarded);
    let node = TestNode::start(ServerLimits::default());
    // A peer's port: its own hello, and then the same frames.
    let issued = node.authority.issue(Role::Node, "n", &[]).unwrap();
    let credentials = Credentials::issued(&node.authority, &issued).unwrap();
    let setup = ServerEndpointConfig::new(&credentials, ClientAuth::Required).unwrap();
    let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
    let address = socket.local_addr().unwrap();
    let endpoint = setup.endpoint(socket).unwrap();
    let server = Arc::clone(&node.server);
    let serving = tokio::spawn(async move {
        let connection = endpoint.accept().await.unwrap().await.unwrap();
        let (first, _version) = hello::exchange(&server, &connection).await.unwrap();
        serve_forwarded(&server, &connection, first).await
    });
    let endpoint = client_endpoint(address).unwrap();
    let config = node.config(Role::Node, ALPN_CLIENT);
    let connecting = endpoint.connect_with(config, address, "localhost").unwrap();
    let mut peer = TestClient::handshake(connecting.await.unwrap()).await;
    node.backend.open_gate("k");
    peer.send_frames(&[check(1, &["late", "free"])]).await;
    let ResponseBody::Decisions(each) = peer.response().await.body else {
        panic!("no decisions");
    };
    let owner = WireError::NotOwner {
        slot: 1,
        epoch: 2,
        owner: 3,
    };
    assert_eq!(each[0], Err(owner));
    assert!(each[1].is_ok());
    peer.connection.close(0_u32.into(), b"");
    assert_eq!(serving.await.unwrap(), None);
}
