//! `debug hot`: shows the most requested and most denied keys of the cluster.

use ratelimit_client::admin::{Admin, DeniedKey, HotKey, HotKeys};
use serde::Serialize;

use crate::cluster::{NodeReply, UnreachableNode, broadcast, with_cluster};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{abbreviate_key, duration, escape, number, per_second, percent, plural};
use crate::output::{Output, Page, RED, Render, Table};
use crate::watch::WatchArgs;

const HELP: &str = "\
Examples:
  ratelimitctl debug hot
  ratelimitctl debug hot --policy api --limit 5 --watch
  ratelimitctl debug hot -o json | jq -r '.denied[0].key'

The command shows up to three lists.

The list of the most denied keys covers the last 15 minutes, and gives the most frequent cause for \
each key. It takes keys from each policy in turn, so that one busy policy cannot fill the list. \
When very many keys are denied, a count may be too low, and is then marked with ~. To see when a \
key was denied, run `inspect POLICY KEY`.

The list of would-be denials works in the same way. It counts the requests that were allowed, but \
that a limit on trial (a shadow limit) or a policy in shadow mode would have denied.

The list of the most requested keys covers the last 60 to 90 seconds. Its numbers are estimated \
from a sample of 1 in 128 checks.

A client that has its denial cache turned on repeats recent denials without asking a node. The \
lists do not include those checks.

Requires an admin certificate.";

/// Longer keys are truncated in the table.
const MAX_KEY_CHARS: usize = 48;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct HotArgs {
    /// List only the keys of this policy
    #[arg(short, long, value_name = "POLICY")]
    policy: Option<String>,
    /// Maximum number of keys in each list
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: usize,
    #[command(flatten)]
    watch: WatchArgs,
}

impl HotArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let ask = async |admin: &Admin| admin.hot_keys(self.policy.as_deref()).await;
        if self.policy.is_some() {
            // An unknown policy is an error of the command, and not of each node.
            connector.with_admin(&ask).await?;
        }
        with_cluster(connector, async |cluster| {
            let fetch = async || {
                let replies = broadcast(cluster, &ask).await?;
                Ok(HotOutput::new(&replies, self.limit))
            };
            self.watch.print(output, fetch).await
        })
        .await
    }
}

#[derive(Debug, Serialize)]
struct HotOutput {
    /// The number of nodes that responded.
    nodes: usize,
    /// The period of `requested`, at the node where it is longest.
    span_ms: u64,
    requested: Vec<KeyRate>,
    /// Likewise, the period of `denied` and `shadow_denied`.
    denied_span_ms: u64,
    denied: Vec<DeniedKey>,
    shadow_denied: Vec<DeniedKey>,
    trial_complete_for_ms: Option<u64>,
    unreachable: Vec<UnreachableNode>,
}

#[derive(Debug, Serialize)]
struct KeyRate {
    policy: String,
    key: String,
    /// The number of checks.
    count: u64,
    denied: u64,
    /// `count` and `denied`, averaged over the period.
    per_second: u64,
    denied_per_second: u64,
}

impl HotOutput {
    fn new(replies: &[NodeReply<HotKeys>], limit: usize) -> Self {
        let reports: Vec<&HotKeys> = replies.iter().filter_map(NodeReply::response).collect();
        let nodes = reports.len();
        let merged = HotKeys::merge(reports, limit);
        let span_ms = merged.span_ms;
        // Do not extrapolate from a node that has run for less than a second.
        let rate_span_ms = span_ms.max(1000);
        let rate = |hot: HotKey| KeyRate {
            policy: hot.policy,
            key: hot.key,
            count: hot.checks,
            denied: hot.denied,
            per_second: per_second(hot.checks, rate_span_ms),
            denied_per_second: per_second(hot.denied, rate_span_ms),
        };
        Self {
            nodes,
            span_ms,
            requested: merged.requested.into_iter().map(rate).collect(),
            denied_span_ms: merged.denied_span_ms,
            denied: merged.denied,
            shadow_denied: merged.shadow_denied,
            trial_complete_for_ms: merged.trial_complete_for_ms,
            unreachable: replies.iter().filter_map(NodeReply::unreachable).collect(),
        }
    }
}

impl Render for HotOutput {
    fn render(&self, page: &mut Page) {
        for node in &self.unreachable {
            page.styled_line(RED, &node.to_string());
        }

        let span = duration(self.span_ms);
        let denied_span = duration(self.denied_span_ms);
        let nodes = plural(self.nodes as u64, "node");
        if self.denied.is_empty() {
            page.line(&format!(
                "no key was denied in the last {denied_span} on {nodes}"
            ));
        } else {
            page.line(&format!("denials in the last {denied_span} on {nodes}"));
            render_denied("MOST DENIED", &self.denied, page);
        }

        if !self.shadow_denied.is_empty() {
            page.line("");
            page.line(&format!("would-be denials in the last {denied_span}"));
            render_denied("WOULD BE DENIED", &self.shadow_denied, page);
        }
        if let Some(complete_for) = self.trial_complete_for_ms.map(duration) {
            page.line(&format!(
                "shadow limits have counted every request of the last {complete_for}"
            ));
        }

        page.line("");
        if self.requested.is_empty() {
            page.line(&format!("no key was checked often in the last {span}"));
            return;
        }
        page.line(&format!("checks in the last {span}, estimated"));
        let mut table = Table::new(&self.requested);
        table.left("MOST REQUESTED", |hot| {
            abbreviate_key(&hot.key, MAX_KEY_CHARS)
        });
        table.left("POLICY", |hot| escape(&hot.policy));
        table.right("CHECKS", |hot| number(hot.count));
        let rate = |hot: &KeyRate| match hot.per_second {
            0 => "<1".to_owned(),
            rate => number(rate),
        };
        table.right("PER SECOND", rate).optional(1);
        let denied = |hot: &KeyRate| percent(hot.denied, hot.count);
        table.right("DENIED", denied).optional(2);
        page.table(&table);
    }
}

fn render_denied(title: &str, keys: &[DeniedKey], page: &mut Page) {
    let mut table = Table::new(keys);
    table.left(title, |hot| abbreviate_key(&hot.key, MAX_KEY_CHARS));
    table.left("POLICY", |hot| escape(&hot.policy));
    table.right("DENIALS", |hot| {
        let mark = if hot.estimated { "~" } else { "" };
        format!("{mark}{}", number(hot.count))
    });
    table.left("CAUSE", |hot| hot.cause);
    page.table(&table);
    if keys.iter().any(|hot| hot.estimated) {
        page.line("~ may be too low, because of a flood of denied keys");
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::policy::{DenialCause, Limit};

    use super::*;
    use crate::cluster::fixtures::failed_reply;

    /// Builds a reply from `(key, checks, denied)` triples.
    fn sample(span_ms: u64, requested: &[(&str, u64, u64)]) -> NodeReply<HotKeys> {
        let mut keys = HotKeys {
            span_ms,
            ..HotKeys::default()
        };
        for &(name, checks, denied) in requested {
            let key = HotKey {
                policy: "api".into(),
                key: name.into(),
                checks,
                denied,
            };
            keys.requested.push(key);
        }
        NodeReply {
            result: Ok(keys),
            ..failed_reply(1)
        }
    }

    #[test]
    fn counts_are_summed_over_all_nodes() {
        let replies = [
            sample(10_000, &[("a", 1000, 500), ("b", 3000, 0)]),
            sample(20_000, &[("a", 8000, 2000), ("c", 20, 0)]),
        ];
        let hot = HotOutput::new(&replies, 2);
        let rates = hot.requested.iter();
        let rates: Vec<_> = rates
            .map(|rate| (rate.key.as_str(), rate.per_second, rate.denied_per_second))
            .collect();
        assert_eq!(rates, [("a", 450, 125), ("b", 150, 0)]);
        assert_eq!((hot.nodes, hot.span_ms, hot.denied.len()), (2, 20_000, 0));
    }

    fn denied(policy: &str, key: &str, count: u64, cause: DenialCause) -> DeniedKey {
        DeniedKey {
            policy: policy.into(),
            key: key.into(),
            count,
            cause,
            estimated: policy == "api",
        }
    }

    #[test]
    fn a_rarely_denied_key_is_shown_next_to_a_flooded_policy() {
        let limit = DenialCause::Limit(Limit::per_minute(5));
        let first = HotKeys {
            span_ms: 60_000,
            denied_span_ms: 900_000,
            trial_complete_for_ms: Some(7_200_000),
            denied: vec![
                denied("api", "b", 8000, limit),
                denied("api", "c", 7000, limit),
                denied("api", "a", 1000, DenialCause::Pause),
            ],
            ..HotKeys::default()
        };
        let second = HotKeys {
            denied: vec![
                denied("api", "a", 8000, limit),
                denied("login", "eve\n", 50, DenialCause::AdminBlock),
            ],
            shadow_denied: vec![denied("login", "bob", 2, limit)],
            trial_complete_for_ms: Some(300_000),
            ..HotKeys::default()
        };
        let replies = [first, second].map(|keys| NodeReply {
            result: Ok(keys),
            ..failed_reply(1)
        });

        let text = HotOutput::new(&replies, 3).to_plain_text(None);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<_> = text.lines().map(words).collect();
        let expected = [
            "MOST DENIED POLICY DENIALS CAUSE",
            "a api ~9,000 over the limit 5/min",
            "b api ~8,000 over the limit 5/min",
            "eve\\n login 50 blocked by an admin",
            "~ may be too low, because of a flood of denied keys",
        ];
        assert_eq!(lines[1..6], expected);
        let expected = [
            "WOULD BE DENIED POLICY DENIALS CAUSE",
            "bob login 2 over the limit 5/min",
            "shadow limits have counted every request of the last 5 min",
        ];
        assert_eq!(lines[8..11], expected);
    }

    #[test]
    fn unreachable_nodes_are_listed_in_text_and_json() {
        for reply in [sample(10_000, &[("a", 1000, 0)]), sample(10_000, &[])] {
            let hot = HotOutput::new(&[reply, failed_reply(2)], 2);
            let text = hot.to_plain_text(None);
            let expected = "00000002 at 10.0.0.99:7400 is unreachable: timeout\n";
            assert!(text.starts_with(expected), "{text}");
            let json = serde_json::to_value(&hot).unwrap();
            assert_eq!(json["unreachable"][0]["reason"], "timeout");
        }
    }
}
