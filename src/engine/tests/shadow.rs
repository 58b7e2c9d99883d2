//! Shadow limits, and what still denies in shadow mode.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use proptest::prelude::*;
use proptest::sample::select;
use ratelimit_config::PolicyFile;
use ratelimit_core::policy::{DenialCause, KeyOverride, Limit, PolicySet};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ReservationTerms, ResponseBody, WaitContext, WaitRequest,
    WireDecision,
};
use ratelimit_core::types::{RefundTag, SlotTime};

use crate::clock::boot_now_ms;
use crate::test_util::{open_engine, options};
use crate::{CheckMode, Engine, EngineOptions, Limiter, LimiterOptions, NodeRole, OnEvicted};

const KEY: &str = "key";
const DAY_MS: u64 = 86_400_000;
const HOUR: Duration = Duration::from_secs(3600);

fn policies(text: &str) -> PolicySet {
    PolicyFile::parse("limits.toml", text).unwrap().value
}

fn limiter(text: &str) -> Limiter {
    Limiter::open(LimiterOptions::in_memory(policies(text))).unwrap()
}

fn limit_cause(text: &str) -> DenialCause {
    DenialCause::Limit(text.parse().unwrap())
}

/// An engine on which time passes for [`KEY`] only when the test says so.
struct TestEngine {
    engine: Arc<Engine>,
    now: SlotTime,
}

impl TestEngine {
    fn open(text: &str) -> Self {
        let options = EngineOptions {
            max_clock_error: Some(Duration::from_secs(5)),
            ..options(None, NodeRole::Standalone)
        };
        let engine = open_engine(&options, &policies(text)).unwrap();
        // A stripe never uses an earlier time than it has seen, so a time in the future stops its
        // clock. A whole day is also the start of a bucket, at which a lease can be granted.
        let now = SlotTime::from_ms((engine.now().as_ms() / DAY_MS + 2) * DAY_MS);
        let mut opened = Self { engine, now };
        opened.sleep(0);
        opened
    }

    fn sleep(&mut self, ms: u64) {
        self.now = self.now.plus_ms(ms);
        let slot = self.engine.resolver().slot_of(KEY);
        self.engine.table().slots().time(slot, self.now);
    }

    fn activate(&self, text: &str) {
        self.engine.activate_policies(&policies(text)).unwrap();
    }

    fn check(&self, policy: &str, cost: u64) -> WireDecision {
        self.engine.check_one(policy, KEY, cost).decision.unwrap()
    }

    fn execute(&self, command: &RequestBody<'_>) -> ResponseBody {
        let executed = self.engine.commands().execute(command, OnEvicted::Load);
        executed.unwrap().body
    }

    fn set_override(&self, policy: &str, value: KeyOverride) {
        let target = PolicyKey::named(policy, KEY);
        let response = self.execute(&RequestBody::SetOverride { target, value });
        response.into_result().unwrap();
    }

    async fn wait(&self, policy: &str, cost: u64, max_wait: Duration) -> ResponseBody {
        let request = WaitRequest::new(CheckRequest::named(policy, KEY, cost), None, max_wait);
        let answer = self.engine.wait(&request, WaitContext::NEW).await;
        answer.unwrap().body
    }

    /// Sends `request` for [`KEY`] under `policy`.
    fn send(&self, policy: &str, request: Request) -> ResponseBody {
        let target = PolicyKey::named(policy, KEY);
        let check = |cost| CheckRequest::named(policy, KEY, cost);
        let batch = |cost, mode| {
            let mut decisions = Vec::new();
            self.engine
                .check_batch(&[check(cost)], mode, OnEvicted::Load, &mut decisions);
            ResponseBody::Decisions(vec![decisions.remove(0).decision])
        };
        match request {
            Request::Check(cost) => batch(cost, CheckMode::Consume),
            Request::Peek(cost) => batch(cost, CheckMode::Peek),
            Request::Wait(cost) => {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_time()
                    .build();
                let attempt = self.wait(policy, cost, Duration::ZERO);
                runtime.unwrap().block_on(attempt)
            }
            Request::Charge(cost) => self.execute(&RequestBody::Charge(check(cost))),
            Request::Lease(want) => self.execute(&RequestBody::Lease {
                check: check(1),
                want,
            }),
            Request::Reserve { id, estimate } => self.execute(&RequestBody::Reserve {
                check: check(estimate),
                terms: ReservationTerms {
                    id,
                    idempotency_key: None,
                    ttl_ms: Some(2000),
                },
                if_needed: false,
            }),
            Request::Settle { id, actual } => self.execute(&RequestBody::Settle {
                target,
                reservation: id,
                actual,
            }),
            Request::Reset => self.execute(&RequestBody::Reset { target }),
        }
    }

    /// The key's usage of each enforced limit, and of each shadow limit.
    fn used(&self, policy: &str) -> [Vec<u64>; 2] {
        let key = self.engine.inspect(&PolicyKey::named(policy, KEY)).unwrap();
        [key.limits, key.shadow_limits].map(|limits| limits.iter().map(|it| it.used).collect())
    }
}

#[derive(Debug, Clone, Copy)]
enum Request {
    Check(u64),
    Peek(u64),
    Wait(u64),
    Charge(u64),
    Lease(u64),
    Reserve { id: u64, estimate: u64 },
    Settle { id: u64, actual: u64 },
    Reset,
}

/// Requests other than leases, with the time that passes before each. Reservations share a few IDs,
/// so that some are repeated.
fn any_traffic() -> impl Strategy<Value = Vec<(u64, Request)>> {
    let cost = || prop_oneof![8 => 0..3_u64, 1 => 3..15_u64];
    let request = prop_oneof![
        8 => cost().prop_map(Request::Check),
        2 => cost().prop_map(Request::Peek),
        2 => cost().prop_map(Request::Wait),
        2 => cost().prop_map(Request::Charge),
        5 => (0..4_u64, cost()).prop_map(|(id, estimate)| Request::Reserve { id, estimate }),
        4 => (0..4_u64, cost()).prop_map(|(id, actual)| Request::Settle { id, actual }),
        1 => Just(Request::Reset),
    ];
    let pause_ms = prop_oneof![3 => Just(0), 1 => 0..700_u64];
    prop::collection::vec((pause_ms, request), 0..60)
}

fn any_shadow_limit() -> impl Strategy<Value = &'static str> {
    select(vec![
        "1/s",
        "4/s",
        "70/2s",
        "2/s burst 5",
        "9/calendar-year",
    ])
}

fn decision_of(response: &mut ResponseBody) -> Option<&mut WireDecision> {
    match response {
        ResponseBody::Decisions(results) => results[0].as_mut().ok(),
        ResponseBody::Reserved { decision, .. }
        | ResponseBody::Leased { decision, .. }
        | ResponseBody::Charged { decision } => Some(decision),
        _ => None,
    }
}

fn is_allowed(mut response: ResponseBody) -> bool {
    decision_of(&mut response).is_some_and(|decision| decision.allowed)
}

/// Removes the report of a would-be denial, and the receipt's tag, which differs between policies.
fn without_report(mut response: ResponseBody) -> ResponseBody {
    if let Some(decision) = decision_of(&mut response) {
        if std::mem::take(&mut decision.shadow_denied) {
            decision.cause = None;
        }
        if let Some(receipt) = &mut decision.receipt {
            receipt.tag = RefundTag([0; 4]);
        }
    }
    response
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Headers are rendered from the decisions, so they are the same too.
    #[test]
    fn a_shadow_limit_changes_no_response_and_no_enforced_count(
        enforced in select(vec!["8/s", "100/s", "6/s, 20/min", "5/s burst 9", "9/s, 2 concurrent"]),
        settings in select(vec!["", ", block_for = '1s'"]),
        shadow in any_shadow_limit(),
        traffic in any_traffic(),
    ) {
        let mut engine = TestEngine::open(&format!(
            "policy.plain = {{ limit = '{enforced}'{settings} }}
             policy.trial = {{ limit = '{enforced}, {shadow} shadow'{settings} }}"
        ));
        for (pause_ms, request) in [(0, Request::Lease(9))].into_iter().chain(traffic) {
            engine.sleep(pause_ms);
            let plain = without_report(engine.send("plain", request));
            let trial = without_report(engine.send("trial", request));
            prop_assert_eq!(trial, plain);
            prop_assert_eq!(&engine.used("trial")[0], &engine.used("plain")[0]);
        }
    }

    /// The model is a policy that enforces the limit, and gets what the other limit has let through.
    #[test]
    fn a_shadow_limit_counts_and_reports_as_if_it_were_enforced(
        shadow in any_shadow_limit(),
        traffic in any_traffic(),
    ) {
        let mut engine = TestEngine::open(&format!(
            "policy.trial.limits = ['12/s', '{shadow} shadow']
             policy.model.limit = '{shadow}'"
        ));
        let permits = shadow.parse::<Limit>().unwrap().permits();
        for (pause_ms, request) in traffic {
            engine.sleep(pause_ms);
            // The model refuses such a cost before it has seen that the reservation is a repeat.
            if matches!(request, Request::Reserve { estimate, .. } if estimate > permits) {
                continue;
            }
            let mut response = engine.send("trial", request);
            let has_updated = matches!(response, ResponseBody::Done | ResponseBody::Cleared(_));
            match decision_of(&mut response) {
                Some(decision) if decision.allowed => {
                    let would_deny = !is_allowed(engine.send("model", request));
                    prop_assert_eq!(decision.shadow_denied, would_deny);
                    prop_assert_eq!(decision.cause(), would_deny.then(|| limit_cause(shadow)));
                }
                Some(decision) => {
                    prop_assert!(!decision.shadow_denied);
                    if let Request::Charge(_) = request {
                        engine.send("model", request);
                    }
                }
                None if has_updated => {
                    engine.send("model", request);
                }
                None => {}
            }
            prop_assert_eq!(&engine.used("trial")[1], &engine.used("model")[0]);
        }
    }

    /// Two policies with the same history get the same new limit, one of them on trial.
    #[test]
    fn a_trial_reports_the_first_request_exactly_if_enforcing_would_deny_it(
        enforced in select(vec!["12/s", "90/10s", "2/s burst 20", "40/calendar-year", "unlimited"]),
        shadow in any_shadow_limit(),
        history in any_traffic(),
        traffic in any_traffic(),
    ) {
        let file = |trial: &str, model: &str| {
            let file = format!("policy.trial.limit = '{trial}'\npolicy.model.limit = '{model}'");
            file.replace("unlimited, ", "")
        };
        let mut engine = TestEngine::open(&file(enforced, enforced));
        for (pause_ms, request) in history {
            engine.sleep(pause_ms);
            engine.send("trial", request);
            engine.send("model", request);
        }
        let both = format!("{enforced}, {shadow}");
        engine.activate(&file(&format!("{both} shadow"), &both));

        let permits = shadow.parse::<Limit>().unwrap().permits();
        let mut has_settled = false;
        for (pause_ms, request) in traffic {
            engine.sleep(pause_ms);
            // The model refuses such a cost before it has seen that the reservation is a repeat.
            if matches!(request, Request::Reserve { estimate, .. } if estimate > permits) {
                continue;
            }
            let mut response = engine.send("trial", request);
            let mut enforcing = engine.send("model", request);
            has_settled |= matches!(request, Request::Settle { .. });
            // A new window voids the refunds of open reservations, also under the old limit. So the
            // old limit may now deny in the model alone, which says nothing about the new one.
            let cause = decision_of(&mut enforcing).and_then(|it| it.cause());
            if has_settled && cause.is_some_and(|it| it != limit_cause(shadow)) {
                break;
            }
            if let Some(decision) = decision_of(&mut response).filter(|it| it.allowed) {
                prop_assert_eq!(decision.shadow_denied, !is_allowed(enforcing));
                break;
            }
        }
    }

    /// A limit that also counted its would-be denials would report every request once it is full.
    #[test]
    fn steady_traffic_slightly_above_a_shadow_limit_is_reported_only_for_the_excess(
        permits in 5..40_u64,
        excess in 1..4_u64,
    ) {
        const WINDOWS: u64 = 5;
        let mut engine = TestEngine::open(&format!(
            "policy.api.limits = ['1000/min', '{permits}/min shadow']"
        ));
        // Rounded up, so that the request of one window ago has just left it.
        let interval_ms = 60_000 / (permits + excess) + 1;
        let mut reported = 0;
        for _ in 0..WINDOWS * (permits + excess) {
            let decision = engine.check("api", 1);
            prop_assert!(decision.allowed && decision.is_counted());
            reported += u64::from(decision.shadow_denied);
            engine.sleep(interval_ms);
        }
        prop_assert_eq!(reported, WINDOWS * excess);
    }
}

#[test]
fn the_old_limit_the_quota_and_blocks_still_apply_while_a_limit_is_on_trial() {
    let engine =
        TestEngine::open("policy.api.limits = ['5/min', '900/calendar-year', '2/min shadow']");
    let outcomes = [(); 7].map(|()| {
        let decision = engine.check("api", 1);
        (decision.allowed, decision.shadow_denied)
    });
    let granted = (true, false);
    let reported = (true, true);
    let denied = (false, false);
    let expected = [
        granted, granted, reported, reported, reported, denied, denied,
    ];
    assert_eq!(outcomes, expected);
    assert_eq!(engine.used("api"), [vec![5, 5], vec![2]]);

    engine.set_override("api", KeyOverride::blocked());
    assert_eq!(
        engine.check("api", 1).cause(),
        Some(DenialCause::AdminBlock)
    );
}

#[tokio::test]
async fn a_trial_starts_from_the_usage_so_far_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions {
        max_clock_error: Some(Duration::from_secs(5)),
        ..options(Some(dir.path()), NodeRole::Standalone)
    };
    let check = |engine: &Engine, cost| engine.check_one("api", KEY, cost).decision.unwrap();
    let before = policies("policy.api.limit = '10000/calendar-year'");
    let trial = policies("policy.api.limit = '10000/calendar-year, 5000/calendar-year shadow'");

    let engine = open_engine(&options, &before).unwrap();
    check(&engine, 9000);
    engine.activate_policies(&trial).unwrap();
    assert!(check(&engine, 1).shadow_denied);

    engine.close().await.unwrap();
    drop(engine);
    let restarted = open_engine(&options, &trial).unwrap();
    assert!(check(&restarted, 1).shadow_denied);
}

#[test]
fn the_batch_that_starts_a_trial_is_counted_once() {
    for earlier in [0, 1] {
        let engine = TestEngine::open("policy.api.limit = '50/min'");
        for _ in 0..earlier {
            engine.check("api", 1);
        }
        engine.activate("policy.api.limit = '50/min, 9/min shadow'");
        let checks = [(); 3].map(|()| CheckRequest::named("api", KEY, 1));
        let mode = CheckMode::Consume;
        engine
            .engine
            .check_batch(&checks, mode, OnEvicted::Load, &mut Vec::new());
        assert_eq!(engine.used("api"), [[earlier + 3]; 2]);
    }
}

#[test]
fn would_be_denials_are_not_inherited_once_the_shadow_counts_have_expired() {
    let mut engine = TestEngine::open("policy.api.limit = '50/min, 1/min shadow'");
    for (pause_ms, would_deny) in [(0, false), (50_000, true), (11_000, false)] {
        engine.sleep(pause_ms);
        engine
            .engine
            .table()
            .purge_expired_shadow_counts(engine.now);
        assert_eq!(engine.check("api", 1).shadow_denied, would_deny);
    }
}

#[test]
fn a_trial_is_complete_since_its_limits_last_changed() {
    let engine = TestEngine::open("policy.api.limit = '50/min'");
    let complete_for_ms = || engine.engine.hot_keys(None).unwrap().trial_complete_for_ms;
    assert_eq!(complete_for_ms(), None);

    engine.activate("policy.api.limit = '50/min, 1/min shadow'");
    std::thread::sleep(Duration::from_millis(20));
    let before = complete_for_ms().unwrap();
    engine.activate("policy.api.limit = '60/min, 1/min shadow'");
    assert!(complete_for_ms().unwrap() >= before);

    let changed_ms = boot_now_ms();
    engine.activate("policy.api.limit = '60/min, 2/min shadow'");
    assert!(complete_for_ms().unwrap() <= boot_now_ms() - changed_ms);
}

#[test]
fn a_peek_at_an_unknown_key_takes_no_memory() {
    let engine = TestEngine::open("policy.api.limit = '50/min, 1/min shadow'");
    engine.send("api", Request::Peek(1));
    assert!(!engine.engine.table().holds_keys());
}

#[test]
fn a_trial_keeps_its_counts_through_an_override_and_a_change_of_tier() {
    let mut engine = TestEngine::open(
        "policy.api.limit = '50/s, 60/day shadow'
         policy.api.tier.pro = '50/s, 64/day shadow'",
    );
    for _ in 0..3 {
        engine.check("api", 20);
        engine.sleep(60_000);
    }
    engine.set_override("api", KeyOverride::limits("9/s".parse().unwrap()));
    engine.set_override("api", KeyOverride::tier("pro"));
    assert!(engine.check("api", 5).shadow_denied);
}

#[test]
fn a_key_has_the_shadow_limits_that_are_listed_with_its_limits() {
    let engine = TestEngine::open(
        "[policy.api]
         limits = ['90/min', '1/min shadow']
         tier.free = ['50/min', '2/s burst 3 shadow']
         tier.pro = '80/min'
         tier.staff = '4/calendar-year shadow'
         [policy.excepted]
         limits = ['90/min', '1/min shadow']
         override.'k*' = '90/min'",
    );
    assert_eq!(engine.check("api", 5).cause(), Some(limit_cause("1/min")));
    assert_eq!(engine.check("excepted", 5).cause(), None);
    for (value, expected) in [
        (KeyOverride::tier("free"), Some("2/s burst 3")),
        (KeyOverride::tier("pro"), None),
        (KeyOverride::tier("staff"), Some("4/calendar-year")),
        (KeyOverride::limits("90/min".parse().unwrap()), None),
    ] {
        engine.set_override("api", value);
        let decision = engine.check("api", 5);
        assert!(decision.allowed);
        assert_eq!(decision.cause(), expected.map(limit_cause));
    }
}

#[test]
fn a_policy_with_only_shadow_limits_reports_in_the_order_of_a_batch_and_stores_nothing() {
    let engine = TestEngine::open("policy.api.limits = ['9/s shadow', '2/min shadow']").engine;
    let checks = [(); 3].map(|()| CheckRequest::named("api", KEY, 1));
    let mut decisions = Vec::new();
    engine.check_batch(&checks, CheckMode::Consume, OnEvicted::Load, &mut decisions);
    let causes = decisions.into_iter().map(|it| it.decision.unwrap().cause());
    let expected = [None, None, Some(limit_cause("2/min"))];
    assert_eq!(causes.collect::<Vec<_>>(), expected);

    let metrics = &engine.policies().metrics()[0];
    assert_eq!([metrics.allowed, metrics.shadow_denied], [2, 1]);
    assert_eq!(engine.status().keys, 0);
}

#[test]
fn leased_permits_count_as_far_as_the_shadow_limit_has_room() {
    let engine = TestEngine::open("policy.api.limits = ['9000/min', '5/min shadow']");
    engine.send("api", Request::Lease(20));
    assert_eq!(engine.used("api"), [[20], [5]]);
}

#[test]
fn shadow_counts_are_not_carried_over_when_the_limit_is_enforced() {
    let engine = TestEngine::open("policy.api.limit = '1/min shadow'");
    engine.check("api", 1);
    engine.activate("policy.api.limit = '1/min'");
    assert!(engine.check("api", 1).allowed);
    assert!(!engine.check("api", 1).allowed);
}

#[tokio::test]
async fn a_waiter_is_counted_once_and_is_not_delayed_by_a_shadow_limit() {
    let engine = TestEngine::open("policy.api.limits = ['3/hour', '2/day shadow']");
    engine.send("api", Request::Charge(3));
    let mut waiter = Box::pin(engine.wait("api", 1, 2 * HOUR));
    assert_eq!(waiter.as_mut().now_or_never(), None);
    assert_eq!(engine.used("api"), [[3], [3]]);

    engine.send("api", Request::Reset);
    assert!(is_allowed(waiter.now_or_never().unwrap()));
    assert_eq!(engine.used("api"), [[1], [1]]);

    let mut response = engine.wait("api", 2, 2 * HOUR).now_or_never().unwrap();
    let decision = decision_of(&mut response).unwrap();
    assert!(decision.allowed && decision.shadow_denied);
}

#[tokio::test]
async fn a_would_be_denial_is_rolled_back_with_its_atomic_check() {
    let limiter = limiter(
        "policy.user.limits = ['9/hour', '1/hour shadow']
         policy.address.limit = '2/hour'",
    );
    let checks = [("user", KEY, 2), ("address", KEY, 1)];
    assert!(limiter.check("address", KEY).cost(2).await.unwrap().allowed);
    assert!(!limiter.check_all(checks).await.unwrap().allowed);
    assert_eq!(limiter.peek("user", KEY).await.unwrap().remaining, 9);
}

const SHADOW_MODE: &str = "
    [policy.api]
    limit = '2/min'
    shadow = true
    block_for = '1day'
    tier.banned = 'blocked'
    tier.single = '1 concurrent'
";

fn pause(engine: &TestEngine, duration_ms: u64) {
    let response = engine.execute(&RequestBody::Pause {
        target: PolicyKey::named("api", KEY),
        duration_ms,
        literal: false,
    });
    response.into_result().unwrap();
}

#[tokio::test]
async fn in_shadow_mode_an_admin_and_the_policy_file_still_block() {
    let limiter = limiter(SHADOW_MODE);
    for (key, value) in [
        ("a", KeyOverride::blocked()),
        ("b", KeyOverride::tier("banned")),
    ] {
        limiter.set_override("api", key, value).await.unwrap();
        let decision = limiter.check("api", key).await.unwrap();
        assert!(!decision.allowed && !decision.shadow_denied, "{key}");

        let all = limiter.check_all([("api", "other"), ("api", key)]).await;
        assert!(!all.unwrap().allowed, "{key}");
    }
    assert_eq!(limiter.peek("api", "other").await.unwrap().remaining, 2);
}

#[test]
fn in_shadow_mode_block_for_only_reports_and_does_not_hide_a_shorter_pause() {
    let mut engine = TestEngine::open(SHADOW_MODE);
    engine.check("api", 2);
    engine.check("api", 1);
    let usage = engine.execute(&RequestBody::Usage {
        target: PolicyKey::named("api", KEY),
    });
    assert!(matches!(usage, ResponseBody::Usage { block: None, .. }));

    pause(&engine, 1000);
    let paused = engine.check("api", 1);
    assert!(
        !paused.allowed && paused.retry_after_ms < 2000,
        "{paused:?}"
    );
    assert_eq!(paused.cause(), Some(DenialCause::Pause));

    engine.sleep(120_000);
    let reported = engine.check("api", 1);
    assert!(reported.allowed && reported.shadow_denied);
    assert_eq!(reported.cause(), Some(DenialCause::BlockFor));
}

#[test]
fn in_shadow_mode_a_request_that_could_never_be_granted_does_not_evade_a_pause() {
    let engine = TestEngine::open(SHADOW_MODE);
    pause(&engine, 1000);
    let too_costly = engine.check("api", 3);
    engine.set_override("api", KeyOverride::tier("single"));
    let unreserved = engine.check("api", 1);
    assert!(!too_costly.allowed && !unreserved.allowed);
}

#[tokio::test]
async fn in_shadow_mode_waiters_wait_for_a_pause_but_not_for_permits() {
    let engine = TestEngine::open(SHADOW_MODE);
    pause(&engine, 60_000);
    let mut waiters = [(); 3].map(|()| Box::pin(engine.wait("api", 1, HOUR)));
    for waiter in &mut waiters {
        assert_eq!(waiter.as_mut().now_or_never(), None);
    }

    engine.send("api", Request::Reset);
    let outcomes = waiters.map(|waiter| {
        let mut response = waiter.now_or_never().unwrap();
        let decision = decision_of(&mut response).unwrap();
        (decision.allowed, decision.shadow_denied)
    });
    assert_eq!(outcomes, [(true, false), (true, false), (true, true)]);
}
