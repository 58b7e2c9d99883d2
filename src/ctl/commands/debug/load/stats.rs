//! The measurements of a run, and the final report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hdrhistogram::Histogram;
use ratelimit_core::api::Error;
use ratelimit_core::decision::Decision;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::Source;
use serde::Serialize;

use crate::error::Exit;
use crate::format::{millis, number, per_second, percent, with_percent};
use crate::output::{BOLD, Page, RED, Render};

/// Longer latencies are recorded as one minute.
const MAX_LATENCY_NS: u64 = 60_000_000_000;

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadOutcome {
    Decided {
        allowed: bool,
        source: Source,
    },
    /// Holds the label from [`error_label`].
    Failed(&'static str),
}

impl LoadOutcome {
    pub(super) fn new(result: &Result<Decision, Error>) -> Self {
        match result {
            Ok(decision) => Self::Decided {
                allowed: decision.allowed,
                source: decision.source,
            },
            Err(error) => Self::Failed(error_label(error)),
        }
    }

    /// Timeouts count towards latency, or an outage would make the run look fast.
    pub(super) fn has_latency(self) -> bool {
        matches!(
            self,
            Self::Decided { .. } | Self::Failed("timeout" | "deadline_exceeded")
        )
    }
}

/// Returns the name of an error in the report and in the history.
fn error_label(error: &Error) -> &'static str {
    match error {
        Error::InvalidKey(_) => "key",
        Error::Overloaded => "client_overloaded",
        Error::Timeout { .. } => "timeout",
        Error::ConnectionLost => "connection_lost",
        Error::Unreachable(_) => "unreachable",
        Error::UnexpectedResponse => "unexpected_response",
        Error::Closed => "closed",
        Error::Refused(error) => match error {
            WireError::KeyEmpty | WireError::KeyTooLong { .. } => "key",
            WireError::Unavailable | WireError::CatalogUnavailable { .. } => "unavailable",
            WireError::InvalidArgument { .. }
            | WireError::PoliciesChanged { .. }
            | WireError::Unknown => "refused",
            other => other.into(),
        },
        _ => "other",
    }
}

/// The counters of one load thread, which the main thread reads during the run.
#[derive(Debug, Default)]
pub(super) struct LiveCounters {
    allowed: AtomicU64,
    denied: AtomicU64,
    errors: AtomicU64,
}

impl LiveCounters {
    pub(super) fn record(&self, outcome: LoadOutcome) {
        let counter = match outcome {
            LoadOutcome::Decided { allowed: true, .. } => &self.allowed,
            LoadOutcome::Decided { allowed: false, .. } => &self.denied,
            LoadOutcome::Failed(_) => &self.errors,
        };
        // There is only one writer, so the increment need not be atomic.
        counter.store(counter.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }
}

/// The sum of the [`LiveCounters`] of all threads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct OutcomeCounts {
    allowed: u64,
    denied: u64,
    errors: u64,
}

impl OutcomeCounts {
    pub(super) fn sum(threads: &[Arc<LiveCounters>]) -> Self {
        let mut sum = Self::default();
        for counters in threads {
            sum.allowed += counters.allowed.load(Ordering::Relaxed);
            sum.denied += counters.denied.load(Ordering::Relaxed);
            sum.errors += counters.errors.load(Ordering::Relaxed);
        }
        sum
    }

    /// Describes the one second since `previous`.
    pub(super) fn progress_line(self, second: u64, previous: Self) -> String {
        let checks = self.decided() - previous.decided();
        let errors = self.errors - previous.errors;
        let mut parts = vec![format!("{second} s  {} checks/s", number(checks))];
        if checks > 0 {
            let allowed = percent(self.allowed - previous.allowed, checks);
            parts.push(format!("allowed {allowed}"));
        }
        if errors > 0 {
            parts.push(format!("errors {}", number(errors)));
        }
        parts.join("  ")
    }

    const fn decided(self) -> u64 {
        self.allowed + self.denied
    }
}

/// The measurements that each thread keeps to itself until the run ends.
#[derive(Debug)]
pub(super) struct LoadStats {
    latency_ns: Histogram<u64>,
    errors_by_label: BTreeMap<&'static str, u64>,
    leased: u64,
    not_sent: u64,
}

impl LoadStats {
    pub(super) fn new() -> Self {
        Self {
            latency_ns: Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3).expect("valid bounds"),
            errors_by_label: BTreeMap::new(),
            leased: 0,
            not_sent: 0,
        }
    }

    pub(super) fn record_outcome(&mut self, outcome: LoadOutcome) {
        match outcome {
            LoadOutcome::Decided { source, .. } => {
                self.leased += u64::from(source == Source::Leased);
            }
            LoadOutcome::Failed(label) => *self.errors_by_label.entry(label).or_default() += 1,
        }
    }

    pub(super) fn record_latency(&mut self, ns: u64) {
        self.latency_ns.saturating_record(ns.max(1));
    }

    pub(super) const fn record_not_sent(&mut self, checks: u64) {
        self.not_sent += checks;
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.latency_ns
            .add(&other.latency_ns)
            .expect("the histograms have the same bounds");
        for (label, count) in &other.errors_by_label {
            *self.errors_by_label.entry(label).or_default() += count;
        }
        self.leased += other.leased;
        self.not_sent += other.not_sent;
    }
}

#[derive(Debug, Serialize)]
pub(super) struct LoadReport {
    /// Checks that got a decision.
    checks: u64,
    checks_per_second: u64,
    seconds: f64,
    allowed: u64,
    /// The allowed checks that were decided locally, from a lease.
    leased: u64,
    denied: u64,
    errors: u64,
    errors_by_kind: BTreeMap<&'static str, u64>,
    /// With `--rate`, the checks that were overdue when the run ended.
    not_sent: u64,
    latency_us: LatencyPercentiles,
}

#[derive(Debug, Serialize)]
struct LatencyPercentiles {
    p50: f64,
    p90: f64,
    p99: f64,
    p99_9: f64,
    max: f64,
}

impl LoadReport {
    pub(super) fn new(counts: OutcomeCounts, stats: LoadStats, elapsed: Duration) -> Self {
        // Keeps one decimal.
        #[expect(clippy::cast_precision_loss, reason = "latencies are at most a minute")]
        let micros = |ns: u64| (ns / 100) as f64 / 10.0;
        let percentile = |p| micros(stats.latency_ns.value_at_percentile(p));
        Self {
            checks: counts.decided(),
            checks_per_second: per_second(counts.decided(), millis(elapsed)),
            seconds: elapsed.as_secs_f64(),
            allowed: counts.allowed,
            leased: stats.leased,
            denied: counts.denied,
            errors: counts.errors,
            latency_us: LatencyPercentiles {
                p50: percentile(50.0),
                p90: percentile(90.0),
                p99: percentile(99.0),
                p99_9: percentile(99.9),
                max: micros(stats.latency_ns.max()),
            },
            errors_by_kind: stats.errors_by_label,
            not_sent: stats.not_sent,
        }
    }

    /// A run fails only if it had errors and not a single decision.
    pub(super) fn exit(&self) -> Exit {
        let is_unreachable =
            |label: &&str| matches!(*label, "timeout" | "connection_lost" | "unreachable");
        if self.checks > 0 || self.errors == 0 {
            Exit::Success
        } else if self.errors_by_kind.keys().all(is_unreachable) {
            Exit::Unreachable
        } else {
            Exit::Rejected
        }
    }
}

impl Render for LoadReport {
    fn render(&self, page: &mut Page) {
        let share = |count| with_percent(&number(count), count, self.checks);
        let throughput = format!("{} checks/s", number(self.checks_per_second));
        let mut fields = vec![
            ("checks", number(self.checks)),
            ("time", format!("{:.2} s", self.seconds)),
            ("throughput", page.paint(BOLD, &throughput)),
            ("allowed", share(self.allowed)),
            ("denied", share(self.denied)),
            ("errors", number(self.errors)),
        ];
        if self.leased > 0 {
            fields.push(("leased", share(self.leased)));
        }
        if self.not_sent > 0 {
            let overdue = format!("{} (behind schedule)", number(self.not_sent));
            fields.push(("not sent", page.paint(RED, &overdue)));
        }
        if self.checks > 0 {
            let latency = &self.latency_us;
            fields.extend([
                ("p50", format_latency(latency.p50)),
                ("p90", format_latency(latency.p90)),
                ("p99", format_latency(latency.p99)),
                ("p99.9", format_latency(latency.p99_9)),
                ("max", format_latency(latency.max)),
            ]);
        }
        page.fields(&fields);

        if !self.errors_by_kind.is_empty() {
            page.heading("errors");
        }
        for (label, &count) in &self.errors_by_kind {
            page.line(&format!("{label}  {}", page.paint(RED, &number(count))));
        }
    }
}

fn format_latency(us: f64) -> String {
    if us < 10_000.0 {
        format!("{us} µs")
    } else {
        format!("{:.1} ms", us / 1000.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_line_covers_only_the_last_second() {
        let counts = |(allowed, denied, errors)| OutcomeCounts {
            allowed,
            denied,
            errors,
        };
        for (previous, current, expected) in [
            ((0, 0, 0), (0, 0, 0), "3 s  0 checks/s"),
            ((0, 0, 0), (0, 0, 5), "3 s  0 checks/s  errors 5"),
            (
                (1000, 0, 2),
                (2000, 1000, 2),
                "3 s  2,000 checks/s  allowed 50.0 %",
            ),
        ] {
            assert_eq!(counts(current).progress_line(3, counts(previous)), expected);
        }
    }
}
