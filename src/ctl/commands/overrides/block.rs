//! `block` and `unblock`.

use std::time::Duration;

use ratelimit_client::Client;
use ratelimit_core::policy::KeyOverride;
use serde::Serialize;

use super::{OverrideObject, Target, parse_expiry};
use crate::commands::inspect::inspect_key;
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{duration, escape_truncated, millis};
use crate::output::{Output, Page, RED, Render};

const BLOCK_HELP: &str = "\
Examples:
  ratelimitctl block api user-666
  ratelimitctl block login 203.0.113.9 --for 1hour

A block is an override with the limit `blocked`, so it replaces any other override of the key. The
old override does not return when the block ends; this command prints how to restore it.

Requires an admin certificate.";

const UNBLOCK_HELP: &str = "\
Examples:
  ratelimitctl unblock api user-666

Lifts a block by `ratelimitctl block` or by the policy's `block_for`. The key keeps its usage and
any other override, so its next denial may block it again; `reset` clears the usage too. Exits
with 1 if limits.toml still blocks the key.

Requires an admin certificate.";

#[derive(Debug, clap::Args)]
#[command(after_help = BLOCK_HELP)]
pub(crate) struct BlockArgs {
    #[command(flatten)]
    target: Target,
    /// Lift the block after this time, such as 10min [default: never]
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_expiry)]
    expires_in: Option<Duration>,
}

impl BlockArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let expires_in_ms = self.expires_in.map(millis);
        let block = async |client: &Client| self.block(client).await;
        let replaced = connector.with_admin_client(block).await?;
        output.print(&BlockOutput {
            target: self.target,
            expires_in_ms,
            restore_command: replaced.as_ref().map(OverrideObject::set_command),
            replaced,
        })?;
        Ok(Exit::Success)
    }

    /// Blocks the key, and returns its previous override, unless that was a block too.
    async fn block(&self, client: &Client) -> Result<Option<OverrideObject>, CliError> {
        let Target { policy, key } = &self.target;
        let replaced = client
            .get_override(policy, key)
            .await?
            .filter(|old| !old.is_block())
            .map(|old| OverrideObject::new(policy, key, &old));

        let mut block = KeyOverride::blocked();
        block.expires_in_ms = self.expires_in.map(millis);
        let Err(error) = client.set_override(policy, key, block).await else {
            return Ok(replaced);
        };

        // A second attempt would find the block, and no longer know what it replaced.
        if error.may_have_counted()
            && let Some(old) = replaced
        {
            let hint = format!(
                "the block may have replaced an override; to restore that, run: {}",
                printable(&old.set_command())
            );
            return Err(CliError::from(error).hint(hint));
        }
        Err(error.into())
    }
}

fn printable(command: &str) -> String {
    escape_truncated(command, usize::MAX)
}

#[derive(Debug, Serialize)]
struct BlockOutput {
    #[serde(flatten)]
    target: Target,
    expires_in_ms: Option<u64>,
    /// The key's previous override, unless that was a block too.
    replaced: Option<OverrideObject>,
    restore_command: Option<String>,
}

impl Render for BlockOutput {
    fn render(&self, page: &mut Page) {
        let target = self.target.describe();
        page.line(&match self.expires_in_ms {
            Some(ms) => format!("blocked {target} for {}", duration(ms)),
            None => format!("blocked {target} until it is unblocked"),
        });
        if let Some(old) = &self.replaced {
            page.line(&format!("this replaced its override: {}", old.describe()));
            page.line("that does not return when the block ends; to restore it, run:");
            page.line(&format!("  {}", printable(&old.set_command())));
        }
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = UNBLOCK_HELP)]
pub(crate) struct UnblockArgs {
    #[command(flatten)]
    target: Target,
}

impl UnblockArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let Target { policy, key } = &self.target;
        let mut state = inspect_key(connector, policy, key).await?;
        let has_block = state
            .key_override
            .as_ref()
            .is_some_and(KeyOverride::is_block);
        let lifted = has_block || state.blocked_ms > 0;

        if lifted {
            // Any write of the override lifts a block by `block_for`, even one that changes
            // nothing.
            let kept = state.key_override.take().filter(|_| !has_block);
            connector
                .with_admin_client(async |client| match kept {
                    Some(value) => client.set_override(policy, key, value).await,
                    None => client.delete_override(policy, key).await,
                })
                .await?;
            state = inspect_key(connector, policy, key).await?;
        }

        output.print(&UnblockOutput {
            target: self.target,
            lifted,
            blocked_by_file: state.blocked,
        })?;
        Ok(Exit::success_if(!state.blocked))
    }
}

#[derive(Debug, Serialize)]
struct UnblockOutput {
    #[serde(flatten)]
    target: Target,
    /// Whether there was a block to lift.
    lifted: bool,
    blocked_by_file: bool,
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
        }
    }
}
