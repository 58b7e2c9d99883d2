//! When the controller's periodic work is due.

use std::time::Duration;

use ratelimit_core::types::MonoTime;

/// The interval of housekeeping, and the longest time between two ticks of the state machines.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// How often neighbours are sent digests of the roster and the catalog, and the time.
const DIGEST_INTERVAL: Duration = Duration::from_secs(1);

/// A forwarding connection is closed if it carries no request for one whole such interval.
const IDLE_CLOSE_INTERVAL: Duration = Duration::from_secs(60);

/// The deadlines of the periodic work.
#[derive(Debug)]
pub(super) struct Timers {
    next_housekeeping: MonoTime,
    next_digest: MonoTime,
    digest_round: u64,
    next_idle_close: MonoTime,
    /// Whether the controller's previous input was a tick.
    just_ticked: bool,
}

impl Timers {
    /// All timers are due at once.
    pub(super) const fn new(now: MonoTime) -> Self {
        Self {
            next_housekeeping: now,
            next_digest: now,
            digest_round: 0,
            next_idle_close: now,
            just_ticked: false,
        }
    }

    /// The time of the next tick: the next housekeeping, or the `requested` time if that is sooner.
    pub(super) fn next_tick(&self, requested: Option<MonoTime>) -> MonoTime {
        requested.map_or(self.next_housekeeping, |at| at.min(self.next_housekeeping))
    }

    /// Whether a tick that is due at `tick_at` goes before queued events. Call this once per input.
    ///
    /// Even an overdue `sleep` is pending on its first poll, so queued events would starve the
    /// tick. But a tick never goes first twice in a row, or a slow one would starve the events.
    pub(super) fn take_priority(&mut self, tick_at: MonoTime, now: MonoTime) -> bool {
        let just_ticked = std::mem::take(&mut self.just_ticked);
        tick_at <= now && !just_ticked
    }

    pub(super) const fn on_tick(&mut self) {
        self.just_ticked = true;
    }

    /// Returns whether housekeeping is due, and if so restarts its timer.
    pub(super) fn take_housekeeping(&mut self, now: MonoTime) -> bool {
        restart_if_due(&mut self.next_housekeeping, TICK_INTERVAL, now)
    }

    /// If the digests are due, restarts their timer and returns the number of the round.
    pub(super) fn take_digest_round(&mut self, now: MonoTime) -> Option<u64> {
        if !restart_if_due(&mut self.next_digest, DIGEST_INTERVAL, now) {
            return None;
        }
        self.digest_round += 1;
        Some(self.digest_round)
    }

    /// Returns whether idle connections are due to be closed, and if so restarts that timer.
    pub(super) fn take_idle_close(&mut self, now: MonoTime) -> bool {
        restart_if_due(&mut self.next_idle_close, IDLE_CLOSE_INTERVAL, now)
    }

    #[cfg(test)]
    pub(super) fn expire_housekeeping(&mut self) {
        self.next_housekeeping = MonoTime::default();
    }
}

fn restart_if_due(deadline: &mut MonoTime, interval: Duration, now: MonoTime) -> bool {
    let is_due = now >= *deadline;
    if is_due {
        *deadline = now.plus(interval);
    }
    is_due
}
