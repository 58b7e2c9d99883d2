//! Finds certificates that expire, and nodes that differ in whom they let in.

use ratelimit_client::admin::{CertKind, CredentialStatus, SettingDigest};
use ratelimit_core::types::HumanDuration;

use super::advice::{Finding, NextStep, NodeRef};
use super::redundancy::abbreviate;
use super::report::NoResponse;
use super::slots::most_common;
use super::snapshot::{ClusterSnapshot, NodeSummary};

/// How long a changed file may take to reach all nodes. Kubernetes needs up to two minutes.
pub(super) const ROLLOUT_MS: u64 = 5 * 60_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Expiry {
    Past,
    Soon,
}

/// Finds the nodes that can open no new connections to their peers.
pub(super) fn expired_node_certificates(cluster: &ClusterSnapshot<'_>) -> Option<Finding> {
    due_certificates(cluster, CertKind::Node, Expiry::Past)
}

/// Returns the findings that affect no slot, most urgent first.
pub(super) fn credential_warnings(cluster: &ClusterSnapshot<'_>) -> Vec<Finding> {
    let tokens = disagreement(cluster, |status| status.tokens.as_ref());
    let revocations = disagreement(cluster, |status| status.revocations.as_ref());
    let findings = [
        due_certificates(cluster, CertKind::Https, Expiry::Past),
        tokens.map(|groups| Finding {
            cause: format!("the nodes have different access tokens: {groups}"),
            next_step: NextStep::DistributeTokens,
        }),
        revocations.map(|groups| Finding {
            cause: format!("the nodes have different revocation lists: {groups}"),
            next_step: NextStep::DistributeRevocationLists,
        }),
        due_certificates(cluster, CertKind::Node, Expiry::Soon),
        due_certificates(cluster, CertKind::Https, Expiry::Soon),
        due_certificates(cluster, CertKind::Authority, Expiry::Past),
        due_certificates(cluster, CertKind::Authority, Expiry::Soon),
        due_certificates(cluster, CertKind::Unknown, Expiry::Past),
        due_certificates(cluster, CertKind::Unknown, Expiry::Soon),
    ];
    findings.into_iter().flatten().collect()
}

fn credentials_of<'a>(node: &NodeSummary<'a>) -> Option<&'a CredentialStatus> {
    Some(&node.report?.status.as_ref()?.credentials)
}

/// The time that a node's certificate has left, if it needs renewal.
fn remaining_ms(node: &NodeSummary<'_>, kind: CertKind) -> Option<u64> {
    if kind == CertKind::Node && node.no_response == Some(&NoResponse::Expired) {
        return Some(0);
    }
    let mut certificates = credentials_of(node)?.certificates.iter();
    let due = certificates.find(|cert| cert.kind == kind && cert.needs_renewal())?;
    Some(due.remaining_ms)
}

/// Makes one finding for all nodes, because their certificates tend to expire together.
fn due_certificates(
    cluster: &ClusterSnapshot<'_>,
    kind: CertKind,
    expiry: Expiry,
) -> Option<Finding> {
    let has_expired = expiry == Expiry::Past;
    let (nodes, times_left): (Vec<_>, Vec<_>) = cluster
        .nodes
        .iter()
        .filter_map(|node| Some((NodeRef::from(node), remaining_ms(node, kind)?)))
        .filter(|&(_, ms)| (ms == 0) == has_expired)
        .unzip();
    let soonest = HumanDuration::from_ms(times_left.into_iter().min()?);

    let names = abbreviate(nodes.iter().map(|node| node.address.clone()));
    let noun = match kind {
        CertKind::Node => "node certificate",
        CertKind::Authority => "CA certificate",
        CertKind::Https => "HTTPS certificate",
        CertKind::Unknown => "certificate",
    };
    let cause = match (expiry, nodes.len()) {
        (Expiry::Past, 1) => format!("the {noun} of {names} has expired"),
        (Expiry::Past, _) => format!("the {noun}s of {names} have expired"),
        (Expiry::Soon, 1) => format!("the {noun} of {names} expires in {soonest}"),
        (Expiry::Soon, _) => format!("the {noun}s of {names} expire soon, the first in {soonest}"),
    };
    let next_step = NextStep::RenewCertificates {
        certificate: kind,
        nodes,
        has_expired,
    };
    Some(Finding { cause, next_step })
}

/// Names the nodes that have differed in a setting for [`ROLLOUT_MS`], if there are any.
///
/// It takes no side, because the majority may be the nodes that have missed a revocation. It shows
/// no digest either, because the verdict can be read without a token.
fn disagreement(
    cluster: &ClusterSnapshot<'_>,
    setting_of: fn(&CredentialStatus) -> Option<&SettingDigest>,
) -> Option<String> {
    // Two nodes have differed at least since the later of their last changes.
    let settled: Vec<_> = cluster
        .nodes
        .iter()
        .filter_map(|node| Some((node, setting_of(credentials_of(node)?)?)))
        .filter(|(_, setting)| setting.age_ms >= ROLLOUT_MS)
        .collect();
    let common = most_common(settled.iter().map(|(_, setting)| &setting.digest))?;
    let (alike, others): (Vec<_>, Vec<_>) = settled
        .iter()
        .copied()
        .partition(|(_, setting)| setting.digest == *common);
    if others.is_empty() {
        return None;
    }
    let alike = abbreviate(alike.into_iter().map(|(node, _)| node.name()));
    let others = abbreviate(others.into_iter().map(|(node, _)| node.name()));
    Some(format!("those of {others} are not those of {alike}"))
}

#[cfg(test)]
mod tests {
    use ratelimit_client::admin::CertStatus;

    use super::*;
    use crate::overview::fixtures::{disconnect, replicated, status_mut};
    use crate::overview::{Health, HealthState, NodeReply};

    const HOUR_MS: u64 = 3_600_000;
    const DAY_MS: u64 = 24 * HOUR_MS;

    fn health(replies: &[NodeReply]) -> Health {
        Health::new(&ClusterSnapshot::new(replies))
    }

    /// Three nodes, of which the first has this certificate.
    fn with_certificate(kind: CertKind, remaining_ms: u64, lifetime_ms: u64) -> Vec<NodeReply> {
        let mut replies = replicated(3);
        let certificate = CertStatus {
            kind,
            remaining_ms,
            lifetime_ms,
        };
        status_mut(&mut replies[0]).credentials.certificates = vec![certificate];
        replies
    }

    #[test]
    fn a_certificate_is_reported_only_once_an_automatic_renewal_is_overdue() {
        for kind in [CertKind::Node, CertKind::Authority, CertKind::Https] {
            for (remaining_ms, lifetime_ms, expected) in [
                (22 * DAY_MS, 824 * DAY_MS, "is healthy"),
                (21 * DAY_MS, 824 * DAY_MS, "10.0.0.1:7400 expires in 21 d"),
                (29 * DAY_MS, 90 * DAY_MS, "is healthy"),
                (7 * HOUR_MS, DAY_MS, "is healthy"),
                (6 * HOUR_MS, DAY_MS, "10.0.0.1:7400 expires in 6 h"),
                (0, DAY_MS, "10.0.0.1:7400 has expired"),
            ] {
                let health = health(&with_certificate(kind, remaining_ms, lifetime_ms));
                assert!(health.summary.contains(expected), "{health:?}");
                assert!(health.warnings.is_empty(), "{health:?}");
            }
        }
    }

    #[test]
    fn an_expired_certificate_explains_its_symptoms_but_not_a_silent_node() {
        let mut replies = with_certificate(CertKind::Node, 0, DAY_MS);
        disconnect(&mut replies[0], &[2]);
        replies[2].result = Err(NoResponse::ObserverExpired);
        let causes = |replies: &[NodeReply]| -> Vec<String> {
            let findings = health(replies).findings.into_iter();
            findings.map(|finding| finding.cause).collect()
        };
        let expired = "the node certificate of 10.0.0.1:7400 has expired";
        assert_eq!(causes(&replies), [expired]);

        replies[1].result = Err("timeout".into());
        assert_eq!(
            causes(&replies),
            [expired, "10.0.0.2:7400 does not respond"]
        );
    }

    #[test]
    fn only_a_difference_that_has_lasted_is_reported() {
        for (digests, ages_ms, expected) in [
            (["a", "a", "a"], [DAY_MS; 3], HealthState::Healthy),
            (
                ["b", "b", "a"],
                [ROLLOUT_MS - 1, 0, DAY_MS],
                HealthState::Healthy,
            ),
            (
                ["b", "b", "a"],
                [ROLLOUT_MS, 0, DAY_MS],
                HealthState::Warning,
            ),
        ] {
            let mut replies = replicated(3);
            for (index, reply) in replies.iter_mut().enumerate() {
                status_mut(reply).credentials.tokens = Some(SettingDigest {
                    digest: digests[index].to_owned(),
                    age_ms: ages_ms[index],
                });
            }
            assert_eq!(health(&replies).state, expected, "{digests:?} {ages_ms:?}");
        }
    }
}
