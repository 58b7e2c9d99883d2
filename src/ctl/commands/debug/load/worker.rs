//! A worker sends one request at a time until the run stops.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_client::Client;
use ratelimit_core::api::Check;
use ratelimit_engine::clock::mono_now;
use tokio::sync::watch;

use super::args::LoadArgs;
use super::history::{HistoryRecord, HistoryRecorder, WriterStopped};
use super::keys::{KeyGenerator, write_key_name};
use super::stats::{LiveCounters, LoadOutcome, LoadStats};

/// The pause after a failed request, which avoids a busy loop while a node is down.
const ERROR_BACKOFF: Duration = Duration::from_millis(10);

/// A worker that is at most this late is not behind schedule: timers are imprecise.
const TIMER_SLACK_NS: u64 = 10_000_000;

/// Reads a monotonic clock that all processes on the machine share.
pub(super) fn now_ns() -> u64 {
    mono_now().as_ns()
}

/// The state that the workers of one thread share.
#[derive(Debug)]
pub(super) struct ThreadContext {
    policy: String,
    cost: u64,
    counters: Arc<LiveCounters>,
    stats: RefCell<LoadStats>,
    recorder: Option<RefCell<HistoryRecorder>>,
}

impl ThreadContext {
    pub(super) fn new(
        args: &LoadArgs,
        counters: Arc<LiveCounters>,
        recorder: Option<HistoryRecorder>,
    ) -> Self {
        Self {
            policy: args.policy.clone(),
            cost: args.cost,
            counters,
            stats: RefCell::new(LoadStats::new()),
            recorder: recorder.map(RefCell::new),
        }
    }

    /// Flushes the history and returns the thread's measurements.
    pub(super) async fn finish(self) -> LoadStats {
        if let Some(recorder) = self.recorder {
            // `HistoryWriter::finish` reports a failure.
            recorder.into_inner().flush().await.ok();
        }
        self.stats.into_inner()
    }

    fn count(&self, batch: &CheckBatch) {
        for &outcome in &batch.outcomes {
            self.counters.record(outcome);
            self.stats.borrow_mut().record_outcome(outcome);
        }
    }

    /// Records a request that has just completed.
    async fn record(&self, start: RequestStart, batch: &CheckBatch) -> Result<(), WriterStopped> {
        let received_ns = now_ns();
        self.count(batch);
        if batch.outcomes.iter().any(|outcome| outcome.has_latency()) {
            let latency_ns = received_ns - start.intended_ns;
            self.stats.borrow_mut().record_latency(latency_ns);
        }

        let Some(recorder) = &self.recorder else {
            return Ok(());
        };
        let checks = batch.keys.iter().zip(&batch.outcomes);
        let records = checks.map(|(&key, &outcome)| HistoryRecord {
            key,
            sent_ns: start.sent_ns,
            received_ns,
            outcome,
        });
        if recorder.borrow_mut().push(records) {
            // The borrow must end before the wait, during which other workers record.
            let flush = recorder.borrow_mut().flush();
            flush.await?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct Worker {
    context: Rc<ThreadContext>,
    client: Client,
    keys: KeyGenerator,
    batch: CheckBatch,
    untimed_requests: usize,
    /// `None` without `--rate`.
    schedule: Option<Schedule>,
    /// Changes to the stop time when the run ends.
    stopped: watch::Receiver<u64>,
}

impl Worker {
    /// `index` is unique across all threads.
    pub(super) fn new(
        args: &LoadArgs,
        index: usize,
        client: Client,
        context: Rc<ThreadContext>,
        stopped: watch::Receiver<u64>,
    ) -> Self {
        // Each worker draws its own sequence of keys.
        let seed = args.seed ^ ((index as u64) << 32);
        let mut keys = KeyGenerator::new(args.dist, args.keys, seed);
        let schedule = args.request_interval_ns().map(|interval_ns| Schedule {
            // Spread the workers over the interval.
            next_ns: now_ns() + keys.jitter(interval_ns),
            interval_ns,
        });
        Self {
            context,
            client,
            keys,
            batch: CheckBatch::new(args.batch),
            untimed_requests: args.untimed_requests(),
            schedule,
            stopped,
        }
    }

    /// Sends requests until the run stops. The request in flight is still awaited and recorded.
    pub(super) async fn run(mut self) -> Result<(), WriterStopped> {
        while let Some(start) = self.wait_until_due().await {
            self.batch.draw_keys(&mut self.keys);
            self.batch.send(&self.client, &self.context).await;
            self.context.record(start, &self.batch).await?;

            for _ in 0..self.untimed_requests {
                if self.batch.has_error() || self.is_stopped() {
                    break;
                }
                self.batch.draw_keys(&mut self.keys);
                self.batch.send(&self.client, &self.context).await;
                self.context.count(&self.batch);
            }
            if self.batch.has_error() {
                self.sleep(ERROR_BACKOFF).await;
            }
        }

        if let Some(schedule) = self.schedule {
            let requests = schedule.overdue_at(*self.stopped.borrow());
            let checks = requests * self.batch.keys.len() as u64;
            self.context.stats.borrow_mut().record_not_sent(checks);
        }
        Ok(())
    }

    /// Waits until the next request is due. Returns `None` if the run has stopped.
    async fn wait_until_due(&mut self) -> Option<RequestStart> {
        // Checked first so that the schedule does not advance past an overdue request.
        if self.is_stopped() {
            return None;
        }

        let mut start = RequestStart::now();
        if let Some(due_ns) = self.schedule.as_mut().map(Schedule::advance) {
            if due_ns > start.sent_ns {
                self.sleep(Duration::from_nanos(due_ns - start.sent_ns))
                    .await;
                start = RequestStart::now();
            } else {
                // Behind schedule: the delay counts as latency.
                start.intended_ns = due_ns;
            }
        }
        (!self.is_stopped()).then_some(start)
    }

    fn is_stopped(&self) -> bool {
        self.stopped.has_changed().unwrap_or(true)
    }

    /// Sleeps, but not past the end of the run.
    async fn sleep(&self, duration: Duration) {
        let mut stopped = self.stopped.clone();
        tokio::time::timeout(duration, stopped.changed()).await.ok();
    }
}

/// The times at which a worker should send, given `--rate`.
#[derive(Debug, Clone, Copy)]
struct Schedule {
    next_ns: u64,
    interval_ns: u64,
}

impl Schedule {
    /// Returns the time of the next request and moves past it.
    const fn advance(&mut self) -> u64 {
        let due_ns = self.next_ns;
        self.next_ns += self.interval_ns;
        due_ns
    }

    /// Returns the number of requests that should have been sent by `time_ns`.
    fn overdue_at(self, time_ns: u64) -> u64 {
        match time_ns.saturating_sub(self.next_ns) {
            0..=TIMER_SLACK_NS => 0,
            late_ns => late_ns / self.interval_ns.max(1) + 1,
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct RequestStart {
    /// Latency is measured from here. It precedes `sent_ns` if the worker is behind schedule.
    intended_ns: u64,
    sent_ns: u64,
}

impl RequestStart {
    fn now() -> Self {
        let now_ns = now_ns();
        Self {
            intended_ns: now_ns,
            sent_ns: now_ns,
        }
    }
}

/// The checks of one request. The buffers are reused for the next.
#[derive(Debug)]
struct CheckBatch {
    keys: Vec<u64>,
    key_names: Vec<String>,
    outcomes: Vec<LoadOutcome>,
}

impl CheckBatch {
    fn new(size: usize) -> Self {
        Self {
            keys: vec![0; size],
            key_names: vec![String::new(); size],
            outcomes: Vec::with_capacity(size),
        }
    }

    fn draw_keys(&mut self, generator: &mut KeyGenerator) {
        for (key, name) in self.keys.iter_mut().zip(&mut self.key_names) {
            let previous = std::mem::replace(key, generator.next_key());
            if *key != previous || name.is_empty() {
                write_key_name(*key, name);
            }
        }
    }

    fn has_error(&self) -> bool {
        let is_error = |outcome: &LoadOutcome| matches!(outcome, LoadOutcome::Failed(_));
        self.outcomes.iter().any(is_error)
    }

    async fn send(&mut self, client: &Client, context: &ThreadContext) {
        let policy = &context.policy;
        let cost = context.cost;
        self.outcomes.clear();
        if let [key] = &self.key_names[..] {
            let result = client.check(policy, key).cost(cost).await;
            self.outcomes.push(LoadOutcome::new(&result));
        } else {
            let keys = self.key_names.iter();
            let checks = keys.map(|key| Check::new(policy, key).cost(cost));
            let results = client.check_batch(checks).await;
            self.outcomes.extend(results.iter().map(LoadOutcome::new));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_slack_does_not_count_as_overdue() {
        let schedule = Schedule {
            next_ns: 5_000_000_000,
            interval_ns: 320_000,
        };
        assert_eq!(schedule.overdue_at(schedule.next_ns + 1_000_000), 0);
        assert_eq!(schedule.overdue_at(schedule.next_ns + 320_000_000), 1001);
    }
}
