//! The only reader of time: the monotonic clock, the wall clock, and the machine's boot id.

use std::time::{SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

use crate::algorithm::StartupClocks;
use crate::types::MonoTime;

/// The machine's monotonic clock now, which all processes of one boot and time namespace share. It is the one
/// that NTP leaves alone: chrony has others run up to 8 % faster.
///
/// While the machine is suspended it stands still, which only denies for longer. `CLOCK_BOOTTIME` does not, but
/// follows NTP, and to add the difference of the two later would make what was granted meanwhile look old.
pub fn mono_now() -> MonoTime {
    let now = clock_gettime(ClockId::MonotonicRaw);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let ns = u64::try_from(now.tv_nsec).unwrap_or(0);
    MonoTime::from_ns(seconds.saturating_mul(1_000_000_000).saturating_add(ns))
}

/// The wall clock in milliseconds since 1970. It may step; nothing is decided on it but how much
/// of the time away is credited after a reboot, and which of two policy sets is the later one.
#[expect(
    clippy::disallowed_methods,
    reason = "the one place that reads the wall clock"
)]
pub(crate) fn wall_now_ms() -> u64 {
    let since_1970 = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX)
}

/// The machine's boot id; empty where it cannot be read, which is taken for a reboot.
pub(crate) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|id| id.trim().to_owned())
        .unwrap_or_default()
}

/// `boot_id`, and how far the monotonic clock is from the machine's, if `offsets` say that it is. CRIU restores
/// containers in time namespaces with such clocks: their times compare with none outside, as after a reboot.
fn boot_of_clock(boot_id: String, offsets: &str) -> String {
    let offset = offsets
        .lines()
        .find_map(|line| line.strip_prefix("monotonic"))
        .filter(|offset| offset.split_whitespace().any(|part| part != "0"));
    if boot_id.is_empty() {
        return boot_id;
    }
    boot_id + offset.unwrap_or_default()
}

/// All clocks, as a start needs them.
pub(crate) fn start_clocks() -> StartupClocks {
    let (mono, wall_ms) = (mono_now(), wall_now_ms());
    // Missing where the kernel has no time namespaces.
    let offsets = std::fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default();
    StartupClocks {
        mono,
        wall_ms,
        boot_id: boot_of_clock(boot_id(), &offsets),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_monotonic_clock_is_taken_for_another_boot() {
        let machines = "monotonic           0         0\nboottime            0         0\n";
        let cases = [
            ("a", "", "a"),
            ("a", machines, "a"),
            ("a", "monotonic 0 0\nboottime 36000 0\n", "a"),
            ("a", "monotonic 36000 0\nboottime 0 0\n", "a 36000 0"),
            ("a", "monotonic -1 999\nboottime 0 0\n", "a -1 999"),
            // Not known: no two of these may be taken for one boot.
            ("", "monotonic 36000 0\nboottime 0 0\n", ""),
        ];
        for (boot_id, offsets, expected) in cases {
            let found = boot_of_clock(boot_id.to_owned(), offsets);
            assert_eq!(found, expected, "{boot_id:?} {offsets:?}");
        }
    }
}
