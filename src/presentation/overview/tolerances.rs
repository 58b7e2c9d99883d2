//! Reports the policies whose tolerance has no effect.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_client::admin::ToleranceObstacle;

use super::failing_checks::Visibility;
use super::format::escape;
use super::redundancy::abbreviate;
use super::snapshot::ClusterSnapshot;

/// Where one obstacle applies.
#[derive(Default)]
struct Affected {
    policies: BTreeSet<String>,
    nodes: BTreeSet<String>,
}

/// One notice for each kind of obstacle. They are no faults, because the owners decide those checks.
pub(super) fn tolerance_notices(
    cluster: &ClusterSnapshot<'_>,
    visibility: Visibility<'_>,
) -> Vec<String> {
    let mut by_obstacle = BTreeMap::<ToleranceObstacle, Affected>::new();
    for report in &cluster.reports {
        let statuses = report.status.iter();
        for (policy, &obstacle) in statuses.flat_map(|it| &it.notices.tolerance_obstacles) {
            if (visibility.policy)(policy) {
                let affected = by_obstacle.entry(obstacle).or_default();
                affected.policies.insert(format!("`{}`", escape(policy)));
                affected.nodes.insert(cluster.name(report.node()));
            }
        }
    }
    // In a replicated cluster, such a node is drained or new, and has nothing to answer.
    if cluster.redundancy.possible > 1 {
        by_obstacle.remove(&ToleranceObstacle::NoReplicas);
    }

    let describe = |(obstacle, affected): (ToleranceObstacle, Affected)| {
        format!(
            "The tolerance of {} has no effect on {}, because {}",
            abbreviate(affected.policies.into_iter()),
            abbreviate(affected.nodes.into_iter()),
            explain(obstacle)
        )
    };
    by_obstacle.into_iter().map(describe).collect()
}

/// The end of a sentence, and the advice on a further line.
const fn explain(obstacle: ToleranceObstacle) -> &'static str {
    match obstacle {
        ToleranceObstacle::Suspended => "it is suspended during a trial or in shadow mode.",
        ToleranceObstacle::NoReplicas => "keys have only one replica.",
        ToleranceObstacle::Unconfirmed => {
            "not all members have confirmed it.\n\
             If a member is down, bring it back. Answers from memory begin one window later."
        }
        ToleranceObstacle::Waiting => {
            "a node waits for one window after a restart or a change.\n\
             Answers from memory begin by themselves, and sooner for keys with shorter windows."
        }
        ToleranceObstacle::UnsuitableChecks => {
            "all of the latest checks have needed their owner.\n\
             That holds for refundable checks, for checks together with a policy that has no \
             tolerance, and for some limits and costs. The metric \
             `ratelimit_checks_not_from_memory_total` has the reason.\n\
             If you cannot change that, remove the tolerance, so that keys get their whole limit."
        }
        ToleranceObstacle::Unknown => "of something that this release does not know.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::fixtures::{replicated, status_mut};
    use crate::overview::{Health, HealthState};

    #[test]
    fn a_tolerance_without_effect_is_named_but_is_no_fault() {
        let mut replies = replicated(3);
        let obstacles = [
            ToleranceObstacle::Unconfirmed,
            ToleranceObstacle::Unconfirmed,
            ToleranceObstacle::NoReplicas,
        ];
        for (reply, obstacle) in replies.iter_mut().zip(obstacles) {
            status_mut(reply).notices.tolerance_obstacles = [("api".to_owned(), obstacle)].into();
        }

        let cluster = ClusterSnapshot::new(&replies);
        let health = Health::new(&cluster);
        assert_eq!(health.state, HealthState::Healthy);
        let expected = "The tolerance of `api` has no effect on 10.0.0.1:7400, 10.0.0.2:7400, \
            because not all members have confirmed it.\n\
            If a member is down, bring it back. Answers from memory begin one window later.";
        assert_eq!(health.warnings, [expected]);

        let stranger = Visibility {
            policy: &|_| false,
            callers: false,
        };
        assert!(tolerance_notices(&cluster, stranger).is_empty());
    }
}
