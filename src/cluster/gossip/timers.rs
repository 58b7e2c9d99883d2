//! The timer queue of SWIM.
//!
//! Time during which the process was paused does not count: if the first timer is far overdue, all
//! timers are postponed by that much. Otherwise a resumed node would immediately declare down the
//! members whose replies it has not read yet.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::{Incarnation, Timer};
use ratelimit_core::types::MonoTime;

use super::identity::MemberId;

/// A timer that is later than this indicates a pause. Half a probe period.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SwimTimer {
    Foca(Timer<MemberId>),
    /// Repeat the announcements that got no reply.
    Reannounce,
    /// Declare the member down if it is still suspected at this incarnation.
    SuspicionTimeout(MemberId, Incarnation),
}

#[derive(Debug, Default)]
pub(super) struct SwimTimers {
    queue: BTreeMap<TimerKey, SwimTimer>,
    next_sequence: u64,
}

/// Orders timers by time, then [`priority`], then insertion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimerKey {
    at: MonoTime,
    priority: u8,
    sequence: u64,
}

impl SwimTimers {
    pub(super) fn set(&mut self, at: MonoTime, timer: SwimTimer) {
        self.next_sequence += 1;
        let key = TimerKey {
            at,
            priority: priority(&timer),
            sequence: self.next_sequence,
        };
        self.queue.insert(key, timer);
    }

    /// When the next timer is due.
    pub(super) fn next_at(&self) -> Option<MonoTime> {
        self.queue.keys().next().map(|key| key.at)
    }

    /// Removes the next timer if it is due.
    pub(super) fn take_due(&mut self, now: MonoTime) -> Option<SwimTimer> {
        let first = self.queue.first_entry()?;
        (first.key().at <= now).then(|| first.remove())
    }

    /// Postpones all timers if the process was paused.
    pub(super) fn compensate_for_pause(&mut self, now: MonoTime) {
        let Some(first) = self.next_at() else {
            return;
        };
        let late = now.since(first);
        if late > PAUSE_THRESHOLD {
            self.queue = std::mem::take(&mut self.queue)
                .into_iter()
                .map(|(mut key, timer)| {
                    key.at = key.at.plus(late);
                    (key, timer)
                })
                .collect();
        }
    }

    pub(super) fn clear(&mut self) {
        self.queue.clear();
    }
}

/// The order that `foca` requires for simultaneous timers: an indirect probe precedes the next
/// probe.
const fn priority(timer: &SwimTimer) -> u8 {
    match timer {
        SwimTimer::Foca(Timer::SendIndirectProbe { .. }) => 0,
        SwimTimer::Foca(Timer::ProbeRandomMember(_)) => 1,
        SwimTimer::Foca(Timer::ChangeSuspectToDown { .. }) | SwimTimer::SuspicionTimeout(..) => 2,
        SwimTimer::Foca(Timer::PeriodicAnnounce(_)) | SwimTimer::Reannounce => 3,
        SwimTimer::Foca(Timer::PeriodicGossip(_)) => 4,
        SwimTimer::Foca(Timer::RemoveDown(_)) => 5,
        SwimTimer::Foca(Timer::PeriodicAnnounceDown(_)) => 6,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime::from_ns(ms * 1_000_000)
    }

    #[test]
    fn timers_fire_by_time_then_priority() {
        let mut timers = SwimTimers::default();
        let gossip = SwimTimer::Foca(Timer::PeriodicGossip(1));
        let probe = SwimTimer::Foca(Timer::ProbeRandomMember(1));
        timers.set(at(20), gossip.clone());
        timers.set(at(20), probe.clone());
        timers.set(at(10), SwimTimer::Reannounce);
        assert_eq!(timers.take_due(at(9)), None);
        assert_eq!(timers.take_due(at(20)), Some(SwimTimer::Reannounce));
        assert_eq!(timers.take_due(at(20)), Some(probe));
        assert_eq!(timers.take_due(at(20)), Some(gossip));
        assert_eq!(timers.next_at(), None);
    }

    #[test]
    fn a_pause_postpones_all_timers_but_a_short_delay_does_not() {
        let mut timers = SwimTimers::default();
        timers.set(at(1000), SwimTimer::Reannounce);
        timers.set(at(3000), SwimTimer::Reannounce);
        timers.compensate_for_pause(at(1500));
        assert_eq!(timers.next_at(), Some(at(1000)));
        timers.compensate_for_pause(at(21_000));
        assert!(timers.take_due(at(21_000)).is_some());
        assert_eq!(timers.next_at(), Some(at(23_000)));
    }
}
