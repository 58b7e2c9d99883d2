//! `cluster end-quarantine` and `cluster acknowledge-loss`: recovery after slots have lost data.

use std::time::Duration;

use ratelimit_client::admin::{Admin, NodeCommand, NodeStatus};
use ratelimit_engine::clock::mono_now;
use ratelimit_presentation::cli::progress::POLL_INTERVAL;
use serde::Serialize;
use tokio::time::sleep;

use crate::cluster::{ClusterSnapshot, NodeReply, request_each, with_cluster};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{DisplayNodeId, duration, escape, millis, number, plural};
use crate::output::{self, Output, Page, Render};
use crate::prompt::confirm;

/// How long a command waits for slots that are moving or have no owner.
const SKIPPED_SLOTS_TIMEOUT: Duration = Duration::from_secs(30);

const MAY_BE_MISSING: &str = "A surviving copy or a restored backup lacks the grants, blocks and \
    override changes that had not reached it, and any rows that were corrupt. A slot without a copy \
    starts from zero. Keys can exceed their limits by the missing grants, and deleted overrides can \
    return.";

#[derive(Debug, clap::Args)]
pub(super) struct AcknowledgeLossArgs {
    /// Also end all quarantines now, and continue with the counts that are left
    #[arg(long)]
    resume: bool,
    /// Do not ask for confirmation of --resume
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

        let sent = send_to_all_slots(connector, command).await?;
        let result = AcknowledgeLossOutput(Coverage::new(sent.acks, sent.skipped_slots, |_| None));
        output.print(&result)?;
        Ok(Exit::success_if(result.0.is_complete()))
    }
}

pub(super) async fn end_quarantine(
    connector: &Connector,
    output: Output,
    window: Duration,
    yes: bool,
) -> Result<Exit, CliError> {
    let window_ms = millis(window);
    // Printed separately, so that it also appears with --yes.
    output::eprint_line(&format!(
        "Keys can exceed their limits if any window, refill, calendar period or time to live was \
         longer than {} when the counts were lost.",
        duration(window_ms)
    ));
    confirm("End the quarantines that are older than that?", yes).await?;

    let command = NodeCommand::EndQuarantines {
        older_than_ms: window_ms,
    };
    let sent = send_to_all_slots(connector, command).await?;

    // An acknowledgement does not say which quarantines were too young to end.
    let result = EndQuarantineOutput::new(window_ms, sent.acks, &sent.after, sent.skipped_slots);
    output.print(&result)?;
    Ok(Exit::success_if(result.is_complete()))
}

/// The outcome of sending a command to all nodes.
struct Broadcast {
    acks: Vec<NodeReply<()>>,
    /// A poll that followed the command.
    after: Vec<NodeReply>,
    skipped_slots: u64,
}

/// A node applies `command` only to the slots that it is serving, and slots move a lot after a loss.
/// So this sends it to all nodes until no slot was skipped, a node fails, or time is up.
async fn send_to_all_slots(
    connector: &Connector,
    command: NodeCommand,
) -> Result<Broadcast, CliError> {
    let send = async |admin: &Admin| admin.node_command(command).await;
    let deadline = mono_now().plus(SKIPPED_SLOTS_TIMEOUT);
    with_cluster(connector, async |cluster| {
        loop {
            let before = cluster.poll().await?;
            let acks = request_each(cluster, before.clone(), send).await;
            let after = cluster.poll().await?;

            let skipped_slots = skipped_slots(command, &before, &after);
            let has_failed = acks.iter().any(|ack| ack.result.is_err());
            if skipped_slots == 0 || has_failed || mono_now() >= deadline {
                return Ok(Broadcast {
                    acks,
                    after,
                    skipped_slots,
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    })
    .await
}

/// How many slots `command` may have skipped, given the polls before and after it.
fn skipped_slots(command: NodeCommand, before: &[NodeReply], after: &[NodeReply]) -> u64 {
    let unserved = |replies| ClusterSnapshot::new(replies).redundancy.unserved;
    let has_work_left = |status: &NodeStatus| match command {
        NodeCommand::AcknowledgeLoss => status.lost_slots > 0,
        NodeCommand::ResumeAfterLoss => status.lost_slots > 0 || status.quarantined_keys > 0,
        _ => status.quarantined_keys > 0,
    };
    if !statuses(after).any(has_work_left) {
        return unserved(after);
    }

    // A slot may also have been frozen between the polls, and be served again by now.
    let freezes = |replies| statuses(replies).map(|status| status.freezes).sum::<u64>();
    let moved = freezes(after).abs_diff(freezes(before));
    moved.max(unserved(before)).max(unserved(after))
}

fn statuses(replies: &[NodeReply]) -> impl Iterator<Item = &NodeStatus> {
    replies
        .iter()
        .filter_map(|reply| reply.response()?.status.as_ref())
}

#[derive(Debug, Serialize)]
struct EndQuarantineOutput {
    window_ms: u64,
    #[serde(flatten)]
    coverage: Coverage,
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
    quarantine_ms: Option<u64>,
}

impl EndQuarantineOutput {
    fn new(
        window_ms: u64,
        acks: Vec<NodeReply<()>>,
        after: &[NodeReply],
        skipped_slots: u64,
    ) -> Self {
        let status_error = |node: DisplayNodeId| {
            let reply = after.iter().find(|reply| reply.node == node)?;
            match &reply.result {
                Ok(report) if report.status.is_some() => None,
                Ok(_) => Some("cannot read its quarantine status".to_owned()),
                Err(reason) => Some(reason.to_string()),
            }
        };

        let remaining = after.iter().filter_map(|reply| {
            let status = reply.response()?.status.as_ref()?;
            let is_quarantined = status.quarantined_keys > 0 || status.quarantine_ms.is_some();
            is_quarantined.then(|| RemainingQuarantine {
                address: reply.address.clone(),
                quarantined_keys: status.quarantined_keys,
                quarantine_ms: status.quarantine_ms,
            })
        });
        Self {
            window_ms,
            coverage: Coverage::new(acks, skipped_slots, status_error),
            remaining: remaining.collect(),
        }
    }

    const fn is_complete(&self) -> bool {
        self.coverage.is_complete() && self.remaining.is_empty()
    }
}

impl Render for EndQuarantineOutput {
    fn render(&self, page: &mut Page) {
        let window = duration(self.window_ms);
        let action = format!("ended quarantines older than {window}");
        self.coverage.render(&action, page);

        for node in &self.remaining {
            let scope = match node.quarantine_ms {
                None => format!("{} keys or slots", number(node.quarantined_keys)),
                Some(ms) => format!("all keys for up to {}", duration(ms)),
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

/// Which nodes and slots a command has reached.
#[derive(Debug, Serialize)]
struct Coverage {
    /// The number of nodes that executed the command.
    nodes: usize,
    /// The nodes that did not, or whose state afterwards is unknown.
    missed: Vec<MissedNode>,
    /// The slots that were moving or had no owner, and so may have missed the command.
    skipped_slots: u64,
}

impl Coverage {
    /// `later_error` tells why a node counts as missed although it has acknowledged the command.
    fn new(
        acks: Vec<NodeReply<()>>,
        skipped_slots: u64,
        later_error: impl Fn(DisplayNodeId) -> Option<String>,
    ) -> Self {
        let total = acks.len();
        let mut missed = Vec::new();
        for ack in acks {
            let ack_error = ack.result.err().map(|reason| reason.to_string());
            if let Some(reason) = ack_error.or_else(|| later_error(ack.node)) {
                let address = ack.address;
                missed.push(MissedNode { address, reason });
            }
        }
        Self {
            nodes: total - missed.len(),
            missed,
            skipped_slots,
        }
    }

    const fn is_complete(&self) -> bool {
        self.missed.is_empty() && self.skipped_slots == 0
    }

    fn render(&self, action: &str, page: &mut Page) {
        let total = self.nodes + self.missed.len();
        page.line(&format!("{action} on {} of {total} nodes", self.nodes));
        for MissedNode { address, reason } in &self.missed {
            page.line(&format!(
                "failed on {}: {}",
                escape(address),
                escape(reason)
            ));
        }
        if !self.missed.is_empty() {
            page.line("run this again when those nodes are reachable or have been removed");
        } else if self.skipped_slots > 0 {
            page.line(&format!(
                "may have skipped {}, which had no owner or kept moving; run this again when \
                 `ratelimitctl ring` shows neither",
                plural(self.skipped_slots, "slot")
            ));
        }
    }
}

#[derive(Debug, Serialize)]
struct AcknowledgeLossOutput(Coverage);

impl Render for AcknowledgeLossOutput {
    fn render(&self, page: &mut Page) {
        self.0.render("cleared the alert", page);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixtures::{failed_reply, healthy, replicas_mut, replicated, status_mut};

    const HOUR_MS: u64 = 3_600_000;

    fn ack(node: u16) -> NodeReply<()> {
        NodeReply {
            result: Ok(()),
            ..failed_reply(node)
        }
    }

    #[test]
    fn acknowledge_loss_lists_nodes_that_fail() {
        let text = AcknowledgeLossOutput(Coverage::new(vec![ack(1), failed_reply(2)], 0, |_| None))
            .to_plain_text(None);
        let expected = "on 1 of 2 nodes\nfailed on 10.0.0.99:7400: timeout\nrun this again";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn a_slot_without_an_owner_makes_either_command_fail() {
        let served = replicated(4);
        let mut partly_served = served.clone();
        replicas_mut(&mut partly_served[0]).runs.clear();
        let skipped = skipped_slots(NodeCommand::AcknowledgeLoss, &served, &partly_served);
        assert_eq!(skipped, 1024);

        let acknowledged = AcknowledgeLossOutput(Coverage::new(vec![ack(1)], skipped, |_| None));
        let ended = EndQuarantineOutput::new(HOUR_MS, vec![ack(1)], &served, skipped);
        assert!(!acknowledged.0.is_complete() && !ended.is_complete());
        let text = acknowledged.to_plain_text(None);
        assert!(text.contains("skipped 1,024 slots"), "{text}");
    }

    #[test]
    fn slots_that_moved_meanwhile_count_as_skipped_only_if_work_is_left() {
        let before = replicated(3);
        let mut after = before.clone();
        status_mut(&mut after[0]).freezes += 64;
        status_mut(&mut after[1]).quarantined_keys = 5;
        let skipped = |command, after| skipped_slots(command, &before, after);
        assert_eq!(skipped(NodeCommand::AcknowledgeLoss, &after), 0);
        assert_eq!(skipped(NodeCommand::ResumeAfterLoss, &after), 64);
        let end = NodeCommand::EndQuarantines { older_than_ms: 0 };
        assert_eq!(skipped(end, &after), 64);
        assert_eq!(skipped(end, &before), 0);
    }

    #[test]
    fn end_quarantine_lists_younger_quarantines() {
        for (keys, ms, expected) in [
            (0, None, "ended quarantines older than 1 h on 1 of 1 nodes"),
            (12, None, "still denies 12 keys or slots\nrun this again"),
            (1, Some(60_000), "still denies all keys for up to 1 min"),
        ] {
            let mut after = healthy(1);
            let status = status_mut(&mut after[0]);
            status.quarantined_keys = keys;
            status.quarantine_ms = ms;
            let output = EndQuarantineOutput::new(HOUR_MS, vec![ack(1)], &after, 0);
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
            let output = EndQuarantineOutput::new(HOUR_MS, acks, &after, 0);
            assert!(!output.is_complete());
            let text = output.to_plain_text(None);
            let expected = "on 1 of 2 nodes\nfailed on 10.0.0.99:7400: timeout\nrun this again";
            assert!(text.contains(expected), "{text}");
        }
    }
}
