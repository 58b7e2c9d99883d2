//! Generates the list of metrics from the `/metrics` of a real node.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use regex::Regex;

use super::{assert_generated, mark_code};
use crate::support::Cluster;
use crate::support::http::get;

/// The first metric of each section, and the section's heading. The metrics keep the order in
/// which a node serves them.
const SECTIONS: [(&str, &str); 10] = [
    ("ratelimit_build_info", "Process"),
    ("ratelimit_check_outcomes_total", "What callers get"),
    ("ratelimit_checks_total", "Checks and policies"),
    ("ratelimit_waiters", "Waiters"),
    ("ratelimit_bottleneck", "Bottlenecks"),
    ("ratelimit_keys", "Keys and memory"),
    ("ratelimit_storage_up", "Storage"),
    ("ratelimit_nodes", "Members of the cluster"),
    ("ratelimit_slots_served", "Slots and replication"),
    ("ratelimit_request_duration_seconds", "Requests"),
];

/// The labels whose values depend on the installation.
const OPEN_LABELS: [&str; 3] = ["address", "policy", "version"];

/// The metrics whose label values the page describes by hand, because one node does not have them
/// all, or because another page lists them.
const LABELS_DESCRIBED_BY_HAND: [&str; 2] = [
    "ratelimit_certificate_expiry_timestamp_seconds",
    "ratelimit_http_errors_total",
];

struct Metric<'a> {
    name: &'a str,
    kind: &'a str,
    help: &'a str,
    /// The values of each label.
    labels: BTreeMap<&'a str, Vec<&'a str>>,
}

impl Metric<'_> {
    fn write(&self, page: &mut String) {
        let help = mark_code(self.help);
        writeln!(page, "- **`{}`** ({}): {help}", self.name, self.kind).unwrap();
        for (label, values) in &self.labels {
            if OPEN_LABELS.contains(label) || LABELS_DESCRIBED_BY_HAND.contains(&self.name) {
                writeln!(page, "  - Label `{label}`").unwrap();
            } else {
                writeln!(page, "  - Label `{label}`: `{}`", values.join("`, `")).unwrap();
            }
        }
    }
}

fn parse(scrape: &str) -> Vec<Metric<'_>> {
    let header = Regex::new(r"^(\w+) (.+)\n# TYPE \w+ (\w+)\n").unwrap();
    let label_pair = Regex::new(r#"[{,](\w+)="([^"]*)""#).unwrap();

    let mut metrics = Vec::new();
    for family in scrape.split("# HELP ").skip(1) {
        let (_, [name, help, kind]) = header.captures(family).expect(family).extract();
        let mut labels = BTreeMap::<_, Vec<_>>::new();
        for found in label_pair.captures_iter(family) {
            let (_, [label, value]) = found.extract();
            let values = labels.entry(label).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
        // Every histogram has this label for its buckets.
        labels.remove("le");
        metrics.push(Metric {
            name,
            kind,
            help,
            labels,
        });
    }
    metrics
}

#[tokio::test]
async fn the_page_matches_the_metrics_of_a_node() {
    let cluster = Cluster::start(1, "policy.api.limit = \"5/hour\"").await;
    let scrape = get(cluster.http(0), "/metrics", &[]).body;

    let mut page = String::new();
    let mut sections = SECTIONS.iter().peekable();
    for metric in parse(&scrape) {
        if let Some((_, heading)) = sections.next_if(|(first, _)| *first == metric.name) {
            writeln!(page, "\n### {heading}\n").unwrap();
        }
        metric.write(&mut page);
    }
    assert_eq!(
        sections.next(),
        None,
        "this metric has moved or is gone; update `SECTIONS`"
    );
    assert_generated("metrics.md", &page);
}
