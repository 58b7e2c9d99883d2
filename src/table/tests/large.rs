//! The upkeep of tables with more states than are looked at in one go.

use super::*;
use crate::algorithm::StateFlags;
use crate::table::striped::{STRIPES, stripe_of};
use crate::types::SplitMix64;

/// A table with room for so many keys, and bytes of them.
fn table(keys_max: u64, bytes_max: u64) -> Table {
    let capacity = TableCapacity {
        max_keys: keys_max,
        max_bytes: bytes_max,
        can_evict: true,
    };
    open_table(capacity, 1, 1)
}

/// Grants each a permit at time 0, of which the store then knows.
fn grant(table: &Table, ids: impl Iterator<Item = StateId>) {
    let limits = Limits::from(Limit::from_millis(10, 1000).unwrap());
    let shape = table
        .layouts
        .intern(WindowLayout::from_limits(&limits))
        .unwrap();
    for id in ids {
        let mut asked = KeyQuery {
            id,
            limits: &limits,
            layout: shape,
            cost: 1,
            journaled: true,
            absent_at: None,
        };
        let mut outcome = table.check(SlotTime::ZERO, &asked);
        if let CheckOutcome::NotLoaded { evictions } = outcome {
            asked.absent_at = Some(evictions);
            outcome = table.check(SlotTime::ZERO, &asked);
        }
        assert!(
            matches!(outcome, CheckOutcome::Decided { .. }),
            "{outcome:?}"
        );
    }
    table.take_commit(SlotTime::ZERO, &mut Vec::new());
    let (mut cursor, mut rows) = (CheckpointCursor::default(), Vec::new());
    while table.collect_unsaved(&mut cursor, &mut rows) {
        table.mark_saved(&rows);
        rows.clear();
    }
}

fn id(key: u64) -> StateId {
    let mut random = SplitMix64::new(key);
    StateId(u128::from(random.next()) << 64 | u128::from(random.next()))
}

#[test]
fn a_large_stripe_is_swept_piece_by_piece_and_all_that_has_expired_goes() {
    const KEYS: u64 = 5000;
    let table = table(u64::MAX, u64::MAX);
    // The top 8 bits say which stripe.
    grant(&table, (0..KEYS).map(|key| StateId(id(key).0 >> 8)));
    assert_eq!(table.sweep(SlotTime::from_ms(900)), 0);
    let later = SlotTime::from_ms(5000);
    let swept = table.sweep(later);
    assert!(swept > KEYS * 9 / 10, "{swept}");
    while table.sweep(later) > 0 {}
    assert_eq!(table.counters().keys, 0);
}

#[test]
fn room_is_made_in_one_part_of_the_table_after_the_other() {
    const KEYS: u64 = 100 * STRIPES as u64;
    let table = table(KEYS, u64::MAX);
    grant(&table, (0..KEYS).map(id));
    let mut keys = KEYS..;
    let mut fill = || {
        table.make_room(SlotTime::ZERO);
        let room = KEYS - table.counters().keys;
        let newer: Vec<StateId> = keys
            .by_ref()
            .take(usize::try_from(room).unwrap())
            .map(id)
            .collect();
        grant(&table, newer.iter().copied());
        newer
    };
    let newer = fill();
    assert!(!newer.is_empty());
    // These found room where it was made first. Others go before it is their turn again.
    fill();
    fill();
    let mut of_first = newer.iter().filter(|id| stripe_of(**id) < 8);
    assert!(of_first.all(|id| table.lock(*id).records.get(*id).is_some()));
}

#[test]
fn memory_is_freed_at_the_cost_of_few_keys_though_many_are_in_use() {
    const KEYS: u64 = 100 * STRIPES as u64;
    let roomy = table(u64::MAX, u64::MAX);
    grant(&roomy, (0..KEYS).map(id));
    let bytes_max = roomy.counters().bytes;
    let full = table(u64::MAX, bytes_max);
    grant(&full, (0..KEYS).map(id));
    assert_eq!(full.counters().bytes, bytes_max);
    for n in 0..STRIPES {
        for record in full.lock_nth(n).records.iter_mut() {
            record.state.flags.clear(StateFlags::RECENT);
        }
    }
    grant(&full, (0..KEYS / 2).map(id));
    full.make_room(SlotTime::ZERO);
    let now = full.counters();
    assert!(now.bytes <= bytes_max - bytes_max / 16);
    assert!(now.evictions < KEYS / 10, "{}", now.evictions);
}

#[test]
fn the_store_may_be_needed_while_evicted_states_count_or_room_is_short() {
    let roomy = table(u64::MAX, u64::MAX);
    grant(&roomy, (0..100).map(id));
    assert!(!roomy.may_need_store());
    assert_eq!(roomy.evict_all(SlotTime::ZERO), 100);
    roomy.sweep(SlotTime::from_ms(900));
    assert!(roomy.may_need_store());
    roomy.sweep(SlotTime::from_ms(5000));
    assert!(!roomy.may_need_store());
    let full = table(100, u64::MAX);
    grant(&full, (0..95).map(id));
    assert!(full.may_need_store());
}
