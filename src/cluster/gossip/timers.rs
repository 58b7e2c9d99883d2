//! What is to be done later: the timers of `foca` and our own, in the order of their time.
//!
//! Time in which the process did not run (it was stopped, or its machine was) does not count: when
//! the first alarm is found far too late, all are put off by as much. Else a node that wakes up
//! would at once declare down whomever it was about to hear from.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::{Incarnation, Timer};

use super::identity::MemberId;
use crate::types::MonoTime;

/// How late an alarm may be before its lateness is taken for a pause: half a probe period.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);

/// What happens at some time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SwimTimer {
    /// The library asked for it.
    Foca(Timer<MemberId>),
    /// Announce again to those who did not answer.
    Reannounce,
    /// The member was doubted at this incarnation; if it still is, it is down.
    SuspicionTimeout(MemberId, Incarnation),
}

/// All alarms that are set.
#[derive(Debug, Default)]
pub(super) struct SwimTimers {
    /// By time, then rank, then the order in which they were set.
    queue: BTreeMap<(MonoTime, u8, u64), SwimTimer>,
    set: u64,
}

impl SwimTimers {
    pub(super) fn set(&mut self, at: MonoTime, alarm: SwimTimer) {
        self.set = self.set.wrapping_add(1);
        self.queue.insert((at, rank(&alarm), self.set), alarm);
    }

    /// When the next one is due.
    pub(super) fn next_at(&self) -> Option<MonoTime> {
        self.queue.keys().next().map(|&(at, ..)| at)
    }

    /// Takes the next one that is due.
    pub(super) fn take_due(&mut self, now: MonoTime) -> Option<SwimTimer> {
        let first = self.queue.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    /// Puts all off if the process has been paused.
    pub(super) fn compensate_for_pause(&mut self, now: MonoTime) {
        let Some(first) = self.next_at() else {
            return;
        };
        let late = now.since(first);
        if late > PAUSE_THRESHOLD {
            let queue = std::mem::take(&mut self.queue);
            let put_off = |((at, rank, n), alarm): ((MonoTime, u8, u64), SwimTimer)| {
                ((at.plus(late), rank, n), alarm)
            };
            self.queue = queue.into_iter().map(put_off).collect();
        }
    }

    pub(super) fn clear(&mut self) {
        self.queue.clear();
    }
}

/// The order among alarms of one time that the library wants: a probe's second stage comes before
/// the next probe.
const fn rank(alarm: &SwimTimer) -> u8 {
    match alarm {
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
    fn alarms_come_in_the_order_of_their_time_and_rank() {
        let mut alarms = SwimTimers::default();
        let gossip = SwimTimer::Foca(Timer::PeriodicGossip(1));
        let probe = SwimTimer::Foca(Timer::ProbeRandomMember(1));
        alarms.set(at(20), gossip.clone());
        alarms.set(at(20), probe.clone());
        alarms.set(at(10), SwimTimer::Reannounce);
        assert_eq!(alarms.take_due(at(9)), None);
        assert_eq!(alarms.take_due(at(20)), Some(SwimTimer::Reannounce));
        assert_eq!(alarms.take_due(at(20)), Some(probe));
        assert_eq!(alarms.take_due(at(20)), Some(gossip));
        assert_eq!(alarms.next_at(), None);
    }

    #[test]
    fn a_pause_puts_all_off_and_lateness_does_not() {
        let mut alarms = SwimTimers::default();
        alarms.set(at(1000), SwimTimer::Reannounce);
        alarms.set(at(3000), SwimTimer::Reannounce);
        alarms.compensate_for_pause(at(1500));
        assert_eq!(alarms.next_at(), Some(at(1000)));
        alarms.compensate_for_pause(at(21_000));
        assert!(alarms.take_due(at(21_000)).is_some());
        assert_eq!(alarms.next_at(), Some(at(23_000)));
    }
}
