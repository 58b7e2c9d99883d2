//! Each check counts once, by the result that its caller gets.

use std::time::Duration;

use ratelimit_core::protocol::admin::{CheckCounts, FailureReason, LatencyBucket};
use ratelimit_core::protocol::client::{PolicyRef, ReservationTerms, WireDecision, WireSource};
use ratelimit_core::protocol::error::{KeyRefusal, QueueScope, WireError};
use ratelimit_engine::{CheckMode, OWNER_UNREACHABLE};

use super::*;
use crate::Dispatcher;
use crate::admission::OVERLOADED;
use crate::dispatch::activity::{CallerOutcome, CheckPolicies, Frontend};
use crate::dispatch::poll_once;

const LONG: Duration = Duration::from_secs(3600);

/// Takes the counts, as `policy allowed/denied/undecided`, and the number of latencies.
fn take(dispatcher: &Dispatcher) -> (Vec<String>, u64) {
    let sample = dispatcher.recorder().take_activity();
    let mut total = CheckCounts::default();
    let mut lines = Vec::new();
    for policy in sample.policies {
        let name = policy.policy;
        let it = policy.checks;
        total += it;
        lines.push(format!(
            "{name} {}/{}/{}",
            it.allowed,
            it.denied,
            it.degraded + it.failed
        ));
    }
    assert_eq!(sample.checks, total);
    (
        lines,
        sample.latencies.iter().map(|bucket| bucket.requests).sum(),
    )
}

#[test]
fn made_up_names_share_one_label_and_crowd_out_no_policy() {
    let dispatcher = idle_dispatcher();
    let reject = |name: &str, error: &WireError| {
        let mut check = single_check("api", "k");
        check.target.policy = PolicyRef::Named(name);
        dispatcher
            .recorder()
            .record_rejection(&CheckPolicies::of([&check]), error);
    };
    let unknown = WireError::UnknownPolicy {
        name: String::new(),
    };
    for n in 0..20_000 {
        reject(&n.to_string(), &unknown);
    }
    reject("not-validated", &OVERLOADED);
    dispatcher.recorder().record_unread();
    reject("api", &OVERLOADED);

    // A scrape takes nothing from the next sample.
    let totals = dispatcher.policies(|it| dispatcher.recorder().activity().totals(it));
    assert_eq!(totals.keys().collect::<Vec<_>>(), ["(unknown)", "api"]);
    assert_eq!(take(&dispatcher).0, ["(unknown) 0/0/20002", "api 0/0/1"]);
}

#[tokio::test]
async fn a_quic_callers_tally_equals_the_nodes() {
    let queue_full = |scope| WireError::QueueFull { scope };
    let cause = KeyRefusal::MaxKeys;
    let node = TestNode::start(ServerLimits::default());
    let mut client = node.client().await;
    for (error, reason) in [
        (
            WireError::UnknownPolicy { name: "p".into() },
            Some("unknown_policy"),
        ),
        (
            WireError::InlineLimitsDisabled,
            Some("inline_limits_disabled"),
        ),
        (WireError::NewKeyRefused { cause }, Some("new_key_refused")),
        (queue_full(QueueScope::Caller), Some("queue_full")),
        (queue_full(QueueScope::Node), Some("queue_full")),
        (OVERLOADED, Some("overloaded")),
        (WireError::DeadlineExceeded, Some("timeout")),
        (OWNER_UNREACHABLE, Some("unavailable")),
        (WireError::StorageFailed, Some("unavailable")),
        (WireError::Internal, Some("internal")),
        (WireError::KeyEmpty, None),
        (WireError::CostAboveLimit { cost: 2, limit: 1 }, None),
        (queue_full(QueueScope::Key), None),
        // The policy has no concurrency limit, so this concerns one key.
        (WireError::ReservationRequired, None),
    ] {
        node.backend.script("p", Script::Fail(error.clone()));
        let peek = request(2, RequestBody::Peek(vec![single_check("p", "k")]));
        client.send_frames(&[check(1, &["p"]), peek]).await;
        for response in client.responses(2).await {
            assert_eq!(
                response.body,
                ResponseBody::Decisions(vec![Err(error.clone())])
            );
        }

        let sample = node.dispatcher.recorder().take_activity();
        let counted = sample
            .policies
            .first()
            .and_then(|it| it.failures.main_reason());
        assert_eq!(counted.map(FailureReason::as_str), reason, "{error}");
        assert_eq!(sample.checks.failed, u64::from(reason.is_some()), "{error}");
    }
}

#[test]
fn a_latency_is_reported_at_most_a_tenth_too_high() {
    let dispatcher = idle_dispatcher();
    let recorder = dispatcher.recorder().activity();
    let policies = CheckPolicies::of(&[single_check("api", "k")]);
    let requests = [(&policies, [CallerOutcome::Allowed]); 3];
    let reported = |us| {
        let latency = Duration::from_micros(us);
        recorder.record(Frontend::Http, None, requests, Some(latency), |_| false);
        dispatcher.recorder().take_activity().latencies
    };
    let bucket = |up_to_us| LatencyBucket {
        up_to_us,
        requests: 3,
    };
    assert_eq!(reported(26_000), [bucket(26_000)]);
    assert_eq!(reported(0), [bucket(10)]);
    assert_eq!(reported(u64::MAX), [bucket(100_000_000)]);

    // Just above a bound is the worst case.
    let mut us = 11;
    while us <= 100_000_000 {
        let bound = reported(us)[0].up_to_us;
        assert!((us..=us + us / 10).contains(&bound), "{bound} for {us}");
        us = bound + 1;
    }
}

#[test]
fn a_would_be_denial_is_also_allowed_unless_it_is_degraded() {
    let grant = fake_backend::decision(true, 1);
    let would_be_denial = WireDecision {
        shadow_denied: true,
        ..grant.clone()
    };
    let degraded = WireDecision {
        source: WireSource::Degraded,
        ..would_be_denial.clone()
    };
    let results = [grant, would_be_denial, degraded].map(Ok);
    let checks = ["a", "b", "c"].map(|key| single_check("api", key));

    let dispatcher = idle_dispatcher();
    let recorder = dispatcher.recorder().activity();
    let outcomes = results.iter().map(CallerOutcome::of);
    let policies = CheckPolicies::of(&checks);
    recorder.record(Frontend::Http, None, [(&policies, outcomes)], None, |_| {
        false
    });

    let expected = CheckCounts {
        allowed: 2,
        denied: 0,
        degraded: 1,
        failed: 0,
        shadow_denied: 1,
        from_memory: 0,
    };
    let sample = dispatcher.recorder().take_activity();
    assert_eq!(sample.checks, expected);
    assert_eq!(sample.policies[0].checks, expected);
    assert_eq!(expected.total(), 3);
}

fn reserve(policy: &'static str) -> RequestBody<'static> {
    RequestBody::Reserve {
        check: single_check(policy, "k"),
        terms: ReservationTerms {
            ttl_ms: Some(1000),
            id: 1,
            idempotency_key: None,
        },
        if_needed: false,
    }
}

#[tokio::test]
async fn checks_count_by_their_final_result_on_every_frontend() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deny", Script::Deny);
    node.backend.script("process", Script::GrantAfterWrite);
    node.backend.script("open", Script::GrantAfterSync);
    node.backend.script("deferred", Script::Defer);
    node.backend
        .script("degraded", Script::Fail(OWNER_UNREACHABLE));
    node.backend
        .script("lost", Script::Fail(WireError::ResponseLost));
    node.backend.script("failed-open", Script::GrantDegraded);
    node.backend.fail_open("open");
    let dispatcher = &node.dispatcher;
    node.backend.open_gate("k");
    // The grants of `process` and `open` do not reach a quorum.
    node.backend.in_doubt_slots.lock().insert(0);
    let immediate = ["free", "free", "deny", "unknown", "degraded", "failed-open"];
    let delayed = ["deferred", "free", "process", "open", "lost"];
    let expected = [
        "(unknown) 0/0/1",
        "deferred 1/0/0",
        "degraded 0/0/1",
        "deny 0/1/0",
        "failed-open 0/0/1",
        "free 3/0/0",
        "lost 0/0/1",
        "open 0/0/1",
        "process 0/0/1",
    ];
    let expected = (expected.map(String::from).to_vec(), 2);

    for policies in [&immediate[..], &delayed] {
        let checks: Vec<_> = policies.iter().map(|it| single_check(it, "k")).collect();
        dispatcher.decide(&checks, CheckMode::Consume, LONG).await;
        dispatcher.decide(&checks, CheckMode::Peek, LONG).await;
    }
    assert_eq!(take(dispatcher), expected);

    let mut client = node.client().await;
    let peek = request(3, RequestBody::Peek(vec![single_check("free", "k")]));
    client
        .send_frames(&[check(1, &immediate), check(2, &delayed), peek])
        .await;
    client.responses(3).await;
    assert_eq!(take(dispatcher), expected);
}

#[tokio::test]
async fn a_charge_is_allowed_or_undecided_but_never_denied() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deny", Script::Deny);
    node.backend.script("failed-open", Script::GrantDegraded);
    let dispatcher = &node.dispatcher;
    for policy in ["deny", "failed-open"] {
        let charge = RequestBody::Charge(single_check(policy, "k"));
        dispatcher.command(&charge, LONG).await;
    }
    assert_eq!(take(dispatcher).0, ["deny 1/0/0", "failed-open 0/0/1"]);
}

#[tokio::test]
async fn shed_and_expired_checks_fail_and_have_no_latency() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 1,
        ..ServerLimits::default()
    });
    node.backend.script("deny", Script::Deny);
    node.backend.script("open", Script::GrantAfterSync);
    node.backend.fail_open("open");
    let dispatcher = &node.dispatcher;
    let mut client = node.client().await;
    let mut expired = check(1, &["free"]);
    expired.deadline_ms = 0;
    client.send_frames(&[expired]).await;
    client.response().await;

    let _permit = dispatcher.admission().track_in_flight(1);
    let requests = [check(2, &["deny", "deny"]), request(3, reserve("open"))];
    client.send_frames(&requests).await;
    client.responses(2).await;
    let checks = [single_check("deny", "k")];
    dispatcher.decide(&checks, CheckMode::Consume, LONG).await;
    dispatcher.command(&reserve("open"), LONG).await;
    let (counts, latencies) = take(dispatcher);
    assert_eq!(counts, ["deny 0/0/3", "free 0/0/1", "open 0/0/2"]);
    assert_eq!(latencies, 0);
}

#[tokio::test]
async fn a_check_whose_caller_hangs_up_is_not_counted() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("deferred", Script::Defer);
    let dispatcher = &node.dispatcher;
    let checks = [single_check("deferred", "k")];
    let call = dispatcher.decide(&checks, CheckMode::Consume, LONG);
    assert_eq!(poll_once(call).await, None);
    assert_eq!(take(dispatcher), (Vec::new(), 0));

    let mut client = node.client().await;
    client
        .send_frames(&[check(1, &["deferred", "deferred"])])
        .await;
    node.backend.wait_for_batch(2).await;
    client.connection.close(VarInt::from_u32(0), b"");
    while dispatcher.admission().request_permits() > 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(take(dispatcher), (Vec::new(), 0));
}

#[tokio::test]
async fn checks_that_another_node_relays_are_not_counted() {
    let node = TestNode::start(ServerLimits::default());
    node.backend.script("fsync", Script::GrantAfterSync);
    node.backend
        .script("degraded", Script::Fail(OWNER_UNREACHABLE));
    let connection = node.try_connect(node.config(Role::Node, ALPN_CLIENT)).await;
    let mut peer = TestClient::handshake(connection.unwrap()).await;
    let requests = [check(1, &["free", "degraded"]), check(2, &["fsync"])];
    peer.send_frames(&requests).await;
    peer.responses(2).await;
    assert_eq!(take(&node.dispatcher), (Vec::new(), 0));
}
