//! `usage`: shows or sets how much of each limit a key has used, or lists a policy's keys.

mod describe;
mod import;
mod list;

use std::path::PathBuf;
use std::str::FromStr;

use ratelimit_client::Client;
use ratelimit_client::call::Key;
use ratelimit_core::policy::Limit;
use ratelimit_core::protocol::client::Namespace;
use ratelimit_presentation::json::{LimitUsage, UsageBody};
use serde::Serialize;

use super::check::InlineLimits;
use super::inspect::{KeyExceptions, inspect_key, missing_inline_limit};
use super::overrides::args::KeyHashArgs;
use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{duration, escape, format_utc, number, or_blank};
use crate::output::{self, Output, Page, Render, Table};

const HELP: &str = "\
Examples:
  ratelimitctl usage api user-7
  ratelimitctl usage signup user-7 --limit 5/min -o json
  ratelimitctl usage http/crawler example.com --limit 2/s
  ratelimitctl usage llm team-3 --set 2000000/calendar-month=1200000
  ratelimitctl usage llm team-3 --set 1=0 --set 2=1200000
  ratelimitctl usage llm --above 80% --type calendar_quota
  ratelimitctl usage llm -o csv > usage.csv
  ratelimitctl usage llm --import usage.csv

Showing a key's usage takes no permits. Unlike `inspect`, it needs only a client certificate. With \
an admin certificate, the output also includes the key's overrides. For a blocked key, the command \
shows both the block and the usage.

Each protocol counts inline limits separately. With --limit, the command shows the checks of the \
Rust client and of `check`. For those that arrive over HTTP, as from the other SDKs, write POLICY \
as http/NAME. That requires an admin certificate.

If you omit KEY, the command lists the policy's keys, starting with those that are closest to a \
limit. This requires an admin certificate, and the policy must have `store_keys = true`. A table \
shows the first 100 keys. With `-o csv` or `-o json`, you get all of them.

--set also requires an admin certificate. You can use it for a key that is quarantined, which \
means that the key is unavailable because its counts were lost. Setting the usage of a limit ends \
the quarantine of that limit, and the key is available again once none of its limits is \
quarantined.

--import sets the calendar quotas of many keys, and requires an admin certificate too. Each line of \
the file names a key, the period of its quota, and what it has used in its current period. The file is \
either CSV with a header, whose other columns are ignored:
  key,quota,used
  acme,calendar-month,4200

Or it has one JSON object on each line:
  {\"key\":\"acme\",\"quota\":\"calendar-month\",\"used\":4200}

The command imports nothing if a line is invalid, or if its key has no such quota. A key in a CSV \
file is invalid if it looks as if a spreadsheet had changed it, unless you pass --literal. The \
import replaces what the quotas have counted so far, so it is safe to run again with newer numbers.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct UsageArgs {
    /// Name of the policy
    policy: String,
    /// Key to show. Omit it to list the policy's keys
    key: Option<String>,
    #[command(flatten)]
    hash: KeyHashArgs,
    #[command(flatten)]
    inline: InlineLimits,
    /// Set how much the key has used of one limit; may be repeated
    ///
    /// LIMIT is either the limit itself, as in 100/min=40, or its position among the key's limits,
    /// as in 1=40 for the first limit.
    #[arg(long, value_name = "LIMIT=USED", conflicts_with = "limit")]
    set: Vec<Assignment>,
    /// Set the usage of many keys from this file of CSV or JSON Lines, or from stdin for `-`
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["key", "key_hash", "limit", "set", "above", "kind"])]
    import: Option<PathBuf>,
    /// Import the valid lines even if other lines are invalid
    #[arg(long, requires = "import")]
    skip_invalid: bool,
    #[command(flatten)]
    list: list::ListArgs,
}

/// The value of `--set`.
#[derive(Debug, Clone)]
struct Assignment {
    /// A position, or a limit in its canonical spelling.
    limit: String,
    used: u64,
}

impl FromStr for Assignment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const SYNTAX: &str = "expected LIMIT=USED, such as 1000/calendar-month=250 or 2=250";
        let (limit, used) = text.split_once('=').ok_or(SYNTAX)?;
        let used = used.trim().replace('_', "").parse().map_err(|_| SYNTAX)?;
        let limit = match (limit.trim().parse::<usize>(), limit.parse::<Limit>()) {
            (Ok(position), _) => position.to_string(),
            (_, Ok(limit)) => limit.to_string(),
            (_, Err(error)) => return Err(error.to_string()),
        };
        Ok(Self { limit, used })
    }
}

/// Returns the new usage of each of a key's `limits`, or `None` to leave it unchanged.
fn assign(assignments: &[Assignment], limits: &[&str]) -> Result<Vec<Option<u64>>, CliError> {
    let invalid = |message: String| {
        CliError::message(Exit::Usage, message).hint(match limits {
            [] => "the key is unlimited or blocked, so nothing is counted".to_owned(),
            _ => format!("the key's limits are {}", limits.join(", ")),
        })
    };

    let mut values = vec![None; limits.len()];
    for Assignment { limit, used } in assignments {
        let index = (0..limits.len())
            .find(|&index| limits[index] == limit.as_str() || limit.parse() == Ok(index + 1))
            .ok_or_else(|| invalid(format!("the key has no limit `{limit}`")))?;
        if values[index].replace(*used).is_some() {
            return Err(invalid(format!("--set names `{}` twice", limits[index])));
        }
    }
    Ok(values)
}

impl UsageArgs {
    pub(crate) const fn is_list(&self) -> bool {
        self.key.is_none() && self.hash.key_hash.is_none() && self.import.is_none()
    }

    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        if let Some(path) = &self.import {
            let import = import::Import {
                policy: &self.policy,
                is_literal: self.hash.literal,
                skip_invalid: self.skip_invalid,
            };
            import.run(path, connector, output).await?;
            return Ok(Exit::Success);
        }
        let inline = self.inline.parse()?;
        if self.is_list() {
            if inline.is_some() || !self.set.is_empty() {
                return Err(CliError::message(
                    Exit::Usage,
                    "--limit and --set need a KEY",
                ));
            }
            self.list.run(self.policy, connector, output).await?;
            return Ok(Exit::Success);
        }
        let target = self.hash.target(&self.policy, self.key.as_deref());
        let (policy, key) = target.parts();
        let full_name = Namespace::split(policy);
        if full_name.is_some() && inline.is_none() {
            return Err(missing_inline_limit());
        }
        let (namespace, name) = full_name.unwrap_or((Namespace::Native, policy));
        if !self.set.is_empty() {
            self.set_usage(policy, key, connector).await?;
        }

        let is_configured = inline.is_none();
        let read = async |client: &Client| {
            let call = client.usage(policy, key).literal(self.hash.literal);
            match inline {
                Some(limits) => call.limits(limits).await,
                None => call.await,
            }
        };
        let usage = if self.hash.key_hash.is_some() || namespace != Namespace::Native {
            connector.with_admin_client(read).await?
        } else {
            connector.with_client(REQUEST_TIMEOUT, read).await?
        };

        // An inline policy has no overrides, and only an admin may read those of other policies.
        let mut exceptions = None;
        if is_configured && connector.admin_credentials().is_ok() {
            match inspect_key(connector, policy, key).await {
                Ok(state) => exceptions = Some(KeyExceptions::new(&self.policy, &state)),
                Err(error) => {
                    output::eprint_line(&format!("note: cannot read the key's override: {error}"));
                }
            }
        }

        output.print(&UsageOutput {
            body: usage.into(),
            exceptions,
        })?;
        if !is_configured {
            note_other_namespace(namespace, name);
        }
        Ok(Exit::Success)
    }

    async fn set_usage(
        &self,
        policy: &str,
        key: Key<'_>,
        connector: &Connector,
    ) -> Result<(), CliError> {
        let state = inspect_key(connector, policy, key).await?;
        let limits: Vec<_> = state.limits.iter().map(|it| it.limit.as_str()).collect();
        let used = assign(&self.set, &limits)?;
        connector
            .with_admin_client(async |client| {
                let call = client.set_usage(policy, key, &used);
                call.literal(self.hash.literal).await
            })
            .await
    }
}

/// Says where the other checks of an inline policy with this `name` are counted.
fn note_other_namespace(shown: Namespace, name: &str) {
    let (callers, other) = match shown {
        Namespace::Native => (
            "HTTP callers, such as the Python, TypeScript and Go SDKs,",
            "http",
        ),
        Namespace::Http => ("the Rust client and ratelimitctl", "native"),
        _ => return,
    };
    output::eprint_line(&format!(
        "note: {callers} have a separate budget; to see it, name the policy `{other}/{name}`"
    ));
}

#[derive(Debug, Serialize)]
struct UsageOutput {
    #[serde(flatten)]
    body: UsageBody,
    /// Only an admin can read these.
    #[serde(flatten)]
    exceptions: Option<KeyExceptions>,
}

impl Render for UsageOutput {
    fn render(&self, page: &mut Page) {
        if let Some(exceptions) = &self.exceptions {
            exceptions.render(page);
        }
        if let Some(tier) = &self.body.tier {
            page.line(&format!(
                "the limits are those of the tier {}",
                escape(tier)
            ));
        }
        if let Some(block) = &self.body.block {
            page.line(&format!(
                "{}: every request is denied",
                describe::block(block)
            ));
        } else if self.body.limits.is_empty() {
            page.line("unlimited: nothing is counted");
        }
        if self.body.limits.is_empty() {
            return;
        }

        let mut table = Table::new(&self.body.limits);
        table.left("TYPE", describe::kind);
        table.right("LIMIT", |usage| number(usage.limit));
        table.right("WINDOW", describe::window);
        table.right("USED", |usage| number(usage.used));
        if self
            .body
            .limits
            .iter()
            .any(|it| it.margin_charged.is_some())
        {
            let charged = |usage: &LimitUsage| or_blank(usage.margin_charged.map(number));
            table.right("FOR POWER LOSSES", charged);
        }
        table.right("REMAINING", |usage| number(usage.remaining));
        table.right("RESET AFTER", |usage| duration(usage.reset_after_ms));
        if self
            .body
            .limits
            .iter()
            .any(|usage| usage.resets_at_ms.is_some())
        {
            let resets_at = |usage: &LimitUsage| or_blank(usage.resets_at_ms.map(format_utc));
            table.left("RESETS AT", resets_at).optional(1);
        }
        page.table(&table);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_named_by_any_spelling_or_by_its_position() {
        let assign = |flags: &[&str]| {
            let flags: Vec<Assignment> = flags.iter().map(|it| it.parse().unwrap()).collect();
            assign(&flags, &["10/min", "1000/calendar-month"]).ok()
        };
        assert_eq!(assign(&["2=1_000"]), Some(vec![None, Some(1000)]));
        assert_eq!(
            assign(&["1_000/calendar-month=7", "10 per 60s=0"]),
            Some(vec![Some(0), Some(7)])
        );
        for invalid in [&["0=1"][..], &["3=1"], &["11/min=1"], &["1=1", "10/min=2"]] {
            assert_eq!(assign(invalid), None, "{invalid:?}");
        }
        for malformed in ["5", "1=", "1=-1", "x=1"] {
            assert!(malformed.parse::<Assignment>().is_err(), "{malformed}");
        }
    }
}
