//! Freezing, dropping, quarantining and moving a single slot.

use ratelimit_algorithm::reservation::{Purpose, Reservations};
use ratelimit_algorithm::{KeyState, Quarantine};
use ratelimit_core::policy::{MAX_LEASE_MS, MAX_WINDOW_MS};
use ratelimit_core::types::{Position, ReservationId, Slot, SlotTime, StateId};

use super::harness::{
    SLOTS, TestNode, capacity, epoch, is_granted, limits, ms, query, slot_set, state_id,
};
use crate::table::codec::{commit_record, encode_row, quarantine_row};
use crate::table::persistence::load;
use crate::table::{
    KeyUnavailable, KeyUpdate, NoVerdict, ReloadOutcome, ReservationRequest, StampedVerdict,
    Tenure, UpdateError, key,
};

/// The slot of the even keys.
const SLOT: Slot = SLOTS[0];
const START: SlotTime = ms(400);

fn new_node() -> TestNode {
    let mut node = TestNode::standalone(limits("5/s"), capacity(100));
    node.now = START;
    node
}

fn has_quarantines(node: &TestNode) -> bool {
    !node.table.stripes().lock(SLOT).quarantine().is_empty()
}

#[test]
fn a_frozen_slot_rejects_everything_and_does_not_affect_its_neighbours() {
    let mut node = new_node();
    node.table.slots().freeze(&slot_set(&[SLOT]), START);
    assert_eq!(
        SLOTS.map(|slot| node.table.slots().is_served(slot)),
        [false, true]
    );

    let request = ReservationRequest {
        id: ReservationId(1),
        idempotency_key: None,
        ttl_ms: 5,
        purpose: Purpose::Estimate,
    };
    assert_eq!(
        node.check(2, 1),
        Err(NoVerdict::Unavailable(KeyUnavailable::NotServed))
    );
    assert_eq!(
        node.peek(2),
        Err(NoVerdict::Unavailable(KeyUnavailable::NotServed))
    );
    assert_eq!(
        node.reserve(2, 1, request),
        Err(NoVerdict::Unavailable(KeyUnavailable::NotServed))
    );
    assert_eq!(
        node.update(2, KeyUpdate::Reset),
        Err(UpdateError::Unavailable(KeyUnavailable::NotServed))
    );
    let query = query(&node.limits, state_id(2));
    assert_eq!(
        node.table.with_key(START, &query, key::inspect),
        Err(UpdateError::Unavailable(KeyUnavailable::NotServed))
    );

    node.now = START.plus_ms(1000);
    assert_eq!(
        node.table.slots().time(SLOT, node.now),
        START,
        "the clock must stop"
    );
    assert!(is_granted(node.check(1, 1)));
    assert!(
        node.table.slots().serve(SLOT, epoch(1), Tenure(0)).is_err(),
        "a frozen epoch must not resume"
    );
}

#[test]
fn a_dropped_slot_leaves_nothing_behind() {
    let mut node = new_node();
    for key in 0..20 {
        node.check(key, 1).unwrap();
    }
    node.table.quarantines().add_key(state_id(22), START);
    node.table.slots().remove(SLOT);

    let odd_keys: Vec<StateId> = (1..20).step_by(2).map(state_id).collect();
    assert!(odd_keys.iter().all(|&id| node.is_in_memory(id)));
    assert_eq!(node.table.counters().keys, 10);
    assert!(!has_quarantines(&node));
    let mut record = Vec::new();
    let mut committed = Vec::new();
    node.table.commits().take(START, &mut record);
    commit_record::for_each_entry(&record, |entry| committed.push(entry.id)).unwrap();
    assert_eq!(committed, odd_keys);
    assert_eq!(node.table.slots().position(SLOT), Position::default());
}

#[test]
fn a_quarantine_is_purged_only_after_the_longest_possible_window() {
    const HOUR_MS: u64 = 3_600_000;
    let node = new_node();
    let table = &node.table;
    let hour_later = START.plus_ms(HOUR_MS + MAX_LEASE_MS);
    table.quarantines().add_slot(SLOT, MAX_WINDOW_MS, START);
    table.quarantines().add_key(state_id(1), START);
    assert_eq!(table.quarantines().count(hour_later, HOUR_MS), 2);
    assert_eq!(table.quarantines().count(hour_later.plus_ms(1), HOUR_MS), 0);
    table
        .quarantines()
        .purge_expired(START.plus_ms(MAX_WINDOW_MS + MAX_LEASE_MS));
    assert_eq!(table.quarantines().count(hour_later, MAX_WINDOW_MS), 2);
    table
        .quarantines()
        .purge_expired(START.plus_ms(MAX_WINDOW_MS + MAX_LEASE_MS + 1));
    assert!(!has_quarantines(&node));
}

#[test]
fn a_quarantine_prevents_a_check_at_home_only_for_its_own_keys_and_while_it_lasts() {
    let mut node = new_node();
    let is_checked_at_home = |node: &TestNode, key| {
        let query = query(&node.limits, state_id(key));
        node.table.check_prefetched(node.now, &query).is_some()
    };
    assert!(is_granted(node.check(0, 1)));
    node.table.quarantines().add_key(state_id(4), START);
    node.table
        .quarantines()
        .add_slot(SLOTS[1], MAX_WINDOW_MS, START);
    assert!(is_checked_at_home(&node, 0));

    node.table
        .quarantines()
        .add_slot(SLOT, MAX_WINDOW_MS, START);
    assert!(!is_checked_at_home(&node, 0));
    node.now = START.plus_ms(1001 + MAX_LEASE_MS);
    assert!(is_checked_at_home(&node, 0));
}

#[test]
fn an_earlier_quarantine_does_not_shorten_a_later_one() {
    let mut node = new_node();
    node.table
        .quarantines()
        .add_slot(SLOT, MAX_WINDOW_MS, ms(1000));
    node.table.quarantines().add_slot(SLOT, 1, ms(10));
    node.now = ms(1012);
    let outcome = node.check(0, 1);
    assert!(
        matches!(
            outcome,
            Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined { .. }))
        ),
        "{outcome:?}"
    );
}

#[test]
fn partial_counts_of_a_quarantined_key_are_never_saved() {
    let mut node = new_node();
    node.check(4, 1).unwrap();
    node.table.quarantines().add_key(state_id(4), START);
    node.checkpoint();
    assert!(node.disk.rows.is_empty());
    assert_eq!(node.table.counters().keys, 0);
}

#[test]
fn a_quarantine_moves_with_its_slot_and_ends_by_the_slot_clock() {
    let mut source = new_node();
    source.check(2, 1).unwrap();
    source.check(4, 1).unwrap();
    source.table.quarantines().add_key(state_id(4), START);
    source.table.slots().freeze(&slot_set(&[SLOT]), START);
    let (rows, clock) = source.snapshot(SLOT);
    assert_eq!((rows.len(), clock), (2, START));

    let mut target = new_node();
    target.now = ms(90_000);
    target.take_over(SLOT, epoch(9), &rows, clock);
    assert!(is_granted(target.check(2, 1)));
    target.now = ms(90_001);
    assert_eq!(
        target.check(4, 1),
        Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined {
            retry_after_ms: 1001 + MAX_LEASE_MS
        }))
    );
    target.now = ms(91_003 + MAX_LEASE_MS);
    assert!(is_granted(target.check(4, 1)));
}

#[test]
fn a_quarantined_slot_denies_all_its_keys_for_one_window_and_a_lease() {
    let mut node = new_node();
    let id = StateId::first_in_slot(SLOT);
    let rows = [(id, quarantine_row(id, Quarantine::new(SlotTime::ZERO)))];
    node.take_over(SLOT, epoch(9), &rows, SlotTime::ZERO);
    node.now = ms(1401 + MAX_LEASE_MS);
    for key in [2, 4] {
        assert_eq!(
            node.check(key, 1),
            Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined {
                retry_after_ms: 1
            }))
        );
    }
    assert!(is_granted(node.check(1, 1)));
    node.now = ms(1402 + MAX_LEASE_MS);
    assert!(is_granted(node.check(2, 1)));
}

#[test]
fn a_row_read_before_its_slot_was_reinstalled_is_not_loaded() {
    let mut node = new_node();
    let id = state_id(2);
    let limits = node.limits.clone();
    let mut exhausted = KeyState::new();
    exhausted.check(&limits, 5, START).unwrap();
    let stale_row = encode_row(id, &exhausted, &Reservations::new());
    let mut stripe = node.table.stripes().lock(SLOT);
    stripe.slots_mut().record_evicted(SLOT, START.plus_ms(9000));
    drop(stripe);
    let outcome = node.table.check(START, &query(&limits, id));
    let Err(NoVerdict::Unavailable(KeyUnavailable::NotLoaded { generation })) = outcome else {
        panic!("{outcome:?}")
    };

    node.take_over(SLOT, epoch(9), &[], START);
    let reloaded = load::reload_evicted(
        &node.table,
        id,
        Some(&stale_row),
        generation,
        START,
        load::IfFull::Refuse,
    );
    assert_eq!(reloaded, Ok(ReloadOutcome::Retry));
    let outcome = node.table.check(START, &query(&limits, id));
    assert!(matches!(outcome, Ok(StampedVerdict { verdict, .. }) if verdict.remaining == 4));
}
