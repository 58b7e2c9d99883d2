//! `node`: drains, resumes, reweights and removes nodes.

mod drain;
mod ok_to_stop;
mod remove;

use std::net::IpAddr;
use std::time::Duration;

use clap::Subcommand;
use drain::{DrainGoal, DrainOutcome};
use ratelimit_client::admin::{Admin, NodeCommand, RingStatus};
use ratelimit_config::parse_duration;
use ratelimit_presentation::cli::progress::clear_status;
use remove::Removal;
use serde::Serialize;

use crate::cluster::{ClusterPoller, find_member, with_cluster};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{DisplayNodeId, plural};
use crate::output::{self, Output, Page, Render};
use crate::prompt::confirm;
use crate::target::{resolve_node, with_member};

const HELP: &str = "\
Examples:
  ratelimitctl node drain --node limits-2.example:7400
  ratelimitctl node resume --node 3f2a
  ratelimitctl node weight 2 --node 3f2a
  ratelimitctl node ok-to-stop --wait 10min --node 3f2a
  ratelimitctl node leave --node 3f2a
  ratelimitctl node remove 3f2a

Name a node by its address or by the first characters of its ID. `ring` shows both.

Requires an admin certificate.";

const REVOCATION_ADVICE: &str = "\
Its certificates still give full access to the cluster. If its machine could be in the wrong hands, \
revoke its node.pem and any admin.pem with `ratelimitctl certs revoke FILE --ca DIR`. If other nodes \
share them, first renew them on all of those nodes, and revoke the old copies in DIR/issued.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct NodeArgs {
    #[command(subcommand)]
    command: NodeSubcommand,
}

#[derive(Debug, Subcommand)]
enum NodeSubcommand {
    /// Move a node's keys to other nodes, for example before maintenance
    ///
    /// No counts are lost. The drained node still accepts checks, and forwards them to the other
    /// nodes. It owns no keys until you resume or restart it. The command waits until all of the
    /// keys have moved.
    Drain {
        #[command(flatten)]
        target: TargetNode,
        /// Return without waiting for the keys to move
        #[arg(long)]
        no_wait: bool,
    },
    /// Let a drained or leaving node own keys again
    Resume(TargetNode),
    /// Tell a node that its clock is right
    ///
    /// A node stops trusting its clock when the time jumps, and its calendar quotas are then
    /// unavailable. In a cluster, the other nodes confirm the new time. Use this command for a node
    /// that has no other nodes to ask.
    ///
    /// If the clock was ahead before you corrected it, the node may have counted permits towards a
    /// future period. After this command, those permits count towards the current period instead.
    ///
    /// Check the clock before you confirm it. If you confirm a clock that is behind, quotas reset
    /// too early.
    ConfirmClock(TargetNode),
    /// Check whether a running node can be stopped safely
    ///
    /// The command exits with 0 if every key would still have a majority of its replicas without
    /// this node. It also exits with 0 if the cluster does not replicate its keys. Otherwise it
    /// exits with 1. That includes the times when another node is catching up, taking over keys or
    /// shutting down.
    ///
    /// The answer assumes that all other nodes keep running, and the command does not prevent
    /// anyone from stopping them. So check and stop one node at a time.
    OkToStop {
        #[command(flatten)]
        target: TargetNode,
        /// How long to wait for other nodes to come back and catch up
        #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration)]
        wait: Duration,
    },
    /// Take a running node out of the cluster
    ///
    /// No counts are lost, because the node first hands all of its data to other nodes. The command
    /// waits until they have it. Then shut the node down for good. If you restart it, it joins the
    /// cluster again.
    Leave {
        #[command(flatten)]
        target: TargetNode,
        /// Return without waiting for the data to move
        #[arg(long)]
        no_wait: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Change how many keys a node owns, until it restarts
    Weight {
        /// New weight, from 1 to 16
        ///
        /// A node of weight 2 owns about twice as many keys as a node of weight 1.
        #[arg(value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
        weight: u32,
        #[command(flatten)]
        target: TargetNode,
    },
    /// Remove a node that has failed for good, even if that loses counts
    ///
    /// Use this command only for a node that will never return. To take out a running node, use
    /// `leave`. The command refuses to remove a node that responds, or that another node can still
    /// reach. If a removed node does return, it stops granting permits as soon as it learns that it
    /// was removed.
    ///
    /// Keys are stored in groups called slots. A slot that still has a majority of its replicas
    /// loses nothing. Any other slot restarts from the copy that is left. If no copy is left, the
    /// slot restarts empty, and its keys lose their overrides too. The command refuses to risk that
    /// unless you pass --accept-data-loss. With one replica, or with only two nodes that have never
    /// had a third, the node has the only copy of its slots.
    ///
    /// The keys of every restarted slot are quarantined, so that the lost counts cannot let them
    /// exceed a limit. The quarantine lasts for one window of the limit, or until the end of the
    /// period for a calendar quota. During that time, the policy's `on_failure` setting decides
    /// whether checks fail or are allowed.
    ///
    /// The command waits until those slots have restarted, which requires all other nodes to be up.
    /// If it cannot finish, it says what is left to do.
    Remove(RemoveArgs),
}

#[derive(Debug, clap::Args)]
struct RemoveArgs {
    /// Address of the failed node, or the first characters of its ID
    node: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Remove the node even if the remaining nodes have too few copies of some keys
    ///
    /// Those keys can lose their counts, overrides and blocks. If the node is in fact still running,
    /// they can also exceed their limits.
    #[arg(long)]
    accept_data_loss: bool,
    /// Remove the node even if others can still reach it, as long as the node that you contact
    /// cannot. This implies --yes and --accept-data-loss
    #[arg(long)]
    force: bool,
}

impl NodeArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let result = match self.command {
            NodeSubcommand::Drain { target, no_wait } => {
                let drain = async |admin: &Admin, ring: &RingStatus| {
                    drain::check_other_node_exists(ring)?;
                    hand_off_slots(admin, ring, DrainGoal::Drained, no_wait).await
                };
                target.with_admin(connector, drain).await?
            }
            NodeSubcommand::Leave {
                target,
                no_wait,
                yes,
            } => {
                let leave = async |admin: &Admin, ring: &RingStatus| {
                    drain::check_other_node_exists(ring)?;
                    let node = DisplayNodeId(ring.node);
                    let address = own_address(ring).unwrap_or("?");
                    let question = format!(
                        "{node} at {address} will hand off all its slots and leave the cluster. \
                         Continue?"
                    );
                    confirm(&question, yes).await?;
                    hand_off_slots(admin, ring, DrainGoal::Left, no_wait).await
                };
                target.with_admin(connector, leave).await?
            }
            NodeSubcommand::OkToStop { target, wait } => {
                check_ok_to_stop(connector, &target, wait).await?
            }
            NodeSubcommand::Resume(target) => {
                let node = target.send(connector, NodeCommand::Resume).await?;
                NodeOutput::done(node, "may take slots again")
            }
            NodeSubcommand::ConfirmClock(target) => {
                let node = target.send(connector, NodeCommand::ConfirmClock).await?;
                NodeOutput::done(node, "trusts its wall clock")
            }
            NodeSubcommand::Weight { weight, target } => {
                let node = target.send(connector, NodeCommand::Weight(weight)).await?;
                NodeOutput::done(
                    node,
                    &format!("now has weight {weight}; slots will rebalance"),
                )
            }
            NodeSubcommand::Remove(args) => {
                let remove = async |admin: &Admin| remove(connector, admin, &args).await;
                // The node waits for slots to recover, so use the longer timeout of the catalog.
                connector.with_catalog(remove).await?
            }
        };
        output.print(&result)?;
        Ok(result.exit)
    }
}

async fn check_ok_to_stop(
    connector: &Connector,
    target: &TargetNode,
    timeout: Duration,
) -> Result<NodeOutput, CliError> {
    let own_id = async |_: &Admin, ring: &RingStatus| Ok(DisplayNodeId(ring.node));
    let ask = async || target.with_admin(connector, own_id).await;
    let node = ok_to_stop::identify(ask, timeout).await?;

    let wait = async |cluster: &mut ClusterPoller| ok_to_stop::wait(cluster, node, timeout).await;
    let obstacle = with_cluster(connector, wait).await;
    clear_status();
    Ok(match obstacle? {
        None => NodeOutput::done(node, "can be stopped"),
        Some(reason) => NodeOutput {
            node,
            done: false,
            slots: None,
            message: format!("must keep running: {reason}; see `ratelimitctl status`"),
            exit: Exit::Negative,
        },
    })
}

/// Makes the node that reported `ring` leave the cluster. Fails unless it has left in the end.
pub(super) async fn leave(admin: &Admin, ring: &RingStatus) -> Result<(), CliError> {
    let outcome = hand_off_slots(admin, ring, DrainGoal::Left, false).await?;
    if outcome.done {
        return Ok(());
    }
    let message = format!("{} {}", outcome.node, outcome.message);
    Err(CliError::message(outcome.exit, message))
}

async fn hand_off_slots(
    admin: &Admin,
    ring: &RingStatus,
    goal: DrainGoal,
    no_wait: bool,
) -> Result<NodeOutput, CliError> {
    admin.node_command(goal.command()).await?;
    let node = DisplayNodeId(ring.node);
    let pending = |slots, message, exit| NodeOutput {
        node,
        done: false,
        slots: Some(slots),
        message,
        exit,
    };
    if no_wait {
        let message = format!(
            "is handing off {}; `ratelimitctl ring` shows the progress",
            plural(ring.owned(), "slot")
        );
        return Ok(pending(ring.owned(), message, Exit::Success));
    }

    let outcome = drain::wait(async || admin.ring().await, ring.owned(), goal).await?;
    Ok(match outcome {
        DrainOutcome::Done => NodeOutput {
            slots: Some(0),
            ..NodeOutput::done(node, &format!("{goal}: it owns no slots"))
        },
        DrainOutcome::Stalled { slots: 0 } => {
            let message = "owns no slots, but some of its replicas have not been rebuilt elsewhere \
                           yet; keep it running until `ratelimitctl ring` shows that it has left";
            pending(0, message.to_owned(), Exit::Negative)
        }
        DrainOutcome::Stalled { slots } => {
            let message = format!(
                "still owns {}, and the hand-off has stalled; see `ratelimitctl ring`",
                plural(slots, "slot")
            );
            pending(slots, message, Exit::Negative)
        }
    })
}

async fn remove(
    connector: &Connector,
    admin: &Admin,
    args: &RemoveArgs,
) -> Result<NodeOutput, CliError> {
    let ring = admin.ring().await?;
    let member = resolve_node(&ring, &args.node)?;
    let poll = async |cluster: &mut ClusterPoller| Ok(cluster.poll_with_full_timeout().await?);
    let replies = with_cluster(connector, poll).await?;
    let removal = Removal::new(&ring, member, &replies);
    removal.check(args.force)?;
    if !args.force && !args.accept_data_loss {
        removal.check_copies()?;
    }

    // Printed separately, so that it also appears with --yes.
    if let Some(warning) = removal.replica_warning() {
        output::eprint_line(&warning);
    }
    confirm(&removal.question(), args.yes || args.force).await?;

    let node = member.node;
    admin.node_command(NodeCommand::Remove { node }).await?;
    let message = format!(
        "was removed. {}\n{REVOCATION_ADVICE}",
        removal.consequence()
    );
    Ok(NodeOutput::done(DisplayNodeId(node), &message))
}

#[derive(Debug, clap::Args)]
struct TargetNode {
    /// Address of the node, or the first characters of its ID
    ///
    /// By default, the command applies to the endpoint that it connects to. That endpoint must be
    /// an IP address, localhost or the node's advertised address, because any other name could
    /// stand for several nodes.
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl TargetNode {
    async fn send(
        &self,
        connector: &Connector,
        command: NodeCommand,
    ) -> Result<DisplayNodeId, CliError> {
        self.with_admin(connector, async |admin, ring| {
            admin.node_command(command).await?;
            Ok(DisplayNodeId(ring.node))
        })
        .await
    }

    /// Runs `f` with a connection to the selected node and that node's view of the ring.
    async fn with_admin<T>(
        &self,
        connector: &Connector,
        f: impl AsyncFnOnce(&Admin, &RingStatus) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        if let Some(name) = &self.node {
            return with_member(connector, name, f).await;
        }

        // These commands change a node, so they must not act on whichever one responds first.
        let ambiguous = |message: String| {
            CliError::message(Exit::Usage, message).hint("select the node with --node")
        };
        let endpoints = connector.endpoints()?;
        let [endpoint] = endpoints.as_slice() else {
            return Err(ambiguous("several endpoints were given".to_owned()));
        };
        let check_and_run = async |admin: &Admin| {
            let ring = admin.ring().await?;
            if ring.nodes.len() > 1 && !identifies_one_node(endpoint, own_address(&ring)) {
                return Err(ambiguous(format!("{endpoint} may resolve to any node")));
            }
            f(admin, &ring).await
        };
        connector.with_admin(check_and_run).await
    }
}

/// Returns whether `endpoint` always reaches the same node. A host name other than the node's
/// advertised one may be shared by all nodes.
fn identifies_one_node(endpoint: &str, advertised: Option<&str>) -> bool {
    let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok() || advertised == Some(endpoint)
}

fn own_address(ring: &RingStatus) -> Option<&str> {
    Some(&find_member(ring, DisplayNodeId(ring.node))?.address)
}

#[derive(Debug, Serialize)]
struct NodeOutput {
    node: DisplayNodeId,
    done: bool,
    /// For `drain` and `leave`, the number of slots that the node still owns.
    slots: Option<u32>,
    /// Follows the node's ID in the text output.
    #[serde(skip)]
    message: String,
    #[serde(skip)]
    exit: Exit,
}

impl NodeOutput {
    fn done(node: DisplayNodeId, message: &str) -> Self {
        Self {
            node,
            done: true,
            slots: None,
            message: message.to_owned(),
            exit: Exit::Success,
        }
    }
}

impl Render for NodeOutput {
    fn render(&self, page: &mut Page) {
        page.line(&format!("{} {}", self.node, self.message));
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_shared_host_name_does_not_identify_a_node() {
        let advertised = Some("limits-1.example:7400");
        for (endpoint, expected) in [
            ("127.0.0.1:7400", true),
            ("[::1]:7400", true),
            ("localhost:7400", true),
            ("limits-1.example:7400", true),
            ("limits.example:7400", false),
        ] {
            assert_eq!(
                identifies_one_node(endpoint, advertised),
                expected,
                "{endpoint}"
            );
        }
    }
}
