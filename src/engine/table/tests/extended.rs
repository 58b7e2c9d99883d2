//! Keys with overrides, blocks, and limits other than sliding windows.

use std::time::Duration;

use ratelimit_algorithm::reservation::Purpose;
use ratelimit_core::policy::{DenialCause, KeyOverride, MAX_LEASE_MS};
use ratelimit_core::types::{GrantedPermits, NodeId, ReservationId};

use super::harness::{
    OWNER, SLOTS, TestNode, capacity, epoch, is_granted, limits, ms, query, state_id,
};
use crate::table::codec::commit_record;
use crate::table::{
    CheckOutcome, GroupOutcome, KeyUnavailable, KeyUpdate, LayerChange, NoVerdict, ReplicaApplier,
    ReservationRequest, StampedVerdict, UpdateError, key,
};

const KEY: u8 = 2;
const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

fn new_node(text: &str) -> TestNode {
    TestNode::standalone(limits(text), capacity(100))
}

fn own(text: &str) -> KeyOverride {
    KeyOverride::limits(limits(text))
}

fn try_set(node: &mut TestNode, key: u8, value: Option<KeyOverride>) -> Result<(), UpdateError> {
    let set = if let Some(value) = value {
        node.command(key, |key| {
            key::change_override(key, LayerChange::Set(&value))
        })
    } else {
        let lift = node.lift_top_layer(key);
        node.command(key, |key| key::change_override(key, lift))
    };
    set.map(|(_, commit)| assert!(commit.is_some()))
}

fn set(node: &mut TestNode, value: impl Into<Option<KeyOverride>>) {
    try_set(node, KEY, value.into()).unwrap();
}

fn get(node: &mut TestNode) -> Option<KeyOverride> {
    let top_down = node
        .command(KEY, |key| key::overrides_in_force(key))
        .unwrap();
    top_down.into_iter().next()
}

fn set_usage(node: &mut TestNode, used: &[Option<u64>]) -> Result<(), UpdateError> {
    let set = node.command(KEY, |key| key::set_usage(key, used));
    set.map(drop)
}

/// The usage and the permits of each limit.
fn usage(node: &mut TestNode) -> Vec<(u64, u64)> {
    let usage = node.command(KEY, key::usage).unwrap().limits;
    usage
        .iter()
        .map(|it| (it.used, it.limit.permits()))
        .collect()
}

fn reserve(node: &mut TestNode, id: u64, cost: u64) -> CheckOutcome {
    let request = ReservationRequest {
        id: ReservationId(id),
        idempotency_key: None,
        ttl_ms: MINUTE,
        purpose: Purpose::Estimate,
    };
    node.reserve(KEY, cost, request)
}

#[track_caller]
fn retry_after_ms(outcome: CheckOutcome) -> u64 {
    match outcome {
        Ok(StampedVerdict { verdict, .. }) => verdict.retry_after_ms,
        other => panic!("{other:?}"),
    }
}

fn is_compact(node: &TestNode) -> bool {
    let stripe = node.table.stripes().lock(SLOTS[0]);
    let record = stripe.records().get(state_id(KEY)).unwrap();
    let mut bytes = Vec::new();
    ratelimit_algorithm::encoding::put_state(&mut bytes, &record.state);
    let limit_count = bytes[0];
    limit_count > 0
}

#[test]
fn an_override_beats_the_file_and_keeps_the_usage() {
    for file in ["unlimited", "blocked", "5/hour"] {
        let mut node = new_node("5/hour");
        node.check(KEY, 3).unwrap();
        node.limits = limits(file);
        set(&mut node, own("9/hour"));
        let query = query(&node.limits, state_id(KEY));
        assert_eq!(node.table.check_prefetched(node.now, &query), None);
        assert!(is_granted(node.check(KEY, 6)), "{file}");
        assert_eq!(usage(&mut node), [(9, 9)]);

        set(&mut node, own("unlimited"));
        assert_eq!(
            node.check(KEY, 99),
            Err(NoVerdict::Unlimited { commit_seq: None })
        );
        node.limits = limits("5/hour");
        set(&mut node, None);
        assert_eq!((usage(&mut node), get(&mut node)), (vec![(9, 5)], None));
        assert!(is_compact(&node));
    }
}

#[test]
fn a_key_follows_edits_of_its_tier() {
    let mut node = new_node("5/hour");
    node.check(KEY, 2).unwrap();
    set(&mut node, KeyOverride::tier("pro"));
    for (tier, permits) in [(Some("50/hour"), 50), (Some("1/s burst 70"), 70), (None, 5)] {
        node.policy.tiers = (tier.map(|it| ("pro".to_owned(), limits(it))).into_iter()).collect();
        assert_eq!(usage(&mut node), [(2, permits)]);
    }
    assert_eq!(get(&mut node), Some(KeyOverride::tier("pro")));
}

#[test]
fn an_override_lasts_until_it_expires_however_idle_its_key_is() {
    let mut node = new_node("5/s");
    let block = |ms| KeyOverride::blocked().expires_in(Duration::from_millis(ms));
    set(&mut node, block(HOUR));
    try_set(&mut node, KEY + 2, Some(own("1/s"))).unwrap();
    node.commit();
    node.checkpoint();

    node.now = ms(HOUR - 1);
    assert_eq!(node.table.sweep(node.now), 0);
    let blocked = NoVerdict::Blocked {
        cause: DenialCause::AdminBlock,
        expires_in_ms: Some(1),
    };
    assert_eq!(node.check(KEY, 1), Err(blocked));
    assert_eq!(get(&mut node), Some(block(1)));
    node.now = ms(HOUR);
    assert_eq!((usage(&mut node), get(&mut node)), (vec![(0, 5)], None));
    node.commit();
    node.checkpoint();
    assert_eq!(node.table.sweep(ms(1000 * DAY)), 1);
}

#[test]
fn a_temporary_override_keeps_the_months_usage() {
    let mut node = new_node("100/calendar-month");
    node.check(KEY, 40).unwrap();
    set(&mut node, own("999/s").expires_in(Duration::from_secs(60)));
    node.check(KEY, 20).unwrap();
    node.commit();
    node.checkpoint();
    node.now = ms(DAY);
    node.set_wall_time(Some(DAY));
    node.sweep_and_evict();
    assert_eq!(usage(&mut node), [(60, 100)]);
}

#[test]
fn an_override_can_move_the_reset_day() {
    let mut node = new_node("5/hour");
    set(&mut node, own("1/calendar-month").reset_day(15));
    node.check(KEY, 1).unwrap();
    assert_eq!(retry_after_ms(node.check(KEY, 1)), 14 * DAY);
}

#[test]
fn a_reset_keeps_the_override() {
    let mut node = new_node("5/hour");
    set(&mut node, own("9/calendar-day, 2 concurrent"));
    reserve(&mut node, 1, 7).unwrap();
    assert_eq!(node.update(KEY, KeyUpdate::Reset), Ok(7));
    node.commit();
    node.restart();
    assert_eq!(usage(&mut node), [(0, 9), (0, 2)]);
}

fn blocked_node() -> TestNode {
    let mut node = new_node("1/s");
    node.policy.block_for = Some(Duration::from_secs(60));
    assert!(is_granted(node.check(KEY, 1)));
    assert_eq!(retry_after_ms(node.check(KEY, 1)), MINUTE);
    node
}

#[test]
fn a_denial_blocks_the_key_and_further_denials_do_not_extend_that() {
    let mut node = blocked_node();
    node.commit();
    node.restart();
    for now_ms in [5000, MINUTE - 1] {
        node.now = ms(now_ms);
        assert_eq!(retry_after_ms(node.peek(KEY)), MINUTE - now_ms);
        assert_eq!(retry_after_ms(node.check(KEY, 1)), MINUTE - now_ms);
        assert_eq!(usage(&mut node), [(0, 1)]);
    }
    node.now = ms(MINUTE);
    assert!(is_granted(node.check(KEY, 1)));
    assert!(is_compact(&node));
}

#[test]
fn an_admin_can_lift_a_block() {
    let lifts: [fn(&mut TestNode); 3] = [
        |node| set(node, None),
        |node| assert!(node.update(KEY, KeyUpdate::Reset).is_ok()),
        |node| node.policy.block_for = None,
    ];
    for (index, lift) in lifts.into_iter().enumerate() {
        let mut node = blocked_node();
        node.now = ms(5000);
        lift(&mut node);
        assert!(is_granted(node.check(KEY, 1)), "lift {index}");
    }
}

fn node_with_block_for(text: &str) -> TestNode {
    let mut node = new_node(text);
    node.policy.block_for = Some(Duration::from_millis(DAY));
    node
}

fn is_blocked(node: &mut TestNode) -> bool {
    get(node).is_some_and(|top| top.automatic)
}

fn refund(node: &mut TestNode, at_ms: u64, cost: u64) {
    let grant = GrantedPermits::new(ms(at_ms), cost);
    node.refund(KEY, grant).unwrap();
}

#[test]
fn a_block_ends_once_the_permits_that_caused_it_are_rolled_back() {
    for limits in [
        "5/min",
        "5/min burst 5",
        "5/calendar-day",
        "5/20ms, 99/hour",
    ] {
        let mut node = node_with_block_for(limits);
        assert!(is_granted(node.check(KEY, 3)));
        assert!(is_granted(node.check(KEY, 1)));
        assert!(is_granted(reserve(&mut node, 1, 1)));
        node.now = ms(10);
        assert!(!is_granted(node.check(KEY, 2)));
        node.commit();
        node.restart();

        // By now, the shortest window has dropped the permits.
        node.now = ms(50);
        node.update(KEY, KeyUpdate::Rollback(ReservationId(1)))
            .unwrap();
        assert!(is_blocked(&mut node), "{limits}: one permit is not enough");
        refund(&mut node, 0, 1);
        node.commit();
        node.restart();
        assert!(is_granted(node.check(KEY, 2)), "{limits}");
    }
}

#[test]
fn a_block_outlasts_cancellations_and_refunds_of_other_permits() {
    let mut node = node_with_block_for("2/s");
    assert!(is_granted(node.check(KEY, 1)));
    node.now = ms(5000);
    assert!(is_granted(reserve(&mut node, 1, 2)));
    assert!(!is_granted(node.check(KEY, 1)));
    refund(&mut node, 0, 1);
    node.update(KEY, KeyUpdate::RefundOldest(1)).unwrap();
    node.update(KEY, KeyUpdate::Settle(ReservationId(1), 0))
        .unwrap();
    assert!(is_blocked(&mut node));
}

#[test]
fn overlapping_rollbacks_do_not_drain_a_bucket_into_a_block() {
    let mut node = node_with_block_for("10/s burst 20");
    // Ten permits are held at any time, each for 50 ms.
    for now_ms in (0..10_000).step_by(5) {
        node.now = ms(now_ms);
        if let Some(granted_ms) = now_ms.checked_sub(50) {
            refund(&mut node, granted_ms, 1);
        }
        assert!(is_granted(node.check(KEY, 1)), "at {now_ms} ms");
    }
}

#[test]
fn a_concurrency_denial_starts_no_block() {
    for limits in ["1 concurrent", "1 concurrent, 2/min"] {
        let mut node = node_with_block_for(limits);
        assert!(is_granted(reserve(&mut node, 1, 1)));
        assert!(!is_granted(reserve(&mut node, 2, 1)));
        node.update(KEY, KeyUpdate::Settle(ReservationId(1), 1))
            .unwrap();
        assert!(is_granted(reserve(&mut node, 3, 1)), "{limits}");
    }
}

#[test]
fn a_rate_denial_starts_a_block_even_if_the_concurrency_limit_decides() {
    let mut node = node_with_block_for("1 concurrent, 1/100ms");
    assert!(is_granted(reserve(&mut node, 1, 1)));
    assert!(!is_granted(reserve(&mut node, 2, 1)));
    assert!(is_blocked(&mut node));
}

#[test]
fn a_buckets_low_water_marks_survive_a_restart() {
    for from_row in [false, true] {
        let mut node = new_node("1000/s burst 20_000");
        assert!(is_granted(reserve(&mut node, 1, 4000)));
        node.now = ms(3000);
        assert!(is_granted(node.check(KEY, 15_000)));
        node.commit();
        if from_row {
            node.checkpoint();
        }
        node.restart();
        node.update(KEY, KeyUpdate::Settle(ReservationId(1), 0))
            .unwrap();
        assert_eq!(usage(&mut node), [(15_000, 20_000)]);
    }
}

#[test]
fn debt_is_capped_by_the_burst_that_applies_to_the_key() {
    for (key_override, used) in [("10/s burst 500", 2000), ("blocked", 200)] {
        let mut node = new_node("10/s burst 50");
        assert!(is_granted(reserve(&mut node, 1, 1)));
        set(&mut node, own(key_override));
        node.update(KEY, KeyUpdate::Settle(ReservationId(1), u64::MAX))
            .unwrap();
        set(&mut node, None);
        assert_eq!(usage(&mut node), [(used, 50)], "{key_override}");
    }
}

#[test]
fn a_charge_takes_no_concurrency_permit_and_needs_none() {
    let mut node = new_node("1 concurrent, 100/hour");
    assert!(is_granted(node.charge(KEY, 10).unwrap()));
    assert!(is_granted(reserve(&mut node, 1, 1)));
    assert!(is_granted(node.charge(KEY, 20).unwrap()));
    assert!(is_granted(node.charge(KEY, 0).unwrap()));
    assert_eq!(usage(&mut node), [(1, 1), (31, 100)]);
}

#[test]
fn a_charge_to_a_quota_fails_without_the_wall_time() {
    let mut node = new_node("100/calendar-day");
    node.set_wall_time(None);
    assert_eq!(
        node.charge(KEY, 1),
        Err(KeyUnavailable::UntrustedClock.into())
    );
}

#[test]
fn only_a_reservation_passes_a_concurrency_limit() {
    let mut node = new_node("2 concurrent");
    assert_eq!(node.check(KEY, 1), Err(NoVerdict::ReservationRequired));
    assert_eq!(node.check(KEY, 0), node.peek(KEY));
    // A repeated request takes no second permit.
    let granted = [1, 1, 2, 3, 2].map(|id| is_granted(reserve(&mut node, id, 9)));
    assert_eq!(granted, [true, true, true, false, true]);
    node.now = ms(MINUTE - 1);
    assert_eq!(retry_after_ms(reserve(&mut node, 3, 1)), 1);
    node.now = ms(MINUTE);
    assert!(
        node.update(KEY, KeyUpdate::Renew(ReservationId(1)))
            .is_err()
    );
    assert!(is_granted(reserve(&mut node, 3, 1)));
}

#[test]
fn five_thousand_holders_have_small_commits_and_survive_a_restart() {
    let mut node = new_node("5000 concurrent");
    for id in 0..5000 {
        assert!(is_granted(reserve(&mut node, id, 1)));
    }
    node.now = ms(1);
    node.commit();
    let changes: [fn(&mut TestNode) -> bool; 3] = [
        |node| node.update(KEY, KeyUpdate::Renew(ReservationId(1))).is_ok(),
        |node| (node.update(KEY, KeyUpdate::Settle(ReservationId(2), 0))).is_ok(),
        |node| is_granted(reserve(node, 5000, 1)),
    ];
    for change in changes {
        assert!(change(&mut node));
        node.commit();
        assert!(node.history.values().last().unwrap().len() < 150);
    }
    node.restart();
    assert!(!is_granted(reserve(&mut node, 5001, 1)));
    node.now = ms(MINUTE);
    assert_eq!(usage(&mut node), [(2, 5000)]);
}

#[test]
fn a_quota_resets_at_midnight_even_if_the_slot_clock_missed_it() {
    for (restart_at, used) in [(DAY - 1, 5), (DAY, 0)] {
        let mut node = new_node("5/calendar-day");
        node.set_wall_time(Some(23 * HOUR));
        node.check(KEY, 5).unwrap();
        node.commit();
        node.set_wall_time(Some(restart_at));
        node.restart();
        assert_eq!(usage(&mut node), [(used, 5)]);
    }
}

#[test]
fn an_untrusted_wall_clock_affects_only_calendar_quotas() {
    let mut node = new_node("5/calendar-day");
    node.check(KEY, 3).unwrap();
    node.set_wall_time(None);
    assert_eq!(
        node.check(KEY, 1),
        Err(NoVerdict::Unavailable(KeyUnavailable::UntrustedClock))
    );
    assert_eq!(
        node.peek(KEY),
        Err(NoVerdict::Unavailable(KeyUnavailable::UntrustedClock))
    );
    let refused = set_usage(&mut node, &[Some(0)]);
    assert_eq!(
        refused,
        Err(UpdateError::Unavailable(KeyUnavailable::UntrustedClock))
    );
    set(&mut node, own("1/s burst 9"));
    assert!(is_granted(node.check(KEY, 1)));
    set(&mut node, None);
    node.set_wall_time(Some(HOUR));
    assert_eq!(usage(&mut node), [(4, 5)]);
}

/// Quarantines `KEY` alone, and with its whole slot.
const LOSSES: [fn(&TestNode); 2] = [
    |node| {
        node.table.quarantines().add_key(state_id(KEY), node.now);
    },
    |node| {
        node.table
            .quarantines()
            .add_slot(SLOTS[0], 40 * DAY, node.now);
    },
];

#[test]
fn a_quarantine_lasts_until_anything_granted_before_it_has_lapsed() {
    for (text, max_ttl_s, length_ms) in [
        ("5/min", None, MINUTE + MAX_LEASE_MS),
        ("1/s burst 30", None, 30_000),
        ("5/calendar-day", None, 14 * HOUR),
        ("5 concurrent", None, DAY),
        ("5 concurrent", Some(300), 5 * MINUTE),
        ("5/min, 5/calendar-hour", None, HOUR),
    ] {
        for lose_counts in LOSSES {
            let mut node = new_node(text);
            node.policy.max_ttl = max_ttl_s.map(Duration::from_secs);
            lose_counts(&node);
            let outcomes = [0, length_ms - 1, length_ms + 1].map(|elapsed_ms| {
                node.now = ms(elapsed_ms);
                node.set_wall_time(Some(10 * HOUR + elapsed_ms));
                reserve(&mut node, 1, 1)
            });
            let left = [length_ms + 1, 2].map(|retry_after_ms| {
                Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined {
                    retry_after_ms,
                }))
            });
            assert_eq!(outcomes[..2], left, "{text}");
            assert!(is_granted(outcomes[2].clone()), "{text}");
        }
    }
}

#[test]
fn setting_the_usage_changes_only_the_given_limits() {
    let mut node = new_node("9/hour, 1/s burst 9, 9/calendar-day, 9 concurrent");
    reserve(&mut node, 1, 5).unwrap();
    set_usage(&mut node, &[Some(0), None, Some(12), None]).unwrap();
    for (used, error) in [
        (&[Some(1)][..], UpdateError::LimitCount { limits: 4 }),
        (&[Some(1); 4], UpdateError::ConcurrencyUsage),
        (&[None; 4], UpdateError::NoUsage),
    ] {
        assert_eq!(set_usage(&mut node, used), Err(error));
    }
    node.commit();
    node.restart();
    assert_eq!(usage(&mut node), [(0, 9), (5, 9), (12, 9), (1, 9)]);
}

#[test]
fn setting_the_usage_ends_only_the_quarantine_of_those_limits() {
    for lose_counts in LOSSES {
        for other in ["7/hour", "2 concurrent"] {
            let mut node = new_node(&format!("{other}, 100/calendar-month"));
            lose_counts(&node);
            node.now = ms(5000);
            set_usage(&mut node, &[None, Some(0)]).ok();
            let outcome = reserve(&mut node, 1, 1);
            assert!(
                matches!(
                    outcome,
                    Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined { .. }))
                ),
                "{other}"
            );
        }
    }
}

#[test]
fn a_limit_that_an_override_adds_stays_quarantined_after_the_usage_was_set() {
    let mut node = new_node("5/day");
    node.table.quarantines().add_slot(SLOTS[0], DAY, node.now);
    node.now = ms(5000);
    set_usage(&mut node, &[Some(0)]).unwrap();
    set(&mut node, own("100/calendar-month"));
    assert!(matches!(
        node.check(KEY, 1),
        Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined { .. }))
    ));
}

#[test]
fn setting_the_usage_ends_the_keys_quarantine_but_not_a_later_one() {
    for lose_counts in LOSSES {
        let mut node = new_node("5/s, 7/hour, 100/calendar-month");
        lose_counts(&node);
        node.now = ms(5000);
        set_usage(&mut node, &[None, Some(7), Some(0)]).unwrap();
        assert_eq!(usage(&mut node), [(0, 5), (7, 7), (0, 100)]);

        node.commit();
        node.checkpoint();
        node.now = ms(DAY);
        node.set_wall_time(Some(DAY));
        node.sweep_and_evict();
        assert!(is_granted(node.check(KEY, 1)));
        lose_counts(&node);
        let outcome = node.check(KEY, 1);
        assert!(matches!(
            outcome,
            Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined { .. }))
        ));
    }
}

#[test]
fn a_pause_applies_during_a_quarantine_and_does_not_end_it() {
    let mut node = new_node("5/day");
    node.table.quarantines().add_slot(SLOTS[0], DAY, node.now);
    node.command(KEY, |key| key::pause(key, MINUTE)).unwrap();
    assert!(matches!(node.check(KEY, 1), Err(NoVerdict::Blocked { .. })));

    node.now = ms(HOUR);
    let outcome = node.check(KEY, 1);
    assert!(matches!(
        outcome,
        Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined { .. }))
    ));
}

#[test]
fn an_override_does_not_end_a_quarantine() {
    for lose_counts in LOSSES {
        let mut node = new_node("5/hour");
        lose_counts(&node);
        node.now = ms(5000);
        try_set(&mut node, KEY, Some(own("9/hour"))).ok();
        let outcome = node.check(KEY, 1);
        assert!(matches!(
            outcome,
            Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined { .. }))
        ));
    }
}

/// Commits a key as a compact state, in deltas, as an extended state, and in patches. Calls
/// `after_commit` with the number of each commit.
fn busy_node(after_commit: impl Fn(&mut TestNode, u64)) -> TestNode {
    let mut node = new_node("90/hour");
    for step in 0..8 {
        match step {
            0..3 => assert!(is_granted(node.check(KEY, 1))),
            3 => set(
                &mut node,
                own("90/hour, 1/day burst 80, 70/calendar-day, 6 concurrent"),
            ),
            _ => assert!(is_granted(reserve(&mut node, step, 2))),
        }
        node.now = node.now.plus_ms(1);
        node.commit();
        after_commit(&mut node, step);
    }
    node
}

const BUSY_USAGE: [(u64, u64); 4] = [(11, 90), (11, 80), (8, 70), (4, 6)];

#[test]
fn an_extended_state_survives_a_disturbance_after_any_commit() {
    let disturbances: [fn(&mut TestNode); 3] = [
        TestNode::checkpoint,
        |node| {
            node.checkpoint();
            assert_eq!(node.table.evictor().evict_all(node.now), 1);
        },
        // A crash before the WAL is truncated: older entries are replayed onto a newer row.
        |node| {
            let wal = node.disk.wal.clone();
            node.checkpoint();
            node.disk.wal = wal;
        },
    ];
    for (index, disturb) in disturbances.into_iter().enumerate() {
        // Step 8 never comes, which leaves only the WAL.
        for when in 0..=8 {
            let mut node = busy_node(|node, step| {
                if step == when {
                    disturb(node);
                }
            });
            assert_eq!(usage(&mut node), BUSY_USAGE, "{index} after {when}");
            node.restart();
            assert_eq!(usage(&mut node), BUSY_USAGE, "{index} after {when}");
        }
    }
}

#[test]
fn a_replica_reaches_the_owners_extended_state_even_if_it_evicts_it() {
    let slot = SLOTS[0];
    let start = new_node("1/s").table.slots().position(slot);
    let owner = busy_node(|_, _| {});
    let mut replica = TestNode::new(NodeId(2), owner.limits.clone(), capacity(100));
    let installed = replica.table.slots().manifest(start, start, ms(0), ms(0));
    replica.install(slot, &[], installed);
    replica.table.slots().follow(slot, start.epoch).unwrap();
    for record in owner.history.values() {
        let (_, groups) = commit_record::parse(record).unwrap();
        let groups = commit_record::collect_groups(groups).unwrap();
        ReplicaApplier::new(&replica.table, &replica.disk).apply_groups(&groups, |_, outcome| {
            assert_eq!(outcome, Ok(GroupOutcome::Applied));
        });
        replica.checkpoint();
        assert_eq!(replica.table.evictor().evict_all(replica.now), 1);
    }
    assert_eq!(replica.current_rows(slot), owner.current_rows(slot));
}

#[test]
fn a_hand_off_carries_extended_states_from_memory_and_from_the_store() {
    for evict in [false, true] {
        let mut old = busy_node(|_, _| {});
        if evict {
            old.checkpoint();
            assert_eq!(old.table.evictor().evict_all(old.now), 1);
        }
        let (rows, clock) = old.snapshot(SLOTS[0]);
        let mut new = TestNode::new(OWNER, old.limits.clone(), capacity(100));
        new.now = ms(DAY);
        new.take_over(SLOTS[0], epoch(2), &rows, clock);
        assert_eq!(usage(&mut new), BUSY_USAGE);
        assert_eq!(get(&mut new), get(&mut old));
    }
}

#[test]
fn a_key_in_use_is_as_small_as_before_once_its_old_windows_have_expired() {
    let bytes_after = |windows: &[&str]| {
        let mut node = TestNode::standalone(limits("900/min"), capacity(100));
        let unchanged = std::iter::repeat_n(&"900/min", 10);
        for text in windows.iter().chain(unchanged) {
            node.limits = limits(text);
            node.now = node.now.plus_ms(MINUTE / 2);
            assert!(is_granted(node.check(KEY, 1)));
            node.commit();
        }
        node.sweep_and_evict();
        node.table.counters().bytes
    };
    assert_eq!(bytes_after(&["900/50s", "900/2min"]), bytes_after(&[]));
}
