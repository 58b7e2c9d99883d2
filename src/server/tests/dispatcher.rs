//! The dispatcher as HTTP, gRPC and RESP use it, and the TCP accept loop.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::client::{Cleared, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::CheckMode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use super::*;
use crate::admission::preauth::PreAuth;
use crate::dispatch::activity::Frontend;
use crate::frontend::tcp::write_responses;
use crate::{Dispatcher, ShutdownSignal};

const LONG: Duration = Duration::from_secs(3600);

fn dispatcher(server_limits: ServerLimits) -> (Arc<FakeBackend>, Dispatcher) {
    let backend = FakeBackend::granting("free");
    let clock = || MonoTime::from_ns(0);
    let dispatcher = Dispatcher::new(Arc::clone(&backend), server_limits, clock);
    (backend, dispatcher.for_frontend(Frontend::Http))
}

/// Returns the future's output if it is ready without waiting.
async fn try_now<T>(future: impl Future<Output = T> + Unpin) -> Option<T> {
    tokio::select! {
        biased;
        done = future => Some(done),
        () = tokio::task::yield_now() => None,
    }
}

#[tokio::test]
async fn decide_waits_for_deferred_checks_and_commits() {
    let (backend, dispatcher) = dispatcher(ServerLimits::default());
    backend.script("deny", Script::Deny);
    backend.script("process", Script::GrantAfterWrite);
    backend.script("deferred", Script::Defer);
    backend.update_progress(|progress| progress.committed = 0);
    let checks = [
        single_check("deny", "1"),
        single_check("deferred", "22"),
        single_check("process", "333"),
        single_check("unknown", "4"),
    ];
    let mut deciding = Box::pin(dispatcher.decide(&checks, CheckMode::Consume, LONG));
    assert_eq!(try_now(&mut deciding).await, None);
    backend.open_gate("22");
    assert_eq!(
        try_now(&mut deciding).await,
        None,
        "the grant is not durable yet"
    );
    backend.update_progress(|progress| progress.committed = 1);
    let results = deciding.await;
    let limits: Vec<_> = results
        .iter()
        .map(|result| result.as_ref().map_or(0, |decision| decision.limit))
        .collect();
    assert_eq!(limits, [1, 2, 3, 0]);
    assert!(matches!(results[3], Err(WireError::UnknownPolicy { .. })));
    let peeked = dispatcher
        .decide(&checks[2..3], CheckMode::Peek, LONG)
        .await;
    assert_eq!(peeked[0].as_ref().unwrap().limit, 3);
}

#[tokio::test]
async fn grant_that_is_not_durable_is_never_returned() {
    let (backend, dispatcher) = dispatcher(ServerLimits::default());
    backend.script("process", Script::GrantAfterWrite);
    let checks = [single_check("process", "k"), single_check("free", "k")];
    backend.update_progress(|progress| progress.committed = 0);
    let timed_out = dispatcher
        .decide(&checks, CheckMode::Consume, Duration::from_millis(5))
        .await;
    assert_eq!(timed_out[0], Err(WireError::ResponseLost));
    assert!(timed_out[1].is_ok());
    backend.update_progress(|progress| progress.failed = true);
    let failed = dispatcher.decide(&checks, CheckMode::Consume, LONG).await;
    assert_eq!(failed[0], Err(WireError::StorageFailed));
    backend.update_progress(|progress| (progress.failed, progress.committed) = (false, 1));
    backend.in_doubt_slots.lock().insert(0);
    let lost = dispatcher.decide(&checks, CheckMode::Consume, LONG).await;
    assert_eq!(lost[0], Err(WireError::ResponseLost));
    assert!(lost[1].is_ok());
    assert_eq!(*backend.late_errors.lock(), 3);
}

#[tokio::test]
async fn a_grant_that_is_not_durable_is_degraded_if_its_policy_fails_open() {
    let (backend, dispatcher) = dispatcher(ServerLimits::default());
    backend.script("open", Script::GrantAfterSync);
    backend.fail_open("open");
    let checks = [single_check("open", "k")];
    backend.in_doubt_slots.lock().insert(0);
    // The disk fails, and the quorum is lost.
    for (synced, failed) in [(0, true), (1, false)] {
        backend.update_progress(|progress| (progress.synced, progress.failed) = (synced, failed));
        let results = dispatcher.decide(&checks, CheckMode::Consume, Duration::from_millis(5));
        let decision = results.await.remove(0).unwrap().decision(1);
        assert!(decision.allowed && decision.is_degraded() && decision.grant.is_none());
    }
    assert_eq!(*backend.late_errors.lock(), 0);

    // An fsync that is merely late is no outage.
    backend.update_progress(|progress| progress.synced = 0);
    let results = dispatcher.decide(&checks, CheckMode::Consume, Duration::from_millis(5));
    assert_eq!(results.await, [Err(WireError::ResponseLost)]);
}

#[tokio::test]
async fn an_idle_node_decides_a_batch_that_exceeds_its_in_flight_limit() {
    for (max_in_flight, policy) in [(10, "free"), (1, "deferred")] {
        let (backend, dispatcher) = dispatcher(ServerLimits {
            max_in_flight,
            max_total_in_flight: max_in_flight,
            ..ServerLimits::default()
        });
        backend.script("deferred", Script::Defer);
        backend.open_gate("k");
        let checks = vec![single_check(policy, "k"); 11];
        let results = dispatcher.decide(&checks, CheckMode::Consume, LONG).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }
}

#[tokio::test]
async fn a_full_node_rejects_a_batch_without_counting() {
    let (backend, dispatcher) = dispatcher(ServerLimits {
        max_total_in_flight: 1,
        ..ServerLimits::default()
    });
    let permit = dispatcher.admission().track_in_flight(1);
    let checks = [single_check("free", "k"), single_check("free", "k")];
    let results = dispatcher.decide(&checks, CheckMode::Consume, LONG).await;
    for result in results {
        assert!(matches!(result, Err(WireError::Overloaded { .. })));
    }
    assert!(backend.batches.lock().is_empty());
    assert_eq!(backend.overloads(), 1);
    drop(permit);
    let samples = || {
        dispatcher
            .recorder()
            .activity()
            .latencies(Frontend::Http)
            .counts
            .iter()
            .sum::<u64>()
    };
    assert_eq!(samples(), 0);
    dispatcher
        .decide(&checks[..1], CheckMode::Consume, LONG)
        .await;
    assert_eq!(samples(), 1);
}

#[tokio::test]
async fn deferral_limit_rejects_only_deferred_checks() {
    let (backend, dispatcher) = dispatcher(ServerLimits {
        max_total_in_flight: 2,
        ..ServerLimits::default()
    });
    backend.script("deferred", Script::Defer);
    let checks = [single_check("deferred", "k"), single_check("free", "k")];
    let mut first = Box::pin(dispatcher.decide(&checks[..1], CheckMode::Consume, LONG));
    assert_eq!(try_now(&mut first).await, None);
    let brief = Duration::from_millis(20);
    let second = dispatcher.decide(&checks, CheckMode::Consume, brief).await;
    assert!(matches!(
        second[..],
        [Err(WireError::Overloaded { .. }), Ok(_)]
    ));
    let cancel = RequestBody::Cancel {
        target: single_check("deferred", "k").target,
        reservation: 1,
    };
    let cancelled = dispatcher.command(&cancel, brief).await;
    assert!(matches!(
        cancelled,
        ResponseBody::Failed(WireError::Overloaded { .. })
    ));
    backend.open_gate("k");
    assert!(first.await[0].is_ok());
}

#[tokio::test]
async fn buffered_decisions_are_counted_until_the_call_is_dropped() {
    let server_limits = ServerLimits {
        max_total_in_flight: 4,
        ..ServerLimits::default()
    };
    let (backend, dispatcher) = dispatcher(server_limits);
    backend.script("deferred", Script::Defer);
    let mut checks = vec![single_check("free", "k"); server_limits.max_buffered_decisions()];
    checks[0] = single_check("deferred", "k");
    let mut deciding = Box::pin(dispatcher.decide(&checks, CheckMode::Consume, LONG));
    assert_eq!(try_now(&mut deciding).await, None);
    assert!(!dispatcher.admission().can_defer(1));
    drop(deciding);
    assert!(dispatcher.admission().can_defer(1));
}

#[tokio::test]
async fn commands_wait_like_checks() {
    let (backend, dispatcher) = dispatcher(ServerLimits::default());
    backend.script("fsync", Script::GrantAfterSync);
    backend.script("deferred", Script::Defer);
    let reset = RequestBody::Reset {
        target: single_check("fsync", "k").target,
    };
    assert_eq!(
        as_admin(&dispatcher).command(&reset, LONG).await,
        ResponseBody::Cleared(Cleared::NOTHING)
    );
    backend.in_doubt_slots.lock().insert(0);
    let lost = ResponseBody::Failed(WireError::ResponseLost);
    assert_eq!(as_admin(&dispatcher).command(&reset, LONG).await, lost);
    let cancel = RequestBody::Cancel {
        target: single_check("deferred", "k").target,
        reservation: 1,
    };
    let mut deferred = Box::pin(dispatcher.command(&cancel, LONG));
    assert_eq!(try_now(&mut deferred).await, None);
    backend.open_gate("cancel");
    assert_eq!(deferred.await, ResponseBody::Done);
}

/// Echoes bytes until shutdown.
struct Echo;

impl TcpFrontend for Echo {
    const NAME: &'static str = "echo";

    fn grace_period(&self) -> Option<Duration> {
        None
    }

    async fn serve(
        self: Arc<Self>,
        mut stream: TcpStream,
        _peer: SocketAddr,
        _preauth: PreAuth,
        _dispatcher: Dispatcher,
        shutdown: ShutdownSignal,
    ) {
        let mut shutting_down = std::pin::pin!(shutdown.triggered());
        let mut byte = [0; 1];
        loop {
            tokio::select! {
                () = shutting_down.as_mut() => break,
                read = stream.read_exact(&mut byte) => {
                    if read.is_err() || stream.write_all(&byte).await.is_err() {
                        break;
                    }
                }
            }
        }
    }
}

#[tokio::test]
async fn tcp_connections_are_counted_limited_and_closed_on_shutdown() {
    let backend = FakeBackend::granting("free");
    let server_limits = ServerLimits {
        max_tcp_connections: 1,
        ..ServerLimits::default()
    };
    let dispatcher = Dispatcher::new(Arc::clone(&backend), server_limits, || MonoTime::from_ns(0));
    let (address, running) = serve_on_loopback(&dispatcher, Echo).await;
    let mut byte = [0; 1];
    let mut first = TcpStream::connect(address).await.unwrap();
    first.write_all(b"a").await.unwrap();
    first.read_exact(&mut byte).await.unwrap();
    assert_eq!(&byte, b"a");
    assert_eq!(dispatcher.admission().open_connections(), 1);

    let mut second = TcpStream::connect(address).await.unwrap();
    assert!(second.read_exact(&mut byte).await.is_err());
    assert_eq!(backend.overloads(), 1);

    dispatcher.lifecycle().shutdown(LONG);
    running.await.unwrap();
    assert!(first.read_exact(&mut byte).await.is_err());
    assert_eq!(dispatcher.admission().open_connections(), 0);
}

/// Sends a byte and reads its echo.
async fn ping(stream: &mut TcpStream) -> std::io::Result<usize> {
    stream.write_all(b"a").await?;
    stream.read_exact(&mut [0; 1]).await
}

#[tokio::test]
async fn host_with_all_tcp_connections_loses_its_oldest() {
    let server_limits = ServerLimits {
        max_tcp_connections: 2,
        ..ServerLimits::default()
    };
    let dispatcher = Dispatcher::new(FakeBackend::granting("free"), server_limits, || {
        MonoTime::from_ns(0)
    });
    let (address, _running) = serve_on_loopback(&dispatcher, Echo).await;
    let mut greedy = Vec::new();
    for _ in 0..2 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        let mut stream = socket.connect(address).await.unwrap();
        ping(&mut stream).await.unwrap();
        greedy.push(stream);
    }
    let mut other = TcpStream::connect(address).await.unwrap();
    ping(&mut other).await.unwrap();
    assert!(ping(&mut greedy[0]).await.is_err());
    ping(&mut greedy[1]).await.unwrap();
}

#[tokio::test]
async fn tcp_connections_cannot_lock_out_quic_clients() {
    let node = TestNode::start(ServerLimits {
        max_connections: 1,
        max_unread_bytes: 1000,
        ..ServerLimits::default()
    });
    let (address, _running) = serve_on_loopback(&node.dispatcher, Echo).await;
    let _idle = TcpStream::connect(address).await.unwrap();
    node.wait_for_connections(1).await;
    let mut client = node.client().await;
    client.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(client.response().await.id, 1);

    let admission = node.dispatcher.admission();
    let (mut writer, _unread) = tokio::io::duplex(1);
    let from = "10.0.0.1".parse().unwrap();
    let mut responses = Box::pin(write_responses(&mut writer, from, &[0; 500], admission));
    assert!(try_now(&mut responses).await.is_none());
    assert!(admission.reserve_unread_quic(1).is_some());
}

#[tokio::test]
async fn host_that_does_not_read_leaves_quota_for_others() {
    let (_backend, dispatcher) = dispatcher(ServerLimits {
        max_unread_bytes: 1000,
        ..ServerLimits::default()
    });
    let admission = dispatcher.admission();
    let [stalled_host, slow_host] = ["10.0.0.1", "10.0.0.2"].map(|host| host.parse().unwrap());
    let mut pipes: Vec<_> = (0..10).map(|_| tokio::io::duplex(1)).collect();
    let mut unread = Vec::new();
    for (pipe, _) in &mut pipes {
        let mut responses = Box::pin(write_responses(pipe, stalled_host, &[0; 100], admission));
        if try_now(&mut responses).await.is_none() {
            unread.push(responses);
        }
    }
    assert_eq!(unread.len(), 5);

    // This client reads one byte at a time.
    let (mut pipe, mut reader) = tokio::io::duplex(1);
    let mut responses = [0; 200];
    let mut read = [0; 200];
    responses[199] = 1;
    let written = write_responses(&mut pipe, slow_host, &responses, admission);
    let (written, received) = tokio::join!(written, reader.read_exact(&mut read));
    assert!(written.is_ok() && received.is_ok());
    assert_eq!(read, responses);
}
