use crate::engine::decide::OnEvicted;
use crate::engine::metrics::DegradedReason;
use crate::engine::response::CheckMode;
use crate::engine::test_util::{open_with, policies};
use crate::policy::{Durability, Limit, OnFailure, Policy, PolicySet};
use crate::protocol::client::{CheckRequest, RequestBody, ResponseBody, WireSource};
use crate::protocol::error::WireError;
use crate::storage::store::{StoreError, StoreOp};

#[tokio::test]
async fn when_the_storage_has_failed_a_policy_in_shadow_mode_lets_pass_and_others_refuse() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = PolicySet::default();
    for (name, shadow) in [("plain", false), ("trial", true)] {
        let limit: Limit = "1/s".parse().unwrap();
        let mut policy = Policy::new(limit);
        policy.shadow = shadow;
        set.policies.insert(name.to_owned(), policy);
    }
    let engine = open_with(dir.path(), &set);
    engine.fail_stop().trip(StoreError::Failed {
        operation: StoreOp::Append,
        source: "injected".into(),
    });
    let passed = engine.check_one("trial", "key", 1).decision.unwrap();
    assert!(passed.allowed && passed.source == WireSource::Degraded);
    let refused = engine.check_one("plain", "key", 1).decision;
    assert_eq!(refused, Err(WireError::StorageFailed));
    let place = DegradedReason::ALL
        .iter()
        .position(|it| *it == DegradedReason::StorageFailed)
        .unwrap();
    for policy in engine.policies().metrics() {
        let told = policy.degraded_by_reason[place];
        let expected = (u64::from(policy.policy == "trial"), 0);
        assert_eq!((told.allowed, told.denied), expected);
    }
    let status = engine.status();
    assert_eq!((status.degraded, status.errors), (1, 1));
}

#[tokio::test]
async fn without_the_counts_shadow_mode_tells_a_denial_only_where_the_policy_denies() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = PolicySet::default();
    let cases = [("closed", OnFailure::Deny), ("open", OnFailure::Allow)];
    for (name, on_failure) in cases {
        let mut policy = Policy::new("1/s".parse::<Limit>().unwrap());
        (policy.shadow, policy.on_failure) = (true, on_failure);
        set.policies.insert(name.to_owned(), policy);
    }
    let engine = open_with(dir.path(), &set);
    engine.fail_stop().trip(StoreError::Failed {
        operation: StoreOp::Append,
        source: "injected".into(),
    });
    for (name, on_failure) in cases {
        let passed = engine.check_one(name, "key", 1).decision.unwrap();
        let told = (passed.allowed, passed.shadow_denied);
        assert_eq!(told, (true, on_failure == OnFailure::Deny), "{name}");
    }
}

#[tokio::test]
async fn a_policy_in_shadow_mode_lets_a_cost_above_its_limit_pass() {
    let dir = tempfile::tempdir().unwrap();
    let mut policy = Policy::new("3/hour".parse::<Limit>().unwrap());
    policy.shadow = true;
    let mut set = PolicySet::default();
    set.policies.insert("trial".to_owned(), policy);
    let engine = open_with(dir.path(), &set);
    for (cost, shadow_denied, remaining) in [(4, true, 3), (1, false, 2), (4, true, 2)] {
        let passed = engine.check_one("trial", "key", cost).decision.unwrap();
        assert!(passed.allowed, "{passed:?}");
        let told = (passed.shadow_denied, passed.remaining);
        assert_eq!(told, (shadow_denied, remaining), "a cost of {cost}");
        assert_eq!((passed.limit, passed.retry_after_ms), (3, 0));
    }
}

#[tokio::test]
async fn a_cost_above_the_limit_counts_as_denied_and_not_as_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = PolicySet::default();
    let limit: Limit = "3/hour".parse().unwrap();
    set.policies.insert("api".to_owned(), Policy::new(limit));
    let engine = open_with(dir.path(), &set);
    let (asks, mut answers) = ([CheckRequest::named("api", "key", 4)], Vec::new());
    engine.check_batch(&asks, CheckMode::Consume, OnEvicted::Load, &mut answers);
    let above = WireError::CostAboveLimit { cost: 4, limit: 3 };
    assert_eq!(answers[0].decision, Err(above));
    assert_eq!(engine.policies().metrics()[0].denied, 1);
    let status = engine.status();
    assert_eq!((status.denials, status.errors), (1, 0));
}

#[tokio::test]
async fn without_its_counts_a_key_is_told_the_limit_that_holds_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let limit = |text: &str| text.parse::<Limit>().unwrap();
    let mut policy = Policy::new(limit("5/hour"));
    let own = limit("9/hour").into();
    policy.exact.insert("own".to_owned(), own);
    let mut set = PolicySet::default();
    set.policies.insert("api".to_owned(), policy);
    let engine = open_with(dir.path(), &set);
    let now = engine.now();
    engine.quarantine().begin(now);
    for (key, expected) in [("own", 9), ("other", 5)] {
        let denied = engine.check_one("api", key, 1).decision.unwrap();
        assert_eq!((denied.allowed, denied.limit), (false, expected));
        let unowned = engine
            .owner_unreachable(&CheckRequest::named("api", key, 1))
            .unwrap();
        assert_eq!((unowned.allowed, unowned.limit), (false, expected));
    }
}

#[tokio::test]
async fn a_reservation_refused_for_its_cost_is_a_denial_and_one_that_has_ended_no_error() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let ask = CheckRequest::named("api", "key", 4);
    let target = ask.target.clone();
    let reserve = RequestBody::Reserve {
        check: ask,
        ttl_ms: 1000,
    };
    let (refused, _) = engine.execute(&reserve, OnEvicted::Load).unwrap();
    let expected = WireError::CostAboveLimit { cost: 4, limit: 3 };
    assert_eq!(refused, ResponseBody::Failed(expected));
    let cancel = RequestBody::Cancel {
        target,
        reservation: 7,
    };
    let (unknown, _) = engine.execute(&cancel, OnEvicted::Load).unwrap();
    assert_eq!(unknown, ResponseBody::Failed(WireError::UnknownReservation));
    let status = engine.status();
    assert_eq!((status.denials, status.errors), (1, 0));
}

#[tokio::test]
async fn a_key_with_many_open_reservations_is_refused_another() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let ask = CheckRequest::named("api", "key", 0);
    let reserve = RequestBody::Reserve {
        check: ask,
        ttl_ms: 60_000,
    };
    let mut answers = Vec::new();
    for _ in 0..=64 {
        answers.push(engine.execute(&reserve, OnEvicted::Defer).unwrap().0);
    }
    let refused = ResponseBody::Failed(WireError::TooManyReservations { max: 64 });
    let at = answers.iter().position(|answer| *answer == refused);
    assert_eq!((at, engine.status().errors), (Some(64), 1));
}
