//! The command line of `policy`.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use distributed_rate_limiter::client::{ActivePolicies, Admin};
use distributed_rate_limiter::config;
use distributed_rate_limiter::policy::PolicySet;
use tokio::time::sleep;

use super::difference::difference;
use super::shown::{InForce, Shown};
use crate::ask::confirm;
use crate::cluster::{Cluster, NodeLine, Picture, Seen, has_gone, policies_id, short};
use crate::nodes::{self, Nodes};
use crate::outcome::{Exit, Failure};
use crate::output::{self, Output, Page, View as _};

const EXAMPLES: &str = "\
Examples:
  ratelimitctl policy show >before.toml
  ratelimitctl policy diff limits.toml
  ratelimitctl policy apply limits.toml
  ratelimitctl policy apply limits.toml --yes
  ratelimitctl policy apply before.toml

In a cluster of several nodes the applied set is in force on all of them, whatever the file of each
says; on a node that is alone it is until the node's own file changes, or the node restarts. `policies`
lists what is in force. The exit code of `diff` is 1 if there is a difference. It needs an admin's
certificate.";

/// Longest file that is sent.
const FILE_BYTES_MAX: u64 = 1024 * 1024 - 1024;

/// Looks at whether all nodes have the new set, and the time between two.
const SPREAD_LOOKS: usize = 10;
const SPREAD_WAIT: Duration = Duration::from_millis(300);

/// Arguments of `policy`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print the policies in force as a file that can be applied again
    Show,
    /// Show what a file would change
    Diff {
        /// Policies, as in a limits.toml
        file: PathBuf,
    },
    /// Put a file in force on the whole cluster
    Apply {
        /// Policies, as in a limits.toml
        file: PathBuf,
        /// Do not ask
        #[arg(long)]
        yes: bool,
    },
}

/// Runs `policy`.
pub(crate) fn run(args: &Args, nodes: &Nodes, output: Output) -> Result<Exit, Failure> {
    match &args.action {
        Action::Show => show(nodes, output),
        Action::Diff { file } => diff(file, nodes, output),
        Action::Apply { file, yes } => apply(file, *yes, nodes, output),
    }
}

fn in_force(nodes: &Nodes) -> Result<ActivePolicies, Failure> {
    nodes::wait_for(async { Ok(nodes.admin().await?.policy_file().await?) })
}

fn show(nodes: &Nodes, output: Output) -> Result<Exit, Failure> {
    let set = in_force(nodes)?;
    output.show(&InForce {
        version: set.version,
        policies: policies_id(set.hash),
        text: set.text,
    })?;
    Ok(Exit::Ok)
}

fn diff(file: &Path, nodes: &Nodes, output: Output) -> Result<Exit, Failure> {
    let next = Next::read(file)?;
    let in_force = in_force(nodes)?;
    let shown = next.against(&in_force)?;
    output.show(&shown)?;
    Ok(if shown.changes.is_empty() {
        Exit::Ok
    } else {
        Exit::Denied
    })
}

fn apply(file: &Path, yes: bool, nodes: &Nodes, output: Output) -> Result<Exit, Failure> {
    let next = Next::read(file)?;
    let shown = nodes::wait_for(async {
        let admin = nodes.admin().await?;
        let in_force = admin.policy_file().await?;
        let mut shown = next.against(&in_force)?;
        if shown.changes.is_empty() {
            return Ok(shown);
        }
        if !yes {
            // The question below is about this, whatever the form of the result is.
            let mut page = Page::new(false, None);
            shown.page(&mut page);
            output::say(page.text().trim_end());
            shown.told = true;
        }
        confirm("Put this in force on the whole cluster?", yes, "--yes").await?;
        // Others may have applied a set while the person was thinking.
        let applied = admin.replace_policies(&in_force, &next.text).await?;
        let missing = missing(nodes, &applied).await;
        // It is applied; that the node does not answer now is no reason to call it failed.
        if let Ok(in_force) = admin.policy_file().await {
            check_kept(&applied, &in_force)?;
        }
        if !missing.is_empty() {
            output::say(&format!(
                "note: not yet on {}; they take it as soon as they hear of it",
                missing.join(", ")
            ));
        }
        if is_for_now(&admin).await {
            output::say(
                "note: the node is alone, and its own policy file says something else: that takes the \
                 place of this when the node restarts or the file changes, so change the file too",
            );
        }
        shown.applied = true;
        (shown.version, shown.policies) = (applied.version, policies_id(applied.hash));
        Ok(shown)
    })?;
    output.show(&shown)?;
    Ok(Exit::Ok)
}

/// Fails if the node has taken another set since: of two that are applied to two nodes at the same moment
/// one wins on all, and neither node knows at first.
fn check_kept(applied: &ActivePolicies, in_force: &ActivePolicies) -> Result<(), Failure> {
    let of = |set: &ActivePolicies| (set.version, set.hash);
    if of(in_force) == of(applied) {
        return Ok(());
    }
    let version = in_force.version;
    let lost =
        anyhow::anyhow!("another set was applied meanwhile, and is in force as version {version}");
    Err(Failure::new(Exit::Refused, lost).hint("`policy diff` shows what yours would change in it"))
}

/// Whether what was applied holds only until the node restarts: one that is alone then follows its file.
async fn is_for_now(admin: &Admin) -> bool {
    let (Ok(status), Ok(ring)) = (admin.status().await, admin.ring().await) else {
        return false;
    };
    let members = ring.nodes.iter().filter(|it| !has_gone(it.state.as_str()));
    status.policy_file_differs && members.count() == 1
}

/// The nodes that do not have this set even after a while. Who does not answer is not waited for.
async fn missing(nodes: &Nodes, applied: &ActivePolicies) -> Vec<String> {
    let mut cluster = Cluster::new(nodes);
    let mut missing = Vec::new();
    for _ in 0..SPREAD_LOOKS {
        // It is applied; that somebody cannot be asked is no reason to call it failed.
        let Ok(seen) = cluster.ask().await else {
            return Vec::new();
        };
        let (lacking, any_answers) = without(&seen, applied.hash);
        missing = lacking;
        if !any_answers {
            break;
        }
        sleep(SPREAD_WAIT).await;
    }
    missing
}

/// The nodes that do not have the set of this hash, and whether any of them answers.
fn without(seen: &[Seen], hash: u64) -> (Vec<String>, bool) {
    let nodes = Picture::of(seen).nodes.into_iter();
    let nodes: Vec<NodeLine> = nodes.filter(|it| it.policies != hash).collect();
    let name = |it: &NodeLine| {
        let silent = if it.own.is_some() {
            ""
        } else {
            " (does not answer)"
        };
        format!("{}{silent}", short(it.node))
    };
    let any_answers = nodes.iter().any(|it| it.own.is_some());
    (nodes.iter().map(name).collect(), any_answers)
}

/// The file that is to be in force.
#[derive(Debug)]
struct Next {
    text: String,
    set: PolicySet,
}

impl Next {
    fn read(file: &Path) -> Result<Self, Failure> {
        let name = file.display().to_string();
        let mut text = String::new();
        let read = File::open(file)
            .and_then(|opened| opened.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
        let bytes = read.map_err(|error| {
            Failure::usage(anyhow::Error::new(error).context(format!("cannot read {name}")))
        })?;
        if u64::try_from(bytes).unwrap_or(u64::MAX) > FILE_BYTES_MAX {
            let long = anyhow::anyhow!("{name} has more than {FILE_BYTES_MAX} bytes");
            return Err(Failure::usage(long).hint("a cluster takes no longer policy set"));
        }
        let checked = config::PolicyFile::parse(&name, &text).map_err(Failure::usage)?;
        for warning in &checked.warnings {
            output::say(&warning.to_string());
        }
        let set = checked.value;
        Ok(Self { text, set })
    }

    fn against(&self, in_force: &ActivePolicies) -> Result<Shown, Failure> {
        let now =
            config::PolicyFile::parse("the set in force", &in_force.text).map_err(|error| {
                Failure::internal(error)
                    .hint("the node may be of a later version than this program")
            })?;
        Ok(Shown {
            version: in_force.version,
            policies: policies_id(in_force.hash),
            applied: false,
            told: false,
            changes: difference(&now.value, &self.set),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::{change, healthy};

    #[test]
    fn nodes_that_lack_the_set_are_named_also_if_they_do_not_answer() {
        let mut all = healthy(3);
        let new = 7;
        for place in 0..2 {
            change(&mut all, place, |ring| ring.nodes[0].policies = new);
        }
        all[2].answer = Err("silence".into());
        let silent = "00000003 (does not answer)".to_owned();
        let both = vec!["00000002".to_owned(), silent.clone()];
        assert_eq!(without(&all, new), (both, true));
        for place in 0..2 {
            change(&mut all, place, |ring| ring.nodes[1].policies = new);
        }
        assert_eq!(without(&all, new), (vec![silent], false));
    }

    #[test]
    fn who_has_lost_against_another_operator_is_told_so() {
        let set = |version, hash| {
            let mut set = ActivePolicies::default();
            set.version = version;
            set.hash = hash;
            set
        };
        let applied = set(5, 7);
        assert!(check_kept(&applied, &set(5, 7)).is_ok());
        for other in [set(5, 8), set(6, 1)] {
            let lost = check_kept(&applied, &other).unwrap_err().reason();
            assert!(lost.contains("another set was applied"), "{lost}");
        }
    }
}
