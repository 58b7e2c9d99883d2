//! Reloading policies on a running node, and invalid configuration files.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use distributed_rate_limiter::Client;
use distributed_rate_limiter::admin::PolicyFileState;

use crate::support::{Fifo, Node, Sandbox, connect, field, now_ns, ratelimitd};

async fn client(sandbox: &Sandbox, node: &Node) -> Client {
    connect(sandbox.client(node)).await
}

/// Checks a key and returns `(limit, remaining, allowed)`.
async fn check_key(client: &Client, key: &str) -> (u64, u64, bool) {
    let decision = client.check("api", key).await.unwrap();
    (decision.limit, decision.remaining, decision.allowed)
}

fn policy(limit: &str) -> String {
    format!("[policy.api]\nlimit = \"{limit}\"\n")
}

fn write(sandbox: &Sandbox, policies: &str) {
    std::fs::write(sandbox.policies(), policies).unwrap();
}

/// Runs `change` and waits for the next log line that contains `words`.
fn log_after(node: &Node, words: &str, change: impl FnOnce()) -> String {
    let before = node.log().len();
    change();
    node.log().wait_for_after(before, words).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_changed_file_is_applied_and_counts_are_kept() {
    let sandbox = Sandbox::new(&policy("5/hour"));
    let mut node = sandbox.start();
    let client = client(&sandbox, &node).await;
    for left in [4, 3, 2] {
        assert_eq!(check_key(&client, "user-7").await, (5, left, true));
    }
    log_after(&node, "policies reloaded", || {
        write(&sandbox, &policy("10/hour"));
    });
    assert_eq!(
        check_key(&client, "user-7").await,
        (10, 6, true),
        "four of ten"
    );
    log_after(&node, "policies reloaded", || {
        write(&sandbox, &policy("3/hour"));
    });
    assert_eq!(
        check_key(&client, "user-7").await,
        (3, 0, false),
        "four of three"
    );
    // Replace the file by renaming, as editors do.
    let temporary = sandbox.policies().with_extension("new");
    std::fs::write(&temporary, policy("6/hour")).unwrap();
    log_after(&node, "policies reloaded", || {
        std::fs::rename(&temporary, sandbox.policies()).unwrap();
    });
    assert_eq!(
        check_key(&client, "user-7").await,
        (6, 1, true),
        "the denied one was not counted"
    );
    node.kill();
    let node = sandbox.start_at(node.address());
    let client = self::client(&sandbox, &node).await;
    assert_eq!(check_key(&client, "user-7").await, (6, 0, true));
    assert_eq!(check_key(&client, "user-7").await, (6, 0, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn sighup_reloads_the_file_even_if_it_is_unchanged() {
    let sandbox = Sandbox::new(&policy("5/hour"));
    let node = sandbox.start();
    let client = client(&sandbox, &node).await;
    log_after(&node, "policies reloaded", || node.signal("HUP"));
    assert_eq!(check_key(&client, "user-7").await, (5, 4, true));
    log_after(&node, "policies reloaded", || {
        write(
            &sandbox,
            &format!("{}[policy.more]\nlimit = \"1/s\"\n", policy("7/hour")),
        );
        node.signal("HUP");
    });
    assert_eq!(check_key(&client, "user-7").await, (7, 5, true));
    assert!(client.check("more", "user-7").await.unwrap().allowed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_that_does_not_follow_reports_an_edit_but_not_an_applied_change() {
    let sandbox = Sandbox::new(&policy("100/hour"));
    let start = || {
        let anywhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut node = Node::spawn(sandbox.non_following_command(anywhere), anywhere);
        node.wait_serving();
        node
    };
    let mut node = start();
    let admin = sandbox.admin(&node).await;
    admin.apply_policies(&policy("5/hour")).await.unwrap();
    log_after(&node, "has not changed", || node.signal("HUP"));
    let log = node.log().snapshot();
    assert!(!log.contains("policy apply"), "{log}");

    log_after(&node, "does not follow it", || {
        write(&sandbox, &policy("7/hour"));
    });
    node.stop();
    write(&sandbox, &policy("8/hour"));
    let node = start();
    node.log().wait_for("does not follow it").unwrap();
    let client = client(&sandbox, &node).await;
    assert_eq!(check_key(&client, "user-7").await, (5, 4, true));
}

#[test]
fn the_log_names_removed_policies() {
    let more = "[policy.login]\nlimit = \"1/s\"\n";
    let sandbox = Sandbox::new(&(policy("5/hour") + more));
    let node = sandbox.start();
    let before = node.log().wait_for("policies activated").unwrap();
    let after = log_after(&node, "policies activated", || {
        write(&sandbox, &policy("5/hour"));
    });
    assert_eq!(field(&after, "applied_by"), "policy file", "{after}");
    assert_eq!(field(&after, "removed"), "login", "{after}");
    assert_eq!(field(&after, "replaced"), field(&before, "policy_version"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_invalid_file_keeps_the_old_policies_and_logs_the_error_positions() {
    let sandbox = Sandbox::new(&policy("5/hour"));
    let node = sandbox.start();
    let client = client(&sandbox, &node).await;
    assert_eq!(check_key(&client, "user-7").await, (5, 4, true));
    let bad = "[policy.api]\nlimit = \"9/fortnight\"\n[policy.other]\nlimitt = \"1/s\"\n\
               [policy.api.override]\n\"me@home\" = \"9/fortnight\"\n";
    let line = log_after(&node, "limits.toml:6:", || write(&sandbox, bad));
    assert!(line.contains("\"ERROR\""), "{line}");
    for expected in [
        "limits.toml:2:",
        "fortnight",
        "limits.toml:4:1",
        "limitt",
        "did you mean",
    ] {
        assert!(
            line.contains(expected),
            "`{expected}` is missing from: {line}"
        );
    }
    let log = node.log().snapshot();
    assert_eq!(
        log.matches("limits.toml:6:").count(),
        1,
        "logged once: {log}"
    );
    assert!(!log.contains("me@home"), "a key is logged: {log}");
    assert_eq!(
        check_key(&client, "user-7").await,
        (5, 3, true),
        "the old policies are still active"
    );
    let line = log_after(&node, "cannot read", || {
        std::fs::remove_file(sandbox.policies()).unwrap();
    });
    assert!(line.contains("limits.toml"), "{line}");
    assert_eq!(check_key(&client, "user-7").await, (5, 2, true));
    log_after(&node, "policies reloaded", || {
        write(&sandbox, &policy("4/hour"));
    });
    assert_eq!(check_key(&client, "user-7").await, (4, 0, true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_invalid_file_at_restart_is_reported_and_the_stored_policies_are_used() {
    let sandbox = Sandbox::new(&policy("5/hour"));
    let mut node = sandbox.start();
    assert_eq!(
        check_key(&client(&sandbox, &node).await, "user-7").await,
        (5, 4, true)
    );
    node.stop();
    write(&sandbox, "[policy.api]\nlimit = \"9/fortnight\"\n");
    let node = sandbox.start();
    let line = node.log().wait_for("policy file is invalid").unwrap();
    for expected in ["\"ERROR\"", "limits.toml:2:", "fortnight"] {
        assert!(
            line.contains(expected),
            "`{expected}` is missing from: {line}"
        );
    }
    let client = client(&sandbox, &node).await;
    assert_eq!(check_key(&client, "user-7").await, (5, 3, true));
    let file_state = || async {
        sandbox
            .admin(&node)
            .await
            .status()
            .await
            .unwrap()
            .policy_file
    };
    let is_invalid = |state: &PolicyFileState, expected: &str| matches!(state, PolicyFileState::Invalid(error) if error.contains(expected));
    let state = file_state().await;
    assert!(is_invalid(&state, "fortnight"), "{state:?}");
    log_after(&node, "policies reloaded", || {
        write(&sandbox, &policy("4/hour"));
    });
    assert_eq!(check_key(&client, "user-7").await, (4, 1, true));
    assert_eq!(file_state().await, PolicyFileState::Same);
    log_after(&node, "limits.toml:1:", || write(&sandbox, "limit"));
    let state = file_state().await;
    assert!(is_invalid(&state, "limits.toml:1:"), "{state:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg(target_os = "linux")]
async fn a_lack_of_file_descriptors_is_not_blamed_on_the_file() {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

    let sandbox = Sandbox::new(&policy("5/hour"));
    let node = sandbox.start();
    let admin = sandbox.admin(&node).await;
    let pid = Pid::from_raw(node.id().try_into().unwrap());
    let exhausted = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Nofile)
    };
    let usual = prlimit(pid, Resource::Nofile, exhausted).unwrap();
    let line = log_after(&node, "the policy file", || node.signal("HUP"));
    assert!(line.contains("out of file descriptors"), "{line}");
    let status = admin.status().await.unwrap();
    assert_eq!(status.policy_file, PolicyFileState::Same);

    prlimit(pid, Resource::Nofile, usual).unwrap();
    log_after(&node, "policies reloaded", || {
        write(&sandbox, &policy("4/hour"));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_invalid_file_at_first_start_is_an_error_with_its_position() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"9/fortnight\"\n");
    let (code, printed) = sandbox.start_failing();
    assert_eq!(code, Some(1), "{printed}");
    assert!(
        printed.contains("limits.toml:2:") && printed.contains("fortnight"),
        "{printed}"
    );
    let last = printed.lines().last().unwrap();
    assert_eq!(field(last, "level"), "ERROR", "one line of the log");
    assert!(!sandbox.data().exists(), "no data directory is created");
}

#[test]
fn errors_before_logging_starts_use_the_configured_log_format() {
    let anywhere = SocketAddr::from(([127, 0, 0, 1], 0));
    let invalid = Sandbox::new("");
    invalid.write_settings("[log]\nformat = \"json\"\nlevl = \"info\"\n");
    let sandbox = Sandbox::new("");
    let mut filtered = sandbox.command(anywhere);
    filtered.env("RUST_LOG", "a=b=c");
    let mut without_file = Command::new(ratelimitd());
    without_file.args(["serve", "--config", "missing.toml", "--log-format", "json"]);
    without_file.env_remove("RUST_LOG");
    for (command, reason) in [
        (invalid.command(anywhere), "unknown key `levl`"),
        (filtered, "RUST_LOG=`a=b=c` cannot be read"),
        (without_file, "cannot read missing.toml"),
    ] {
        let mut node = Node::spawn(command, anywhere);
        assert_eq!(node.wait(), Some(1));
        let line = node.log().wait_for_end();
        assert_eq!(field(&line, "level"), "ERROR", "one line of the log");
        assert!(field(&line, "message").contains(reason), "{line}");
    }
}

#[test]
fn invalid_settings_from_a_pipe_do_not_hang_the_start() {
    let sandbox = Sandbox::new("");
    let _settings = Fifo::replace(&sandbox.settings());
    let mut node = sandbox.spawn(SocketAddr::from(([127, 0, 0, 1], 0)));
    sandbox.write_settings("[log]\nlevl = \"info\"\n");
    assert_eq!(node.wait(), Some(1));
    let printed = node.log().wait_for_end();
    assert!(printed.contains("unknown key `levl`"), "{printed}");
}

#[test]
fn a_node_without_policies_logs_a_warning() {
    let sandbox = Sandbox::new("");
    let mut node = sandbox.start();
    let line = node.log().wait_for("defines no policies").unwrap();
    assert!(line.contains("\"WARN\""), "{line}");
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn reloads_never_cause_over_admission() {
    let sandbox = Sandbox::new(&policy("20/2s"));
    let node = sandbox.start();
    let client = client(&sandbox, &node).await;
    let mut granted = Vec::new();
    let mut rounds = 0;
    let mut reloads = 0;
    let until_ns = now_ns() + 3_000_000_000;
    while now_ns() < until_ns || reloads < 10 {
        let sent_ns = now_ns();
        if client.check("api", "user-7").await.unwrap().allowed {
            granted.push(crate::support::Granted {
                sent_ns,
                received_ns: now_ns(),
                cost: 1,
            });
        }
        rounds += 1;
        if rounds % 50 == 0 {
            // The limit stays 20 in 2 s, with or without a second limit.
            let limits = if rounds % 100 == 0 {
                "limit = \"20/2s\""
            } else {
                "limits = [\"20/2s\", \"1000/hour\"]"
            };
            write(&sandbox, &format!("[policy.api]\n{limits}\n"));
            node.signal("HUP");
            reloads = node.log().snapshot().matches("policies activated").count();
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(crate::support::violations(&granted, 2_000_000_000, 20), []);
    assert!(granted.len() >= 20, "{} granted", granted.len());
}

#[test]
fn a_reload_names_the_changed_settings_that_need_a_restart() {
    const RESTART: &str = "restart the node to apply these changed settings: ";
    let sandbox = Sandbox::new(&policy("5/hour"));
    let settings = "log.format = 'json'\n[http]\nlisten = '127.0.0.1:0'\n";
    // `start` has defaults of its own, which are no changes.
    let mut start = Command::new(ratelimitd());
    start.args(["start", "--listen", "127.0.0.1:0", "--config"]);
    start.arg(sandbox.settings()).env_remove("RUST_LOG");
    start.arg("--data-dir").arg(sandbox.data());
    start.env("HOME", sandbox.settings().parent().unwrap());

    for command in [start, sandbox.command(([127, 0, 0, 1], 0).into())] {
        sandbox.write_settings(settings);
        std::fs::remove_dir_all(sandbox.data()).ok();
        let node = Node::start(command);
        log_after(&node, "policies reloaded", || node.signal("HUP"));
        assert!(!node.log().snapshot().contains(RESTART));

        let changes = "headers = 'none'\nallow_anonymous = true\n[table]\nmax_memory = '1 GiB'";
        sandbox.write_settings(&format!("{settings}{changes}"));
        let line = log_after(&node, RESTART, || node.signal("HUP"));
        let (_, keys) = line.split_once(RESTART).unwrap();
        assert!(keys.starts_with("http.headers, table.max_memory"), "{line}");
    }
}
