//! Which requests end up among a key's recent denials, and with which cause.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::PolicyFile;
use ratelimit_core::policy::{KeyOverride, RawLimit};
use ratelimit_core::protocol::admin::DenialKind;
use ratelimit_core::protocol::client::{
    CheckRequest, Namespace, PolicyKey, PolicyRef, RequestBody, ReservationTerms, WaitContext,
    WaitRequest, WaiterKind,
};
use ratelimit_core::protocol::error::WireError;

use crate::storage::memory::MemoryStore;
use crate::test_util::open_on;
use crate::{CheckMode, Engine, OnEvicted};

const POLICIES: &str = r#"
allow_inline_limits = true

[policy.api]
limits = ["2/hour", "100/day"]
override = { mallory = "blocked" }

[policy.login]
limit = "1/hour"
block_for = "1day"

[policy.new]
limit = "1/hour"
shadow = true
"#;

fn open() -> Arc<Engine> {
    let policies = PolicyFile::parse("limits.toml", POLICIES).unwrap().value;
    open_on(&Arc::new(MemoryStore::new()), &policies)
}

fn decide(engine: &Engine, requests: &[CheckRequest<'_>], mode: CheckMode) {
    engine.check_batch(requests, mode, OnEvicted::Load, &mut Vec::new());
}

fn check(engine: &Engine, policy: &str, key: &str, times: usize) {
    let requests = vec![CheckRequest::named(policy, key, 1); times];
    decide(engine, &requests, CheckMode::Consume);
}

fn execute(engine: &Engine, command: &RequestBody<'_>) {
    let response = engine
        .commands()
        .execute(command, OnEvicted::Load)
        .unwrap()
        .body;
    response.into_result().unwrap();
}

/// The key's counts by cause, as in `3 over the limit 2/hour`. A test may run into another minute.
fn recorded(engine: &Engine, policy: &str, key: &str) -> Vec<String> {
    let mut counts = BTreeMap::new();
    for minute in engine.denials(policy, key).unwrap().minutes {
        *counts.entry((minute.kind, minute.cause)).or_insert(0) += minute.count;
    }
    let describe = |((kind, cause), count)| match kind {
        DenialKind::Enforced => format!("{count} {cause}"),
        DenialKind::Shadow => format!("{count} would-be {cause}"),
    };
    counts.into_iter().map(describe).collect()
}

#[tokio::test]
async fn each_denial_is_recorded_with_its_cause() {
    let engine = open();
    check(&engine, "api", "alice", 5);
    let target = PolicyKey::named("api", "alice");
    let value = KeyOverride::blocked();
    execute(&engine, &RequestBody::SetOverride { target, value });
    check(&engine, "api", "alice", 1);
    let expected = ["3 over the limit 2/hour", "1 blocked by an admin"];
    assert_eq!(recorded(&engine, "api", "alice"), expected);

    check(&engine, "login", "alice", 4);
    let expected = [
        "1 over the limit 1/hour",
        "2 blocked automatically after exceeding a limit",
    ];
    assert_eq!(recorded(&engine, "login", "alice"), expected);

    check(&engine, "new", "alice", 3);
    let expected = ["2 would-be over the limit 1/hour"];
    assert_eq!(recorded(&engine, "new", "alice"), expected);
}

#[tokio::test]
async fn the_most_requested_keys_count_no_would_be_denial_as_denied() {
    let engine = open();
    for (policy, has_denials) in [("api", true), ("new", false)] {
        // Enough for the sampling to see the key.
        check(&engine, policy, "alice", 5000);
        let requested = engine.hot_keys(Some(policy)).unwrap().requested;
        assert_eq!(requested[0].denied > 0, has_denials, "{policy}");
    }
}

#[tokio::test]
async fn a_block_in_the_policy_file_is_recorded_even_without_the_owner() {
    let engine = open();
    check(&engine, "api", "mallory", 1);
    for key in ["mallory", "alice"] {
        drop(engine.owner_unreachable(&CheckRequest::named("api", key, 1)));
    }
    let expected = ["2 blocked by the policy file"];
    assert_eq!(recorded(&engine, "api", "mallory"), expected);
    assert_eq!(recorded(&engine, "api", "alice"), [""; 0]);
}

#[tokio::test]
async fn reservations_leases_and_excessive_costs_are_recorded_but_no_peeks_or_charges() {
    let engine = open();
    let request = |cost| CheckRequest::named("api", "alice", cost);
    execute(&engine, &RequestBody::Charge(request(50)));
    execute(&engine, &RequestBody::Charge(request(1)));
    decide(&engine, &[request(1), request(3)], CheckMode::Peek);
    assert_eq!(recorded(&engine, "api", "alice"), [""; 0]);

    let terms = ReservationTerms {
        ttl_ms: Some(60_000),
        id: 1,
        idempotency_key: None,
    };
    let check = request(1);
    execute(
        &engine,
        &RequestBody::Reserve {
            check,
            terms,
            if_needed: false,
        },
    );
    let check = request(1);
    execute(&engine, &RequestBody::Lease { check, want: 2 });
    decide(&engine, &[request(3)], CheckMode::Consume);
    assert_eq!(
        recorded(&engine, "api", "alice"),
        ["3 over the limit 2/hour"]
    );
}

#[tokio::test]
async fn a_waiter_is_recorded_only_when_its_call_gives_up() {
    let engine = open();
    check(&engine, "api", "alice", 2);
    let wait = async |kind, max_wait| {
        let request = WaitRequest::new(CheckRequest::named("api", "alice", 1), None, max_wait);
        let context = WaitContext {
            kind,
            ..WaitContext::NEW
        };
        let waiting = engine.wait(&request, context);
        let answer = tokio::time::timeout(Duration::from_millis(10), waiting).await;
        answer.is_ok()
    };

    assert!(wait(WaiterKind::WillRetry, Duration::ZERO).await);
    assert!(!wait(WaiterKind::Single, Duration::from_secs(7200)).await);
    assert_eq!(recorded(&engine, "api", "alice"), [""; 0]);

    for kind in [WaiterKind::Single, WaiterKind::Atomic] {
        assert!(wait(kind, Duration::ZERO).await);
    }
    assert_eq!(
        recorded(&engine, "api", "alice"),
        ["2 over the limit 2/hour"]
    );
}

#[tokio::test]
async fn the_addresses_of_one_network_share_their_denials() {
    let engine = open();
    check(&engine, "api", "2001:db8::1", 3);
    check(&engine, "api", "2001:db8::2", 1);
    for key in ["2001:db8::3", "2001:db8::/64"] {
        assert_eq!(recorded(&engine, "api", key), ["2 over the limit 2/hour"]);
        assert_eq!(engine.denials("api", key).unwrap().key, "2001:db8::/64");
    }
    let most_denied = engine.hot_keys(None).unwrap().denied;
    assert_eq!(most_denied[0].key, "2001:db8::/64");
}

#[tokio::test]
async fn an_inline_policy_is_looked_up_by_its_full_name_and_an_unknown_one_is_an_error() {
    let engine = open();
    let policy = PolicyRef::Inline {
        namespace: Namespace::Redis,
        name: "throttle",
        limits: vec![RawLimit::window(1, 3_600_000)],
    };
    let target = PolicyKey { policy, key: "bob" };
    let requests = vec![CheckRequest::new(target, 1); 2];
    decide(&engine, &requests, CheckMode::Consume);
    let expected = ["1 over the limit 1/hour"];
    assert_eq!(recorded(&engine, "redis/throttle", "bob"), expected);
    assert_eq!(recorded(&engine, "http/throttle", "bob"), [""; 0]);

    let name = "throttle".to_owned();
    let unknown = Some(WireError::UnknownPolicy { name });
    assert_eq!(engine.denials("throttle", "bob").err(), unknown);
    assert_eq!(engine.hot_keys(Some("throttle")).err(), unknown);
}
