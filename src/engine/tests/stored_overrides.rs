//! The commands that set, read and list stored overrides, and that set a key's usage.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::policy::{
    Durability, KeyOverride, Limits, OnFailure, OverrideEntry, OverrideLayer, Policy, PolicySet,
    RawLimit,
};
use ratelimit_core::protocol::client::{
    CheckRequest, Namespace, PolicyKey, PolicyRef, RequestBody, ReservationTerms, ResponseBody,
    WireSource,
};
use ratelimit_core::protocol::error::{Outage, WireError};
use ratelimit_core::protocol::listing::{ListFilter, ListRequest, OverrideFilter};

use crate::response::PendingResponse;
use crate::storage::memory::MemoryStore;
use crate::test_util::{open_on, open_with, policies};
use crate::{CommitBarrier, Engine, OnEvicted};

const TARGET: PolicyKey<'static> = PolicyKey::named("api", "key");

/// `api` allows 3 per hour, keeps its counts only in memory, and has a tier `pro`.
fn policy_set(edit: impl FnOnce(&mut Policy)) -> PolicySet {
    let mut set = policies(Durability::None);
    let policy = set.policies.get_mut("api").unwrap();
    policy.tiers.insert("pro".into(), "9/hour".parse().unwrap());
    edit(policy);
    set
}

fn open(edit: impl FnOnce(&mut Policy)) -> Arc<Engine> {
    open_on(&Arc::new(MemoryStore::new()), &policy_set(edit))
}

fn own(limits: &str) -> KeyOverride {
    KeyOverride::limits(limits.parse().unwrap())
}

fn execute(engine: &Engine, body: &RequestBody<'_>) -> Result<Option<CommitBarrier>, WireError> {
    match engine
        .commands()
        .execute(body, OnEvicted::Load)
        .unwrap()
        .unreleased()
    {
        (ResponseBody::Failed(error), _) => Err(error),
        (_, barrier) => Ok(barrier),
    }
}

fn set(engine: &Engine, key: &str, value: Option<KeyOverride>) -> CommitBarrier {
    let target = PolicyKey::named("api", key);
    let request = match value {
        Some(value) => RequestBody::SetOverride { target, value },
        None => RequestBody::DeleteOverride {
            target,
            layer: OverrideLayer::Permanent,
        },
    };
    execute(engine, &request).unwrap().unwrap()
}

fn read(engine: &Engine, body: &RequestBody<'_>) -> Vec<OverrideEntry> {
    match engine
        .commands()
        .execute(body, OnEvicted::Load)
        .map(PendingResponse::unreleased)
    {
        Some((ResponseBody::Overrides { entries }, None)) => entries,
        other => panic!("{other:?}"),
    }
}

/// The keys of all overrides, sorted.
fn list(engine: &Engine) -> Vec<String> {
    super::listing::overrides(engine, None, None)
}

#[track_caller]
fn assert_invalid(result: Result<Option<CommitBarrier>, WireError>, expected: &str) {
    match result {
        Err(WireError::InvalidArgument { reason }) => {
            assert!(reason.contains(expected), "{reason}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_admins_changes_are_synced_and_survive_a_crash_whatever_the_policys_durability() {
    let dir = tempfile::tempdir().unwrap();
    let policies = policy_set(|policy| {
        policy.exact.insert("key".into(), Limits::BLOCKED);
    });
    let engine = open_with(dir.path(), &policies);
    let set_usage = RequestBody::SetUsage {
        target: TARGET,
        used: vec![Some(2)],
        literal: false,
    };
    let barriers = [
        set(&engine, "key", Some(KeyOverride::tier("pro"))),
        execute(&engine, &set_usage).unwrap().unwrap(),
    ];
    assert_eq!(barriers.map(|it| it.durability), [Durability::Fsync; 2]);
    assert!(engine.wait_durable(&barriers, None).await);
    drop(engine);

    let engine = open_with(dir.path(), &policies);
    let decision = engine.check_one("api", "key", 4).decision.unwrap();
    assert_eq!((decision.limit, decision.remaining), (9, 3));
    set(&engine, "key", None);
    let decision = engine.check_one("api", "key", 1).decision.unwrap();
    assert_eq!(decision.source, WireSource::Blocked);
}

#[tokio::test]
async fn a_pause_is_synced_and_survives_a_crash_whatever_the_policys_durability() {
    let dir = tempfile::tempdir().unwrap();
    let policies = policy_set(|_| {});
    let engine = open_with(dir.path(), &policies);
    let pause = RequestBody::Pause {
        target: TARGET,
        duration_ms: 3_600_000,
        literal: false,
    };
    let barrier = execute(&engine, &pause).unwrap().unwrap();
    assert_eq!(barrier.durability, Durability::Fsync);
    assert!(engine.wait_durable(&[barrier], None).await);
    drop(engine);

    let engine = open_with(dir.path(), &policies);
    let decision = engine.check_one("api", "key", 1).decision.unwrap();
    assert_eq!(decision.source, WireSource::Blocked);
}

#[tokio::test]
async fn an_invalid_override_is_rejected_and_changes_nothing() {
    let long_name = "x".repeat(65);
    let engine = open(|policy| {
        policy.tiers.insert(long_name.clone(), Limits::BLOCKED);
    });
    set(&engine, "key", Some(own("7/s")));
    let monthly = || own("1/calendar-month");
    for (value, expected) in [
        (KeyOverride::tier("gold"), "`gold`; its tiers are pro"),
        (KeyOverride::tier(&long_name), "at most 64 bytes"),
        (KeyOverride::default(), "the override is empty"),
        (monthly().timezone("Mars/Olympus"), "is not a time zone"),
        (own("1/s").timezone("UTC"), "only to calendar quotas"),
        (KeyOverride::blocked().reset_day(5), "`blocked` has none"),
        (monthly().reset_day(0), "from 1 to 31, not 0"),
        (monthly().reset_day(32), "from 1 to 31, not 32"),
        (own("1/s").reset_day(5), "only to calendar-month"),
        (own("1/s").expires_in(Duration::ZERO), "at least 1"),
    ] {
        let target = TARGET;
        let patch = value.into();
        let result = execute(&engine, &RequestBody::PatchOverride { target, patch });
        assert_invalid(result, expected);
    }
    let entries = read(&engine, &RequestBody::GetOverride { target: TARGET });
    assert_eq!(entries[0].value, own("7/s"));

    let policy = PolicyRef::Inline {
        namespace: Namespace::Native,
        name: "own",
        limits: vec![RawLimit::window(1, 1000)],
    };
    let target = PolicyKey { policy, key: "key" };
    let value = own("1/s");
    let result = execute(&engine, &RequestBody::SetOverride { target, value });
    assert_invalid(result, "an inline policy cannot have overrides");
}

#[tokio::test]
async fn an_override_of_an_address_applies_to_its_network() {
    let engine = open(|_| {});
    set(&engine, "2001:db8::1", Some(KeyOverride::blocked()));
    let decision = engine.check_one("api", "2001:db8::2", 1).decision.unwrap();
    assert_eq!(decision.source, WireSource::Blocked);
    // An import sets the override under the key that the export has.
    let listed = list(&engine);
    let unblock = RequestBody::DeleteOverride {
        target: PolicyKey::named("api", &listed[0]),
        layer: OverrideLayer::Block,
    };
    execute(&engine, &unblock).unwrap();
    assert!(list(&engine).is_empty());
}

#[tokio::test]
async fn the_overrides_of_a_removed_policy_can_be_listed_and_deleted() {
    let engine = open(|_| {});
    set(&engine, "key", Some(own("7/s")));
    engine.activate_policies(&PolicySet::default()).unwrap();
    let target = TARGET;
    let value = own("1/s");
    let result = execute(&engine, &RequestBody::SetOverride { target, value });
    assert!(matches!(result, Err(WireError::UnknownPolicy { .. })));
    assert_eq!(list(&engine), ["key"]);
    set(&engine, "key", None);
    assert!(list(&engine).is_empty());
}

#[tokio::test]
async fn pages_list_each_override_once_whether_or_not_it_is_in_memory() {
    let engine = open(|_| {});
    // Long keys in few slots, so that pages also end in the middle of a slot.
    let padding = "x".repeat(ratelimit_core::types::MAX_KEY_BYTES - 10);
    let keys = (0..).map(|n| format!("{n:08}{padding}"));
    let keys = keys.filter(|key| engine.resolver().slot_of(key).number() < 64);
    let mut keys: Vec<_> = keys.take((100 << 10) / padding.len()).collect();
    keys.extend((0..400).map(|n| format!("key-{n:03}")));
    for (index, key) in keys.iter().enumerate() {
        set(&engine, key, Some(KeyOverride::tier("pro")));
        if index == 200 {
            engine.committer().flush().await.unwrap();
            engine.states().checkpoint().unwrap();
            assert_eq!(engine.table().evictor().evict_all(engine.now()), 201);
        }
    }
    assert_eq!(list(&engine), keys);
    for key in &keys {
        assert_eq!(engine.check_one("api", key, 1).decision.unwrap().limit, 9);
    }
    let scan = RequestBody::List(ListRequest {
        filter: ListFilter::Overrides(OverrideFilter::default()),
        cursor: None,
    });
    assert!(engine.commands().execute(&scan, OnEvicted::Defer).is_none());
}

#[tokio::test]
async fn a_quarantine_outlasts_the_window_of_an_override_until_the_usage_is_set() {
    let engine = open(|_| {});
    set(&engine, "key", Some(own("5/day")));
    engine.quarantine().begin(engine.now());
    let Err(WireError::CountsUnavailable { cause, retry_ms }) =
        engine.check_one("api", "key", 1).decision
    else {
        panic!("the key is not quarantined")
    };
    assert!(cause == Outage::Quarantine && retry_ms > 12 * 3_600_000);

    // Within the millisecond of the loss, the order of the two is unknown.
    let lost_at = engine.now();
    while engine.now() == lost_at {
        std::thread::yield_now();
    }
    let set_usage = |used| RequestBody::SetUsage {
        target: TARGET,
        used,
        literal: false,
    };
    let result = execute(&engine, &set_usage(vec![Some(1), None]));
    assert_invalid(result, "the key has 1 limits with a usage");
    execute(&engine, &set_usage(vec![Some(1)])).unwrap();
    let decision = engine.check_one("api", "key", 1).decision.unwrap();
    assert_eq!(decision.remaining, 3);
    assert!(engine.check_one("api", "other", 1).decision.is_err());
}

#[tokio::test]
async fn a_degraded_decision_reports_the_limit_of_the_override() {
    for file_limits in ["3/hour", "unlimited"] {
        let engine = open(|policy| {
            policy.limits = file_limits.parse().unwrap();
            policy.on_failure = OnFailure::Allow;
        });
        set(&engine, "own", Some(own("5/day")));
        set(&engine, "pro", Some(KeyOverride::tier("pro")));
        engine.quarantine().begin(engine.now());
        for (key, limit, window_ms) in [("own", 5, 86_400_000), ("pro", 9, 3_600_000)] {
            let decision = engine.check_one("api", key, 1).decision.unwrap();
            assert_eq!(decision.source, WireSource::Degraded);
            assert_eq!((decision.limit, decision.window_ms), (limit, window_ms));
        }
    }
}

#[tokio::test]
async fn a_concurrency_limit_needs_a_reservation_within_max_ttl() {
    let engine = open(|policy| policy.max_ttl = Some(Duration::from_secs(60)));
    set(&engine, "key", Some(own("1 concurrent")));
    let check = engine.check_one("api", "key", 1).decision;
    assert_eq!(check, Err(WireError::ReservationRequired));
    let reserve = |ttl_ms| RequestBody::Reserve {
        check: CheckRequest::named("api", "key", 1),
        terms: ReservationTerms {
            ttl_ms,
            id: 1,
            idempotency_key: None,
        },
        if_needed: false,
    };
    assert_invalid(
        execute(&engine, &reserve(Some(60_001))),
        "max_ttl of 1 min;",
    );
    execute(&engine, &reserve(Some(60_000))).unwrap();
    assert_eq!(
        engine
            .commands()
            .usage(&TARGET, OnEvicted::Load)
            .unwrap()
            .limits[0]
            .used,
        1
    );
}

#[tokio::test]
async fn a_calendar_quota_is_unavailable_without_a_trusted_wall_clock() {
    let engine = open(|policy| policy.limits = "5/calendar-day".parse().unwrap());
    let error = engine.check_one("api", "key", 1).decision.unwrap_err();
    let WireError::CountsUnavailable { cause, .. } = error else {
        panic!("{error:?}")
    };
    assert_eq!(cause, Outage::UntrustedClock);
}
