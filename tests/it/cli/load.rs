//! `debug load`.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use super::ctl::{json_of, text};
use super::online::InProcessNode;
use crate::support::{Cut, HANG_TIMEOUT, Relay, as_setting, eventually, now_ns};

/// Parses a history file.
fn history(path: &Path) -> Vec<Value> {
    let text = fs::read_to_string(path).unwrap();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn send_signal(signal: &str, child: &Child) {
    let kill = format!("kill -{signal} {}", child.id());
    let status = Command::new("sh").args(["-c", &kill]).status();
    assert!(status.unwrap().success());
}

/// Runs a short load of this `shape` on three keys, and asserts that its report matches its history,
/// which it returns.
fn run_briefly(server: &InProcessNode, shape: &str) -> Vec<Value> {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("history.jsonl");
    let deadline = as_setting(HANG_TIMEOUT);
    let line =
        format!("debug load -p few --keys 3 -d 300ms --deadline {deadline} {shape} --history");
    let words: Vec<_> = line.split(' ').chain(path.to_str()).collect();
    let report = server.json(&words);

    let lines = history(&path);
    assert_eq!(report["checks"], lines.len(), "{shape}: {report}");
    assert_eq!(report["errors"], 0, "{report}");
    let grants = lines.iter().filter(|line| line["allowed"] == true);
    assert_eq!(report["allowed"], grants.count(), "{report}");
    for line in &lines {
        assert!(line["sent_ns"].as_u64() <= line["received_ns"].as_u64());
        assert!(line["error"].is_null(), "{line}");
        assert_eq!(line["source"], "owner", "{line}");
    }
    lines
}

#[test]
fn the_report_matches_the_history_and_no_key_exceeds_its_limit() {
    let server = InProcessNode::start(&[("few", &["5/hour"])]);
    let mut granted: BTreeMap<String, u64> = BTreeMap::new();
    for shape in [
        "--concurrency 8 --connections 3 --threads 2",
        "--concurrency 2 --batch 80 --dist zipf",
        "--concurrency 4 --rate 400",
    ] {
        // A slow machine makes only a few checks in one run.
        eventually("every key is used up", || {
            let lines = run_briefly(&server, shape);
            for line in lines.iter().filter(|line| line["allowed"] == true) {
                let key = line["key"].as_str().unwrap().to_owned();
                *granted.entry(key).or_default() += 1;
            }
            assert!(granted.values().all(|&permits| permits <= 5), "{granted:?}");
            !lines.is_empty() && granted.values().sum::<u64>() == 15
        });
    }
}

#[test]
fn sigint_ends_a_load_cleanly() {
    assert_signal_ends_a_load("INT");
}

#[test]
fn sigterm_ends_a_load_cleanly() {
    assert_signal_ends_a_load("TERM");
}

fn assert_signal_ends_a_load(signal: &str) {
    let server = InProcessNode::start(&[("few", &["5/hour"])]);
    let dir = TempDir::new().unwrap();
    let path = dir.path().join(signal);
    let file = path.to_str().unwrap();
    let child = server
        .command(&[
            "debug",
            "load",
            "--policy",
            "few",
            "--duration",
            "1h",
            "-o",
            "json",
            "--history",
            file,
        ])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    eventually("the load has begun", || {
        fs::metadata(&path).is_ok_and(|file| file.len() > 0)
    });
    send_signal(signal, &child);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let report = json_of(&output);
    assert_eq!(report["checks"], history(&path).len(), "{report}");
}

#[test]
fn an_outage_shows_in_the_latency_and_the_unsent_count() {
    let server = InProcessNode::start(&[("few", &["5/hour"])]);
    let relay = Relay::bind(Ipv4Addr::LOCALHOST.into(), server.address());
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("history.jsonl");
    // The calls in flight fill a whole chunk of the history, so it is written immediately.
    let shape = "--threads 1 --concurrency 8 --batch 64 --rate 20000 --route endpoints";
    let times = "--duration 1h --deadline 500ms --policy few -o json --history";
    let words = ["debug", "load"].into_iter().chain(shape.split(' '));
    let words = words.chain(times.split(' ')).chain(path.to_str());
    let child = server
        .command(&words.collect::<Vec<_>>())
        .env("RATELIMIT_ENDPOINTS", relay.address().to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let history_contains =
        |what: &str| fs::read_to_string(&path).is_ok_and(|text| text.contains(what));
    eventually("checks are answered", || {
        history_contains("\"source\":\"owner\"")
    });
    relay.cut(&[Cut::All]);
    eventually("checks time out", || {
        history_contains("\"error\":\"timeout\"")
    });
    send_signal("INT", &child);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let report = json_of(&output);
    assert!(report["not_sent"].as_u64() > Some(0), "{report}");
    let longest_us = report["latency_us"]["max"].as_f64();
    assert!(longest_us > Some(400_000.0), "{report}");
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_load_closes_its_connections() {
    assert_load_closes_its_connections(20_000);
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_load_closes_its_connections_even_if_it_fails_to_start() {
    assert_load_closes_its_connections(200);
}

fn assert_load_closes_its_connections(max_connections: usize) {
    let server = InProcessNode::start_with(&[("few", &["5/hour"])], |options| {
        options.max_connections = max_connections;
    });
    let shape = "--threads 1 --connections 300 --concurrency 300 --duration 100ms";
    let words = ["debug", "load", "--policy", "few"].into_iter();
    let words: Vec<_> = words.chain(shape.split(' ')).collect();
    let output = server.ctl(&words);
    let could_begin = max_connections > 300;
    assert_eq!(output.status.success(), could_begin, "{output:?}");
    let ended_ns = now_ns();
    eventually("only the connection of `status --node` is open", || {
        server.json(&["status", "--node"])["connections"] == 1
    });
    // An abandoned connection would time out after 30 s.
    assert!(
        now_ns() - ended_ns < 20_000_000_000,
        "the connections were not closed"
    );
}

#[test]
fn a_history_that_cannot_be_written_ends_the_load() {
    let server = InProcessNode::start(&[("few", &["5/hour"])]);
    let output = server.ctl(&[
        "debug",
        "load",
        "--policy",
        "few",
        "--duration",
        "1h",
        "--history",
        "/dev/full",
    ]);
    assert_eq!(output.status.code(), Some(5), "{}", text(&output.stderr));
    assert!(text(&output.stderr).contains("/dev/full"));
}
