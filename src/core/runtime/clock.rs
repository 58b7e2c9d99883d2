//! The clock on which a client's leases expire.

use std::time::Duration;

/// The time since boot, including any time for which the machine was suspended. `None` on systems
/// that have no such clock.
#[inline]
pub fn lease_clock() -> Option<Duration> {
    if let Some(host) = super::simulation::host() {
        return Some(host.lease_clock());
    }
    #[cfg(target_os = "linux")]
    return Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Boottime)).ok();
    #[cfg(not(target_os = "linux"))]
    None
}
