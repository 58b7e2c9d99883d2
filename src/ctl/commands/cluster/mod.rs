//! `cluster`: creates a cluster, reports fault tolerance and changes cluster-wide settings.

mod init;
mod node_status;
mod status;

use std::time::Duration;

use clap::Subcommand;
use init::InitArgs;
use ratelimit_client::{Admin, NodeCommand, RingReplicas};
use ratelimit_engine::clock::mono_now;
use ratelimit_engine::config::parse_duration;
use serde::Serialize;
use status::{FaultTolerance, StatusArgs};
use tokio::time::sleep;

use crate::cluster::{ClusterClient, ClusterSnapshot, NodeReply};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{NodeId, duration, escape, millis, number, plural};
use crate::output::{
    Output, Page, Render, {self},
};
use crate::prompt::confirm;
use crate::stall::{POLL_INTERVAL, StallDetector};

const HELP: &str = "\
Examples:
  ratelimitctl cluster init
  ratelimitctl cluster status
  ratelimitctl cluster status --node limits-2.example:7400
  ratelimitctl cluster set replicas 3
  ratelimitctl cluster end-quarantine 1h
  ratelimitctl cluster acknowledge-loss

Requires an admin certificate.";

const MAY_BE_MISSING: &str = "A surviving copy lacks the grants, blocks and override changes that \
    had not reached it, and any rows that were corrupt. A slot without a copy starts from zero. \
    Keys can exceed their limits by the missing grants, and deleted overrides can return.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Create a cluster from nodes that were started with the same --join list
    ///
    /// Run this once, at any of the nodes. Every node in the list must be running with an empty data
    /// directory. The command returns when all of them have joined and the replicas are in sync.
    ///
    /// If the cluster already exists, it changes nothing and exits with 0.
    Init(InitArgs),
    /// Show the health of the cluster, or with --node the health and counters of one node
    ///
    /// Queries every node. The first line says how the cluster is, and what to do next. Exits with 0
    /// if all keys are available and the cluster can lose a node, and otherwise with 1.
    ///
    /// A slot survives the loss of a node if a quorum of in-sync replicas remains. Lagging replicas
    /// do not count, even if they are about to catch up. A single node exits with 0 if it is healthy.
    Status(StatusArgs),
    /// Change a cluster-wide setting
    #[command(subcommand)]
    Set(ClusterSetting),
    /// End quarantines that have lasted at least WINDOW plus one second
    ///
    /// When a slot's counts are lost, for example because its only replica was removed, its keys
    /// are denied until one window of their policy has passed since the loss. For a token bucket
    /// that is the time to refill it, for a concurrency limit `max_ttl`, and for a calendar quota
    /// the rest of its period. This includes limits added or lengthened later, because the cluster
    /// does not know which were active then.
    ///
    /// Pass the longest of these times at the moment of the loss, including those of stored
    /// overrides, and every node ends the quarantines that are older. This never exceeds a limit,
    /// unless WINDOW is too short: calendar quotas would then start again from zero. To restore a
    /// key before its period ends, set its usage with `usage --set` instead.
    ///
    /// The command adds a second to WINDOW, because clients can spend leased permits for that long
    /// after the loss. It exits with 1 if any keys are still quarantined.
    EndQuarantine {
        /// The longest window that was active when the counts were lost, such as 1h or 30d
        #[arg(value_parser = parse_duration)]
        window: Duration,
    },
    /// Clear the alert about slots that lost their stored overrides
    ///
    /// A slot that loses data may lose overrides and blocks of its keys. Restore them with
    /// `override import` first. Without --resume, this only clears the alert. Stored `unlimited`
    /// overrides then apply again.
    ///
    /// Exits with 1 if any node could not be reached.
    AcknowledgeLoss {
        /// Also end all quarantines now, and serve from the surviving copies
        #[arg(long)]
        resume: bool,
        /// Do not prompt before resuming
        #[arg(long, requires = "resume")]
        yes: bool,
    },
}

#[derive(Debug, Subcommand)]
enum ClusterSetting {
    /// Set the number of replicas per slot; the cluster keeps serving during the change
    ///
    /// With 3 replicas, losing any one node loses no counts, and its keys fail over to another
    /// node. This needs three active nodes. With fewer, each slot has a single replica.
    ///
    /// The command waits until every slot has 3 in-sync replicas. It exits with 1 if there are too
    /// few nodes, or after a minute without progress. The setting stays in effect either way.
    Replicas {
        /// Replicas per slot, 1 or 3
        #[arg(value_name = "N", value_parser = parse_replicas)]
        replicas: u8,
        /// Return without waiting for the new replicas
        #[arg(long)]
        no_wait: bool,
        /// Do not prompt before dropping replicas
        #[arg(long)]
        yes: bool,
    },
}

fn parse_replicas(text: &str) -> Result<u8, &'static str> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        _ => Err("must be 1 or 3; with 2, losing either node loses the quorum"),
    }
}

impl ClusterArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        match self.command {
            ClusterCommand::Init(init) => init.run(connector, output).await,
            ClusterCommand::Status(status) => status.run(connector, output).await,
            ClusterCommand::Set(ClusterSetting::Replicas {
                replicas,
                no_wait,
                yes,
            }) => {
                let set = async |admin: &Admin| set_replicas(admin, replicas, yes).await;
                let mut result = connector.with_admin(set).await?;
                let should_wait = replicas > 1 && !no_wait;
                if should_wait {
                    let wait = async |cluster: &mut ClusterClient<'_>| result.wait(cluster).await;
                    let waited = ClusterClient::scope(connector, wait).await;
                    output::eprint_status("");
                    waited?;
                }
                output.print(&result)?;
                Ok(Exit::success_if(result.done || !should_wait))
            }
            ClusterCommand::EndQuarantine { window } => {
                let end = async |cluster: &mut ClusterClient<'_>| {
                    end_quarantine(cluster, millis(window)).await
                };
                let result = ClusterClient::scope(connector, end).await?;
                output.print(&result)?;
                Ok(Exit::success_if(result.is_complete()))
            }
            ClusterCommand::AcknowledgeLoss { resume, yes } => {
                let command = if resume {
                    // Printed separately, so that it also appears with --yes.
                    output::eprint_line(MAY_BE_MISSING);
                    confirm("End all quarantines, and resume from these copies?", yes).await?;
                    NodeCommand::ResumeAfterLoss
                } else {
                    NodeCommand::AcknowledgeLoss
                };
                let acknowledge = async |cluster: &mut ClusterClient<'_>| {
                    let send = async |admin: &Admin| admin.node_command(command).await;
                    cluster.broadcast(send).await
                };
                let acks = ClusterClient::scope(connector, acknowledge).await?;
                let result = AcknowledgeLossOutput::new(acks);
                output.print(&result)?;
                Ok(Exit::success_if(result.missed.is_empty()))
            }
        }
    }
}

async fn set_replicas(admin: &Admin, replicas: u8, yes: bool) -> Result<ReplicasOutput, CliError> {
    let current = admin.ring().await?.replicas;
    let result = ReplicasOutput::new(&current, replicas);
    if result.may_drop_replicas() {
        let question = "Each slot will keep only one replica. If a node then fails, its keys are \
                        unavailable until it returns. Continue?";
        confirm(question, yes).await?;
    }
    if result.changed {
        admin.node_command(NodeCommand::Replicas(replicas)).await?;
    }
    Ok(result)
}

/// The output of `cluster set replicas`.
#[derive(Debug, Serialize)]
struct ReplicasOutput {
    replicas: u8,
    changed: bool,
    /// The number of nodes that accept slots.
    nodes: u32,
    /// Whether every slot was seen to have all its replicas in sync.
    done: bool,
    /// What is missing, if the command gave up waiting.
    stalled: Option<FaultTolerance>,
}

impl ReplicasOutput {
    const fn new(current: &RingReplicas, replicas: u8) -> Self {
        Self {
            replicas,
            changed: current.wanted != replicas,
            nodes: current.members,
            done: false,
            stalled: None,
        }
    }

    const fn may_drop_replicas(&self) -> bool {
        self.changed && self.replicas == 1
    }

    fn has_too_few_nodes(&self) -> bool {
        self.replicas > 1 && self.nodes < u32::from(self.replicas)
    }

    /// Polls every node until all slots have their replicas, there are too few nodes for that, or
    /// progress stalls. Shows the progress on stderr.
    async fn wait(&mut self, cluster: &mut ClusterClient<'_>) -> Result<(), CliError> {
        let mut stall_detector = StallDetector::default();
        loop {
            let replies = cluster.poll().await?;
            let missing = self.observe(&replies);
            if self.done || self.has_too_few_nodes() {
                return Ok(());
            }
            if stall_detector.is_stalled(missing, mono_now()) {
                self.stalled = Some(FaultTolerance::new(&replies));
                return Ok(());
            }
            let slots = plural(missing, "slot");
            let replicas = self.replicas;
            output::eprint_status(&format!("waiting for {slots} to have {replicas} replicas"));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Updates the result from a poll, and returns the number of slots that lack a replica.
    fn observe(&mut self, replies: &[NodeReply]) -> u64 {
        let cluster = ClusterSnapshot::new(replies);
        let redundancy = &cluster.redundancy;
        if redundancy.wanted > 0 {
            self.nodes = redundancy.members;
        }
        if redundancy.wanted != self.replicas {
            // The setting has not reached most nodes yet.
            return cluster.slots.slot_count();
        }
        let missing = redundancy.under_replicated + redundancy.unserved;
        self.done = missing == 0 && !self.has_too_few_nodes();
        missing
    }
}

impl Render for ReplicasOutput {
    fn render(&self, page: &mut Page) {
        let replicas = self.replicas;
        let when = if self.changed { "now" } else { "already" };
        let setting = format!("the replica count is {when} {replicas}");
        page.line(&if self.has_too_few_nodes() {
            format!(
                "{setting}, but the cluster has only {}: until it has {replicas}, each slot has \
                 one replica and is unavailable while its node is down",
                plural(self.nodes, "active node")
            )
        } else if self.done {
            format!("{setting}, and every slot has {replicas} in-sync replicas")
        } else if self.stalled.is_some() {
            format!("{setting}, but replication has made no progress for a minute:")
        } else {
            format!("{setting}; `ratelimitctl cluster status` shows the progress")
        });
        if let Some(status) = &self.stalled {
            status.render(page);
            page.line("the cluster keeps trying; run this again to keep waiting");
        }
    }
}

async fn end_quarantine(
    cluster: &mut ClusterClient<'_>,
    window_ms: u64,
) -> Result<EndQuarantineOutput, CliError> {
    let command = NodeCommand::EndQuarantines(window_ms);
    let acks = cluster
        .broadcast(async |admin| admin.node_command(command).await)
        .await?;
    let after = cluster.poll().await?;
    Ok(EndQuarantineOutput::new(window_ms, acks, &after))
}

#[derive(Debug, Serialize)]
struct EndQuarantineOutput {
    window_ms: u64,
    /// The number of nodes that executed the command.
    nodes: usize,
    /// The nodes that did not, or whose state afterwards is unknown.
    missed: Vec<MissedNode>,
    /// Quarantines that are younger than the window plus one second.
    remaining: Vec<RemainingQuarantine>,
}

#[derive(Debug, Serialize)]
struct MissedNode {
    address: String,
    reason: String,
}

#[derive(Debug, Serialize)]
struct RemainingQuarantine {
    address: String,
    /// A whole slot counts as one key.
    quarantined_keys: u64,
    /// The remaining time, if all of the node's slots are quarantined.
    quarantine_ms: u64,
}

impl EndQuarantineOutput {
    fn new(window_ms: u64, acks: Vec<NodeReply<()>>, after: &[NodeReply]) -> Self {
        let total = acks.len();
        let status_error = |node: NodeId| match &after.iter().find(|r| r.node == node)?.result {
            Ok(report) if report.status.is_some() => None,
            Ok(_) => Some("cannot read its quarantine status".to_owned()),
            Err(reason) => Some(reason.clone()),
        };
        let missed: Vec<_> = acks
            .into_iter()
            .filter_map(|ack| {
                Some(MissedNode {
                    reason: ack.result.err().or_else(|| status_error(ack.node))?,
                    address: ack.address,
                })
            })
            .collect();
        let remaining = after.iter().filter_map(|reply| {
            let status = reply.response()?.status.as_ref()?;
            (status.quarantined_keys > 0 || status.quarantine_ms > 0).then(|| RemainingQuarantine {
                address: reply.address.clone(),
                quarantined_keys: status.quarantined_keys,
                quarantine_ms: status.quarantine_ms,
            })
        });
        Self {
            window_ms,
            nodes: total - missed.len(),
            missed,
            remaining: remaining.collect(),
        }
    }

    const fn is_complete(&self) -> bool {
        self.missed.is_empty() && self.remaining.is_empty()
    }
}

impl Render for EndQuarantineOutput {
    fn render(&self, page: &mut Page) {
        let window = duration(self.window_ms);
        let done = self.nodes;
        let total = self.nodes + self.missed.len();
        page.line(&format!(
            "ended quarantines older than {window} on {done} of {total} nodes"
        ));
        render_missed(&self.missed, page);
        for node in &self.remaining {
            let scope = match node.quarantine_ms {
                0 => format!("{} keys or slots", number(node.quarantined_keys)),
                ms => format!("all keys for up to {}", duration(ms)),
            };
            page.line(&format!("{} still denies {scope}", escape(&node.address)));
        }
        if !self.remaining.is_empty() {
            page.line(&format!(
                "run this again when those quarantines are {window} old; the quarantine of a \
                 single key expires by itself or ends with `reset`, and `usage` can set any key's \
                 usage"
            ));
        }
    }
}

fn render_missed(missed: &[MissedNode], page: &mut Page) {
    for MissedNode { address, reason } in missed {
        page.line(&format!(
            "failed on {}: {}",
            escape(address),
            escape(reason)
        ));
    }
    if !missed.is_empty() {
        page.line("run this again when those nodes are reachable or have been removed");
    }
}

#[derive(Debug, Serialize)]
struct AcknowledgeLossOutput {
    /// The number of nodes that executed the command.
    nodes: usize,
    missed: Vec<MissedNode>,
}

impl AcknowledgeLossOutput {
    fn new(acks: Vec<NodeReply<()>>) -> Self {
        let nodes = acks.iter().filter(|ack| ack.result.is_ok()).count();
        let missed = acks.into_iter().filter_map(|ack| {
            Some(MissedNode {
                reason: ack.result.err()?,
                address: ack.address,
            })
        });
        Self {
            nodes,
            missed: missed.collect(),
        }
    }
}

impl Render for AcknowledgeLossOutput {
    fn render(&self, page: &mut Page) {
        let done = self.nodes;
        let total = self.nodes + self.missed.len();
        page.line(&format!("cleared the alert on {done} of {total} nodes"));
        render_missed(&self.missed, page);
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::cluster::fixtures::{failed_reply, healthy, replicated, ring_mut, status_mut};

    const HOUR_MS: u64 = 3_600_000;

    fn set(from: u8, to: u8, members: u32) -> ReplicasOutput {
        let mut current = RingReplicas::default();
        (current.wanted, current.members) = (from, members);
        ReplicasOutput::new(&current, to)
    }

    #[test]
    fn dropping_replicas_requires_confirmation() {
        // 0 means that the node did not report its setting.
        for (from, to, expected) in [(1, 3, false), (3, 1, true), (0, 1, true), (0, 3, false)] {
            assert_eq!(
                set(from, to, 3).may_drop_replicas(),
                expected,
                "{from} to {to}"
            );
        }
    }

    #[test]
    fn set_replicas_warns_about_too_few_nodes() {
        for (output, expected) in [
            (set(1, 3, 3), "is now 3; `ratelimitctl cluster status`"),
            (set(3, 3, 5), "is already 3; "),
            (
                set(1, 3, 2),
                "now 3, but the cluster has only 2 active nodes",
            ),
            (
                set(3, 3, 1),
                "already 3, but the cluster has only 1 active node:",
            ),
            (set(3, 1, 3), "is now 1; "),
        ] {
            let text = output.to_plain_text(None);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn set_replicas_is_done_only_when_every_replica_is_in_sync() {
        let mut output = set(1, 3, 4);
        assert_eq!((output.observe(&healthy(4)), output.done), (4096, false));
        let mut replies = replicated(4);
        ring_mut(&mut replies[1]).replicas.sets[0].in_sync = 0b011;
        replies[3].result = Err("timeout".into());
        assert_eq!((output.observe(&replies), output.done), (2048, false));
        output.stalled = Some(FaultTolerance::new(&replies));
        let text = output.to_plain_text(None);
        for expected in [
            "no progress",
            "1,024 slots under-replicated",
            "7400 is unreachable",
        ] {
            assert!(text.contains(expected), "{text}");
        }
        assert_eq!((output.observe(&replicated(4)), output.done), (0, true));
    }

    #[test]
    fn the_replica_count_must_be_one_or_three() {
        assert_eq!((parse_replicas("1"), parse_replicas("3")), (Ok(1), Ok(3)));
        for text in ["0", "2", "5", "03", "three", ""] {
            assert!(parse_replicas(text).is_err(), "{text}");
        }
    }

    fn ack(node: u16) -> NodeReply<()> {
        NodeReply {
            result: Ok(()),
            ..failed_reply(node)
        }
    }

    #[test]
    fn acknowledge_loss_lists_nodes_that_fail() {
        let text = AcknowledgeLossOutput::new(vec![ack(1), failed_reply(2)]).to_plain_text(None);
        let expected = "on 1 of 2 nodes\nfailed on 10.0.0.99:7400: timeout\nrun this again";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn end_quarantine_lists_younger_quarantines() {
        for (keys, ms, expected) in [
            (0, 0, "ended quarantines older than 1 h on 1 of 1 nodes"),
            (12, 0, "still denies 12 keys or slots\nrun this again"),
            (1, 60_000, "still denies all keys for up to 1 min"),
        ] {
            let mut after = healthy(1);
            let status = status_mut(&mut after[0]);
            (status.quarantined_keys, status.quarantine_ms) = (keys, ms);
            let output = EndQuarantineOutput::new(HOUR_MS, vec![ack(1)], &after);
            assert_eq!(output.is_complete(), keys == 0);
            let text = output.to_plain_text(None);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn end_quarantine_lists_nodes_that_fail_during_or_after_the_command() {
        for (acks, after) in [
            (vec![ack(1), failed_reply(2)], vec![]),
            (vec![ack(1), ack(2)], vec![failed_reply(2)]),
        ] {
            let output = EndQuarantineOutput::new(HOUR_MS, acks, &after);
            assert!(!output.is_complete());
            let text = output.to_plain_text(None);
            let expected = "on 1 of 2 nodes\nfailed on 10.0.0.99:7400: timeout\nrun this again";
            assert!(text.contains(expected), "{text}");
        }
    }
}
