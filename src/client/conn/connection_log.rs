//! Throttled logging for a reconnect loop.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use ratelimit_core::telemetry::{LogThrottle, error_chain};
use ratelimit_core::types::Backoff;

/// The intervals between the warnings of one outage. They grow, because a node may be down for days.
const INTERVALS: Backoff = Backoff::new(LogThrottle::DEFAULT_INTERVAL, Duration::from_secs(600));

/// The interval is reset once this many consecutive failures have had a different cause than the
/// last warning. Two causes that alternate do not reset it.
const FAILURES_FOR_NEW_CAUSE: u32 = 4;

/// Logs the state changes of one connection. Failures that are throttled appear at debug level.
///
/// Times are durations since any fixed instant.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ConnectionLog {
    throttle: LogThrottle,
    /// The number of warnings about the current outage. A new cause sets it back to 1.
    warnings: u32,
    /// The cause given in the last warning, without digits.
    logged_cause: String,
    /// The number of consecutive failures with a different cause.
    other_causes: u32,
    is_quiet: bool,
}

impl ConnectionLog {
    /// Creates a log that reports everything at debug level.
    pub(super) fn quiet() -> Self {
        Self {
            is_quiet: true,
            ..Self::default()
        }
    }

    /// Logs that the connection was established.
    pub(super) fn restored(&mut self, now: Duration, address: SocketAddr) {
        if self.warnings > 0 {
            self.warnings = 0;
            self.throttle.restart(now);
            tracing::info!(%address, "connection restored");
        } else {
            tracing::debug!(%address, "connected");
        }
    }

    pub(super) fn lost(&mut self, now: Duration, address: SocketAddr, cause: &str) {
        if let Some(suppressed) = self.check_failure(now, cause) {
            tracing::warn!(%address, cause, suppressed, "connection lost");
        } else {
            tracing::debug!(%address, cause, "connection lost");
        }
    }

    /// Logs an orderly close, such as a node's shutdown. The node may be restarting, so failed
    /// attempts produce no warning for one interval.
    pub(super) fn closed_by_peer(&mut self, now: Duration, address: SocketAddr) {
        self.throttle.restart(now);
        tracing::debug!(%address, "connection closed by peer");
    }

    /// Logs a failed connection attempt.
    pub(super) fn failed(&mut self, now: Duration, error: &dyn Error) {
        let cause = error.source().map(tracing::field::display);
        if let Some(suppressed) = self.check_failure(now, &error_chain(error)) {
            tracing::warn!(%error, cause, suppressed, "cannot connect");
        } else {
            tracing::debug!(%error, cause, "cannot connect");
        }
    }

    /// Like [`LogThrottle::check`], with an interval that doubles while the cause stays the same.
    fn check_failure(&mut self, now: Duration, cause: &str) -> Option<u64> {
        if self.is_quiet {
            return None;
        }

        // Ignore digits: the error for a certificate that is not valid yet includes the current
        // time.
        let cause: String = cause.chars().filter(|c| !c.is_ascii_digit()).collect();
        if cause == self.logged_cause {
            self.other_causes = 0;
        } else {
            self.other_causes += 1;
        }

        if self.other_causes >= FAILURES_FOR_NEW_CAUSE {
            self.warnings = self.warnings.min(1);
        }

        let interval = INTERVALS.delay_after(self.warnings);
        self.throttle.set_interval(interval);
        let suppressed = self.throttle.check(now)?;

        // A warning is due. The next one waits twice as long.
        self.logged_cause = cause;
        self.other_causes = 0;
        self.warnings = self.warnings.saturating_add(1);
        Some(suppressed)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::ops::Range;

    use super::*;

    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

    /// Fails once per second, and returns the seconds from the start at which a warning is logged.
    fn warnings<C: AsRef<str>>(
        log: &mut ConnectionLog,
        seconds: Range<u64>,
        cause_at: impl Fn(u64) -> C,
    ) -> Vec<u64> {
        let start = seconds.start;
        let is_logged = |&secs: &u64| {
            let line = log.check_failure(Duration::from_secs(secs), cause_at(secs).as_ref());
            line.is_some()
        };
        seconds.filter(is_logged).map(|secs| secs - start).collect()
    }

    #[test]
    fn warnings_back_off_until_the_connection_is_restored() {
        let mut log = ConnectionLog::default();
        let expected = [0, 10, 30, 70, 150, 310, 630, 1230, 1830, 2430];
        assert_eq!(warnings(&mut log, 0..3000, |_| ""), expected);
        log.restored(Duration::from_mins(50), ADDRESS);
        assert_eq!(warnings(&mut log, 4000..7000, |_| ""), expected);
    }

    #[test]
    fn a_node_that_shuts_down_causes_a_warning_only_if_it_stays_down() {
        let mut log = ConnectionLog::default();
        log.closed_by_peer(Duration::ZERO, ADDRESS);
        let lines = [0, 1, 9, 10].map(|secs| log.check_failure(Duration::from_secs(secs), ""));
        assert_eq!(lines, [None, None, None, Some(3)]);
    }

    #[test]
    fn a_new_cause_resets_the_interval_but_alternating_causes_do_not() {
        let changing = |secs| if secs < 1000 { "timeout" } else { "untrusted" };
        assert_eq!(
            warnings(&mut ConnectionLog::default(), 0..1300, changing),
            [0, 10, 30, 70, 150, 310, 630, 1003, 1023, 1063, 1143]
        );
        let alternating = |secs| if secs % 2 == 0 { "timeout" } else { "unknown" };
        assert_eq!(
            warnings(&mut ConnectionLog::default(), 0..1300, alternating),
            [0, 10, 30, 70, 150, 310, 630, 1230]
        );
    }

    #[test]
    fn a_timestamp_in_the_cause_does_not_make_it_a_new_cause() {
        let cause = |secs| format!("not valid yet: verification time {secs}");
        assert_eq!(
            warnings(&mut ConnectionLog::default(), 0..1300, cause),
            [0, 10, 30, 70, 150, 310, 630, 1230]
        );
    }

    #[test]
    fn a_connection_is_logged_as_restored_only_after_a_logged_outage() {
        let mut log = ConnectionLog::default();
        log.restored(Duration::ZERO, ADDRESS);
        assert_eq!(log, ConnectionLog::default());
        log.lost(Duration::ZERO, ADDRESS, "test");
        assert_eq!(log.warnings, 1);
        log.restored(Duration::ZERO, ADDRESS);
        assert_eq!(log.warnings, 0);
    }
}
