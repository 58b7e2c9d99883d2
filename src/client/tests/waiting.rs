//! Waiters are resent with the time that they have left, and cleaned up when they are dropped.

use std::time::Duration;

use futures_util::future::try_join_all;
use ratelimit_core::protocol::client::{MAX_WAIT_MS, RequestBody, ResponseBody, WaitRequest};
use ratelimit_core::protocol::error::{QueueScope, WireError};
use ratelimit_core::runtime::isolate_test;

use super::fake_node::{FakeNode, Frame, decided, granted, routes};

fn waiter(frame: &Frame) -> WaitRequest<'_> {
    match frame.request().body {
        RequestBody::Wait { request, .. } => request,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_waiter_is_resent_with_the_time_that_it_has_left() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let script = async {
        let mut previous_ms = MAX_WAIT_MS + 1;
        for response in [
            ResponseBody::Failed(WireError::Unavailable),
            ResponseBody::Decisions(vec![Err(WireError::Unavailable)]),
            decided(granted(7)),
        ] {
            let frame = stream.frame().await;
            let wait_ms = waiter(&frame).wait_ms;
            assert!((1..previous_ms).contains(&wait_ms), "{wait_ms}");
            previous_ms = wait_ms;
            stream.respond(frame.request().id, response).await;
        }
    };
    let call = async { client.wait("api", "user").await.unwrap().decision };
    let (decision, ()) = tokio::join!(call, script);
    assert_eq!(decision.remaining, 7);
}

#[tokio::test]
async fn a_dropped_waiting_reservation_is_rolled_back_without_waiting_for_its_turn() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let call = client.reserve("api", "user", 10).max_wait(Duration::MAX);
    let request = tokio::select! {
        result = call => panic!("{result:?}"),
        request = stream.frame() => request,
    };

    let rolled_back = loop {
        match stream.frame().await.request().body {
            RequestBody::Abandon { .. } => {}
            RequestBody::Rollback { reservation, .. } => break reservation,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(rolled_back, waiter(&request).reservation.unwrap().id);
}

#[tokio::test]
async fn a_resent_waiter_carries_its_rank() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let script = async {
        for (is_ranked, response) in [
            (false, ResponseBody::Failed(WireError::Unavailable)),
            (true, decided(granted(7))),
        ] {
            let frame = stream.frame().await;
            let (_, context) = frame.request().body.as_wait().unwrap();
            assert_eq!(context.waited_ms > 0, is_ranked);
            stream.respond(frame.request().id, response).await;
        }
    };
    let (result, ()) = tokio::join!(client.wait("api", "user"), script);
    result.unwrap();
}

#[tokio::test]
async fn held_waiters_are_resent_in_order() {
    const WAITERS: u64 = 20;
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    // The client tells keys apart by their hashes, for which it needs the routes.
    let mut watch = stream.watch().await;
    watch.send_routes(1, &routes(1, &[&node])).await;
    let script = async {
        let mut refused = Vec::new();
        for _ in 0..WAITERS {
            refused.push(stream.frame().await.request().id);
        }
        let scope = QueueScope::Caller;
        for id in refused {
            let refusal = ResponseBody::Failed(WireError::QueueFull { scope });
            stream.respond(id, refusal).await;
        }
        for cost in 0..WAITERS {
            let frame = stream.frame().await;
            assert_eq!(waiter(&frame).check.cost, cost);
            let grant = decided(granted(7));
            stream.respond(frame.request().id, grant).await;
        }
    };
    let calls = (0..WAITERS).map(|cost| client.wait("api", "user").cost(cost).into_future());
    let (results, ()) = tokio::join!(try_join_all(calls), script);
    results.unwrap();
}

#[test]
fn an_unreadable_duration_of_a_pause_is_logged_once() {
    // The last value that was logged belongs to the process.
    if !isolate_test("an_unreadable_duration_of_a_pause") {
        return;
    }
    let log = tempfile::NamedTempFile::new().unwrap();
    let lines = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    let _logged = tracing::subscriber::set_default(lines.finish());
    for header in ["", "6m0s", "soon", "soon", "a\nwhile"] {
        crate::retry_after(Some(header));
    }

    let text = std::fs::read_to_string(log.path()).unwrap();
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(lines.len(), 2, "{text}");
    assert!(lines[0].ends_with(r#""soon""#), "{text}");
    assert!(lines[1].ends_with(r#""a\nwhile""#), "{text}");
}
