//! `hot`: the keys that are asked for most, over all nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use distributed_rate_limiter::client::{HotKey, HotKeys};
use serde::Serialize;

use crate::cluster::{Cluster, Silence, Told};
use crate::fit::{left, right};
use crate::nodes::{self, Nodes};
use crate::outcome::{Exit, Failure};
use crate::output::{Output, Page, Tone, View, number, printable, time};
use crate::watch::Watch;

const EXAMPLES: &str = "\
Examples:
  ratelimitctl hot
  ratelimitctl hot --limit 5 --watch
  ratelimitctl hot -o json | jq -r '.denied[0].key'

The figures are estimates: each node looks at one of 128 checks that it decides, and remembers the few
keys that it meets most, for 10 to 20 seconds. Keys that it has met less than four times are not shown.
A client library that remembers a denial does not ask again until it ends, so that its later attempts are
not seen. It needs an admin's certificate.";

/// Longest part of a key that is shown to people.
const KEY_WIDTH: usize = 48;

/// Arguments of `hot`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Show at most this many keys of each list
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: usize,
    #[command(flatten)]
    watch: Watch,
}

/// Runs `hot`.
pub(crate) fn run(args: &Args, nodes: &Nodes, output: Output) -> Result<Exit, Failure> {
    nodes::wait_for(async {
        let mut cluster = Cluster::new(nodes);
        let look = async || {
            let told = cluster.hot().await?;
            Ok(Hot::of(&told, args.limit))
        };
        args.watch.show(output, look).await
    })
}

#[derive(Debug, Serialize)]
struct Hot {
    /// Nodes that answered.
    nodes: usize,
    /// The longest time that one of them sampled.
    span_ms: u64,
    /// The keys asked for most.
    asked: Vec<Line>,
    /// The keys denied most.
    denied: Vec<Line>,
    /// Nodes that are left out, since they did not answer.
    silent: Vec<Silence>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Line {
    policy: String,
    key: String,
    /// About; in the list of denied keys these are denials.
    per_second: u64,
    /// By how much others that had the key's place may have raised it. For the order alone: by how much the
    /// sample is off is not in it.
    #[serde(skip)]
    error_per_second: u64,
    denied_per_second: u64,
}

impl Hot {
    /// What all nodes tell, at most `limit` keys of each list.
    fn of(told: &[Told<HotKeys>], limit: usize) -> Self {
        let silent = told.iter().filter_map(Told::silence).collect();
        let told = told.iter().filter_map(|it| it.answer.as_ref().ok());
        let told: Vec<&HotKeys> = told.collect();
        let merged = |list: fn(&HotKeys) -> &Vec<HotKey>| {
            let mut lines: BTreeMap<(&str, &str), Line> = BTreeMap::new();
            for keys in &told {
                let rate = |count: u64| {
                    let rate = u128::from(count) * 1000 / u128::from(keys.span_ms.max(1000));
                    u64::try_from(rate).unwrap_or(u64::MAX)
                };
                for key in list(keys) {
                    let line = lines.entry((&key.policy, &key.key)).or_default();
                    line.per_second = line.per_second.saturating_add(rate(key.checks));
                    line.error_per_second = line.error_per_second.saturating_add(rate(key.error));
                    line.denied_per_second =
                        line.denied_per_second.saturating_add(rate(key.denied));
                }
            }
            let lines = lines.into_iter().map(|((policy, key), line)| Line {
                policy: policy.to_owned(),
                key: key.to_owned(),
                ..line
            });
            let mut lines: Vec<Line> = lines.collect();
            lines
                .sort_by_key(|line| Reverse(line.per_second.saturating_sub(line.error_per_second)));
            lines.truncate(limit);
            lines
        };
        Self {
            nodes: told.len(),
            span_ms: told.iter().map(|keys| keys.span_ms).max().unwrap_or(0),
            asked: merged(|keys| &keys.requested),
            denied: merged(|keys| &keys.denied),
            silent,
        }
    }
}

impl View for Hot {
    fn page(&self, page: &mut Page) {
        for it in &self.silent {
            page.line(&page.tone(Tone::Bad, &it.sentence("is left out")));
        }
        if self.asked.is_empty() && self.denied.is_empty() {
            page.line("nothing is asked often: no key was sampled more than a few times lately");
            return;
        }
        let about = format!(
            "about, by a sample of one check in 128 in the last {} on {} of the nodes",
            time(self.span_ms),
            self.nodes
        );
        page.line(&about);
        for (title, lines) in [("ASKED MOST", &self.asked), ("DENIED MOST", &self.denied)] {
            if lines.is_empty() {
                continue;
            }
            page.line("");
            let columns = [
                left(title, 0),
                left("POLICY", 0),
                right("A SECOND", 0),
                right("DENIED", 1),
            ];
            let row = |line: &Line| {
                vec![
                    printable(&line.key, KEY_WIDTH),
                    printable(&line.policy, 64),
                    number(line.per_second),
                    number(line.denied_per_second),
                ]
            };
            let rows: Vec<_> = lines.iter().map(row).collect();
            page.fitting_table(&columns, &rows);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(span_ms: u64, asked: &[(&str, u64, u64)]) -> Told<HotKeys> {
        let mut keys = HotKeys::default();
        keys.span_ms = span_ms;
        for (name, checks, denied) in asked {
            let mut key = HotKey::default();
            (key.policy, key.key) = ("api".into(), (*name).into());
            (key.checks, key.denied) = (*checks, *denied);
            keys.requested.push(key);
        }
        Told {
            node: 1 << 96,
            address: "10.0.0.1:7400".into(),
            answer: Ok(keys),
        }
    }

    #[test]
    fn what_all_nodes_tell_is_added_up_by_the_second() {
        let told = [
            told(10_000, &[("a", 1000, 500), ("b", 3000, 0)]),
            told(20_000, &[("a", 8000, 2000), ("c", 20, 0)]),
        ];
        let hot = Hot::of(&told, 2);
        let lines = hot
            .asked
            .iter()
            .map(|line| (line.key.as_str(), line.per_second, line.denied_per_second));
        assert_eq!(lines.collect::<Vec<_>>(), [("a", 500, 150), ("b", 300, 0)]);
        assert_eq!((hot.nodes, hot.span_ms, hot.denied.len()), (2, 20_000, 0));
    }

    #[test]
    fn a_key_that_is_denied_often_is_shown_though_none_is_asked_often() {
        let mut only_denied = told(10_000, &[("a", 1000, 1000)]);
        if let Ok(keys) = &mut only_denied.answer {
            keys.denied = std::mem::take(&mut keys.requested);
        }
        let mut page = Page::new(false, None);
        Hot::of(&[only_denied], 1).page(&mut page);
        assert!(page.text().contains("DENIED MOST"), "{}", page.text());
    }

    #[test]
    fn a_node_that_is_left_out_is_named_on_the_page_and_for_scripts() {
        let mut silent = told(0, &[]);
        silent.answer = Err("no answer within 2000 ms".into());
        for told in [told(10_000, &[("a", 1000, 0)]), told(10_000, &[])] {
            let hot = Hot::of(&[told, silent.clone()], 2);
            let mut page = Page::new(false, None);
            hot.page(&mut page);
            let said = "00000001 at 10.0.0.1:7400 is left out: no answer within 2000 ms\n";
            assert!(page.text().starts_with(said), "{}", page.text());
            let json = serde_json::to_value(&hot).unwrap();
            assert_eq!(json["silent"][0]["reason"], "no answer within 2000 ms");
        }
    }
}
