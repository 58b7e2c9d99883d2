//! Waiters: their order, what wakes them, and when they are denied.
//!
//! No timer fires until a test awaits something. So a waiter that [`poll`] finds answered was woken.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ratelimit_config::PolicyFile;
use ratelimit_core::api::Error;
use ratelimit_core::policy::{KeyOverride, PolicySet};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ReservationTerms, ResponseBody, WaitContext, WaitRequest,
    WaiterKind, WireDecision, WireSource,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::SlotSet;

use crate::response::PendingResponse;
use crate::storage::memory::MemoryStore;
use crate::test_util::open_on;
use crate::{Engine, Limiter, LimiterOptions, OnEvicted};

const POLICIES: &str = r#"
policy.api.limit = "5/hour"
policy.login = { limit = "5/hour", block_for = "2day" }
policy.open = { limit = "5/hour", on_failure = "allow" }
policy.shadow = { limit = "5/hour", shadow = true }
policy.single.limit = "1 concurrent"
policy.paced.limit = "200/s burst 1"
"#;

const KEY: &str = "key";
const API: PolicyKey<'_> = PolicyKey::named("api", KEY);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_hours(24);

type Answer = Result<WireDecision, WireError>;
type Waiting<'a> = BoxFuture<'a, Answer>;

fn policies(text: &str) -> PolicySet {
    PolicyFile::parse("limits.toml", text).unwrap().value
}

fn open() -> Arc<Engine> {
    open_on(&Arc::new(MemoryStore::new()), &policies(POLICIES))
}

fn send<'a>(engine: &'a Engine, request: WaitRequest<'a>) -> Waiting<'a> {
    send_after(engine, request, Duration::ZERO)
}

fn send_after<'a>(engine: &'a Engine, request: WaitRequest<'a>, waited: Duration) -> Waiting<'a> {
    let context = WaitContext::NEW.after(waited);
    Box::pin(async move {
        let response = engine
            .wait(&request, context)
            .await
            .ok_or(WireError::Unavailable)?
            .body;
        match response.into_result()? {
            ResponseBody::Decisions(mut results) => results.remove(0),
            ResponseBody::Reserved { decision, .. } => Ok(decision),
            other => panic!("{other:?}"),
        }
    })
}

fn wait<'a>(engine: &'a Engine, policy: &'a str, cost: u64, max_wait: Duration) -> Waiting<'a> {
    let check = CheckRequest::named(policy, KEY, cost);
    send(engine, WaitRequest::new(check, None, max_wait))
}

/// Reserves 5 permits, and waits for half an hour.
fn reserve<'a>(engine: &'a Engine, policy: &'a str, id: u64) -> Waiting<'a> {
    let check = CheckRequest::named(policy, KEY, 5);
    let terms = ReservationTerms {
        ttl_ms: Some(600_000),
        id,
        idempotency_key: None,
    };
    send(engine, WaitRequest::new(check, Some(terms), HOUR / 2))
}

fn poll(waiting: &mut Waiting<'_>) -> Option<Answer> {
    waiting.now_or_never()
}

#[track_caller]
fn queued(mut waiting: Waiting<'_>) -> Waiting<'_> {
    assert_eq!(poll(&mut waiting), None);
    waiting
}

#[track_caller]
fn decided(mut waiting: Waiting<'_>) -> WireDecision {
    poll(&mut waiting).expect("it is still waiting").unwrap()
}

fn execute(engine: &Engine, command: &RequestBody<'_>) {
    let response = engine
        .commands()
        .execute(command, OnEvicted::Load)
        .unwrap()
        .body;
    response.into_result().unwrap();
}

#[tokio::test]
async fn a_waiter_stays_behind_a_larger_one_until_that_leaves() {
    let engine = open();
    engine.check_one("api", KEY, 3);
    let large = queued(wait(&engine, "api", 5, DAY));
    let small = queued(wait(&engine, "api", 1, DAY));
    assert!(!decided(wait(&engine, "api", 1, Duration::ZERO)).allowed);
    assert!(engine.check_one("api", KEY, 1).decision.unwrap().allowed);

    drop(large);
    assert!(decided(small).allowed);
    assert_eq!(engine.waiters().metrics().queued, 0);
}

#[tokio::test(start_paused = true)]
async fn a_placeholder_holds_up_only_younger_waiters_and_counts_nothing() {
    let engine = open();
    let request = WaitRequest::new(CheckRequest::named("api", KEY, 1), None, HOUR);
    let context = WaitContext {
        kind: WaiterKind::Placeholder,
        ..WaitContext::NEW.after(HOUR)
    };
    let mut placeholder = Box::pin(engine.wait(&request, context));
    assert!((&mut placeholder).now_or_never().is_none());

    let younger = queued(wait(&engine, "api", 1, DAY));
    assert!(decided(send_after(&engine, request.clone(), 2 * HOUR)).allowed);
    assert!(engine.check_one("api", KEY, 1).decision.unwrap().allowed);

    assert!(matches!(
        placeholder.await.map(PendingResponse::unreleased),
        Some((ResponseBody::Done, None))
    ));
    assert_eq!(decided(younger).remaining, 2);
}

#[tokio::test]
async fn a_waiter_yields_only_to_calls_that_have_waited_longer() {
    let engine = open();
    let wait_again = |cost, max_wait, waited| {
        let check = CheckRequest::named("api", KEY, cost);
        send_after(&engine, WaitRequest::new(check, None, max_wait), waited)
    };
    engine.check_one("api", KEY, 3);
    let newer = queued(wait_again(5, DAY, 2 * HOUR));
    assert!(!decided(wait_again(1, Duration::ZERO, HOUR)).allowed);
    assert!(decided(wait_again(1, Duration::ZERO, 3 * HOUR)).allowed);

    let older = queued(wait_again(5, DAY, 3 * HOUR));
    execute(&engine, &RequestBody::Reset { target: API });
    let _newer = queued(newer);
    assert!(decided(older).allowed);
}

#[tokio::test]
async fn whatever_makes_room_wakes_the_head() {
    let changes: [fn(&Engine); 4] = [
        |engine| execute(engine, &RequestBody::Reset { target: API }),
        |engine| {
            let used = vec![Some(0)];
            execute(
                engine,
                &RequestBody::SetUsage {
                    target: API,
                    used,
                    literal: false,
                },
            );
        },
        |engine| {
            let value = KeyOverride::limits("9/hour".parse().unwrap());
            execute(engine, &RequestBody::SetOverride { target: API, value });
        },
        |engine| {
            let raised = policies("policy.api.limit = '9/hour'");
            engine.activate_policies(&raised).unwrap();
        },
    ];
    for change in changes {
        let engine = open();
        engine.check_one("api", KEY, 5);
        let head = queued(wait(&engine, "api", 1, DAY));
        let next = queued(wait(&engine, "api", 1, DAY));
        change(&engine);

        let next = queued(next);
        assert!(decided(head).allowed);
        assert!(decided(next).allowed);
        assert_eq!(engine.table().counters().denials, 0);
    }
}

#[tokio::test]
async fn an_open_reservation_leaves_hope_and_its_repeat_does_not_queue() {
    let engine = open();
    for policy in ["api", "single"] {
        assert!(decided(reserve(&engine, policy, 1)).allowed);
        let next = queued(reserve(&engine, policy, 2));
        assert!(decided(reserve(&engine, policy, 1)).allowed);

        let target = PolicyKey::named(policy, KEY);
        execute(
            &engine,
            &RequestBody::Cancel {
                target,
                reservation: 1,
            },
        );
        assert!(decided(next).allowed);
    }
}

#[tokio::test]
async fn a_hopeless_waiter_is_denied_at_once_and_starts_no_block() {
    let engine = open();
    engine.check_one("login", KEY, 4);
    assert!(!decided(wait(&engine, "login", 5, HOUR / 2)).allowed);

    let max_wait = HOUR * 3 / 2;
    let _head = queued(wait(&engine, "login", 5, max_wait));
    let denial = decided(wait(&engine, "login", 5, max_wait));
    assert!(Duration::from_millis(denial.retry_after_ms) > max_wait);
    assert_eq!(engine.table().counters().denials, 2);
    assert!(engine.check_one("login", KEY, 1).decision.unwrap().allowed);
}

#[tokio::test]
async fn an_override_that_expires_in_time_leaves_hope() {
    let engine = open();
    let lowered = KeyOverride::limits("1/day".parse().unwrap());
    let value = lowered.expires_in(HOUR);
    execute(&engine, &RequestBody::SetOverride { target: API, value });
    engine.check_one("api", KEY, 1);
    assert!(!decided(wait(&engine, "api", 1, HOUR / 2)).allowed);
    assert_eq!(poll(&mut wait(&engine, "api", 1, 2 * HOUR)), None);
}

#[tokio::test]
async fn a_bad_request_does_not_wait_for_its_turn() {
    let engine = open();
    for (policy, error) in [
        ("api", WireError::CostAboveLimit { cost: 6, limit: 5 }),
        ("single", WireError::ReservationRequired),
    ] {
        decided(reserve(&engine, policy, 1));
        let _head = queued(reserve(&engine, policy, 2));
        assert_eq!(poll(&mut wait(&engine, policy, 6, DAY)), Some(Err(error)));
    }
}

#[tokio::test]
async fn a_shadow_policy_does_not_wait() {
    let engine = open();
    engine.check_one("shadow", KEY, 5);
    let decision = decided(wait(&engine, "shadow", 1, DAY));
    assert!(decision.allowed && decision.shadow_denied);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_whose_time_is_up_is_denied_even_if_its_policy_fails_open() {
    let engine = open();
    decided(reserve(&engine, "open", 1));
    let head = queued(reserve(&engine, "open", 2));
    let next = queued(reserve(&engine, "open", 3));
    tokio::time::sleep(HOUR).await;
    for denial in [decided(next), decided(head)] {
        assert!(!denial.allowed && denial.retry_after_ms > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn on_failure_applies_only_when_the_time_is_up() {
    let engine = open();
    engine.quarantine().begin(engine.now());
    let fails_open = queued(wait(&engine, "open", 1, HOUR / 2));
    let fails_closed = queued(wait(&engine, "api", 1, HOUR / 2));
    tokio::time::sleep(HOUR).await;
    assert_eq!(decided(fails_open).source, WireSource::Degraded);
    assert!(matches!(
        fails_closed.await,
        Err(WireError::CountsUnavailable { .. })
    ));
    assert_eq!(engine.counters().degraded(), 2);
}

#[tokio::test]
async fn freezing_a_slot_sends_its_waiters_away() {
    let engine = open();
    engine.check_one("api", KEY, 5);
    let waiters = [1, 2].map(|cost| queued(wait(&engine, "api", cost, DAY)));
    let slots = SlotSet::from_iter([engine.resolver().slot_of(KEY)]);
    engine.slots().freeze(&slots).await.unwrap();
    for mut waiter in waiters {
        assert_eq!(poll(&mut waiter), Some(Err(WireError::Unavailable)));
    }
}

#[tokio::test]
async fn a_waiter_loads_an_evicted_key() {
    let engine = open();
    engine.check_one("api", KEY, 3);
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    assert!(engine.table().evictor().evict_all(engine.now()) > 0);
    assert_eq!(wait(&engine, "api", 1, DAY).await.unwrap().remaining, 1);
    // This key is new, but only the store can tell.
    assert_eq!(wait(&engine, "open", 1, DAY).await.unwrap().remaining, 4);
}

#[tokio::test]
async fn the_embedded_limiter_waits_pauses_and_bounds_its_waiters() {
    let mut options = LimiterOptions::in_memory(policies(POLICIES));
    options.max_waiters = 1;
    let limiter = Limiter::open(options).unwrap();
    let wait = |max_wait| limiter.wait("paced", KEY).max_wait(max_wait).into_future();

    limiter.pause("paced", KEY, HOUR).await.unwrap();
    assert!(matches!(
        wait(HOUR / 2).await,
        Err(Error::RateLimitExceeded { .. })
    ));
    let mut patient = wait(DAY);
    assert!((&mut patient).now_or_never().is_none());
    assert!(matches!(wait(DAY).await, Err(Error::QueueFull { .. })));
    // These can be decided at once, so they need no room.
    assert!(matches!(
        wait(HOUR / 2).await,
        Err(Error::RateLimitExceeded { .. })
    ));
    limiter.wait("paced", "unused").await.unwrap();

    limiter.unblock("paced", KEY).await.unwrap();
    patient.await.unwrap();
    for _ in 0..3 {
        wait(DAY).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_grant_that_may_be_rolled_back_leaves_hope() {
    let engine = open();
    let request = WaitRequest::new(CheckRequest::named("api", KEY, 5), None, HOUR);
    let context = WaitContext {
        kind: WaiterKind::Atomic,
        ..WaitContext::NEW
    };
    // The hope lasts a moment of real time, which a busy machine can miss.
    for _ in 0..100 {
        execute(&engine, &RequestBody::Reset { target: API });
        engine.wait(&request, context).await.unwrap();
        if poll(&mut wait(&engine, "api", 1, HOUR / 2)).is_none() {
            return;
        }
    }
    panic!("the waiter is denied at once");
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_keys_share_their_counts_backs_off() {
    let limiter = Limiter::open(LimiterOptions::in_memory(policies(POLICIES))).unwrap();
    let call = limiter.reserve_all([("single", "2001:db8::1"), ("single", "2001:db8::2")]);
    let mut call = call.max_wait(HOUR).into_future();

    let mut times_held = 0;
    for _ in 0..100 {
        let pending = tokio::time::timeout(Duration::from_millis(997), &mut call).await;
        assert!(pending.is_err());
        times_held += limiter.usage("single", "2001:db8::1").await.unwrap().limits[0].used;
    }
    assert!(times_held < 20, "{times_held}");
}

#[tokio::test(start_paused = true)]
async fn a_resent_reservation_does_not_go_ahead_on_the_grant_of_its_first_attempt() {
    let limiter = Limiter::open(LimiterOptions::in_memory(policies(POLICIES))).unwrap();
    let obstacle = limiter.reserve("single", KEY, 1).await.unwrap();
    let send = || {
        let call = limiter.reserve_all([("api", KEY), ("single", KEY)]);
        call.id("job").max_wait(HOUR).into_future()
    };

    // Both attempts receive the same grant of `api`, so neither can roll it back.
    let mut resent = send();
    let both = futures_util::future::join(send(), &mut resent);
    assert!(
        tokio::time::timeout(Duration::from_secs(5), both)
            .await
            .is_err()
    );
    let used = async || limiter.usage("api", KEY).await.unwrap().limits[0].used;
    assert_eq!(used().await, 1);

    obstacle.reservation.cancel().await.unwrap();
    let _reserved = resent.await.unwrap();
    assert_eq!(used().await, 2);
}

#[tokio::test]
async fn a_resent_reservation_that_had_all_of_its_keys_counts_nothing_more() {
    let limiter = Limiter::open(LimiterOptions::in_memory(policies(POLICIES))).unwrap();
    let call = limiter
        .reserve_all([("api", KEY), ("single", KEY)])
        .id("job")
        .max_wait(Duration::ZERO);
    let _first = call.clone().await.unwrap();
    let _resent = call.await.unwrap();
    assert_eq!(limiter.usage("api", KEY).await.unwrap().limits[0].used, 1);
}
