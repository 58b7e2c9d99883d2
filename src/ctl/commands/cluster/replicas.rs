//! `cluster set replicas`: changes the number of replicas per slot.

use ratelimit_client::admin::{Admin, NodeCommand, RingReplicas};
use ratelimit_engine::clock::mono_now;
use ratelimit_presentation::cli::progress::{
    POLL_INTERVAL, StallDetector, clear_status, eprint_status,
};
use serde::Serialize;
use tokio::time::sleep;

use crate::cluster::{ClusterPoller, ClusterSnapshot, NodeReply, with_cluster};
use crate::commands::status::FaultTolerance;
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::plural;
use crate::output::{Output, Page, Render};
use crate::prompt::confirm;

#[derive(Debug, clap::Args)]
pub(super) struct ReplicasArgs {
    /// Number of replicas, 1 or 3
    #[arg(value_name = "N", value_parser = parse_replicas)]
    replicas: u8,
    /// Return without waiting for the new replicas
    #[arg(long)]
    no_wait: bool,
    /// Do not ask for confirmation before reducing the number of replicas
    #[arg(long)]
    yes: bool,
}

fn parse_replicas(text: &str) -> Result<u8, &'static str> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        _ => Err("must be 1 or 3; with 2, losing either node loses the quorum"),
    }
}

impl ReplicasArgs {
    pub(super) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let set = async |admin: &Admin| set_replicas(admin, self.replicas, self.yes).await;
        let mut result = connector.with_catalog(set).await?;

        let should_wait = self.replicas > 1 && !self.no_wait;
        if should_wait {
            let wait = async |cluster: &mut ClusterPoller| result.wait(cluster).await;
            let waited = with_cluster(connector, wait).await;
            clear_status();
            waited?;
        }

        output.print(&result)?;
        Ok(Exit::success_if(result.done || !should_wait))
    }
}

async fn set_replicas(admin: &Admin, replicas: u8, yes: bool) -> Result<ReplicasOutput, CliError> {
    let current = admin.ring().await?.replicas;
    let result = ReplicasOutput::new(current.as_ref(), replicas);
    if result.may_drop_replicas() {
        let question = "Each slot will keep only one replica. If a node then fails, its keys are \
                        unavailable until it returns. Continue?";
        confirm(question, yes).await?;
    }
    // Sent even if nothing seems to change, because the node's copy may be out of date.
    admin.node_command(NodeCommand::Replicas(replicas)).await?;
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
    fn new(current: Option<&RingReplicas>, replicas: u8) -> Self {
        Self {
            replicas,
            changed: current.is_none_or(|current| current.wanted != replicas),
            nodes: current.map_or(0, |current| current.members),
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
    async fn wait(&mut self, cluster: &mut ClusterPoller) -> Result<(), CliError> {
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
            eprint_status(&format!("waiting for {slots} to have {replicas} replicas"));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Updates the result from a poll, and returns the number of slots that lack a replica.
    fn observe(&mut self, replies: &[NodeReply]) -> u64 {
        let cluster = ClusterSnapshot::new(replies);
        let redundancy = &cluster.redundancy;
        if redundancy.wanted.is_some() {
            self.nodes = redundancy.members;
        }
        if redundancy.wanted != Some(self.replicas) {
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
        let summary = if self.has_too_few_nodes() {
            format!(
                "{setting}, but the cluster has only {}: until it has {replicas}, each slot has \
                 fewer replicas, and is unavailable while a node that holds it is down",
                plural(self.nodes, "active node")
            )
        } else if self.done {
            format!("{setting}, and every slot has {replicas} in-sync replicas")
        } else if self.stalled.is_some() {
            format!("{setting}, but replication has made no progress for a minute:")
        } else {
            format!("{setting}; `ratelimitctl status` shows the progress")
        };
        page.line(&summary);

        if let Some(status) = &self.stalled {
            status.render(page);
            page.line("the cluster keeps trying; run this again to keep waiting");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixtures::{healthy, replicas_mut, replicated};

    fn set(from: u8, to: u8, members: u32) -> ReplicasOutput {
        let current = RingReplicas {
            wanted: from,
            members,
            ..RingReplicas::default()
        };
        ReplicasOutput::new(Some(&current), to)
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
            (set(1, 3, 3), "is now 3; `ratelimitctl status`"),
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
        replicas_mut(&mut replies[1]).groups[0].in_sync = 0b011;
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
}
