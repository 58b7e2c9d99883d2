//! `reset`: clears a key's usage.

use serde::Serialize;

use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::escape;
use crate::output::{Output, Page, Render};

const HELP: &str = "\
Examples:
  ratelimitctl reset api user-7

The key can use its full limit again at once, so it may exceed the limit in a window that spans the
reset. Its open reservations are dropped too.

A reset cannot lift the quarantine of a whole slot or node. In that case it fails and reports the
remaining time; see `cluster end-quarantine`.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ResetArgs {
    /// Policy name
    policy: String,
    /// Key to reset
    key: String,
}

impl ResetArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let Self { policy, key } = self;
        connector
            .with_client(REQUEST_TIMEOUT, async |client| {
                client.reset(&policy, &key).await
            })
            .await?;
        output.print(&ResetOutput { policy, key })?;
        Ok(Exit::Success)
    }
}

#[derive(Debug, Serialize)]
struct ResetOutput {
    policy: String,
    key: String,
}

impl Render for ResetOutput {
    fn render(&self, page: &mut Page) {
        let key = escape(&self.key);
        page.line(&format!("reset key {key} under policy {}", self.policy));
    }
}
