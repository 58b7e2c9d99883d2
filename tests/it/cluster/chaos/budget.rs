//! The error budget of the chaos test.
//!
//! Errors are classified by the cluster's reported state when the check was sent, not by elapsed
//! time.

use std::collections::BTreeMap;
use std::fmt;

use super::driver::Episode;
use crate::support::{Failure, History};

/// Errors allowed per thousand decisions during failover.
const MAX_FAILOVER_PER_MILLE: u64 = 20;

/// Errors allowed per thousand decisions after failover. They come from an owner that is
/// partitioned from its peers but not from clients, which reports an outage for a moment
/// before it redirects its clients.
const MAX_FAULTY_PER_MILLE: u64 = 1;

/// Errors allowed per thousand decisions while a node returns. They occur only on an overloaded
/// machine, where replicas catch up too late.
const MAX_RETURNING_PER_MILLE: u64 = 5;

/// The phase of a fault in which a check failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// Sent before the other nodes served all slots.
    Failover,
    /// Sent after failover, and finished before the fault was reverted.
    Faulty,
    /// Sent after failover, and finished after the fault was reverted.
    Returning,
    /// Sent after the cluster had recovered, and finished before the next fault.
    Healthy,
}

/// The errors of a run, by fault and phase.
#[derive(Debug)]
pub(super) struct Budget {
    episodes: Vec<Episode>,
    decisions: u64,
    /// Error counts by episode index (`None` before the first fault), phase and kind.
    errors: BTreeMap<(Option<usize>, Phase), BTreeMap<String, u64>>,
    /// When the first failed check was sent and the last one finished.
    times: BTreeMap<(Option<usize>, Phase), (u64, u64)>,
    /// The first few errors outside of failover.
    unexpected: Vec<String>,
}

impl Budget {
    pub(super) fn of(history: &History, episodes: &[Episode]) -> Self {
        let mut budget = Self {
            episodes: episodes.to_vec(),
            decisions: history.denied + u64::try_from(history.grants().count()).unwrap(),
            errors: BTreeMap::new(),
            times: BTreeMap::new(),
            unexpected: Vec::new(),
        };
        for failed in &history.failures {
            budget.add(failed);
        }
        budget
    }

    fn add(&mut self, failed: &Failure) {
        let begun = self
            .episodes
            .iter()
            .rposition(|item| item.began_ns <= failed.received_ns);
        let episode = begun.map(|at| &self.episodes[at]);
        let phase = phase(episode, failed);
        let kinds = self.errors.entry((begun, phase)).or_default();
        *kinds.entry(kind(&failed.error)).or_default() += 1;
        let times = self.times.entry((begun, phase)).or_insert((u64::MAX, 0));
        times.0 = times.0.min(failed.sent_ns);
        times.1 = times.1.max(failed.received_ns);
        if phase != Phase::Failover && self.unexpected.len() < 20 {
            let from = episode.map_or(failed.sent_ns, |item| item.began_ns);
            let ms = |at: u64| (i128::from(at) - i128::from(from)) / 1_000_000;
            self.unexpected.push(format!(
                "fault {}, {phase:?}: {} sent after {} ms, ended after {} ms: {}",
                begun.map_or(0, |at| at + 1),
                failed.key,
                ms(failed.sent_ns),
                ms(failed.received_ns),
                failed.error
            ));
        }
    }

    fn count(&self, phase: Phase) -> u64 {
        let of = self.errors.iter().filter(|((_, item), _)| *item == phase);
        of.flat_map(|(_, kinds)| kinds.values()).sum()
    }

    /// Panics if the budget of any phase is exceeded.
    pub(super) fn assert_met(&self) {
        let violation = self.violation();
        assert!(violation.is_none(), "{}", violation.unwrap_or_default());
    }

    /// Describes the first phase that exceeds its budget.
    fn violation(&self) -> Option<String> {
        let limits = [
            (Phase::Healthy, 0, "while the cluster is healthy"),
            (
                Phase::Faulty,
                MAX_FAULTY_PER_MILLE,
                "while others serve all slots",
            ),
            (
                Phase::Returning,
                MAX_RETURNING_PER_MILLE,
                "when nodes come back",
            ),
            (Phase::Failover, MAX_FAILOVER_PER_MILLE, "during failover"),
        ];
        let over = limits
            .iter()
            .find(|(phase, per_mille, _)| self.count(*phase) * 1000 > self.decisions * per_mille);
        over.map(|(phase, _, when)| {
            let count = self.count(*phase);
            let unexpected = self.unexpected.join("\n");
            format!(
                "{count} errors {when}, against {} decisions:\n{unexpected}",
                self.decisions
            )
        })
    }
}

fn phase(episode: Option<&Episode>, failed: &Failure) -> Phase {
    let Some(episode) = episode else {
        return Phase::Healthy;
    };
    if failed.sent_ns >= episode.recovered_ns {
        Phase::Healthy
    } else if failed.sent_ns < episode.served_ns {
        Phase::Failover
    } else if failed.received_ns < episode.reverted_ns {
        Phase::Faulty
    } else {
        Phase::Returning
    }
}

/// Strips an error's fields.
fn kind(error: &str) -> String {
    error.split(" {").next().unwrap_or(error).to_owned()
}

impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((begun, phase), kinds) in &self.errors {
            let what = begun.map_or_else(
                || "before any fault".to_owned(),
                |at| {
                    let item = &self.episodes[at];
                    format!("fault {} (node {} {})", at + 1, item.index, item.fault)
                },
            );
            let from = begun.map_or(0, |at| self.episodes[at].began_ns);
            let ms = |at: u64| (i128::from(at) - i128::from(from)) / 1_000_000;
            let (first, last) = self.times[&(*begun, *phase)];
            writeln!(
                f,
                "errors, {what}, {phase:?}, sent after {} ms, the last ended after {} ms: {kinds:?}",
                ms(first),
                ms(last)
            )?;
        }
        let mut by_kind: BTreeMap<&str, u64> = BTreeMap::new();
        for (kind, count) in self.errors.values().flatten() {
            *by_kind.entry(kind).or_default() += count;
        }
        let all: u64 = by_kind.values().sum();
        writeln!(f, "errors by kind: {by_kind:?}")?;
        let mut faults: BTreeMap<String, u32> = BTreeMap::new();
        for episode in &self.episodes {
            *faults.entry(episode.fault.to_string()).or_default() += 1;
        }
        writeln!(f, "faults by kind: {faults:?}")?;
        for phase in [
            Phase::Failover,
            Phase::Faulty,
            Phase::Returning,
            Phase::Healthy,
        ] {
            writeln!(f, "errors, {phase:?}: {}", self.count(phase))?;
        }
        for unexpected in &self.unexpected {
            writeln!(f, "  {unexpected}")?;
        }
        write!(f, "{all} errors, {} decisions", self.decisions)
    }
}

#[cfg(test)]
mod tests {
    use super::super::faults::Fault;
    use super::*;

    #[test]
    fn an_error_is_classified_by_when_its_check_was_sent_and_finished() {
        let episode = Episode {
            fault: Fault::Killed,
            index: 0,
            began_ns: 100,
            served_ns: 200,
            reverted_ns: 300,
            recovered_ns: 400,
        };
        for (sent_ns, received_ns, expected) in [
            (10, 50, Phase::Healthy),
            (90, 120, Phase::Failover),
            (150, 390, Phase::Failover),
            (210, 290, Phase::Faulty),
            (210, 310, Phase::Returning),
            (310, 450, Phase::Returning),
            (410, 500, Phase::Healthy),
        ] {
            let failed = Failure {
                sent_ns,
                received_ns,
                key: "key".to_owned(),
                error: "Timeout { after: 1s }".to_owned(),
            };
            let history = History {
                denied: 1000,
                failures: vec![failed],
                ..History::default()
            };
            let budget = Budget::of(&history, std::slice::from_ref(&episode));
            assert_eq!(
                budget.count(expected),
                1,
                "{sent_ns} to {received_ns}: {budget}"
            );
            let is_strict = expected == Phase::Healthy;
            let is_violated = budget.violation().is_some();
            assert_eq!(is_violated, is_strict, "{sent_ns} to {received_ns}");
        }
    }
}
