//! `debug hot`: shows the most requested and most denied keys of the cluster.

use ratelimit_client::{HotKey, HotKeys};
use serde::Serialize;

use crate::cluster::{ClusterClient, NodeReply, UnreachableNode};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{duration, escape, escape_truncated, number, per_second, percent, plural};
use crate::output::{Column, Output, Page, RED, Render};
use crate::watch::WatchArgs;

const HELP: &str = "\
Examples:
  ratelimitctl debug hot
  ratelimitctl debug hot --limit 5 --watch
  ratelimitctl debug hot -o json | jq -r '.denied[0].key'

Covers the last 60 to 90 seconds. Denials include blocked keys and shadow mode. They are counted
exactly while they are rare and estimated during a flood, and each policy gets its share of the
list. The most requested keys are estimated from 1 in 128 checks.

Checks that the Rust client denies from its denial cache never reach a node and are not included.

Requires an admin certificate.";

/// Longer keys are truncated in the table.
const MAX_KEY_CHARS: usize = 48;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct HotArgs {
    /// Maximum number of keys in each list
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: usize,
    #[command(flatten)]
    watch: WatchArgs,
}

impl HotArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        ClusterClient::scope(connector, async |cluster| {
            let fetch = async || {
                let replies = cluster
                    .broadcast(async |admin| admin.hot_keys().await)
                    .await?;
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
    /// The longest period of any node.
    span_ms: u64,
    requested: Vec<KeyRate>,
    denied: Vec<KeyRate>,
    unreachable: Vec<UnreachableNode>,
}

#[derive(Debug, Serialize)]
struct KeyRate {
    policy: String,
    key: String,
    /// Checks, or denials in the list of denied keys.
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
            denied: merged.denied.into_iter().map(rate).collect(),
            unreachable: replies.iter().filter_map(NodeReply::unreachable).collect(),
        }
    }
}

impl KeyRate {
    fn cells(&self) -> Vec<String> {
        vec![
            escape_truncated(&self.key, MAX_KEY_CHARS),
            escape(&self.policy),
            number(self.count),
            match self.per_second {
                0 => "<1".to_owned(),
                rate => number(rate),
            },
        ]
    }
}

impl Render for HotOutput {
    fn render(&self, page: &mut Page) {
        for node in &self.unreachable {
            page.styled_line(RED, &node.to_string());
        }

        let span = duration(self.span_ms);
        let nodes = plural(self.nodes as u64, "node");
        if self.requested.is_empty() && self.denied.is_empty() {
            page.line(&format!(
                "no key was denied or checked often in the last {span} on {nodes}"
            ));
            return;
        }
        page.line(&format!(
            "the last {span} on {nodes}; large numbers are estimates"
        ));

        let columns = |title, count| {
            vec![
                Column::left(title),
                Column::left("POLICY"),
                Column::right(count),
                Column::right("PER SECOND").optional(1),
            ]
        };
        if !self.denied.is_empty() {
            page.line("");
            let rows = self.denied.iter().map(KeyRate::cells);
            page.table(&columns("MOST DENIED", "DENIALS"), rows);
        }

        if !self.requested.is_empty() {
            let mut columns = columns("MOST REQUESTED", "CHECKS");
            columns.push(Column::right("DENIED").optional(2));
            let rows = self.requested.iter().map(|rate| {
                let mut cells = rate.cells();
                cells.push(percent(rate.denied, rate.count));
                cells
            });
            page.line("");
            page.table(&columns, rows);
        }
    }
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn a_rarely_denied_key_is_shown_next_to_a_flooded_policy() {
        let flood = [("a", 9000, 9000), ("b", 8000, 8000), ("c", 7000, 7000)];
        let mut replies = [sample(60_000, &flood), sample(60_000, &[("eve\n", 50, 50)])];
        for (reply, policy) in replies.iter_mut().zip(["api", "login"]) {
            let keys = reply.result.as_mut().unwrap();
            keys.denied = std::mem::take(&mut keys.requested);
            for hot in &mut keys.denied {
                hot.policy = policy.into();
            }
        }
        let text = HotOutput::new(&replies, 3).to_plain_text(None);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<_> = text.lines().skip(2).map(words).collect();
        let expected = [
            "MOST DENIED POLICY DENIALS PER SECOND",
            "a api 9,000 150",
            "b api 8,000 133",
            "eve\\n login 50 <1",
        ];
        assert_eq!(lines, expected);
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
