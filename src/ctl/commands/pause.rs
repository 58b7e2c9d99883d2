//! `pause`: holds back all callers of a key for a while.

use std::time::Duration;

use ratelimit_client::Client;
use ratelimit_config::parse_duration;
use serde::Serialize;

use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{duration, escape, millis};
use crate::output::{Output, Page, Render};

const HELP: &str = "\
Examples:
  ratelimitctl pause crawler example.com 30s

Checks of the key are denied during the pause, and waiters keep their places. A pause never shortens
a block or another pause. `unblock` ends it early. An `unlimited` key is not paused, and the
command then exits with 1.

Without an admin certificate, the policy must set `max_pause`, which caps the duration.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct PauseArgs {
    /// Policy name
    policy: String,
    /// Key to pause
    key: String,
    /// How long the pause lasts, such as 30s
    #[arg(value_parser = parse_duration)]
    duration: Duration,
    /// Allow a key that looks like a range or a prefix; it is still one key
    #[arg(long)]
    literal: bool,
}

impl PauseArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let pause = async |client: &Client| {
            let call = client.pause(&self.policy, &self.key, self.duration);
            call.literal(self.literal).await
        };
        let paused_for = if connector.admin_credentials().is_ok() {
            connector.with_admin_client(pause).await?
        } else {
            connector.with_client(REQUEST_TIMEOUT, pause).await?
        };
        output.print(&PauseOutput {
            policy: self.policy,
            key: self.key,
            paused_for_ms: millis(paused_for),
        })?;
        let is_unlimited = paused_for.is_zero() && !self.duration.is_zero();
        Ok(Exit::success_if(!is_unlimited))
    }
}

#[derive(Debug, Serialize)]
struct PauseOutput {
    policy: String,
    key: String,
    paused_for_ms: u64,
}

impl Render for PauseOutput {
    fn render(&self, page: &mut Page) {
        let key = escape(&self.key);
        let policy = &self.policy;
        if self.paused_for_ms == 0 {
            page.line(&format!(
                "did not pause key {key} under policy {policy}: it is unlimited, or the duration is 0"
            ));
            return;
        }
        let length = duration(self.paused_for_ms);
        page.line(&format!(
            "paused key {key} under policy {policy} for {length}"
        ));
    }
}
