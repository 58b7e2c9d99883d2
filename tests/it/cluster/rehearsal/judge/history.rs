//! Bounds the usage of one key from below and from above.
//!
//! The limiter decided each request at some instant between its `arrived_ns` and its `decided_ns`.
//! The bounds hold whichever instants those were.

use std::ops::RangeInclusive;

use crate::cluster::rehearsal::plans::{Limit, Plan, PlanChange};
use crate::cluster::rehearsal::record::Request;
use crate::support::{Outcome, SECOND_NS};

/// When a concurrency permit expires if its response was lost.
const PERMIT_TTL_NS: u64 = 60 * SECOND_NS;

/// The nodes count time in milliseconds.
const TICK_NS: u64 = SECOND_NS / 1000;

pub(super) struct History<'a> {
    /// The requests that were granted, and those that failed and so may have been counted, in the
    /// order of their arrival.
    undenied: Vec<&'a Request>,
    changes: Vec<&'a PlanChange>,
}

impl<'a> History<'a> {
    pub(super) fn new(requests: &[&'a Request], changes: Vec<&'a PlanChange>) -> Self {
        let mut undenied = requests.to_vec();
        undenied.retain(|request| request.outcome != Outcome::Denied);
        undenied.sort_by_key(|request| request.arrived_ns);
        Self { undenied, changes }
    }

    /// The smallest and the largest plan under which `request` can have been decided.
    pub(super) fn possible_plans(&self, request: &Request) -> RangeInclusive<Plan> {
        let mut smallest = Plan::Free;
        let mut largest = Plan::Free;
        for change in &self.changes {
            if change.error.is_none() && change.during_ns.end <= request.arrived_ns {
                smallest = change.plan;
                largest = change.plan;
            } else if change.during_ns.start <= request.decided_ns() {
                smallest = smallest.min(change.plan);
                largest = largest.max(change.plan);
            }
        }
        smallest..=largest
    }

    /// The usage that the key has certainly reached when the handler of `grant` starts.
    ///
    /// Grants under another plan count too, since a key keeps its usage. A bucket is the exception,
    /// because a downgrade caps its usage at the new burst. For a bucket, only those grants count
    /// that were certainly made under the same plan as `grant`.
    pub(super) fn least_usage_after(&self, grant: &Request, limit: Limit) -> u64 {
        let now_ns = grant.decided_ns();
        let grants = self
            .undenied
            .iter()
            .filter(|other| other.handler_ns.is_some() && other.decided_ns() <= now_ns);
        match limit {
            Limit::Window { seconds, .. } => grants
                .filter(|other| now_ns < other.arrived_ns + seconds * SECOND_NS)
                .map(|other| other.cost)
                .sum(),
            Limit::Quota(_) => grants.map(|other| other.cost).sum(),
            Limit::Concurrent(_) => {
                let handlers = grants.filter_map(|other| other.handler_ns.as_ref());
                handlers.filter(|handler| handler.contains(&now_ns)).count() as u64
            }
            Limit::Bucket { per_second, .. } => {
                let plan = *self.possible_plans(grant).end();
                let taken = grants
                    .filter(|other| self.possible_plans(other) == (plan..=plan))
                    .map(|other| (other.arrived_ns, other.cost));
                bucket_usage(taken, per_second, now_ns + TICK_NS)
            }
        }
    }

    /// The usage that the key can have had at most when `denial` was decided.
    pub(super) fn most_usage_before(&self, denial: &Request, limit: Limit) -> u64 {
        let now_ns = denial.arrived_ns;
        let earlier = self
            .undenied
            .iter()
            .filter(|other| other.arrived_ns <= denial.decided_ns());
        match limit {
            Limit::Window { seconds, .. } => earlier
                .filter(|other| now_ns < other.decided_ns() + seconds * SECOND_NS)
                .map(|other| other.cost)
                .sum(),
            Limit::Quota(_) => earlier.map(|other| other.cost).sum(),
            Limit::Concurrent(_) => {
                let released_ns = |other: &Request| match other.outcome {
                    Outcome::Failed => other.ended_ns + PERMIT_TTL_NS,
                    _ => other.ended_ns,
                };
                earlier.filter(|other| now_ns < released_ns(other)).count() as u64
            }
            Limit::Bucket { per_second, .. } => {
                let taken = earlier.map(|other| (other.decided_ns(), other.cost));
                bucket_usage(taken, per_second, now_ns)
            }
        }
    }
}

/// The permits that a bucket lacks at `now_ns`, given when each cost was taken from it.
fn bucket_usage(taken: impl Iterator<Item = (u64, u64)>, per_second: u64, now_ns: u64) -> u64 {
    let mut full_ns = 0;
    for (taken_ns, cost) in taken {
        full_ns = taken_ns.max(full_ns) + cost * SECOND_NS / per_second;
    }
    full_ns.saturating_sub(now_ns) * per_second / SECOND_NS
}
