//! Describes an upgrade that is in progress.

use std::collections::BTreeMap;

use super::format::{escape, join};
use super::redundancy::abbreviate;
use super::snapshot::ClusterSnapshot;

/// Says how far an upgrade has come on the nodes that respond, and what to do next.
pub(super) fn upgrade_notice(cluster: &ClusterSnapshot<'_>) -> Option<String> {
    let statuses = || cluster.statuses();
    let active = statuses().map(|status| status.cluster_version).max()?;
    let promised = statuses().map(|status| status.promised_version).max()?;
    let supported = statuses().map(|status| status.supported_version).max()?;

    if promised > active {
        return Some(format!(
            "Finalizing cluster version {promised} has begun, so the upgrade cannot be rolled back. \
             Run the new release on every node, and repeat `ratelimitctl cluster finalize`."
        ));
    }
    if let Some(releases) = mixed_releases(cluster) {
        return Some(format!(
            "The nodes run different releases: {releases}. Put the same one on all of them."
        ));
    }
    (supported > active).then(|| {
        format!(
            "The upgrade from cluster version {active} to {supported} is not finalized. Run \
             `ratelimitctl cluster finalize` once you no longer need to roll back."
        )
    })
}

/// Lists the nodes by release, if there are several releases.
fn mixed_releases(cluster: &ClusterSnapshot<'_>) -> Option<String> {
    let mut nodes_by_release: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for report in &cluster.reports {
        if let Some(status) = &report.status {
            let release = (status.supported_version, escape(&status.version));
            let name = cluster.name(report.node());
            nodes_by_release.entry(release).or_default().push(name);
        }
    }
    if nodes_by_release.len() < 2 {
        return None;
    }

    let groups = nodes_by_release
        .into_iter()
        .map(|((supported, release), nodes)| {
            let nodes = abbreviate(nodes.into_iter());
            format!("{release} (supports cluster version {supported}) on {nodes}")
        });
    Some(join(groups, "; "))
}

#[cfg(test)]
mod tests {
    use ratelimit_core::types::ClusterVersion;

    use crate::overview::fixtures::{replicated, status_mut};
    use crate::overview::{ClusterSnapshot, Health, HealthState, NodeReply};

    fn notice(replies: &[NodeReply]) -> String {
        let health = Health::new(&ClusterSnapshot::new(replies));
        assert_eq!(health.state, HealthState::Healthy);
        health.warnings.concat()
    }

    #[test]
    fn each_stage_of_an_upgrade_is_shown_and_leaves_the_cluster_healthy() {
        let next = ClusterVersion::V2;
        let mut replies = replicated(3);
        assert_eq!(notice(&replies), "");

        status_mut(&mut replies[1]).supported_version = next;
        assert!(notice(&replies).contains("(supports cluster version 2) on 10.0.0.2:7400."));

        for reply in &mut replies {
            status_mut(reply).supported_version = next;
        }
        assert!(notice(&replies).contains("from cluster version 1 to 2 is not finalized"));

        status_mut(&mut replies[0]).promised_version = next;
        assert!(notice(&replies).contains("cannot be rolled back"));

        status_mut(&mut replies[0]).cluster_version = next;
        assert_eq!(notice(&replies), "");
    }
}
