//! `policy list`: lists a node's active policies.

use ratelimit_client::admin::{PolicySummary, TierSummary};
use serde::Serialize;

use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{duration, join, number};
use crate::output::{Output, Page, Render, Table};

pub(super) const HELP: &str = "\
Examples:
  ratelimitctl policy list
  ratelimitctl policy list -o json | jq -r '.policies[].name'

The column OVERRIDES shows how many overrides the policy has in limits.toml. It does not count the \
overrides that were set with a command or through the API. To see those, use `override list`.

Requires an admin certificate.";

pub(super) async fn run(connector: &Connector, output: Output) -> Result<Exit, CliError> {
    let policies = connector
        .with_admin(async |admin| admin.policies().await)
        .await?;
    output.print(&PoliciesOutput { policies })?;
    Ok(Exit::Success)
}

#[derive(Debug, Serialize)]
struct PoliciesOutput {
    policies: Vec<PolicySummary>,
}

impl Render for PoliciesOutput {
    fn render(&self, page: &mut Page) {
        if self.policies.is_empty() {
            page.line("no policies");
            return;
        }
        let mut table = Table::new(&self.policies);
        table.left("POLICY", |policy| &policy.name);
        table.left("LIMITS", describe_limits);
        table.left("DURABILITY", |policy| policy.durability);
        table.left("ON FAILURE", |policy| policy.on_failure);
        table.right("OVERRIDES", |policy| number(policy.overrides));
        let tiers = |policy: &PolicySummary| join(policy.tiers.iter().map(describe_tier), ", ");
        table.left("TIERS", tiers).optional(1);
        table.left("", notes);
        page.table(&table);
    }
}

fn describe_limits(policy: &PolicySummary) -> String {
    let enforced = policy.limits.iter().cloned();
    join(
        enforced.chain(marked_as_shadow(&policy.shadow_limits)),
        ", ",
    )
}

/// Names a tier, and any limits that are on trial in it: `free (30/min shadow)`.
fn describe_tier(tier: &TierSummary) -> String {
    if tier.shadow_limits.is_empty() {
        return tier.name.clone();
    }
    let shadow_limits = join(marked_as_shadow(&tier.shadow_limits), ", ");
    format!("{} ({shadow_limits})", tier.name)
}

fn marked_as_shadow(limits: &[String]) -> impl Iterator<Item = String> {
    limits.iter().map(|limit| format!("{limit} shadow"))
}

/// Lists the settings that most policies do not have.
fn notes(policy: &PolicySummary) -> String {
    // Without `..`, so that a new field does not compile until it is handled here.
    // The fields that are ignored have columns of their own.
    let PolicySummary {
        name: _,
        limits: _,
        shadow_limits: _,
        on_failure: _,
        durability: _,
        shadow,
        overrides: _,
        tiers: _,
        timezone,
        block_for_ms,
        max_pause_ms,
        max_ttl_ms,
        store_keys,
        max_keys,
        secret_keys,
        tolerance,
    } = policy;
    let notes = [
        shadow.then(|| "shadow".to_owned()),
        tolerance.as_ref().map(|share| format!("tolerance {share}")),
        (timezone != "UTC").then(|| timezone.clone()),
        block_for_ms.map(|ms| format!("block_for {}", duration(ms))),
        max_pause_ms.map(|ms| format!("max_pause {}", duration(ms))),
        max_ttl_ms.map(|ms| format!("max_ttl {}", duration(ms))),
        max_keys.map(|keys| format!("max_keys {}", number(keys))),
        store_keys.then(|| "store_keys".to_owned()),
        secret_keys.then(|| "secret_keys".to_owned()),
    ];
    join(notes.into_iter().flatten(), ", ")
}
