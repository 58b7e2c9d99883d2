//! `reset`: clears a key's usage.

use ratelimit_client::Client;
use serde::Serialize;

use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::escape;
use crate::output::{Output, Page, Render};

const HELP: &str = "\
Examples:
  ratelimitctl reset api user-7
  ratelimitctl reset redis/throttle user-7

The key can use its full limit again at once, so it may exceed the limit in a window that spans the
reset. Its open reservations are dropped too, and a pause or a block by `block_for` is lifted.
Its override stays.

The full name of an inline policy starts with the frontend that received its requests: native/NAME,
http/NAME, envoy/UNIT or redis/throttle. A client certificate can reset only native/NAME; every
other policy requires an admin certificate.

A reset cannot lift the quarantine of a whole slot, or of an inline policy's key.
See `usage --set` and `cluster end-quarantine`.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ResetArgs {
    /// Policy name, or NAMESPACE/NAME for an inline policy
    policy: String,
    /// Key to reset
    key: String,
}

impl ResetArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let Self { policy, key } = self;
        let reset = async |client: &Client| client.reset(&policy, &key).await;
        let needs_admin = !policy.starts_with("native/");
        if needs_admin {
            connector.with_admin_client(reset).await?;
        } else {
            connector.with_client(REQUEST_TIMEOUT, reset).await?;
        }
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
