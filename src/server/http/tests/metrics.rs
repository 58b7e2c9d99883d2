//! Tests of `/metrics`, with an independent parser of the text format.

use std::collections::BTreeSet;

use super::*;

const DASHBOARD: &str = include_str!("../../../../config/grafana.json");

#[derive(Debug, Default)]
pub(super) struct MetricFamily {
    kind: String,
    help: String,
    /// Name, labels, value.
    samples: Vec<(String, BTreeMap<String, String>, f64)>,
}

/// Parses the Prometheus text format, version 0.0.4, and asserts that it is well formed.
pub(super) fn parse_metrics(text: &str) -> BTreeMap<String, MetricFamily> {
    let mut families: BTreeMap<String, MetricFamily> = BTreeMap::new();
    let mut current = String::new();
    assert!(text.ends_with('\n'));
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').unwrap();
            current = name.to_owned();
            let before = families.insert(
                current.clone(),
                MetricFamily {
                    help: help.to_owned(),
                    ..MetricFamily::default()
                },
            );
            assert!(before.is_none(), "duplicate family {name}");
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap();
            assert_eq!(name, current);
            families.get_mut(name).unwrap().kind = kind.to_owned();
        } else {
            let family = families.get_mut(&current).unwrap();
            family.samples.push(sample(line));
        }
    }
    families
}

fn sample(line: &str) -> (String, BTreeMap<String, String>, f64) {
    let (series, value) = line.rsplit_once(' ').unwrap();
    let value = if value == "+Inf" {
        f64::INFINITY
    } else {
        value.parse().unwrap()
    };
    let Some((name, labels)) = series.split_once('{') else {
        return (series.to_owned(), BTreeMap::new(), value);
    };
    let labels = labels.strip_suffix('}').unwrap();
    let labels = labels.split(',').map(|label| {
        let (name, value) = label.split_once('=').unwrap();
        let value = value
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        (name.to_owned(), value.unwrap().to_owned())
    });
    (name.to_owned(), labels.collect(), value)
}

/// Applies the relevant rules of `promtool check metrics`.
fn assert_conventions(families: &BTreeMap<String, MetricFamily>) {
    for (name, family) in families {
        assert!(name.starts_with("ratelimit_"), "{name}");
        assert!(
            name.bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_'),
            "{name}"
        );
        assert!(!family.help.is_empty(), "{name} has no help");
        assert_eq!(name.ends_with("_total"), family.kind == "counter", "{name}");
        for unit in [
            "_ms",
            "_us",
            "_milliseconds",
            "_kb",
            "_mb",
            "_percent",
            "_minutes",
        ] {
            assert!(!name.contains(unit), "{name} is not in a base unit");
        }
        for (sample, labels, value) in &family.samples {
            let base = ["_bucket", "_sum", "_count"]
                .iter()
                .find_map(|suffix| sample.strip_suffix(suffix));
            let belongs_to_family =
                sample == name || family.kind == "histogram" && base == Some(name);
            assert!(belongs_to_family, "{sample} in {name}");
            assert!(value.is_finite() && *value >= 0.0, "{sample} {value}");
            for label in labels.keys() {
                let known = [
                    "policy", "outcome", "reason", "kind", "class", "state", "scope", "version",
                    "source", "protocol", "address", "le",
                ];
                assert!(
                    known.contains(&label.as_str()),
                    "{sample} has an unexpected label {label}"
                );
            }
        }
        let series: BTreeSet<_> = family
            .samples
            .iter()
            .map(|(name, labels, _)| format!("{name} {labels:?}"))
            .collect();
        assert_eq!(
            series.len(),
            family.samples.len(),
            "{name} has a duplicate series"
        );
    }
}

pub(super) fn value(
    families: &BTreeMap<String, MetricFamily>,
    name: &str,
    labels: &[(&str, &str)],
) -> f64 {
    let family = families.get(name).unwrap_or_else(|| panic!("no {name}"));
    let labels: BTreeMap<_, _> = labels
        .iter()
        .map(|(a, b)| ((*a).to_owned(), (*b).to_owned()))
        .collect();
    let sample = family
        .samples
        .iter()
        .find(|(_, sample_labels, _)| *sample_labels == labels);
    sample.unwrap_or_else(|| panic!("no {name} {labels:?}")).2
}

#[tokio::test]
async fn metrics_follow_the_format_and_conventions() {
    let server = TestServer::start().await;
    server.backend.script("deny", Script::Deny);
    for path in [
        "/v1/check/free?key=a",
        "/v1/check/deny?key=a",
        "/v1/check/none?key=a",
        "/nothing",
    ] {
        server.request(&bodiless(&format!("GET {path}"), &[])).await;
    }
    let reply = server.request(&bodiless("GET /metrics", &[])).await;
    let kind = reply.header("content-type");
    assert_eq!(kind, Some("text/plain; version=0.0.4; charset=utf-8"));
    let families = parse_metrics(std::str::from_utf8(&reply.body).unwrap());
    assert_conventions(&families);
    let metric = |name: &str, labels: &[(&str, &str)]| value(&families, name, labels);
    for (outcome, expected) in [
        ("allowed", 7.0),
        ("denied", 5.0),
        ("shadow_denied", 3.0),
        ("degraded", 2.0),
    ] {
        let labels = [("policy", "free"), ("outcome", outcome)];
        assert_eq!(metric("ratelimit_checks_total", &labels), expected);
    }
    assert_eq!(
        metric("ratelimit_commit_bytes_total", &[]),
        1_099_511_627_776.0
    );
    assert_eq!(metric("ratelimit_policies_version", &[]), 1_800_000_000.0);
    assert_eq!(
        metric("ratelimit_http_responses_total", &[("class", "2xx")]),
        1.0
    );
    assert_eq!(
        metric("ratelimit_http_responses_total", &[("class", "4xx")]),
        3.0
    );
    assert_eq!(
        metric("ratelimit_http_errors_total", &[("kind", "unknown-policy")]),
        1.0
    );
    assert_eq!(
        metric("ratelimit_http_errors_total", &[("kind", "not-found")]),
        1.0
    );
    let durations = &families["ratelimit_request_duration_seconds"];
    let with_suffix = |suffix: &str| {
        let samples = durations.samples.iter();
        samples
            .filter(|(name, labels, _)| name.ends_with(suffix) && labels["protocol"] == "http")
            .map(|(.., value)| *value)
            .collect::<Vec<_>>()
    };
    assert_eq!(with_suffix("_count"), [3.0]);
    let buckets = with_suffix("_bucket");
    assert!(
        buckets.is_sorted() && buckets.last() == Some(&3.0),
        "{buckets:?}"
    );
}

#[tokio::test]
async fn denial_reasons_and_commit_latencies_are_exported() {
    let server = TestServer::start().await;
    let reply = server.request(&bodiless("GET /metrics", &[])).await;
    let families = parse_metrics(std::str::from_utf8(&reply.body).unwrap());
    let metric = |name: &str, labels: &[(&str, &str)]| value(&families, name, labels);
    for (reason, expected) in [
        ("over_limit", 4.0),
        ("blocked", 1.0),
        ("quarantine", 8.0),
        ("no_quorum", 32.0),
        ("owner_unreachable", 128.0),
        ("untrusted_clock", 512.0),
    ] {
        let labels = [("policy", "free"), ("reason", reason)];
        assert_eq!(metric("ratelimit_denials_total", &labels), expected);
    }
    for (outcome, expected) in [("allowed", 341.0), ("denied", 680.0)] {
        let labels = [("policy", "free"), ("outcome", outcome)];
        assert_eq!(
            metric("ratelimit_degraded_answers_total", &labels),
            expected
        );
    }
    assert_eq!(metric("ratelimit_unsaved_keys", &[]), 77.0);
    assert_eq!(metric("ratelimit_disk_slow", &[]), 1.0);
    assert_eq!(metric("ratelimit_clock_untrusted", &[]), 0.0);
    for (name, count, sum) in [
        ("ratelimit_commit_duration_seconds", 2.0, 0.000_03),
        ("ratelimit_commit_write_duration_seconds", 3.0, 0.000_02),
        ("ratelimit_commit_sync_duration_seconds", 1.0, 4.0),
        ("ratelimit_wait_duration_seconds", 2.0, 0.03),
    ] {
        let samples = &families[name].samples;
        let with_suffix = |suffix: &str| {
            samples
                .iter()
                .find(|(name, ..)| name.ends_with(suffix))
                .unwrap()
                .2
        };
        assert_eq!(
            (with_suffix("_count"), with_suffix("_sum")),
            (count, sum),
            "{name}"
        );
    }
}

#[tokio::test]
async fn unparsable_requests_are_counted() {
    let server = TestServer::start().await;
    let mut line = server.connect().await;
    line.send(b"GET / HTTP/9.9\r\n\r\n").await;
    assert!(line.closed().await.starts_with(b"HTTP/1.1 400 "));
    let reply = server.request(&bodiless("GET /metrics", &[])).await;
    let families = parse_metrics(std::str::from_utf8(&reply.body).unwrap());
    for (name, label) in [
        ("ratelimit_http_responses_total", ("class", "4xx")),
        ("ratelimit_http_errors_total", ("kind", "bad-request")),
    ] {
        assert_eq!(value(&families, name, &[label]), 1.0, "{name}");
    }
}

#[tokio::test]
async fn unknown_replication_status_has_no_samples() {
    let server = TestServer::start().await;
    let reply = server.request(&bodiless("GET /metrics", &[])).await;
    let families = parse_metrics(std::str::from_utf8(&reply.body).unwrap());
    for name in [
        "ratelimit_slots_held",
        "ratelimit_slots_behind",
        "ratelimit_slots_under_replicated",
    ] {
        assert!(families[name].samples.is_empty(), "{name}");
    }
}

#[tokio::test]
async fn dashboard_uses_only_existing_metrics() {
    let server = TestServer::start().await;
    let reply = server.request(&bodiless("GET /metrics", &[])).await;
    let families = parse_metrics(std::str::from_utf8(&reply.body).unwrap());
    let parsed: Value = serde_json::from_str(DASHBOARD).unwrap();
    assert!(parsed["panels"].as_array().unwrap().len() > 10);
    let words = DASHBOARD.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let referenced: BTreeSet<_> = words
        .filter(|word| word.starts_with("ratelimit_"))
        .collect();
    assert!(referenced.len() > 20, "{referenced:?}");
    for required in [
        "ratelimit_commit_write_duration_seconds_bucket",
        "ratelimit_commit_sync_duration_seconds_bucket",
        "ratelimit_unsaved_keys",
        "ratelimit_denials_total",
        "ratelimit_degraded_answers_total",
        "ratelimit_envoy_unknown_domain_requests_total",
        "ratelimit_slots_under_replicated",
        "ratelimit_clock_untrusted",
        "ratelimit_slots_lost",
        "ratelimit_blocks_started_total",
        "ratelimit_key_changes_total",
    ] {
        assert!(referenced.contains(required), "{required} is not shown");
    }
    for name in referenced {
        let base = name
            .trim_end_matches("_bucket")
            .trim_end_matches("_sum")
            .trim_end_matches("_count");
        assert!(families.contains_key(base), "{name} is not a metric");
    }
}

#[test]
fn dashboard_does_not_stack_quantiles() {
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let mut quantile_panels = 0;
    for panel in dashboard["panels"].as_array().unwrap() {
        if panel["targets"].to_string().contains("histogram_quantile") {
            let style = &panel["fieldConfig"]["defaults"]["custom"];
            assert_eq!(style["stacking"]["mode"], "none", "{}", panel["title"]);
            quantile_panels += 1;
        }
    }
    assert!(quantile_panels > 4, "{quantile_panels}");
}
