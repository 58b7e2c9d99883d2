//! `cluster end-quarantine` and `cluster acknowledge-loss`: recovery after slots have lost data.

use std::time::Duration;

use ratelimit_client::{Admin, NodeCommand};
use serde::Serialize;

use crate::cluster::{ClusterClient, NodeReply};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{NodeId, duration, escape, millis, number};
use crate::output::{self, Output, Page, Render};
use crate::prompt::confirm;

const MAY_BE_MISSING: &str = "A surviving copy or a restored backup lacks the grants, blocks and \
    override changes that had not reached it, and any rows that were corrupt. A slot without a copy \
    starts from zero. Keys can exceed their limits by the missing grants, and deleted overrides can \
    return.";

#[derive(Debug, clap::Args)]
pub(super) struct AcknowledgeLossArgs {
    /// Also end all quarantines now, and serve from the surviving copies
    #[arg(long)]
    resume: bool,
    /// Do not prompt before resuming
    #[arg(long, requires = "resume")]
    yes: bool,
}

impl AcknowledgeLossArgs {
    pub(super) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let command = if self.resume {
            // Printed separately, so that it also appears with --yes.
            output::eprint_line(MAY_BE_MISSING);
            confirm(
                "End all quarantines, and resume from these copies?",
                self.yes,
            )
            .await?;
            NodeCommand::ResumeAfterLoss
        } else {
            NodeCommand::AcknowledgeLoss
        };

        let send = async |admin: &Admin| admin.node_command(command).await;
        let acks =
            ClusterClient::scope(connector, async |cluster| cluster.broadcast(send).await).await?;

        let result = AcknowledgeLossOutput::new(acks);
        output.print(&result)?;
        Ok(Exit::success_if(result.missed.is_empty()))
    }
}

pub(super) async fn end_quarantine(
    connector: &Connector,
    output: Output,
    window: Duration,
) -> Result<Exit, CliError> {
    let window_ms = millis(window);
    let command = NodeCommand::EndQuarantines(window_ms);
    ClusterClient::scope(connector, async |cluster| {
        let send = async |admin: &Admin| admin.node_command(command).await;
        let acks = cluster.broadcast(send).await?;

        // An acknowledgement does not say which quarantines were too young to end.
        let after = cluster.poll().await?;
        let result = EndQuarantineOutput::new(window_ms, acks, &after);
        output.print(&result)?;
        Ok(Exit::success_if(result.is_complete()))
    })
    .await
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
        let status_error = |node: NodeId| {
            let reply = after.iter().find(|reply| reply.node == node)?;
            match &reply.result {
                Ok(report) if report.status.is_some() => None,
                Ok(_) => Some("cannot read its quarantine status".to_owned()),
                Err(reason) => Some(reason.to_string()),
            }
        };
        let missed: Vec<_> = acks
            .into_iter()
            .filter_map(|ack| {
                let ack_error = ack.result.err().map(|reason| reason.to_string());
                Some(MissedNode {
                    reason: ack_error.or_else(|| status_error(ack.node))?,
                    address: ack.address,
                })
            })
            .collect();

        let remaining = after.iter().filter_map(|reply| {
            let status = reply.response()?.status.as_ref()?;
            let is_quarantined = status.quarantined_keys > 0 || status.quarantine_ms > 0;
            is_quarantined.then(|| RemainingQuarantine {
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
                reason: ack.result.err()?.to_string(),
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
    use crate::cluster::fixtures::{failed_reply, healthy, status_mut};

    const HOUR_MS: u64 = 3_600_000;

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
            status.quarantined_keys = keys;
            status.quarantine_ms = ms;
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
