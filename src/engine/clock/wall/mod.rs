//! The wall clock as calendar quotas see it: readable only while it can be trusted.
//!
//! [`ClockTrust`] makes the decision. [`WallClockMonitor`] feeds it from the system's clocks, and
//! publishes its result so that a check can notice a step by itself, without taking a lock.

mod trust;

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::protocol::admin::ClockHealth;
use ratelimit_core::types::NodeId;

pub use self::trust::ClockReport;
use ratelimit_algorithm::{WallClock, WallTime};

use self::trust::{ClockTrust, has_stepped};
use crate::clock::{self, ClockReading};

/// The published baseline while the clock is [`ClockHealth::Skewed`].
const SKEWED: i64 = i64::MIN;

/// What the evidence says about a wall clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClockVerdict {
    /// Calendar quotas can use it.
    Trusted,
    /// It has stepped, or most peers disagree with it.
    Wrong,
    /// It awaits its first confirmation, or `clock.max_error` is `"off"`.
    #[default]
    Undecided,
}

/// Watches this node's wall clock.
#[derive(Debug)]
pub struct WallClockMonitor {
    /// `None` if the operator does not trust the wall clock at all.
    max_error_ms: Option<u64>,
    trust: Mutex<ClockTrust>,
    /// A copy of [`ClockTrust::baseline_ms`], or [`SKEWED`].
    baseline_ms: AtomicI64,
    /// A copy of [`ClockTrust::is_confirmed`].
    is_confirmed: AtomicBool,
    /// Whether this node has a use for its wall clock: either a configured policy has a calendar
    /// quota, or a read has found the clock untrusted since the policies were loaded.
    is_needed: AtomicBool,
    log: Mutex<HealthLog>,
}

impl WallClockMonitor {
    pub(crate) fn new(max_error: Option<Duration>) -> Self {
        let max_error_ms = max_error.and_then(|error| error.as_millis().try_into().ok());
        let trust = ClockTrust::new(max_error_ms.unwrap_or(0), clock::wall_and_boot_now());
        Self {
            max_error_ms,
            baseline_ms: AtomicI64::new(trust.baseline_ms()),
            trust: Mutex::new(trust),
            is_confirmed: AtomicBool::new(false),
            is_needed: AtomicBool::new(false),
            log: Mutex::default(),
        }
    }

    /// Records whether a configured policy has a calendar quota.
    pub(crate) fn set_needed(&self, is_needed: bool) {
        self.is_needed.store(is_needed, Ordering::Relaxed);
    }

    pub(crate) fn health(&self) -> ClockHealth {
        match self.max_error_ms {
            // An empty change, to evaluate the clock as it is now.
            Some(_) => self.update(|_, _| ()),
            None if self.is_needed.load(Ordering::Relaxed) => ClockHealth::Off,
            None => ClockHealth::Ok,
        }
    }

    pub fn verdict(&self) -> ClockVerdict {
        match self.health() {
            ClockHealth::Ok if self.max_error_ms.is_some() => ClockVerdict::Trusted,
            ClockHealth::Stepped => ClockVerdict::Wrong,
            ClockHealth::Skewed if self.trust.lock().is_skewed() => ClockVerdict::Wrong,
            _ => ClockVerdict::Undecided,
        }
    }

    /// Logs any change of the clock's health. Call it about once a second.
    pub(crate) fn tick(&self) {
        let health = self.health();
        let is_needed = self.is_needed.load(Ordering::Relaxed);
        match self.log.lock().next_entry(health, is_needed) {
            Some(LogEntry::Error(problem)) => tracing::error!("{problem}"),
            Some(LogEntry::Warning(problem)) => {
                tracing::warn!("{problem} (no calendar quota is in use at present)");
            }
            Some(LogEntry::Recovered) => {
                tracing::info!("calendar quotas are available again");
            }
            None => {}
        }
    }

    /// The report to send to `peer`. `None` if `clock.max_error` is `"off"`, so that this node
    /// does not vote on other clocks.
    pub fn report_for(&self, peer: NodeId) -> Option<ClockReport> {
        self.max_error_ms?;
        let trust = self.trust.lock();
        Some(trust.report_for(peer, clock::wall_and_boot_now()))
    }

    pub fn on_report(&self, peer: NodeId, report: ClockReport) {
        self.update(|trust, now| trust.on_report(peer, report, now));
    }

    pub fn on_disconnected(&self, peer: NodeId) {
        self.update(|trust, _| trust.on_disconnected(peer));
    }

    /// Sets the number of other members in the cluster, whether or not they are reachable.
    pub(crate) fn set_peer_count(&self, count: usize) {
        self.update(|trust, _| trust.set_peer_count(count));
    }

    /// Takes the operator's word that the clock is right.
    pub fn confirm(&self) {
        self.update(ClockTrust::confirm);
    }

    /// Distrusts the clock of a machine that has rebooted, until its peers confirm it.
    pub(crate) fn await_peers(&self) {
        self.update(|trust, _| trust.await_peers());
    }

    /// The latest Unix time that it can be now, or `None` while the clock cannot be trusted.
    pub(crate) fn latest_ms(&self) -> Option<u64> {
        let time = self.trusted_time(clock::wall_and_boot_now());
        time.map(WallTime::latest_ms)
    }

    /// Applies `change`, evaluates the clock and publishes the result.
    fn update(&self, change: impl FnOnce(&mut ClockTrust, ClockReading)) -> ClockHealth {
        let mut trust = self.trust.lock();
        let now = clock::wall_and_boot_now();
        change(&mut trust, now);
        let health = trust.evaluate(now);
        let baseline_ms = match health {
            ClockHealth::Skewed => SKEWED,
            _ => trust.baseline_ms(),
        };
        self.baseline_ms.store(baseline_ms, Ordering::Relaxed);
        self.is_confirmed
            .store(trust.is_confirmed(), Ordering::Relaxed);
        health
    }

    fn trusted_time(&self, now: ClockReading) -> Option<WallTime> {
        let max_error_ms = self.max_error_ms?;
        let baseline_ms = self.baseline_ms.load(Ordering::Relaxed);
        let is_trusted = baseline_ms != SKEWED && !has_stepped(now, baseline_ms, max_error_ms);
        is_trusted.then_some(WallTime {
            unix_ms: now.wall_ms,
            max_error_ms,
            is_confirmed: self.is_confirmed.load(Ordering::Relaxed),
        })
    }
}

impl WallClock for WallClockMonitor {
    fn read(&self) -> Option<WallTime> {
        let time = self.trusted_time(clock::wall_and_boot_now());
        if time.is_none() {
            // Inline limits and stored overrides can have calendar quotas too.
            self.set_needed(true);
        }
        time
    }
}

/// Decides what to log. A node that has no use for its wall clock warns at most once.
#[derive(Debug, Default)]
struct HealthLog {
    /// The last health that was logged as an error or a recovery.
    logged: ClockHealth,
    has_warned: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum LogEntry {
    Error(&'static str),
    Warning(&'static str),
    Recovered,
}

impl HealthLog {
    fn next_entry(&mut self, health: ClockHealth, is_needed: bool) -> Option<LogEntry> {
        if health == self.logged {
            return None;
        }
        match health.problem() {
            Some(problem) if !is_needed => {
                let is_first = !self.has_warned;
                self.has_warned = true;
                is_first.then_some(LogEntry::Warning(problem))
            }
            problem => {
                self.logged = health;
                Some(problem.map_or(LogEntry::Recovered, LogEntry::Error))
            }
        }
    }
}

#[cfg(test)]
mod tests;
