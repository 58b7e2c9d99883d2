//! What callers cannot see: the size and the encoding of the two forms.

use proptest::prelude::*;
use proptest::sample::select;
use ratelimit_core::policy::{CalendarPeriod, KeyOverride, MAX_LIMITS, MAX_WINDOW_MS, TimeZone};
use ratelimit_core::types::ByteReader;
use ratelimit_golden::SerdeFormats;

use super::encoding::{DeltaFormat, apply_state, put_state, read_delta, read_state};
use super::extended::StoredState;
use super::*;

const NOW: SlotTime = SlotTime::from_ms(1000);

fn encode(state: &KeyState) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_state(&mut bytes, state);
    bytes
}

#[test]
fn the_encoding_is_stable() {
    SerdeFormats::default()
        .check::<StoredState<'_>>("disk/extended-state")
        .check::<CalendarPeriod>("client/calendar-period")
        .assert_complete();
}

#[test]
fn a_state_without_limits_can_be_read_back() {
    let bytes = encode(&KeyState::new());
    let state = read_state(&mut ByteReader::new(&bytes)).unwrap();
    assert_eq!(state.expires_at(), SlotTime::ZERO);
}

#[test]
fn a_delta_with_an_override_is_rejected() {
    let mut state = KeyState::new();
    state.change_layers(NOW, |layers| layers.set(KeyOverride::tier("pro"), NOW));
    let bytes = encode(&state);
    assert!(read_delta(&mut ByteReader::new(&bytes), DeltaFormat::Windows).is_err());
    assert!(read_delta(&mut ByteReader::new(&bytes[1..]), DeltaFormat::Counters).is_err());
}

#[test]
fn only_several_windows_of_odd_lengths_need_an_allocation() {
    for (limits, allocates) in [
        ("100/31622399999ms", false),
        ("5/1500ms, 100/366d", false),
        ("5/s, 100/90min, 1000/366d", false),
        ("5/250ms, 100/min, 1000/day, 9000/31d", false),
        ("5/s, 100/31622399999ms", true),
    ] {
        let mut state = KeyState::new();
        state.check(&limits.parse().unwrap(), 0, NOW).unwrap();
        assert_eq!(state.heap_bytes() > 0, allocates, "{limits}");
    }
}

/// Checks a permit `elapsed_ms` after noon on the first day of a month.
fn check_after(state: &mut KeyState, limits: &str, elapsed_ms: u64) {
    let zone = TimeZone::UTC;
    let unix_ms = 12 * 3_600_000 + elapsed_ms;
    let context = LimitContext::with_wall_time(NOW.plus_ms(elapsed_ms), unix_ms, &zone);
    state.check(&limits.parse().unwrap(), 1, context).unwrap();
}

/// The heap bytes of `state`, of a copy that was read from a row, and of a replica's copy.
fn heap_bytes_of_copies(state: &KeyState) -> [usize; 3] {
    let row = encode(state);
    let read = || read_state(&mut ByteReader::new(&row)).unwrap();
    let mut replica = KeyState::new();
    apply_state(&mut replica, read(), NOW);
    [state, &read(), &replica].map(KeyState::heap_bytes)
}

/// The manual's page on capacity depends on these sizes.
#[test]
fn typical_keys_take_little_memory() {
    for (limits, bytes) in [
        ("100/min, 1000/hour", 0),
        ("100/min, 10000/calendar-month", 160),
        ("10000/calendar-month", 80),
        ("10/s burst 100", 136),
    ] {
        let mut state = KeyState::new();
        check_after(&mut state, limits, 0);
        assert_eq!(heap_bytes_of_copies(&state), [bytes; 3], "{limits}");
    }
}

#[test]
fn a_retired_counter_leaves_no_memory_behind() {
    let quota = "10000/calendar-month";
    let mut state = KeyState::new();
    check_after(&mut state, "100/min", 0);
    check_after(&mut state, quota, 0);
    assert_eq!(heap_bytes_of_copies(&state), [248; 3]);

    check_after(&mut state, quota, 120_000);
    assert_eq!(heap_bytes_of_copies(&state), [80; 3]);
}

#[test]
fn a_lifted_override_leaves_no_memory_behind() {
    let mut state = KeyState::new();
    check_after(&mut state, "10000/calendar-month", 0);
    state.change_layers(NOW, |layers| layers.set(KeyOverride::tier("pro"), NOW));
    state.mark_committed(Epoch::ZERO);
    state.change_layers(NOW, |layers| *layers = Layers::default());
    assert_eq!(heap_bytes_of_copies(&state), [80; 3]);
}

fn any_windows() -> impl Strategy<Value = Limits> {
    let unit_ms = select(vec![1, 1000, 60_000, 3_600_000]);
    let round_ms = (1..1100u64, unit_ms).prop_map(|(length, unit_ms)| length * unit_ms);
    let window_ms = prop_oneof![4 => round_ms, 1 => 1..=MAX_WINDOW_MS];
    let limit =
        (1..128u64, window_ms).prop_map(|(permits, ms)| Limit::from_millis(permits, ms).unwrap());
    prop::collection::vec(limit, 1..=MAX_LIMITS).prop_filter_map("valid limits", Limits::new)
}

proptest! {
    #[test]
    fn a_state_and_its_copies_remember_any_windows(
        limits in any_windows(),
        other in any_windows(),
        flags in any::<u8>(),
    ) {
        let mut state = KeyState::new();
        state.check(&limits, 1, NOW).unwrap();
        let committed = read_state(&mut ByteReader::new(&encode(&state))).unwrap();

        let mut copy = KeyState::new();
        *copy.flags_mut() = flags;
        copy.check(&other, 1, NOW).unwrap();
        apply_state(&mut copy, committed, NOW);

        prop_assert!(copy.windows().eq(WindowSpec::all_of(&limits)));
        prop_assert!(copy.fits(&limits, false, NOW));
        let is_same = WindowSpec::all_of(&limits).eq(WindowSpec::all_of(&other));
        prop_assert_eq!(copy.fits(&other, false, NOW), is_same);
        prop_assert_eq!(encode(&copy), encode(&state));
        prop_assert_eq!(copy.flags(), flags);
    }
}
