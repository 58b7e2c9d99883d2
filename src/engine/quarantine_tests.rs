use std::thread;
use std::time::Duration;

use super::*;
use crate::config::AfterPowerLoss;
use crate::engine::decide::OnEvicted;
use crate::engine::follow::ApplyRejection;
use crate::engine::follow::tests::{ReplicaPair, apply_frames, open};
use crate::engine::incomplete::quarantine_slot;
use crate::engine::policies::INLINE_POLICIES_LABEL;
use crate::engine::slots_tests::{lose_power, open_after, open_with, policies};
use crate::engine::startup::NodeRole;
use crate::policy::{Durability, OnFailure, PolicySet};
use crate::protocol::client::{
    CheckRequest, PolicyKey, PolicyRef, RequestBody, ResponseBody, WireDecision, WireSource,
};
use crate::server::{CheckMode, DegradedReason};
use crate::table::codec::quarantine_row;
use crate::types::Slot;

/// A set in which only the window of a second is configured.
fn short_windows() -> PolicySet {
    let mut set = PolicySet::default();
    let policy = crate::policy::Policy::new("1/s".parse::<crate::policy::Limit>().unwrap());
    set.policies.insert("short".to_owned(), policy);
    set.allow_request_limits = true;
    set
}

/// Asks under an hourly limit that the request brings along.
fn check_hourly(engine: &Engine, key: &str) -> WireDecision {
    let policy = PolicyRef::Inline {
        name: "hourly",
        limits: vec![(1, 3_600_000)],
    };
    let target = PolicyKey { policy, key };
    let mut answers = Vec::new();
    let asks = [CheckRequest { target, cost: 1 }];
    engine.check_batch(&asks, (CheckMode::Consume, OnEvicted::Load), &mut answers);
    answers.pop().unwrap().decision.unwrap()
}

#[tokio::test]
async fn it_outlasts_a_window_that_nobody_knows_of_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    assert!(check_hourly(&engine, "one").allowed);
    let begun = engine.now();
    engine.quarantine.begin(&*engine.store, begun).unwrap();
    drop(engine);
    let engine = open_with(dir.path(), &short_windows());
    let later = engine.now().plus_ms(60_000);
    assert_eq!(engine.quarantined_since(later), Some(begun));
    let denied = check_hourly(&engine, "two");
    assert!(!denied.allowed && denied.source == WireSource::Degraded);
    assert!(denied.retry_after_ms > 3_000_000, "{denied:?}");
    let mut policies = engine.policies.metrics().into_iter();
    let hourly = policies
        .find(|it| it.policy == INLINE_POLICIES_LABEL)
        .unwrap();
    assert_eq!((hourly.denied, hourly.degraded), (0, 1));
    for (lack, count) in DegradedReason::ALL.iter().zip(hourly.degraded_by_reason) {
        let expected = u64::from(*lack == DegradedReason::Quarantine);
        assert_eq!((count.allowed, count.denied), (0, expected), "{lack:?}");
    }
    let longest_ms = 3_600_000_u64.next_power_of_two();
    assert_eq!(
        engine.quarantined_since(begun.plus_ms(longest_ms)),
        Some(begun)
    );
    assert_eq!(
        engine.quarantined_since(begun.plus_ms(longest_ms + 1)),
        None
    );
}

#[tokio::test]
async fn ever_longer_windows_of_requests_are_stored_a_few_times_only() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    let bring = |minutes: u64| {
        let limits = [(1, minutes * 60_000)];
        engine.inline_policy("own", &limits).unwrap();
        engine.quarantine.longest_ms()
    };
    let mut stored: Vec<u64> = (1..=1000).map(bring).collect();
    stored.dedup();
    // From 2^16 ms, a minute, to 2^26.
    assert_eq!(stored.len(), 11, "{stored:?}");
}

#[test]
fn a_request_whose_window_is_being_stored_waits_for_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    let storing = engine.quarantine.storing.lock();
    let is_awaited = thread::scope(|scope| {
        scope.spawn(|| check_hourly(&engine, "one"));
        let is_awaited = (0..1000).any(|_| {
            thread::sleep(Duration::from_millis(5));
            engine.replication.has_sync_waiters()
        });
        drop(storing);
        is_awaited
    });
    assert!(is_awaited && !engine.replication.has_sync_waiters());
}

#[tokio::test]
async fn once_it_has_ended_no_longer_window_brings_it_back() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    engine
        .quarantine
        .begin(&*engine.store, SlotTime::ZERO)
        .unwrap();
    assert_eq!(engine.quarantined_since(SlotTime::from_ms(1001)), None);
    engine.forget_ended_quarantines().unwrap();
    assert!(check_hourly(&engine, "one").allowed);
    drop(engine);
    let engine = open_with(dir.path(), &short_windows());
    assert_eq!(engine.quarantined_since(engine.now()), None);
    assert!(check_hourly(&engine, "two").allowed);
}

#[tokio::test]
async fn that_of_a_lost_slot_ends_for_later_windows_on_an_operators_word() {
    const LONGEST_MS: u64 = 600_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    let lost_at = engine.now();
    let rows = Slot::all().map(|slot| quarantine_slot(&engine.table, slot, lost_at));
    let rows: Vec<_> = rows.collect();
    engine.store.put_states(&rows).unwrap();
    // The hourly window is new since then, but no node can know that.
    for (after_ms, allowed) in [(LONGEST_MS, false), (LONGEST_MS + 1, true)] {
        let now = lost_at.plus_ms(after_ms);
        engine.end_quarantines(LONGEST_MS, now).unwrap();
        assert_eq!(check_hourly(&engine, "one").allowed, allowed, "{after_ms}");
    }
    drop(engine);
    let engine = open_with(dir.path(), &short_windows());
    assert!(check_hourly(&engine, "two").allowed, "it is over for good");
}

#[tokio::test]
async fn that_of_a_slot_which_a_longer_window_brings_back_is_told() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &short_windows());
    let lost_at = engine.now();
    quarantine_slot(&engine.table, engine.slot_of("key"), lost_at);
    let later = lost_at.plus_ms(60_000);
    let told = |window_ms| engine.table.quarantined_slots(later, window_ms);
    assert_eq!(told(1000), (0, 0));
    assert_eq!(told(3_600_000), (1, 3_540_001));
}

#[tokio::test]
async fn after_a_power_loss_the_counts_are_used_or_every_key_is_denied_as_the_operator_says() {
    let set = policies(Durability::Process);
    for (after, expected) in [
        (AfterPowerLoss::Accept, (true, WireSource::Owner)),
        (AfterPowerLoss::Quarantine, (false, WireSource::Degraded)),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_with(dir.path(), &set);
        engine.check_one("api", "key", 1).decision.unwrap();
        engine.committer.flush().await.unwrap();
        drop(engine);
        lose_power(dir.path());
        let engine = open_after(after, dir.path(), &set);
        let decision = engine.check_one("api", "key", 1).decision.unwrap();
        assert_eq!((decision.allowed, decision.source), expected, "{after:?}");
        assert_eq!(decision.remaining, u64::from(decision.allowed));
    }
}

/// The name of a key's state.
fn id_of(engine: &Engine, key: &str) -> StateId {
    engine.state_id(engine.policies.current().named("api").unwrap(), key)
}

#[tokio::test]
async fn a_reset_serves_its_key_again_or_says_how_long_it_stays_denied() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = policies(Durability::Process);
    let mut open = set.policies["api"].clone();
    open.on_failure = OnFailure::Allow;
    set.policies.insert("open".to_owned(), open);
    let engine = open_with(dir.path(), &set);
    let reset = |policy, key| {
        let target = PolicyKey::named(policy, key);
        let body = RequestBody::Reset { target };
        engine.command(&body, OnEvicted::Load).unwrap().0
    };
    let stays_denied = |answer: ResponseBody| {
        let ResponseBody::Failed(WireError::CommandRefused { reason }) = answer else {
            return false;
        };
        // Of an hour and some seconds, or a little less.
        reason.contains("denied for 3")
    };
    engine.table.quarantine(id_of(&engine, "key"), engine.now());
    assert_eq!(reset("api", "key"), ResponseBody::Done);
    assert!(engine.check_one("api", "key", 1).decision.unwrap().allowed);
    quarantine_slot(&engine.table, engine.slot_of("key"), engine.now());
    assert!(stays_denied(reset("api", "key")));
    assert!(!engine.check_one("api", "key", 1).decision.unwrap().allowed);
    engine
        .quarantine
        .begin(&*engine.store, engine.now())
        .unwrap();
    assert!(stays_denied(reset("api", "of another slot")));
    assert_eq!(reset("open", "key"), ResponseBody::Done);
}

#[tokio::test]
async fn a_commit_on_top_of_lost_counts_is_refused() {
    let pair = ReplicaPair::new();
    let frames = [(); 2].map(|()| pair.grant(0..1));
    let (owner, replica) = (pair.epoch.node, &pair.replica);
    let (_, appended) = apply_frames(replica, owner, &[&frames[0]]);
    appended.await.unwrap();
    let id = id_of(replica, "key-0");
    replica.table.quarantine(id, replica.now());
    let (refused, _) = apply_frames(replica, owner, &[&frames[1]]);
    assert!(
        matches!(refused[..], [(_, _, ApplyRejection::Unusable)]),
        "{refused:?}"
    );
}

#[tokio::test]
async fn the_journal_brings_back_no_part_of_lost_counts() {
    let ReplicaPair { dirs, owner, .. } = ReplicaPair::new();
    owner.check_one("api", "key", 1).decision.unwrap();
    owner.committer.flush().await.unwrap();
    let id = id_of(&owner, "key");
    let since = owner.table.quarantine(id, owner.now());
    let row = (id, quarantine_row(id, since));
    owner.store.put_states(&[row]).unwrap();
    drop(owner);
    let owner = open(dirs[0].path(), NodeRole::Bootstrap);
    assert_eq!(owner.table.counters().keys, 0);
}
