//! `usage`: shows how much of each limit a key has used.

use distributed_rate_limiter::Usage;
use serde::Serialize;

use super::check::InlineLimits;
use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{duration, millis, number};
use crate::output::{Column, Output, Page, Render};

const HELP: &str = "\
Examples:
  ratelimitctl usage api user-7
  ratelimitctl usage signup user-7 --limit 5/min -o json

Counts nothing. Unlike `inspect`, it needs only a client certificate.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct UsageArgs {
    /// Policy name
    policy: String,
    /// Key to show
    key: String,
    #[command(flatten)]
    inline: InlineLimits,
}

impl UsageArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let inline = self.inline.parse()?;
        let usage = connector
            .with_client(REQUEST_TIMEOUT, async |client| {
                let call = client.usage(&self.policy, &self.key);
                match inline {
                    Some(limits) => call.limits(limits).await,
                    None => call.await,
                }
            })
            .await?;
        let limits = usage.into_iter().map(LimitUsage::from).collect();
        output.print(&UsageOutput { limits })?;
        Ok(Exit::Success)
    }
}

#[derive(Debug, Serialize)]
struct UsageOutput {
    limits: Vec<LimitUsage>,
}

#[derive(Debug, Serialize)]
struct LimitUsage {
    limit: u64,
    window_ms: u64,
    used: u64,
    remaining: u64,
    reset_after_ms: u64,
}

impl From<Usage> for LimitUsage {
    fn from(usage: Usage) -> Self {
        Self {
            limit: usage.limit,
            window_ms: millis(usage.window),
            used: usage.used,
            remaining: usage.remaining,
            reset_after_ms: millis(usage.reset_after),
        }
    }
}

impl Render for UsageOutput {
    fn render(&self, page: &mut Page) {
        match self.limits.first() {
            None => return page.line("unlimited: nothing is counted"),
            Some(usage) if usage.limit == 0 => return page.line("blocked by the policy"),
            Some(_) => {}
        }
        let columns = ["LIMIT", "WINDOW", "USED", "REMAINING", "RESET AFTER"].map(Column::right);
        let rows = self.limits.iter().map(|usage| {
            vec![
                number(usage.limit),
                duration(usage.window_ms),
                number(usage.used),
                number(usage.remaining),
                duration(usage.reset_after_ms),
            ]
        });
        page.table(&columns, rows);
    }
}
