//! Owners that are unreachable, slow, or drop their connections.
use super::commands::{refund, reserve};
use super::*;
use crate::client::RetryPolicy;
use crate::protocol::client::{Request, RequestBody, Response, ResponseBody};

/// A node that closes its first connection on the first request and then behaves. It records the
/// kind of each request.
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
        let setup = ServerEndpointConfig::new(&credentials, ClientAuth::Required).unwrap();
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
        for n in 0.. {
            let connection = endpoint.accept().await.unwrap().await.unwrap();
            let (mut send, mut receive, mut buffer) = greet(&connection).await;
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
                .map(|request| Ok(fake::decision(true, request.target.key)));
            ("check", ResponseBody::Decisions(each.collect()))
        }
        _command => ("command", ResponseBody::Done),
    }
}

/// A one-node cluster whose slot 50 belongs to a [`FlakyNode`].
fn with_flaky_owner(retry_policy: RetryPolicy, answer: Responder) -> (Cluster, FlakyNode) {
    let options = ProxyOptions {
        retry_policy,
        ..ProxyOptions::default()
    };
    let cluster = Cluster::start(1, options);
    let flaky = FlakyNode::start(&cluster.authority, answer);
    let one = cluster.node(1);
    let address = flaky.address.to_string();
    one.forwarder.set_nodes(&[(NodeId(9), address)]);
    one.set_owner(50, 1, 9);
    (cluster, flaky)
}

#[tokio::test]
async fn a_lost_check_is_resent_at_most_once() {
    for (resend, expected, sent) in [
        (
            RetryPolicy::AtLeastOnce,
            granted("50:a", WireSource::Proxied),
            2,
        ),
        (RetryPolicy::AtMostOnce, degraded("50:a"), 1),
    ] {
        let (cluster, flaky) = with_flaky_owner(resend, answer);
        let results = cluster.node(1).decide(&["50:a"], LONG, Hop::Client).await;
        assert_eq!(results, [expected]);
        assert_eq!(*flaky.seen.lock(), vec!["check"; sent]);
    }
}

#[tokio::test]
async fn reconnect_backoff_is_skipped_once_the_owner_is_known_to_be_alive() {
    for via_new_epoch in [false, true] {
        let cluster = Cluster::start(1, ProxyOptions::default());
        let one = cluster.node(1);
        let away = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = away.local_addr().unwrap();
        one.forwarder.set_nodes(&[(NodeId(9), address.to_string())]);
        one.set_owner(50, 1, 9);
        let results = one.decide(&["50:a"], LONG, Hop::Client).await;
        assert_eq!(results, [degraded("50:a")], "the owner is down");
        drop(away);
        let _back = FlakyNode::start_at(address, &cluster.authority, answer);
        if via_new_epoch {
            one.set_owner(50, 2, 9);
        } else {
            one.forwarder.mark_reachable(NodeId(9));
        }
        let results = one.decide(&["50:a"], LONG, Hop::Client).await;
        assert_eq!(results, [granted("50:a", WireSource::Proxied)]);
    }
}

#[tokio::test]
async fn errors_after_a_lost_attempt_say_that_it_may_have_been_counted() {
    let (cluster, flaky) = with_flaky_owner(RetryPolicy::AtLeastOnce, overloaded);
    let one = cluster.node(1);
    let results = one.decide(&["50:a"], LONG, Hop::Client).await;
    assert_eq!(results, [Err(WireError::ResponseLost)]);
    assert_eq!(flaky.seen.lock().len(), 2);
    // Without a lost attempt, the owner's error is passed through.
    let results = one.decide(&["50:a"], LONG, Hop::Client).await;
    assert!(is_overloaded(&results[0]), "{results:?}");
}

#[tokio::test]
async fn a_lost_command_is_reported_and_never_resent() {
    let (cluster, flaky) = with_flaky_owner(RetryPolicy::AtLeastOnce, answer);
    let one = cluster.node(1);
    let lost = one.execute(refund("50:a"), LONG, Hop::Client).await;
    assert_eq!(lost, ResponseBody::Failed(WireError::ResponseLost));
    assert_eq!(*flaky.seen.lock(), ["command"]);
    let done = one.execute(refund("50:a"), LONG, Hop::Client).await;
    assert_eq!(done, ResponseBody::Done, "the proxy reconnects");
}

#[tokio::test]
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
    let short = Duration::from_millis(20);
    let dead = one.decide(&["50:a", "50:bb"], short, Hop::Client);
    let (dead, alive) = tokio::join!(dead, one.decide(&["20:c"], LONG, Hop::Client));
    assert_eq!(dead, [degraded("50:a"), degraded("50:bb")]);
    assert_eq!(alive, [granted("20:c", WireSource::Proxied)]);
}

#[tokio::test]
async fn an_owner_that_responds_too_late_counts_as_unreachable() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    // Establish the connection first.
    one.decide(&["20:a"], LONG, Hop::Client).await;
    let requests = [request("held", "20:b")];
    let short = Duration::from_millis(20);
    let deferred = one
        .decide_all(&requests, CheckMode::Consume, short, Hop::Client)
        .await;
    assert_eq!(deferred, [degraded("20:b")]);
    let command = RequestBody::Reset {
        target: request("free", "20:b").target,
    };
    // The owner's stream is still waiting for the check's commit.
    let answer = one.execute(command, short, Hop::Client).await;
    assert_eq!(answer, ResponseBody::Failed(WireError::ResponseLost));
    cluster.node(2).limiter.release();
}

/// Three replicas of slot 20. Node 2 owns it, and node 1 cannot reach node 2.
fn with_broken_link(relay_reaches_owner: bool) -> Cluster {
    let cluster = Cluster::with_owners(3, ProxyOptions::default());
    let (one, three) = (cluster.node(1), cluster.node(3));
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
    }
    cluster
}

#[tokio::test]
async fn checks_for_an_unreachable_owner_are_relayed_through_one_other_replica() {
    for relay_reaches_owner in [true, false] {
        let cluster = with_broken_link(relay_reaches_owner);
        let (one, two, three) = (cluster.node(1), cluster.node(2), cluster.node(3));
        let results = one.decide(&["20:a"], LONG, Hop::Client).await;
        let expected = if relay_reaches_owner {
            granted("20:a", WireSource::Proxied)
        } else {
            degraded("20:a")
        };
        assert_eq!(results, [expected]);
        assert_eq!(two.limiter.counted("20:a"), u32::from(relay_reaches_owner));
        let proxied = [one, three].map(|node| node.forwarder.counts().proxied);
        assert_eq!(proxied, [1, u64::from(relay_reaches_owner)]);
    }
}

#[tokio::test]
async fn commands_are_relayed_too() {
    for relay_reaches_owner in [true, false] {
        let cluster = with_broken_link(relay_reaches_owner);
        let one = cluster.node(1);
        let refunded = one.execute(refund("20:a"), LONG, Hop::Client).await;
        let reserved = one.execute(reserve("20:a"), LONG, Hop::Client).await;
        let (expected, decision) = if relay_reaches_owner {
            let refunded = ResponseBody::Refunded { permits: 3 };
            (refunded, granted("20:a", WireSource::Proxied))
        } else {
            let unavailable = ResponseBody::Failed(WireError::Unavailable);
            (unavailable, degraded("20:a"))
        };
        assert_eq!(refunded, expected);
        let expected = ResponseBody::Reserved {
            decision: decision.unwrap(),
            reservation: relay_reaches_owner.then_some(7),
        };
        assert_eq!(reserved, expected);
        let counted = ["refund", "reserve"].map(|name| cluster.node(2).limiter.counted(name));
        assert_eq!(counted, [u32::from(relay_reaches_owner); 2]);
    }
}

#[tokio::test]
async fn a_request_that_a_relay_may_have_forwarded_is_never_resent() {
    for is_command in [true, false] {
        let (cluster, flaky) = with_flaky_owner(RetryPolicy::AtLeastOnce, answer);
        let one = cluster.node(1);
        // The owner's address is unknown, and the other replica drops its first connection.
        one.set_replicas(50, 2, &[7, 9].map(NodeId));
        if is_command {
            let lost = one.execute(refund("50:a"), LONG, Hop::Client).await;
            assert_eq!(lost, ResponseBody::Failed(WireError::ResponseLost));
        } else {
            let results = one.decide(&["50:a"], LONG, Hop::Client).await;
            assert_eq!(results, [degraded("50:a")]);
        }
        assert_eq!(flaky.seen.lock().len(), 1);
    }
}

#[tokio::test]
async fn a_check_follows_a_slot_that_a_stopped_owner_handed_off() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    let credentials = credentials(&cluster.authority, Role::Node);
    let setup = ServerEndpointConfig::new(&credentials, ClientAuth::Required).unwrap();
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
    assert_eq!(results, [granted("22:a", WireSource::Proxied)]);
    assert_eq!(cluster.node(2).limiter.counted("22:a"), 1);
}

#[tokio::test]
async fn a_peek_stops_waiting_for_the_old_owner_after_a_failover() {
    for (mode, source, counted) in [
        (CheckMode::Peek, WireSource::Owner, 0),
        (CheckMode::Consume, WireSource::Proxied, 1),
    ] {
        let cluster = Cluster::with_owners(2, ProxyOptions::default());
        let (one, two) = (cluster.node(1), cluster.node(2));
        // The owner blocks until the read is allowed.
        two.limiter.evict("20:a");
        let requests = [request("free", "20:a")];
        let pending = one.decide_all(&requests, mode, LONG, Hop::Client);
        let failover = async {
            one.set_owner(20, 2, 1);
            one.serve(20);
            if mode == CheckMode::Consume {
                two.limiter.allow_read();
            }
        };
        let (results, ()) = tokio::join!(pending, failover);
        assert_eq!(results, [granted("20:a", source)]);
        let counts = [&one.limiter, &two.limiter].map(|limiter| limiter.counted("20:a"));
        assert_eq!(
            counts,
            [0, counted],
            "counted where it was sent, or nowhere"
        );
        if mode == CheckMode::Peek {
            two.limiter.allow_read();
        }
    }
}
