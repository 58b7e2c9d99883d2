use super::Rule::{ErrorsOnlyAfterAFault, NoDenialUnderHalfALimit, NothingExceedsALimit};
use super::{PlanChange, Request, Rule, judge};
use crate::cluster::rehearsal::plans::Plan;
use crate::support::Outcome::{self, Denied, Failed, Granted};
use crate::support::SECOND_NS;

/// The only fault of each test.
const FAULT_NS: u64 = 1000 * SECOND_NS;

/// Judges the requests of one key, each given as its second, cost and outcome.
fn verdict(policy: &str, requests: &[(u64, u64, Outcome)], changes: &[PlanChange]) -> Vec<Rule> {
    let request = |&(second, cost, outcome): &(u64, u64, Outcome)| {
        let arrived_ns = second * SECOND_NS;
        Request {
            policy: policy.to_owned(),
            key: "key".to_owned(),
            cost,
            outcome,
            arrived_ns,
            handler_ns: (outcome == Granted).then_some(arrived_ns + 10..arrived_ns + 20),
            ended_ns: arrived_ns + 30,
        }
    };
    let requests: Vec<_> = requests.iter().map(request).collect();
    let violations = judge(&requests, changes, &[FAULT_NS]);
    violations.iter().map(|violation| violation.rule).collect()
}

/// A change that takes a second.
fn change(second: u64, plan: Plan) -> PlanChange {
    PlanChange {
        key: "key",
        plan,
        during_ns: second * SECOND_NS..(second + 1) * SECOND_NS,
        error: None,
    }
}

#[test]
fn one_permit_beyond_a_window_is_a_violation() {
    let one_more_at = |second| verdict("api", &[(0, 100, Granted), (second, 1, Granted)], &[]);
    assert_eq!(one_more_at(59), [NothingExceedsALimit]);
    assert_eq!(one_more_at(60), []);
}

#[test]
fn a_bucket_grants_only_its_burst_and_refill() {
    let after_burst = |cost| verdict("llm", &[(0, 60_000, Granted), (1, cost, Granted)], &[]);
    assert_eq!(after_burst(1000), []);
    assert_eq!(after_burst(1010), [NothingExceedsALimit]);
}

#[test]
fn a_quota_is_never_renewed() {
    let grants: Vec<_> = (0..41)
        .map(|minute| (60 * minute, 50_000, Granted))
        .collect();
    assert_eq!(verdict("llm", &grants[..40], &[]), []);
    assert_eq!(verdict("llm", &grants, &[]), [NothingExceedsALimit]);
}

#[test]
fn a_fifth_concurrent_handler_is_a_violation() {
    assert_eq!(verdict("llm", &[(0, 1, Granted); 4], &[]), []);
    assert_eq!(
        verdict("llm", &[(0, 1, Granted); 5], &[]),
        [NothingExceedsALimit; 5]
    );
}

#[test]
fn a_downgrade_applies_once_confirmed_and_keeps_the_usage() {
    let changes = [change(0, Plan::Pro), change(10, Plan::Free)];
    let one_more_at = |second| verdict("api", &[(5, 200, Granted), (second, 1, Granted)], &changes);
    assert_eq!(one_more_at(10), []);
    assert_eq!(one_more_at(11), [NothingExceedsALimit]);
}

#[test]
fn changing_plans_back_and_forth_refills_no_bucket() {
    let changes = [change(1, Plan::Pro), change(10, Plan::Free)];
    let bursts = [(0, 60_000, Granted), (20, 60_000, Granted)];
    assert_eq!(verdict("llm", &bursts, &changes), [NothingExceedsALimit]);
}

#[test]
fn a_denial_under_half_of_every_limit_is_a_violation() {
    let denied_after = |policy, cost| verdict(policy, &[(0, cost, Granted), (1, 1, Denied)], &[]);
    assert_eq!(denied_after("api", 49), [NoDenialUnderHalfALimit]);
    assert_eq!(denied_after("api", 50), []);
    assert_eq!(denied_after("llm", 30_000), [NoDenialUnderHalfALimit]);
    assert_eq!(denied_after("llm", 31_000), []);
}

#[test]
fn neither_a_fault_nor_expired_usage_nor_an_old_plan_excuses_a_denial() {
    let expired = [(900, 100, Granted), (1001, 1, Denied)];
    assert_eq!(verdict("api", &expired, &[]), [NoDenialUnderHalfALimit]);
    let upgraded = [(0, 100, Granted), (5, 1, Denied)];
    assert_eq!(
        verdict("api", &upgraded, &[change(1, Plan::Pro)]),
        [NoDenialUnderHalfALimit]
    );
}

#[test]
fn errors_are_tolerated_only_for_thirty_seconds_after_a_fault() {
    let error_at = |second| verdict("api", &[(second, 1, Failed)], &[]);
    assert_eq!(error_at(999), [ErrorsOnlyAfterAFault]);
    assert_eq!(error_at(1000), []);
    assert_eq!(error_at(1029), []);
    assert_eq!(error_at(1030), [ErrorsOnlyAfterAFault]);
}

#[test]
fn a_failed_plan_change_is_an_error() {
    let failed = PlanChange {
        error: Some("unavailable".to_owned()),
        ..change(0, Plan::Pro)
    };
    assert_eq!(verdict("api", &[], &[failed]), [ErrorsOnlyAfterAFault]);
}
