//! Keys that are addresses, and keys that are unlimited or blocked.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::PolicyFile;
use ratelimit_core::policy::{KeyOverride, Limits, PolicySet};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ReservationTerms, ResponseBody, WireBlock, WireDecision,
    WireSource,
};
use ratelimit_core::types::Source;

use crate::response::PendingResponse;
use crate::test_util::{joins, open_engine, options};
use crate::{CheckMode, Engine, Limiter, LimiterOptions, NodeRole, OnEvicted};

const POLICIES: &str = r#"
    [policy.api]
    limit = "2/hour"
    [policy.api.override]
    "172.16.0.0/12" = "5/hour"
    "2001:db8:aa::/48" = "7/hour"
    "partner" = "unlimited"
    "203.0.113.0/24" = "blocked"

    [policy.trial]
    limit = "blocked"
    shadow = true
"#;

fn parse(text: &str) -> PolicySet {
    PolicyFile::parse("f", text).unwrap().value
}

fn limiter(text: &str) -> Limiter {
    Limiter::open(LimiterOptions::in_memory(parse(text))).unwrap()
}

async fn allowed<const N: usize>(limiter: &Limiter, keys: [&str; N]) -> [bool; N] {
    let mut allowed = [false; N];
    for (key, allowed) in keys.into_iter().zip(&mut allowed) {
        *allowed = limiter.check("api", key).await.unwrap().allowed;
    }
    allowed
}

/// A node that has just joined a cluster, and so serves no slot.
fn engine_without_slots() -> Arc<Engine> {
    let policies = parse(POLICIES);
    let owner = open_engine(&options(None, NodeRole::Standalone), &policies).unwrap();
    open_engine(&options(None, joins(&owner)), &policies).unwrap()
}

/// Returns `None` if the check is deferred to the key's owner.
fn decide(engine: &Engine, policy: &str, key: &str, mode: CheckMode) -> Option<WireDecision> {
    let checks = [CheckRequest::named(policy, key, u64::MAX)];
    let mut decisions = Vec::new();
    let deferred = engine.check_batch(&checks, mode, OnEvicted::Defer, &mut decisions);
    let pending = decisions.pop().filter(|_| deferred.is_empty())?;
    assert_eq!(pending.barrier, None);
    Some(pending.decision.unwrap())
}

#[tokio::test]
async fn the_addresses_of_one_client_share_a_budget() {
    let limiter = limiter(POLICIES);
    let one_network = ["2001:db8::1", "2001:db8::2", "2001:db8::3"];
    let one_address = ["192.0.2.1", "::ffff:192.0.2.1", "64:ff9b::c000:201"];
    for keys in [one_network, one_address] {
        assert_eq!(allowed(&limiter, keys).await, [true, true, false]);
    }
    assert_eq!(allowed(&limiter, ["2001:db8:0:1::1"]).await, [true]);
    assert_eq!(
        allowed(&limiter, ["42::1", "42::2", "42::3"]).await,
        [true; 3]
    );

    limiter.reset("api", "2001:DB8::ffff").await.unwrap();
    assert_eq!(allowed(&limiter, one_network).await, [true, true, false]);
}

#[tokio::test]
async fn the_length_of_the_prefix_follows_the_policies() {
    let with_prefix = |bits: u8| format!("ipv6_prefix = {bits}\n{POLICIES}");
    let limiter = limiter(&with_prefix(56));
    let keys = ["2001:db8:0:1::1", "2001:db8:0:2::1", "2001:db8:0:2::2"];
    assert_eq!(allowed(&limiter, keys).await, [true, true, false]);
    assert!(limiter.set_policies(&parse(&with_prefix(128))).is_err());
    assert_eq!(allowed(&limiter, keys).await, [false; 3]);
    limiter.force_policies(&parse(&with_prefix(128))).unwrap();
    assert_eq!(allowed(&limiter, keys).await, [true; 3]);
    assert_eq!(allowed(&limiter, keys).await, [true; 3]);
    limiter.force_policies(&parse(&with_prefix(56))).unwrap();
    assert_eq!(allowed(&limiter, keys).await, [false; 3]);
}

#[tokio::test]
async fn a_range_overrides_the_limit_of_each_address_in_it() {
    let limiter = limiter(POLICIES);
    for (key, limit) in [
        ("172.16.0.0", 5),
        ("172.31.255.255", 5),
        ("::ffff:172.20.0.1", 5),
        ("172.32.0.0", 2),
        ("2001:db8:aa:ffff::1", 7),
        ("2001:db8:ab::1", 2),
    ] {
        let decision = limiter.check("api", key).await.unwrap();
        assert_eq!(
            (decision.limit, decision.remaining),
            (limit, limit - 1),
            "{key}"
        );
    }
}

#[test]
fn an_override_for_part_of_a_group_is_rejected() {
    let mut by_key = parse(POLICIES);
    let mut by_range = parse(POLICIES);
    let policy = by_key.policies.get_mut("api").unwrap();
    policy.exact.insert("2001:db8::1".into(), Limits::BLOCKED);
    let policy = by_range.policies.get_mut("api").unwrap();
    policy
        .ranges
        .insert("2001:db8::/80".parse().unwrap(), Limits::BLOCKED);
    for set in [by_key, by_range] {
        let error = limiter(POLICIES).set_policies(&set).unwrap_err();
        let cause = std::error::Error::source(&error).unwrap().to_string();
        assert!(cause.contains("policy `api` can never match"), "{cause}");
    }
}

#[test]
fn the_file_decides_an_unlimited_or_blocked_key_only_if_its_owner_is_unreachable() {
    let engine = engine_without_slots();
    for (key, expected) in [
        ("partner", Some(WireSource::Unlimited)),
        ("203.0.113.9", Some(WireSource::Blocked)),
        ("anyone", None),
    ] {
        assert_eq!(decide(&engine, "api", key, CheckMode::Consume), None);
        let decision = engine.owner_unreachable(&CheckRequest::named("api", key, 1));
        assert_eq!(decision.ok().map(|decision| decision.source), expected);
    }
}

#[test]
fn unlimited_and_blocked_keys_store_nothing() {
    let engine = open_engine(&options(None, NodeRole::Standalone), &parse(POLICIES)).unwrap();
    for mode in [CheckMode::Consume, CheckMode::Peek] {
        for (policy, key, expected) in [
            ("api", "partner", (WireSource::Unlimited, true, false, 0)),
            (
                "api",
                "203.0.113.9",
                (WireSource::Blocked, false, false, 60_000),
            ),
            (
                "trial",
                "anyone",
                (WireSource::Blocked, false, false, 60_000),
            ),
        ] {
            let d = decide(&engine, policy, key, mode).unwrap();
            assert_eq!(
                (d.source, d.allowed, d.shadow_denied, d.retry_after_ms),
                expected
            );
            assert!(!d.is_counted() && d.limit < 1 << 53, "{d:?}");
        }
    }
    let metrics = engine.policies().metrics();
    let counts = |n: usize| {
        (
            metrics[n].allowed,
            metrics[n].blocked,
            metrics[n].shadow_denied,
        )
    };
    assert_eq!([counts(0), counts(1)], [(1, 1, 0), (0, 1, 0)]);
    let status = engine.status();
    assert_eq!((status.grants, status.denials, status.keys), (1, 2, 0));

    for (key, expected) in [("partner", true), ("203.0.113.9", false)] {
        let reserve = RequestBody::Reserve {
            check: CheckRequest::named("api", key, 9),
            terms: ReservationTerms {
                ttl_ms: Some(1000),
                id: 1,
                idempotency_key: None,
            },
            if_needed: false,
        };
        let response = engine
            .commands()
            .execute(&reserve, OnEvicted::Defer)
            .map(PendingResponse::unreleased);
        let Some((
            ResponseBody::Reserved {
                decision,
                reservation: None,
            },
            None,
        )) = response
        else {
            panic!("{response:?}");
        };
        assert_eq!(decision.allowed, expected);

        let target = PolicyKey::named("api", key);
        let inspection = engine.inspect(&target).unwrap();
        assert_eq!(
            (inspection.blocked, inspection.limits.len()),
            (!expected, 0)
        );
        let response = engine
            .commands()
            .execute(&RequestBody::Usage { target }, OnEvicted::Defer)
            .map(PendingResponse::unreleased);
        let limits = Vec::new();
        let block = WireBlock {
            expires_in_ms: None,
            automatic: false,
        };
        let block = (!expected).then_some(block);
        let usage = ResponseBody::Usage {
            limits,
            block,
            tier: None,
        };
        assert_eq!(response, Some((usage, None)));
    }
}

#[tokio::test]
async fn counts_outlast_a_time_without_limits() {
    let limiter = limiter(POLICIES);
    assert_eq!(allowed(&limiter, ["k", "k"]).await, [true; 2]);
    for (limit, source) in [
        ("unlimited", Source::Unlimited),
        ("blocked", Source::Blocked),
    ] {
        let set = parse(&format!("policy.api.limit = {limit:?}"));
        limiter.set_policies(&set).unwrap();
        assert_eq!(limiter.check("api", "k").await.unwrap().source, source);
    }
    limiter.set_policies(&parse(POLICIES)).unwrap();
    assert_eq!(allowed(&limiter, ["k"]).await, [false]);
}

#[tokio::test]
async fn waiting_for_a_blocked_key_returns_its_denial() {
    let limiter = limiter(POLICIES);
    let wait = limiter.wait("api", "203.0.113.9").into_future();
    let result = tokio::time::timeout(Duration::from_secs(30), wait).await;
    assert!(matches!(
        result.unwrap(),
        Err(ratelimit_core::api::Error::RateLimitExceeded { .. })
    ));
}

#[tokio::test]
async fn an_expiry_alone_is_refused_while_it_could_mean_the_block() {
    let limiter = limiter(POLICIES);
    let hour = Duration::from_secs(3600);
    let trial = KeyOverride::limits("9/hour".parse().unwrap()).expires_in(hour);
    let expiry = KeyOverride::default().expires_in(hour);
    for value in [trial.clone(), expiry.clone(), KeyOverride::blocked(), trial] {
        limiter.set_override("api", "k", value).await.unwrap();
    }
    let error = limiter.set_override("api", "k", expiry).await.unwrap_err();
    assert!(error.to_string().contains("block it again"), "{error}");
}
