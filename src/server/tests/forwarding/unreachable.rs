//! Owners that are unreachable, slow, or drop their connections.
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt;
use ratelimit_core::protocol::client::{
    PolicyKey, Request, RequestBody, Response, ResponseBody, WireReservation,
};
use ratelimit_core::protocol::error::Outage;
use ratelimit_transport::with_ping_replies;

use super::commands::{refund, reserve};
use super::*;

/// A node that closes its first connection on the first request and then behaves. It records the
/// kind of each request. Its id is 9.
struct FlakyNode {
    address: SocketAddr,
    seen: Arc<parking_lot::Mutex<Vec<&'static str>>>,
    serving: JoinHandle<()>,
}

impl Drop for FlakyNode {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl FlakyNode {
    fn start(authority: &CertificateAuthority, answer: Responder) -> Self {
        Self::start_at("127.0.0.1:0".parse().unwrap(), authority, answer)
    }

    fn start_at(address: SocketAddr, authority: &CertificateAuthority, answer: Responder) -> Self {
        let credentials = credentials(authority, Role::Node);
        let setup =
            ServerEndpointConfig::new(&credentials, ClientAuth::Required, UdpOptions::default())
                .unwrap();
        let socket = bind(address, 1).unwrap().remove(0);
        let address = socket.local_addr().unwrap();
        let endpoint = setup.endpoint(socket).unwrap();
        let seen = Arc::default();
        let serving = tokio::spawn(Self::serve(endpoint, answer, Arc::clone(&seen)));
        Self {
            address,
            seen,
            serving,
        }
    }

    async fn serve(
        endpoint: Endpoint,
        answer: Responder,
        seen: Arc<parking_lot::Mutex<Vec<&'static str>>>,
    ) {
        for n in 0..=i32::MAX {
            let connection = endpoint.accept().await.unwrap().await.unwrap();
            let (mut send, mut receive, mut buffer) = greet(NodeId(9), &connection).await;
            // A node that echoes no pings is given up after a second, which loses a further request.
            let pinged = connection.clone();
            tokio::spawn(async move { with_ping_replies(&pinged, || true, pinged.closed()).await });

            while let Ok(Some(chunk)) = receive.read_chunk(1 << 16, true).await {
                buffer.push(&chunk.bytes);
                let mut out = Vec::new();
                while let Some(frame) = buffer.take().unwrap() {
                    let request: Request<'_> = decode(frame).unwrap();
                    let (kind, body) = answer(&request.body);
                    seen.lock().push(kind);
                    let id = request.id;
                    encode(&Response { id, body }, &mut out).unwrap();
                }
                if n == 0 {
                    connection.close(0_u32.into(), b"");
                    break;
                }
                send.write_all(&out).await.unwrap();
            }
        }
    }
}

/// Returns the kind of a request and the response to it.
type Responder = fn(&RequestBody<'_>) -> (&'static str, ResponseBody);

fn overloaded(_: &RequestBody<'_>) -> (&'static str, ResponseBody) {
    let error = WireError::Overloaded { retry_ms: 1 };
    ("check", ResponseBody::Failed(error))
}

fn answer(body: &RequestBody<'_>) -> (&'static str, ResponseBody) {
    match body {
        RequestBody::Check(requests) => {
            let each = requests
                .iter()
                .map(|request| Ok(decision_for(true, request.target.key)));
            ("check", ResponseBody::Decisions(each.collect()))
        }
        _command => ("command", ResponseBody::Done),
    }
}

/// A one-node cluster whose slot 50 belongs to a [`FlakyNode`].
fn with_flaky_owner(answer: Responder) -> (Cluster, FlakyNode) {
    let cluster = Cluster::start(1, ProxyOptions::default());
    let flaky = FlakyNode::start(&cluster.authority, answer);
    let one = cluster.node(1);
    let address = flaky.address.to_string();
    one.forwarder.set_nodes(&[(NodeId(9), address)]);
    one.set_owner(50, 1, 9);
    (cluster, flaky)
}

#[tokio::test]
async fn a_lost_check_is_resent() {
    let (cluster, flaky) = with_flaky_owner(answer);
    let results = cluster.node(1).decide(&["50:a"], LONG, Hop::Client).await;
    assert_eq!(results, [granted("50:a", WireSource::Forwarded)]);
    assert_eq!(*flaky.seen.lock(), ["check"; 2]);
}

#[tokio::test]
async fn a_lost_settlement_is_resent_but_never_reported_as_unknown() {
    let closed: Responder = |_| {
        (
            "command",
            ResponseBody::Failed(WireError::UnknownReservation),
        )
    };
    for (responder, first, second) in [
        (answer as Responder, None, None),
        (
            closed,
            Some(WireError::ResponseLost),
            Some(WireError::UnknownReservation),
        ),
    ] {
        let (cluster, flaky) = with_flaky_owner(responder);
        for expected in [first, second] {
            let settle = RequestBody::Settle {
                target: PolicyKey::named("free", "50:a"),
                reservation: 7,
                actual: 1,
            };
            let response = cluster.node(1).execute(settle, LONG, Hop::Client).await;
            assert_eq!(response.into_error(), expected);
        }
        assert_eq!(flaky.seen.lock().len(), 3);
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn reconnect_backoff_is_skipped_once_the_owner_is_known_to_be_alive() {
    for via_new_epoch in [false, true] {
        let cluster = Cluster::start(1, ProxyOptions::default());
        let one = cluster.node(1);
        let away = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = away.local_addr().unwrap();
        one.forwarder.set_nodes(&[(NodeId(9), address.to_string())]);
        one.set_owner(50, 1, 9);
        let results = one.decide(&["50:a"], LONG, Hop::Client).await;
        assert_eq!(results, [UNAVAILABLE], "the owner is down");
        drop(away);
        let _back = FlakyNode::start_at(address, &cluster.authority, answer);
        if via_new_epoch {
            one.set_owner(50, 2, 9);
        } else {
            one.forwarder.mark_reachable(NodeId(9));
        }
        let results = one.decide(&["50:a"], LONG, Hop::Client).await;
        assert_eq!(results, [granted("50:a", WireSource::Forwarded)]);
    }
}

#[tokio::test]
async fn errors_after_a_lost_attempt_say_that_it_may_have_been_counted() {
    let (cluster, flaky) = with_flaky_owner(overloaded);
    let one = cluster.node(1);
    let results = one.decide(&["50:a"], LONG, Hop::Client).await;
    assert_eq!(results, [Err(WireError::ResponseLost)]);
    assert!(
        flaky.seen.lock().len() > 2,
        "an overloaded owner is retried"
    );
    // Without a lost attempt, the owner's error is passed through.
    let results = one.decide(&["50:a"], LONG, Hop::Client).await;
    assert!(is_overloaded(&results[0]), "{results:?}");
}

#[tokio::test]
async fn the_refusal_of_an_owner_that_sheds_load_is_not_retried() {
    const SHED: WireError = WireError::Overloaded { retry_ms: 3000 };
    let (cluster, flaky) = with_flaky_owner(|_| ("check", ResponseBody::Failed(SHED)));
    // The response to the first request is lost.
    for (error, requests) in [(WireError::ResponseLost, 2), (SHED, 3)] {
        let results = cluster.node(1).decide(&["50:a"], LONG, Hop::Client).await;
        assert_eq!(results, [Err(error)]);
        assert_eq!(flaky.seen.lock().len(), requests);
    }
}

#[tokio::test]
async fn only_a_request_that_has_failed_over_waits_for_a_quorum() {
    const NO_QUORUM: WireError = WireError::CountsUnavailable {
        cause: Outage::NoQuorum,
        retry_ms: 200,
    };
    static REQUESTS: AtomicUsize = AtomicUsize::new(0);
    // The response to the first request is lost.
    let (cluster, _flaky) =
        with_flaky_owner(|body| match REQUESTS.fetch_add(1, Ordering::Relaxed) {
            3 => answer(body),
            _ => ("check", ResponseBody::Failed(NO_QUORUM)),
        });
    let one = cluster.node(1);
    let results = one.decide(&["50:a"], LONG, Hop::Client).await;
    assert_eq!(results, [granted("50:a", WireSource::Forwarded)]);
    let results = one.decide(&["50:a"], LONG, Hop::Client).await;
    assert_eq!(results, [Err(NO_QUORUM)]);
}

#[tokio::test]
async fn a_lost_command_is_reported_and_never_resent() {
    for command in [refund("50:a"), RequestBody::Charge(request("open", "50:a"))] {
        let (cluster, flaky) = with_flaky_owner(answer);
        cluster.add_fail_open_policy("open");
        let one = cluster.node(1);
        let lost = one.execute(command.clone(), LONG, Hop::Client).await;
        assert_eq!(lost, ResponseBody::Failed(WireError::ResponseLost));
        assert_eq!(*flaky.seen.lock(), ["command"]);
        let done = one.execute(command, LONG, Hop::Client).await;
        assert_eq!(done, ResponseBody::Done, "the proxy reconnects");
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_dead_owner_affects_only_its_own_keys() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    // Nothing responds at this address.
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let two = cluster.node(2).peers.to_string();
    one.forwarder
        .set_nodes(&[(NodeId(9), address), (NodeId(2), two)]);
    one.set_owner(50, 1, 9);
    let dead = one.decide(&["50:a", "50:bb"], LONG, Hop::Client);
    let (dead, alive) = tokio::join!(dead, one.decide(&["20:c"], LONG, Hop::Client));
    assert_eq!(dead, [UNAVAILABLE, UNAVAILABLE]);
    assert_eq!(alive, [granted("20:c", WireSource::Forwarded)]);
}

#[tokio::test]
async fn a_request_that_an_owner_answers_too_late_may_have_been_counted() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    cluster.script("held", &Script::GrantAfterWrite);
    cluster.add_fail_open_policy("open");
    cluster.add_shadow_policy("shadow");
    let one = cluster.node(1);
    // Establish the connection first.
    one.decide(&["20:a"], LONG, Hop::Client).await;
    let requests = [request("held", "20:b")];
    let timeout = Duration::from_millis(500);
    let deferred = one
        .decide_all(&requests, CheckMode::Consume, timeout, Hop::Client)
        .await;
    assert_eq!(deferred, [Err(WireError::ResponseLost)]);
    while cluster.node(2).backend.counted("20:b") == 0 {
        tokio::task::yield_now().await;
    }
    // The owner's stream now waits for that commit, and answers nothing else.
    // That is no outage, so only a policy in shadow mode allows the request.
    let requests = [("shadow", "20:c"), ("open", "20:d"), ("free", "20:e")];
    let requests = requests.map(|(policy, key)| request(policy, key));
    let timed_out = WireError::CountsUnavailable {
        cause: Outage::Timeout,
        retry_ms: 200,
    };
    for (mode, closed) in [
        (CheckMode::Consume, Err(WireError::ResponseLost)),
        (CheckMode::Peek, Err(timed_out)),
    ] {
        let results = one.decide_all(&requests, mode, timeout, Hop::Client).await;
        let shadow = granted("20:c", WireSource::Degraded);
        assert_eq!(results, [shadow, closed.clone(), closed]);
    }
    let command = RequestBody::Reset {
        target: request("free", "20:b").target,
    };
    let answer = one.execute(command, timeout, Hop::Client).await;
    assert_eq!(answer, ResponseBody::Failed(WireError::ResponseLost));
    cluster.node(2).backend.release();
}

/// Three replicas of slot 20. Node 2 owns it, and node 1 cannot reach node 2.
fn with_broken_link(relay_reaches_owner: bool, options: ProxyOptions) -> Cluster {
    let cluster = Cluster::with_owners(3, options);
    let one = cluster.node(1);
    let three = cluster.node(3);
    let replicas = [2, 1, 3].map(NodeId);
    one.set_replicas(20, 2, &replicas);
    three.set_replicas(20, 2, &replicas);
    // Relays are contacted on their client port.
    one.forwarder
        .set_nodes(&[(NodeId(3), three.clients.to_string())]);
    if !relay_reaches_owner {
        three
            .forwarder
            .set_nodes(&[(NodeId(1), one.clients.to_string())]);
        // So that it does not wait for a failover.
        three.forwarder.set_partitioned(true);
    }
    cluster
}

#[tokio::test]
async fn checks_for_an_unreachable_owner_are_relayed_through_one_other_replica() {
    for relay_reaches_owner in [true, false] {
        let cluster = with_broken_link(relay_reaches_owner, ProxyOptions::default());
        let one = cluster.node(1);
        let two = cluster.node(2);
        let three = cluster.node(3);
        let results = one.decide(&["20:a"], LONG, Hop::Client).await;
        let expected = if relay_reaches_owner {
            granted("20:a", WireSource::Forwarded)
        } else {
            UNAVAILABLE
        };
        assert_eq!(results, [expected]);
        assert_eq!(two.backend.counted("20:a"), u32::from(relay_reaches_owner));
        let forwarded = [one, three].map(|node| node.forwarder.counts().forwarded);
        assert_eq!(forwarded, [1, u64::from(relay_reaches_owner)]);
    }
}

#[tokio::test]
async fn a_check_that_finds_the_queue_to_a_relay_full_yields_its_worker() {
    let options = ProxyOptions {
        max_checks_per_owner: 1,
        ..ProxyOptions::default()
    };
    let cluster = with_broken_link(true, options);
    cluster.script("held", &Script::GrantAfterWrite);
    let one = cluster.node(1);
    let three = cluster.node(3);
    // The wrong node answers at the owner's address, so the queue to the owner stays empty.
    let relay = three.clients.to_string();
    one.forwarder
        .set_nodes(&[(NodeId(2), relay.clone()), (NodeId(3), relay)]);
    one.connect("20:first").await;

    // A check for another unreachable owner fills the queue to the relay.
    one.set_replicas(30, 2, &[7, 1, 3].map(NodeId));
    let held = [request("held", "30:a")];
    let first = one.decide_all(&held, CheckMode::Consume, LONG, Hop::Client);
    let second = async {
        while three.backend.counted("30:a") == 0 {
            tokio::task::yield_now().await;
        }
        let first_poll = one.decide(&["20:b"], LONG, Hop::Client).now_or_never();
        three.backend.release();
        first_poll
    };
    let (_, first_poll) = tokio::join!(first, second);
    assert_eq!(first_poll, None, "the check has spun until it gave up");
}

#[tokio::test]
async fn commands_are_relayed_too() {
    for relay_reaches_owner in [true, false] {
        let cluster = with_broken_link(relay_reaches_owner, ProxyOptions::default());
        let one = cluster.node(1);
        let refunded = one.execute(refund("20:a"), LONG, Hop::Client).await;
        let reserved = one.execute(reserve("20:a"), LONG, Hop::Client).await;
        let expected = if relay_reaches_owner {
            let reserved = ResponseBody::Reserved {
                decision: granted("20:a", WireSource::Forwarded).unwrap(),
                reservation: Some(WireReservation {
                    id: 7,
                    ttl_ms: 1000,
                }),
            };
            [ResponseBody::Refunded { permits: 3 }, reserved]
        } else {
            [OWNER_UNREACHABLE; 2].map(ResponseBody::Failed)
        };
        assert_eq!([refunded, reserved], expected);
        let counted = ["refund", "reserve"].map(|name| cluster.node(2).backend.counted(name));
        assert_eq!(counted, [u32::from(relay_reaches_owner); 2]);
    }
}

#[tokio::test]
async fn a_check_that_a_relay_may_have_forwarded_is_resent_but_a_refund_is_not() {
    for is_command in [true, false] {
        let (cluster, flaky) = with_flaky_owner(answer);
        let one = cluster.node(1);
        // The owner's address is unknown, and the other replica drops its first connection.
        one.set_replicas(50, 2, &[7, 9].map(NodeId));
        if is_command {
            let lost = one.execute(refund("50:a"), LONG, Hop::Client).await;
            assert_eq!(lost, ResponseBody::Failed(WireError::ResponseLost));
        } else {
            let results = one.decide(&["50:a"], LONG, Hop::Client).await;
            assert_eq!(results, [granted("50:a", WireSource::Forwarded)]);
        }
        assert_eq!(flaky.seen.lock().len(), if is_command { 1 } else { 2 });
    }
}

#[tokio::test]
async fn a_check_follows_a_slot_that_a_stopped_owner_handed_off() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    let credentials = credentials(&cluster.authority, Role::Node);
    let setup =
        ServerEndpointConfig::new(&credentials, ClientAuth::Required, UdpOptions::default())
            .unwrap();
    let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
    let gone = (NodeId(9), socket.local_addr().unwrap().to_string());
    let endpoint = setup.endpoint(socket).unwrap();
    let two = (NodeId(2), cluster.node(2).peers.to_string());
    one.forwarder.set_nodes(&[gone, two]);
    one.set_owner(22, 2, 9);
    let check = one.decide(&["22:a"], LONG, Hop::Client);
    let hand_off = async {
        let incoming = endpoint.accept().await.unwrap();
        one.set_owner(22, 3, 2);
        incoming.refuse();
    };
    let (results, ()) = tokio::join!(check, hand_off);
    assert_eq!(results, [granted("22:a", WireSource::Forwarded)]);
    assert_eq!(cluster.node(2).backend.counted("22:a"), 1);
}

#[tokio::test]
async fn after_a_failover_a_check_leaves_a_hung_owner_and_a_refund_is_in_doubt() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    let two = cluster.node(2);
    // The owner blocks until the reads are allowed.
    two.backend.evict("20:a");
    let check = one.decide(&["20:a"], LONG, Hop::Client);
    let refund = one.execute(refund("20:a"), LONG, Hop::Client);
    let failover = async {
        while two.backend.read_sizes.lock().len() < 2 {
            tokio::task::yield_now().await;
        }
        one.set_owner(20, 2, 1);
        one.serve(20);
    };
    let (results, refunded, ()) = tokio::join!(check, refund, failover);
    assert_eq!(results, [granted("20:a", WireSource::Owner)]);
    assert_eq!(refunded, ResponseBody::Failed(WireError::ResponseLost));
    assert_eq!(one.backend.counted("refund"), 0);
    two.backend.allow_read();
    two.backend.allow_read();
}

#[tokio::test]
async fn requests_that_are_queued_for_a_dead_owner_go_to_its_successor() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    let two = cluster.node(2);
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let dead = (NodeId(9), silent.local_addr().unwrap().to_string());
    one.forwarder
        .set_nodes(&[dead, (NodeId(2), two.peers.to_string())]);
    one.set_replicas(20, 2, &[9, 1, 2].map(NodeId));
    let check = one.decide(&["20:a"], LONG, Hop::Client);
    let refund = one.execute(refund("20:a"), LONG, Hop::Client);
    let failover = async {
        silent.readable().await.unwrap();
        one.set_replicas(20, 3, &[2, 1, 9].map(NodeId));
    };
    let (results, refunded, ()) = tokio::join!(check, refund, failover);
    assert_eq!(results, [granted("20:a", WireSource::Forwarded)]);
    assert_eq!(refunded, ResponseBody::Refunded { permits: 3 });
    assert_eq!(two.backend.total_counted(), 2);
    assert_eq!(one.forwarder.counts().forwarded, 2);
}

#[tokio::test]
async fn a_bounded_number_of_checks_wait_for_the_failover_of_an_unreachable_owner() {
    let options = ProxyOptions {
        max_checks_per_owner: 1,
        ..ProxyOptions::default()
    };
    let cluster = Cluster::with_owners(2, options);
    let one = cluster.node(1);
    // The other replicas have no known address.
    one.set_replicas(50, 1, &[7, 1, 8].map(NodeId));
    let mut waiting = std::pin::pin!(one.decide(&["50:a"], LONG, Hop::Client));
    assert!(waiting.as_mut().now_or_never().is_none());
    let results = one.decide(&["50:b", "20:c"], LONG, Hop::Client).await;
    assert_eq!(
        results,
        [UNAVAILABLE, granted("20:c", WireSource::Forwarded)]
    );
    one.set_replicas(50, 2, &[1, 7, 8].map(NodeId));
    one.serve(50);
    assert_eq!(waiting.await, [granted("50:a", WireSource::Owner)]);
}

#[tokio::test]
async fn requests_wait_only_for_a_failover_that_can_still_happen() {
    let cluster = Cluster::start(1, ProxyOptions::default());
    let one = cluster.node(1);
    one.set_replicas(50, 1, &[7, 1, 8].map(NodeId));
    one.set_owner(51, 1, 7);
    for (slot, down_for_s, is_partitioned, waits) in [
        (50, 0, false, true),
        (50, 60, false, false),
        (50, 0, true, false),
        (51, 0, false, false),
    ] {
        one.forwarder.set_partitioned(is_partitioned);
        let slot = Slot::new(slot).unwrap();
        let down_for = Duration::from_secs(down_for_s);
        let can_fail_over = one.forwarder.can_fail_over(slot, NodeId(7), down_for);
        assert_eq!(can_fail_over, waits, "{slot} {down_for:?} {is_partitioned}");
    }
}
