//! `block` and `unblock`.

use std::time::Duration;

use ratelimit_client::admin::LimitInspection;
use ratelimit_core::api::Key;
use ratelimit_core::policy::{KeyOverride, LimitKind, OverridePatch};
use ratelimit_presentation::json::{OverrideBody, OverrideChangeBody};
use serde::Serialize;

use super::denial_blocks;
use super::inspect::inspect_key;
use super::overrides::args::{Target, TargetArgs, parse_expiry};
use super::overrides::describe_override;
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{duration, millis};
use crate::output::{Output, Page, RED, Render, eprint_line};
use crate::pattern_key::Removal;

const BLOCK_HELP: &str = "\
Examples:
  ratelimitctl block api user-666 --note 'chargeback, ticket 4711'
  ratelimitctl block login 203.0.113.9 --for 1hour

The key keeps its usage and its overrides while it is blocked. They apply again when the block \
ends.

If you block the same key again, the new block replaces the earlier one. It does not replace a \
pause, or an automatic block from the policy's `block_for` setting. The key is denied until all of \
these have ended.

This command blocks one key. To block an address range or all keys with a prefix, add an override \
to limits.toml.

Requires an admin certificate.";

const UNBLOCK_HELP: &str = "\
Examples:
  ratelimitctl unblock api user-666
  ratelimitctl unblock login --from-block-for

This command lifts a block that an admin has set, and it ends a pause. It also lifts an automatic \
block, which a policy with the setting `block_for` imposes when it denies a key.

The key keeps its usage and its overrides. If it is still over its limit, a policy with \
`block_for` can therefore block it again on its next check. To clear the usage as well, use \
`reset`.

A block in limits.toml can be lifted only by changing that file. The command exits with 1 if such \
a block still applies to the key.

Requires an admin certificate.";

#[derive(Debug, clap::Args)]
#[command(after_help = BLOCK_HELP)]
pub(crate) struct BlockArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Lift the block after this time, such as 10min [default: never]
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_expiry)]
    expires_in: Option<Duration>,
    /// Reason for the block, in up to 200 bytes. Only admins and viewers can see it
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
}

impl BlockArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let expires_in_ms = self.expires_in.map(millis);
        let target = self.target.get();
        let (policy, key) = target.parts();
        let block = KeyOverride {
            expires_in_ms,
            note: self.note,
            ..KeyOverride::blocked()
        };
        let patch = OverridePatch::from(block).literal(self.target.is_literal());
        let change = connector
            .with_admin_client(async |client| client.set_override(policy, key, patch).await)
            .await?;
        if let Some(old) = &change.old
            && !old.automatic
            && change.old != change.new
        {
            let old = OverrideBody::new(policy, &target.key, old.clone());
            eprint_line(&format!("note: this replaced: {}", describe_override(&old)));
        }
        let target = self.target.with_key(&change.key);
        output.print(&BlockOutput {
            body: OverrideChangeBody::new(&target.policy, change),
            target,
            expires_in_ms,
        })?;
        Ok(Exit::Success)
    }
}

#[derive(Debug, Serialize)]
#[serde(transparent)]
struct BlockOutput {
    body: OverrideChangeBody,
    #[serde(skip)]
    target: Target,
    #[serde(skip)]
    expires_in_ms: Option<u64>,
}

impl Render for BlockOutput {
    fn render(&self, page: &mut Page) {
        let target = self.target.describe();
        page.line(&match self.expires_in_ms {
            Some(ms) => format!("blocked {target} for {}", duration(ms)),
            None => format!("blocked {target} until it is unblocked"),
        });
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = UNBLOCK_HELP)]
#[command(mut_arg("key", |key| key.required_unless_present("from_block_for")))]
pub(crate) struct UnblockArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Lift the blocks that `block_for` has imposed on all keys of the policy
    ///
    /// Pauses, and blocks that an admin has set, stay as they are.
    #[arg(long, conflicts_with_all = ["key", "key_hash", "literal"])]
    from_block_for: bool,
}

impl UnblockArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let target = self.target.get();
        let (policy, key) = target.parts();
        if self.from_block_for {
            return denial_blocks::lift_all(connector, output, policy).await;
        }

        let block = connector
            .with_admin_client(async |client| {
                let call = client.unblock(policy, key);
                call.literal(self.target.is_literal()).await
            })
            .await?;
        // An inline policy has no limits to inspect, and neither has one that was removed.
        let policies = connector
            .with_admin(async |admin| admin.policies().await)
            .await?;
        let state = if policies.iter().any(|it| it.name == policy) {
            match inspect_key(connector, policy, key).await {
                Ok(state) => Some(state),
                // The block is lifted, but a hash may not say which limits its key has.
                Err(_) if matches!(key, Key::Hash(_)) => None,
                Err(error) => return Err(error),
            }
        } else {
            None
        };
        let (blocked_by_file, limits) = if let Some(state) = state {
            // After a change of `ipv6_prefix`, this can be a wider network with a block of its own.
            let has_own_block = state
                .overrides
                .iter()
                .any(|it| it.is_block() && !it.automatic);
            (state.blocked && !has_own_block, state.limits)
        } else {
            (false, Vec::new())
        };
        let exhausted = limits.into_iter().filter(is_exhausted);
        let removal = self.target.removal(block.is_some());
        output.print(&UnblockOutput {
            target: self.target.get().shown(connector).await,
            lifted: block.is_some(),
            blocked_by_file,
            exhausted_limits: exhausted.map(|limit| limit.limit).collect(),
            removal,
        })?;
        Ok(if blocked_by_file {
            Exit::Negative
        } else {
            removal.exit()
        })
    }
}

/// A concurrency limit does not count, because it starts no block.
fn is_exhausted(limit: &LimitInspection) -> bool {
    limit.kind != LimitKind::Concurrency && limit.used >= limit.permits
}

#[derive(Debug, Serialize)]
struct UnblockOutput {
    #[serde(flatten)]
    target: Target,
    /// Whether there was a block to lift.
    lifted: bool,
    blocked_by_file: bool,
    /// The limits of which the key has no permit left.
    exhausted_limits: Vec<String>,
    #[serde(skip)]
    removal: Removal,
}

impl Render for UnblockOutput {
    fn render(&self, page: &mut Page) {
        let target = self.target.describe();
        if self.blocked_by_file {
            page.styled_line(RED, &format!("{target} is still blocked by limits.toml"));
            page.line("change that file, or give the key limits with `override set`");
        } else if self.lifted {
            page.line(&format!("unblocked {target}"));
        } else {
            page.line(&format!("{target} was not blocked"));
            self.removal.render(page);
        }
        if !self.exhausted_limits.is_empty() {
            let limits = self.exhausted_limits.join(", ");
            page.line(&format!(
                "the key still has no permit left of {limits}, and a denial starts a new block if \
                 the policy has `block_for`"
            ));
            page.line("to clear its usage, use `ratelimitctl reset`");
        }
    }
}
