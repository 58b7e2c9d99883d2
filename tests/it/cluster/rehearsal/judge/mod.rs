//! Holds the application's record to three [rules](Rule).

mod history;
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use history::History;

use super::plans::PlanChange;
use super::record::Request;
use crate::support::{Outcome, ns};

/// For how long calls may fail after a node was killed, or after it fell sick.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    NothingExceedsALimit,
    NoDenialUnderHalfALimit,
    ErrorsOnlyAfterAFault,
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) at_ns: u64,
    pub(super) rule: Rule,
    pub(super) detail: String,
}

/// Returns all violations, the earliest first.
pub(super) fn judge(
    requests: &[Request],
    changes: &[PlanChange],
    faults_ns: &[u64],
) -> Vec<Violation> {
    let mut by_key = BTreeMap::<_, Vec<&Request>>::new();
    for request in requests {
        by_key
            .entry((&request.policy, &request.key))
            .or_default()
            .push(request);
    }

    let mut violations = Vec::new();
    for ((policy, key), requests) in by_key {
        let changes = changes.iter().filter(|change| change.key == key);
        let history = History::new(&requests, changes.collect());
        for request in requests {
            for (rule, detail) in broken_rules(request, &history, faults_ns) {
                violations.push(Violation {
                    at_ns: request.arrived_ns,
                    rule,
                    detail: format!("{policy} {key} {detail}"),
                });
            }
        }
    }
    for change in changes {
        if let Some(error) = &change.error
            && !is_in_grace_period(change.during_ns.end, faults_ns)
        {
            violations.push(Violation {
                at_ns: change.during_ns.start,
                rule: Rule::ErrorsOnlyAfterAFault,
                detail: format!("changing the plan of {}: {error}", change.key),
            });
        }
    }
    violations.sort_by_key(|violation| violation.at_ns);
    violations
}

fn broken_rules(
    request: &Request,
    history: &History<'_>,
    faults_ns: &[u64],
) -> Vec<(Rule, String)> {
    let mut broken = Vec::new();
    let plans = history.possible_plans(request);

    if request.handler_ns.is_some() {
        for limit in plans.end().limits(&request.policy) {
            let usage = history.least_usage_after(request, limit);
            if usage > limit.permits() {
                broken.push((
                    Rule::NothingExceedsALimit,
                    format!("got {usage} of {limit:?}"),
                ));
            }
        }
    }

    if request.outcome == Outcome::Denied {
        let limits = plans.start().limits(&request.policy).into_iter();
        let usages: Vec<_> = limits
            .map(|limit| (history.most_usage_before(request, limit), limit))
            .collect();
        if usages
            .iter()
            .all(|(usage, limit)| 2 * usage < limit.permits())
        {
            broken.push((
                Rule::NoDenialUnderHalfALimit,
                format!("had used only {usages:?}"),
            ));
        }
    }

    if request.outcome == Outcome::Failed && !is_in_grace_period(request.ended_ns, faults_ns) {
        let took = Duration::from_nanos(request.ended_ns - request.arrived_ns);
        broken.push((
            Rule::ErrorsOnlyAfterAFault,
            format!("failed after {took:.1?}"),
        ));
    }
    broken
}

fn is_in_grace_period(failed_ns: u64, faults_ns: &[u64]) -> bool {
    faults_ns
        .iter()
        .any(|&fault_ns| (fault_ns..=fault_ns + ns(GRACE_PERIOD)).contains(&failed_ns))
}
