//! `policy`: reads and changes the cluster's policy set, and helps to write one.

mod diff;
mod history;
mod import;
mod list;
mod replay;
mod version_line;

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Subcommand;
use diff::{ChangeKind, PolicyChange};
use ratelimit_client::Error;
use ratelimit_client::admin::{ActivePolicies, Admin, PolicyTag};
use ratelimit_config::{MAX_POLICY_TEXT_BYTES, PolicyFile};
use ratelimit_core::policy::PolicySet;
use ratelimit_core::text;
use ratelimit_presentation::overview::nodes_with_differing_file;
use serde::Serialize;
use tokio::time::sleep;

use crate::cluster::{ClusterPoller, ClusterSnapshot, NodeReply, with_cluster};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{DisplayNodeId, PolicyHash, join};
use crate::output::{self, BOLD, GREEN, Output, Page, RED, Render};
use crate::prompt::confirm;

const HELP: &str = "\
Examples:
  ratelimitctl policy list
  ratelimitctl policy show >limits.toml
  ratelimitctl policy diff limits.toml
  ratelimitctl policy apply limits.toml
  ratelimitctl policy apply limits.toml --yes
  ratelimitctl policy history
  ratelimitctl policy diff 6 7
  ratelimitctl policy rollback 6
  ratelimitctl policy replay access.log --limit 30/hour

To change the policies, save them to a file with `show`, edit the file, and `apply` it. Each \
change creates a new version, which stays active when the nodes restart.

A node that runs with `follow_policies` applies its own policy file whenever that file changes, \
which replaces what you have applied. `ratelimitd start` and `ratelimitd dev` work this way. If \
you have such nodes, make the same change in their policy file.

`replay` and `import` do not contact a node. The other commands require an admin certificate.";

const PROPAGATION_POLLS: usize = 10;
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The text output lists this many details per policy, and of the others only the warnings.
const MAX_DETAILS: usize = 20;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct PolicyArgs {
    #[command(subcommand)]
    command: PolicyCommand,
}

#[derive(Debug, Subcommand)]
enum PolicyCommand {
    /// List the active policies
    #[command(after_help = list::HELP)]
    List,
    /// Print the active policies in the format of limits.toml
    Show {
        /// Print this version instead of the active one. `history` lists the versions
        #[arg(id = "number", value_name = "VERSION")]
        version: Option<u64>,
    },
    /// List the last 20 versions, with who applied them and when
    History,
    /// Show what would change if you applied a file or a version
    ///
    /// The command exits with 1 if there are differences.
    Diff {
        /// Policy file, or the number of a version from `history`
        #[arg(value_name = "FILE|VERSION")]
        first: PathBuf,
        /// Second file or version
        ///
        /// If you give one, the command shows the changes from the first argument to the second,
        /// and ignores the active policies.
        #[arg(value_name = "FILE|VERSION")]
        second: Option<PathBuf>,
    },
    /// Replace the policies of the whole cluster with those in a file
    ///
    /// If the file came from `policy show`, its first line records the version that was active
    /// then. The command refuses the file if someone has changed the policies since, because
    /// applying it would undo their change. After a successful change, the command updates that
    /// line, so that you can keep editing the file.
    ///
    /// The cluster refuses a file with which an admin's overrides or blocks would stop applying, such
    /// as one that renames a tier in use. The error says how to move or delete them. It also refuses
    /// a file that gives keys a fresh budget: one with a new `ipv6_prefix`, or without a policy whose
    /// keys have usage under a limit of a day or more.
    Apply(ApplyArgs),
    /// Apply an earlier version again, as a new version
    Rollback {
        /// Number of a version from `history` [default: the version before the active one]
        #[arg(id = "number", value_name = "VERSION")]
        version: Option<u64>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Replay an access log to see what a limit would have denied
    Replay(replay::ReplayArgs),
    /// Convert the configuration of envoyproxy/ratelimit to a limits.toml
    Import(import::ImportArgs),
}

#[derive(Debug, clap::Args)]
struct ApplyArgs {
    /// Policy file, in the format of limits.toml
    file: PathBuf,
    #[command(flatten)]
    consent: Consent,
}

// What the user has agreed to in advance.
#[derive(Debug, Clone, Copy, clap::Args)]
struct Consent {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Make the change even if overrides or blocks stop applying, if keys get a fresh budget, or if
    /// the policies have changed since `policy show` printed the file
    #[arg(long)]
    force: bool,
}

impl PolicyArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        match self.command {
            PolicyCommand::List => return list::run(connector, output).await,
            PolicyCommand::History => return history::run(connector, output).await,
            PolicyCommand::Replay(args) => return args.run(output),
            PolicyCommand::Import(args) => return args.run(output),
            PolicyCommand::Show { version } => {
                let show = async |admin: &Admin| show(admin, version).await;
                output.print(&connector.with_catalog(show).await?)?;
            }
            PolicyCommand::Diff { first, second } => {
                let first = DiffSide::read(&first)?;
                let second = second.as_deref().map(DiffSide::read).transpose()?;
                let compare = async |admin: &Admin| compare(admin, first, second).await;
                let diff = connector.with_catalog(compare).await?;
                output.print(&diff)?;
                return Ok(Exit::success_if(diff.changes.is_empty()));
            }
            PolicyCommand::Apply(args) => {
                let file = LocalPolicies::read(&args.file)?;
                let apply = async |admin: &Admin| apply(connector, admin, &file, &args).await;
                output.print(&connector.with_catalog(apply).await?)?;
            }
            PolicyCommand::Rollback { version, consent } => {
                let roll_back =
                    async |admin: &Admin| roll_back(connector, admin, version, consent).await;
                output.print(&connector.with_catalog(roll_back).await?)?;
            }
        }
        Ok(Exit::Success)
    }
}

async fn show(admin: &Admin, version: Option<u64>) -> Result<ShowOutput, CliError> {
    let shown = match version {
        None => admin.policy_file().await?,
        Some(version) => history::fetch(admin, version).await?,
    };
    Ok(ShowOutput {
        version: shown.version,
        policies: PolicyHash(shown.hash),
        text: version_line::remove(&shown.text),
        file: version_line::insert(&shown, &shown.text),
    })
}

/// An argument of `diff`.
enum DiffSide {
    File(PolicySet),
    Version(u64),
}

impl DiffSide {
    /// A number is a version. A file with such a name can be written as `./7`.
    fn read(argument: &Path) -> Result<Self, CliError> {
        match argument.to_string_lossy().parse() {
            Ok(version) => Ok(Self::Version(version)),
            Err(_) => Ok(Self::File(LocalPolicies::read(argument)?.set)),
        }
    }

    async fn into_set(self, admin: &Admin) -> Result<PolicySet, CliError> {
        match self {
            Self::File(set) => Ok(set),
            Self::Version(version) => parse(&history::fetch(admin, version).await?),
        }
    }
}

async fn compare(
    admin: &Admin,
    first: DiffSide,
    second: Option<DiffSide>,
) -> Result<DiffOutput, CliError> {
    let active = admin.policy_file().await?;
    let first = first.into_set(admin).await?;
    let changes = match second {
        Some(second) => diff::diff(&first, &second.into_set(admin).await?),
        None => diff::diff(&parse(&active)?, &first),
    };
    Ok(DiffOutput::new(&active, changes))
}

/// Parses policies that come from the cluster.
pub(super) fn parse(policies: &ActivePolicies) -> Result<PolicySet, CliError> {
    let name = format!("version {}", policies.version);
    let parsed = PolicyFile::parse_stored(&name, &policies.text).map_err(|error| {
        CliError::internal(error).hint("the node may run a newer version than ratelimitctl")
    })?;
    Ok(parsed.value)
}

async fn apply(
    connector: &Connector,
    admin: &Admin,
    file: &LocalPolicies,
    args: &ApplyArgs,
) -> Result<DiffOutput, CliError> {
    let active = admin.policy_file().await?;
    let changes = diff::diff(&parse(&active)?, &file.set);
    if !args.consent.force && !changes.is_empty() {
        file.check_not_stale(&active)?;
    }

    let text = version_line::remove(&file.text);
    let (applied, diff) = replace(connector, admin, &active, &text, changes, args.consent).await?;
    if diff.applied {
        file.record_version(&applied);
    }
    Ok(diff)
}

async fn roll_back(
    connector: &Connector,
    admin: &Admin,
    version: Option<u64>,
    consent: Consent,
) -> Result<DiffOutput, CliError> {
    let active = admin.policy_file().await?;
    let previous = active.version.saturating_sub(1);
    if version.is_none() && previous == 0 {
        let message = "the policies have never changed, so there is no version to roll back to";
        return Err(CliError::message(Exit::Rejected, message));
    }
    let target = history::fetch(admin, version.unwrap_or(previous)).await?;
    let changes = diff::diff(&parse(&active)?, &parse(&target)?);
    let (_, diff) = replace(connector, admin, &active, &target.text, changes, consent).await?;
    Ok(diff)
}

/// Replaces the `active` policies with `text`, once the user has confirmed the `changes`.
async fn replace(
    connector: &Connector,
    admin: &Admin,
    active: &ActivePolicies,
    text: &str,
    changes: Vec<PolicyChange>,
    Consent { yes, force }: Consent,
) -> Result<(ActivePolicies, DiffOutput), CliError> {
    let diff = DiffOutput::new(active, changes);
    let old = parse(active)?;
    if !diff.changes.is_empty() {
        if !yes {
            output::eprint_line(diff.to_plain_text(None).trim_end());
        }
        confirm("Apply these changes to the whole cluster?", yes).await?;
    }

    // Sent even without changes, because the node's copy may be out of date.
    let applied = if force {
        admin.force_policies(active, text).await
    } else {
        admin.replace_policies(active, text).await
    };
    let applied = applied.map_err(explain_failure)?;
    if applied.version == active.version {
        return Ok((applied, diff));
    }

    // The set is applied, so a failure to query a node no longer fails the command.
    let wait = async |cluster: &mut ClusterPoller| {
        Ok(wait_for_propagation(cluster, PolicyHash(applied.hash)).await)
    };
    let replies = with_cluster(connector, wait).await.unwrap_or_default();

    if let Some(nodes) = nodes_with_differing_file(&ClusterSnapshot::new(&replies), 0) {
        output::eprint_line(&format!(
            "warning: the policy file on {nodes} lacks this change, so the next edit of that file \
             would undo it; make the same change there"
        ));
    }
    note_remaining_blocks(&old, &diff.changes);
    let outdated = outdated_nodes(&replies, PolicyHash(applied.hash));
    if !outdated.is_empty() {
        let names = outdated.iter().map(|node| {
            let suffix = if node.reachable { "" } else { " (unreachable)" };
            format!("{}{suffix}", node.id)
        });
        output::eprint_line(&format!(
            "note: not yet active on {}; they fetch the change from any node that has it",
            join(names, ", ")
        ));
    }

    let diff = DiffOutput {
        applied: true,
        changes_already_shown: !yes,
        ..DiffOutput::new(&applied, diff.changes)
    };
    Ok((applied, diff))
}

/// Says how to lift the blocks that the `old` form of each changed policy may have imposed.
fn note_remaining_blocks(old: &PolicySet, changes: &[PolicyChange]) {
    let changed = changes.iter().filter(|it| it.change == ChangeKind::Changed);
    for name in changed.filter_map(|it| it.policy.as_ref()) {
        if old
            .policies
            .get(name)
            .is_some_and(|it| it.block_for.is_some())
        {
            output::eprint_line(&format!(
                "note: this change lifts no block that `block_for` has imposed under policy \
                 {name}; to lift them, run `ratelimitctl unblock {name} --from-block-for`"
            ));
        }
    }
}

fn explain_failure(error: Error) -> CliError {
    if !error.may_have_counted() {
        return error.into();
    }
    CliError::from(error).hint(
        "the change may have been applied; it is safe to run `policy apply` again, or to \
         roll back to the same version number",
    )
}

/// A node that does not have the applied policies yet.
#[derive(Debug, PartialEq, Eq)]
struct OutdatedNode {
    id: DisplayNodeId,
    reachable: bool,
}

/// Waits briefly until all reachable nodes have the policies, and returns their last replies.
async fn wait_for_propagation(cluster: &mut ClusterPoller, hash: PolicyHash) -> Vec<NodeReply> {
    let mut replies = Vec::new();
    for _ in 0..PROPAGATION_POLLS {
        replies = cluster.poll().await.unwrap_or_default();
        let outdated = outdated_nodes(&replies, hash);
        if !outdated.iter().any(|node| node.reachable) {
            break;
        }
        sleep(PROPAGATION_POLL_INTERVAL).await;
    }
    replies
}

fn outdated_nodes(replies: &[NodeReply], hash: PolicyHash) -> Vec<OutdatedNode> {
    ClusterSnapshot::new(replies)
        .nodes
        .into_iter()
        .filter(|node| node.policies != Some(hash))
        .map(|node| OutdatedNode {
            id: node.id,
            reachable: node.report.is_some(),
        })
        .collect()
}

/// The policy file named on the command line.
#[derive(Debug)]
struct LocalPolicies {
    path: PathBuf,
    text: String,
    set: PolicySet,
}

impl LocalPolicies {
    /// Reads and parses the file, and prints its warnings.
    fn read(path: &Path) -> Result<Self, CliError> {
        let name = path.display().to_string();
        let mut text = String::new();
        File::open(path)
            .and_then(|file| {
                text::decode(file)
                    .take(MAX_POLICY_TEXT_BYTES as u64 + 1)
                    .read_to_string(&mut text)
            })
            .with_context(|| format!("cannot read {name}"))
            .map_err(CliError::usage)?;
        if text.len() > MAX_POLICY_TEXT_BYTES {
            let message =
                format!("{name} exceeds the cluster's limit of {MAX_POLICY_TEXT_BYTES} bytes");
            return Err(CliError::message(Exit::Usage, message));
        }

        let parsed = PolicyFile::parse(&name, &text).map_err(CliError::usage)?;
        for warning in &parsed.warnings {
            output::eprint_line(&warning.to_string());
        }
        Ok(Self {
            path: path.to_owned(),
            text,
            set: parsed.value,
        })
    }

    /// Fails if the file was edited from other policies than the active ones.
    ///
    /// Only the content is compared. If the file is from version 4, and version 6 has reverted
    /// version 5, then applying the file undoes nothing.
    fn check_not_stale(&self, active: &ActivePolicies) -> Result<(), CliError> {
        let Some(tag) = version_line::find(&self.text) else {
            return Ok(());
        };
        let name = self.path.display();
        let active_version = active.version;
        let message = match PolicyTag::parse(tag) {
            Some(PolicyTag { hash, .. }) if hash == active.hash => return Ok(()),
            Some(PolicyTag { version, .. }) => format!(
                "{name} was edited from version {version} of the policies, but version \
                 {active_version} is active; applying it would undo the changes in between"
            ),
            None => format!("the `policy-version` line of {name} is malformed"),
        };
        Err(CliError::message(Exit::Rejected, message).hint(
            "make your changes in the output of a new `policy show`, or review them with `policy \
             diff` and pass --force",
        ))
    }

    /// Updates the file's version line, if it has one, so that it can be edited and applied again.
    fn record_version(&self, applied: &ActivePolicies) {
        if version_line::find(&self.text).is_none() {
            return;
        }
        let name = self.path.display();
        let note = match version_line::update_file(&self.path, applied) {
            Ok(()) => format!("note: updated the `policy-version` line of {name}"),
            Err(error) => format!(
                "note: cannot update the `policy-version` line of {name}: {error}; set it to {} \
                 before you apply this file again",
                applied.tag()
            ),
        };
        output::eprint_line(&note);
    }
}

#[derive(Debug, Serialize)]
struct ShowOutput {
    version: u64,
    policies: PolicyHash,
    /// A `limits.toml`.
    text: String,
    /// `text` with its version line.
    #[serde(skip)]
    file: String,
}

impl Render for ShowOutput {
    fn render(&self, page: &mut Page) {
        page.line(&self.file);
    }
}

/// The output of `diff`, `apply` and `rollback`. `version` and `policies` identify the active set.
#[derive(Debug, Serialize)]
struct DiffOutput {
    version: u64,
    policies: PolicyHash,
    applied: bool,
    changes: Vec<PolicyChange>,
    /// The confirmation prompt has listed the changes, so the text output omits them.
    #[serde(skip)]
    changes_already_shown: bool,
}

impl DiffOutput {
    const fn new(active: &ActivePolicies, changes: Vec<PolicyChange>) -> Self {
        Self {
            version: active.version,
            policies: PolicyHash(active.hash),
            applied: false,
            changes,
            changes_already_shown: false,
        }
    }
}

impl Render for DiffOutput {
    fn render(&self, page: &mut Page) {
        let version = format!("{} ({})", self.version, self.policies);
        if self.changes.is_empty() {
            page.line(&format!("no difference; the active version is {version}"));
        }
        if !self.changes_already_shown {
            for change in &self.changes {
                render_change(change, page);
            }
        }
        if self.applied {
            page.line(&format!("applied as version {version}"));
        }
    }
}

fn render_change(change: &PolicyChange, page: &mut Page) {
    let (style, sign) = match change.change {
        ChangeKind::Added => (GREEN, '+'),
        ChangeKind::Removed => (RED, '-'),
        ChangeKind::Changed => (BOLD, '~'),
    };
    let name = change.policy.as_deref().unwrap_or("global settings");
    page.styled_line(style, &format!("{sign} {name}"));
    for detail in change.details.iter().take(MAX_DETAILS) {
        page.line(&format!("    {detail}"));
    }
    let omitted = change.details.len().saturating_sub(MAX_DETAILS);
    if omitted > 0 {
        page.line(&format!(
            "    … and {omitted} more; `policy diff -o json` lists all"
        ));
    }
    for warning in &change.warnings {
        page.line(&format!("    warning: {warning}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixtures::{healthy, node_id, ring_mut};

    #[test]
    fn outdated_nodes_include_unreachable_ones() {
        let outdated = |node, reachable| OutdatedNode {
            id: DisplayNodeId(node_id(node)),
            reachable,
        };
        let mut replies = healthy(3);
        replies[2].result = Err("timeout".into());
        ring_mut(&mut replies[0]).nodes[0].policy_hash = Some(7);
        assert_eq!(
            outdated_nodes(&replies, PolicyHash(7)),
            [outdated(2, true), outdated(3, false)]
        );
        ring_mut(&mut replies[1]).nodes[1].policy_hash = Some(7);
        assert_eq!(
            outdated_nodes(&replies, PolicyHash(7)),
            [outdated(3, false)]
        );
    }

    #[test]
    fn changes_are_listed_under_their_policies() {
        let change = |policy: Option<&str>, change, detail: &str| PolicyChange {
            policy: policy.map(str::to_owned),
            change,
            details: vec![detail.to_owned()],
            warnings: Vec::new(),
        };
        let mut diff = DiffOutput {
            version: 4,
            policies: PolicyHash(0xabcd << 48),
            applied: false,
            changes: vec![
                change(None, ChangeKind::Changed, "max_policies 1 → 2"),
                change(Some("a"), ChangeKind::Added, "limit 1/s"),
                change(Some("b"), ChangeKind::Removed, "limit 2/s"),
            ],
            changes_already_shown: false,
        };
        let changes =
            "~ global settings\n    max_policies 1 → 2\n+ a\n    limit 1/s\n- b\n    limit 2/s\n";
        let applied = "applied as version 4 (abcd0000)\n";
        assert_eq!(diff.to_plain_text(None), changes);
        diff.applied = true;
        assert_eq!(diff.to_plain_text(None), format!("{changes}{applied}"));
        diff.changes_already_shown = true;
        assert_eq!(diff.to_plain_text(None), applied);
        let json = serde_json::to_value(&diff).unwrap();
        assert_eq!(json["changes"][1]["change"], "added");

        diff.changes_already_shown = false;
        diff.applied = false;
        diff.changes[2].details = vec!["one".to_owned(); MAX_DETAILS + 3];
        diff.changes[2].warnings.push("two".to_owned());
        let text = diff.to_plain_text(None);
        let truncated =
            "    one\n    … and 3 more; `policy diff -o json` lists all\n    warning: two\n";
        assert!(text.ends_with(truncated), "{text}");

        diff.changes.clear();
        assert_eq!(
            diff.to_plain_text(None),
            "no difference; the active version is 4 (abcd0000)\n"
        );
    }
}
