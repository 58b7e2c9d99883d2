//! `usage POLICY`: lists the keys of a policy, the fullest first.

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use ratelimit_core::api::UsageFilter;
use ratelimit_core::policy::LimitKind;
use ratelimit_core::protocol::listing::counts_towards_share;
use ratelimit_server::json::{KeyUsageBody, LimitUsage};
use serde::Serialize;
use strum::VariantArray;

use super::describe;
use crate::connect::Connector;
use crate::error::CliError;
use crate::format::{duration, escape_key, number, or_blank, percent};
use crate::output::{Output, Page, Render, Table};
use crate::retry::retry;

#[derive(Debug, clap::Args)]
pub(super) struct ListArgs {
    /// List only the keys that have used at least this much of a limit, such as 80%
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    #[arg(conflicts_with_all = ["key", "key_hash"])]
    above: Option<f64>,
    /// List only the limits of this type
    #[arg(
        long = "type",
        value_name = "TYPE",
        value_parser = PossibleValuesParser::new(LimitKind::VARIANTS.iter().map(<&str>::from))
            .try_map(|name| LimitKind::from_name(&name).ok_or("unknown type")),
        conflicts_with_all = ["key", "key_hash"]
    )]
    kind: Option<LimitKind>,
}

/// Returns 0.8 for `80%`. The sign is required, because `0.8` or `1` could mean either.
fn parse_percent(text: &str) -> Result<f64, &'static str> {
    const SYNTAX: &str = "expected a percentage, such as 80%";
    let digits = text.strip_suffix('%').ok_or(SYNTAX)?.trim();
    // Dividing by 100 would round a second time, and could exclude a key of exactly this share.
    let share: f64 = format!("{digits}e-2").parse().map_err(|_| SYNTAX)?;
    (share >= 0.0).then_some(share).ok_or(SYNTAX)
}

impl ListArgs {
    /// Prints nothing unless the list is complete.
    pub(super) async fn run(
        self,
        policy: String,
        connector: &Connector,
        output: Output,
    ) -> Result<(), CliError> {
        let filter = UsageFilter {
            policy,
            min_share: self.above.unwrap_or(0.0),
            kind: self.kind,
        };
        let mut keys = Vec::new();
        connector
            .with_admin_client(async |client| -> Result<(), CliError> {
                let mut cursor = None;
                loop {
                    let page =
                        retry(async || client.list_usage(&filter, cursor.clone()).await).await?;
                    for mut entry in page.entries {
                        entry
                            .limits
                            .retain(|usage| counts_towards_share(&filter, usage.kind));
                        keys.push(KeyUsageBody::new(&filter.policy, entry));
                    }
                    cursor = page.next;
                    if cursor.is_none() {
                        return Ok(());
                    }
                }
            })
            .await?;

        keys.sort_by(|a, b| b.share.total_cmp(&a.share).then_with(|| a.key.cmp(&b.key)));
        Ok(output.print(&ListOutput { keys })?)
    }
}

/// Returns one row per limit. A key without limits gets one too.
fn rows(key: &KeyUsageBody) -> Vec<Row<'_>> {
    if key.limits.is_empty() {
        return vec![(key, None)];
    }
    key.limits.iter().map(|it| (key, Some(it))).collect()
}

type Row<'a> = (&'a KeyUsageBody, Option<&'a LimitUsage>);

/// Fills a column from each row's limit. The cell stays empty for a key without limits.
fn of_limit<T: ToString>(cell: fn(&LimitUsage) -> T) -> impl Fn(Row<'_>) -> String {
    move |(_, usage)| or_blank(usage.map(cell))
}

#[derive(Debug, Serialize)]
struct ListOutput {
    keys: Vec<KeyUsageBody>,
}

impl Render for ListOutput {
    fn render(&self, page: &mut Page) {
        if self.keys.is_empty() {
            return page.line("no matching keys");
        }
        let mut table = Table::new(self.keys.iter().flat_map(rows));
        table.left("KEY", |(key, _)| escape_key(&key.key));
        table.left("TIER", |(key, _)| or_blank(key.tier.as_ref()));
        if self.keys.iter().any(|key| key.block.is_some()) {
            table.left("BLOCK", |(key, _)| {
                or_blank(key.block.as_ref().map(describe::block))
            });
        }
        table.left("TYPE", of_limit(describe::kind)).optional(1);
        table.right("LIMIT", of_limit(|it| number(it.limit)));
        table.right("WINDOW", of_limit(describe::window));
        table.right("USED", of_limit(|it| number(it.used)));
        table.right("SHARE", of_limit(|it| percent(it.used, it.limit)));
        table
            .right("RESET AFTER", of_limit(|it| duration(it.reset_after_ms)))
            .optional(2);
        page.table(&table);
    }

    #[expect(clippy::cast_precision_loss, reason = "a share needs few digits")]
    fn records(&self) -> Vec<Vec<String>> {
        let mut table = Table::new(self.keys.iter().flat_map(rows));
        table.left("policy", |(key, _)| &key.policy);
        table.left("key", |(key, _)| &key.key);
        table.left("tier", |(key, _)| or_blank(key.tier.as_ref()));
        table.left("type", of_limit(|it| it.kind.as_str()));
        table.left("window_ms", of_limit(|it| it.window_ms));
        table.left("limit", of_limit(|it| it.limit));
        table.left("used", of_limit(|it| it.used));
        table.left("remaining", of_limit(|it| it.remaining));
        table.left("share", of_limit(|it| it.used as f64 / it.limit as f64));
        table.left("reset_after_ms", of_limit(|it| it.reset_after_ms));
        table.left("resets_at_ms", of_limit(|it| or_blank(it.resets_at_ms)));
        table.records()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentage_is_the_share_of_a_key_that_has_used_exactly_that() {
        for used in 0..=1200 {
            let text = format!("{}.{} %", used / 10, used % 10);
            assert_eq!(parse_percent(&text), Ok(f64::from(used) / 1000.0), "{text}");
        }
        for invalid in ["80", "0.8", "%", "-1%", "NaN%", "inf%"] {
            assert!(parse_percent(invalid).is_err(), "{invalid}");
        }
    }
}
