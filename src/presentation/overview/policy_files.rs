//! Finds followed policy files whose next edit would undo changes to the active policies.

use super::advice::{Finding, NextStep};
use super::credentials::ROLLOUT_MS;
use super::redundancy::abbreviate;
use super::snapshot::{ClusterSnapshot, NodeSummary};

/// Names the nodes whose followed file has differed from the active policies for at least `min_ms`.
pub fn nodes_with_differing_file(cluster: &ClusterSnapshot<'_>, min_ms: u64) -> Option<String> {
    let differs_ms =
        |node: &NodeSummary<'_>| node.report?.status.as_ref()?.followed_file_differs_ms;
    let nodes = cluster.nodes.iter();
    let stale: Vec<_> = nodes
        .filter(|node| differs_ms(node).is_some_and(|ms| ms >= min_ms))
        .map(NodeSummary::name)
        .collect();
    (!stale.is_empty()).then(|| abbreviate(stale.into_iter()))
}

pub(super) fn stale_policy_files(cluster: &ClusterSnapshot<'_>) -> Option<Finding> {
    let nodes = nodes_with_differing_file(cluster, ROLLOUT_MS)?;
    Some(Finding {
        cause: format!(
            "the policy file on {nodes} differs from the active policies, and the next edit of that \
             file would replace them"
        ),
        next_step: NextStep::UpdatePolicyFiles,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::fixtures::{replicated, status_mut};
    use crate::overview::{Health, HealthState};

    #[test]
    fn only_a_difference_that_has_lasted_is_a_warning() {
        for (differs_ms, state) in [
            (None, HealthState::Healthy),
            (Some(ROLLOUT_MS - 1), HealthState::Healthy),
            (Some(ROLLOUT_MS), HealthState::Warning),
        ] {
            let mut replies = replicated(3);
            status_mut(&mut replies[1]).followed_file_differs_ms = differs_ms;
            let health = Health::new(&ClusterSnapshot::new(&replies));
            assert_eq!(health.state, state, "{health:?}");
            let names_node = health.summary.contains("file on 10.0.0.2:7400 differs");
            assert_eq!(names_node, state == HealthState::Warning);
        }
    }
}
