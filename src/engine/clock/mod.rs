//! The only place that reads the system's clocks and boot ID.
//!
//! The comments use Linux's names for the clocks. [`platform`] has their equivalents on macOS.

pub(crate) mod wall;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ratelimit_core::runtime::simulation;
use ratelimit_core::types::MonoTime;
use rustix::time::{ClockId, clock_gettime};

use ratelimit_algorithm::StartupClocks;

use crate::platform;

/// Reads `CLOCK_MONOTONIC_RAW`, which all processes of one boot and time namespace share. NTP does
/// not slew it, whereas chrony can make the other clocks run up to 8 % fast.
///
/// It stops during suspend, so this adds the time that the machine has slept under this process. The
/// next process starts without that, which only prolongs denials.
pub fn mono_now() -> MonoTime {
    if let Some(host) = simulation::host() {
        return host.mono_now();
    }
    let now = platform::raw_clock();
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let ns = u64::try_from(now.tv_nsec).unwrap_or(0);
    MonoTime::from_ns(seconds * 1_000_000_000 + ns + platform::time_asleep_ns())
}

/// Unix time in milliseconds. It can jump, so it is used only for calendar quotas, to estimate the
/// downtime of a reboot, to order policy sets and to label recent denials.
#[expect(
    clippy::disallowed_methods,
    reason = "the one place that reads the wall clock"
)]
pub fn wall_now_ms() -> u64 {
    if let Some(host) = simulation::host() {
        return host.wall_now_ms();
    }
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Reads `CLOCK_BOOTTIME`, which runs exactly like the wall clock, including slewing and suspend,
/// except that it never steps.
pub(crate) fn boot_now_ms() -> u64 {
    if let Some(host) = simulation::host() {
        return host.boot_now_ms();
    }
    let now = platform::boot_clock();
    u64::try_from(now.tv_sec * 1000 + now.tv_nsec / 1_000_000).unwrap_or(0)
}

/// A clock that advances only while a thread or a process runs on a core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CpuClock {
    /// That of the calling thread.
    Thread,
    /// The sum of all threads.
    Process,
}

impl CpuClock {
    /// Unlike the other clocks, this takes a system call.
    pub fn read(self) -> Duration {
        if let Some(host) = simulation::host() {
            return host.cpu_time();
        }
        let id = match self {
            Self::Thread => ClockId::ThreadCPUTime,
            Self::Process => ClockId::ProcessCPUTime,
        };
        Duration::try_from(clock_gettime(id)).unwrap_or_default()
    }
}

/// The wall clock and the boot clock at the same moment.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    pub(crate) wall_ms: u64,
    pub boot_ms: u64,
}

impl ClockReading {
    /// The wall clock minus the boot clock. Only a step of the wall clock changes it.
    pub const fn offset_ms(self) -> i64 {
        self.wall_ms.wrapping_sub(self.boot_ms).cast_signed()
    }
}

/// Reads both clocks. Tries again if the thread was preempted in between, which would look like a
/// step.
pub fn wall_and_boot_now() -> ClockReading {
    loop {
        let boot_ms = boot_now_ms();
        let wall_ms = wall_now_ms();
        if boot_now_ms() <= boot_ms + 1 {
            return ClockReading { wall_ms, boot_ms };
        }
    }
}

/// The kernel's boot ID. Empty if it is unreadable, which is treated as a reboot.
pub(crate) fn boot_id() -> String {
    if let Some(host) = simulation::host() {
        return host.boot_id();
    }
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map_or_default(|id| id.trim().to_owned())
}

/// Appends the time namespace's monotonic offset, if there is one, to `boot_id`. CRIU restores
/// containers in such namespaces, and their timestamps cannot be compared with outside ones, just
/// as after a reboot.
fn qualify_boot_id(boot_id: String, offsets: &str) -> String {
    let offset = offsets
        .lines()
        .find_map(|line| line.strip_prefix("monotonic"))
        .filter(|offset| offset.split_whitespace().any(|part| part != "0"));
    if boot_id.is_empty() {
        return boot_id;
    }
    boot_id + offset.unwrap_or_default()
}

/// Reads all clocks.
pub(crate) fn start_clocks() -> StartupClocks {
    let mono = mono_now();
    let wall_ms = wall_now_ms();
    // The file is missing if the kernel has no time namespaces.
    let offsets = std::fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default();
    StartupClocks {
        mono,
        wall_ms,
        boot_id: qualify_boot_id(boot_id(), &offsets),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_different_monotonic_offset_counts_as_a_different_boot() {
        let no_offsets = "monotonic           0         0\nboottime            0         0\n";
        let cases = [
            ("a", "", "a"),
            ("a", no_offsets, "a"),
            ("a", "monotonic 0 0\nboottime 36000 0\n", "a"),
            ("a", "monotonic 36000 0\nboottime 0 0\n", "a 36000 0"),
            ("a", "monotonic -1 999\nboottime 0 0\n", "a -1 999"),
            // An unknown boot ID stays empty, so that it never matches.
            ("", "monotonic 36000 0\nboottime 0 0\n", ""),
        ];
        for (boot_id, offsets, expected) in cases {
            let actual = qualify_boot_id(boot_id.to_owned(), offsets);
            assert_eq!(actual, expected, "{boot_id:?} {offsets:?}");
        }
    }
}
