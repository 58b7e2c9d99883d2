//! Tells the application how its checks end: through the log, and through its callback.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, slice};

use parking_lot::Mutex;
use ratelimit_core::api::{Check, Error, Operation, Outcome, Stopwatch};
use ratelimit_core::decision::Decision;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::telemetry::{LogThrottle, error_chain};
use ratelimit_core::types::Source;

/// The shortest time from a warning or a recovery to the next warning.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The callback of [`ClientBuilder::on_outcome`](crate::ClientBuilder::on_outcome).
#[derive(Clone)]
pub(crate) struct OutcomeCallback(pub(crate) Arc<dyn Fn(&Outcome<'_>) + Send + Sync>);

impl fmt::Debug for OutcomeCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OutcomeCallback")
    }
}

#[derive(Debug)]
pub(crate) struct Reporter {
    log: FailureLog,
    lost_reservations: Mutex<LogThrottle>,
    callback: Option<OutcomeCallback>,
}

impl Reporter {
    pub(crate) fn new(callback: Option<OutcomeCallback>) -> Self {
        Self {
            log: FailureLog::new(),
            lost_reservations: Mutex::new(LogThrottle::new(WARNING_INTERVAL)),
            callback,
        }
    }

    /// Starts timing a call, if there is a callback to receive its duration.
    pub(crate) fn start_timer(&self) -> Option<Stopwatch> {
        self.callback.as_ref().map(|_| Stopwatch::start())
    }

    /// Logs the error of a request that no caller waits for.
    pub(crate) fn report_failed_cleanup(&self, error: &Error) {
        // An earlier attempt may have succeeded, and reservations are often dropped at exit.
        if !matches!(
            error,
            Error::Refused(WireError::UnknownReservation) | Error::Closed
        ) {
            self.log.record_failure(Some(error));
        }
    }

    /// Logs that work goes on without its reservation, and so without its concurrency permit.
    pub(crate) fn report_lost_reservation(&self, error: &Error) {
        let suppressed = self.lost_reservations.lock().check(self.log.clock.now());
        if let Some(suppressed) = suppressed {
            let cause = error_chain(error);
            tracing::warn!(
                cause,
                suppressed,
                "rate limiter cannot renew a reservation or a permit"
            );
        }
    }

    /// Reports a grant from a lease. It says nothing about an outage, so only the callback needs
    /// it. Its duration is given as zero, since reading the clock would be much of the work.
    #[inline]
    pub(crate) fn report_leased(&self, check: &Check<'_>, decision: &Decision) {
        if self.callback.is_some() {
            self.report(&Outcome::new(
                Operation::Check,
                slice::from_ref(check),
                Ok(slice::from_ref(decision)),
                None,
                Duration::ZERO,
            ));
        }
    }

    pub(crate) fn report(&self, outcome: &Outcome<'_>) {
        if outcome.operation == Operation::Charge && outcome.error.is_none() {
            self.log.record_response();
        } else {
            self.log.record(outcome.decisions(), outcome.error);
        }
        if let Some(OutcomeCallback(callback)) = &self.callback {
            // The panic hook has already reported a panic.
            _ = catch_unwind(AssertUnwindSafe(|| callback(outcome)));
        }
    }
}

/// Logs the start and the end of an outage, rather than each of its checks.
#[derive(Debug)]
pub(crate) struct FailureLog {
    outages: Mutex<LogThrottle>,
    /// For errors such as an unknown policy, which must not hide an outage.
    rejections: Mutex<LogThrottle>,
    /// An outage has been logged, but not its end. Changed only under the lock of `outages`.
    has_warned: AtomicBool,
    clock: Stopwatch,
}

impl FailureLog {
    pub(crate) fn new() -> Self {
        Self {
            outages: Mutex::new(LogThrottle::new(WARNING_INTERVAL)),
            rejections: Mutex::new(LogThrottle::new(WARNING_INTERVAL)),
            has_warned: AtomicBool::new(false),
            clock: Stopwatch::start(),
        }
    }

    /// Records a call. `error` is its error, or the cause of a degraded decision.
    pub(crate) fn record(&self, decisions: &[Decision], error: Option<&Error>) {
        let is_from_node =
            |decision: &Decision| !matches!(decision.source, Source::Cached | Source::Leased);
        if error.is_some() || decisions.iter().any(Decision::is_degraded) {
            self.record_failure(error);
        } else if decisions.iter().any(is_from_node) {
            self.record_response();
        }
    }

    /// Records that a node has served a call.
    fn record_response(&self) {
        if self.has_warned.load(Ordering::Relaxed) {
            self.record_recovery();
        }
    }

    #[cold]
    fn record_failure(&self, error: Option<&Error>) {
        // Warnings are throttled. If invalid input caused one, an end user could suppress the
        // warning about a real problem.
        if let Some(error) = error.filter(|error| error.is_invalid_input()) {
            tracing::debug!(%error, "invalid key or cost");
            return;
        }

        // A rejected certificate counts too, since any later decision shows that it has been fixed.
        let is_outage = error
            .is_none_or(|error| error.is_unavailable() || matches!(error, Error::Unreachable(_)));
        let mut throttle = if is_outage {
            self.outages.lock()
        } else {
            self.rejections.lock()
        };
        let Some(suppressed) = throttle.check(self.clock.now()) else {
            return;
        };
        if is_outage {
            self.has_warned.store(true, Ordering::Relaxed);
        }
        let cause = match error {
            Some(error) => error_chain(error),
            None => "the key's counts are unavailable, and its policy fails open".to_owned(),
        };
        tracing::warn!(cause, suppressed, "rate limiter check failed");
    }

    #[cold]
    fn record_recovery(&self) {
        let mut throttle = self.outages.lock();
        if self.has_warned.swap(false, Ordering::Relaxed) {
            // Calls that began during the outage may still time out. Restart the throttle, so that
            // they are not logged as a new outage.
            throttle.restart(self.clock.now());
            tracing::info!("rate limiter recovered");
        }
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::types::KeyError;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_outage_warns_and_only_a_node_ends_it() {
        let log = FailureLog::new();
        let has_warned = || log.has_warned.load(Ordering::Relaxed);
        let decided_by = |source| log.record(&[Decision::new(true, 1, 0, source)], None);

        log.record(&[], Some(&KeyError::Empty.into()));
        assert!(!has_warned());
        log.record(&[], Some(&Error::ConnectionLost));
        decided_by(Source::Cached);
        decided_by(Source::Leased);
        assert!(has_warned());

        tokio::time::advance(WARNING_INTERVAL).await;
        decided_by(Source::Owner);
        log.record(&[], Some(&Error::ConnectionLost));
        assert!(!has_warned(), "a straggler is no new outage");

        tokio::time::advance(WARNING_INTERVAL).await;
        decided_by(Source::Degraded);
        assert!(has_warned());
    }
}
