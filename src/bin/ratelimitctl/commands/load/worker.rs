//! One call after another: the closed loop of a load.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distributed_rate_limiter::Decision;
use distributed_rate_limiter::client::{Check, Client, Error};
use distributed_rate_limiter::node::clock::mono_now;
use tokio::sync::watch;

use super::history::{Outcome, Record, Recorder, WriterGone};
use super::keys::{self, Keys};
use super::tally::{Counters, Tally};
use crate::refusal;

/// Wait after a call that failed, so that a node that is away is not asked in a busy loop.
const ERROR_WAIT: Duration = Duration::from_millis(10);

/// What all calls of one thread share.
#[derive(Debug)]
pub(super) struct Desk {
    pub(super) policy: String,
    pub(super) cost: u64,
    pub(super) batch: usize,
    pub(super) counters: Arc<Counters>,
    pub(super) tally: RefCell<Tally>,
    pub(super) recorder: Option<RefCell<Recorder>>,
}

/// When a call is to be sent, if a rate was asked for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    pub(super) next_ns: u64,
    pub(super) step_ns: u64,
}

/// By how much a caller may be late for its turn though no earlier call held it up: timers are.
const LATE_NS: u64 = 10_000_000;

impl Pace {
    /// How many turns had come when the load ended and were not taken.
    fn due_by(self, end_ns: u64) -> u64 {
        let late_ns = end_ns.checked_sub(self.next_ns);
        let late_ns = late_ns.filter(|late_ns| *late_ns > LATE_NS);
        late_ns.map_or(0, |late_ns| late_ns / self.step_ns.max(1) + 1)
    }
}

/// One caller.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) desk: Rc<Desk>,
    pub(super) client: Client,
    pub(super) keys: Keys,
    pub(super) pace: Option<Pace>,
    /// Changes to the time, or loses its sender, when the load is over.
    pub(super) over: watch::Receiver<u64>,
}

/// When a call began.
#[derive(Debug, Clone, Copy)]
struct Turn {
    /// From when on it is timed: later calls wait for earlier ones that are slow.
    begin_ns: u64,
    sent_ns: u64,
}

impl Worker {
    /// Calls until the load is over; the last call is still waited for and counted.
    pub(super) async fn run(mut self) -> Result<(), WriterGone> {
        let mut batch = Batch::new(self.desk.batch);
        while let Some(turn) = self.turn().await {
            batch.draw(&mut self.keys);
            batch.ask(&self.client, &self.desk).await;
            let failed = batch
                .outcomes
                .iter()
                .any(|outcome| matches!(outcome, Outcome::Error(_)));
            self.desk.note(turn, &batch).await?;
            if failed {
                self.wait(ERROR_WAIT).await;
            }
        }
        if let Some(pace) = self.pace {
            self.desk.leave_out(pace.due_by(*self.over.borrow()));
        }
        Ok(())
    }

    /// Waits until the next call is to be sent, or gives `None` when the load is over.
    async fn turn(&mut self) -> Option<Turn> {
        if self.is_over() {
            // What was due while the last call still waited stays so, and is counted.
            return None;
        }
        let mut sent_ns = now_ns();
        let mut begin_ns = sent_ns;
        if let Some(pace) = &mut self.pace {
            let due_ns = pace.next_ns;
            pace.next_ns += pace.step_ns;
            if due_ns > sent_ns {
                self.wait(Duration::from_nanos(due_ns - sent_ns)).await;
                sent_ns = now_ns();
                begin_ns = sent_ns;
            } else {
                begin_ns = due_ns;
            }
        }
        (!self.is_over()).then_some(Turn { begin_ns, sent_ns })
    }

    fn is_over(&self) -> bool {
        !matches!(self.over.has_changed(), Ok(false))
    }

    /// Waits, but not past the end of the load.
    async fn wait(&self, wait: Duration) {
        let mut over = self.over.clone();
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            _ = over.changed() => {}
        }
    }
}

/// The checks of a call, and what became of them.
#[derive(Debug)]
struct Batch {
    keys: Vec<u64>,
    names: Vec<String>,
    outcomes: Vec<Outcome>,
}

impl Batch {
    fn new(checks: usize) -> Self {
        Self {
            keys: vec![0; checks],
            names: vec![String::new(); checks],
            outcomes: Vec::with_capacity(checks),
        }
    }

    fn draw(&mut self, keys: &mut Keys) {
        for (key, name) in self.keys.iter_mut().zip(&mut self.names) {
            *key = keys.next();
            keys::write_name(*key, name);
        }
    }

    async fn ask(&mut self, client: &Client, desk: &Desk) {
        self.outcomes.clear();
        if let [name] = &self.names[..] {
            let answer = client.check(&desk.policy, name).cost(desk.cost).await;
            self.outcomes.push(outcome(&answer));
            return;
        }
        let check = |name| Check::new(&desk.policy, name).cost(desk.cost);
        let answers = client
            .check_batch(self.names.iter().map(|name| check(name)))
            .await;
        self.outcomes.extend(answers.iter().map(outcome));
    }
}

fn outcome(answer: &Result<Decision, Error>) -> Outcome {
    match answer {
        Ok(Decision {
            allowed, source, ..
        }) => Outcome::Decided {
            allowed: *allowed,
            source: *source,
        },
        Err(error) => Outcome::Error(refusal::word(error)),
    }
}

impl Desk {
    /// Counts the checks of turns that had come, and were not sent before the load was over.
    fn leave_out(&self, turns: u64) {
        let batch = u64::try_from(self.batch).unwrap_or(u64::MAX);
        let mut tally = self.tally.borrow_mut();
        tally.not_sent = tally.not_sent.saturating_add(turns.saturating_mul(batch));
    }

    /// Counts and records a call that has just ended.
    async fn note(&self, turn: Turn, batch: &Batch) -> Result<(), WriterGone> {
        let received_ns = now_ns();
        {
            let mut tally = self.tally.borrow_mut();
            for outcome in &batch.outcomes {
                tally.count(*outcome, &self.counters);
            }
            // Without the calls that waited in vain, an outage would make the others look fast.
            let waited = |outcome: &Outcome| match outcome {
                Outcome::Decided { .. } => true,
                Outcome::Error(word) => refusal::is_late(word),
            };
            if batch.outcomes.iter().any(waited) {
                tally.time(received_ns.saturating_sub(turn.begin_ns));
            }
        }
        let Some(recorder) = &self.recorder else {
            return Ok(());
        };
        let records = batch
            .keys
            .iter()
            .zip(&batch.outcomes)
            .map(|(key, outcome)| Record {
                key: *key,
                sent_ns: turn.sent_ns,
                received_ns,
                outcome: *outcome,
            });
        let full = recorder.borrow_mut().add(records);
        match full {
            Some(chunk) => chunk.send().await,
            None => Ok(()),
        }
    }
}

/// The time now, on a clock that all processes of the machine share.
pub(super) fn now_ns() -> u64 {
    mono_now().as_ns()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_whose_timer_was_late_owes_nothing_and_one_that_was_held_up_does() {
        const END_NS: u64 = 5_000_000_000;
        let due = |late_ns| {
            let pace = Pace {
                next_ns: END_NS - late_ns,
                step_ns: 320_000,
            };
            pace.due_by(END_NS)
        };
        assert_eq!(due(1_000_000), 0);
        assert_eq!(due(320_000_000), 1001);
    }
}
