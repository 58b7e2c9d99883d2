//! Shutdown keeps every acknowledged grant and finishes promptly.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use distributed_rate_limiter::policy::Limit;

use crate::support::{
    Fifo, Load, Node, Sandbox, Workload, connect, eventually, field, free_address, ratelimitd,
    violations, wrap_command,
};

/// Limits that are reached quickly, with windows that outlast a restart.
const POLICIES: &str = "\
[policy.process]
limit = \"300/20s\"
durability = \"process\"
[policy.fsync]
limit = \"300/20s\"
durability = \"fsync\"
";

/// A drain timeout so long that a shutdown which waits for it fails the test.
const LONG_DRAIN: &str = "\
[server]
drain_timeout = \"1hour\"
[log]
format = \"json\"
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn grants_survive_shutdowns_under_load() {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    let client = connect(sandbox.client(&node)).await;
    let policies = &["process", "fsync"];
    let workload = Workload {
        policies,
        keys: 4,
        hot: 0,
        tasks: 16,
        pause: Duration::from_millis(1),
    };
    let load = Load::start(&client, &workload, 7);
    let limit: Limit = "300/20s".parse().unwrap();
    for stops in 1..=3 {
        let before = load.decisions();
        eventually("the node answers", || load.decisions() > before + 150);
        node.stop();
        let log = node.log().wait_for_end();
        assert!(log.contains("stopped; all counts are synced"), "{log}");
        assert!(
            !log.contains("drain timed out") && !log.contains("\"ERROR\""),
            "stop {stops}: {log}"
        );
        node = sandbox.start_at(node.address());
        let line = node.log().wait_for("counts recovered").unwrap();
        assert!(line.contains("\"unclean\":false"), "{line}");
    }
    let before = load.decisions();
    eventually("every key is used up", || load.decisions() > before + 2500);
    let history = load.stop().await;
    println!(
        "{} granted, {} denied, {} failed",
        history.grants().count(),
        history.denied,
        history.failed
    );
    assert_eq!(history.granted.len(), 8);
    for (state, granted) in &history.granted {
        assert_eq!(
            violations(granted, limit.window_ms() * 1_000_000, limit.permits()),
            []
        );
        let permits: u64 = granted.iter().map(|granted| granted.cost).sum();
        assert!(
            permits >= 250,
            "{state:?} was granted {permits}: too little happened"
        );
    }
    assert!(history.denied > 500, "{} denied", history.denied);
}

#[test]
fn a_hung_client_does_not_delay_shutdown() {
    let sandbox = Sandbox::new(POLICIES);
    sandbox.write_settings(LONG_DRAIN);
    let mut node = sandbox.start();
    // The client hangs because nothing drives this runtime after the check.
    let frozen = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let client = frozen.block_on(connect(sandbox.client(&node)));
    let _decision = frozen
        .block_on(async { client.check("process", "user-7").await })
        .unwrap();
    node.stop();
}

/// Returns the command line of `serve`, `start` or `dev` for the files of `sandbox`.
fn daemon(subcommand: &str, sandbox: &Sandbox) -> Command {
    let mut command = Command::new(ratelimitd());
    command.arg(subcommand).env_remove("RUST_LOG");
    command.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    command.arg("--policies").arg(sandbox.policies());
    if subcommand != "dev" {
        command.arg("--config").arg(sandbox.settings());
        command.arg("--data-dir").arg(sandbox.data());
    }
    if subcommand == "serve" {
        command.arg("--create");
    }
    command
}

/// Spawns a process, and returns once it is blocked reading `file`.
fn spawn_blocked(command: Command, file: &Path) -> (Node, Fifo) {
    let mut fifo = Fifo::replace(file);
    let node = Node::spawn(command, SocketAddr::from(([127, 0, 0, 1], 0)));
    fifo.wait_for_reader();
    (node, fifo)
}

#[test]
fn sighup_during_start_up_reloads_once_the_node_serves() {
    for subcommand in ["serve", "start"] {
        let sandbox = Sandbox::new(POLICIES);
        // This is the first file that a node reads.
        let (mut node, settings) = spawn_blocked(daemon(subcommand, &sandbox), &sandbox.settings());
        node.signal("HUP");
        settings.release();
        node.wait_serving();
        assert!(node.log().wait_for("policies reloaded").is_some());
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_start_that_is_blocked_can_be_stopped() {
    let settings: fn(&Sandbox) -> PathBuf = Sandbox::settings;
    let policies: fn(&Sandbox) -> PathBuf = Sandbox::policies;
    let cases = [
        ("serve", settings, "TERM"),
        ("serve", policies, "INT"),
        ("start", settings, "TERM"),
        ("dev", policies, "TERM"),
    ];
    // Each process gives its start some seconds to finish, so they all run at once.
    let signalled = cases.map(|(subcommand, file, signal)| {
        let sandbox = Sandbox::new(POLICIES);
        let (node, fifo) = spawn_blocked(daemon(subcommand, &sandbox), &file(&sandbox));
        node.signal(signal);
        (subcommand, node, fifo, sandbox)
    });
    for (subcommand, mut node, _fifo, _sandbox) in signalled {
        assert_eq!(node.wait(), Some(0), "{subcommand}");
    }
}

/// Starts a node that waits for an unreachable seed.
fn waits_to_join(options: &[&str]) -> (Sandbox, Node) {
    let sandbox = Sandbox::new(POLICIES);
    // This creates the certificates.
    sandbox.start().stop();
    std::fs::remove_dir_all(sandbox.data()).unwrap();
    let listen = free_address(Ipv4Addr::LOCALHOST.into());
    let creates = sandbox.command(listen);
    let mut joins = Command::new(creates.get_program());
    joins.args(creates.get_args().filter(|item| *item != "--create"));
    joins.args(["--join", "127.0.0.1:9"]).env_remove("RUST_LOG");
    joins.args(options);
    let node = Node::spawn(joins, listen);
    let line = node.log().wait_for("waiting to join a cluster").unwrap();
    assert_eq!(field(&line, "seeds"), "127.0.0.1:9");
    (sandbox, node)
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_joining_node_logs_its_seeds_and_can_be_stopped() {
    let (_sandbox, mut node) = waits_to_join(&[]);
    node.stop();
    assert!(node.log().wait_for("startup interrupted").is_some());
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_joining_node_accepts_no_redis_connections() {
    let resp = free_address(Ipv4Addr::LOCALHOST.into());
    let (_sandbox, mut node) = waits_to_join(&["--resp", &resp.to_string()]);
    let refused = TcpStream::connect(resp).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    node.stop();
}

#[test]
fn a_dev_cluster_can_be_stopped_during_start_up() {
    let mut command = Command::new(ratelimitd());
    command.args(["dev", "--nodes", "9", "--listen", "127.0.0.1:0"]);
    command.args(["--log-level", "info"]);
    command.env_remove("RUST_LOG");
    let mut node = Node::spawn(command, ([127, 0, 0, 1], 0).into());
    // The second node logs this, so seven have yet to start.
    let joins = node.log().wait_for("waiting to join a cluster");
    assert!(joins.is_some());
    node.stop();
    assert!(node.log().wait_for("startup interrupted").is_some());
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_dev_cluster_exits_on_sighup_unless_the_signal_is_ignored() {
    let mut dev = Command::new(ratelimitd());
    dev.args(["dev", "--nodes", "2", "--listen", "127.0.0.1:0"]);
    dev.args(["--log-level", "info"]);
    let hung_up = |option: &str| {
        let mut env = Command::new("env");
        env.arg(option);
        let node = Node::spawn(wrap_command(env, &dev), ([127, 0, 0, 1], 0).into());
        // The second node logs this, so the signal handlers are installed.
        let joins = node.log().wait_for("waiting to join a cluster");
        assert!(joins.is_some());
        node.signal("HUP");
        node
    };
    // As `nohup` does.
    let mut kept = hung_up("--ignore-signal=HUP");
    assert!(kept.log().wait_for("is unchanged").is_some());
    kept.stop();
    let mut ended = hung_up("--default-signal=HUP");
    assert_eq!(ended.wait(), Some(0), "{}", ended.log().snapshot());
}

#[test]
fn a_second_signal_stops_at_once() {
    let sandbox = Sandbox::new(POLICIES);
    sandbox.write_settings(LONG_DRAIN);
    let mut node = sandbox.start();
    let frozen = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let _client = frozen.block_on(connect(sandbox.client(&node)));
    // The node finds both signals waiting, so it cannot finish before the test sends the second.
    for signal in ["STOP", "TERM", "INT", "CONT"] {
        node.signal(signal);
    }
    assert_eq!(node.wait(), Some(1));
    let log = node.log().wait_for_end();
    assert!(
        log.contains("stopping: finishing requests in flight"),
        "{log}"
    );
    assert!(log.contains("exiting immediately"), "{log}");
    sandbox.start_at(node.address()).stop();
}
