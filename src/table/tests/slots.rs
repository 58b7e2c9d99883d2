//! One slot of a table: frozen, dropped, in quarantine, copied.

use super::cluster::slots;
use super::*;
use crate::algorithm::StateFlags;
use crate::policy::MAX_WINDOW_MS;
use crate::table::codec::{decode_row, encode_row};
use crate::table::manifest::InstalledSlot;
use crate::table::staging::{StagedSnapshot, StagingError};

fn alone() -> (Table, Limits) {
    let capacity = TableCapacity {
        max_keys: 100,
        max_bytes: u64::MAX,
        can_evict: true,
    };
    (
        open_table(capacity, 1, 1),
        Limits::from(Limit::from_millis(5, 1000).unwrap()),
    )
}

fn asked<'a>(table: &Table, limits: &'a Limits, key: u8) -> KeyQuery<'a> {
    KeyQuery {
        id: state_id(key),
        limits,
        layout: table
            .layouts
            .intern(WindowLayout::from_limits(limits))
            .unwrap(),
        cost: 1,
        journaled: true,
        absent_at: None,
    }
}

#[test]
fn a_frozen_slot_answers_nothing_and_its_neighbours_go_on() {
    let (table, limits) = alone();
    let [slot, other] = slots();
    let now = SlotTime::from_ms(50);
    table.freeze(&[slot].into_iter().collect(), now);
    assert!(!table.is_served(slot) && table.is_served(other));
    let asked_of = |key| asked(&table, &limits, key);
    assert_eq!(table.check(now, &asked_of(2)), CheckOutcome::NotServed);
    assert_eq!(table.peek(now, &asked_of(2)), CheckOutcome::NotServed);
    let reserve = ReservationRequest {
        id: ReservationId(1),
        ttl_ms: 5,
    };
    assert_eq!(
        table.reserve(now, &asked_of(2), reserve),
        CheckOutcome::NotServed
    );
    assert_eq!(
        table.update(now, &asked_of(2), KeyUpdate::Reset),
        Err(UpdateError::NotServed)
    );
    assert_eq!(
        table.inspect(now, &asked_of(2)),
        Err(UpdateError::NotServed)
    );
    let later = now.plus_ms(1000);
    assert_eq!(table.slot_now(slot, later), now, "its clock stands");
    assert!(matches!(
        table.check(later, &asked_of(1)),
        CheckOutcome::Decided { .. }
    ));
    let at = table.position(slot).epoch;
    assert!(table.serve(slot, at).is_err(), "a sealed reign is over");
}

#[test]
fn a_dropped_slot_leaves_nothing_behind() {
    let (table, limits) = alone();
    let now = SlotTime::from_ms(50);
    for key in 0..20 {
        table.check(now, &asked(&table, &limits, key));
    }
    table.quarantine(state_id(22), now);
    let kept: Vec<StateId> = (0..20).filter(|key| key % 2 == 1).map(state_id).collect();
    table.drop_slot(slots()[0]);
    let stripe = table.lock(state_id(0));
    let mut ids: Vec<StateId> = stripe.records.iter().map(|record| record.id).collect();
    ids.sort_unstable();
    assert_eq!(ids, kept);
    assert!(stripe.quarantine.is_empty());
    drop(stripe);
    assert_eq!(table.counters().keys, 10);
    let mut record = Vec::new();
    table.take_commit(now, &mut record);
    let mut committed = Vec::new();
    commit_record::for_each_entry(&record, |entry| committed.push(entry.id)).unwrap();
    assert_eq!(committed, kept);
    assert_eq!(table.position(slots()[0]), Position::default());
}

#[test]
fn a_quarantine_is_forgotten_only_when_no_window_can_be_left() {
    let (table, _) = alone();
    let began = SlotTime::from_ms(400);
    table.quarantine_slot(slots()[0], began);
    table.quarantine(state_id(1), began);
    let hour_ms = 3_600_000;
    let hour_later = began.plus_ms(hour_ms);
    assert_eq!(table.quarantined_count(hour_later, hour_ms), 2);
    assert_eq!(table.quarantined_count(hour_later.plus_ms(1), hour_ms), 0);
    table.purge_expired_quarantines(began.plus_ms(MAX_WINDOW_MS));
    assert_eq!(table.quarantined_count(hour_later, MAX_WINDOW_MS), 2);
    table.purge_expired_quarantines(began.plus_ms(MAX_WINDOW_MS).plus_ms(1));
    assert!(table.lock(state_id(0)).quarantine.is_empty());
}

#[test]
fn an_earlier_quarantine_does_not_shorten_a_later_one() {
    let (table, limits) = alone();
    let (later, earlier) = (SlotTime::from_ms(1000), SlotTime::from_ms(10));
    table.quarantine_slot(slots()[0], later);
    table.quarantine_slot(slots()[0], earlier);
    let at = earlier.plus_ms(limits.longest_window_ms()).plus_ms(2);
    let outcome = table.check(at, &asked(&table, &limits, 0));
    assert!(
        matches!(outcome, CheckOutcome::Quarantined { .. }),
        "{outcome:?}"
    );
}

#[test]
fn what_is_known_of_a_damaged_key_is_never_written_over_its_damage() {
    let (table, limits) = alone();
    let now = SlotTime::from_ms(400);
    table.check(now, &asked(&table, &limits, 4));
    table.quarantine(state_id(4), now);
    let (mut cursor, mut rows) = (CheckpointCursor::default(), Vec::new());
    while table.collect_unsaved(&mut cursor, &mut rows) {}
    assert_eq!(rows, []);
    assert_eq!(table.counters().keys, 0);
}

#[test]
fn quarantine_moves_with_the_slot_and_ends_by_its_clock() {
    let (table, limits) = alone();
    let [slot, _] = slots();
    let now = SlotTime::from_ms(400);
    for key in [2, 4] {
        table.check(now, &asked(&table, &limits, key));
    }
    table.quarantine(state_id(4), now);
    let mut export = table.begin_export([slot].into_iter().collect());
    let (mut rows, disk) = (Vec::new(), Disk::default());
    while table
        .export_snapshot(&mut export, &disk, &mut rows)
        .unwrap()
    {}
    table.freeze(export.slots(), now);
    while table.export_delta(&mut export, &disk, &mut rows).unwrap() {}
    let (_, digest, clock) = export.digests().unwrap()[0];
    assert_eq!((digest.count, clock), (2, now));
    let mut staging = StagedSnapshot::new(slot, 1 << 20);
    for (id, row) in rows {
        staging.insert(id, row).unwrap();
    }
    let rows = staging.finish(clock, digest).unwrap();

    let (other, _) = alone();
    let (epoch, install_at) = (epoch(9), SlotTime::from_ms(90_000));
    let installed = InstalledSlot::owned(start_of(epoch), start_of(epoch), clock, install_at);
    other.install(other.prepare_install(slot, &rows).unwrap(), &installed);
    other.serve(slot, epoch).unwrap();
    let check = |key, after_ms| {
        let now = install_at.plus_ms(after_ms);
        other.check(now, &asked(&other, &limits, key))
    };
    let granted =
        |outcome| matches!(outcome, CheckOutcome::Decided { verdict, .. } if verdict.granted);
    assert!(granted(check(2, 0)));
    assert_eq!(
        check(4, 1),
        CheckOutcome::Quarantined {
            retry_after_ms: 1001
        }
    );
    assert!(granted(check(4, 1003)));
}

#[test]
fn a_slot_whose_state_is_lost_denies_all_its_keys_for_one_window() {
    let (table, limits) = alone();
    let [slot, _] = slots();
    let (epoch, now) = (epoch(9), SlotTime::from_ms(400));
    let id = StateId::first_in_slot(slot);
    let row = crate::table::codec::quarantine_row(id, SlotTime::ZERO);
    assert!(decode_row(id, &row).is_ok());
    let installed = InstalledSlot::owned(start_of(epoch), start_of(epoch), SlotTime::ZERO, now);
    table.install(
        table.prepare_install(slot, &[(id, row)]).unwrap(),
        &installed,
    );
    table.serve(slot, epoch).unwrap();
    let check = |key, at_ms| {
        let at = SlotTime::from_ms(at_ms);
        table.check(at, &asked(&table, &limits, key))
    };
    for key in [2, 4] {
        let outcome = check(key, 1401);
        assert_eq!(outcome, CheckOutcome::Quarantined { retry_after_ms: 1 });
    }
    assert!(matches!(check(1, 1401), CheckOutcome::Decided { .. }));
    assert!(matches!(check(2, 1402), CheckOutcome::Decided { .. }));
}

#[test]
fn a_lost_or_altered_row_is_noticed_by_the_receiver() {
    let (table, limits) = alone();
    let [slot, _] = slots();
    let now = SlotTime::from_ms(400);
    for key in [2, 4, 6] {
        table.check(now, &asked(&table, &limits, key));
    }
    table.freeze(&[slot].into_iter().collect(), now);
    let mut export = table.begin_export([slot].into_iter().collect());
    let (mut rows, disk) = (Vec::new(), Disk::default());
    while table.export_delta(&mut export, &disk, &mut rows).unwrap() {}
    let (_, digest, clock) = export.digests().unwrap()[0];
    for skipped in 0..=rows.len() {
        let mut staging = StagedSnapshot::new(slot, 1 << 20);
        for (n, (id, row)) in rows.iter().enumerate() {
            if n != skipped {
                staging.insert(*id, row.clone()).unwrap();
            }
        }
        let finished = staging.finish(clock, digest);
        let whole = skipped == rows.len();
        assert_eq!(finished.is_ok(), whole);
        assert!(whole || matches!(finished, Err(StagingError::DigestMismatch { .. })));
    }
}

#[test]
fn a_copy_has_all_states_however_many_were_evicted_while_it_ran() {
    let mut world = World::new(Limits::from(Limit::from_millis(5, 1000).unwrap()), 100);
    world.now = SlotTime::from_ms(400);
    let mut export = world.table.begin_export([slots()[0]].into_iter().collect());
    let mut rows = Vec::new();
    while world
        .table
        .export_snapshot(&mut export, &world.disk, &mut rows)
        .unwrap()
    {}
    for key in 0..20 {
        world.ask(key * 2, 1, |t, now, asked| outcome(t.check(now, asked)));
    }
    world.commit();
    world.checkpoint();
    assert_eq!(world.table.evict_all(world.now), 20);
    world.table.freeze(export.slots(), world.now);
    while world
        .table
        .export_delta(&mut export, &world.disk, &mut rows)
        .unwrap()
    {}
    let (_, digest, _) = export.digests().unwrap()[0];
    assert_eq!((digest.count, rows.len()), (20, 20));
}

#[test]
fn a_change_takes_the_mark_of_a_copy_off() {
    let (table, limits) = alone();
    let now = SlotTime::from_ms(400);
    table.check(now, &asked(&table, &limits, 2));
    let mut export = table.begin_export([slots()[0]].into_iter().collect());
    let disk = Disk::default();
    while table
        .export_snapshot(&mut export, &disk, &mut Vec::new())
        .unwrap()
    {}
    let is_copied = || {
        let stripe = table.lock(state_id(2));
        let state = stripe.records.get(state_id(2)).unwrap();
        state.flags.has(StateFlags::COPIED)
    };
    assert!(is_copied());
    table.peek(now, &asked(&table, &limits, 2));
    assert!(is_copied());
    table.check(now, &asked(&table, &limits, 2));
    assert!(!is_copied());
}

#[test]
fn a_row_that_was_read_before_its_slot_was_replaced_is_not_taken_in() {
    let (table, limits) = alone();
    let (slot, now) = (slots()[0], SlotTime::from_ms(400));
    let mut full = KeyState::new();
    full.check(&limits, 5, now).unwrap();
    let shape = WindowLayout::from_limits(&limits);
    let row = encode_row(state_id(2), &full, &shape, &Reservations::default());
    table.note_evicted(slot, now.plus_ms(9000));
    let cold = table.check(now, &asked(&table, &limits, 2));
    let CheckOutcome::NotLoaded { evictions } = cold else {
        panic!("{cold:?}")
    };
    let installed = InstalledSlot::owned(start_of(epoch(9)), start_of(epoch(9)), now, now);
    table.install(table.prepare_install(slot, &[]).unwrap(), &installed);
    table.serve(slot, epoch(9)).unwrap();
    let reloaded = table.reload_state(state_id(2), Some(&row), evictions, now);
    assert_eq!(reloaded, Ok(ReloadOutcome::Retry));
    let verdict = table.check(now, &asked(&table, &limits, 2));
    assert!(matches!(verdict, CheckOutcome::Decided { verdict, .. } if verdict.remaining == 4));
}
