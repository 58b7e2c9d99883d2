//! `charge`: counts the cost of work that has already been done.

use ratelimit_core::api::{Charge, Check, Error};
use ratelimit_core::protocol::client::UNLIMITED_PERMITS;
use ratelimit_presentation::json::{ChargeBody, ChargesBody};
use serde::Serialize;

use super::check::CheckList;
use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{duration, escape_key, millis, number, or_blank};
use crate::output::{Output, Page, Render, Table};

const HELP: &str = "\
Examples:
  ratelimitctl charge tokens team-3 --cost 2750
  ratelimitctl charge requests user-7 tokens team-3 --cost 1,2750
  ratelimitctl charge tokens team-3 --cost 2750 -o json | jq '.charges[0].within_limit'

A charge is never denied. Its cost is counted in full, except that a token bucket caps its debt. \
Later checks are denied until the key is back under its limit. If you name several keys and one \
charge fails, the others are still counted.

The command exits with 0 even if a key is now over its limit. If it fails and says that a cost may \
have been counted, running it again could count that cost twice.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ChargeArgs {
    #[command(flatten)]
    checks: CheckList,
}

impl ChargeArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let checks = self.checks.parse()?;
        let results = connector
            .with_client(REQUEST_TIMEOUT, async |client| {
                client.charge_all(checks.clone()).await.map_err(explain)
            })
            .await?;
        let charges = checks
            .iter()
            .zip(&results)
            .map(|(check, charge)| charge_body(check, charge))
            .collect();
        output.print(&ChargeOutput {
            body: ChargesBody { charges },
            keys: checks.iter().map(Check::key).collect(),
        })?;
        Ok(Exit::Success)
    }
}

/// Warns against repeating a charge that may have been counted.
fn explain(error: Error) -> CliError {
    const ADVICE: &str = "run `ratelimitctl usage POLICY KEY` before you charge a key again";
    match error {
        // The charge that has failed decides the exit code.
        Error::PartlyCharged { source, .. } => CliError::from(Error::clone(&source))
            .hint(format!("some of the costs may have been counted; {ADVICE}")),
        _ if error.may_have_counted() => {
            CliError::from(error).hint(format!("the cost may have been counted; {ADVICE}"))
        }
        _ => error.into(),
    }
}

#[derive(Debug, Serialize)]
#[serde(transparent)]
struct ChargeOutput<'a> {
    body: ChargesBody<'a>,
    /// The key of each charge.
    #[serde(skip)]
    keys: Vec<&'a str>,
}

fn charge_body<'a>(check: &Check<'a>, charge: &Charge) -> ChargeBody<'a> {
    ChargeBody {
        policy: check.policy(),
        within_limit: charge.within_limit,
        limit: charge.limit,
        window_ms: millis(charge.window),
        remaining: charge.remaining,
        reset_after_ms: millis(charge.reset_after),
    }
}

/// Formats one of a charge's numbers of permits.
fn permits(charge: &ChargeBody<'_>, count: u64) -> String {
    match charge.limit {
        0 => "blocked".to_owned(),
        UNLIMITED_PERMITS => "unlimited".to_owned(),
        _ => number(count),
    }
}

impl Render for ChargeOutput<'_> {
    fn render(&self, page: &mut Page) {
        let mut table = Table::new(self.keys.iter().zip(&self.body.charges));
        table.left("POLICY", |(_, row)| row.policy);
        table.left("KEY", |(key, _)| escape_key(key));
        let verdict = |within_limit| if within_limit { "yes" } else { "no" };
        table.left("WITHIN LIMIT", |(_, row)| verdict(row.within_limit));
        table.right("LIMIT", |(_, row)| permits(row, row.limit));
        table.right("REMAINING", |(_, row)| permits(row, row.remaining));
        table.right("RESET AFTER", |(_, row)| {
            or_blank((row.window_ms > 0).then(|| duration(row.reset_after_ms)))
        });
        page.table(&table);
    }
}
