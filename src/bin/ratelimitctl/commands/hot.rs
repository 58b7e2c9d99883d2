//! `hot`: shows the most requested and most denied keys of the cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use distributed_rate_limiter::client::{HotKey, HotKeys};
use serde::Serialize;

use crate::cluster::{ClusterClient, NodeReply, UnreachableNode};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{duration, escape, escape_truncated, number, per_second, plural};
use crate::output::{Column, Output, Page, RED, Render};
use crate::watch::WatchArgs;

const HELP: &str = "\
Examples:
  ratelimitctl hot
  ratelimitctl hot --limit 5 --watch
  ratelimitctl hot -o json | jq -r '.denied[0].key'

The rates are estimates. Each node samples 1 in 128 checks and tracks the most frequent keys of the
last 10 to 20 seconds. Keys sampled fewer than four times are not shown. Checks that a client denies
from its denial cache never reach a node, so they are not included.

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
                let replies = cluster.broadcast(async |admin| admin.hot_keys().await);
                Ok(HotOutput::new(&replies.await?, self.limit))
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
    /// The longest sampling period of any node.
    span_ms: u64,
    requested: Vec<KeyRate>,
    denied: Vec<KeyRate>,
    unreachable: Vec<UnreachableNode>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct KeyRate {
    policy: String,
    key: String,
    /// Checks, or denials in the list of denied keys.
    per_second: u64,
    /// The most by which the top-k sketch can have overestimated `per_second`. Used for ranking.
    #[serde(skip)]
    error_per_second: u64,
    denied_per_second: u64,
}

impl HotOutput {
    fn new(replies: &[NodeReply<HotKeys>], limit: usize) -> Self {
        let samples: Vec<&HotKeys> = replies.iter().filter_map(NodeReply::response).collect();
        Self {
            nodes: samples.len(),
            span_ms: samples.iter().map(|s| s.span_ms).max().unwrap_or(0),
            requested: top_keys(&samples, |sample| &sample.requested, limit),
            denied: top_keys(&samples, |sample| &sample.denied, limit),
            unreachable: replies.iter().filter_map(NodeReply::unreachable).collect(),
        }
    }
}

/// Sums the rates in each node's `list` and returns the `limit` highest.
fn top_keys(samples: &[&HotKeys], list: fn(&HotKeys) -> &[HotKey], limit: usize) -> Vec<KeyRate> {
    let mut rates = BTreeMap::new();
    for sample in samples {
        let add = |total: &mut u64, count| {
            *total = total.saturating_add(per_second(count, sample.span_ms.max(1000)));
        };
        for hot in list(sample) {
            let rate = rates
                .entry((&hot.policy, &hot.key))
                .or_insert_with(|| KeyRate {
                    policy: hot.policy.clone(),
                    key: hot.key.clone(),
                    ..KeyRate::default()
                });
            add(&mut rate.per_second, hot.checks);
            add(&mut rate.error_per_second, hot.error);
            add(&mut rate.denied_per_second, hot.denied);
        }
    }
    let mut rates: Vec<KeyRate> = rates.into_values().collect();
    rates.sort_by_key(|rate| Reverse(rate.per_second.saturating_sub(rate.error_per_second)));
    rates.truncate(limit);
    rates
}

impl Render for HotOutput {
    fn render(&self, page: &mut Page) {
        for node in &self.unreachable {
            page.styled_line(RED, &node.to_string());
        }
        if self.requested.is_empty() && self.denied.is_empty() {
            page.line("no hot keys: no key was sampled often enough recently");
            return;
        }
        page.line(&format!(
            "estimated from 1 in 128 checks over the last {} on {}",
            duration(self.span_ms),
            plural(self.nodes as u64, "node")
        ));
        for (title, rates) in [
            ("MOST REQUESTED", &self.requested),
            ("MOST DENIED", &self.denied),
        ] {
            if rates.is_empty() {
                continue;
            }
            let columns = [
                Column::left(title),
                Column::left("POLICY"),
                Column::right("PER SECOND"),
                Column::right("DENIED/S").optional(1),
            ];
            let rows = rates.iter().map(|rate| {
                vec![
                    escape_truncated(&rate.key, MAX_KEY_CHARS),
                    escape(&rate.policy),
                    number(rate.per_second),
                    number(rate.denied_per_second),
                ]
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
        let mut keys = HotKeys::default();
        keys.span_ms = span_ms;
        for &(name, checks, denied) in requested {
            let mut key = HotKey::default();
            (key.policy, key.key) = ("api".into(), name.into());
            (key.checks, key.denied) = (checks, denied);
            keys.requested.push(key);
        }
        NodeReply {
            result: Ok(keys),
            ..failed_reply(1)
        }
    }

    #[test]
    fn rates_are_summed_over_all_nodes() {
        let replies = [
            sample(10_000, &[("a", 1000, 500), ("b", 3000, 0)]),
            sample(20_000, &[("a", 8000, 2000), ("c", 20, 0)]),
        ];
        let hot = HotOutput::new(&replies, 2);
        let rates = hot.requested.iter();
        let rates: Vec<_> = rates
            .map(|rate| (rate.key.as_str(), rate.per_second, rate.denied_per_second))
            .collect();
        assert_eq!(rates, [("a", 500, 150), ("b", 300, 0)]);
        assert_eq!((hot.nodes, hot.span_ms, hot.denied.len()), (2, 20_000, 0));
    }

    #[test]
    fn denied_keys_are_shown_even_without_requested_keys() {
        let mut reply = sample(10_000, &[("a", 1000, 1000)]);
        let keys = reply.result.as_mut().unwrap();
        keys.denied = std::mem::take(&mut keys.requested);
        let text = HotOutput::new(&[reply], 1).to_plain_text(None);
        assert!(text.contains("MOST DENIED"), "{text}");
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
