//! Decides how many checks a worker starts, from how long its work has to wait. Sans-IO.
//!
//! A worker that starts more than it can finish delays everything, until all callers have left before
//! their responses come (*congestion collapse*). So it *sheds* the excess: it refuses those checks
//! before it has done anything for them (Yanacek, "Using load shedding to avoid overload").
//! `src/docs/internals/slowness.md` shows how this relates to the other measures of slowness.
//!
//! # Measuring
//!
//! The worker's run queue is the only queue. Once the worker has been offered some checks, an empty
//! task, the *marker*, joins that queue. A *round* ends when the marker has got through, and its
//! *delay* is how long that has taken, less the time for which writes have blocked the worker. A check
//! that waits for a sync, a distant replica, a failover or its turn is not in the queue.
//!
//! # The budget
//!
//! A *budget* is the number of checks that a round admits. It keeps the delay at the *target*. For
//! example, if 1,200 checks cause a delay of 200 ms and the target is 100 ms, the budget is 600.
//!
//! | the worker has | the round that has ended | the next round admits |
//! |---|---|---|
//! | no budget | shows a [standing queue](LoadShedder::has_standing_queue), or has refused checks | as many checks as would have met the target |
//! | no budget | does not | everything |
//! | a budget | has refused checks | that budget, scaled by the latest delay |
//! | a budget | has refused none, but shows a standing queue | as many checks as would have met the target |
//! | a budget | does neither | that budget, until it [expires](BUDGET_LIFETIME) |
//!
//! The budget is [shared](Budget::new) among the [priorities](Priority).
//!
//! # Within a round
//!
//! Two rules apply with or without a budget. The first [`MIN_BUDGET`] checks are always admitted. And
//! a flood that arrives all at once, before any round has ended, is [cut off](Round::is_too_long_for).

use std::time::Duration;

use ratelimit_core::api::DEFAULT_TIMEOUT;
use ratelimit_core::types::{MonoTime, has_room, max_queue_wait};

/// The marker is queued only after this many checks, so that light traffic rarely pays for it.
const UNTIMED_CHECKS: usize = 64;

/// The delay that a budget aims at. It is a small part of a timeout, because a check passes through
/// the queues of three nodes, and through some of them several times.
const TARGET: Duration = Duration::from_millis(100);
const _: () = assert!(
    12 * TARGET.as_millis() <= DEFAULT_TIMEOUT.as_millis() / 2,
    "G14: an admitted check gets through a dozen queues within an SDK's first attempt"
);

/// A round with a longer delay is *slow*. A worker that has time to spare needs far less.
const SLOW_ROUND: Duration = Duration::from_millis(25);

/// A queue is draining if its delay is below this share of the previous one.
const DRAINING_PERCENT: u32 = 75;

/// Every round admits at least this many checks, with or without a budget. So a few callers are never
/// refused, however slow the node is.
const MIN_BUDGET: usize = 192;

/// A budget covers at least one in this many checks, even if refusing the rest takes all of the
/// worker's time. Only callers that do not bound their checks in flight get that far.
const MIN_ADMITTED_SHARE: usize = 32;

/// A budget grows at most by this factor in a round, because a short round says little about a long one.
const MAX_GROWTH: u32 = 2;

/// How long a budget outlasts the last round that has needed it.
const BUDGET_LIFETIME: Duration = Duration::from_secs(1);

/// Each priority gets at least one in this many checks of the budget.
const MIN_PRIORITY_SHARE: usize = 8;

/// A round of up to this many checks is never cut off, however long a pause makes it.
const MAX_BURST: usize = 512;

/// Which checks get a round's budget first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// Another node has worked on it already.
    Forwarded,
    /// It comes from a client.
    New,
    /// Its key is [hot](super::hot_keys).
    HotKey,
}

const PRIORITIES: usize = Priority::HotKey as usize + 1;

/// Checks that are admitted or refused together.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arrival {
    pub(crate) priority: Priority,
    pub(crate) checks: usize,
    pub(crate) timeout: Duration,
    /// The checks that their caller has outstanding. See [`has_room`].
    pub(crate) caller_load: usize,
}

/// Returns for how long writes have blocked the worker so far.
type WriteClock = fn() -> Duration;

/// Measures elapsed time, but stands still during the worker's writes.
///
/// One write stores all checks that have arrived since the previous one, so it takes just as long if
/// some are refused. Waiting for a core does count, because fewer checks would shorten that wait.
#[derive(Debug, Clone, Copy)]
struct Stopwatch {
    started_at: MonoTime,
    earlier_writes: Duration,
    time_in_writes: WriteClock,
}

impl Stopwatch {
    fn start(now: MonoTime, time_in_writes: WriteClock) -> Self {
        Self {
            started_at: now,
            earlier_writes: time_in_writes(),
            time_in_writes,
        }
    }

    fn read(self, now: MonoTime) -> Duration {
        let writes = (self.time_in_writes)().saturating_sub(self.earlier_writes);
        now.since(self.started_at).saturating_sub(writes)
    }
}

/// One worker's current round, and what it has learnt from the earlier ones.
#[derive(Debug)]
pub(crate) struct LoadShedder {
    time_in_writes: WriteClock,
    round: Round,
    previous_delay: Duration,
    /// The checks that would have met the target in the previous round.
    previous_capacity: usize,
    budget: Option<Budget>,
}

#[derive(Debug, Default)]
struct Round {
    /// By priority.
    offered: [usize; PRIORITIES],
    admitted: [usize; PRIORITIES],
    /// Runs once the round has exceeded [`UNTIMED_CHECKS`].
    since_marker: Option<Stopwatch>,
    /// Runs once it has exceeded [`MAX_BURST`].
    since_burst: Option<Stopwatch>,
}

impl Round {
    fn offered(&self) -> usize {
        self.offered.iter().sum()
    }

    fn admitted(&self) -> usize {
        self.admitted.iter().sum()
    }

    fn has_refused(&self) -> bool {
        self.admitted() < self.offered()
    }

    /// Whether the round has taken so long that a check with this `timeout` might not end in time.
    ///
    /// For example, of 60,000 checks that arrive at once with a timeout of 3 s, the worker admits
    /// [`MAX_BURST`], and then as many as it can start in 750 ms.
    fn is_too_long_for(&self, timeout: Duration, now: MonoTime) -> bool {
        self.since_burst
            .is_some_and(|stopwatch| stopwatch.read(now) > max_queue_wait(timeout))
    }
}

#[derive(Debug, Clone, Copy)]
struct Budget {
    checks: usize,
    /// By priority.
    shares: [usize; PRIORITIES],
    expires_at: MonoTime,
}

impl Budget {
    /// Gives each priority what the higher ones would have left of `checks` in the `last` round.
    ///
    /// For example, with a budget of 800, and 300 forwarded and 450 new checks, the shares are 800, 500
    /// and 100. The last would be 50, but for [`MIN_PRIORITY_SHARE`].
    fn new(checks: usize, last: &Round, now: MonoTime) -> Self {
        let checks = checks
            .max(MIN_BUDGET)
            .max(last.offered() / MIN_ADMITTED_SHARE);
        let mut left = checks;
        let shares = last.offered.map(|offered| {
            let share = left.max(checks / MIN_PRIORITY_SHARE);
            left = left.saturating_sub(offered);
            share
        });
        Self {
            checks,
            shares,
            expires_at: now.plus(BUDGET_LIFETIME),
        }
    }
}

impl LoadShedder {
    pub(crate) fn new(time_in_writes: WriteClock) -> Self {
        Self {
            time_in_writes,
            round: Round::default(),
            previous_delay: Duration::ZERO,
            previous_capacity: 0,
            budget: None,
        }
    }

    /// Whether [`admit`](Self::admit) may refuse a check with this `timeout`. If not, its priority
    /// does not matter.
    pub(crate) fn is_shedding(&self, timeout: Duration, now: MonoTime) -> bool {
        self.budget.is_some() || self.round.is_too_long_for(timeout, now)
    }

    /// Whether the round waits for its marker, which must then call [`end_round`](Self::end_round).
    pub(crate) const fn awaits_marker(&self) -> bool {
        self.round.since_marker.is_some()
    }

    /// Returns whether the checks may start.
    pub(crate) fn admit(&mut self, arrival: Arrival, now: MonoTime) -> bool {
        self.record_offer(arrival, now);
        let has_room = self.has_room_for(arrival, now);
        if has_room {
            self.round.admitted[arrival.priority as usize] += arrival.checks;
        }
        has_room
    }

    fn record_offer(&mut self, arrival: Arrival, now: MonoTime) {
        let round = &mut self.round;
        round.offered[arrival.priority as usize] += arrival.checks;

        if round.offered() > UNTIMED_CHECKS && round.since_marker.is_none() {
            round.since_marker = Some(Stopwatch::start(now, self.time_in_writes));
            // Only here, so that a budget holds throughout a round that outlasts it.
            self.budget.take_if(|budget| now > budget.expires_at);
        }
        if round.offered() > MAX_BURST && round.since_burst.is_none() {
            round.since_burst = Some(Stopwatch::start(now, self.time_in_writes));
        }
    }

    fn has_room_for(&self, arrival: Arrival, now: MonoTime) -> bool {
        if self.round.admitted() < MIN_BUDGET {
            return true;
        }
        let priority = arrival.priority as usize;
        let is_within_share = self.budget.is_none_or(|budget| {
            let admitted = self.round.admitted[priority];
            has_room(admitted, budget.shares[priority], arrival.caller_load)
        });
        is_within_share && !self.round.is_too_long_for(arrival.timeout, now)
    }

    /// Records that the marker has got through the queue. Returns how many checks the round was offered.
    pub(crate) fn end_round(&mut self, now: MonoTime) -> usize {
        let round = std::mem::take(&mut self.round);
        let delay = round.since_marker.map_or(Duration::ZERO, |it| it.read(now));

        if let Some(checks) = self.next_budget(&round, delay) {
            self.budget = Some(Budget::new(checks, &round, now));
        }
        self.previous_delay = delay;
        self.previous_capacity = scale(round.admitted(), delay);
        round.offered()
    }

    /// The budget that `round` and its `delay` call for, or `None` if nothing has to change.
    fn next_budget(&self, round: &Round, delay: Duration) -> Option<usize> {
        if let Some(budget) = self.budget
            && round.has_refused()
        {
            let checks = budget.checks.min(round.offered());
            return Some(scale(checks, delay));
        }

        let needs_budget = round.has_refused() || self.has_standing_queue(delay);
        // The better of two rounds, because a pause may have held up the latest one.
        needs_budget.then(|| scale(round.admitted(), delay).max(self.previous_capacity))
    }

    /// Whether `delay` is above the target, and will not go away by itself. Only such a queue is a
    /// reason to shed (Nichols and Jacobson, "Controlling Queue Delay", 2012).
    ///
    /// For example, delays of 60 and 120 ms show one. Delays of 5, 400, 200 and 100 ms are a burst or
    /// a pause, whose backlog is draining.
    fn has_standing_queue(&self, delay: Duration) -> bool {
        let is_sudden = self.previous_delay <= SLOW_ROUND;
        let is_draining = delay < self.previous_delay * DRAINING_PERCENT / 100;
        delay > TARGET && !is_sudden && !is_draining
    }
}

/// Returns how many checks would cause the [`TARGET`] delay, if `checks` have caused `delay`.
fn scale(checks: usize, delay: Duration) -> usize {
    let delay = delay.max(TARGET / MAX_GROWTH);
    let scaled = checks as u128 * TARGET.as_micros() / delay.as_micros();
    usize::try_from(scaled).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);
    const CHECK_COST: Duration = Duration::from_micros(100);
    const REFUSAL_COST: Duration = Duration::from_micros(10);
    const CAPACITY: u64 = 10_000;

    thread_local! {
        static TIME_IN_WRITES: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    /// A worker whose rounds each take what has arrived during the previous one.
    struct Worker {
        shedder: LoadShedder,
        now: MonoTime,
        last_round: Duration,
        /// Each round ends with a write.
        write_latency: Duration,
    }

    impl Default for Worker {
        fn default() -> Self {
            Self {
                shedder: LoadShedder::new(|| TIME_IN_WRITES.get()),
                now: MonoTime::default(),
                last_round: Duration::ZERO,
                write_latency: Duration::ZERO,
            }
        }
    }

    /// The checks of one priority.
    #[derive(Debug, Default, Clone, Copy)]
    struct Counts {
        admitted: u64,
        refused: u64,
    }

    impl Worker {
        fn offer(&mut self, priority: Priority, counts: &mut [Counts; PRIORITIES]) {
            let arrival = Arrival {
                priority,
                checks: 1,
                timeout: TIMEOUT,
                caller_load: 1,
            };
            let counts = &mut counts[priority as usize];
            if self.shedder.admit(arrival, self.now) {
                counts.admitted += 1;
                self.now = self.now.plus(CHECK_COST);
            } else {
                counts.refused += 1;
                self.now = self.now.plus(REFUSAL_COST);
            }
        }

        fn write(&mut self, latency: Duration) {
            self.now = self.now.plus(latency);
            TIME_IN_WRITES.set(TIME_IN_WRITES.get() + latency);
        }

        /// Offers `rate` checks a second, whose priorities follow the `pattern`.
        fn run(&mut self, seconds: u64, rate: u64, pattern: &[Priority]) -> [Counts; PRIORITIES] {
            let mut counts = [Counts::default(); PRIORITIES];
            let mut priorities = pattern.iter().cycle();
            let end = self.now.plus(Duration::from_secs(seconds));
            while self.now < end {
                let started = self.now;
                let arrived = self.last_round.as_micros() * u128::from(rate) / 1_000_000;
                for _ in 0..arrived {
                    self.offer(*priorities.next().unwrap(), &mut counts);
                }
                self.write(self.write_latency);
                if self.shedder.awaits_marker() {
                    self.shedder.end_round(self.now);
                }
                self.now = self.now.max(started.plus(Duration::from_millis(5)));
                self.last_round = self.now.since(started);
            }
            counts
        }
    }

    #[test]
    fn a_flood_gets_what_the_refusals_leave_of_the_capacity_and_a_short_delay() {
        for factor in [2, 4, 6] {
            let mut worker = Worker::default();
            worker.run(2, factor * CAPACITY, &[Priority::New]);
            let [_, new, _] = worker.run(10, factor * CAPACITY, &[Priority::New]);

            // With x checks, the second is used up if 100 x + 10 (offered - x) = 1,000,000.
            let ideal = (1_000_000 - 10 * factor * CAPACITY) / 90;
            assert!(new.admitted / 10 >= ideal * 9 / 10, "{factor}: {new:?}");
            assert!(worker.last_round < 2 * TARGET, "{factor}");
        }
    }

    #[test]
    fn a_flood_whose_refusals_take_all_of_the_time_still_gets_a_share() {
        let mut worker = Worker::default();
        worker.run(2, 11 * CAPACITY, &[Priority::New]);
        let [_, new, _] = worker.run(2, 11 * CAPACITY, &[Priority::New]);
        assert!(new.admitted > new.refused / 64, "{new:?}");
    }

    #[test]
    fn slow_writes_are_not_load_but_a_flood_beside_them_is() {
        for write_ms in [20, 40, 150] {
            let mut worker = Worker {
                write_latency: Duration::from_millis(write_ms),
                ..Worker::default()
            };
            let [_, new, _] = worker.run(5, CAPACITY / 10, &[Priority::New]);
            assert_eq!(new.refused, 0, "{write_ms} ms");

            let [_, new, _] = worker.run(5, 2 * CAPACITY, &[Priority::New]);
            assert!(new.refused > 0, "{write_ms} ms");
        }
    }

    #[test]
    fn a_long_write_does_not_end_a_burst() {
        let mut worker = Worker::default();
        let mut counts = [Counts::default(); PRIORITIES];
        for _ in 0..2 {
            (0..2 * MAX_BURST).for_each(|_| worker.offer(Priority::New, &mut counts));
            worker.write(TIMEOUT / 2);
        }
        assert_eq!(counts[Priority::New as usize].refused, 0);
    }

    #[test]
    fn the_backlog_of_a_pause_is_not_refused() {
        let mut worker = Worker::default();
        worker.run(1, CAPACITY / 2, &[Priority::New]);
        worker.last_round = Duration::from_millis(800);
        let [_, new, _] = worker.run(2, CAPACITY / 2, &[Priority::New]);
        assert_eq!(new.refused, 0);
    }

    #[test]
    fn a_flood_that_arrives_at_once_is_admitted_for_a_quarter_of_its_timeout() {
        let mut worker = Worker::default();
        let mut counts = [Counts::default(); PRIORITIES];
        (0..60_000).for_each(|_| worker.offer(Priority::New, &mut counts));
        let [_, new, _] = counts;
        assert!((7500..8100).contains(&new.admitted), "{new:?}");
    }

    #[test]
    fn a_lower_priority_is_refused_first_but_keeps_a_share() {
        use Priority::{Forwarded, HotKey, New};
        for (high, low) in [(Forwarded, New), (New, HotKey)] {
            let mut worker = Worker::default();
            let pattern = [high, low, low, low];
            worker.run(2, 2 * CAPACITY, &pattern);
            let counts = worker.run(5, 2 * CAPACITY, &pattern);
            assert_eq!(counts[high as usize].refused, 0, "{high:?}");

            let counts = worker.run(5, 4 * CAPACITY, &[high, high, high, low]);
            let share = counts[low as usize].admitted * 100 / counts[high as usize].admitted;
            assert!(share >= 10, "{low:?} gets {share} %");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn after_any_floods_half_of_the_capacity_and_bursts_are_admitted_again(
            rates in vec(0..8 * CAPACITY, 1..5),
        ) {
            let pattern = [Priority::New, Priority::HotKey, Priority::Forwarded];
            let mut worker = Worker::default();
            for rate in rates {
                worker.run(1, rate, &pattern);
            }
            worker.run(2, CAPACITY / 2, &pattern);

            worker.last_round = Duration::from_millis(200);
            let counts = worker.run(1, CAPACITY / 2, &pattern);
            prop_assert!(counts.iter().all(|it| it.refused == 0), "{counts:?}");
        }
    }
}
