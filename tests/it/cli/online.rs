//! Commands that contact a node, tested against an in-process one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::UdpSocket;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Output;

use distributed_rate_limiter::config::PolicyFile;
use distributed_rate_limiter::node::{Node, NodeOptions};
use distributed_rate_limiter::policy::{Limit, Limits, Policy, PolicySet};
use distributed_rate_limiter::{Credentials, Role};
use ratelimit_transport::atomic_file::IfExists;
use ratelimit_transport::certs::CertificateAuthority;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::ctl::{command, ctl, json_of, text};
use crate::support::{HANG_TIMEOUT, eventually};

/// An in-memory node, with certificates for `ratelimitctl`.
pub(crate) struct InProcessNode {
    node: Node,
    certs: TempDir,
}

impl InProcessNode {
    pub(crate) fn start(policies: &[(&str, &[&str])]) -> Self {
        Self::start_with(policies, |_| {})
    }

    pub(crate) fn start_with(
        policies: &[(&str, &[&str])],
        change: impl FnOnce(&mut NodeOptions),
    ) -> Self {
        let certs = TempDir::new().unwrap();
        let authority = CertificateAuthority::create("test").unwrap();
        authority.save_cert(certs.path(), IfExists::Refuse).unwrap();
        for (role, name) in [(Role::Node, "n"), (Role::Client, "c"), (Role::Admin, "a")] {
            let issued = authority.issue(role, name, &[]).unwrap();
            issued.save(certs.path(), IfExists::Refuse).unwrap();
        }
        let mut options = NodeOptions::new(Credentials::load(certs.path(), Role::Node).unwrap());
        options.workers = 1;
        options.follow_policies = true;
        change(&mut options);
        let mut set = PolicySet {
            allow_inline_limits: true,
            ..PolicySet::default()
        };
        for (name, limits) in policies {
            let limits = limits.iter().map(|limit| limit.parse::<Limit>().unwrap());
            let limits = Limits::new(limits.collect()).unwrap();
            set.policies.insert((*name).to_owned(), Policy::new(limits));
        }
        let node = Node::start(&options, &set).unwrap();
        Self { node, certs }
    }

    /// Starts a node that has stored the policies of a `limits.toml`.
    pub(crate) fn from_toml(text: &str) -> Self {
        let server = Self::start(&[]);
        let set = PolicyFile::parse_stored("limits.toml", text).unwrap().value;
        assert!(server.node.set_policies(&set).unwrap());
        server
    }

    /// The QUIC address.
    pub(crate) fn address(&self) -> std::net::SocketAddr {
        self.node.address()
    }

    /// The address of the Redis listener.
    pub(crate) fn resp_address(&self) -> std::net::SocketAddr {
        self.node.resp_address().unwrap()
    }

    /// Shuts the node down cleanly.
    pub(crate) fn stop(self) {
        self.node.stop(HANG_TIMEOUT).unwrap();
    }

    /// Returns a `ratelimitctl` command whose environment points at this node.
    pub(crate) fn command(&self, arguments: &[&str]) -> std::process::Command {
        let mut command = command(arguments);
        command
            .env("RATELIMIT_ENDPOINTS", self.node.address().to_string())
            .env("RATELIMIT_CERTS", self.certs.path());
        command
    }

    pub(crate) fn ctl(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    /// Runs a command that must succeed, and reads its JSON.
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let output = self.ctl(&[arguments, &["-o", "json"]].concat());
        assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
        json_of(&output)
    }
}

#[test]
fn check_prints_the_decision_and_exits_accordingly() {
    let server = InProcessNode::start(&[("few", &["2/hour"])]);
    let check = |arguments: &[&str]| {
        let output = server.ctl(&[&["check", "few", "user-7", "-o", "json"], arguments].concat());
        (output.status.code(), json_of(&output))
    };
    for (arguments, exit, remaining) in [
        (&["--peek"][..], 0, 2),
        (&[], 0, 1),
        (&["--peek", "--cost", "2"], 1, 1),
        (&["--cost", "2"], 1, 1),
        (&[], 0, 0),
        (&[], 1, 0),
    ] {
        let (code, mut shown) = check(arguments);
        assert_eq!(code, Some(exit), "{arguments:?}: {shown}");
        let retry = shown["retry_after_ms"].as_u64().unwrap();
        assert_eq!(retry > 0, exit == 1, "{shown}");
        let times = shown.as_object_mut().unwrap();
        for time in ["retry_after_ms", "replenish_after_ms", "reset_after_ms"] {
            assert!(times.remove(time).is_some(), "{time}");
        }
        let cause = json!({"type": "limit", "limit": "2/hour"});
        assert_eq!(times.remove("cause"), (exit == 1).then_some(cause));
        let expected = json!({
            "allowed": exit == 0, "limit": 2, "remaining": remaining, "source": "owner",
            "shadow_denied": false, "window_ms": 3_600_000, "policy": "few",
        });
        assert_eq!(shown, expected, "{arguments:?}");
    }
}

#[test]
fn check_reports_a_shadow_denial() {
    let server = InProcessNode::start(&[]);
    let mut trial = Policy::new("1/hour".parse::<Limit>().unwrap());
    trial.shadow = true;
    let mut set = PolicySet::default();
    set.policies.insert("trial".to_owned(), trial);
    assert!(server.node.set_policies(&set).unwrap());
    for shadow_denied in [false, true] {
        let shown = server.json(&["check", "trial", "user-7"]);
        assert_eq!(shown["allowed"], true, "{shown}");
        assert_eq!(shown["shadow_denied"], shadow_denied, "{shown}");
    }
}

#[test]
fn a_limit_on_trial_is_shown_beside_the_enforced_ones() {
    let server = InProcessNode::start(&[]);
    let file = "[policy.api]
                limits = ['5/hour', '1/hour shadow']
                tier.free = ['3/hour', '2/hour shadow']";
    let set = PolicyFile::parse("limits.toml", file).unwrap().value;
    assert!(server.node.set_policies(&set).unwrap());

    server.json(&["check", "api", "user-7"]);
    let reported = server.ctl(&["check", "api", "user-7"]);
    assert_eq!(reported.status.code(), Some(0));
    let note = text(&reported.stderr);
    assert!(note.contains("1/hour"), "{note}");
    for (arguments, expected) in [
        (&["inspect", "api", "user-7"][..], "5/hour: 2 of 5 used"),
        (&["inspect", "api", "user-7"], "1/hour shadow: 1 of 1 used"),
        (&["policy", "list"], "5/hour, 1/hour shadow"),
        (&["policy", "list"], "free (2/hour shadow)"),
        (&["policy", "show"], r#"free = ["3/hour", "2/hour shadow"]"#),
    ] {
        let output = server.ctl(arguments);
        let shown = text(&output.stdout);
        assert!(shown.contains(expected), "{shown}");
    }
}

#[test]
fn check_accepts_inline_limits() {
    let server = InProcessNode::start(&[]);
    let arguments = [
        "check", "login", "user-7", "--limit", "1/hour", "--limit", "5/day",
    ];
    assert_eq!(server.ctl(&arguments).status.code(), Some(0));
    assert_eq!(server.ctl(&arguments).status.code(), Some(1));
    let shown = server.json(&["inspect", "native/login", "user-7", "--limit", "5/day"]);
    assert_eq!(shown["limits"][0]["used"], 1, "{shown}");
    let denial = &shown["recent_denials"]["denials"][0];
    assert_eq!(denial["cause"]["limit"], "1/hour", "{shown}");
    let without_limit = server.ctl(&["inspect", "native/login", "user-7"]);
    assert_eq!(without_limit.status.code(), Some(2));
    for (policy, exit_code) in [("http/login", 1), ("native/login", 0)] {
        server.json(&["reset", policy, "user-7"]);
        assert_eq!(server.ctl(&arguments).status.code(), Some(exit_code));
    }
}

#[test]
fn counts_can_be_inspected_and_reset() {
    let server = InProcessNode::start(&[("api", &["10/hour", "1000/day"])]);
    for _ in 0..3 {
        server.json(&["check", "api", "user-7", "--cost", "2"]);
    }
    let inspected = server.json(&["inspect", "api", "user-7"]);
    let limits = inspected["limits"].as_array().unwrap();
    let of = |name: &str| {
        limits
            .iter()
            .map(|limit| limit[name].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(of("limit"), ["10/hour", "1000/day"]);
    assert_eq!(of("used"), [6, 6]);
    let page = server.ctl(&["inspect", "api", "user-7"]);
    let page = text(&page.stdout);
    assert!(
        page.contains("10/hour: 6 of 10 used") && page.contains('█'),
        "{page}"
    );
    server.json(&["reset", "api", "user-7"]);
    assert_eq!(
        server.json(&["inspect", "api", "user-7"])["limits"][0]["used"],
        0
    );
}

#[test]
fn reset_says_what_it_has_dropped_and_lifted() {
    let server = InProcessNode::from_toml(
        "policy.jobs.limit = '3 concurrent'\n\
         policy.llm.limits = ['100/hour', '3 concurrent']\n\
         policy.login = { limit = '1/hour', block_for = '1day' }\n",
    );
    for (command, times, policy, expected) in [
        (
            "reservation reserve jobs k",
            3,
            "jobs",
            "dropped 3 open reservations",
        ),
        (
            "reservation reserve llm k --cost 7",
            1,
            "llm",
            "used 7 permits\ndropped 1 open reservation;",
        ),
        ("pause jobs k 1hour", 1, "jobs", "lifted its pause"),
        ("check login k", 2, "login", "its block by `block_for`"),
    ] {
        for _ in 0..times {
            server.ctl(&command.split(' ').collect::<Vec<_>>());
        }
        let first = server.ctl(&["reset", policy, "k"]);
        assert!(text(&first.stdout).contains(expected), "{first:?}");
        let second = server.ctl(&["reset", policy, "k"]);
        assert!(text(&second.stdout).contains("had no usage"), "{second:?}");
    }

    let reserved = server.json(&["reservation", "reserve", "jobs", "k"]);
    assert_eq!(reserved["ttl_ms"], 60_000);
    assert_eq!(
        server.json(&["reset", "jobs", "k"])["dropped_reservations"],
        1
    );
}

#[test]
fn reset_says_what_it_has_not_done() {
    let server = InProcessNode::start(&[("api", &["10/hour"])]);
    let key = "198.51.100.7";
    server.json(&["check", "api", key, "--cost", "3"]);
    for (policy, key) in [
        ("api", "198.51.100.0/24"),
        ("api", "198.*"),
        ("http/api", key),
    ] {
        let output = server.ctl(&["reset", policy, key]);
        assert!(text(&output.stdout).contains("had no usage"), "{output:?}");
        assert!(output.stderr.is_empty(), "{output:?}");
    }

    server.json(&["block", "api", key, "--literal"]);
    let output = server.ctl(&["reset", "api", key, "-o", "json"]);
    assert_eq!(json_of(&output)["cleared"], 3);
    assert!(text(&output.stderr).contains("still blocked"), "{output:?}");
}

#[test]
fn arguments_that_would_not_do_what_they_say_are_refused() {
    for (arguments, expected) in [
        ("reservation reserve api k --id=", "a value is required"),
        ("reservation reserve api k --ttl 0s", "1 ms to 1 day"),
        ("reservation reserve api k --ttl 7day", "1 ms to 1 day"),
        ("inspect api k --limit 5/min", "native/api"),
        (
            "policy replay - -l 5/day --timezone Asia/Tokyo",
            "calendar-day",
        ),
        ("check api k --limit 1,000/day", "write `1000/day`"),
        ("backup -", "stdout"),
    ] {
        let output = ctl(&arguments.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(2), "{arguments}");
        assert!(text(&output.stderr).contains(expected), "{output:?}");
    }
}

#[test]
fn every_type_of_limit_is_shown_and_its_usage_can_be_set() {
    let limits = [
        "50/hour",
        "1/day burst 20",
        "900/calendar-year",
        "2 concurrent",
    ];
    let types = [
        "sliding_window",
        "token_bucket",
        "calendar_quota",
        "concurrency",
    ];
    let server = InProcessNode::start(&[("llm", &limits)]);
    let column =
        |shown: &Value, name: &str| [0, 1, 2, 3].map(|at| shown["limits"][at][name].clone());
    let exit = |arguments: &[&str]| server.ctl(arguments).status.code();
    assert_eq!(exit(&["check", "llm", "k"]), Some(4));
    assert_eq!(exit(&["debug", "load", "--policy", "llm"]), Some(2));

    server.json(&[
        "reservation",
        "reserve",
        "llm",
        "k",
        "--cost",
        "5",
        "--ttl",
        "1h",
    ]);
    let usage = server.json(&[
        "usage",
        "llm",
        "k",
        "--set",
        "1=30",
        "--set",
        "1/24h burst 20=7",
    ]);
    let inspected = server.json(&["inspect", "llm", "k"]);
    assert_eq!(column(&inspected, "limit"), limits);
    for shown in [usage, inspected] {
        assert_eq!(column(&shown, "type"), types);
        // The quota's usage is left out, because the year may just have ended.
        let [window, bucket, _, open] = column(&shown, "used");
        assert_eq!([window, bucket, open], [30, 7, 1], "{shown}");
    }
    assert_eq!(exit(&["usage", "llm", "k", "--set", "5=1"]), Some(2));
    assert_eq!(exit(&["usage", "llm", "k", "--set", "4=1"]), Some(4));
}

#[test]
fn the_list_of_policies_has_their_settings() {
    let policies = "policy.api = { limit = '1/s', max_keys = 500, secret_keys = true }";
    let server = InProcessNode::from_toml(policies);
    let listed = server.ctl(&["policy", "list"]);
    let listing = text(&listed.stdout);
    assert!(listing.contains("max_keys 500, secret_keys"), "{listing}");
}

/// The test of the console uses the same examples.
#[test]
fn keys_are_shown_as_in_the_console() {
    let examples: BTreeMap<String, String> =
        serde_json::from_str(include_str!("shown_keys.json")).unwrap();
    let server = InProcessNode::from_toml("policy.api.limit = '1/hour'");
    for (key, shown) in examples {
        let blocked = server.ctl(&["block", "api", &key, "--literal"]);
        let expected = format!("blocked key {shown} under policy api until it is unblocked\n");
        assert_eq!(text(&blocked.stdout), expected);
    }
}

#[test]
fn different_keys_look_different_in_tables() {
    let server = InProcessNode::from_toml("policy.api = { limit = '1/hour', store_keys = true }");
    let long = "k".repeat(100);
    let longer = format!("{long}k");
    let keys = [
        "acme",
        "acme ",
        "acme\u{a0}",
        r"acme\u{a0}",
        "\u{430}cme",
        &long,
        &longer,
    ];
    for key in keys {
        server.ctl(&["check", "api", key]);
        server.json(&["block", "api", key, "--literal"]);
        server.ctl(&["check", "api", key]);
    }

    for command in [["usage", "api"], ["override", "list"], ["debug", "hot"]] {
        let listed = server.ctl(&command);
        let listing = text(&listed.stdout);
        // To a reader, the Cyrillic letter is the Latin one, and any blank is a space.
        let seen = listing.replace('\u{430}', "a").replace('\u{a0}', " ");
        let cells = seen
            .lines()
            .flat_map(|line| line.split("  "))
            .map(str::trim);
        let shown = cells.filter(|cell| cell.contains("cme") || cell.starts_with("kkk"));
        let shown: BTreeSet<_> = shown.collect();
        assert_eq!(shown.len(), keys.len(), "{listing}");
    }
}

#[test]
fn policies_and_status_describe_the_node() {
    let server = InProcessNode::start(&[("api", &["10/min", "1000/hour"]), ("few", &["1/min"])]);
    assert_eq!(
        server.ctl(&["check", "few", "user-7"]).status.code(),
        Some(0)
    );
    let policies = server.json(&["policy", "list"]);
    let expected = json!({
        "name": "api", "limits": ["10/min", "1000/hour"], "shadow_limits": [], "on_failure": "deny",
        "durability": "fsync", "shadow": false, "overrides": 0, "tiers": [], "timezone": "UTC",
        "block_for_ms": null, "max_pause_ms": null, "max_ttl_ms": null, "store_keys": false,
        "max_keys": null, "secret_keys": false,
    });
    assert_eq!(policies["policies"][0], expected);
    assert_eq!(policies["policies"].as_array().unwrap().len(), 2);
    let status = server.json(&["status", "--node"]);
    for (name, expected) in [
        ("checks", json!(1)),
        ("grants", json!(1)),
        ("keys", json!(1)),
        ("storage", json!("ok")),
        ("durability", json!({"none": 0, "process": 1, "fsync": 1})),
    ] {
        assert_eq!(status[name], expected, "{name} in {status}");
    }
    for page in [
        server.ctl(&["policy", "list"]),
        server.ctl(&["status", "--node"]),
    ] {
        assert!(page.status.success() && !page.stdout.contains(&b'\x1b'));
    }
}

#[test]
fn one_node_is_selected_by_its_id_or_without_any_endpoint_by_its_address() {
    let server = InProcessNode::start(&[]);
    let ring = server.json(&["ring", "--node"]);
    let id_prefix = &ring["queried"].as_str().unwrap()[..4];
    let address = server.address().to_string();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent_address = silent.local_addr().unwrap().to_string();

    for selection in [
        &["--node", id_prefix][..],
        &["--node", &address, "--endpoints", &silent_address],
    ] {
        let run = |command: &[&str]| server.json(&[command, selection].concat());
        assert_eq!(run(&["status"])["address"], address);
        assert_eq!(run(&["ring"])["members"][0]["slots"], 4096);
        assert_eq!(run(&["ring", "--diff"])["to_move"], 0);
    }
    assert_eq!(
        server.ctl(&["ring", "--node", "xyz"]).status.code(),
        Some(2)
    );
}

#[test]
fn a_rejected_request_exits_with_4() {
    let server = InProcessNode::start(&[("few", &["2/hour"])]);
    for (arguments, expected) in [
        (&["check", "fewer", "user-7"][..], "`fewer`"),
        (&["check", "few", "user-7", "--cost", "3"], "never pass"),
        (&["inspect", "fewer", "user-7"], "`fewer`"),
        (&["reset", "fewer", "user-7"], "`fewer`"),
        (&["debug", "load", "--policy", "fewer"], "`fewer`"),
        (
            &["debug", "load", "--policy", "few", "--cost", "3"],
            "never pass",
        ),
    ] {
        let output = server.ctl(arguments);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(4), "{arguments:?}: {stderr}");
        assert!(
            stderr.contains(expected) && output.stdout.is_empty(),
            "{arguments:?}: {stderr}"
        );
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn an_unreachable_node_exits_with_3() {
    let server = InProcessNode::start(&[]);
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let output = server
        .command(&["check", "api", "user-7"])
        .env(
            "RATELIMIT_ENDPOINTS",
            silent.local_addr().unwrap().to_string(),
        )
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(3), "{}", text(&output.stderr));
}

#[test]
fn urls_are_skipped_and_an_unusable_variable_never_means_the_default_address() {
    let server = InProcessNode::start(&[("api", &["10/min"])]);
    let address = server.node.address().to_string();
    let url = "http://127.0.0.1:1";
    for (endpoints, code) in [(format!("{url}, {address},"), 0), (url.to_owned(), 2)] {
        let output = server
            .command(&["check", "api", "user-7"])
            .env("RATELIMIT_ENDPOINTS", endpoints)
            .output()
            .unwrap();
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{error}");
        assert_eq!(error.contains("RATELIMIT_ENDPOINTS"), code != 0, "{error}");
    }
}

#[test]
fn missing_certificates_exit_with_2_and_a_hint() {
    for arguments in [
        &["check", "api", "user-7"][..],
        &["status", "--node"],
        &["debug", "load", "--policy", "api"],
    ] {
        let output = ctl(arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(
            text(&output.stderr).contains("\nhint: "),
            "{}",
            text(&output.stderr)
        );
    }
}

#[test]
fn a_single_node_is_not_warned_about_replicas() {
    let server = InProcessNode::start(&[("api", &["10/min"])]);
    assert_eq!(server.json(&["ring"])["replicas_wanted"], 3);
    for arguments in [&["status"][..], &["ring"], &["status", "--node"]] {
        let printed = text(&server.ctl(arguments).stdout).to_lowercase();
        assert!(
            !printed.is_empty() && !printed.contains("replica"),
            "{printed}"
        );
    }
}

#[test]
fn changing_the_replica_count_explains_its_effect() {
    let server = InProcessNode::start(&[("api", &["10/min"])]);
    let run = |arguments: &[&str]| {
        let output = server.ctl(arguments);
        let all = text(&output.stdout).to_owned() + text(&output.stderr);
        (output.status.code(), all)
    };
    for (arguments, exit, expected) in [
        (
            &["cluster", "set", "replicas", "1"][..],
            2,
            "pass --yes to confirm".to_owned(),
        ),
        (
            &["cluster", "set", "replicas", "1", "--yes"],
            0,
            "the replica count is now 1;".to_owned(),
        ),
        (
            &["cluster", "set", "replicas", "3"],
            1,
            "the replica count is now 3, but the cluster has only 1 active node".to_owned(),
        ),
        (
            &["cluster", "set", "replicas", "3", "--no-wait"],
            0,
            "is already 3, but the cluster has only 1 active node".to_owned(),
        ),
        (&["status"], 0, "The node is healthy".to_owned()),
    ] {
        // The node acknowledges a change before it has applied it.
        let mut result = run(arguments);
        eventually(&format!("{arguments:?} says {expected:?}"), || {
            if !result.1.contains(&expected) {
                result = run(arguments);
            }
            result.1.contains(&expected)
        });
        assert_eq!(result.0, Some(exit), "{arguments:?}: {}", result.1);
    }
}

#[test]
fn slot_shows_the_consensus_state() {
    let server = InProcessNode::start(&[("api", &["10/min"])]);
    server.json(&["check", "api", "user-7"]);
    let owner = server.json(&["inspect", "user-7"]);
    assert_eq!(owner["replicas"][0]["in_sync"], true);
    let shown = server.json(&["debug", "slot", "--key", "user-7"]);
    assert_eq!(shown["slot"], owner["slot"]);
    let node = &shown["nodes"][0];
    assert_eq!(node["role"], "owner");
    assert_eq!(node["serves"], true);
    assert!(node["data"].is_object(), "{node}");
    assert_eq!(node["chosen"]["owner"], owner["owner"]);
    assert_eq!(node["promised"], node["chosen"]["epoch"]);
    let number = owner["slot"].to_string();
    assert_eq!(
        server.json(&["debug", "slot", &number])["nodes"][0]["complete"],
        true
    );
}

#[test]
fn check_counts_several_keys_together_or_not_at_all() {
    let server = InProcessNode::start(&[("user", &["1/hour"]), ("address", &["9/hour", "20/day"])]);
    let check = ["check", "user", "u", "address", "a", "--cost", "1,4"];
    assert_eq!(server.json(&check)["decisions"][1]["remaining"], 5);
    let denied = server.ctl(&check);
    assert_eq!(denied.status.code(), Some(1));
    assert!(text(&denied.stdout).contains("retry after"));
    for invalid in [
        &["check", "address", "a", "user"][..],
        &["check", "address", "a", "--cost", "1,1"],
        &["check", "address", "a", "address", "b", "--peek"],
        &["check", "address", "a", "address", "b", "--limit", "1/s"],
        &["check", "address", "a", "--peek", "--wait", "1s"],
    ] {
        assert_eq!(server.ctl(invalid).status.code(), Some(2), "{invalid:?}");
    }
    let usage = server.json(&["usage", "address", "a"]);
    let remaining = [0, 1].map(|index| &usage["limits"][index]["remaining"]);
    assert_eq!(remaining, [5, 16]);
}

#[test]
fn a_script_waits_out_a_pause_unless_that_is_hopeless() {
    let server = InProcessNode::start(&[("api", &["100/hour"])]);
    for command in [&["check"][..], &["reservation", "reserve"]] {
        let key = command[0];
        let wait = || {
            server
                .ctl(&[command, &["api", key, "--wait", "1min"]].concat())
                .status
                .code()
        };

        server.json(&["pause", "api", key, "500ms"]);
        assert_eq!(wait(), Some(0));

        let paused = server.json(&["pause", "api", key, "1h"]);
        assert_eq!(paused["paused_for_ms"], 3_600_000);
        assert_eq!(wait(), Some(1));

        for (second_key, exit) in [("unused", 0), (key, 1)] {
            let both = ["api", "other", "api", second_key, "--wait", "1min"];
            let output = server.ctl(&[command, &both].concat());
            assert_eq!(output.status.code(), Some(exit));
        }
    }
}

#[test]
fn an_interrupted_waiter_leaves_the_queue_and_dies_by_the_signal() {
    let server = InProcessNode::start(&[("api", &["100000/hour"])]);
    for (command, signal) in [
        (&["check"][..], Signal::INT),
        (&["reservation", "reserve"], Signal::TERM),
    ] {
        let key = command[0];
        // There is room for this check, so only a waiter ahead of it can get it denied.
        let is_queue_empty = || {
            let probe = server.ctl(&["check", "api", key, "--wait", "1ms"]);
            probe.status.code() != Some(1)
        };
        server.json(&["check", "api", key]);
        let mut waiter = server
            .command(&[command, &["api", key, "--cost", "100000", "--wait", "3h"]].concat())
            .spawn()
            .unwrap();
        eventually("the waiter is queued", || !is_queue_empty());

        kill_process(Pid::from_child(&waiter), signal).unwrap();
        assert_eq!(waiter.wait().unwrap().signal(), Some(signal.as_raw()));
        assert!(is_queue_empty());
    }
}

#[test]
fn a_reservation_token_can_be_renewed_and_closed_once() {
    let server = InProcessNode::start(&[("tokens", &["100/hour"])]);
    let reserve = |id| {
        let keys = ["reservation", "reserve", "tokens", "a", "tokens", "b"];
        let output =
            server.ctl(&[&keys[..], &["--cost", "10,60", "--ttl", "1h", "--id", id]].concat());
        let token = text(&output.stdout).trim().to_owned();
        output.status.success().then_some(token)
    };
    let used = || {
        ["a", "b"].map(|key| server.json(&["usage", "tokens", key])["limits"][0]["used"].clone())
    };
    let exit = |arguments: &[&str]| server.ctl(arguments).status.code();
    let token = reserve("job-1").unwrap();
    assert_eq!(reserve("job-1").as_ref(), Some(&token));
    assert_eq!(reserve("job-2"), None);
    assert_eq!(
        exit(&["reservation", "cancel", &token[..token.len() - 4]]),
        Some(2)
    );
    assert_eq!(
        exit(&["reservation", "cancel", &format!("-{token}")]),
        Some(2)
    );
    assert_eq!(exit(&["reservation", "settle", &token, "1"]), Some(4));
    assert_eq!(
        server.json(&["reservation", "renew", &token])["status"],
        "renewed"
    );
    assert_eq!(used(), [10, 60]);

    assert_eq!(
        server.json(&["reservation", "settle", &token, "15", "5"])["status"],
        "settled"
    );
    assert_eq!(exit(&["reservation", "cancel", &token]), Some(4));
    assert_eq!(
        exit(&["reservation", "cancel", &reserve("job-2").unwrap()]),
        Some(0)
    );
    assert_eq!(used(), [15, 5]);
}
