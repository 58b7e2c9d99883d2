//! A grant is synced, or else a power loss quarantines its limit, whatever changes afterwards.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::PolicyFile;
use ratelimit_core::policy::{Durability, KeyOverride, Limits, PolicySet, RawLimit};
use ratelimit_core::protocol::client::{
    CheckRequest, Namespace, PolicyKey, PolicyRef, RequestBody, ReservationTerms, ResponseBody,
};
use ratelimit_core::types::{ClusterVersion, SlotTime};
use ratelimit_golden::assert_golden;
use tempfile::TempDir;

use crate::state::clock_stamp;
use crate::state::quarantine::stored_unsynced;
use crate::table::key::UnsyncedGrants;
use crate::test_util::{lose_power, open_engine, options};
use crate::{CheckMode, CommitBarrier, Engine, EngineOptions, NodeRole, OnEvicted, clock};

const TARGET: PolicyKey<'static> = PolicyKey::named("api", "key");

const SHORT: &str = "limit = '10/min'";
const MIXED: &str = "limits = ['10/min', '1000/day']";
const SYNCED: &str = "limit = '10/min'\ndurability = 'fsync'";
const ACCEPTING: &str = "limit = '10/min'\ndurability = 'process'";
const JOBS: &str = "limit = '10 concurrent'";

const QUOTA: &str = "limit = '5000/calendar-year'";
const PLAN: &str = "limits = ['100/min', '5000/calendar-year']";

const MINUTE_MS: u64 = 60_000;

/// The policy `api` with these `fields`, and inline limits.
fn policies(fields: &str) -> PolicySet {
    let text = format!("allow_inline_limits = true\n[policy.api]\n{fields}");
    PolicyFile::parse("limits.toml", &text).unwrap().value
}

fn open_at(version: ClusterVersion, dir: &TempDir, fields: &str) -> Arc<Engine> {
    let options = EngineOptions {
        max_clock_error: Some(Duration::from_secs(5)),
        supported_version: version,
        ..options(Some(dir.path()), NodeRole::Standalone)
    };
    open_engine(&options, &policies(fields)).unwrap()
}

fn open(dir: &TempDir, fields: &str) -> Arc<Engine> {
    open_at(ClusterVersion::NEWEST, dir, fields)
}

/// Runs with the fields `before`, loses power, and starts with the fields `after`.
fn cut_power(dir: &TempDir, before: &str, after: &str) -> Arc<Engine> {
    drop(open(dir, before));
    lose_power(dir.path());
    open(dir, after)
}

fn execute(engine: &Engine, body: &RequestBody<'_>) -> (ResponseBody, Option<CommitBarrier>) {
    let pending = engine.commands().execute(body, OnEvicted::Load);
    pending.unwrap().unreleased()
}

fn set_override(engine: &Engine, value: KeyOverride) {
    let target = TARGET;
    let (response, _) = execute(engine, &RequestBody::SetOverride { target, value });
    assert!(!matches!(response, ResponseBody::Failed(_)), "{response:?}");
}

fn own_limits(text: &str) -> KeyOverride {
    KeyOverride::limits(text.parse::<Limits>().unwrap())
}

/// Checks `target`. Returns how durable the grant had to be, or `None` for a denial.
fn grant(engine: &Engine, target: PolicyKey<'_>) -> Option<Durability> {
    let mut decisions = Vec::new();
    let requests = [CheckRequest::new(target, 1)];
    engine.check_batch(
        &requests,
        CheckMode::Consume,
        OnEvicted::Load,
        &mut decisions,
    );
    let pending = decisions.pop().unwrap();
    let durability = pending.barrier().map(|barrier| barrier.durability);
    durability.filter(|_| pending.decision.unwrap().allowed)
}

fn reserve(engine: &Engine, id: u64, ttl_ms: u64) -> (ResponseBody, Option<CommitBarrier>) {
    let body = RequestBody::Reserve {
        check: CheckRequest::new(TARGET, 1),
        terms: ReservationTerms {
            ttl_ms: Some(ttl_ms),
            id,
            idempotency_key: None,
        },
        if_needed: false,
    };
    execute(engine, &body)
}

fn quarantine_ms(engine: &Engine) -> u64 {
    engine.inspect(&TARGET).unwrap().quarantine_ms.unwrap_or(0)
}

#[test]
fn a_limit_is_quarantined_by_what_its_policy_was_at_the_loss() {
    let cases = [
        (SHORT, MIXED, true),
        (SHORT, SYNCED, true),
        (SHORT, ACCEPTING, true),
        (
            "limit = '10/min burst 10'",
            "limit = '10/min burst 11'",
            true,
        ),
        (JOBS, JOBS, true),
        (JOBS, "limit = '10 concurrent'\nmax_ttl = '1ms'", true),
        (SHORT, "limit = '1000/day'", false),
        (PLAN, PLAN, true),
        (PLAN, MIXED, true),
        (MIXED, MIXED, false),
        (SYNCED, SYNCED, false),
        (ACCEPTING, ACCEPTING, false),
    ];
    for (before, after, is_quarantined) in cases {
        let dir = TempDir::new().unwrap();
        let left_ms = quarantine_ms(&cut_power(&dir, before, after));
        assert_eq!(left_ms > 1000, is_quarantined, "{before}, then {after}");
        assert!(left_ms <= MINUTE_MS + 1001, "{before}, then {after}");
    }
}

#[test]
fn neither_a_restart_nor_a_second_loss_forgets_an_edit() {
    let dir = TempDir::new().unwrap();
    let engine = cut_power(&dir, SHORT, SHORT);
    engine.activate_policies(&policies(MIXED)).unwrap();
    assert!(quarantine_ms(&engine) > 0);
    drop(engine);
    assert!(quarantine_ms(&cut_power(&dir, MIXED, MIXED)) > 0);
}

#[test]
fn a_new_plan_ends_no_quarantine() {
    let fields = format!("{SHORT}\ntier.pro = ['10/min', '1000/day']");
    let dir = TempDir::new().unwrap();
    let engine = cut_power(&dir, &fields, &fields);
    set_override(&engine, KeyOverride::tier("pro"));
    assert!(quarantine_ms(&engine) > 0);
}

/// Nothing would tell afterwards that the key has had this override.
#[test]
fn a_short_override_is_synced_if_all_other_keys_of_its_policy_are() {
    let with_short_tier = format!("{MIXED}\ntier.fast = '100/s'");
    let cases = [
        (MIXED, Durability::Fsync),
        (&with_short_tier, Durability::Process),
        ("limit = 'unlimited'", Durability::Process),
    ];
    for (fields, expected) in cases {
        let dir = TempDir::new().unwrap();
        let engine = open(&dir, fields);
        set_override(&engine, own_limits("10/min"));
        assert_eq!(grant(&engine, TARGET), Some(expected), "{fields}");
    }
}

#[test]
fn a_policy_is_at_risk_for_two_minutes_after_an_edit_or_a_join() {
    let [short, mixed] = [SHORT, MIXED].map(|fields| policies(fields).policies["api"].clone());
    let minutes = |count| SlotTime::from_ms(count * MINUTE_MS);

    let edited = UnsyncedGrants::default();
    edited.on_activation([(7, &short)].into_iter(), minutes(0));
    for minute in [10, 11] {
        edited.on_activation([(7, &mixed)].into_iter(), minutes(minute));
    }
    assert!(
        edited
            .ttl_at_risk_ms(Some(7), &mixed, minutes(11))
            .is_some()
    );
    assert!(
        edited
            .ttl_at_risk_ms(Some(8), &mixed, minutes(11))
            .is_none()
    );
    assert!(
        edited
            .ttl_at_risk_ms(Some(7), &mixed, minutes(13))
            .is_none()
    );
    // An inline policy.
    assert!(edited.ttl_at_risk_ms(None, &mixed, minutes(13)).is_some());

    let mut record = edited.record();
    record.mount = Some(300);
    let bytes = postcard::to_vec(&record).unwrap();
    assert_golden("disk/meta", "unsynced grants", &bytes);

    let joined = UnsyncedGrants::default();
    joined.resume(joined.record(), true);
    assert!(joined.ttl_at_risk_ms(Some(7), &mixed, minutes(1)).is_some());
    assert!(joined.ttl_at_risk_ms(Some(7), &mixed, minutes(2)).is_none());
}

#[test]
fn a_reservation_of_more_than_a_minute_is_synced_when_it_is_made_repeated_or_renewed() {
    let accepting = format!("{JOBS}\ndurability = 'process'");
    let cases = [
        (JOBS, MINUTE_MS, Durability::Process),
        (JOBS, MINUTE_MS + 1, Durability::Fsync),
        (&accepting, MINUTE_MS + 1, Durability::Process),
    ];
    for (fields, ttl_ms, expected) in cases {
        let dir = TempDir::new().unwrap();
        let engine = open(&dir, fields);
        let (_, made) = reserve(&engine, 1, ttl_ms);
        let (_, repeated) = reserve(&engine, 1, 1000);
        let renewal = RequestBody::Renew {
            target: TARGET,
            reservation: 1,
        };
        let (_, renewed) = execute(&engine, &renewal);
        let levels = [made, repeated, renewed].map(|barrier| barrier.unwrap().durability);
        assert_eq!(levels, [expected; 3], "{fields}, {ttl_ms} ms");
    }
}

#[test]
fn a_crash_costs_a_quarantine_only_on_another_mount() {
    let dir = TempDir::new().unwrap();
    drop(open(&dir, SHORT));
    let engine = open(&dir, SHORT);
    assert_eq!(quarantine_ms(&engine), 0);

    let mut record = engine.table().unsynced().record();
    record.mount = Some(u64::MAX);
    engine.table().unsynced().resume(record, false);
    engine.quarantine().save_unsynced().unwrap();
    drop(engine);
    assert!(quarantine_ms(&open(&dir, SHORT)) > 0);
}

/// Starts again after a power loss, `minutes` after the last clock stamp.
fn boot_after(dir: &TempDir, minutes: u64, fields: &str) -> Arc<Engine> {
    let engine = open(dir, fields);
    let mut clocks = clock::start_clocks();
    clocks.wall_ms -= minutes * MINUTE_MS;
    "an earlier boot".clone_into(&mut clocks.boot_id);
    let stamp = clock_stamp::encode(engine.now(), &clocks);
    engine.put_meta(clock_stamp::META_KEY, &stamp).unwrap();
    drop(engine);
    lose_power(dir.path());
    open(dir, fields)
}

#[test]
fn a_loss_is_dated_by_the_last_clock_stamp() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    // An idle node may have granted something five minutes after its stamp.
    let engine = boot_after(&dirs[0], 6, SHORT);
    assert!(quarantine_ms(&engine) > 0);
    assert!(engine.status().notices.power_loss_quarantine_ms.is_some());

    let engine = boot_after(&dirs[1], 60, SHORT);
    assert_eq!(engine.status().notices.power_loss_quarantine_ms, None);
    assert_eq!(grant(&engine, TARGET), Some(Durability::Process));

    // So a node whose stamps have stopped syncs everything.
    engine.table().unsynced().on_clock_stamp(SlotTime::ZERO);
    assert_eq!(grant(&engine, TARGET), Some(Durability::Fsync));
    let clocks = clock::start_clocks();
    engine.states().save_clock_stamp(&clocks).unwrap();
    assert_eq!(grant(&engine, TARGET), Some(Durability::Process));
}

#[test]
fn an_inline_limit_has_the_durability_of_the_policy_that_is_named_for_it() {
    let inline = |name| PolicyKey {
        policy: PolicyRef::Inline {
            namespace: Namespace::Native,
            name,
            limits: vec![RawLimit::window(10, 60 * MINUTE_MS)],
        },
        key: "key",
    };
    let dir = TempDir::new().unwrap();
    let fields = format!("{ACCEPTING}\n[policy.'inline:fast']\n{ACCEPTING}");
    let engine = open(&dir, &fields);
    assert_eq!(grant(&engine, inline("fast")), Some(Durability::Process));
    assert_eq!(grant(&engine, inline("api")), Some(Durability::Fsync));
    engine.activate_policies(&policies(SHORT)).unwrap();
    assert_eq!(grant(&engine, inline("fast")), Some(Durability::Fsync));
}

#[tokio::test]
async fn a_limit_stays_spent_through_many_others_once_the_version_allows_it() {
    for version in [ClusterVersion::V2, ClusterVersion::V3] {
        let is_new = version == ClusterVersion::V3;
        let dir = TempDir::new().unwrap();
        let first = "limit = '1/hour'";
        let engine = open_at(version, &dir, first);
        assert!(grant(&engine, TARGET).is_some());
        // The long windows outlast the first, and compete for its room. The last one forgets the
        // grant, so that the first cannot inherit it back.
        let windows = (1..=40).map(|days| format!("limit = '1/{days}day'"));
        for fields in windows.chain(["limit = '1/1ms'".to_owned()]) {
            engine.activate_policies(&policies(&fields)).unwrap();
            let check = CheckRequest::new(TARGET, 0);
            engine.check_batch(
                &[check],
                CheckMode::Consume,
                OnEvicted::Load,
                &mut Vec::new(),
            );
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
        engine.close().await.unwrap();
        drop(engine);

        let engine = open_at(version, &dir, first);
        assert_eq!(grant(&engine, TARGET).is_none(), is_new);
        let stored = stored_unsynced(&**engine.store()).unwrap();
        assert_eq!(stored.is_some(), is_new);
    }
}

// Margins.

/// Gives the key its margin, and waits until that is synced.
async fn set_margin(engine: &Engine) {
    let barrier = *engine.check_one("api", "key", 1).barrier().unwrap();
    assert_eq!(barrier.durability, Durability::Fsync);
    assert!(engine.wait_durable(&[barrier], None).await);
}

/// What the key has used of its last limit, and how much of that was charged for power losses.
fn used_and_charged(engine: &Engine) -> (u64, u64) {
    let (response, _) = execute(engine, &RequestBody::Usage { target: TARGET });
    let ResponseBody::Usage { limits, .. } = response else {
        panic!("{response:?}");
    };
    let usage = limits.last().unwrap();
    (usage.used, usage.margin_charged)
}

#[tokio::test]
async fn only_a_large_quota_beside_short_limits_is_granted_before_its_sync() {
    let old = ClusterVersion::V2;
    let new = ClusterVersion::NEWEST;
    let with_fsync = format!("{QUOTA}\ndurability = 'fsync'");
    let cases = [
        (new, QUOTA, Durability::Process),
        (new, PLAN, Durability::Process),
        (new, "limit = '100/calendar-year'", Durability::Process),
        (new, "limit = '99/calendar-year'", Durability::Fsync),
        (
            new,
            "limits = ['99/hour', '5000/calendar-year']",
            Durability::Fsync,
        ),
        (new, &with_fsync, Durability::Fsync),
        (old, QUOTA, Durability::Fsync),
    ];
    for (version, fields, expected) in cases {
        let dir = TempDir::new().unwrap();
        let engine = open_at(version, &dir, fields);
        set_margin(&engine).await;
        assert_eq!(
            grant(&engine, TARGET),
            Some(expected),
            "{fields} at {version:?}"
        );
    }
}

#[tokio::test]
async fn a_margin_is_charged_once_however_long_and_often_the_power_is_off() {
    let dir = TempDir::new().unwrap();
    set_margin(&open(&dir, QUOTA)).await;
    assert_eq!(used_and_charged(&open(&dir, QUOTA)), (1, 0));

    assert_eq!(used_and_charged(&boot_after(&dir, 60, QUOTA)), (6, 5));
    let engine = cut_power(&dir, QUOTA, QUOTA);
    assert_eq!(used_and_charged(&engine), (6, 5));

    set_margin(&engine).await;
    drop(engine);
    assert_eq!(used_and_charged(&cut_power(&dir, QUOTA, QUOTA)), (12, 10));
}

#[tokio::test]
async fn a_denied_check_ends_a_margin_that_an_edit_has_outdated() {
    const SMALL: &str = "limit = '100/calendar-year'";
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, "limit = '1000000/calendar-year'");
    for _ in 0..100 {
        assert!(grant(&engine, TARGET).is_some());
    }
    engine.activate_policies(&policies(SMALL)).unwrap();
    assert_eq!(grant(&engine, TARGET), None);
    engine.close().await.unwrap();
    drop(engine);
    assert_eq!(used_and_charged(&cut_power(&dir, SMALL, SMALL)), (100, 0));
}

#[tokio::test]
async fn a_power_loss_after_a_downgrade_does_not_use_up_the_smaller_quota() {
    const LARGE: &str = "limit = '1000000/calendar-year'";
    let dir = TempDir::new().unwrap();
    let engine = open(&dir, LARGE);
    set_margin(&engine).await;
    set_override(&engine, own_limits("500/calendar-year"));
    engine.close().await.unwrap();
    drop(engine);
    assert_eq!(used_and_charged(&cut_power(&dir, LARGE, LARGE)), (1, 0));
}
