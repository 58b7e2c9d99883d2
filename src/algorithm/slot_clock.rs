//! The slot clock: milliseconds that never run faster than real time, and never backwards.
//!
//! It follows the machine's monotonic clock, slowed by 500 ppm so that it stays behind real time
//! even if the hardware runs fast. (NTP adjusts clocks by far more, so the node reads one that NTP
//! does not slew.) Two grants are therefore never further apart on the slot clock than in real
//! time, and a window enforced on the slot clock also holds in real time.
//!
//! After a restart, the clock resumes from its last stored reading plus a lower bound on the
//! downtime.

use std::time::Duration;

use ratelimit_core::types::{MonoTime, SlotTime};

/// The monotonic clock is slowed by one part in this many: 500 ppm.
const SLOWDOWN_DIVISOR: u64 = 2000;

/// Converts monotonic time to slot time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotClock {
    start: SlotTime,
    started: MonoTime,
}

impl SlotClock {
    /// Creates a clock that shows `start` at the monotonic time `now`.
    pub const fn new(start: SlotTime, now: MonoTime) -> Self {
        Self {
            start,
            started: now,
        }
    }

    pub fn read(&self, now: MonoTime) -> SlotTime {
        self.start.plus_ms(slowed_ms(now.since(self.started)))
    }
}

/// A simultaneous reading of all clocks. The node stores one every second unless it is idle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClockStamp {
    pub slot: SlotTime,
    pub mono: MonoTime,
    /// Milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// Identifies the boot, and the time namespace if there is one. Monotonic times are comparable
    /// only if this is equal.
    pub boot_id: String,
}

/// The clocks at startup: a [`ClockStamp`] whose slot time is not known yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartupClocks {
    pub mono: MonoTime,
    pub wall_ms: u64,
    pub boot_id: String,
}

/// Resumes the slot clock from the stored `stamp` plus the downtime, but not below `highest_seen`,
/// the time of the newest commit record.
///
/// Within one boot, the monotonic clock gives the downtime. After a reboot, it is the wall-clock
/// difference minus twice `max_error`, since the first reading may have been behind and the second
/// ahead by that much. If `max_error` is `None`, no downtime is credited across a reboot.
pub fn resume_slot_clock(
    stamp: Option<&ClockStamp>,
    highest_seen: SlotTime,
    now: &StartupClocks,
    max_error: Option<Duration>,
) -> SlotClock {
    let resumed = stamp.map_or(SlotTime::ZERO, |stamp| {
        stamp.slot.plus_ms(downtime_ms(stamp, now, max_error))
    });
    SlotClock::new(resumed.max(highest_seen), now.mono)
}

fn downtime_ms(stamp: &ClockStamp, now: &StartupClocks, max_error: Option<Duration>) -> u64 {
    if stamp.boot_id == now.boot_id && !now.boot_id.is_empty() {
        return slowed_ms(now.mono.since(stamp.mono));
    }
    let Some(max_error) = max_error else { return 0 };
    let wall_ms = now.wall_ms.saturating_sub(stamp.wall_ms);
    let downtime = Duration::from_millis(wall_ms);
    slowed_ms(downtime.saturating_sub(max_error.saturating_mul(2)))
}

/// Returns how many milliseconds a caller must wait for the slot clock to advance by `slot_ms`. A
/// caller whose own clock runs fast may retry slightly early, and then gets another short delay.
#[inline]
pub const fn slot_to_real_ms(slot_ms: u64) -> u64 {
    slot_ms.saturating_add(slot_ms.div_ceil(SLOWDOWN_DIVISOR - 1))
}

/// The inverse of [`slot_to_real_ms`].
pub const fn real_to_slot_ms(real_ms: u64) -> u64 {
    real_ms - real_ms.div_ceil(SLOWDOWN_DIVISOR)
}

fn slowed_ms(real: Duration) -> u64 {
    let ns = u64::try_from(real.as_nanos()).unwrap_or(u64::MAX);
    (ns - ns.div_ceil(SLOWDOWN_DIVISOR)) / 1_000_000
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn stamp() -> ClockStamp {
        ClockStamp {
            slot: SlotTime::from_ms(10_000),
            mono: MonoTime::from_ns(50 * SECOND),
            wall_ms: 1_000_000,
            boot_id: "a".into(),
        }
    }

    fn start(mono_s: u64, wall_ms: u64, boot_id: &str) -> StartupClocks {
        StartupClocks {
            mono: MonoTime::from_ns(mono_s * SECOND),
            wall_ms,
            boot_id: boot_id.into(),
        }
    }

    fn resumed_ms(now: &StartupClocks, max_error: Option<u64>) -> u64 {
        let max_error = max_error.map(Duration::from_millis);
        let clock = resume_slot_clock(Some(&stamp()), SlotTime::ZERO, now, max_error);
        clock.read(now.mono).as_ms()
    }

    #[test]
    fn a_restart_credits_only_the_downtime_that_is_certain() {
        let error = Some(5000);
        let cases = [
            (
                "same boot: the monotonic clock, slowed",
                start(60, 0, "a"),
                error,
                19_995,
            ),
            (
                "same boot, monotonic clock behind: nothing",
                start(40, 0, "a"),
                error,
                10_000,
            ),
            (
                "reboot: the wall clock less the error of both readings",
                start(1, 1_020_000, "b"),
                error,
                19_995,
            ),
            (
                "reboot, within the errors: nothing",
                start(1, 1_009_000, "b"),
                error,
                10_000,
            ),
            (
                "reboot, wall clock stepped back: nothing",
                start(1, 900_000, "b"),
                error,
                10_000,
            ),
            (
                "reboot, error unbounded: nothing",
                start(1, 1_020_000, "b"),
                None,
                10_000,
            ),
            (
                "boot id unreadable: as after a reboot",
                start(60, 1_020_000, ""),
                error,
                19_995,
            ),
        ];
        for (case, now, error, expected) in cases {
            assert_eq!(resumed_ms(&now, error), expected, "{case}");
        }
    }

    /// This is every restart on macOS.
    #[test]
    fn two_missing_boot_ids_are_not_the_same_boot() {
        let stamp = ClockStamp {
            boot_id: String::new(),
            ..stamp()
        };
        assert_eq!(downtime_ms(&stamp, &start(3600, 0, ""), None), 0);
    }

    #[test]
    fn resumes_no_earlier_than_the_newest_commit() {
        let now = start(60, 0, "b");
        let clock = resume_slot_clock(Some(&stamp()), SlotTime::from_ms(99_000), &now, None);
        assert_eq!(clock.read(now.mono).as_ms(), 99_000);
        let fresh = resume_slot_clock(None, SlotTime::ZERO, &now, None);
        assert_eq!(fresh.read(now.mono), SlotTime::ZERO);
    }

    proptest! {
        #[test]
        fn wall_clock_errors_across_a_reboot_never_let_it_outrun_real_time(
            real_downtime_ms in 0..100_000u64, old_error_ms in -5000..=5000i64, new_error_ms in -5000..=5000i64,
        ) {
            let shown_ms = stamp().wall_ms + real_downtime_ms;
            let now = start(1, shown_ms.saturating_add_signed(new_error_ms - old_error_ms), "b");
            let credited = resumed_ms(&now, Some(5000)) - stamp().slot.as_ms();
            prop_assert!(credited <= real_downtime_ms, "credited {credited} ms");
        }

        #[test]
        fn waiting_the_converted_time_is_long_enough(
            start in 0..10_000_000_000_000u64, slot_ms in 0..40_000_000_000u64,
        ) {
            let clock = SlotClock::new(SlotTime::from_ms(7), MonoTime::from_ns(0));
            let now = MonoTime::from_ns(start);
            let wait = Duration::from_millis(slot_to_real_ms(slot_ms));
            let waited = clock.read(now.plus(wait)).ms_since(clock.read(now));
            prop_assert!(waited >= slot_ms);
            prop_assert!(waited <= slot_ms + slot_ms / 100_000 + 2);
        }

        #[test]
        fn never_outruns_real_time_with_500_ppm_of_drift(
            readings in prop::collection::vec(0..10_000_000_000_000u64, 2..20)
        ) {
            let clock = SlotClock::new(SlotTime::from_ms(7), MonoTime::from_ns(0));
            let mut readings = readings;
            readings.sort_unstable();
            for pair in readings.windows(2) {
                let [a, b] = [pair[0], pair[1]].map(|ns| clock.read(MonoTime::from_ns(ns)).as_ms());
                prop_assert!(a <= b);
                // A monotonic clock that is 500 ppm fast shows `mono` when `mono / 1.0005` has
                // passed.
                let real_ms = (u128::from(pair[1] - pair[0]) * 10_000 / 10_005).div_ceil(1_000_000);
                prop_assert!(u128::from(b - a) <= real_ms + 1);
            }
        }
    }
}
