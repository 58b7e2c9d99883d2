//! What a journal may tell again, what needs no store to be forgotten, and what a reset has forgotten.

use super::*;
use crate::table::codec::quarantine_row;

fn limits(text: &str) -> Limits {
    Limits::from(text.parse::<Limit>().unwrap())
}

impl World {
    fn checks(&mut self, at_ms: u64, cost: u64) -> bool {
        self.now = SlotTime::from_ms(at_ms);
        let got = self.ask(0, cost, |t, now, asked| outcome(t.check(now, asked)));
        matches!(got, CheckOutcome::Decided { verdict, .. } if verdict.granted)
    }

    fn change_limits(&mut self, text: &str) {
        self.limits = limits(text);
        self.shape = self
            .table
            .layouts
            .intern(WindowLayout::from_limits(&self.limits))
            .unwrap();
    }
}

#[test]
fn a_commit_from_before_a_window_changed_lowers_no_count() {
    let mut world = World::new(limits("100/min"), 9);
    assert!(world.checks(100, 60));
    world.commit();
    world.checkpoint();
    for at_ms in [600, 700] {
        assert!(world.checks(at_ms, 20));
        world.commit();
    }
    let journal = world.disk.journal.clone();
    world.change_limits("100/2min");
    assert!(!world.checks(800, 1));
    world.checkpoint();
    // It ends before the journal is dropped.
    world.disk.journal = journal;
    world.restart();
    assert!(!world.checks(900, 1));
}

#[test]
fn a_state_that_came_from_its_row_after_its_window_changed_is_committed_whole() {
    let ways: [fn(&mut World); 2] = [
        |world| {
            world.commit();
            assert_eq!(world.table.evict_all(world.now), 1);
        },
        World::restart,
    ];
    for comes_back in ways {
        let mut world = World::new(limits("1000/10min"), 9);
        assert!(world.checks(2000, 500));
        world.commit();
        world.checkpoint();
        assert!(world.checks(6000, 1));
        world.commit();
        let journal = world.disk.journal.clone();
        world.change_limits("1000/15min");
        // It is denied, which changes the buckets' width all the same.
        assert!(!world.checks(6500, 600));
        world.checkpoint();
        comes_back(&mut world);
        assert!(world.checks(7600, 499));
        world.commit();
        // The row is read with the commit from before the change: here if the journal was not dropped yet,
        // or by a replica that copied the row.
        world.disk.journal.extend(journal);
        world.restart();
        assert!(!world.checks(7700, 1));
    }
}

#[test]
fn a_longer_window_is_remembered_though_nothing_was_granted_under_it() {
    let mut world = World::new(limits("100/min"), 9);
    assert!(world.checks(0, 100));
    world.commit();
    world.checkpoint();
    world.change_limits("100/hour");
    assert!(!world.checks(11_000, 1));
    world.commit();
    world.now = SlotTime::from_ms(70_000);
    world.restart();
    assert!(!world.checks(70_000, 1));
}

#[test]
fn a_shorter_window_keeps_nobody_out_for_longer_than_it_is() {
    let mut world = World::new(limits("1000/day"), 9);
    assert!(world.checks(10_000, 1));
    world.change_limits("100/s");
    assert!(world.checks(10_000, 99));
    assert!(!world.checks(10_000, 1));
    assert!(world.checks(12_000, 100));
}

#[test]
fn without_a_store_a_key_that_was_refunded_is_forgotten_like_any_other() {
    let mut world = World::new(limits("10/s"), 9);
    world.capacity.can_evict = false;
    world.table = open_table(world.capacity, 1, 1);
    world.shape = world
        .table
        .layouts
        .intern(WindowLayout::from_limits(&world.limits))
        .unwrap();
    let limits = world.limits.clone();
    let mut asked = KeyQuery {
        id: state_id(0),
        limits: &limits,
        layout: world.shape,
        cost: 2,
        journaled: false,
        absent_at: None,
    };
    let at = SlotTime::from_ms(5);
    world.table.check(at, &asked);
    asked.cost = 0;
    let refund = KeyUpdate::Refund(Grant { at, cost: 1 });
    assert_eq!(world.table.update(at, &asked, refund), Ok((1, None)));
    assert_eq!(world.table.sweep(at.plus_ms(5000)), 1);
}

#[test]
fn a_refund_of_what_a_reset_forgot_takes_no_grant_of_others() {
    let mut world = World::new(limits("1000/hour"), 9);
    assert!(world.checks(5, 500));
    let refund = KeyUpdate::Refund(Grant {
        at: world.now,
        cost: 500,
    });
    world.now = SlotTime::from_ms(6);
    let reset = world.ask(0, 0, |t, now, asked| {
        change(t, now, asked, KeyUpdate::Reset)
    });
    assert_eq!(reset, Ok(0));
    assert!(world.checks(7, 1000));
    world.commit();
    for restarts in [false, true] {
        if restarts {
            world.restart();
        }
        let given_back = world.ask(0, 0, |t, now, asked| change(t, now, asked, refund));
        assert_eq!(given_back, Ok(0));
        assert!(!world.checks(8, 1));
    }
}

#[test]
fn a_refund_of_what_a_reset_forgot_takes_no_grant_of_others_once_the_window_is_longer() {
    let mut world = World::new(limits("100/min"), 9);
    assert!(world.checks(0, 50));
    let refund = KeyUpdate::Refund(Grant {
        at: world.now,
        cost: 50,
    });
    world.now = SlotTime::from_ms(1000);
    let reset = world.ask(0, 0, |t, now, asked| {
        change(t, now, asked, KeyUpdate::Reset)
    });
    assert_eq!(reset, Ok(0));
    assert!(world.checks(2000, 100));
    world.change_limits("100/hour");
    assert!(!world.checks(30_000, 1));
    // Under the old window all from before the reset has expired.
    world.now = SlotTime::from_ms(70_000);
    let given_back = world.ask(0, 0, |t, now, asked| change(t, now, asked, refund));
    assert_eq!(given_back, Ok(0));
    assert!(!world.checks(70_000, 1));
}

#[test]
fn a_reset_ends_the_quarantine_of_its_key_for_good() {
    for (after_ms, checkpoints) in [(0, false), (300, false), (300, true)] {
        let mut world = World::new(limits("100/min"), 9);
        let lost_at = SlotTime::from_ms(400);
        for id in [2, 4].map(state_id) {
            let since = world.table.quarantine(id, lost_at);
            world.disk.rows.insert(id, quarantine_row(id, since));
        }
        world.now = lost_at.plus_ms(after_ms);
        let reset = world.ask(2, 0, |t, now, asked| {
            change(t, now, asked, KeyUpdate::Reset)
        });
        assert_eq!(reset, Ok(0));
        world.commit();
        if checkpoints {
            world.checkpoint();
        }
        world.restart();
        world.now = SlotTime::from_ms(800);
        let [granted, denied] =
            [2, 4].map(|key| world.ask(key, 100, |t, now, asked| outcome(t.check(now, asked))));
        assert!(
            matches!(granted, CheckOutcome::Decided { verdict, .. } if verdict.granted),
            "{granted:?}"
        );
        assert!(
            matches!(denied, CheckOutcome::Quarantined { .. }),
            "{denied:?}"
        );
        // It was granted before the loss, in the same bucket.
        let refund = KeyUpdate::Refund(Grant {
            at: SlotTime::from_ms(350),
            cost: 100,
        });
        let given_back = world.ask(2, 0, |t, now, asked| change(t, now, asked, refund));
        assert_eq!(given_back, Ok(0));
    }
}
