//! `pause`: holds back all callers of a key for a while.

use std::time::Duration;

use ratelimit_client::Client;
use ratelimit_config::parse_duration;
use serde::Serialize;

use super::overrides::args::Target;
use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{duration, millis};
use crate::output::{Output, Page, Render};

const HELP: &str = "\
Examples:
  ratelimitctl pause crawler example.com 30s

Use a pause when the API that the key stands for has asked you to slow down. The key's checks are \
denied during the pause, and callers that are waiting for permits keep their places in line.

A pause never shortens a block or an earlier pause. To end a pause early, use `unblock`. You \
cannot pause a key that is `unlimited`, and the command exits with 1 if you try.

With an admin certificate, you can pause a key under any policy. With a client certificate, the \
policy must set `max_pause`, and a longer pause is shortened to that time.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct PauseArgs {
    /// Name of the policy
    policy: String,
    /// Key to pause
    key: String,
    /// How long the pause lasts, such as 30s
    #[arg(value_parser = parse_duration)]
    duration: Duration,
    /// Treat KEY as the text of one key, even if it looks like a hash, an address range or a prefix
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
        let target = Target::new(&self.policy, &self.key).shown(connector).await;
        output.print(&PauseOutput {
            target,
            paused_for_ms: millis(paused_for),
        })?;
        let is_unlimited = paused_for.is_zero() && !self.duration.is_zero();
        Ok(Exit::success_if(!is_unlimited))
    }
}

#[derive(Debug, Serialize)]
struct PauseOutput {
    #[serde(flatten)]
    target: Target,
    paused_for_ms: u64,
}

impl Render for PauseOutput {
    fn render(&self, page: &mut Page) {
        let target = self.target.describe();
        if self.paused_for_ms == 0 {
            page.line(&format!(
                "did not pause {target}: it is unlimited, or the duration is 0"
            ));
            return;
        }
        let length = duration(self.paused_for_ms);
        page.line(&format!("paused {target} for {length}"));
    }
}
