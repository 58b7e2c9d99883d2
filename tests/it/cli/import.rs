//! `policy import` prints a `limits.toml` that behaves like its input, or fails and says why.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::ctl::{ctl, json_of, text};
use crate::support::Cluster;
use crate::support::http::send;

const ENVOY: &str = "\
domain: edge
descriptors:
  - key: remote_address
    quota_mode: true
    rate_limit: { unit: minute, requests_per_unit: 5 }
";

fn fixture(name: &str) -> String {
    let root = env!("CARGO_MANIFEST_DIR");
    format!("{root}/tests/it/cli/import_files/{name}.yaml")
}

/// Imports a fixture, which must need no notes, and applies the result.
fn apply(cluster: &Cluster, name: &str) {
    let imported = ctl(&["policy", "import", "envoy", &fixture(name)]);
    assert_eq!(text(&imported.stderr), "", "{name}");
    assert!(imported.status.success(), "{name}");
    let file = cluster.policies().with_file_name("imported.toml");
    fs::write(&file, imported.stdout).unwrap();
    let (code, printed) = cluster.ctl(0, &["policy", "apply", "--yes", file.to_str().unwrap()]);
    assert_eq!(code, Some(0), "{printed}");
}

/// Returns how many of six requests pass. A descriptor is written as `key=value key=value`.
fn passed(cluster: &Cluster, domain: &str, descriptors: &[&str]) -> usize {
    let entry = |text: &str| {
        let (key, value) = text.split_once('=').unwrap();
        json!({"key": key, "value": value})
    };
    let descriptors = descriptors
        .iter()
        .map(|text| json!({"entries": text.split(' ').map(entry).collect::<Value>()}));
    let body = json!({"domain": domain, "descriptors": descriptors.collect::<Value>()}).to_string();
    let passes = |_: &u32| {
        let reply = send(cluster.http(0), "POST /json", &[], &body);
        assert!([200, 429].contains(&reply.status), "{reply:?}");
        reply.status == 200
    };
    (0..6).filter(passes).count()
}

#[tokio::test]
async fn imported_envoy_files_behave_like_the_originals() {
    let cluster = &Cluster::start(1, "policy.a.limit = \"1/s\"").await;
    apply(cluster, "envoy-configmap");
    assert_eq!(passed(cluster, "d", &["user=first"]), 2);

    apply(cluster, "envoy-inner-star");
    assert_eq!(passed(cluster, "d", &["host=a.example.test"]), 2);
    assert_eq!(passed(cluster, "d", &["path=/users/7/export"]), 2);
    assert_eq!(passed(cluster, "d", &["path=/users/7"]), 6);

    apply(cluster, "envoy-replaces");
    assert_eq!(passed(cluster, "d", &["user=a", "plan=gold user=a"]), 5);
    assert_eq!(passed(cluster, "d", &["user=a"]), 2);

    apply(cluster, "envoy-star-shared");
    assert_eq!(passed(cluster, "d", &["tenant=a"]), 2);
    assert_eq!(passed(cluster, "d", &["tenant=b"]), 0);

    apply(cluster, "envoy-gateway-wildcard-host");
    for route in [
        "shop/rule/0/match/0/*_example_test",
        "blog/rule/0/match/0/*",
    ] {
        let route = format!("httproute/default/{route}");
        let descriptor = format!("{route}={route} rule-0-match-0=x");
        assert_eq!(passed(cluster, "default/eg/http", &[&descriptor]), 2);
    }

    let passed_on_route = |rule: u32| {
        let api = "httproute/payments-production/checkout-public-api";
        let route = format!("{api}/rule/{rule}/match/0/api_example_test");
        let domain = "gateway-system/public-gateway/https";
        passed(cluster, domain, &[&format!("{route}={route}")])
    };
    apply(cluster, "envoy-long-names-before");
    assert_eq!(passed_on_route(1), 2);
    apply(cluster, "envoy-long-names-after");
    assert_eq!((passed_on_route(0), passed_on_route(1)), (2, 0));
}

#[test]
fn a_file_that_cannot_be_converted_exactly_is_refused() {
    for (name, is_lossy, notes) in [
        (
            "envoy-misspelt-field",
            false,
            &[
                ":7: error: unknown field `unlimted`; did you mean `unlimited`?",
                ":9: error: unknown field `rateLimit`; did you mean `rate_limit`?",
            ][..],
        ),
        ("envoy-quota-mode", true, &[":3: difference: `quota_mode`"]),
    ] {
        let file = fixture(name);
        let refused = ctl(&["policy", "import", "envoy", &file]);
        let printed = text(&refused.stderr);
        assert_eq!(refused.status.code(), Some(1), "{printed}");
        assert_eq!(text(&refused.stdout), "");
        for note in notes {
            assert!(printed.contains(note), "{note} in {printed}");
        }
        assert_eq!(printed.contains("--allow-lossy"), is_lossy, "{printed}");
        let lossy = ctl(&["policy", "import", "envoy", &file, "--allow-lossy"]);
        assert_eq!(lossy.status.code(), Some(i32::from(!is_lossy)), "{name}");
        assert_eq!(lossy.stdout.is_empty(), !is_lossy, "{name}");
    }
}

#[test]
fn a_lossy_result_is_valid_and_its_differences_are_reported() {
    let dir = TempDir::new().unwrap();
    let yaml = dir.path().join("f.yaml");
    let limits = dir.path().join("limits.toml");
    let yaml = yaml.to_str().unwrap();
    let limits = limits.to_str().unwrap();
    fs::write(yaml, ENVOY).unwrap();
    let imported = ctl(&["policy", "import", "envoy", "--allow-lossy", yaml]);
    assert!(imported.status.success(), "{}", text(&imported.stderr));
    let lines: Vec<&str> = text(&imported.stderr).lines().collect();
    assert_eq!(lines.len(), 1, "{lines:#?}");
    assert!(
        lines[0].contains("f.yaml:3: difference: `quota_mode`"),
        "{lines:#?}"
    );
    fs::write(limits, &imported.stdout).unwrap();
    let valid = ctl(&["config", "validate", limits]);
    assert!(valid.status.success(), "{}", text(&valid.stdout));
    let shown = text(&imported.stdout);
    assert!(shown.contains("add `on_failure = \"allow\"`"), "{shown}");
    assert!(
        shown.contains("match = [{ key = \"remote_address\" }]"),
        "{shown}"
    );
    let json = json_of(&ctl(&[
        "policy",
        "import",
        "envoy",
        "--allow-lossy",
        yaml,
        "-o",
        "json",
    ]));
    assert_eq!(json["limits"], shown);
    assert_eq!(json["notes"].as_array().unwrap().len(), 1);

    fs::write(yaml, "a: [").unwrap();
    let broken = ctl(&["policy", "import", "envoy", yaml]);
    assert_eq!(broken.status.code(), Some(2));
    assert!(
        text(&broken.stderr).contains("f.yaml"),
        "{}",
        text(&broken.stderr)
    );
    assert_eq!(
        ctl(&["policy", "import", "envoy", "/nonexistent.yaml"])
            .status
            .code(),
        Some(2)
    );
}

#[test]
fn several_files_are_merged_and_notes_name_their_file() {
    let dir = TempDir::new().unwrap();
    let domains = ["edge", "inner"];
    let files = domains.map(|domain| {
        let file = dir.path().join(format!("{domain}.yaml"));
        fs::write(&file, ENVOY.replace("edge", domain)).unwrap();
        file.to_str().unwrap().to_owned()
    });
    let imported = ctl(&[
        "policy",
        "import",
        "envoy",
        "--allow-lossy",
        &files[0],
        &files[1],
    ]);
    let limits = text(&imported.stdout);
    let notes = text(&imported.stderr);
    for domain in domains {
        let rules = format!("domain = \"{domain}\"");
        assert!(limits.contains(&rules), "{limits}");
        let note = format!("{domain}.yaml:3: difference: `quota_mode`");
        assert!(notes.contains(&note), "{notes}");
    }
}

#[test]
fn a_file_without_limits_is_rejected() {
    let dir = TempDir::new().unwrap();
    let yaml = dir.path().join("f.yaml");
    let yaml = yaml.to_str().unwrap();
    for written in ["colour: red", ""] {
        fs::write(yaml, written).unwrap();
        let refused = ctl(&["policy", "import", "envoy", yaml]);
        let printed = text(&refused.stderr);
        assert_eq!(refused.status.code(), Some(2), "{printed}");
        assert_eq!(text(&refused.stdout), "");
        assert!(printed.contains("error: nothing in "), "{printed}");
    }
}
