//! Expiry and eviction, mostly in tables with more states than one pass looks at.

use ratelimit_algorithm::reservation::Purpose;
use ratelimit_core::policy::Durability;
use ratelimit_core::types::{GrantedPermits, ReservationId, SlotTime, SplitMix64, StateId};

use super::harness::{TestNode, capacity, is_granted, limits, ms, query, state_id};
use crate::table::query::AppliedUpdate;
use crate::table::stripe::slot_states::STRIPE_COUNT;
use crate::table::stripes::stripe_of;
use crate::table::{KeyQuery, KeyUnavailable, NoVerdict, ReservationRequest, TableCapacity, key};

const UNLIMITED: TableCapacity = capacity(u64::MAX);
const MANY_KEYS: u64 = 100 * STRIPE_COUNT as u64;

fn node_with(capacity: TableCapacity) -> TestNode {
    TestNode::standalone(limits("10/s"), capacity)
}

fn random_id(seed: u64) -> StateId {
    let mut random = SplitMix64::new(seed);
    StateId(u128::from(random.next()) << 64 | u128::from(random.next()))
}

/// Grants each key one permit at time zero, then commits and saves.
fn grant_and_save(node: &mut TestNode, ids: impl Iterator<Item = StateId>) {
    for id in ids {
        let mut query = query(&node.limits, id);
        let mut outcome = node.table.check(SlotTime::ZERO, &query);
        if let Err(NoVerdict::Unavailable(KeyUnavailable::NotLoaded { generation })) = outcome {
            query.absent_at = Some(generation);
            outcome = node.table.check(SlotTime::ZERO, &query);
        }
        assert!(is_granted(outcome.clone()), "{outcome:?}");
    }
    node.commit();
    node.checkpoint();
}

#[test]
fn sweeping_a_large_stripe_in_chunks_drops_all_expired_states() {
    const KEYS: u64 = 5000;
    let mut node = node_with(UNLIMITED);
    // Clearing the top 8 bits puts all keys in one stripe.
    grant_and_save(
        &mut node,
        (0..KEYS).map(|key| StateId(random_id(key).0 >> 8)),
    );
    assert_eq!(node.table.sweep(ms(900)), 0);
    assert_eq!(node.table.sweep(ms(5000)), KEYS);
    assert_eq!(node.table.counters().keys, 0);
}

#[test]
fn eviction_rotates_through_the_stripes() {
    let mut node = node_with(capacity(MANY_KEYS));
    grant_and_save(&mut node, (0..MANY_KEYS).map(random_id));
    let mut unused_ids = (MANY_KEYS..).map(random_id);
    let mut evict_and_refill = || {
        node.table.evictor().evict_to_target(SlotTime::ZERO);
        let free = usize::try_from(MANY_KEYS - node.table.counters().keys).unwrap();
        let added: Vec<StateId> = unused_ids.by_ref().take(free).collect();
        grant_and_save(&mut node, added.iter().copied());
        added
    };
    let added_first = evict_and_refill();
    assert!(!added_first.is_empty());
    // The first round evicted from the first stripes, so the next rounds must leave those alone.
    evict_and_refill();
    evict_and_refill();
    let mut in_first_stripes = added_first.iter().filter(|id| stripe_of(id.slot()) < 8);
    assert!(in_first_stripes.all(|&id| node.is_in_memory(id)));
}

#[test]
fn reaching_the_memory_target_evicts_few_keys_even_if_many_are_busy() {
    let mut unlimited = node_with(UNLIMITED);
    grant_and_save(&mut unlimited, (0..MANY_KEYS).map(random_id));
    let max_bytes = unlimited.table.counters().bytes;

    let mut node = node_with(TableCapacity {
        max_bytes,
        ..UNLIMITED
    });
    grant_and_save(&mut node, (0..MANY_KEYS).map(random_id));
    assert_eq!(node.table.counters().bytes, max_bytes);
    for id in (0..MANY_KEYS).map(random_id) {
        node.table.stripes().lock(id.slot()).clear_recent(id);
    }
    grant_and_save(&mut node, (0..MANY_KEYS / 2).map(random_id));
    node.table.evictor().evict_to_target(SlotTime::ZERO);
    let counters = node.table.counters();
    assert!(counters.bytes <= max_bytes - max_bytes / 16);
    assert!(
        counters.evictions < MANY_KEYS / 10,
        "{}",
        counters.evictions
    );
}

#[test]
fn the_store_may_be_needed_while_evicted_states_are_live_or_the_table_is_nearly_full() {
    let mut node = node_with(UNLIMITED);
    grant_and_save(&mut node, (0..100).map(random_id));
    assert!(!node.table.evictor().may_need_store());
    assert_eq!(node.table.evictor().evict_all(SlotTime::ZERO), 100);
    node.table.sweep(ms(900));
    assert!(node.table.evictor().may_need_store());
    node.table.sweep(ms(5000));
    assert!(!node.table.evictor().may_need_store());

    let mut nearly_full = node_with(capacity(100));
    grant_and_save(&mut nearly_full, (0..95).map(random_id));
    assert!(nearly_full.table.evictor().may_need_store());
}

#[test]
fn a_reservation_counts_as_recent_use() {
    let mut node = node_with(capacity(2));
    node.check(0, 1).unwrap();
    node.reserve(
        2,
        1,
        ReservationRequest {
            id: ReservationId(1),
            idempotency_key: None,
            ttl_ms: 300,
            purpose: Purpose::Estimate,
        },
    )
    .unwrap();
    node.commit();
    node.checkpoint();
    // If both keys count as used, the victim is the first after the new key's home cell: key 0.
    node.check(4, 1).unwrap();
    let in_memory = [0, 2, 4].map(|key| node.is_in_memory(state_id(key)));
    assert_eq!(in_memory, [false, true, true]);
}

#[test]
fn without_a_store_a_refunded_key_expires_like_any_other() {
    let node = node_with(TableCapacity {
        has_store: false,
        ..capacity(9)
    });
    let query = KeyQuery {
        cost: 2,
        journaled: false,
        ..query(&node.limits, state_id(0))
    };
    let at = ms(5);
    node.table.check(at, &query).unwrap();
    let permits = GrantedPermits::new(at, 1);
    assert_eq!(
        node.table
            .with_key(at, &query, |key| key::refund_with_current_tag(key, permits)),
        Ok(AppliedUpdate {
            permits: 1,
            durability: Durability::Process,
            ..AppliedUpdate::NO_CHANGE
        })
    );
    assert_eq!(node.table.sweep(at.plus_ms(5000)), 1);
}
