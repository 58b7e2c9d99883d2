//! Retries after a node rejects a request as overloaded.

use std::future::IntoFuture;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use ratelimit_core::protocol::client::{MAX_BATCH_SIZE, RequestBody, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::SlotTime;

use super::clusters::{TwoNodes, not_owner};
use super::fake_node::{FakeNode, NodeStream, grant_at, granted};
use crate::{Check, Error};

const OVERLOADED: WireError = WireError::Overloaded { retry_ms: 1 };

/// Rejects the first `frames` frames, either whole or check by check, and grants the rest. Returns
/// the number of checks received.
async fn reject_frames(mut stream: NodeStream, frames: usize, whole: bool) -> usize {
    let mut seen = 0;
    let mut checks = 0;
    while let Some(frame) = stream.next().await {
        seen += 1;
        checks += frame.checks().len();
        if seen > frames {
            stream.decide(&frame, |check| Ok(granted(check.cost))).await;
        } else if whole {
            let id = frame.request().id;
            stream.respond(id, ResponseBody::Failed(OVERLOADED)).await;
        } else {
            stream.decide(&frame, |_| Err(OVERLOADED)).await;
        }
    }
    checks
}

/// Sends a single check and a batch to nodes that reject the first `frames` frames. Returns the
/// results, and the number of checks that each node received.
async fn check_and_batch(frames: usize, whole: bool) -> (Vec<Result<u64, Error>>, [usize; 2]) {
    let mut results = Vec::new();
    let mut seen = [0, 0];
    for (n, seen) in seen.iter_mut().enumerate() {
        let node = FakeNode::start();
        let (client, stream) = node.connected(node.client()).await;
        let server = tokio::spawn(reject_frames(stream, frames, whole));
        if n == 0 {
            let result = client.check("api", "a").cost(7).await;
            results.push(result.map(|decision| decision.remaining));
        } else {
            let batch = ["b", "c"].map(|key| Check::new("api", key).cost(7));
            let batch = client.check_batch(batch).await.into_iter();
            results.extend(batch.map(|result| result.map(|decision| decision.remaining)));
        }
        drop(client);
        *seen = server.await.unwrap();
    }
    (results, seen)
}

#[tokio::test]
async fn rejected_checks_are_retried_until_decided() {
    for whole in [false, true] {
        let (results, seen) = check_and_batch(2, whole).await;
        let results: Vec<u64> = results.into_iter().map(Result::unwrap).collect();
        assert_eq!(results, [7; 3]);
        assert_eq!(seen, [3, 6]);
    }
}

#[tokio::test]
async fn the_checks_of_a_batch_are_retried_independently() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let script = async {
        for first in [Err(WireError::ResponseLost), Ok(granted(1)), Ok(granted(1))] {
            let frame = stream.frame().await;
            let last = frame.checks().len() == 1;
            stream
                .decide(&frame, |check| match check.target.key {
                    "first" => first.clone(),
                    _ if last => Ok(granted(2)),
                    _ => Err(OVERLOADED),
                })
                .await;
        }
    };
    let batch = client.check_batch([("api", "first"), ("api", "second")]);
    let (results, ()) = tokio::join!(batch, script);
    let remaining = results.into_iter().map(|result| result.unwrap().remaining);
    assert_eq!(remaining.collect::<Vec<_>>(), [1, 2]);
}

#[tokio::test]
async fn a_batched_check_is_resent_after_only_two_lost_connections() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let script = async {
        stream.frame().await;
        stream.close();
        let mut stream = node.accept_client().await;
        let frame = stream.frame().await;
        stream.decide(&frame, |_| Err(OVERLOADED)).await;
        stream.frame().await;
        stream.close();
        let mut stream = node.accept_client().await;
        stream.frame().await;
        stream.close();
        node.accept_client().await.frame().await
    };
    let results = tokio::select! {
        results = client.check_batch([("api", "a")]) => results,
        frame = script => panic!("sent again: {:?}", frame.keys()),
    };
    let lost = matches!(results[..], [Err(Error::ConnectionLost)]);
    assert!(lost, "{results:?}");
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn persistent_overload_fails_the_call_after_five_attempts() {
    for whole in [false, true] {
        let (results, seen) = check_and_batch(usize::MAX, whole).await;
        for result in results {
            let error = result.unwrap_err();
            assert!(
                matches!(error, Error::Refused(WireError::Overloaded { .. })),
                "{error:?}"
            );
            assert!(!error.may_have_counted());
        }
        assert_eq!(seen, [5, 10]);
    }
}

#[tokio::test]
async fn only_the_rejected_checks_of_a_batch_are_retried() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let batch = async { client.check_batch([("api", "a"), ("api", "b")]).await };
    let script = async {
        let frame = stream.frame().await;
        let decide = |key: &str| match key {
            "a" => Ok(granted(1)),
            _ => Err(OVERLOADED),
        };
        stream
            .decide(&frame, |check| decide(check.target.key))
            .await;
        let frame = stream.frame().await;
        assert_eq!(frame.keys(), ["b"]);
        stream.decide(&frame, |_| Ok(granted(2))).await;
    };
    let (results, ()) = tokio::join!(batch, script);
    let results: Vec<u64> = results
        .into_iter()
        .map(|result| result.unwrap().remaining)
        .collect();
    assert_eq!(results, [1, 2]);
}

#[tokio::test]
async fn any_number_of_calls_can_back_off_at_once() {
    let node = FakeNode::start();
    let (client, _stream) = node.connected(node.client()).await;
    let mut cx = Context::from_waker(Waker::noop());
    let long = Duration::from_secs(60);
    let tasks = &client.driver.router().context().tasks;
    let mut sleeps: Vec<_> = (0..70_000).map(|_| Box::pin(tasks.sleep(long))).collect();
    for sleep in &mut sleeps {
        assert!(Pin::new(sleep).poll(&mut cx).is_pending());
    }
}

#[tokio::test]
async fn a_backoff_that_would_pass_the_deadline_fails_the_call_at_once() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let client = client.with_timeout(Duration::from_secs(60));
    let late = WireError::Overloaded { retry_ms: 60_000 };
    let calls = async {
        let one = client.check("api", "a").await;
        let batch = client.check_batch([("api", "b")]).await;
        (one, batch)
    };
    let script = async {
        for _ in 0..2 {
            let frame = stream.frame().await;
            stream.decide(&frame, |_| Err(late.clone())).await;
        }
    };
    let ((one, batch), ()) = tokio::join!(calls, script);
    assert!(matches!(one, Err(Error::Refused(error)) if error == late));
    assert!(matches!(&batch[0], Err(Error::Refused(error)) if *error == late));
}

#[tokio::test]
async fn a_redirected_check_is_not_resent_after_the_batch_deadline() {
    let (cluster, mut other) = TwoNodes::connected().await;
    let client = cluster.client.with_timeout(Duration::from_secs(2));
    let moved = cluster.keys[1].as_str();
    let script = async {
        let frame = other.frame().await;
        let error = not_owner(&cluster.first, moved, 7);
        other.decide(&frame, |_| Err(error.clone())).await;
        // The last check gets no response, so the round lasts until the deadline.
        assert_eq!(other.frame().await.keys(), [moved]);
    };
    let batch = client.check_batch(vec![("api", moved); MAX_BATCH_SIZE + 1]);
    let (results, ()) = tokio::join!(batch, script);
    for (n, sent) in [(0, false), (MAX_BATCH_SIZE, true)] {
        let error = results[n].clone().unwrap_err();
        assert!(matches!(error, Error::Timeout { .. }), "{error:?}");
        assert_eq!(error.may_have_counted(), sent);
    }
}

#[tokio::test]
async fn a_silent_owner_does_not_delay_retries_at_another_owner() {
    let (mut cluster, mut other) = TwoNodes::connected().await;
    let batch = cluster.keys.each_ref().map(|key| ("api", key.as_str()));
    let stream = &mut cluster.stream;
    let script = async {
        other.frame().await;
        for result in [Err(OVERLOADED), Ok(granted(1))] {
            let frame = stream.frame().await;
            stream.decide(&frame, |_| result.clone()).await;
        }
    };
    tokio::select! {
        results = cluster.client.check_batch(batch) => panic!("{results:?}"),
        () = script => {}
    }
}

#[tokio::test]
async fn a_rejected_refund_is_retried_because_it_had_no_effect() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let at = SlotTime::from_ms(5);
    let refund = client.refund("api", "a", grant_at(at, 1));
    let script = async {
        let rejected = ResponseBody::Failed(OVERLOADED);
        for body in [
            rejected.clone(),
            rejected,
            ResponseBody::Refunded { permits: 1 },
        ] {
            let frame = stream.frame().await;
            assert!(matches!(frame.request().body, RequestBody::Refund { .. }));
            stream.respond(frame.request().id, body).await;
        }
    };
    assert_eq!(tokio::join!(refund, script).0.unwrap(), 1);
}

#[test]
fn a_call_can_back_off_outside_a_tokio_runtime() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let (client, server) = runtime.block_on(async {
        let node = FakeNode::start();
        let (client, stream) = node.connected(node.client()).await;
        let server = async move {
            let _node = node;
            reject_frames(stream, 1, false).await
        };
        (client, tokio::spawn(server))
    });
    let result = block_on(client.check("api", "a").cost(3).into_future());
    assert_eq!(result.unwrap().remaining, 3);
    drop(client);
    assert_eq!(runtime.block_on(server).unwrap(), 2);
}

/// Runs `future` on the current thread, without a tokio runtime.
fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = std::sync::Arc::new(Unpark(std::thread::current())).into();
    let mut cx = Context::from_waker(&waker);
    let mut future = std::pin::pin!(future);
    loop {
        if let std::task::Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return output;
        }
        std::thread::park();
    }
}
