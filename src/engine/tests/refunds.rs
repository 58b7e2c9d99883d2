//! A refund never takes the permits of another grant.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::PolicyFile;
use ratelimit_core::policy::{Durability, KeyOverride, Limits, PolicySet};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, Receipt, RequestBody, ReservationTerms, ResponseBody,
};
use ratelimit_core::types::{Epoch, Grant, Slot, SlotTime};

use crate::slots::SlotSource;
use crate::storage::memory::MemoryStore;
use crate::test_util::{install, open, open_on};
use crate::{Engine, Limiter, LimiterOptions, NodeRole, OnEvicted};

const TARGET: PolicyKey<'static> = PolicyKey::named("api", "key");

fn policy_set(limit: &str) -> PolicySet {
    let file = format!("policy.api.limit = \"{limit}\"");
    PolicyFile::parse("limits.toml", &file).unwrap().value
}

fn in_memory(limit: &str) -> Limiter {
    Limiter::open(LimiterOptions::in_memory(policy_set(limit))).unwrap()
}

async fn take(limiter: &Limiter, key: &str, cost: u64) -> Grant {
    let decision = limiter.check("api", key).cost(cost).await.unwrap();
    decision.grant.unwrap()
}

async fn used(limiter: &Limiter, key: &str) -> u64 {
    limiter.usage("api", key).await.unwrap().limits[0].used
}

/// Lets at least this many milliseconds pass on the slot clock.
async fn wait_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms + 1)).await;
}

fn execute(engine: &Engine, body: &RequestBody<'_>) -> ResponseBody {
    engine
        .commands()
        .execute(body, OnEvicted::Load)
        .unwrap()
        .body
}

fn grant_of(engine: &Engine, cost: u64) -> Grant {
    let decision = engine.check_one("api", "key", cost).decision.unwrap();
    decision.grant(cost).unwrap()
}

#[tokio::test]
async fn a_grant_that_a_restart_has_lost_is_not_refunded() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = policy_set("1000/day");
    set.policies.get_mut("api").unwrap().durability = Some(Durability::None);
    let before = Limiter::open(LimiterOptions::in_memory(set.clone())).unwrap();
    let lost = take(&before, "key", 400).await;

    let limiter = Limiter::open(LimiterOptions::at(dir.path(), set)).unwrap();
    let counted = take(&limiter, "key", 1000).await;
    let lost = Receipt::new(Receipt::of(counted).at(), Receipt::of(lost).tag).grant(400);
    assert_eq!(limiter.refund("api", "key", lost).await.unwrap(), 0);
    assert_eq!(used(&limiter, "key").await, 1000);
    assert_eq!(limiter.refund("api", "key", counted).await.unwrap(), 1000);
}

#[tokio::test]
async fn a_new_tenure_ignores_earlier_receipts_but_keeps_counts_and_reservations() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), NodeRole::Bootstrap);
    let serve = |counter| {
        let node = engine.info().node;
        let epoch = Epoch { counter, node };
        install(&engine, epoch, 0, || SlotSource::Local);
        let slots: Vec<_> = Slot::all().map(|slot| (slot, epoch)).collect();
        engine.slots().serve(&slots).unwrap();
    };
    serve(1);
    let grant = grant_of(&engine, 1);
    let reserve = RequestBody::Reserve {
        check: CheckRequest::named("api", "key", 2),
        terms: ReservationTerms {
            ttl_ms: Some(3_600_000),
            id: 7,
            idempotency_key: None,
        },
        if_needed: false,
    };
    execute(&engine, &reserve);
    engine.slots().freeze(&Slot::all().collect()).await.unwrap();
    serve(2);

    let refund = RequestBody::refund(TARGET, grant);
    assert_eq!(execute(&engine, &refund), ResponseBody::RefundIgnored);
    let oldest = RequestBody::RefundOldest {
        target: TARGET,
        cost: 1,
    };
    assert_eq!(
        execute(&engine, &oldest),
        ResponseBody::Refunded { permits: 1 }
    );
    let cancel = RequestBody::Cancel {
        target: TARGET,
        reservation: 7,
    };
    assert_eq!(execute(&engine, &cancel), ResponseBody::Done);
    grant_of(&engine, 3);
}

#[tokio::test]
async fn a_grant_that_had_lapsed_is_not_refunded_from_a_longer_window() {
    for before in ["1000/1ms", "1000000/s burst 1000"] {
        let limiter = in_memory(before);
        let lapsed = take(&limiter, "key", 400).await;
        wait_ms(5).await;
        limiter.set_policies(&policy_set("2000/day")).unwrap();
        let counted = take(&limiter, "key", 1000).await;

        assert_eq!(limiter.refund("api", "key", lapsed).await.unwrap(), 0);
        assert_eq!(limiter.refund("api", "key", counted).await.unwrap(), 1000);
    }
}

#[tokio::test]
async fn a_grant_is_not_refunded_after_its_window_has_been_shorter() {
    let limiter = in_memory("1000/day");
    let forgotten = take(&limiter, "key", 400).await;
    wait_ms(2).await;
    for limit in ["1000/1ms", "1000/day"] {
        limiter.set_policies(&policy_set(limit)).unwrap();
        take(&limiter, "key", 1).await;
    }
    assert_eq!(limiter.refund("api", "key", forgotten).await.unwrap(), 0);
}

#[tokio::test]
async fn an_estimate_that_had_lapsed_is_not_refunded_from_a_longer_window() {
    let limiter = in_memory("1000000/s burst 1000");
    let reserved = limiter.reserve("api", "key", 400).await.unwrap();
    wait_ms(5).await;
    limiter.set_policies(&policy_set("1000/day")).unwrap();
    take(&limiter, "key", 1000).await;
    reserved.reservation.cancel().await.unwrap();
    assert_eq!(used(&limiter, "key").await, 1000);
}

#[tokio::test]
async fn a_change_voids_only_the_refunds_of_keys_whose_windows_it_changes() {
    let limiter = in_memory("1000/day");
    let changed = take(&limiter, "changed", 400).await;
    let other = take(&limiter, "other", 400).await;
    let weekly = KeyOverride::limits("1000/7day".parse::<Limits>().unwrap());
    limiter
        .set_override("api", "changed", weekly)
        .await
        .unwrap();
    limiter.set_policies(&policy_set("2000/day")).unwrap();

    assert_eq!(limiter.refund("api", "changed", changed).await.unwrap(), 0);
    assert_eq!(limiter.refund("api", "other", other).await.unwrap(), 400);
}

#[tokio::test]
async fn a_forged_time_does_not_refund_the_oldest_permits() {
    for limit in ["1000/day", "1000/day burst 1000"] {
        let limiter = in_memory(limit);
        let grant = take(&limiter, "key", 400).await;
        let forged = Receipt::new(SlotTime::NEVER, Receipt::of(grant).tag).grant(400);
        assert_eq!(limiter.refund("api", "key", forged).await.unwrap(), 0);
    }
}

#[tokio::test]
async fn a_grant_is_not_refunded_from_another_key() {
    let limiter = in_memory("1000/day");
    take(&limiter, "other", 400).await;
    let grant = take(&limiter, "key", 400).await;
    assert_eq!(limiter.refund("api", "other", grant).await.unwrap(), 0);
}

#[tokio::test]
async fn a_grant_is_not_refunded_from_the_usage_that_an_admin_has_set() {
    let engine = open_on(&Arc::new(MemoryStore::new()), &policy_set("1000/day"));
    let grant = grant_of(&engine, 400);
    let used = vec![Some(1000)];
    execute(
        &engine,
        &RequestBody::SetUsage {
            target: TARGET,
            used,
            literal: false,
        },
    );
    let response = execute(&engine, &RequestBody::refund(TARGET, grant));
    assert_eq!(response, ResponseBody::RefundIgnored);
}
