//! The command line of `node`.

use std::net::IpAddr;

use clap::Subcommand;
use distributed_rate_limiter::client::{Admin, NodeCommand, RingStatus};
use serde::Serialize;

use super::drain;
use super::remove::{Loss, question, too_few_left};
use crate::ask::confirm;
use crate::cluster::{Cluster, find_node, id, short};
use crate::nodes::{self, ANSWER_WAIT, Nodes};
use crate::outcome::{Exit, Failure};
use crate::output::{self, Output, Page, View};

const EXAMPLES: &str = "\
Examples:
  ratelimitctl node drain --node limits-2.example:7400
  ratelimitctl node resume --node 3f2a
  ratelimitctl node weight 2 --node 3f2a
  ratelimitctl node leave --node 3f2a
  ratelimitctl node remove 3f2a

A node is named by its address or by the beginning of its id, as `ring` shows them. It needs an
admin's certificate.";

/// Arguments of `node`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Give all slots of a node to the others, before it is worked on; it goes on passing checks on
    ///
    /// No count is lost. The node takes no slots until it is resumed or restarted. The command waits
    /// until the node owns none.
    Drain {
        #[command(flatten)]
        which: Which,
        /// Do not wait until it is done
        #[arg(long)]
        no_wait: bool,
    },
    /// Let a drained node take slots again
    Resume {
        #[command(flatten)]
        which: Which,
    },
    /// Give all slots of a node to the others and take it out of the cluster for good
    ///
    /// No count is lost. The command waits until other nodes hold all that it held; then turn it off for
    /// good, for if it is started again it takes part again.
    Leave {
        #[command(flatten)]
        which: Which,
        /// Do not wait until it is done
        #[arg(long)]
        no_wait: bool,
        /// Do not ask
        #[arg(long)]
        yes: bool,
    },
    /// Change a node's share of the slots against the others'
    Weight {
        /// Its weight, 1 to 16; a node of weight 2 owns twice as many slots as one of weight 1
        #[arg(value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
        weight: u32,
        #[command(flatten)]
        which: Which,
    },
    /// Give up a node that is gone for good, and the counts that only it had
    ///
    /// Only for a node that will never be back. Slots that others hold too lose nothing. Those that only
    /// it held start empty at the others, and every key in them is denied (or what `on_failure` says)
    /// until one window has passed, so that no limit is exceeded. If it still runs somewhere, stop it first: one that answers, or that any node sees, is
    /// not removed. If it comes back, it grants nothing any more as soon as it hears of its removal.
    Remove {
        /// The node that is gone
        node: String,
        /// Do not ask
        #[arg(long)]
        yes: bool,
        /// Do not ask, and remove it although it answers, or another node sees it
        #[arg(long)]
        force: bool,
    },
}

/// Which node is meant.
#[derive(Debug, clap::Args)]
struct Which {
    /// Address of the node, or the beginning of its id [default: the endpoint, if it leads to one node]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

/// Runs `node`.
pub(crate) fn run(args: &Args, nodes: &Nodes, output: Output) -> Result<Exit, Failure> {
    let (done, exit) = nodes::wait_for(carry_out(&args.action, nodes))?;
    output.show(&done)?;
    Ok(exit)
}

async fn carry_out(action: &Action, nodes: &Nodes) -> Result<(Outcome, Exit), Failure> {
    match action {
        Action::Drain { which, no_wait } => {
            let (admin, ring) = which.find(nodes).await?;
            drain::possible(&ring)?;
            admin.node_command(NodeCommand::Drain).await?;
            let look = async || admin.ring().await;
            let owns = drain::wait(look, &ring, *no_wait, drain::Until::Drained).await?;
            Ok(Outcome::draining(&ring, "drained", owns))
        }
        Action::Leave {
            which,
            no_wait,
            yes,
        } => {
            let (admin, ring) = which.find(nodes).await?;
            drain::possible(&ring)?;
            let question = format!(
                "{} will give all its slots to the others and leave for good. Go on?",
                described(&ring)
            );
            confirm(&question, *yes, "--yes").await?;
            admin.node_command(NodeCommand::Leave).await?;
            let look = async || admin.ring().await;
            let owns = drain::wait(look, &ring, *no_wait, drain::Until::Gone).await?;
            Ok(Outcome::draining(&ring, "left", owns))
        }
        Action::Resume { which } => {
            let (admin, ring) = which.find(nodes).await?;
            admin.node_command(NodeCommand::Resume).await?;
            Ok((Outcome::at_once(ring.node, "takes slots again"), Exit::Ok))
        }
        Action::Weight { weight, which } => {
            let (admin, ring) = which.find(nodes).await?;
            admin.node_command(NodeCommand::Weight(*weight)).await?;
            let now = format!("has weight {weight}; slots move to fit it");
            Ok((Outcome::at_once(ring.node, &now), Exit::Ok))
        }
        Action::Remove { node, yes, force } => {
            let admin = nodes.admin().await?;
            let ring = admin.ring().await?;
            let gone = find_node(&ring, node)?;
            let seen = Cluster::new(nodes).ask().await?;
            let question = question(&ring, gone, &seen, *force)?;
            // Also to who is not asked.
            if let Some(warning) = too_few_left(&ring, gone) {
                output::say(&warning);
            }
            confirm(&question, *yes || *force, "--yes").await?;
            let node = gone.node;
            admin.node_command(NodeCommand::Remove { node }).await?;
            let now = match Loss::of(&ring, gone) {
                Loss::Nothing => "is removed; it had no slot",
                Loss::Replicas => "is removed; other nodes hold what it held",
                Loss::Perhaps(_) => {
                    "is removed; slots that enough other nodes hold keep their counts, all others start \
                     empty and are denied for one window"
                }
                Loss::Counts(_) => {
                    "is removed; its slots go to the others, empty and in quarantine"
                }
            };
            Ok((Outcome::at_once(node, now), Exit::Ok))
        }
    }
}

impl Which {
    /// A connection to the node, and how it sees the cluster.
    async fn find(&self, nodes: &Nodes) -> Result<(Admin, RingStatus), Failure> {
        let Some(name) = &self.node else {
            if nodes.endpoints().len() > 1 {
                let several = anyhow::anyhow!(
                    "several endpoints are named, and it is not said which node is meant"
                );
                return Err(Failure::usage(several).hint("say it with --node"));
            }
            let admin = nodes.admin().await?;
            let ring = admin.ring().await?;
            let own = own_address(&ring);
            let strange = nodes.endpoints().iter().find(|it| !is_of_one(it, own));
            if let Some(endpoint) = strange.filter(|_| ring.nodes.len() > 1) {
                let any = anyhow::anyhow!("{endpoint} may lead to any node of the cluster");
                return Err(Failure::usage(any).hint("say with --node which one is meant"));
            }
            return Ok((admin, ring));
        };
        let asked = nodes.admin().await?;
        let ring = asked.ring().await?;
        let found = find_node(&ring, name)?;
        if found.node == ring.node {
            return Ok((asked, ring));
        }
        let admin = nodes.admin_at(&found.address, ANSWER_WAIT).await?;
        let own = admin.ring().await?;
        if own.node == found.node {
            return Ok((admin, own));
        }
        let (other, wanted) = (short(own.node), short(found.node));
        let message = format!("{other} answers at {}, not {wanted}", found.address);
        Err(Failure::new(Exit::Unreachable, anyhow::anyhow!(message)))
    }
}

/// Whether an endpoint leads to one node, whoever asks and whenever: it is an address, or the name that
/// the node has for itself. Another name may be that of all nodes.
fn is_of_one(endpoint: &str, own_address: Option<&str>) -> bool {
    let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok() || own_address == Some(endpoint)
}

/// Where the node that gave this answer says that it is reached.
fn own_address(ring: &RingStatus) -> Option<&str> {
    let own = ring.nodes.iter().find(|node| node.node == ring.node);
    own.map(|own| own.address.as_str())
}

/// A node's id and address, for people.
pub(super) fn described(ring: &RingStatus) -> String {
    match own_address(ring) {
        Some(address) => format!("{} at {address}", short(ring.node)),
        None => short(ring.node),
    }
}

/// What was done.
#[derive(Debug, Serialize)]
struct Outcome {
    node: String,
    done: bool,
    /// Slots that it still owns, if that matters.
    slots: Option<u32>,
    #[serde(skip)]
    text: String,
}

impl Outcome {
    fn at_once(node: u128, now: &str) -> Self {
        Self {
            node: id(node),
            done: true,
            slots: None,
            text: format!("{} {now}", short(node)),
        }
    }

    fn draining(ring: &RingStatus, word: &str, end: drain::End) -> (Self, Exit) {
        let node = short(ring.node);
        let (done, slots, text, exit) = match end {
            drain::End::Done => (true, 0, format!("{node} {word}: it owns nothing"), Exit::Ok),
            drain::End::NotAwaited { slots } => {
                let text = format!(
                    "{node} begins to give its {slots} slots away; `ratelimitctl ring` shows how far it is"
                );
                (false, slots, text, Exit::Ok)
            }
            drain::End::Stuck { slots: 0 } => {
                let text = format!(
                    "{node} owns nothing any more, but holds copies that other nodes have not made yet; let \
                     it run until `ratelimitctl ring` shows that it has left"
                );
                (false, 0, text, Exit::Denied)
            }
            drain::End::Stuck { slots } => {
                let text = format!(
                    "{node} still owns {slots} slots, and nothing has moved for a while; \
                     `ratelimitctl ring` shows what is wrong"
                );
                (false, slots, text, Exit::Denied)
            }
        };
        let node = id(ring.node);
        let done = Self {
            node,
            done,
            slots: Some(slots),
            text,
        };
        (done, exit)
    }
}

impl View for Outcome {
    fn page(&self, page: &mut Page) {
        page.line(&self.text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_may_be_that_of_all_nodes_means_none_of_them() {
        let own = Some("limits-1.example:7400");
        for (endpoint, is_one) in [
            ("127.0.0.1:7400", true),
            ("[::1]:7400", true),
            ("localhost:7400", true),
            ("limits-1.example:7400", true),
            ("limits.example:7400", false),
        ] {
            assert_eq!(is_of_one(endpoint, own), is_one, "{endpoint}");
        }
    }
}
