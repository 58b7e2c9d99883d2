//! What an edge of another protocol is answered, and how its connections end.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use super::*;
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::server::pieces::write_responses;
use crate::server::service::CheckMode;
use crate::server::{Dispatcher, ShutdownSignal};

const LONG: Duration = Duration::from_secs(3600);

fn desk(bounds: ServerLimits) -> (Arc<FakeBackend>, Dispatcher<FakeBackend>) {
    let toy = Arc::new(FakeBackend::default());
    let clock = || MonoTime::from_ns(0);
    let server = Server::new(Arc::clone(&toy), bounds, clock);
    (toy, Dispatcher::new(server))
}

/// Polls once: what is not there yet is `None`.
async fn now<T>(future: impl Future<Output = T> + Unpin) -> Option<T> {
    tokio::select! {
        biased;
        done = future => Some(done),
        () = tokio::task::yield_now() => None,
    }
}

#[tokio::test]
async fn what_is_late_and_what_must_be_kept_is_waited_for() {
    let (toy, desk) = desk(ServerLimits::default());
    toy.update_progress(|kept| kept.committed = 0);
    let asks = [
        ask("deny", "1"),
        ask("late", "22"),
        ask("process", "333"),
        ask("unknown", "4"),
    ];
    let mut all = Box::pin(desk.decide(&asks, CheckMode::Consume, LONG));
    assert_eq!(now(&mut all).await, None);
    toy.open_gate("22");
    assert_eq!(now(&mut all).await, None, "the grant is not kept yet");
    toy.update_progress(|kept| kept.committed = 1);
    let answers = all.await;
    let limits: Vec<_> = answers
        .iter()
        .map(|it| it.as_ref().map_or(0, |decision| decision.limit))
        .collect();
    assert_eq!(limits, [1, 2, 3, 0]);
    assert!(matches!(answers[3], Err(WireError::UnknownPolicy { .. })));
    let peeked = desk.decide(&asks[2..3], CheckMode::Peek, LONG).await;
    assert_eq!(peeked[0].as_ref().unwrap().limit, 3);
}

#[tokio::test]
async fn a_grant_that_is_not_kept_is_never_told() {
    let (toy, desk) = desk(ServerLimits::default());
    let asks = [ask("process", "k"), ask("free", "k")];
    toy.update_progress(|kept| kept.committed = 0);
    let late = desk
        .decide(&asks, CheckMode::Consume, Duration::from_millis(5))
        .await;
    assert_eq!(late[0], Err(WireError::ResponseLost));
    assert!(late[1].is_ok());
    toy.update_progress(|kept| kept.failed = true);
    let failed = desk.decide(&asks, CheckMode::Consume, LONG).await;
    assert_eq!(failed[0], Err(WireError::StorageFailed));
    toy.update_progress(|kept| (kept.failed, kept.committed) = (false, 1));
    toy.in_doubt_slots.lock().insert(1);
    let lost = desk.decide(&asks, CheckMode::Consume, LONG).await;
    assert_eq!(lost[0], Err(WireError::ResponseLost));
    assert!(lost[1].is_ok());
    assert_eq!(*toy.late_errors.lock(), 3);
}

#[tokio::test]
async fn too_much_at_once_is_turned_away_before_it_counts() {
    let (toy, desk) = desk(ServerLimits {
        max_in_flight: 1,
        ..ServerLimits::default()
    });
    let desk = desk.timed(|it| &it.http);
    let asks = [ask("free", "k"), ask("free", "k")];
    let answers = desk.decide(&asks, CheckMode::Consume, LONG).await;
    for answer in answers {
        assert!(matches!(answer, Err(WireError::Overloaded { .. })));
    }
    assert!(toy.batches.lock().is_empty());
    assert_eq!(*toy.overloads.lock(), 1);
    let timed = || desk.latencies().http.snapshot().counts.iter().sum::<u64>();
    assert_eq!(timed(), 0);
    desk.decide(&asks[..1], CheckMode::Consume, LONG).await;
    assert_eq!(timed(), 1);
}

#[tokio::test]
async fn what_is_late_is_turned_away_alone() {
    let (toy, desk) = desk(ServerLimits {
        max_total_in_flight: 2,
        ..ServerLimits::default()
    });
    let asks = [ask("late", "k"), ask("free", "k")];
    let mut first = Box::pin(desk.decide(&asks[..1], CheckMode::Consume, LONG));
    assert_eq!(now(&mut first).await, None);
    let second = now(Box::pin(desk.decide(&asks, CheckMode::Consume, LONG))).await;
    assert!(matches!(
        second.unwrap()[..],
        [Err(WireError::Overloaded { .. }), Ok(_)]
    ));
    let cancel = RequestBody::Cancel {
        target: ask("free", "k").target,
        reservation: 1,
    };
    let cancelled = now(Box::pin(desk.command(&cancel, LONG))).await;
    assert!(matches!(
        cancelled,
        Some(ResponseBody::Failed(WireError::Overloaded { .. }))
    ));
    toy.open_gate("k");
    assert!(first.await[0].is_ok());
}

#[tokio::test]
async fn answers_that_wait_for_a_late_one_are_counted_until_nobody_waits_for_them() {
    let bounds = ServerLimits {
        max_total_in_flight: 4,
        ..ServerLimits::default()
    };
    let (_toy, desk) = desk(bounds);
    let mut asks = vec![ask("free", "k"); bounds.max_buffered_decisions()];
    asks[0] = ask("late", "k");
    let mut all = Box::pin(desk.decide(&asks, CheckMode::Consume, LONG));
    assert_eq!(now(&mut all).await, None);
    assert!(!desk.admission().can_defer());
    drop(all);
    assert!(desk.admission().can_defer());
}

#[tokio::test]
async fn commands_wait_as_checks_do() {
    let (toy, desk) = desk(ServerLimits::default());
    let reset = RequestBody::Reset {
        target: ask("free", "k").target,
    };
    assert_eq!(desk.command(&reset, LONG).await, ResponseBody::Done);
    toy.in_doubt_slots.lock().insert(0);
    let lost = ResponseBody::Failed(WireError::ResponseLost);
    assert_eq!(desk.command(&reset, LONG).await, lost);
    let cancel = RequestBody::Cancel {
        target: ask("free", "k").target,
        reservation: 1,
    };
    let mut later = Box::pin(desk.command(&cancel, LONG));
    assert_eq!(now(&mut later).await, None);
    toy.open_gate("cancel");
    assert_eq!(later.await, ResponseBody::Done);
}

/// Says one letter back, until the node stops.
struct Letters;

impl TcpFrontend<FakeBackend> for Letters {
    const NAME: &'static str = "letters";

    async fn serve(
        self: Arc<Self>,
        mut stream: TcpStream,
        _desk: Dispatcher<FakeBackend>,
        stopping: ShutdownSignal,
    ) {
        let mut stop = std::pin::pin!(stopping.triggered());
        let mut letter = [0; 1];
        loop {
            tokio::select! {
                () = stop.as_mut() => break,
                read = stream.read_exact(&mut letter) => {
                    if read.is_err() || stream.write_all(&letter).await.is_err() {
                        break;
                    }
                }
            }
        }
    }
}

#[tokio::test]
async fn tcp_connections_are_counted_bounded_and_ended() {
    let toy = Arc::new(FakeBackend::default());
    let bounds = ServerLimits {
        max_tcp_connections: 1,
        ..ServerLimits::default()
    };
    let server = Server::new(Arc::clone(&toy), bounds, || MonoTime::from_ns(0));
    let (address, running) = serve_on_loopback(&server, Letters).await;
    let mut letter = [0; 1];
    let mut first = TcpStream::connect(address).await.unwrap();
    first.write_all(b"a").await.unwrap();
    first.read_exact(&mut letter).await.unwrap();
    assert_eq!(&letter, b"a");
    assert_eq!(*toy.connections.borrow(), 1);

    let mut second = TcpStream::connect(address).await.unwrap();
    assert!(second.read_exact(&mut letter).await.is_err());
    assert_eq!(*toy.overloads.lock(), 1);

    server.shutdown(LONG);
    running.await.unwrap();
    assert!(first.read_exact(&mut letter).await.is_err());
    assert_eq!(*toy.connections.borrow(), 0);
}

/// Has a letter said back.
async fn say(stream: &mut TcpStream) -> std::io::Result<usize> {
    stream.write_all(b"a").await?;
    stream.read_exact(&mut [0; 1]).await
}

#[tokio::test]
async fn a_host_that_has_all_places_over_tcp_gives_up_its_oldest() {
    let bounds = ServerLimits {
        max_tcp_connections: 2,
        ..ServerLimits::default()
    };
    let server = Server::new(Arc::new(FakeBackend::default()), bounds, || {
        MonoTime::from_ns(0)
    });
    let (address, _running) = serve_on_loopback(&server, Letters).await;
    let mut greedy = Vec::new();
    for _ in 0..2 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        let mut stream = socket.connect(address).await.unwrap();
        say(&mut stream).await.unwrap();
        greedy.push(stream);
    }
    let mut other = TcpStream::connect(address).await.unwrap();
    say(&mut other).await.unwrap();
    assert!(say(&mut greedy[0]).await.is_err());
    say(&mut greedy[1]).await.unwrap();
}

#[tokio::test]
async fn strangers_over_tcp_never_keep_a_client_out() {
    let node = TestNode::start(ServerLimits {
        max_connections: 1,
        max_unread_bytes: 1000,
        ..ServerLimits::default()
    });
    let (address, _running) = serve_on_loopback(&node.server, Letters).await;
    let _silent = TcpStream::connect(address).await.unwrap();
    let mut open = node.backend.connections.subscribe();
    open.wait_for(|open| *open == 1).await.unwrap();
    let mut client = node.client().await;
    client.send_frames(&[check(1, &["free"])]).await;
    assert_eq!(client.response().await.id, 1);

    let admission = node.server.admission();
    let (mut stranger, _deaf) = tokio::io::duplex(1);
    let from = "10.0.0.1".parse().unwrap();
    let mut answers = Box::pin(write_responses((&mut stranger, from), &[0; 500], admission));
    assert!(now(&mut answers).await.is_none());
    assert!(admission.reserve_unread_quic(1).is_some());
}

#[tokio::test]
async fn a_host_that_reads_no_answers_leaves_room_for_the_long_ones_of_others() {
    let (_toy, desk) = desk(ServerLimits {
        max_unread_bytes: 1000,
        ..ServerLimits::default()
    });
    let admission = desk.admission();
    let [deaf, slow] = ["10.0.0.1", "10.0.0.2"].map(|host| host.parse().unwrap());
    let mut lines: Vec<_> = (0..10).map(|_| tokio::io::duplex(1)).collect();
    let mut unread = Vec::new();
    for (line, _) in &mut lines {
        let mut answers = Box::pin(write_responses((line, deaf), &[0; 100], admission));
        if now(&mut answers).await.is_none() {
            unread.push(answers);
        }
    }
    assert_eq!(unread.len(), 5);

    // It reads one byte after the other.
    let (mut line, mut reader) = tokio::io::duplex(1);
    let (mut answers, mut read) = ([0; 200], [0; 200]);
    answers[199] = 1;
    let written = write_responses((&mut line, slow), &answers, admission);
    let (written, heard) = tokio::join!(written, reader.read_exact(&mut read));
    assert!(written.is_ok() && heard.is_ok());
    assert_eq!(read, answers);
}
