//! Describes unfit nodes, full disks and untrusted clocks.
//!
//! Being unfit is not a finding of its own. It is mentioned in the finding about its reason, which
//! stays for as long as the node is unfit, even if the node measures nothing wrong at the moment.

use ratelimit_client::admin::{ReplicaGroup, UnfitReason};

use super::advice::{Finding, NextStep};
use super::format::plural;
use super::snapshot::{ClusterSnapshot, NodeSummary};

/// Completes `cause` with its consequence, if `node` is unfit for that `reason`.
pub(super) fn mention_unfitness(
    cause: String,
    node: &NodeSummary<'_>,
    reason: UnfitReason,
) -> String {
    if !node.is_unfit_for(reason) {
        return cause;
    }
    if node.slots == 0 {
        return format!("{cause}, so the node is unfit and leaves its slots to others");
    }
    let slots = plural(node.slots, "slot");
    format!("{cause}, so the node is unfit, but it still owns {slots}")
}

/// Says when unfit nodes own slots again, if there are any.
pub(super) fn unfitness_notice(cluster: &ClusterSnapshot<'_>) -> Option<String> {
    let is_any_unfit = cluster
        .nodes
        .iter()
        .any(|node| node.unfit_reason().is_some());
    is_any_unfit.then(|| {
        "An unfit node may look well while it has no work. It takes its slots back by itself once \
         it has been well for 30 s. That wait doubles with each relapse, up to 10 minutes, and a \
         restart ends it."
            .to_owned()
    })
}

pub(super) fn full_disk(cluster: &ClusterSnapshot<'_>, node: &NodeSummary<'_>) -> Option<Finding> {
    let is_full = is_nearly_full(node);
    if !is_full && !node.is_unfit_for(UnfitReason::LowDiskSpace) {
        return None;
    }
    let state = if is_full {
        "is nearly full"
    } else {
        "has run low on space"
    };
    let cause = format!("the disk of {} {state}", node.name());
    let is_needed = node.slots > 0
        || cluster
            .groups_of(node.id)
            .any(|group| !has_quorum_with_room(cluster, group));
    Some(Finding {
        cause: mention_unfitness(cause, node, UnfitReason::LowDiskSpace),
        next_step: NextStep::EnlargeDisk {
            node: node.into(),
            are_keys_refused: is_full && is_needed,
        },
    })
}

fn is_nearly_full(node: &NodeSummary<'_>) -> bool {
    let space = node
        .report
        .and_then(|report| report.status.as_ref()?.disk_space);
    space.is_some_and(|space| space.headroom_bytes() == 0)
}

fn has_quorum_with_room(cluster: &ClusterSnapshot<'_>, group: &ReplicaGroup) -> bool {
    let with_room = cluster
        .nodes
        .iter()
        .filter(|node| group.replicas.contains(&node.id.0))
        .filter(|node| node.report.is_some() && !is_nearly_full(node));
    with_room.count() > group.replicas.len() / 2
}

pub(super) fn untrusted_clock(node: &NodeSummary<'_>) -> Option<Finding> {
    let name = node.name();
    let clock = node.report?.status.as_ref()?.clock;
    let cause = match clock.problem() {
        // Only the owner of a slot needs its clock.
        Some(_) if node.slots == 0 => format!("the clock of {name} is not trusted"),
        Some(problem) => {
            let (cause, _remedy) = problem.split_once("; ").unwrap_or((problem, ""));
            format!("on {name}, {cause}")
        }
        None if node.is_unfit_for(UnfitReason::UntrustedClock) => {
            format!("the clock of {name} was not trusted")
        }
        None => return None,
    };
    Some(Finding {
        cause: mention_unfitness(cause, node, UnfitReason::UntrustedClock),
        next_step: NextStep::CorrectClock {
            node: node.into(),
            clock,
        },
    })
}

#[cfg(test)]
mod tests {
    use UnfitReason::{LosingPackets, LowDiskSpace, ShortOfCpu, SlowDisk, Unknown, UntrustedClock};
    use ratelimit_client::admin::{ClockHealth, DiskSpace, OwnerEligibility};

    use super::*;
    use crate::overview::fixtures::{
        NONE, group_runs, node_id, owner_runs, replicas_mut, replicated, ring_mut, status_mut,
        vitals_mut,
    };
    use crate::overview::{Health, HealthState, NodeReply};

    /// Three nodes, of which the first is unfit and has handed off its slots.
    fn with_unfit_node(reason: UnfitReason) -> Vec<NodeReply> {
        let mut replies = replicated(3);
        for reply in &mut replies {
            let ring = ring_mut(reply);
            ring.nodes[0].status.owner = OwnerEligibility::Unfit(reason);
            ring.runs = owner_runs(&[(2048, 1, 1), (2048, 2, 2)]);
        }
        replicas_mut(&mut replies[0]).runs = group_runs(&[(4096, NONE)]);
        replicas_mut(&mut replies[1]).runs = group_runs(&[(2048, 0), (2048, NONE)]);
        replicas_mut(&mut replies[2]).runs = group_runs(&[(2048, NONE), (2048, 0)]);
        replies
    }

    fn fill_disk(reply: &mut NodeReply) {
        status_mut(reply).disk_space = Some(DiskSpace {
            free_bytes: 1,
            watermark_bytes: 1,
        });
    }

    fn health_of(replies: &[NodeReply]) -> Health {
        Health::new(&ClusterSnapshot::new(replies))
    }

    #[test]
    fn an_unfit_node_is_named_once_whether_or_not_it_measures_its_fault() {
        type Measure = fn(&mut NodeReply);
        let cases: [(UnfitReason, Measure, &str); 6] = [
            (LosingPackets, |_| {}, "loses packets"),
            (LowDiskSpace, fill_disk, "disk of"),
            (
                UntrustedClock,
                |n| status_mut(n).clock = ClockHealth::Skewed,
                "not trusted",
            ),
            (
                SlowDisk,
                |n| vitals_mut(n).slow_disk_percent = 90,
                "is slow",
            ),
            (
                ShortOfCpu,
                |n| vitals_mut(n).late_percent = 90,
                "short of CPU",
            ),
            (Unknown, |_| {}, "newer"),
        ];
        for (reason, measure, expected) in cases {
            let mut replies = with_unfit_node(reason);
            let while_idle = health_of(&replies);
            measure(&mut replies[0]);
            for health in [while_idle, health_of(&replies)] {
                assert_eq!(health.state, HealthState::Warning, "{health:?}");
                assert_eq!(health.findings.len(), 1, "{health:?}");
                let text = health.findings[0].to_string();
                for part in ["10.0.0.1:7400", "is unfit", expected] {
                    assert!(text.contains(part), "{text}");
                }
                assert!(
                    !text.contains("refused") && !text.contains("unavailable"),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn a_slow_replica_that_is_in_sync_lets_any_node_stop() {
        for reason in [SlowDisk, ShortOfCpu] {
            let replies = with_unfit_node(reason);
            let cluster = ClusterSnapshot::new(&replies);
            assert!(cluster.redundancy.tolerates_node_loss(), "{reason:?}");
            for node in &cluster.nodes {
                assert_eq!(cluster.why_not_stop(node.id), None);
            }
        }
    }

    #[test]
    fn no_quorum_is_left_to_a_full_disk_or_a_wrong_clock() {
        for reason in [LowDiskSpace, UntrustedClock] {
            let replies = with_unfit_node(reason);
            let cluster = ClusterSnapshot::new(&replies);
            for node in &cluster.nodes {
                let may_stop = cluster.why_not_stop(node.id).is_none();
                assert_eq!(may_stop, node.is_unfit_for(reason), "{reason:?}");
            }
        }
    }

    #[test]
    fn a_slow_disk_is_named_even_if_its_node_seems_down() {
        let mut replies = with_unfit_node(SlowDisk);
        for reply in &mut replies {
            ring_mut(reply).nodes[0].state = ratelimit_client::admin::NodeState::Down;
        }
        replies[0].result = Err("timeout".into());
        let text = format!("{:?}", health_of(&replies));
        assert!(text.contains("disk of 10.0.0.1:7400 is slow"), "{text}");
    }

    #[test]
    fn new_keys_are_refused_once_the_replicas_with_room_are_no_quorum() {
        let mut replies = with_unfit_node(LowDiskSpace);
        fill_disk(&mut replies[0]);
        replies[2].result = Err("timeout".into());
        let warnings = health_of(&replies).warnings.join(" ");
        assert!(warnings.contains("new keys are refused"), "{warnings}");
    }

    #[test]
    fn a_slow_node_is_blamed_only_for_its_own_lag() {
        for (in_sync, cause) in [(0b011, "is slow"), (0b101, "catching up")] {
            let mut replies = with_unfit_node(SlowDisk);
            let group = &mut replicas_mut(&mut replies[1]).groups[0];
            group.replicas = [2, 3, 1].map(node_id).into();
            group.in_sync = in_sync;
            let health = health_of(&replies);
            assert_eq!(health.state, HealthState::UnderReplicated);
            assert!(health.summary.contains(cause), "{health:?}");
        }
    }
}
