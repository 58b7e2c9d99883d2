//! The charge command.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::AfterPowerLoss;
use ratelimit_core::policy::{Durability, KeyOverride, Limits, OnFailure, Policy, PolicySet};
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ResponseBody, WireBlock, WireDecision, WireSource,
};
use ratelimit_core::protocol::error::{Outage, WireError};

use crate::storage::memory::MemoryStore;
use crate::test_util::{lose_power, open_after, open_on, open_with};
use crate::{CommitBarrier, CommitStatus, Engine, OnEvicted, PendingResponse};

const TARGET: PolicyKey<'static> = PolicyKey::named("api", "key");

fn policies(edit: impl FnOnce(&mut Policy)) -> PolicySet {
    let limits: Limits = "1000/hour, 20000/30day".parse().unwrap();
    let mut policy = Policy::new(limits);
    edit(&mut policy);
    let mut set = PolicySet::default();
    set.policies.insert("api".to_owned(), policy);
    set
}

fn open(edit: impl FnOnce(&mut Policy)) -> Arc<Engine> {
    open_on(&Arc::new(MemoryStore::new()), &policies(edit))
}

fn execute(engine: &Engine, body: &RequestBody<'_>) -> (ResponseBody, Option<CommitBarrier>) {
    engine
        .commands()
        .execute(body, OnEvicted::Load)
        .unwrap()
        .unreleased()
}

/// Charges the key, and waits until that is durable.
async fn charge(engine: &Engine, cost: u64) -> Result<WireDecision, WireError> {
    let call = call::key::charge(CheckRequest::named("api", "key", cost));
    let (response, barrier) = execute(engine, call.request());
    assert!(engine.wait_durable(barrier.as_slice(), None).await);
    Ok(call.result(response)?)
}

/// The usage of each limit, and the key's block.
fn usage(engine: &Engine) -> (Vec<u64>, Option<WireBlock>) {
    let call = call::key::usage(TARGET);
    let (response, _) = execute(engine, call.request());
    let usage = call.result(response).unwrap();
    let used = usage.limits.iter().map(|limit| limit.used).collect();
    (used, usage.block)
}

#[tokio::test]
async fn a_charge_counts_in_full_and_survives_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let set = policies(|_| {});
    let engine = open_with(dir.path(), &set);
    let fitting = charge(&engine, 800).await.unwrap();
    assert_eq!((fitting.allowed, fitting.remaining), (true, 200));
    for cost in [800, 50_000] {
        let excessive = charge(&engine, cost).await.unwrap();
        assert_eq!((excessive.allowed, excessive.remaining), (false, 0));
    }

    drop(engine);
    let engine = open_with(dir.path(), &set);
    assert_eq!(usage(&engine), (vec![51_600, 51_600], None));
}

#[tokio::test]
async fn a_charge_starts_no_block() {
    let engine = open(|policy| policy.block_for = Some(Duration::from_secs(60)));
    assert!(!charge(&engine, 1001).await.unwrap().allowed);
    assert_eq!(usage(&engine), (vec![1001, 1001], None));
}

#[tokio::test]
async fn a_charge_counts_beneath_a_block_or_a_pause() {
    let block = RequestBody::SetOverride {
        target: TARGET,
        value: KeyOverride::blocked(),
    };
    let pause = RequestBody::Pause {
        target: TARGET,
        duration_ms: 3_600_000,
        literal: false,
    };
    for command in [block, pause] {
        let engine = open(|_| {});
        execute(&engine, &command).0.into_result().unwrap();
        let decision = charge(&engine, 5).await.unwrap();
        assert_eq!(decision.source, WireSource::Blocked);
        assert!(!decision.allowed);
        assert_eq!(usage(&engine).0, [5, 5]);
    }
}

#[tokio::test]
async fn in_shadow_mode_a_charge_counts_the_same_and_only_reports_the_excess() {
    let engine = open(|policy| policy.shadow = true);
    let decision = charge(&engine, 1001).await.unwrap();
    assert!(decision.allowed && decision.shadow_denied);
    assert_eq!(usage(&engine).0, [1001, 1001]);
}

#[tokio::test]
async fn a_charge_that_does_not_fit_is_no_denial_in_the_metrics() {
    let block = RequestBody::SetOverride {
        target: TARGET,
        value: KeyOverride::blocked(),
    };
    for shadow in [false, true] {
        let engine = open(|policy| policy.shadow = shadow);
        charge(&engine, 1001).await.unwrap();
        execute(&engine, &block).0.into_result().unwrap();
        charge(&engine, 1).await.unwrap();

        let policies = engine.policies().metrics();
        let api = policies.iter().find(|it| it.policy == "api").unwrap();
        assert_eq!((api.allowed, api.denied, api.shadow_denied), (2, 0, 0));
    }
}

#[tokio::test]
async fn a_charge_to_an_unlimited_key_is_allowed() {
    let engine = open(|policy| policy.limits = Limits::UNLIMITED);
    let decision = charge(&engine, u64::MAX).await.unwrap();
    assert_eq!(decision.source, WireSource::Unlimited);
    assert!(decision.allowed);
}

#[tokio::test]
async fn a_charge_that_is_not_durable_is_an_error_even_if_its_policy_fails_open() {
    let engine = open(|policy| {
        policy.on_failure = OnFailure::Allow;
        policy.durability = Some(Durability::Fsync);
    });
    for cost in [1, 50_000] {
        let request = RequestBody::Charge(CheckRequest::named("api", "key", cost));
        let (response, barrier) = execute(&engine, &request);
        assert_eq!(barrier.unwrap().durability, Durability::Fsync);
        let released = PendingResponse::new(response, barrier).release(&CommitStatus::InDoubt);
        assert_eq!(released, ResponseBody::Failed(WireError::ResponseLost));
    }
}

#[tokio::test]
async fn a_charge_in_quarantine_is_an_error_even_if_its_policy_fails_open() {
    let dir = tempfile::tempdir().unwrap();
    let set = policies(|policy| policy.on_failure = OnFailure::Allow);
    let engine = open_with(dir.path(), &set);
    charge(&engine, 1).await.unwrap();
    drop(engine);
    lose_power(dir.path());

    let engine = open_after(AfterPowerLoss::Quarantine, dir.path(), &set);
    let error = charge(&engine, 1).await.unwrap_err();
    let WireError::CountsUnavailable { cause, .. } = error else {
        panic!("{error:?}");
    };
    assert_eq!(cause, Outage::Quarantine);
}
