//! `cluster finalize`: raises the cluster version after an upgrade.

use ratelimit_client::admin::{Admin, NodeCommand};
use ratelimit_core::policy::{Durability, Limits, Policy, PolicySet};
use ratelimit_core::types::ClusterVersion;
use serde::Serialize;

use crate::commands::policy;
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::output::{Output, Page, Render, eprint_line};
use crate::prompt::confirm;

#[derive(Debug, clap::Args)]
pub(super) struct FinalizeArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl FinalizeArgs {
    pub(super) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let request = async |admin: &Admin| finalize(admin, self.yes).await;
        output.print(&connector.with_catalog(request).await?)?;
        Ok(Exit::Success)
    }
}

async fn finalize(admin: &Admin, yes: bool) -> Result<FinalizeOutput, CliError> {
    let before = admin.status().await?;
    if before.supported_version > before.promised_version {
        let policies = policy::parse(&admin.policy_file().await?)?;
        if let Some(warning) = unsynced_warning(&policies) {
            eprint_line(&warning);
        }
        let question = format!(
            "The cluster will go from version {} to {}, and the previous release can then no \
             longer be put back. Continue?",
            before.cluster_version, before.supported_version
        );
        confirm(&question, yes).await?;
    }

    admin.node_command(NodeCommand::Finalize).await?;
    let cluster_version = admin.status().await?.cluster_version;
    Ok(FinalizeOutput {
        cluster_version,
        changed: cluster_version > before.cluster_version,
    })
}

/// Lists the policies in which `durability = "process"` keeps a limit from being synced.
///
/// The first release wrote that line into every policy that it stored, so nobody may have chosen it.
fn unsynced_warning(set: &PolicySet) -> Option<String> {
    let is_synced_by_default = |limits: &&Limits| {
        Policy::new(Limits::clone(limits)).durability_for(limits) == Durability::Fsync
    };
    let lines = set.policies.iter().filter_map(|(name, policy)| {
        let limits = policy.all_limits().find(is_synced_by_default)?;
        (policy.durability == Some(Durability::Process)).then(|| format!("  {name}: {limits}\n"))
    });
    let list: String = lines.collect();
    (!list.is_empty()).then(|| {
        format!(
            "warning: these policies have `durability = \"process\"`, so a power loss can let a key \
             exceed a long limit:\n\
             {list}\
             The first release added that line to every policy. Unless you have chosen it, save \
             the policies with `ratelimitctl policy show`, remove the line, and run `ratelimitctl \
             policy apply FILE`. You can do that before or after you finalize."
        )
    })
}

/// The output of `cluster finalize`.
#[derive(Debug, Serialize)]
struct FinalizeOutput {
    cluster_version: ClusterVersion,
    changed: bool,
}

impl Render for FinalizeOutput {
    fn render(&self, page: &mut Page) {
        let version = self.cluster_version;
        page.line(&if self.changed {
            format!("finalized the upgrade: the cluster version is now {version}")
        } else {
            format!("nothing to finalize: the cluster version is already {version}")
        });
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_config::PolicyFile;

    use super::*;

    #[test]
    fn only_long_limits_with_process_durability_are_listed() {
        let warning = |text: &str| unsynced_warning(&PolicyFile::parse("f", text).unwrap().value);
        let others = "
            policy.short = { limit = '5/min', durability = 'process' }
            policy.synced = { limit = '5/calendar-month' }
            policy.volatile = { limit = '5/day', durability = 'none' }";
        assert_eq!(warning(others), None);

        let text = format!(
            "{others}
            policy.plan = {{ limit = '5/calendar-month', durability = 'process' }}
            policy.tiered = {{ limit = '5/s', tier.pro = '9/hour', durability = 'process' }}"
        );
        let list = ":\n  plan: 5/calendar-month\n  tiered: 9/hour\nThe first";
        let warning = warning(&text).unwrap();
        assert!(warning.contains(list), "{warning}");
    }
}
