//! The rules that need a copy in a certain state. The simulator has those that need a cluster.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::PolicyFile;
use ratelimit_core::policy::{DenialCause, KeyOverride};
use ratelimit_core::protocol::admin::ToleranceObstacle;
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ResponseBody, WireDecision,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::report::ReportOutcome;
use ratelimit_core::types::{Position, Slot, SlotSet, SlotTime};
use strum::VariantArray as _;

use super::{Claim, Claims, MAX_UNSUITABLE_CHECKS, Reserves, TermsByPolicy};
use crate::state::clock_stamp;
use crate::storage::memory::MemoryStore;
use crate::storage::store::Store as _;
use crate::test_util::{evict_all, open_on};
use crate::{CheckMode, Engine, MemoryMiss, OnEvicted, clock, receive_reports};

/// Each allowance is 2.
const POLICIES: &str = r#"
[policy.api]
limit = "20/min"
tolerance = "30%"
tier = { other = "20/30s", free = "unlimited", metered = "20/calendar-day" }

[policy.brief]
limits = ["20/10s", "20/min"]
tolerance = "30%"

[policy.bounded]
limit = "20/min"
tolerance = "30%"
max_keys = 100

[policy.exact]
limit = "20/min"
"#;

/// An engine whose claims have been confirmed for longer than any window.
fn ready_engine() -> Arc<Engine> {
    let set = PolicyFile::parse("limits.toml", POLICIES).unwrap().value;
    let store = Arc::new(MemoryStore::new());
    let an_hour_in = clock_stamp::encode(SlotTime::from_ms(3_600_000), &clock::start_clocks());
    store.put_meta(clock_stamp::META_KEY, &an_hour_in).unwrap();
    let engine = open_on(&store, &set);
    let terms = TermsByPolicy::of(&set);
    let escrow = engine.escrow();
    escrow
        .reserves()
        .promise(&terms, engine.policies())
        .unwrap();
    escrow.change_claims(|claims| {
        let slots: SlotSet = Slot::all().collect();
        claims.set_connected(slots.clone(), SlotTime::NEVER);
        claims.set_claim(Claim { slots, terms });
        claims.on_survey(&[], SlotTime::ZERO);
    });
    engine
}

fn decide(engine: &Engine, request: CheckRequest<'_>) -> Result<WireDecision, WireError> {
    let mut decisions = Vec::new();
    engine.check_batch(
        &[request],
        CheckMode::Consume,
        OnEvicted::Load,
        &mut decisions,
    );
    decisions[0].unreleased()
}

fn is_from_memory(engine: &Engine, policy: &str, key: &str) -> bool {
    let decision = decide(engine, CheckRequest::named(policy, key, 1));
    decision.is_ok_and(|it| it.allowed && it.receipt.is_none() && it.limit == 20)
}

fn set_override(engine: &Engine, key: &str, value: KeyOverride) {
    let target = PolicyKey::named("api", key);
    let request = RequestBody::SetOverride { target, value };
    let response = engine.commands().execute(&request, OnEvicted::Load);
    response.unwrap().unreleased().0.into_result().unwrap();
}

async fn report(engine: &Arc<Engine>) -> Vec<ReportOutcome> {
    let due = engine.escrow().ledger().take_due(0);
    let reports = due.iter().map(|due| due.report.clone()).collect();
    let outcomes = receive_reports(Arc::clone(engine), reports, Duration::from_secs(60)).await;
    for (due, &outcome) in due.iter().zip(&outcomes) {
        engine.escrow().ledger().settle(due.id, outcome);
    }
    outcomes
}

#[tokio::test]
async fn a_key_gets_all_but_the_reserve_and_is_then_told_why() {
    let engine = ready_engine();
    for remaining in (0..14).rev() {
        let grant = decide(&engine, CheckRequest::named("api", "k", 1)).unwrap();
        assert_eq!(
            (grant.limit, grant.remaining, grant.receipt),
            (20, remaining, None)
        );
        report(&engine).await;
    }

    let target = PolicyKey::named("api", "k");
    let usage = engine
        .commands()
        .execute(&RequestBody::Usage { target }, OnEvicted::Load);
    let ResponseBody::Usage { limits, .. } = usage.unwrap().unreleased().0 else {
        panic!("the usage can be read");
    };
    assert_eq!((limits[0].used, limits[0].remaining), (14, 0));

    let limit = "20/min".parse().unwrap();
    let cause = |cost| decide(&engine, CheckRequest::named("api", "k", cost)).map(|it| it.cause());
    assert_eq!(cause(6), Ok(Some(DenialCause::Tolerance(limit))));
    assert_eq!(cause(7), Ok(Some(DenialCause::Limit(limit))));
    assert_eq!(
        cause(15),
        Err(WireError::CostAboveLimit {
            cost: 15,
            limit: 14
        })
    );
}

#[test]
fn reports_wait_unless_a_key_would_lose_by_it_or_their_batches_are_full() {
    let engine = ready_engine();
    let ledger = engine.escrow().ledger();
    for expected in [(true, false), (true, false), (false, true)] {
        let from_memory = is_from_memory(&engine, "api", "busy");
        assert_eq!((from_memory, ledger.is_urgent()), expected);
    }
    ledger.take_due(0);
    assert!(!ledger.is_urgent());

    assert!(is_from_memory(&engine, "brief", "k") && ledger.is_urgent());
    ledger.take_due(1);

    for key in 0..512 {
        assert!(is_from_memory(&engine, "api", &key.to_string()));
    }
    assert!(ledger.is_urgent());
    ledger.take_due(2);
    assert!(!ledger.is_urgent());
}

#[test]
fn a_report_frees_nothing_until_the_copy_has_reached_its_position() {
    let engine = ready_engine();
    let ledger = engine.escrow().ledger();
    for (key, commits_ahead) in [("copied", 0), ("ahead", 1)] {
        assert!(is_from_memory(&engine, "api", key) && is_from_memory(&engine, "api", key));
        let id = ledger.take_due(0)[0].id;
        let copied = engine.table().slots().position(id.slot());
        let index = copied.index + commits_ahead;
        ledger.settle(id, ReportOutcome::Stored(Position { index, ..copied }));
        assert_eq!(is_from_memory(&engine, "api", key), commits_ahead == 0);
        ledger.take_due(1);
    }
}

#[tokio::test]
async fn a_report_that_does_not_count_under_its_windows_is_not_confirmed() {
    for tier in ["other", "free"] {
        let engine = ready_engine();
        assert!(is_from_memory(&engine, "api", "k"));
        set_override(&engine, "k", KeyOverride::tier(tier));
        assert_eq!(
            report(&engine).await,
            [ReportOutcome::Unconfirmed],
            "{tier}"
        );
    }
}

#[tokio::test]
async fn what_a_copy_cannot_know_goes_to_the_owner() {
    let engine = ready_engine();
    assert!(!is_from_memory(&engine, "exact", "k"));
    assert!(!is_from_memory(&engine, "bounded", "k"), "a new key");
    assert!(is_from_memory(&engine, "bounded", "k"));

    set_override(&engine, "blocked", KeyOverride::blocked());
    assert!(
        !decide(&engine, CheckRequest::named("api", "blocked", 1))
            .unwrap()
            .allowed
    );
    set_override(&engine, "quota", KeyOverride::tier("metered"));
    assert!(!is_from_memory(&engine, "api", "quota"));

    let part = CheckRequest {
        needs_receipt: true,
        ..CheckRequest::named("api", "evicted", 14)
    };
    assert!(decide(&engine, part).unwrap().receipt.is_some());
    evict_all(&engine).await;
    assert!(
        !decide(&engine, CheckRequest::named("api", "evicted", 1))
            .unwrap()
            .allowed
    );
}

#[test]
fn an_atomic_check_takes_all_parts_from_memory_or_none() {
    let engine = ready_engine();
    let grant_all = |parts: &[(&str, &str, u64)]| {
        let check = |&(policy, key, cost)| CheckRequest::named(policy, key, cost);
        let checks: Vec<_> = parts.iter().map(check).collect();
        engine
            .grant_all_from_memory(&checks)
            .map(|grants| grants.len())
    };
    assert_eq!(grant_all(&[("api", "a", 1), ("api", "b", 3)]), None);
    assert_eq!(grant_all(&[("api", "a", 1), ("exact", "b", 1)]), None);
    assert_eq!(
        grant_all(&[("api", "2001:db8::1", 2), ("api", "2001:db8::2", 2)]),
        None
    );
    assert!(engine.escrow().ledger().take_due(0).is_empty());

    assert_eq!(grant_all(&[("api", "a", 2), ("api", "b", 2)]), Some(2));
    assert_eq!(engine.escrow().ledger().take_due(1).len(), 2);
}

#[test]
fn a_fourth_claim_is_not_confirmed_until_another_has_withdrawn() {
    let claim = Claim {
        slots: [Slot::SYSTEM].into_iter().collect(),
        terms: TermsByPolicy::default(),
    };
    let mut claims = Claims::default();
    claims.set_claim(claim.clone());
    claims.on_survey(
        &[claim.clone(), claim.clone(), claim.clone()],
        SlotTime::ZERO,
    );
    assert!(!claims.is_settled());
    claims.on_survey(&[claim.clone(), claim, Claim::default()], SlotTime::ZERO);
    assert!(claims.is_settled());
}

#[test]
fn a_node_stops_answering_if_its_contacts_are_not_renewed() {
    let engine = ready_engine();
    for (until, expected) in [(engine.now(), false), (SlotTime::NEVER, true)] {
        let escrow = engine.escrow();
        escrow.change_claims(|claims| claims.set_connected(Slot::all().collect(), until));
        assert_eq!(is_from_memory(&engine, "api", "k"), expected);
    }
}

#[test]
fn a_release_survives_a_restart_and_so_does_a_promise_that_cancels_it() {
    for is_promised_again in [false, true] {
        let engine = ready_engine();
        let policies = engine.policies();
        let reserves = engine.escrow().reserves();
        let terms = reserves.held();
        assert!(reserves.begin_releases(&TermsByPolicy::default()));
        reserves.on_survey(&[], engine.now());
        reserves.finish_releases(engine.now(), policies).unwrap();
        if is_promised_again {
            reserves.promise(&terms, policies).unwrap();
        }

        let restarted = Reserves::load(&engine.escrow().states, engine.versions()).unwrap();
        restarted.finish_releases(engine.now(), policies).unwrap();
        assert_eq!(restarted.held(), terms);
        let much_later = engine.now().plus_ms(3_600_000);
        restarted.finish_releases(much_later, policies).unwrap();
        assert_eq!(restarted.held().is_empty(), !is_promised_again);
    }
}

#[test]
fn the_lost_reports_of_one_policy_close_only_their_slot_for_only_that_policy() {
    let engine = ready_engine();
    let ledger = engine.escrow().ledger();
    let slot_of = |key: &str| engine.resolver().slot_of(key);
    let lose_reports = |round| {
        for due in ledger.take_due(round) {
            ledger.settle(due.id, ReportOutcome::Unconfirmed);
        }
    };

    // More keys than the ledger has room for, none of them in the slot of `spared`.
    let keys = (0..80_000).map(|number: u32| number.to_string());
    let keys = keys.filter(|key| slot_of(key) != slot_of("spared"));
    let keys: Vec<_> = keys.collect();
    for (batch, round) in keys.chunks(20_000).zip(0_u64..) {
        for key in batch {
            let check = CheckRequest::named("api", key, 1);
            engine.grant_all_from_memory(&[check]);
        }
        lose_reports(round);
    }
    lose_reports(u64::MAX);

    assert!(!is_from_memory(&engine, "api", &keys[0]));
    assert!(is_from_memory(&engine, "api", "spared"));
    for key in &keys[..100] {
        assert!(is_from_memory(&engine, "brief", key));
    }
}

/// The reasons that deciding `request` has counted.
fn misses(engine: &Engine, request: CheckRequest<'_>) -> Vec<MemoryMiss> {
    let policies = engine.policies().current();
    let name = request.target.policy.name().to_owned();
    let counters = &policies.named(&name).unwrap().counters;
    let before = counters.snapshot(&name).memory_misses;
    drop(decide(engine, request));
    let after = counters.snapshot(&name).memory_misses;
    let mut misses = MemoryMiss::VARIANTS.to_vec();
    misses.retain(|&miss| after[miss as usize] > before[miss as usize]);
    misses
}

#[test]
fn a_check_that_is_not_answered_from_memory_counts_under_its_reason() {
    let engine = ready_engine();
    set_override(&engine, "quota", KeyOverride::tier("metered"));
    let refundable = |policy| CheckRequest {
        needs_receipt: true,
        ..CheckRequest::named(policy, "spent", 14)
    };
    let api = |key, cost| CheckRequest::named("api", key, cost);
    assert!(misses(&engine, refundable("exact")).is_empty());
    assert!(misses(&engine, api("busy", 2)).is_empty());
    let nearly_all = CheckRequest {
        needs_receipt: true,
        ..api("last", 13)
    };
    assert!(decide(&engine, nearly_all).unwrap().allowed);
    assert!(misses(&engine, api("last", 1)).is_empty());

    for (request, expected) in [
        (refundable("api"), MemoryMiss::NeedsReceipt),
        (api("last", 1), MemoryMiss::NearLimit),
        (api("busy", 1), MemoryMiss::AllowanceUsed),
        (api("large", 3), MemoryMiss::Cost),
        (api("quota", 1), MemoryMiss::LimitType),
        (
            CheckRequest::named("bounded", "new", 1),
            MemoryMiss::UnknownUsage,
        ),
    ] {
        assert_eq!(misses(&engine, request), [expected]);
    }
    assert!(misses(&engine, api("spent", 1)).is_empty());
    assert_eq!(engine.table().counters().denials, 1);
}

fn obstacle(engine: &Engine) -> Option<ToleranceObstacle> {
    let obstacles = engine.status().notices.tolerance_obstacles;
    assert!(!obstacles.contains_key("exact"));
    obstacles.get("api").copied()
}

#[test]
fn the_status_and_the_metric_follow_a_claim_until_its_wait_is_over() {
    let engine = ready_engine();
    let escrow = engine.escrow();
    let claim = escrow.claim();
    let assert_reasons = |expected, miss: MemoryMiss| {
        assert_eq!(obstacle(&engine), expected);
        assert_eq!(misses(&engine, CheckRequest::named("api", "k", 1)), [miss]);
    };

    escrow.change_claims(|claims| claims.set_claim(Claim::default()));
    assert_reasons(Some(ToleranceObstacle::NoReplicas), MemoryMiss::NoReplica);
    escrow.change_claims(|claims| claims.set_claim(claim));
    assert_reasons(
        Some(ToleranceObstacle::Unconfirmed),
        MemoryMiss::Unconfirmed,
    );
    escrow.change_claims(|claims| claims.on_survey(&[], engine.now()));
    assert_reasons(Some(ToleranceObstacle::Waiting), MemoryMiss::Waiting);
}

#[test]
fn the_status_says_when_all_recent_checks_have_needed_their_owner() {
    let engine = ready_engine();
    for _ in 0..MAX_UNSUITABLE_CHECKS {
        assert_eq!(obstacle(&engine), None);
        let part = CheckRequest {
            needs_receipt: true,
            ..CheckRequest::named("api", "atomic", 1)
        };
        drop(decide(&engine, part));
    }
    assert_eq!(obstacle(&engine), Some(ToleranceObstacle::UnsuitableChecks));

    assert!(is_from_memory(&engine, "api", "alone"));
    assert_eq!(obstacle(&engine), None);
}
