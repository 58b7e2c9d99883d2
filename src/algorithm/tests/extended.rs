//! Mixed policies, changes of limits, and the encoding.

use proptest::prelude::*;
use proptest::sample::Index;
use ratelimit_core::policy::{KeyOverride, OverrideLayer};
use ratelimit_core::types::{GrantedPermits, SlotTime};

use super::{DAY, GrantLog, HOUR, Key, MINUTE, Step, any_step};
use crate::key_state::key_name::KeyName;
use crate::{Block, KeyState, LimitUsage};

const ALL_KINDS: &str = "20/min, 1/s burst 30, 40/calendar-day, 5 concurrent";

#[test]
fn a_request_that_one_limit_denies_is_counted_under_none() {
    for (limits, deciding_limit) in [
        ("7/min, 1/s burst 30, 40/calendar-day, 5 concurrent", 7),
        ("20/min, 1/s burst 8, 40/calendar-day, 5 concurrent", 8),
        ("20/min, 1/s burst 30, 9/calendar-day, 5 concurrent", 9),
        ("20/min, 1/s burst 30, 40/calendar-day, 1 concurrent", 1),
    ] {
        let mut key = Key::new(limits);
        assert!(key.reserve(1, 5, DAY).granted);
        let verdict = key.reserve(2, 5, DAY);
        assert_eq!((verdict.granted, verdict.limit), (false, deciding_limit));
        assert_eq!(key.used(), [5, 5, 5, 1], "{limits}");
        key.settle(1, 2);
        assert_eq!(key.used(), [2, 2, 2, 0], "{limits}");
    }
}

#[test]
fn a_denial_names_the_longest_wait() {
    let mut key = Key::new("5/min, 1/s burst 5, 5/calendar-day");
    key.check(5);
    key.assert_denied_for(1, 12 * HOUR);
}

#[test]
fn a_new_limit_inherits_the_permits_that_are_certainly_in_its_window() {
    let cases: [(&str, &str, &[u64]); 17] = [
        // Other numbers.
        ("1/s burst 10", "1/s burst 5", &[8]),
        ("1/s burst 10", "7/min burst 50", &[8]),
        ("10/calendar-day", "5/calendar-day", &[8]),
        ("10/calendar-day", "90/calendar-month", &[8]),
        ("10/min, 2 concurrent", "1 concurrent, 99/hour", &[1, 8]),
        // Another type. It is noon on Wednesday, 10 January.
        ("10/min", "1/s burst 10", &[8]),
        ("10/min", "10/calendar-day", &[8]),
        ("1/s burst 10", "10/min", &[8]),
        ("1/s burst 10", "10/calendar-day", &[8]),
        ("10/calendar-day", "10/11h, 10/13h", &[0, 8]),
        ("10/calendar-week", "10/59h, 10/61h", &[0, 8]),
        (
            "10/calendar-year",
            "9/calendar-month, 9/calendar-week",
            &[8, 0],
        ),
        ("10/calendar-day", "1/s burst 3", &[0]),
        ("10/min", "1/s burst 3", &[3]),
        // An added limit.
        ("10/min", "10/min, 10/calendar-day", &[8, 8]),
        ("10/min", "10/min, 10/hour, 2 concurrent", &[8, 8, 1]),
        ("2 concurrent", "10/min", &[0]),
    ];
    for (from, to, used) in cases {
        let mut key = Key::new(from);
        key.reserve(1, 8, DAY);
        key.wait(1);
        key.change_limits(to);
        assert_eq!(key.used(), used, "{from} to {to}");
    }
}

#[test]
fn the_permits_of_a_token_bucket_in_debt_are_older_than_its_refill_time() {
    for (window, used) in [("10/20s", 0), ("10/min", 5)] {
        let mut key = Key::new("1/s burst 10");
        key.charge(40);
        key.wait(35_000);
        key.change_limits(window);
        assert_eq!(key.used(), [used], "{window}");
    }
}

#[test]
fn a_displaced_quota_keeps_counting_until_its_period_ends() {
    for interim in ["1000/min", "100/s burst 1000", "1000/calendar-hour"] {
        let mut key = Key::new("100/calendar-month");
        key.check(40);
        key.change_limits(interim);
        key.wait(DAY);
        key.reserve(1, 50, DAY);
        key.settle(1, 20);
        key.wait(DAY);
        key.change_limits("100/calendar-month");
        assert_eq!(key.used(), [60], "{interim}");
    }
}

#[test]
fn temporary_limits_hand_out_no_fresh_budget() {
    for limits in ["1/hour burst 5", "5/day, 9 concurrent"] {
        for interim in ["100/s", "100/s burst 100", "8 concurrent"] {
            let mut key = Key::new(limits);
            key.check(5);
            key.change_limits(interim);
            key.wait(2000);
            key.check(1);
            key.change_limits(limits);
            assert!(!key.peek(1).granted, "{limits} after {interim}");
        }
    }
}

#[test]
fn a_bucket_refills_while_its_rate_keeps_changing() {
    let mut key = Key::new("10/s burst 2");
    key.check(2);
    for rate in 11..=20 {
        key.wait(10);
        key.change_limits(&format!("{rate}/s burst 2"));
    }
    assert_eq!(key.used(), [1]);
}

#[test]
fn a_new_limit_is_not_exhausted_for_longer_than_its_own_window() {
    let mut key = Key::new("1000/s burst 100000");
    key.check(90_000);
    key.change_limits("1/min burst 5");
    key.assert_denied_for(1, MINUTE);

    let mut key = Key::new("10000/min, 100000/calendar-month");
    key.check(5000);
    key.wait(DAY);
    key.change_limits("1000/hour");
    assert_eq!(key.used(), [0]);
}

#[test]
fn a_new_limit_inherits_no_permits_that_were_refunded_after_they_had_lapsed() {
    for limits in [
        "1000/s, 1000/day",
        "1000/s, 1000/calendar-day",
        "1000/calendar-minute, 1000/day",
        "1000/s burst 1000, 1000/day",
    ] {
        let mut cancelled = Key::new(limits);
        cancelled.check(7);
        cancelled.reserve(1, 900, DAY);
        cancelled.wait(2 * MINUTE);
        let mut refunded = cancelled.clone();
        assert!(cancelled.settle(1, 0));
        let context = refunded.clocks.context(&refunded.open);
        assert_eq!(refunded.state.refund_oldest(900, context), 900);

        for mut key in [cancelled, refunded] {
            key.change_limits("9000/week");
            assert_eq!(key.used(), [7], "{limits}");
        }
    }
}

#[test]
fn an_idle_key_keeps_its_usage_when_its_period_becomes_longer() {
    let mut key = Key::new("5/calendar-month");
    key.clocks.reset_day = 18;
    key.check(5);
    key.clocks.reset_day = 1;
    key.wait_until("2024-01-20T00:00Z");
    key.assert_denied_for(1, 12 * DAY);
}

#[test]
fn a_state_becomes_compact_again_once_it_has_only_windows() {
    let mut key = Key::new("10/min, 1/s burst 10");
    key.check(4);
    key.wait(4000);
    key.change_limits("10/min");
    assert_eq!(key.state.heap_bytes(), 0);
    key.assert_denied_for(7, MINUTE + 1 - 4000);
}

/// A key whose state has every field set.
fn sample() -> Key {
    let mut key = Key::at("1970-01-01T00:00:01Z", "9/calendar-minute");
    key.check(1);
    key.change_limits(ALL_KINDS);
    key.check(2);
    let now = key.clocks.now;
    let state = &mut key.state;
    state.set_name(Some(KeyName {
        policy: "p".to_owned(),
        key: "k".to_owned(),
    }));
    let exhausted = LimitUsage {
        reserve: 0,
        margin_charged: 0,
        limit: "1/s burst 2".parse().unwrap(),
        used: 2,
        reset_after_ms: 0,
        resets_at_ms: None,
    };
    let temporary = KeyOverride {
        expires_in_ms: Some(9),
        ..KeyOverride::tier("t").timezone("UTC")
    };
    state.change_layers(now, |layers| {
        layers.impose(Block::after_denial(&[exhausted], 2, now, 5).unwrap(), now);
        layers.set(temporary, now);
        layers.set(
            KeyOverride::limits("1/s".parse().unwrap()).reset_day(15),
            now,
        );
    });
    state.exempt(
        "1/calendar-day".parse().unwrap(),
        SlotTime::from_ms(6),
        SlotTime::from_ms(7),
    );
    key
}

#[test]
fn a_note_counts_as_memory_until_its_block_is_lifted() {
    let now = SlotTime::from_ms(1);
    let mut state = KeyState::default();
    state.change_layers(now, |layers| layers.set(KeyOverride::tier("pro"), now));
    let without_note = state.heap_bytes();

    let block = KeyOverride::blocked().note("x".repeat(200));
    state.change_layers(now, |layers| layers.set(block, now));
    assert_eq!(state.heap_bytes(), without_note + 200);
    state.change_layers(now, |layers| layers.lift(OverrideLayer::Block));
    assert_eq!(state.heap_bytes(), without_note);
}

#[test]
fn a_truncated_state_is_rejected() {
    let bytes = sample().encode();
    for length in 0..bytes.len() {
        assert!(!sample().load(&bytes[..length]), "{length} bytes");
    }
}

/// Runs every operation on the key's state.
fn exercise(key: &Key) {
    for limits in [ALL_KINDS, "9/calendar-minute, 3/s burst 9", "99/hour"] {
        let mut key = key.clone();
        key.change_limits(limits);
        key.reserve(1, 2, DAY);
        key.settle(1, u64::MAX);
        let context = key.clocks.context(&key.open);
        key.state
            .refund(GrantedPermits::new(context.now, 3), context);
        key.state.refund_oldest(3, context);
        key.wait(MINUTE);
        key.used();
        key.check(1);
    }
}

proptest! {
    #[test]
    fn a_decoded_state_equals_the_encoded_one(
        steps in prop::collection::vec((0..20_000u64, any_step()), 1..30),
    ) {
        let mut key = Key::new("20/min, 1/s burst 30, 40/calendar-minute");
        let mut log = GrantLog::default();
        for (wait_ms, step) in steps {
            key.wait(wait_ms);
            key.check(0);
            match step {
                Step::Reserve(cost) => drop(log.reserve(&mut key, cost, 0)),
                Step::Settle(which, actual) => log.settle(&mut key, which, actual, 0),
            }
            let bytes = key.encode();
            let mut copy = key.clone();
            prop_assert!(copy.load(&bytes));
            prop_assert_eq!((copy.used(), copy.peek(9)), (key.used(), key.peek(9)));
            prop_assert_eq!(copy.encode(), bytes);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn no_bytes_cause_a_panic_when_decoded_and_used(
        garbage in prop::collection::vec(any::<u8>(), 0..60),
        edits in prop::collection::vec(
            (any::<Index>(), prop_oneof![0..8u8, any::<u8>()], prop_oneof![Just(0), 0..10usize]),
            1..3,
        ),
    ) {
        let mut key = sample();
        let mut damaged = key.encode();
        for (at, byte, width) in edits {
            // Leading `0xff` bytes make a varint huge.
            let at = at.index(damaged.len());
            damaged.splice(at..=at, std::iter::repeat_n(0xff, width).chain([byte]));
        }
        // A leading zero announces the extended form.
        let extended_garbage = [&[0], garbage.as_slice()].concat();
        for bytes in [garbage, extended_garbage, damaged] {
            if key.load(&bytes) {
                exercise(&key);
            }
        }
    }
}
