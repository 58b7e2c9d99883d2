use std::path::Path;
use std::thread;
use std::time::Duration;

use ratelimit_config::AfterPowerLoss;
use ratelimit_core::policy::{
    Durability, MAX_LEASE_MS, MAX_WINDOW_MS, OnFailure, PolicySet, RawLimit,
};
use ratelimit_core::protocol::client::{
    CheckRequest, Namespace, PolicyKey, PolicyRef, RequestBody, ResponseBody, WireSource,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{Epoch, SLOT_COUNT, StateId};
use strum::VariantArray;

use super::*;
use crate::policy::registry::INLINE_POLICIES_LABEL;
use crate::slots::{ApplyRejection, SlotSource};
use crate::table::codec::quarantine_row;
use crate::table::persistence::load;
use crate::test_util::{
    ReplicaPair, apply_frames, install, lose_power, open, open_after, open_with, policies,
};
use crate::{CheckMode, CheckResult, DegradedReason, Engine, NodeRole, OnEvicted};

/// Restarts an engine that was not closed as if the machine had lost power.
fn open_quarantined(dir: &Path, policies: &PolicySet) -> Arc<Engine> {
    lose_power(dir);
    open_after(AfterPowerLoss::Quarantine, dir, policies)
}

/// Policies whose longest configured window is one second.
fn short_windows() -> PolicySet {
    let mut set = PolicySet::default();
    let policy = Policy::new("1/s".parse::<Limit>().unwrap());
    set.policies.insert("short".to_owned(), policy);
    set.allow_inline_limits = true;
    set
}

/// Checks `key` under an inline limit of one per hour.
fn check_hourly(engine: &Engine, key: &str) -> CheckResult {
    let policy = PolicyRef::Inline {
        namespace: Namespace::Native,
        name: "hourly",
        limits: vec![RawLimit::window(1, 3_600_000)],
    };
    let target = PolicyKey { policy, key };
    let mut decisions = Vec::new();
    let requests = [CheckRequest::new(target, 1)];
    engine.check_batch(
        &requests,
        CheckMode::Consume,
        OnEvicted::Load,
        &mut decisions,
    );
    decisions.pop().unwrap().decision
}

#[tokio::test]
async fn the_quarantine_outlasts_an_inline_window_that_is_forgotten_on_restart() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    assert!(check_hourly(&engine, "one").unwrap().allowed);
    drop(engine);
    drop(open_quarantined(dir.path(), &short_windows()));
    let engine = open_with(dir.path(), &short_windows());
    let status = engine.status();
    assert_eq!(status.quarantined_keys, u64::from(SLOT_COUNT));
    assert!(status.quarantine_ms > Some(3_000_000), "{status:?}");
    let denied = check_hourly(&engine, "two").unwrap_err();
    assert!(denied.retry_after_ms() > Some(3_000_000), "{denied:?}");
    let mut policies = engine.policies().metrics().into_iter();
    let hourly = policies
        .find(|metrics| metrics.policy == INLINE_POLICIES_LABEL)
        .unwrap();
    assert_eq!((hourly.denied, hourly.degraded), (0, 1));
    for (reason, count) in DegradedReason::VARIANTS
        .iter()
        .zip(hourly.degraded_by_reason)
    {
        let expected = u64::from(*reason == DegradedReason::Quarantine);
        assert_eq!((count.allowed, count.denied), (0, expected), "{reason:?}");
    }
    let longest_ms = 3_600_000_u64.next_power_of_two();
    let later = engine.now().plus_ms(longest_ms + MAX_LEASE_MS + 1);
    assert_eq!(engine.table().quarantines().count(later, MAX_WINDOW_MS), 0);
}

#[tokio::test]
async fn a_longer_window_durably_extends_a_quarantine_that_has_not_ended() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    engine
        .table()
        .quarantines()
        .add_slot(engine.resolver().slot_of("one"), 600_000, engine.now());
    let denied = check_hourly(&engine, "one").unwrap_err();
    assert!(denied.retry_after_ms() > Some(3_000_000), "{denied:?}");
    drop(engine);
    let engine = open_with(dir.path(), &short_windows());
    let denied = check_hourly(&engine, "one").unwrap_err();
    assert!(denied.retry_after_ms() > Some(3_000_000), "{denied:?}");
}

#[tokio::test]
async fn a_long_inline_window_does_not_lengthen_the_quarantine_of_a_configured_policy() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = short_windows();
    let short = Limit::from_millis(1, 1).unwrap();
    set.policies.get_mut("short").unwrap().limits = short.into();
    let engine = open_with(dir.path(), &set);
    check_hourly(&engine, "one").unwrap();
    let started = engine.now();
    engine.quarantine().begin(started);
    while engine.now() <= started.plus_ms(1 + MAX_LEASE_MS) {
        thread::sleep(Duration::from_millis(1));
    }
    assert!(engine.quarantine().covers(engine.resolver().slot_of("key")));
    let decision = engine.check_one("short", "key", 1).decision.unwrap();
    assert_eq!(
        (decision.allowed, decision.source),
        (true, WireSource::Owner)
    );
    let inspected = engine.inspect(&PolicyKey::named("short", "key")).unwrap();
    assert_eq!(inspected.quarantine_ms, None);
}

#[tokio::test]
async fn growing_inline_windows_cause_only_a_few_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    let use_inline = |minutes: u64| {
        let policy = PolicyRef::Inline {
            namespace: Namespace::Native,
            name: "own",
            limits: vec![RawLimit::window(1, minutes * 60_000)],
        };
        engine.resolver().find_policy(&policy).unwrap();
        engine.quarantine().longest_window_ms()
    };
    let mut stored: Vec<u64> = (1..=1000).map(use_inline).collect();
    stored.dedup();
    // From 2^16 ms, a minute, to 2^26.
    assert_eq!(stored.len(), 11, "{stored:?}");
}

#[test]
fn a_request_that_persists_a_longer_window_counts_as_sync_demand() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    let write_guard = engine.quarantine().write_lock.lock();
    let has_demand = thread::scope(|scope| {
        scope.spawn(|| check_hourly(&engine, "one"));
        let has_demand = (0..1000).any(|_| {
            thread::sleep(Duration::from_millis(5));
            engine.quorum().sync_demand().any()
        });
        drop(write_guard);
        has_demand
    });
    assert!(has_demand && !engine.quorum().sync_demand().any());
}

#[tokio::test]
async fn a_longer_window_does_not_revive_an_expired_quarantine() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    engine.quarantine().begin(engine.now());
    // Advance the stored slot clock past the quarantine.
    let stamp = [100_000_u64, 0, 0].map(u64::to_le_bytes).concat();
    engine.store().put_meta("clock", &stamp).unwrap();
    drop(engine);
    let engine = open_with(dir.path(), &short_windows());
    assert!(check_hourly(&engine, "one").unwrap().allowed);
    drop(engine);
    let engine = open_with(dir.path(), &short_windows());
    assert_eq!(engine.status().quarantined_keys, 0);
    assert!(check_hourly(&engine, "two").unwrap().allowed);
}

#[tokio::test]
async fn an_operator_can_end_the_quarantine_of_a_lost_slot() {
    const LONGEST_MS: u64 = 600_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    let lost_at = engine.now();
    let rows = Slot::all().map(|slot| {
        engine
            .table()
            .quarantines()
            .add_slot(slot, MAX_WINDOW_MS, lost_at)
    });
    let rows: Vec<_> = rows.collect();
    engine.store().put_states(&rows).unwrap();
    // The hourly window was introduced after the loss, but no node can know that.
    for (after_ms, allowed) in [(LONGEST_MS, false), (LONGEST_MS + 1, true)] {
        let now = lost_at.plus_ms(after_ms + MAX_LEASE_MS);
        engine
            .quarantine()
            .end_older_than(LONGEST_MS, now)
            .await
            .unwrap();
        let is_allowed = check_hourly(&engine, "one").is_ok_and(|decision| decision.allowed);
        assert_eq!(is_allowed, allowed, "{after_ms}");
    }
    drop(engine);
    let engine = open_with(dir.path(), &short_windows());
    assert!(
        check_hourly(&engine, "two").unwrap().allowed,
        "the quarantine stays ended"
    );
}

#[tokio::test]
async fn a_slot_quarantine_that_a_longer_window_revives_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    let lost_at = engine.now();
    engine
        .table()
        .quarantines()
        .add_slot(engine.resolver().slot_of("key"), MAX_WINDOW_MS, lost_at);
    let later = lost_at.plus_ms(60_000);
    let quarantined = |window_ms| {
        let slots = engine.table().quarantines().slots(later, window_ms);
        (slots.count, slots.longest_left_ms)
    };
    assert_eq!(quarantined(1000), (0, 0));
    assert_eq!(quarantined(3_600_000), (1, 3_540_001 + MAX_LEASE_MS));
}

#[tokio::test]
async fn after_power_loss_selects_between_using_the_counts_and_denying_all_keys() {
    let set = policies(Durability::Process);
    for (after, expected) in [
        (AfterPowerLoss::Accept, Ok((true, 1))),
        (AfterPowerLoss::Quarantine, Err(true)),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_with(dir.path(), &set);
        engine.check_one("api", "key", 1).decision.unwrap();
        engine.committer().flush().await.unwrap();
        drop(engine);
        lose_power(dir.path());
        let engine = open_after(after, dir.path(), &set);
        let decision = engine.check_one("api", "key", 1).decision;
        let decision = decision.map(|decision| (decision.allowed, decision.remaining));
        assert_eq!(
            decision.map_err(|error| error.is_counting_failure()),
            expected,
            "{after:?}"
        );
    }
}

fn id_of(engine: &Engine, key: &str) -> StateId {
    engine.state_id(engine.policies().current().named("api").unwrap(), key)
}

#[tokio::test]
async fn a_reset_ends_the_keys_quarantine_or_reports_how_long_it_stays_denied() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = policies(Durability::Process);
    let mut open = set.policies["api"].clone();
    open.on_failure = OnFailure::Allow;
    set.policies.insert("open".to_owned(), open);
    let engine = open_with(dir.path(), &set);
    let reset = |policy, key| {
        let target = PolicyKey::named(policy, key);
        let body = RequestBody::Reset { target };
        engine
            .commands()
            .execute(&body, OnEvicted::Load)
            .unwrap()
            .body
    };
    let stays_denied = |response: ResponseBody| {
        let ResponseBody::Failed(WireError::CommandRefused { reason }) = response else {
            return false;
        };
        reason.contains("denied for 1 h more") || reason.contains("denied for 59 min")
    };
    engine
        .table()
        .quarantines()
        .add_key(id_of(&engine, "key"), engine.now());
    assert!(matches!(reset("api", "key"), ResponseBody::Cleared(_)));
    assert!(engine.check_one("api", "key", 1).decision.unwrap().allowed);
    engine.table().quarantines().add_slot(
        engine.resolver().slot_of("key"),
        MAX_WINDOW_MS,
        engine.now(),
    );
    assert!(stays_denied(reset("api", "key")));
    let quarantined = engine.check_one("api", "key", 1).decision;
    assert!(quarantined.unwrap_err().is_counting_failure());
    engine.quarantine().begin(engine.now());
    assert!(stays_denied(reset("api", "of another slot")));
    assert!(matches!(reset("open", "key"), ResponseBody::Cleared(_)));
}

#[tokio::test]
async fn a_replicated_commit_for_a_quarantined_key_is_rejected() {
    let pair = ReplicaPair::new();
    let frames = [(); 2].map(|()| pair.grant(0..1));
    let owner = pair.epoch.node;
    let replica = &pair.replica;
    let (_, appended) = apply_frames(replica, owner, &[&frames[0]]);
    appended.await.unwrap();
    let id = id_of(replica, "key-0");
    replica.table().quarantines().add_key(id, replica.now());
    let (rejected, _) = apply_frames(replica, owner, &[&frames[1]]);
    assert!(
        matches!(rejected[..], [(_, _, ApplyRejection::Unusable)]),
        "{rejected:?}"
    );
}

#[tokio::test]
async fn wal_replay_does_not_restore_part_of_a_quarantined_key() {
    let ReplicaPair { dirs, owner, .. } = ReplicaPair::new();
    owner.check_one("api", "key", 1).decision.unwrap();
    owner.committer().flush().await.unwrap();
    let id = id_of(&owner, "key");
    let quarantine = owner.table().quarantines().add_key(id, owner.now());
    let row = (id, quarantine_row(id, quarantine));
    owner.store().put_states(&[row]).unwrap();
    drop(owner);
    let owner = open(dirs[0].path(), NodeRole::Bootstrap);
    assert_eq!(owner.table().counters().keys, 0);
}

/// A pair whose copies of all slots are quarantined for ten minutes, and have lost overrides.
fn quarantined_pair() -> ReplicaPair {
    let pair = ReplicaPair::new();
    let rows = Slot::all().filter_map(|slot| {
        let table = pair.owner.table();
        table.quarantines().add_slot(slot, 600_000, SlotTime::ZERO);
        table.quarantines().mark_overrides_lost(slot)
    });
    let rows: Vec<_> = rows.collect();
    pair.owner.store().put_states(&rows).unwrap();
    pair.replica.store().put_states(&rows).unwrap();
    for (id, row) in &rows {
        let table = pair.replica.table();
        load::load_at_startup(table, *id, row, SlotTime::ZERO).unwrap();
    }
    pair
}

/// Passes the owner's next commit to the replica.
async fn replicate(pair: &ReplicaPair) {
    let commit = pair.grant(0..0);
    let (rejected, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&commit]);
    assert_eq!(rejected, []);
    appended.await.unwrap();
}

fn promote_replica(pair: &ReplicaPair) {
    let epoch = Epoch {
        counter: pair.epoch.counter + 1,
        node: pair.replica.info().node,
    };
    install(&pair.replica, epoch, 0, || SlotSource::Local);
    let slots: Vec<_> = Slot::all().map(|slot| (slot, epoch)).collect();
    pair.replica.slots().serve(&slots).unwrap();
}

/// The time until the quarantine of some slot ends even for the longest window.
fn left_ms(engine: &Engine) -> u64 {
    let slot = engine.resolver().slot_of("key");
    engine
        .table()
        .quarantines()
        .slot_left_ms(slot, MAX_WINDOW_MS, engine.now())
}

const DAY_MS: u64 = 86_400_000;

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn an_extension_reaches_the_replica_and_survives_its_restart_and_a_failover() {
    for is_clean in [false, true] {
        let mut pair = quarantined_pair();
        pair.owner.quarantine().record_window(10 * DAY_MS).unwrap();
        replicate(&pair).await;
        assert!(pair.owner_positions().iter().all(|at| at.index == 1));
        pair.restart(is_clean).await;
        promote_replica(&pair);
        assert!(left_ms(&pair.replica) > 9 * DAY_MS, "{is_clean}");
    }
}

#[tokio::test]
async fn a_replica_extends_a_quarantine_to_its_own_window_only_once_it_is_the_owner() {
    let pair = quarantined_pair();
    pair.replica
        .quarantine()
        .record_window(10 * DAY_MS)
        .unwrap();
    assert!(left_ms(&pair.replica) < DAY_MS);
    promote_replica(&pair);
    assert!(left_ms(&pair.replica) > 9 * DAY_MS);
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn the_end_of_a_quarantine_is_replicated_and_saved_before_it_is_forgotten() {
    for is_clean in [false, true] {
        let mut pair = quarantined_pair();
        let end = |quarantine: Quarantine, _| Quarantine {
            until: QuarantineEnd::At(SlotTime::ZERO),
            ..quarantine.with_overrides_lost(false)
        };
        pair.owner.quarantine().update(pair.owner.now(), end);
        pair.owner
            .table()
            .quarantines()
            .purge_expired(pair.owner.now());
        replicate(&pair).await;
        pair.replica
            .table()
            .quarantines()
            .purge_expired(pair.replica.now());
        pair.restart(is_clean).await;
        promote_replica(&pair);
        assert_eq!(left_ms(&pair.replica), 0, "{is_clean}");
        assert_eq!(pair.replica.status().lost_slots, 0, "{is_clean}");
    }
}

#[tokio::test]
async fn each_operator_command_is_a_commit_of_the_owner_alone() {
    let pair = quarantined_pair();
    for engine in [&pair.owner, &pair.replica] {
        let later = engine.now().plus_ms(DAY_MS);
        engine.quarantine().end_older_than(0, later).await.unwrap();
        engine.quarantine().acknowledge_loss().await.unwrap();
    }
    assert!(pair.owner_positions().iter().all(|at| at.index == 2));
    assert!(pair.positions().iter().all(|(at, _)| at.index == 0));
    assert!(left_ms(&pair.replica) > 0);

    let pair = quarantined_pair();
    pair.owner.quarantine().resume_after_loss().await.unwrap();
    assert!(pair.owner_positions().iter().all(|at| at.index == 1));
}

#[tokio::test]
async fn replaying_the_end_of_an_old_quarantine_does_not_lift_a_later_one() {
    let ReplicaPair { dirs, owner, .. } = quarantined_pair();
    owner.quarantine().resume_after_loss().await.unwrap();
    owner.quarantine().begin(owner.now().plus_ms(1000));
    drop(owner);
    assert!(left_ms(&open(dirs[0].path(), NodeRole::Bootstrap)) > 0);
}
