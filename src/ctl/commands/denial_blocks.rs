//! `unblock --from-block-for`: lists the blocks that `block_for` has imposed, and lifts each.

use futures_util::{StreamExt as _, stream};
use ratelimit_client::Client;
use ratelimit_core::api::{Error, Key, KeyBackend as _, KeyTarget};
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::listing::{ListEntry, ListFilter, ListRequest};
use ratelimit_presentation::cli::progress::clear_status;
use serde::Serialize;

use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{escape_key, plural};
use crate::output::{Output, Page, RED, Render, eprint_line};
use crate::progress::Progress;
use crate::retry::retry;

/// Each request waits for a sync, which concurrent requests share.
const MAX_IN_FLIGHT: usize = 256;

pub(super) async fn lift_all(
    connector: &Connector,
    output: Output,
    policy: &str,
) -> Result<Exit, CliError> {
    let mut tally = Tally::new(policy);
    let listed = connector
        .with_admin_client(async |client| lift_pages(client, &mut tally).await)
        .await;
    match listed {
        Ok(()) => {
            output.print(&tally)?;
            Ok(tally.exit())
        }
        // Nothing was done, so there is nothing to report.
        Err(error) if tally.lifted + tally.not_lifted == 0 => Err(error),
        Err(error) => {
            output.print(&tally)?;
            Err(error.hint("the policy may have further blocks; run the command again"))
        }
    }
}

/// Fails only if the blocks cannot be listed.
async fn lift_pages(client: &Client, tally: &mut Tally<'_>) -> Result<(), Error> {
    let progress = Progress::start(|keys| format!("went through {}", plural(keys, "block")));
    let policy = tally.policy;
    let mut request = ListRequest {
        filter: ListFilter::DenialBlocks {
            policy: policy.to_owned(),
        },
        cursor: None,
    };
    loop {
        let read_page = async || -> Result<_, Error> {
            let call = call::key::list(request.clone());
            let response = client.execute(call.request(), REQUEST_TIMEOUT).await?;
            Ok(call.result(response)?)
        };
        let (entries, next) = retry(read_page).await?;
        let keys = entries.into_iter().map(|entry| match entry {
            ListEntry::Override(entry) => Ok(entry.key),
            ListEntry::Usage(_) => Err(Error::UnexpectedResponse),
        });
        let keys: Vec<String> = keys.collect::<Result<_, _>>()?;
        let lift_key = async |key: &str| retry(async || lift(client, policy, key).await).await;
        tally.lift_each(&keys, lift_key).await;
        progress.add(keys.len());

        if next.is_none() {
            return Ok(());
        }
        request.cursor = next;
    }
}

/// Returns whether the key still had such a block.
async fn lift(client: &Client, policy: &str, listed_key: &str) -> Result<bool, Error> {
    // A key that is secret, or that itself looks like a hash, is listed by its hash.
    let key = listed_key.parse().map_or(Key::Text(listed_key), Key::Hash);
    let target = KeyTarget::new(policy, key);
    let call = call::key::lift_denial_block(target.to_wire()?);
    let response = client.execute(call.request(), REQUEST_TIMEOUT).await?;
    Ok(call.result(response)?)
}

/// What has become of the blocks that were listed so far.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Tally<'a> {
    policy: &'a str,
    lifted: u64,
    not_lifted: u64,
}

impl<'a> Tally<'a> {
    const fn new(policy: &'a str) -> Self {
        Self {
            policy,
            lifted: 0,
            not_lifted: 0,
        }
    }

    /// Tries every key, so that one that fails does not keep the others blocked.
    async fn lift_each(
        &mut self,
        keys: &[String],
        lift: impl AsyncFn(&str) -> Result<bool, Error>,
    ) {
        let lift = &lift;
        let attempts = keys.iter().map(|key| async move { (key, lift(key).await) });
        let mut results = stream::iter(attempts).buffer_unordered(MAX_IN_FLIGHT);
        while let Some((key, result)) = results.next().await {
            match result {
                Ok(was_blocked) => self.lifted += u64::from(was_blocked),
                Err(error) => {
                    self.not_lifted += 1;
                    clear_status();
                    eprint_line(&format!("error: key {}: {error}", escape_key(key)));
                }
            }
        }
    }

    const fn exit(&self) -> Exit {
        Exit::success_if(self.not_lifted == 0)
    }
}

impl Render for Tally<'_> {
    fn render(&self, page: &mut Page) {
        let blocks = plural(self.lifted, "block");
        let policy = self.policy;
        page.line(&format!(
            "lifted {blocks} that `block_for` had imposed under policy {policy}"
        ));
        if self.lifted > 0 {
            page.line(
                "the keys keep their usage, so a new denial can block one again; to clear a key's \
                 usage, use `ratelimitctl reset`",
            );
        }
        if self.not_lifted > 0 {
            let blocks = plural(self.not_lifted, "block");
            let advice = "it is safe to run the command again";
            page.styled_line(RED, &format!("could not lift {blocks}; {advice}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failure_is_reported_and_does_not_keep_other_keys_blocked() {
        let keys = ["lost", "first", "expired", "second"].map(str::to_owned);
        let lift = async |key: &str| match key {
            "lost" => Err(Error::ConnectionLost),
            _ => Ok(key != "expired"),
        };
        let mut tally = Tally::new("login");
        tally.lift_each(&keys, lift).await;

        let report = tally.to_plain_text(None);
        assert!(report.contains("lifted 2 blocks"), "{report}");
        assert!(report.contains("could not lift 1 block;"), "{report}");
        assert_eq!(tally.exit(), Exit::Negative);
    }
}
