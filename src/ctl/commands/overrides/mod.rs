//! `override`: the overrides that are stored with their keys.

pub(super) mod args;
mod export;
mod import;
mod line;
mod text;

use std::time::Duration;

use clap::Subcommand;
use ratelimit_core::policy::{
    KeyOverride, Limits, OverrideChange, OverrideField, OverrideLayer, OverridePatch,
};
use ratelimit_presentation::json::{OverrideBody, OverrideChangeBody};
use serde::Serialize;

use self::args::{Target, TargetArgs, parse_expiry};
pub(super) use self::text::describe_override;
use super::check::limits_from_flags;
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::millis;
use crate::output::{Output, Page, Render, YELLOW, eprint_line};
use crate::pattern_key::Removal;

const HELP: &str = "\
Examples:
  ratelimitctl override set api user-7 --tier pro --reset-day 15
  ratelimitctl override set api user-8 --limit 5000/min --limit '20 concurrent' \\
      --for 7day
  ratelimitctl override set api user-9 --timezone Asia/Tokyo
  ratelimitctl override set api user-7 --clear tier
  ratelimitctl override delete api user-8 --layer temporary
  ratelimitctl override list --policy api
  ratelimitctl override export overrides.jsonl
  ratelimitctl override import overrides.jsonl
  ratelimitctl override import customers.csv --policy api

An override changes the limits of one key. A key can have up to three overrides at once, one in \
each of these layers:

  block      A block, which denies all of the key's checks
  temporary  An override that you set with --for, and that expires by itself
  permanent  An override that you set without --for

A higher layer in this list takes precedence over a lower one, and all three take precedence over \
limits.toml. This rule applies separately to the limits, the reset day and the time zone. For \
example, a key can have temporary limits and keep the time zone of its permanent override.

Changing or deleting one override leaves the key's usage and its other overrides as they are. To \
downgrade a key from a tier to the policy's own limits, use `set --clear tier`. To see all \
overrides of a key, use `inspect`.

Requires an admin certificate.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct OverrideArgs {
    #[command(subcommand)]
    command: OverrideCommand,
}

#[derive(Debug, Subcommand)]
enum OverrideCommand {
    /// Give a key its own limits, tier, reset day or time zone
    ///
    /// The command changes the key's permanent override, or its temporary override if you pass
    /// --for. The fields that you do not name keep their values.
    Set(SetArgs),
    /// Show one of a key's overrides
    ///
    /// The command exits with 1 if the key has no override, or none in the layer that you name.
    Get(GetArgs),
    /// Delete one of a key's overrides
    Delete(DeleteArgs),
    /// List the overrides, except those in limits.toml
    List(export::ListArgs),
    /// Write the overrides to a file, as JSON Lines
    Export(export::ExportArgs),
    /// Set overrides from a CSV file, or from a file that `export` has written
    Import(import::ImportArgs),
}

#[derive(Debug, clap::Args)]
struct GetArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Override to show: `block`, `temporary` or `permanent` [default: the first of these that the
    /// key has]
    #[arg(long)]
    layer: Option<OverrideLayer>,
}

impl GetArgs {
    async fn get(&self, connector: &Connector) -> Result<OverrideBody, CliError> {
        let target = self.target.get();
        let (policy, key) = target.parts();
        let value = connector
            .with_admin_client(async |client| {
                let call = match self.layer {
                    Some(layer) => client.get_override_layer(policy, key, layer),
                    None => client.get_override(policy, key),
                };
                call.literal(self.target.is_literal()).await
            })
            .await?;
        let shown = self.target.get().shown(connector).await;
        let Some(value) = value else {
            let target = shown.describe();
            let message = match self.layer {
                Some(layer) => format!("{target} has no {layer} layer"),
                None => format!("{target} has no stored override"),
            };
            return Err(CliError::message(Exit::Negative, message));
        };
        Ok(OverrideBody::new(&shown.policy, &shown.key, value))
    }
}

#[derive(Debug, clap::Args)]
struct DeleteArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Override to delete: `block`, `temporary` or `permanent`
    #[arg(long)]
    layer: OverrideLayer,
}

impl DeleteArgs {
    async fn delete(self, connector: &Connector) -> Result<DeleteOutput, CliError> {
        let target = self.target.get();
        let (policy, key) = target.parts();
        let lifted = connector
            .with_admin_client(async |client| {
                let call = client.delete_override(policy, key, self.layer);
                call.literal(self.target.is_literal()).await
            })
            .await?;
        let shown = self.target.get().shown(connector).await;
        Ok(DeleteOutput {
            removal: self.target.removal(lifted.is_some()),
            lifted: lifted.map(|value| OverrideBody::new(&shown.policy, &shown.key, value)),
            target: shown,
        })
    }
}

#[derive(Debug, clap::Args)]
struct SetArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Limit for the key, such as 600/min or `unlimited`; may be repeated
    #[arg(short, long, value_name = "LIMIT")]
    #[arg(required_unless_present_any = ["tier", "reset_day", "timezone", "clear", "expires_in"])]
    limit: Vec<Limits>,
    /// Give the key the limits of this tier, which the policy must define
    #[arg(long, value_name = "NAME", conflicts_with = "limit")]
    tier: Option<String>,
    /// Make the override temporary, and let it expire after this time, such as 30day
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_expiry)]
    expires_in: Option<Duration>,
    /// Day of the month on which the key's calendar-month quotas reset
    #[arg(long, value_name = "DAY", value_parser = clap::value_parser!(u8).range(1..=31))]
    reset_day: Option<u8>,
    /// Time zone for the key's calendar quotas, such as Europe/Berlin
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    /// Field to remove from the override: `limit`, `tier`, `reset-day` or `timezone`; may be
    /// repeated
    #[arg(long, value_name = "FIELD", value_parser = parse_field)]
    clear: Vec<OverrideField>,
}

/// Accepts the name of a field's option, or its name in JSON.
fn parse_field(name: &str) -> Result<OverrideField, &'static str> {
    match name {
        "limit" | "limits" => Ok(OverrideField::Limits),
        "tier" => Ok(OverrideField::Tier),
        "reset-day" | "reset_day" => Ok(OverrideField::ResetDay),
        "timezone" => Ok(OverrideField::Timezone),
        _ => Err("expected `limit`, `tier`, `reset-day` or `timezone`"),
    }
}

impl SetArgs {
    fn patch(&self) -> Result<OverridePatch, CliError> {
        let mut value = match (&self.tier, self.limit.as_slice()) {
            (Some(tier), _) => KeyOverride::tier(tier),
            (None, []) => KeyOverride::default(),
            // Only a lone `--limit` may be `unlimited` or `blocked`.
            (None, [limits]) => KeyOverride::limits(limits.clone()),
            (None, flags) => KeyOverride::limits(limits_from_flags(flags)?),
        };
        value.expires_in_ms = self.expires_in.map(millis);
        value.reset_day = self.reset_day;
        value.timezone.clone_from(&self.timezone);
        let patch = OverridePatch::from(value).literal(self.target.is_literal());
        Ok(self.clear.iter().copied().fold(patch, OverridePatch::clear))
    }

    async fn run(self, connector: &Connector, output: Output) -> Result<(), CliError> {
        let target = self.target.get();
        let (policy, key) = target.parts();
        let patch = self.patch()?;
        let change = connector
            .with_admin_client(async |client| client.set_override(policy, key, patch).await)
            .await?;

        let shown = self.target.with_key(&change.key);
        if let Some(replaced) = replaced_fields(&change) {
            let replaced = OverrideBody::new(&shown.policy, &shown.key, replaced);
            eprint_line(&format!(
                "note: this replaced: {}",
                describe_override(&replaced)
            ));
        }
        Ok(output.print(&OverrideChangeBody::new(&shown.policy, change))?)
    }
}

/// The values that the layer had before `change` and no longer has, if there are any.
fn replaced_fields(change: &OverrideChange) -> Option<KeyOverride> {
    fn unless_kept<T: PartialEq>(old: Option<T>, new: Option<T>) -> Option<T> {
        old.filter(|old| new.is_none_or(|new| new != *old))
    }

    let old = change.old.clone().filter(|old| !old.automatic)?;
    let new = change.new.clone().unwrap_or_default();
    let replaced = KeyOverride {
        limits: unless_kept(old.limits, new.limits),
        expires_in_ms: unless_kept(old.expires_in_ms, new.expires_in_ms),
        reset_day: unless_kept(old.reset_day, new.reset_day),
        timezone: unless_kept(old.timezone, new.timezone),
        note: unless_kept(old.note, new.note),
        automatic: false,
    };
    (replaced != KeyOverride::default()).then_some(replaced)
}

impl Render for OverrideChangeBody {
    fn render(&self, page: &mut Page) {
        match &self.new {
            Some(new) => new.render(page),
            None => page.line("the layer is empty now"),
        }
        for upper in &self.hidden_by {
            let layer = upper.layer;
            let settings = describe_override(upper);
            page.styled_line(
                YELLOW,
                &format!("the {layer} layer hides this change: {settings}"),
            );
            page.line(&format!(
                "to lift it, use `override delete` with `--layer {layer}`"
            ));
        }
    }
}

impl OverrideArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        match self.command {
            OverrideCommand::Set(args) => args.run(connector, output).await?,
            OverrideCommand::Get(args) => output.print(&args.get(connector).await?)?,
            OverrideCommand::Delete(args) => {
                let deleted = args.delete(connector).await?;
                output.print(&deleted)?;
                return Ok(deleted.removal.exit());
            }
            OverrideCommand::List(args) => args.run(connector, output).await?,
            OverrideCommand::Export(args) => args.run(connector, output).await?,
            OverrideCommand::Import(args) => args.run(connector, output).await?,
        }
        Ok(Exit::Success)
    }
}

#[derive(Debug, Serialize)]
struct DeleteOutput {
    #[serde(flatten)]
    target: Target,
    lifted: Option<OverrideBody>,
    #[serde(skip)]
    removal: Removal,
}

impl Render for DeleteOutput {
    fn render(&self, page: &mut Page) {
        let target = self.target.describe();
        page.line(&match &self.lifted {
            Some(old) => format!(
                "lifted the {} layer of {target}: {}",
                old.layer,
                describe_override(old)
            ),
            None => format!("{target} had nothing to lift"),
        });
        self.removal.render(page);
    }
}
