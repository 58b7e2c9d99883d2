//! Every way to ask for permits reports the same cause, for a denial and for a would-be denial.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::PolicyFile;
use ratelimit_core::policy::{DenialCause, KeyOverride};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ReservationTerms, ResponseBody, WaitContext, WaitRequest,
    WireDecision,
};

use crate::storage::store::StoreError;
use crate::test_util::{open_engine, options};
use crate::{CheckMode, Engine, EngineOptions, NodeRole, OnEvicted};

const POLICIES: &str = r#"
policy.window.limit = "2/hour"
policy.windows.limits = ["9/hour", "2/day"]
policy.bucket.limit = "1/hour burst 2"
policy.quota.limits = ["9/hour", "2/calendar-year"]
policy.jobs.limits = ["9/hour", "1 concurrent"]
policy.login = { limit = "2/hour", block_for = "2day", on_failure = "allow" }
policy.closed.limit = "blocked"
policy.plan = { limit = "2/hour", tier.suspended = "blocked" }
"#;

const HOUR: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy)]
enum Way {
    Check,
    Peek,
    Reserve,
    Lease,
    Wait,
}

const WAYS: [Way; 5] = [Way::Check, Way::Peek, Way::Reserve, Way::Lease, Way::Wait];

fn open(shadow: bool) -> Arc<Engine> {
    let mut set = PolicyFile::parse("limits.toml", POLICIES).unwrap().value;
    for policy in set.policies.values_mut() {
        policy.shadow = shadow;
    }
    let options = EngineOptions {
        max_clock_error: Some(Duration::from_secs(5)),
        ..options(None, NodeRole::Standalone)
    };
    open_engine(&options, &set).unwrap()
}

fn limit(text: &str) -> DenialCause {
    DenialCause::Limit(text.parse().unwrap())
}

fn execute(engine: &Engine, body: &RequestBody<'_>) -> ResponseBody {
    let response = engine
        .commands()
        .execute(body, OnEvicted::Load)
        .unwrap()
        .body;
    response.into_result().unwrap()
}

fn set_override(engine: &Engine, policy: &str, key: &str, value: KeyOverride) {
    let target = PolicyKey::named(policy, key);
    execute(engine, &RequestBody::SetOverride { target, value });
}

fn pause(engine: &Engine, policy: &str, key: &str, hours: u64) {
    let pause = RequestBody::Pause {
        target: PolicyKey::named(policy, key),
        duration_ms: hours * 3_600_000,
        literal: false,
    };
    execute(engine, &pause);
}

fn reserve(check: CheckRequest<'_>, id: u64) -> RequestBody<'_> {
    let terms = ReservationTerms {
        ttl_ms: Some(3_600_000),
        id,
        idempotency_key: None,
    };
    RequestBody::Reserve {
        check,
        terms,
        if_needed: false,
    }
}

fn only_decision(response: ResponseBody) -> WireDecision {
    match response {
        ResponseBody::Decisions(mut results) => results.remove(0).unwrap(),
        ResponseBody::Reserved { decision, .. } | ResponseBody::Leased { decision, .. } => decision,
        other => panic!("{other:?}"),
    }
}

/// Asks for one permit, and returns the cause, which only a denial or a would-be denial may have.
async fn cause(engine: &Engine, way: Way, policy: &str, key: &str) -> Option<DenialCause> {
    let check = CheckRequest::named(policy, key, 1);
    let decision = match way {
        Way::Check => engine.check_one(policy, key, 1).decision.unwrap(),
        Way::Peek => {
            let mut decisions = Vec::new();
            engine.check_batch(&[check], CheckMode::Peek, OnEvicted::Load, &mut decisions);
            decisions.remove(0).decision.unwrap()
        }
        Way::Reserve => only_decision(execute(engine, &reserve(check, 1))),
        Way::Lease => only_decision(execute(engine, &RequestBody::Lease { check, want: 9 })),
        Way::Wait => {
            let request = WaitRequest::new(check, None, Duration::ZERO);
            let response = engine.wait(&request, WaitContext::NEW).await.unwrap().body;
            only_decision(response)
        }
    };
    let is_denial = !decision.allowed || decision.shadow_denied;
    assert_eq!(decision.cause.is_some(), is_denial, "{way:?}: {decision:?}");
    decision.cause()
}

async fn assert_cause(engine: &Engine, policy: &str, key: &str, expected: DenialCause) {
    for way in WAYS {
        let actual = cause(engine, way, policy, key).await;
        assert_eq!(actual, Some(expected), "{way:?} of {policy}/{key}");
    }
}

#[tokio::test]
async fn a_grant_has_no_cause() {
    let engine = open(false);
    for way in WAYS {
        assert_eq!(
            cause(&engine, way, "windows", &format!("{way:?}")).await,
            None
        );
    }
}

#[tokio::test]
async fn the_cause_is_the_exhausted_limit_of_any_type() {
    for shadow in [false, true] {
        let engine = open(shadow);
        for (policy, exhausted) in [
            ("window", "2/hour"),
            ("windows", "2/day"),
            ("bucket", "1/hour burst 2"),
            ("quota", "2/calendar-year"),
        ] {
            engine.check_one(policy, "key", 2);
            assert_cause(&engine, policy, "key", limit(exhausted)).await;
        }

        execute(&engine, &reserve(CheckRequest::named("jobs", "key", 1), 2));
        let second = cause(&engine, Way::Reserve, "jobs", "key").await;
        assert_eq!(second, Some(limit("1 concurrent")));
    }
}

#[tokio::test]
async fn block_for_is_the_cause_only_after_the_denial_that_starts_it() {
    for shadow in [false, true] {
        let engine = open(shadow);
        engine.check_one("login", "key", 2);
        let first = cause(&engine, Way::Check, "login", "key").await;
        assert_eq!(first, Some(limit("2/hour")));
        assert_cause(&engine, "login", "key", DenialCause::BlockFor).await;
    }
}

#[tokio::test]
async fn of_several_blocks_the_cause_is_the_one_that_ends_last() {
    let engine = open(false);
    let brief_block = KeyOverride::blocked().expires_in(HOUR);
    set_override(&engine, "plan", "key", brief_block.clone());
    assert_cause(&engine, "plan", "key", DenialCause::AdminBlock).await;
    pause(&engine, "plan", "key", 2);
    assert_cause(&engine, "plan", "key", DenialCause::Pause).await;
    let suspended = KeyOverride::tier("suspended").expires_in(3 * HOUR);
    set_override(&engine, "plan", "key", suspended);
    assert_cause(&engine, "plan", "key", DenialCause::PolicyBlock).await;

    set_override(&engine, "closed", "key", brief_block);
    assert_cause(&engine, "closed", "key", DenialCause::PolicyBlock).await;
}

#[tokio::test]
async fn a_block_for_that_is_not_enforced_neither_hides_a_pause_nor_shows_as_a_block() {
    for (shadow, expected) in [(false, DenialCause::BlockFor), (true, DenialCause::Pause)] {
        let engine = open(shadow);
        engine.check_one("login", "key", 2);
        engine.check_one("login", "key", 1);

        let target = PolicyKey::named("login", "key");
        let inspection = engine.inspect(&target).unwrap();
        assert_eq!(inspection.overrides.is_empty(), shadow);
        let usage = execute(&engine, &RequestBody::Usage { target });
        assert_eq!(
            matches!(usage, ResponseBody::Usage { block: None, .. }),
            shadow
        );

        pause(&engine, "login", "key", 1);
        assert_cause(&engine, "login", "key", expected).await;
    }
}

#[tokio::test]
async fn in_shadow_mode_a_check_that_can_never_be_granted_names_the_limit_that_prevents_it() {
    let engine = open(true);
    let plain_check = cause(&engine, Way::Check, "jobs", "key").await;
    assert_eq!(plain_check, Some(limit("1 concurrent")));
    let too_costly = engine.check_one("jobs", "key", 10).decision.unwrap();
    assert_eq!(too_costly.cause(), Some(limit("9/hour")));
}

#[tokio::test]
async fn after_the_disk_has_failed_a_block_has_its_cause_and_a_degraded_grant_has_none() {
    let engine = open(false);
    pause(&engine, "login", "paused", 1);
    engine.states().fail_stop().trip(StoreError::Closed);
    for (policy, key, expected) in [
        ("login", "paused", Some(DenialCause::Pause)),
        ("closed", "any", Some(DenialCause::PolicyBlock)),
        ("login", "other", None),
    ] {
        assert_eq!(cause(&engine, Way::Check, policy, key).await, expected);
    }
}

#[tokio::test]
async fn a_denial_names_the_open_reservations_that_cover_its_excess() {
    let engine = open(false);
    for (policy, limit) in [
        ("window", "2/hour"),
        ("bucket", "1/hour burst 2"),
        ("quota", "2/calendar-year"),
    ] {
        let limit = limit.parse().unwrap();
        let check = |cost| engine.check_one(policy, "a", cost).decision.unwrap();
        check(1);
        execute(&engine, &reserve(CheckRequest::named(policy, "a", 1), 7));
        assert_cause(&engine, policy, "a", DenialCause::Reserved(limit)).await;
        let covered = check(1);
        assert!(covered.retry_after_ms <= 1000 && !covered.ends_wait(10));

        let uncovered = check(2);
        assert_eq!(uncovered.cause(), Some(DenialCause::Limit(limit)));
        assert!(uncovered.ends_wait(2000));
    }
}

#[test]
fn a_denial_that_starts_a_block_does_not_wait_for_reservations() {
    let engine = open(false);
    execute(&engine, &reserve(CheckRequest::named("login", "a", 2), 7));
    for cause in [limit("2/hour"), DenialCause::BlockFor] {
        let denial = engine.check_one("login", "a", 1).decision.unwrap();
        assert_eq!(denial.cause(), Some(cause));
        assert!(denial.retry_after_ms > 86_400_000);
    }
}
