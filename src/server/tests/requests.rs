//! How QUIC requests are batched, held until they are durable, and rejected.

use ratelimit_core::policy::OverrideLayer;
use ratelimit_core::protocol::client::{
    CheckRequest, Cleared, EarlyDecision, MAX_BATCH_SIZE, Namespace, PolicyKey, PolicyRef, Request,
    RequestBody, Response, ResponseBody,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::decode;
use ratelimit_core::protocol::hello::ALPN_CLIENT;
use ratelimit_core::protocol::listing::{ListFilter, ListRequest, OverrideFilter};
use ratelimit_core::telemetry::HistogramSnapshot;
use ratelimit_core::types::Role;
use ratelimit_transport::endpoint::{UdpOptions, client_config};

use super::fake_backend::{Script, decision};
use super::{TestClient, TestNode, advance_ms, check, request, single_check};
use crate::ServerLimits;
use crate::dispatch::activity::Frontend;

/// A reset that a client certificate permits.
fn inline_reset(name: &'static str) -> RequestBody<'static> {
    let policy = PolicyRef::with_unknown_limits(Namespace::Native, name);
    let target = PolicyKey { policy, key: "k" };
    RequestBody::Reset { target }
}

fn decisions(id: u64, allowed: &[bool]) -> Response {
    let results = allowed.iter().map(|allowed| Ok(decision(*allowed, 1)));
    Response {
        id,
        body: ResponseBody::Decisions(results.collect()),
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
    node.backend.script("deny", Script::Deny);
    node.backend.script("process", Script::GrantAfterWrite);
    let mut client = node.client().await;
    // Their responses must fit in one packet.
    let requests: Vec<_> = (0..15)
        .map(|id| check(id, &["process", "deny", "free"]))
        .collect();
    client.send_frames(&requests).await;
    let chunk = client.recv.read_chunk(usize::MAX, true).await;
    client.buffer.push(&chunk.unwrap().unwrap().bytes);
    for id in 0..15 {
        let frame = client
            .buffer
            .take()
            .unwrap()
            .expect("all responses arrive in one chunk");
        assert_eq!(
            decode::<Response>(frame),
            Ok(decisions(id, &[true, false, true]))
        );
    }
    assert_eq!(*node.backend.batches.lock(), [45]);
}

#[tokio::test]
async fn checks_peeks_and_commands_of_one_batch_get_their_own_responses() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deny", Script::Deny);
    node.backend.script("fsync", Script::GrantAfterSync);
    let mut client = node.client().await;
    client
        .send_frames(&[
            check(1, &["free"]),
            request(
                2,
                RequestBody::Peek(vec![single_check("deny", "k"), single_check("fsync", "k")]),
            ),
            request(3, inline_reset("fsync")),
            check(4, &["deny"]),
            request(5, RequestBody::Check(vec![])),
        ])
        .await;
    let done = Response {
        id: 3,
        body: ResponseBody::Cleared(Cleared::NOTHING),
    };
    let expected = [
        decisions(1, &[true]),
        decisions(2, &[false, true]),
        done,
        decisions(4, &[false]),
        decisions(5, &[]),
    ];
    assert_eq!(client.responses(5).await, expected);
    assert_eq!(*node.backend.batches.lock(), [2]);
}

#[tokio::test]
async fn response_that_waits_for_fsync_does_not_delay_others() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deny", Script::Deny);
    node.backend.script("process", Script::GrantAfterWrite);
    node.backend.script("fsync", Script::GrantAfterSync);
    node.backend.update_progress(|progress| progress.synced = 0);
    let mut client = node.client().await;
    client
        .send_frames(&[check(1, &["fsync", "deny"]), check(2, &["free"])])
        .await;
    assert_eq!(client.response().await, decisions(2, &[true]));
    client.send_frames(&[check(3, &["process"])]).await;
    assert_eq!(client.response().await, decisions(3, &[true]));
    client
        .send_frames(&[check(4, &["fsync"]), check(5, &["deny"])])
        .await;
    assert_eq!(client.response().await, decisions(5, &[false]));
    node.backend.update_progress(|progress| progress.synced = 1);
    let expected = [decisions(1, &[true, false]), decisions(4, &[true])];
    assert_eq!(client.responses(2).await, expected);
}

#[tokio::test]
async fn slot_that_waits_for_its_replicas_delays_neither_its_frame_nor_its_stream() {
    for policy in ["process", "fsync"] {
        let node = TestNode::start(ServerLimits {
            max_in_flight: 2,
            ..ServerLimits::default()
        });
        node.backend.script("process", Script::GrantAfterWrite);
        node.backend.script("fsync", Script::GrantAfterSync);
        node.backend.stalled_slots.lock().insert(2);
        let mut client = node.client().await;
        let checks = vec![single_check(policy, "2:k"), single_check(policy, "k")];
        client
            .send_frames(&[request(1, RequestBody::Check(checks))])
            .await;
        let index = 1;
        let result = Ok(decision(true, 1));
        let body = ResponseBody::EarlyDecisions(vec![EarlyDecision { index, result }]);
        assert_eq!(client.read_frame().await, Ok(Response { id: 1, body }));
        // The early decision no longer counts as in flight.
        client.send_frames(&[check(2, &[policy])]).await;
        assert_eq!(client.response().await, decisions(2, &[true]));
        node.backend.stalled_slots.lock().clear();
        node.backend.update_progress(|_| ());
        let both = [3, 1].map(|limit| Ok(decision(true, limit))).to_vec();
        assert_eq!(client.response().await.body, ResponseBody::Decisions(both));
    }
}

#[tokio::test]
async fn storage_failure_withholds_grants_but_not_denials() {
    for policy in ["process", "fsync"] {
        let node = TestNode::start(ServerLimits::default());
        node.backend.script("deny", Script::Deny);
        node.backend.script("process", Script::GrantAfterWrite);
        node.backend.script("fsync", Script::GrantAfterSync);
        node.backend
            .update_progress(|progress| (progress.committed, progress.synced) = (0, 0));
        let mut client = node.client().await;
        client
            .send_frames(&[check(1, &[policy, "deny", "free"]), check(2, &["deny"])])
            .await;
        if policy == "fsync" {
            assert_eq!(client.response().await, decisions(2, &[false]));
        }
        node.backend
            .update_progress(|progress| progress.failed = true);
        let expected = Response {
            id: 1,
            body: ResponseBody::Decisions(vec![
                Err(WireError::StorageFailed),
                Ok(decision(false, 1)),
                Ok(decision(true, 1)),
            ]),
        };
        assert_eq!(client.response().await, expected, "{policy}");
        if policy == "process" {
            assert_eq!(client.response().await, decisions(2, &[false]));
        }
    }
}

#[tokio::test]
async fn only_grants_in_slots_without_quorum_are_withheld() {
    for policy in ["process", "fsync"] {
        let node = TestNode::start(ServerLimits::default());
        node.backend.script("deny", Script::Deny);
        node.backend.script("process", Script::GrantAfterWrite);
        node.backend.script("fsync", Script::GrantAfterSync);
        node.backend.script("deferred", Script::Defer);
        node.backend.in_doubt_slots.lock().insert(1);
        let mut client = node.client().await;
        let checks = [
            (policy, "1:k"),
            ("deny", "1:k"),
            (policy, "kk"),
            ("deferred", "deferred"),
        ];
        let checks = checks
            .map(|(policy, key)| single_check(policy, key))
            .to_vec();
        let parts = [checks[..3].to_vec(), checks];
        for (id, checks) in (1..).zip(parts) {
            node.backend.open_gate("deferred");
            client
                .send_frames(&[request(id, RequestBody::Check(checks))])
                .await;
            let response = client.response().await;
            let ResponseBody::Decisions(results) = response.body else {
                panic!("{response:?}");
            };
            let expected = [
                Err(WireError::ResponseLost),
                Ok(decision(false, 3)),
                Ok(decision(true, 2)),
            ];
            assert_eq!(
                (response.id, &results[..3]),
                (id, &expected[..]),
                "{policy}"
            );
        }
        // A command in slot 0, first with a quorum and then without.
        for expected in [
            ResponseBody::Cleared(Cleared::NOTHING),
            ResponseBody::Failed(WireError::ResponseLost),
        ] {
            client
                .send_frames(&[request(9, inline_reset(policy))])
                .await;
            assert_eq!(client.response().await.body, expected);
            node.backend.in_doubt_slots.lock().insert(0);
        }
        assert_eq!(
            *node.backend.late_errors.lock(),
            2,
            "a reset is not a check"
        );
    }
}

#[tokio::test]
async fn client_may_not_use_the_inline_policies_of_other_frontends() {
    let node = TestNode::start(ServerLimits::default());
    let mut client = node.client().await;
    let target = PolicyKey {
        policy: PolicyRef::with_unknown_limits(Namespace::Http, "login"),
        key: "k",
    };
    let foreign = CheckRequest::new(target.clone(), 1);
    for body in [
        RequestBody::Check(vec![single_check("free", "k"), foreign.clone()]),
        RequestBody::Peek(vec![foreign]),
        RequestBody::RefundOldest { target, cost: 1 },
    ] {
        client.send_frames(&[request(1, body)]).await;
        let needed = "admin".to_owned();
        let refused = failed(1, WireError::RoleRefused { needed });
        assert_eq!(client.response().await, refused);
    }
    assert!(node.backend.commands().is_empty());
}

#[tokio::test]
async fn overrides_setting_usage_and_resets_of_configured_policies_need_the_admin_role() {
    let node = TestNode::start(ServerLimits::default());
    let anonymous = node.authority.anonymous_credentials().unwrap();
    let target = || single_check("free", "k").target;
    let commands = [
        RequestBody::SetOverride {
            target: target(),
            value: ratelimit_core::policy::KeyOverride::blocked(),
        },
        RequestBody::DeleteOverride {
            target: target(),
            layer: OverrideLayer::Block,
        },
        RequestBody::Reset { target: target() },
        RequestBody::GetOverride { target: target() },
        RequestBody::List(ListRequest {
            filter: ListFilter::Overrides(OverrideFilter::default()),
            cursor: None,
        }),
        RequestBody::SetUsage {
            target: target(),
            used: vec![Some(0)],
            literal: false,
        },
    ];
    for (config, is_allowed) in [
        (
            client_config(&anonymous, ALPN_CLIENT, UdpOptions::default()).unwrap(),
            false,
        ),
        (node.config(Role::Client, ALPN_CLIENT), false),
        (node.config(Role::Admin, ALPN_CLIENT), true),
        (node.config(Role::Node, ALPN_CLIENT), true),
    ] {
        let mut client = TestClient::handshake(node.try_connect(config).await.unwrap()).await;
        for body in &commands {
            let executed = node.backend.commands().len();
            client.send_frames(&[request(1, body.clone())]).await;
            let needed = "admin".to_owned();
            let refused = failed(1, WireError::RoleRefused { needed });
            assert_eq!(client.response().await != refused, is_allowed, "{body:?}");
            assert_eq!(node.backend.commands().len() > executed, is_allowed);
        }
    }
}

#[tokio::test]
async fn only_nodes_may_refund_a_configured_policy_without_naming_the_grant() {
    let node = TestNode::start(ServerLimits::default());
    let refund = RequestBody::RefundOldest {
        target: single_check("free", "k").target,
        cost: 1,
    };
    for role in Role::ALL {
        let config = node.config(role, ALPN_CLIENT);
        let mut client = TestClient::handshake(node.try_connect(config).await.unwrap()).await;
        client.send_frames(&[request(1, refund.clone())]).await;
        let expected = match role {
            Role::Node => ResponseBody::Refunded { permits: 1 },
            _ => ResponseBody::Failed(WireError::RoleRefused {
                needed: "node".to_owned(),
            }),
        };
        assert_eq!(client.response().await.body, expected, "{role}");
    }
    assert_eq!(node.backend.commands().len(), 1);
}

#[tokio::test]
async fn expired_request_is_not_counted() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("process", Script::GrantAfterWrite);
    node.backend
        .update_progress(|progress| progress.committed = 0);
    let mut client = node.client().await;
    let with_deadline = |id, deadline_ms| Request {
        deadline_ms,
        ..check(id, &["free"])
    };
    client
        .send_frames(&[
            with_deadline(1, 0),
            with_deadline(2, 1),
            check(3, &["process"]),
        ])
        .await;
    // These arrive, and 50 ms pass, while the stream waits for the commit of request 3.
    node.backend.wait_for_batch(2).await;
    client
        .send_frames(&[
            with_deadline(4, 49),
            with_deadline(5, 50),
            with_deadline(6, 51),
        ])
        .await;
    client.finish().await;
    advance_ms(50);
    node.backend
        .update_progress(|progress| progress.committed = 1);
    let expected = [
        failed(1, WireError::DeadlineExceeded),
        decisions(2, &[true]),
        decisions(3, &[true]),
        failed(4, WireError::DeadlineExceeded),
        failed(5, WireError::DeadlineExceeded),
        decisions(6, &[true]),
    ];
    for expected in expected {
        assert_eq!(client.response().await, expected);
    }
    assert_eq!(*node.backend.batches.lock(), [2, 1]);
}

#[tokio::test]
async fn batch_size_is_limited() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deny", Script::Deny);
    let mut client = node.client().await;
    client
        .send_frames(&[check(1, &["free"; MAX_BATCH_SIZE])])
        .await;
    assert_eq!(
        client.response().await,
        decisions(1, &[true; MAX_BATCH_SIZE])
    );
    client
        .send_frames(&[
            check(2, &vec!["free"; MAX_BATCH_SIZE + 1]),
            check(3, &["deny"]),
        ])
        .await;
    let too_large = WireError::BatchTooLarge {
        items: 1025,
        max: 1024,
    };
    assert_eq!(client.response().await, failed(2, too_large));
    assert_eq!(client.response().await, decisions(3, &[false]));
}

#[tokio::test]
async fn long_error_texts_are_dropped_if_the_response_would_not_fit() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("process", Script::GrantAfterWrite);
    let mut client = node.client().await;
    let invalid = WireError::InvalidInlineLimit {
        name: "a-long-inline-policy-name".to_owned(),
        reason: "a reason that is longer than the limit itself".to_owned(),
    };
    node.backend
        .script("a-long-inline-policy-name", Script::Fail(invalid));
    let refused = |name| {
        CheckRequest::new(
            PolicyKey {
                policy: PolicyRef::Inline {
                    namespace: Namespace::Native,
                    name,
                    limits: vec![],
                },
                key: "",
            },
            1,
        )
    };
    for (checks, has_text) in [(2, true), (1000, false)] {
        let mut checks = vec![refused("a-long-inline-policy-name"); checks];
        checks.push(single_check("process", "k"));
        client
            .send_frames(&[request(1, RequestBody::Check(checks))])
            .await;
        let ResponseBody::Decisions(responses) = client.response().await.body else {
            panic!("not decisions");
        };
        let Some((last, errors)) = responses.split_last() else {
            panic!("no decisions");
        };
        assert_eq!(last, &Ok(decision(true, 1)));
        for error in errors {
            let Err(WireError::InvalidInlineLimit { name, reason }) = error else {
                panic!("{error:?}");
            };
            assert_eq!((name.is_empty(), reason.is_empty()), (!has_text, !has_text));
        }
    }
}

#[tokio::test]
async fn requests_are_served_on_the_hello_stream_and_on_others() {
    let node = TestNode::with_endpoints(ServerLimits::default(), 3);
    node.backend.script("deny", Script::Deny);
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
async fn latency_runs_from_arrival_until_the_response_is_ready() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deny", Script::Deny);
    node.backend.script("process", Script::GrantAfterWrite);
    node.backend.script("fsync", Script::GrantAfterSync);
    node.backend.script("deferred", Script::Defer);
    node.backend
        .update_progress(|progress| (progress.committed, progress.synced) = (0, 0));
    let mut client = node.client().await;
    client
        .send_frames(&[check(1, &["process", "free"]), check(2, &["deny"])])
        .await;
    node.backend.wait_for_batch(3).await;
    advance_ms(50);
    node.backend
        .update_progress(|progress| progress.committed = 1);
    for id in [1, 2] {
        assert_eq!(client.response().await.id, id);
    }
    client.send_frames(&[check(3, &["fsync"])]).await;
    node.backend.wait_for_batch(1).await;
    advance_ms(200);
    node.backend.update_progress(|progress| progress.synced = 1);
    assert_eq!(client.response().await.id, 3);
    let long_poll = request(4, RequestBody::ReplicaRoutes { known_tag: Some(7) });
    client
        .send_frames(&[long_poll, check(5, &["deferred", "free"])])
        .await;
    node.backend.wait_for_batch(2).await;
    advance_ms(700);
    for (id, gate) in [(4, "routes"), (5, "k")] {
        node.backend.open_gate(gate);
        assert_eq!(client.response().await.id, id);
    }
    let mut expected = HistogramSnapshot::default().counts;
    // The buckets up to 50 ms, 250 ms and 1 s.
    (expected[13], expected[15], expected[17]) = (2, 1, 1);
    assert_eq!(
        node.dispatcher
            .recorder()
            .activity()
            .latencies(Frontend::Quic)
            .counts,
        expected
    );
}
