//! What a node does differently on macOS, where it is for development only.
//!
//! The modules `linux` and `portable` have the same items, and this one exports those that suit the
//! target. The tests run the portable ones on Linux too.
//!
//! macOS has no `/proc` either, which every reader of it allows for. In particular, a node there
//! has no boot ID, so it treats every restart as a reboot and every crash as a power loss.

#[cfg(target_os = "linux")]
mod sleep;

#[cfg(target_os = "linux")]
pub use self::linux::*;
#[cfg(not(target_os = "linux"))]
pub use self::portable::*;

#[cfg(target_os = "linux")]
mod linux {
    use rustix::process::{Signal, set_parent_process_death_signal};
    use rustix::time::{ClockId, Timespec, clock_gettime};

    use super::sleep::{Lead, SleepCounter};

    pub(crate) const IS_FOR_PRODUCTION: bool = true;

    /// Whether the kernel distributes connections among the sockets that share a port.
    pub const BALANCES_SHARED_PORTS: bool = true;

    /// Reads a clock that NTP does not slew, and that stops during suspend.
    #[inline]
    pub(crate) fn raw_clock() -> Timespec {
        clock_gettime(ClockId::MonotonicRaw)
    }

    /// A lower bound on the time that [`raw_clock`] has left out since the first call.
    #[inline]
    pub(crate) fn time_asleep_ns() -> u64 {
        static SLEEP: SleepCounter = SleepCounter::new();
        let read_ns = |id| {
            let now = clock_gettime(id);
            i128::from(now.tv_sec) * 1_000_000_000 + i128::from(now.tv_nsec)
        };
        SLEEP.total_ns(clock_gettime(ClockId::RealtimeCoarse).tv_sec, || {
            let before_ns = read_ns(ClockId::Monotonic);
            let boot_ns = read_ns(ClockId::Boottime);
            Lead {
                at_least_ns: boot_ns - read_ns(ClockId::Monotonic),
                at_most_ns: boot_ns - before_ns,
            }
        })
    }

    /// Reads a clock that runs like the wall clock, even during suspend, but never steps.
    #[inline]
    pub(crate) fn boot_clock() -> Timespec {
        clock_gettime(ClockId::Boottime)
    }

    /// Asks the kernel to kill this process when its parent ends.
    pub fn request_kill_on_parent_exit() {
        set_parent_process_death_signal(Some(Signal::KILL)).ok();
    }
}

#[cfg(any(test, not(target_os = "linux")))]
#[cfg_attr(
    target_os = "linux",
    expect(dead_code, unreachable_pub, reason = "only the tests use it on Linux")
)]
mod portable {
    use rustix::time::{ClockId, Timespec, clock_gettime};

    /// On macOS, RocksDB's syncs leave the data in the drive's cache.
    pub(crate) const IS_FOR_PRODUCTION: bool = false;

    /// macOS accepts `SO_REUSEPORT`, but gives all connections to one of the sockets.
    pub const BALANCES_SHARED_PORTS: bool = false;

    /// On macOS, `CLOCK_MONOTONIC_RAW` keeps running during suspend.
    pub(crate) const fn time_asleep_ns() -> u64 {
        0
    }

    pub(crate) fn raw_clock() -> Timespec {
        let mut now = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        #[expect(unsafe_code, reason = "rustix has no raw clock for macOS")]
        // SAFETY: the pointer is valid for writing one `timespec`.
        let status = unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_RAW, &raw mut now) };
        assert_eq!(status, 0, "macOS has had this clock since version 10.12");
        Timespec {
            tv_sec: now.tv_sec,
            tv_nsec: now.tv_nsec,
        }
    }

    /// On macOS, `CLOCK_MONOTONIC` is slewed and keeps running during suspend. If it ever fell
    /// behind the wall clock, the node would take that for a step and distrust the wall clock.
    pub(crate) fn boot_clock() -> Timespec {
        clock_gettime(ClockId::Monotonic)
    }

    /// Does nothing, because only Linux has such a request.
    pub const fn request_kill_on_parent_exit() {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_portable_raw_clock_agrees_with_the_native_one() {
        let readings = [raw_clock(), portable::raw_clock(), raw_clock()];
        assert!(readings.is_sorted(), "{readings:?}");
    }

    #[test]
    fn the_portable_boot_clock_advances_and_is_never_ahead_of_the_native_one() {
        let first = portable::boot_clock();
        std::thread::sleep(std::time::Duration::from_millis(1));
        let second = portable::boot_clock();
        assert!(first < second);
        assert!(second <= boot_clock());
    }
}
