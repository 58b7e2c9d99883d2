//! `status`: reports the health of the cluster or of one node.

mod node;

use ratelimit_client::admin::{Bottleneck, ClockHealth, UnfitReason};
use serde::Serialize;

use self::node::NodeStatusOutput;
use crate::cluster::{ClusterSnapshot, Health, HealthState, NodeReply, NodeSummary, with_cluster};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{DisplayNodeId, escape, number};
use crate::output::{GREEN, Output, Page, RED, Render, YELLOW};
use crate::target::OneNodeArgs;
use crate::watch::WatchArgs;

const HELP: &str = "\
Examples:
  ratelimitctl status
  ratelimitctl status --watch
  ratelimitctl status --node limits-2.example:7400
  ratelimitctl status --node -o json | jq -e '.storage == \"ok\"'

The first line of the output says whether anything is wrong. The indented lines below a problem \
say what to do about it, and begin with the likeliest remedy.

For a single node, the command exits with 0 if the node is healthy. For a cluster, it exits with 0 \
if all keys are available and the cluster would survive the loss of any one node. This requires \
that every key would still have a majority of its replicas in sync, and that no keys are waiting \
to move to another node. In all other cases, the command exits with 1. A warning that \
checks fail, that certificates expire soon, or that tokens, revocation lists or policy files differ, does not \
change the exit code.

With --node, the command shows the health of one node, and its counters since it started. This \
works even if all other nodes are unreachable. The exit code is then 0 whenever the node responds. \
To find out whether it is safe to stop the node, use `node ok-to-stop`.

Requires an admin certificate.";

/// `status` warns when fewer new nodes than this can still join.
const LOW_NODE_IDS: u64 = 1024;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    node: OneNodeArgs,
    #[command(flatten)]
    watch: WatchArgs,
}

impl StatusArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        if self.node.is_given() {
            let fetch = async || self.node.query(connector, NodeStatusOutput::fetch).await;
            return self.watch.print(output, fetch).await;
        }

        with_cluster(connector, async |cluster| {
            // With `--watch`, the last update decides the exit code.
            let mut exit = Exit::Negative;
            let fetch = async || {
                let status = FaultTolerance::new(&cluster.poll_with_slow_nodes().await?);
                exit = status.exit();
                Ok(status)
            };
            self.watch.print(output, fetch).await?;
            Ok(exit)
        })
        .await
    }
}

/// The output of `status`.
#[derive(Debug, Serialize)]
pub(super) struct FaultTolerance {
    health: Health,
    /// Whether any one node may be stopped or lost.
    may_lose_one: bool,
    summary: String,
    /// Names the nodes between which replication is down, if any.
    broken_links: Option<String>,
    replicas_wanted: u8,
    replicas_possible: u8,
    slot_count: u64,
    under_replicated: u64,
    unserved: u64,
    without_quorum: u64,
    /// Slots that lost data, until `acknowledge-loss`.
    lost_slots: u64,
    /// How many more distinct nodes can ever join.
    new_nodes_possible: Option<u64>,
    nodes: Vec<NodeHealth>,
}

#[derive(Debug, Serialize)]
struct NodeHealth {
    node: DisplayNodeId,
    address: String,
    /// The error, if the node did not respond.
    unreachable: Option<String>,
    /// Whether the node is running, but cannot use its data directory.
    is_damaged: bool,
    /// Why the node may hold no replicas, unless it may.
    no_replicas_reason: Option<&'static str>,
    /// Why the node may own no slots, unless it may.
    no_slots_reason: Option<&'static str>,
    /// Why the node leaves its slots to fit replicas, if it does.
    unfit_reason: Option<UnfitReason>,
    /// The number of slots that the loss of this node would stop.
    stops: u64,
    disk_is_slow: bool,
    clock: ClockHealth,
}

impl NodeHealth {
    /// What the node may not do, and why.
    fn restrictions(&self) -> Option<String> {
        let no_slots = format!("own no slots ({})", self.no_slots_reason?);
        Some(match self.no_replicas_reason {
            Some(reason) => format!("may hold no replicas ({reason}) and {no_slots}"),
            None => format!("may {no_slots}"),
        })
    }
}

impl FaultTolerance {
    pub(super) fn new(replies: &[NodeReply]) -> Self {
        let cluster = ClusterSnapshot::new(replies);
        let redundancy = &cluster.redundancy;
        let address = |id| cluster.name(id);
        let node_health = |node: &NodeSummary<'_>| {
            let reply = replies.iter().find(|reply| reply.node == node.id);
            let error = reply.and_then(|reply| reply.result.as_ref().err());
            let status = node.report.and_then(|report| report.status.as_ref());
            NodeHealth {
                node: node.id,
                address: escape(&node.address),
                unreachable: error.map(|reason| escape(&reason.to_string())),
                is_damaged: node.is_damaged,
                no_replicas_reason: node.status.no_replicas_reason(),
                no_slots_reason: node.status.no_slots_reason(),
                unfit_reason: node.unfit_reason(),
                stops: redundancy
                    .critical_slots
                    .get(&node.id)
                    .copied()
                    .unwrap_or(0),
                disk_is_slow: node.bottleneck() == Some(Bottleneck::Disk),
                clock: status.map_or_default(|status| status.clock),
            }
        };

        let statuses = cluster.reports.iter().filter_map(|r| r.status.as_ref());
        let node_ids = cluster.reports.iter().map(|r| r.ring.remaining_node_ids());
        Self {
            health: Health::new(&cluster),
            may_lose_one: redundancy.tolerates_node_loss(),
            summary: redundancy.summary(address),
            broken_links: redundancy.disconnection_warning(address),
            replicas_wanted: redundancy.wanted.unwrap_or(0),
            replicas_possible: redundancy.possible,
            slot_count: cluster.slots.slot_count(),
            under_replicated: redundancy.under_replicated,
            unserved: redundancy.unserved,
            without_quorum: redundancy.without_quorum,
            lost_slots: statuses.map(|status| status.lost_slots).sum(),
            new_nodes_possible: node_ids.min(),
            nodes: cluster.nodes.iter().map(node_health).collect(),
        }
    }

    fn exit(&self) -> Exit {
        let state = self.health.state;
        let can_lose_a_node = state != HealthState::Unavailable && self.may_lose_one;
        let mut findings = self.health.findings.iter();
        let is_healthy = !findings.any(|finding| finding.next_step.affects_exit_code());
        let is_healthy_single_node = is_healthy && self.nodes.len() == 1;
        Exit::success_if(can_lose_a_node || is_healthy_single_node)
    }
}

impl Render for FaultTolerance {
    fn render(&self, page: &mut Page) {
        let health = &self.health;
        let style = match health.state {
            HealthState::Healthy => GREEN,
            HealthState::Warning | HealthState::UnderReplicated => YELLOW,
            HealthState::Unavailable => RED,
        };
        page.styled_line(style, &health.summary);
        render_steps(page, health.action.as_deref().unwrap_or_default());
        for warning in &health.warnings {
            let (problem, steps) = warning.split_once('\n').unwrap_or((warning, ""));
            page.line(problem);
            render_steps(page, steps);
        }

        if self.nodes.len() > 1 {
            page.line(&self.summary);
        }
        for node in &self.nodes {
            if let Some(restrictions) = node.restrictions() {
                page.line(&format!("{} {restrictions}", node.address));
            }
            if let Some(reason) = &node.unreachable {
                let prefix = if node.is_damaged { "" } else { "unreachable: " };
                page.line(&format!("{} is {prefix}{reason}", node.address));
            }
        }

        if let Some(count) = self.new_nodes_possible.filter(|&n| n < LOW_NODE_IDS) {
            page.line(&format!(
                "only {} new nodes can join, because the cluster remembers every former member; \
                 reuse data directories when you replace machines",
                number(count)
            ));
        }
    }
}

fn render_steps(page: &mut Page, steps: &str) {
    for step in steps.lines() {
        page.line(&format!("  {step}"));
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_client::admin::{NodeState, OwnerEligibility, ReplicaEligibility, RingNode};

    use super::*;
    use crate::cluster::fixtures::{disconnect, replicas_mut, replicated, ring_mut, status_mut};

    #[test]
    fn status_names_nodes_by_address() {
        let mut replies = replicated(4);
        assert!(FaultTolerance::new(&replies).may_lose_one);
        replicas_mut(&mut replies[1]).groups[0].in_sync = 0b011;
        disconnect(&mut replies[1], &[1]);
        status_mut(&mut replies[1]).disk_is_slow = true;
        replies[3].result = Err("timeout".into());
        let status = FaultTolerance::new(&replies);
        assert_eq!(
            status.to_plain_text(None),
            "25 % of keys may be unavailable, because 10.0.0.4:7400 does not respond.\n  \
               Check that the node is running.\n  \
               Check the network between here and it. A firewall must allow UDP.\n\
             The disk of 10.0.0.2:7400 is slow.\n  \
               Move other workloads off the disk, or give it more IOPS.\n\
             1,024 slots not served by any reachable node; 1,024 slots under-replicated (fewer \
             than 3 in-sync replicas); losing 10.0.0.2:7400 would stop 1,024 slots, losing \
             10.0.0.3:7400 would stop 1,024 slots\n\
             10.0.0.4:7400 is unreachable: timeout\n"
        );
        let json = serde_json::to_value(&status).unwrap();
        assert_eq!(json["health"]["state"], "unavailable");
        let next_step = &json["health"]["findings"][0]["next_step"];
        assert_eq!(next_step["kind"], "check_nodes");
        assert_eq!(next_step["nodes"][0]["address"], "10.0.0.4:7400");
        assert_eq!(json["may_lose_one"], false);
        assert_eq!(json["under_replicated"], 1024);
        assert_eq!(json["nodes"][1]["stops"], 1024);
        assert_eq!(json["nodes"][3]["unreachable"], "timeout");
    }

    #[test]
    fn status_says_why_a_node_may_hold_no_replicas_or_own_no_slots() {
        let mut replies = replicated(5);
        let drained = &mut ring_mut(&mut replies[0]).nodes[0].status;
        drained.replica = ReplicaEligibility::Drained;
        drained.owner = OwnerEligibility::Stopping;
        ring_mut(&mut replies[1]).nodes[1].status.owner =
            OwnerEligibility::Unfit(UnfitReason::LosingPackets);
        ring_mut(&mut replies[2]).nodes[2].status.replica = ReplicaEligibility::Leaving;

        let status = FaultTolerance::new(&replies);
        let text = status.to_plain_text(None);
        let expected = "10.0.0.1:7400 may hold no replicas (drained) and own no slots (stopping)\n\
             10.0.0.3:7400 may hold no replicas (leaving) and own no slots (leaving)\n";
        assert!(text.ends_with(expected), "{text}");
        let json = serde_json::to_value(&status).unwrap();
        assert_eq!(json["nodes"][0]["no_replicas_reason"], "drained");
        assert_eq!(json["nodes"][0]["no_slots_reason"], "stopping");
        assert_eq!(json["nodes"][1]["unfit_reason"], "losing_packets");
    }

    #[test]
    fn status_names_the_node_whose_clock_is_not_trusted() {
        let mut replies = replicated(3);
        status_mut(&mut replies[1]).clock = ClockHealth::Stepped;
        let status = FaultTolerance::new(&replies);
        let text = status.to_plain_text(None);
        assert!(
            text.contains("10.0.0.2:7400, calendar quotas are"),
            "{text}"
        );
        let json = serde_json::to_value(&status).unwrap();
        assert_eq!(json["nodes"][1]["clock"], "stepped");
    }

    #[test]
    fn status_warns_before_node_ids_run_out() {
        for (known_nodes, warns) in [(3072, false), (3073, true)] {
            let mut replies = replicated(3);
            let removed = RingNode {
                state: NodeState::Removed,
                ..RingNode::default()
            };
            ring_mut(&mut replies[1]).nodes.resize(known_nodes, removed);
            let text = FaultTolerance::new(&replies).to_plain_text(None);
            assert_eq!(text.contains("new nodes can join"), warns, "{text}");
            assert_eq!(text.contains("only 1,023 new"), warns, "{text}");
        }
    }

    #[test]
    fn status_adds_up_the_lost_slots_of_all_nodes() {
        let mut replies = replicated(3);
        status_mut(&mut replies[0]).lost_slots = 2;
        status_mut(&mut replies[2]).lost_slots = 3;
        let text = FaultTolerance::new(&replies).to_plain_text(None);
        assert!(text.contains("5 slots lost data"), "{text}");
    }
}
