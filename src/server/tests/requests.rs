//! How requests are batched, answered, parked and turned away.

use super::toy::decision;
use super::{TestClient, TestNode, advance_ms, ask, check, request};
use crate::protocol::client::{
    CheckRequest, MAX_BATCH_SIZE, PolicyKey, PolicyRef, Request, RequestBody, Response,
    ResponseBody,
};
use crate::protocol::error::WireError;
use crate::protocol::frame::decode;
use crate::protocol::hello::ALPN_CLIENT;
use crate::server::ServerLimits;
use crate::telemetry::HistogramSnapshot;
use crate::transport::endpoint::client_config;
use crate::transport::tls::Credentials;

fn decisions(id: u64, allowed: &[bool]) -> Response {
    let each = allowed.iter().map(|allowed| Ok(decision(*allowed, 1)));
    Response {
        id,
        body: ResponseBody::Decisions(each.collect()),
    }
}

fn failed(id: u64, error: WireError) -> Response {
    Response {
        id,
        body: ResponseBody::Failed(error),
    }
}

#[tokio::test]
async fn frames_that_arrive_together_are_one_batch_and_one_write() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    let requests: Vec<_> = (0..20)
        .map(|id| check(id, &["process", "deny", "free"]))
        .collect();
    caller.send_frames(&requests).await;
    let piece = caller.receive.read_chunk(usize::MAX, true).await;
    caller.buffer.push(&piece.unwrap().unwrap().bytes);
    for id in 0..20 {
        let frame = caller.buffer.take().unwrap().expect("all in one piece");
        assert_eq!(
            decode::<Response>(frame),
            Ok(decisions(id, &[true, false, true]))
        );
    }
    assert_eq!(*node.backend.batches.lock(), [60]);
}

#[tokio::test]
async fn checks_peeks_and_commands_of_one_read_get_their_own_answers() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    let target = PolicyKey::named("free", "k");
    caller
        .send_frames(&[
            check(1, &["free"]),
            request(
                2,
                RequestBody::Peek(vec![ask("deny", "k"), ask("fsync", "k")]),
            ),
            request(3, RequestBody::Reset { target }),
            check(4, &["deny"]),
            request(5, RequestBody::Check(vec![])),
        ])
        .await;
    let mut answers = Vec::new();
    for _ in 0..5 {
        answers.push(caller.response().await);
    }
    answers.sort_by_key(|answer| answer.id);
    let done = Response {
        id: 3,
        body: ResponseBody::Done,
    };
    let expected = [
        decisions(1, &[true]),
        decisions(2, &[false, true]),
        done,
        decisions(4, &[false]),
        decisions(5, &[]),
    ];
    assert_eq!(answers, expected);
    assert_eq!(*node.backend.batches.lock(), [2]);
}

#[tokio::test]
async fn answers_that_wait_for_a_sync_hold_up_no_others() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.update_progress(|kept| kept.synced = 0);
    let mut caller = node.client().await;
    caller
        .send_frames(&[check(1, &["fsync", "deny"]), check(2, &["free"])])
        .await;
    assert_eq!(caller.response().await, decisions(2, &[true]));
    caller.send_frames(&[check(3, &["process"])]).await;
    assert_eq!(caller.response().await, decisions(3, &[true]));
    caller
        .send_frames(&[check(4, &["fsync"]), check(5, &["deny"])])
        .await;
    assert_eq!(caller.response().await, decisions(5, &[false]));
    node.backend.update_progress(|kept| kept.synced = 1);
    assert_eq!(caller.response().await, decisions(1, &[true, false]));
    assert_eq!(caller.response().await, decisions(4, &[true]));
}

#[tokio::test]
async fn what_may_be_lost_is_not_granted_and_denials_stay() {
    for policy in ["process", "fsync"] {
        let node = TestNode::start(ServerLimits::default());
        node.backend
            .update_progress(|kept| (kept.committed, kept.synced) = (0, 0));
        let mut caller = node.client().await;
        caller
            .send_frames(&[check(1, &[policy, "deny", "free"]), check(2, &["deny"])])
            .await;
        if policy == "fsync" {
            assert_eq!(caller.response().await, decisions(2, &[false]));
        }
        node.backend.update_progress(|kept| kept.failed = true);
        let expected = Response {
            id: 1,
            body: ResponseBody::Decisions(vec![
                Err(WireError::StorageFailed),
                Ok(decision(false, 1)),
                Ok(decision(true, 1)),
            ]),
        };
        assert_eq!(caller.response().await, expected, "{policy}");
        if policy == "process" {
            assert_eq!(caller.response().await, decisions(2, &[false]));
        }
    }
}

#[tokio::test]
async fn of_what_too_few_replicas_have_just_the_grants_are_lost() {
    for policy in ["process", "fsync"] {
        let node = TestNode::start(ServerLimits::default());
        node.backend.in_doubt_slots.lock().insert(1);
        let mut caller = node.client().await;
        let asks = [
            (policy, "k"),
            ("deny", "k"),
            (policy, "kk"),
            ("late", "late"),
        ];
        let asks = asks.map(|(policy, key)| ask(policy, key)).to_vec();
        let parts = [asks[..3].to_vec(), asks];
        for (id, asks) in (1..).zip(parts) {
            node.backend.open_gate("late");
            caller
                .send_frames(&[request(id, RequestBody::Check(asks))])
                .await;
            let answer = caller.response().await;
            let ResponseBody::Decisions(decided) = answer.body else {
                panic!("{answer:?}");
            };
            let expected = [
                Err(WireError::ResponseLost),
                Ok(decision(false, 1)),
                Ok(decision(true, 2)),
            ];
            assert_eq!((answer.id, &decided[..3]), (id, &expected[..]), "{policy}");
        }
        // A command of slot 0, which is kept, and then is not.
        for expected in [
            ResponseBody::Done,
            ResponseBody::Failed(WireError::ResponseLost),
        ] {
            let target = ask("free", "k").target;
            caller
                .send_frames(&[request(9, RequestBody::Reset { target })])
                .await;
            assert_eq!(caller.response().await.body, expected);
            node.backend.in_doubt_slots.lock().insert(0);
        }
        assert_eq!(*node.backend.late_errors.lock(), 2, "a reset is no check");
    }
}

#[tokio::test]
async fn who_has_no_certificate_checks_and_resets_no_key() {
    let node = TestNode::start(ServerLimits::default());
    let anonymous = Credentials::anonymous(&node.authority).unwrap();
    let config = client_config(&anonymous, ALPN_CLIENT).unwrap();
    let mut caller = TestClient::handshake(node.try_connect(config).await.unwrap()).await;
    let target = ask("free", "k").target;
    let reset = request(1, RequestBody::Reset { target });
    caller.send_frames(&[reset, check(2, &["free"])]).await;
    let needed = "client".to_owned();
    let refused = failed(1, WireError::RoleRefused { needed });
    assert_eq!(caller.response().await, refused);
    assert_eq!(caller.response().await, decisions(2, &[true]));
    assert!(node.backend.commands().is_empty());
}

#[tokio::test]
async fn a_request_whose_time_has_passed_is_not_counted() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.update_progress(|kept| kept.committed = 0);
    let mut caller = node.client().await;
    let late = |id, deadline_ms| Request {
        deadline_ms,
        ..check(id, &["free"])
    };
    caller
        .send_frames(&[late(1, 0), late(2, 1), check(3, &["process"])])
        .await;
    // The stream waits for the commit of 3 while these arrive and 50 ms pass.
    node.backend.wait_for_batch(2).await;
    caller
        .send_frames(&[late(4, 49), late(5, 50), late(6, 51)])
        .await;
    caller.finish().await;
    advance_ms(50);
    node.backend.update_progress(|kept| kept.committed = 1);
    let expected = [
        failed(1, WireError::DeadlineExceeded),
        decisions(2, &[true]),
        decisions(3, &[true]),
        failed(4, WireError::DeadlineExceeded),
        failed(5, WireError::DeadlineExceeded),
        decisions(6, &[true]),
    ];
    for expected in expected {
        assert_eq!(caller.response().await, expected);
    }
    assert_eq!(*node.backend.batches.lock(), [2, 1]);
}

#[tokio::test]
async fn a_batch_of_the_largest_size_is_taken_and_a_larger_one_is_not() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    caller
        .send_frames(&[check(1, &["free"; MAX_BATCH_SIZE])])
        .await;
    assert_eq!(
        caller.response().await,
        decisions(1, &[true; MAX_BATCH_SIZE])
    );
    caller
        .send_frames(&[
            check(2, &vec!["free"; MAX_BATCH_SIZE + 1]),
            check(3, &["deny"]),
        ])
        .await;
    let too_large = WireError::BatchTooLarge {
        items: 1025,
        max: 1024,
    };
    assert_eq!(caller.response().await, failed(2, too_large));
    assert_eq!(caller.response().await, decisions(3, &[false]));
}

#[tokio::test]
async fn errors_with_long_texts_still_fit_in_an_answer() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    let refused = |name| CheckRequest {
        target: PolicyKey {
            policy: PolicyRef::Inline {
                name,
                limits: vec![],
            },
            key: "",
        },
        cost: 1,
    };
    for (asks, told) in [(2, true), (1000, false)] {
        let mut asks = vec![refused("a-name-of-its-own-choice"); asks];
        asks.push(ask("process", "k"));
        caller
            .send_frames(&[request(1, RequestBody::Check(asks))])
            .await;
        let ResponseBody::Decisions(answers) = caller.response().await.body else {
            panic!("not decisions");
        };
        let Some((last, errors)) = answers.split_last() else {
            panic!("no answers");
        };
        assert_eq!(last, &Ok(decision(true, 1)));
        for error in errors {
            let Err(WireError::InvalidInlineLimit { name, reason }) = error else {
                panic!("{error:?}");
            };
            assert_eq!((name.is_empty(), reason.is_empty()), (!told, !told));
        }
    }
}

#[tokio::test]
async fn requests_behind_the_hello_and_on_other_streams_are_served() {
    let node = TestNode::start_on(ServerLimits::default(), 3);
    for _ in 0..12 {
        let mut first = node.client().await;
        let mut second = TestClient::open(first.connection.clone()).await;
        second.send_frames(&[check(1, &["free"])]).await;
        first.send_frames(&[check(1, &["deny"])]).await;
        assert_eq!(second.response().await, decisions(1, &[true]));
        assert_eq!(first.response().await, decisions(1, &[false]));
    }
}

#[tokio::test]
async fn requests_are_timed_from_their_arrival_until_what_they_wait_for_is_there() {
    let node = TestNode::start(ServerLimits::default());
    node.backend
        .update_progress(|kept| (kept.committed, kept.synced) = (0, 0));
    let mut caller = node.client().await;
    caller
        .send_frames(&[check(1, &["process", "free"]), check(2, &["deny"])])
        .await;
    node.backend.wait_for_batch(3).await;
    advance_ms(50);
    node.backend.update_progress(|kept| kept.committed = 1);
    for id in [1, 2] {
        assert_eq!(caller.response().await.id, id);
    }
    caller.send_frames(&[check(3, &["fsync"])]).await;
    node.backend.wait_for_batch(1).await;
    advance_ms(200);
    node.backend.update_progress(|kept| kept.synced = 1);
    assert_eq!(caller.response().await.id, 3);
    let hanging = request(4, RequestBody::ReplicaRoutes { known: 7 });
    caller
        .send_frames(&[hanging, check(5, &["late", "free"])])
        .await;
    node.backend.wait_for_batch(2).await;
    advance_ms(700);
    for (id, gate) in [(4, "routes"), (5, "k")] {
        node.backend.open_gate(gate);
        assert_eq!(caller.response().await.id, id);
    }
    let mut expected = HistogramSnapshot::default().counts;
    // Up to 100 ms, 500 ms and 1 s.
    (expected[13], expected[14], expected[15]) = (2, 1, 1);
    assert_eq!(node.server.timings().quic.snapshot().counts, expected);
}
