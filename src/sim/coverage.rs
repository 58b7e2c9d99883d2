//! What was exercised. A fault that never happened proves nothing: a run of enough seeds in which
//! one of them is missing has failed.

use std::collections::BTreeMap;
use std::fmt;

/// What can be exercised, and where.
type Exercise = (&'static str, &'static str);

/// Steps of a hand-off at which it can be cut, by what the node was about to do.
pub(super) const STEPS: [&str; 11] = [
    "send",
    "persist",
    "freeze",
    "pre-copy",
    "fetch",
    "install",
    "serve",
    "drop",
    "catch-up",
    "adopt-epoch",
    "follow",
];

/// Writes at which a node can crash: before, between the write and its sync, and between the sync
/// and its report.
const WRITES: [&str; 3] = ["acceptor state", "install", "commit"];

/// Everything else that must happen.
#[rustfmt::skip]
const OTHERS: [Exercise; 71] = [
    ("fault", "kill -9"), ("fault", "power loss"), ("fault", "power loss with lost writes"),
    ("fault", "failed sync"), ("fault", "pause"), ("fault", "pause between two effects"),
    ("fault", "one-way partition"), ("fault", "network partition"), ("fault", "connection reset"),
    ("fault", "wall clock step"), ("fault", "nodes disagree about a weight"), ("fault", "large backward wall clock step"),
    ("message", "lost with its connection"), ("message", "delayed by a partition"),
    ("message", "dropped"), ("message", "duplicated"), ("message", "reordered"),
    ("hand-off interrupted at", "prepare"), ("hand-off interrupted at", "promise"), ("hand-off interrupted at", "accept"),
    ("hand-off interrupted at", "accepted"),
    ("operator", "join"), ("operator", "drain"), ("operator", "weight change"),
    ("operator", "stop after a drain"), ("operator", "policy change"),
    ("operator", "forced removal"),
    ("crash of", "a proposer that is the only one to have accepted"),
    ("crash of", "a proposer that is the only one to know it was chosen"),
    ("fault", "replication stream reset"), ("fault", "permanent loss of a replica"),
    ("operator", "replica count change"),
    ("hand-off interrupted at", "adopt-epoch"), ("hand-off interrupted at", "epoch-adopted"),
    ("crash before write", "replicated commit"), ("crash before report", "replicated commit"), ("crash before sync", "adopt-epoch"),
    ("rule", "restart with incomplete data (R5)"), ("rule", "epoch adopted without a transfer"),
    ("rule", "epoch adoption waits for commits"), ("rule", "buffered commit applied"), ("rule", "replica in sync"),
    ("rule", "commits wait for the WAL"),
    ("rule", "stale epoch reported to the owner"), ("rule", "grant without a quorum"),
    ("rule", "no grant without a quorum"), ("rule", "install after data loss"), ("rule", "grant in memory only"),
    ("rule", "gap after a snapshot"), ("rule", "accept rejected"), ("transfer", "catch-up rejected"),
    ("transfer", "catch-up snapshot"), ("transfer", "snapshot newer than its position"),
    ("rule", "prepare rejected"),
    ("rule", "accepted configuration finished (T4)"), ("rule", "restart with owned slots (O5)"),
    ("rule", "install from a transfer"), ("rule", "install of local data"),
    ("rule", "install of truncated data"),
    ("transfer", "final delta after a pre-copy"), ("transfer", "interrupted"),
    ("member", "suspected"), ("member", "down"), ("member", "renewed"), ("member", "isolated"),
    ("client", "proxied response"), ("client", "redirected to another owner"), ("client", "timeout"),
    ("client", "refund"), ("client", "multi-key check rolled back"),
    ("client", "denied from its cache"),
];

/// How often each was.
#[derive(Debug, Clone, Default)]
pub struct Coverage {
    counts: BTreeMap<Exercise, u64>,
}

impl Coverage {
    pub(super) fn note(&mut self, exercise: (&'static str, &'static str)) {
        *self.counts.entry(exercise).or_default() += 1;
    }

    /// Adds what another run exercised.
    pub fn add(&mut self, other: &Self) {
        for (exercise, count) in &other.counts {
            *self.counts.entry(*exercise).or_default() += count;
        }
    }

    /// What never happened.
    pub fn missing(&self) -> Vec<(&'static str, &'static str)> {
        let at = |kind: &'static str, places: &'static [&'static str]| {
            places.iter().map(move |&place| (kind, place))
        };
        let mut all: Vec<Exercise> = OTHERS.to_vec();
        all.extend(at("crash before effect", &STEPS));
        all.extend(at("crash before write", &WRITES));
        all.extend(at("crash before sync", &WRITES));
        all.extend(at("crash before report", &WRITES));
        all.retain(|exercise| !self.counts.contains_key(exercise));
        all
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut kind = "";
        for ((what, place), count) in &self.counts {
            if *what != kind {
                kind = what;
                writeln!(f, "{kind}")?;
            }
            writeln!(f, "{count:>10}  {place}")?;
        }
        for (what, place) in self.missing() {
            writeln!(f, "   MISSING  {what}: {place}")?;
        }
        Ok(())
    }
}
