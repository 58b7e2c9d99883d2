//! A node that is told to stop: what it answered is kept, and it is soon gone.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;
use std::time::Duration;

use distributed_rate_limiter::policy::Limit;

use crate::support::{
    Home, Load, Mix, Node, PATIENCE, eventually, field, free_address, run_by, windows_above,
};

/// Policies that fill up soon, and whose windows are longer than a restart takes.
const POLICIES: &str = "\
[policy.process]
limit = \"300/20s\"
durability = \"process\"
[policy.fsync]
limit = \"300/20s\"
durability = \"fsync\"
";

/// One client hangs: it may not hold the stop up.
const LONG_DRAIN: &str = "\
[server]
drain_timeout = \"1hour\"
[log]
format = \"json\"
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_allowed_before_a_stop_under_load_counts_after_it() {
    let home = Home::new(POLICIES);
    let mut node = home.start();
    let client = home
        .client(&node)
        .timeout(Duration::from_secs(2))
        .connect()
        .await
        .unwrap();
    let policies = &["process", "fsync"];
    let mix = Mix {
        policies,
        keys: 4,
        hot: 0,
        tasks: 16,
        pause: Duration::from_millis(1),
    };
    let load = Load::start(&client, &mix, 7);
    let limit: Limit = "300/20s".parse().unwrap();
    for stops in 1..=3 {
        let before = load.answers();
        eventually("the node answers", || load.answers() > before + 150);
        node.stop();
        let log = node.log().whole();
        assert!(log.contains("stopped; all counts are synced"), "{log}");
        assert!(
            !log.contains("cut off") && !log.contains("\"ERROR\""),
            "stop {stops}: {log}"
        );
        node = home.start_at(node.address());
        let line = node.log().line("counts recovered").unwrap();
        assert!(line.contains("\"unclean\":false"), "{line}");
    }
    let before = load.answers();
    eventually("every key is used up", || load.answers() > before + 2500);
    let seen = load.stop().await;
    println!(
        "{} granted, {} denied, {} failed",
        seen.grants().count(),
        seen.denied,
        seen.failed
    );
    assert_eq!(seen.granted.len(), 8);
    for (state, granted) in &seen.granted {
        assert_eq!(
            windows_above(granted, limit.window_ms() * 1_000_000, limit.permits()),
            []
        );
        let permits: u64 = granted.iter().map(|granted| granted.cost).sum();
        assert!(
            permits >= 250,
            "{state:?} was granted {permits}: too little happened"
        );
    }
    assert!(seen.denied > 500, "{} denied", seen.denied);
}

#[test]
fn a_client_that_hangs_does_not_hold_a_stop_up() {
    let home = Home::new(POLICIES);
    home.set(LONG_DRAIN);
    let mut node = home.start();
    // On a runtime of its own that nothing drives once it is connected.
    let frozen = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let connect = home.client(&node).timeout(PATIENCE).connect();
    let client = frozen.block_on(connect).unwrap();
    let _decision = frozen
        .block_on(async { client.check("process", "user-7").await })
        .unwrap();
    node.stop();
}

#[test]
fn a_reload_that_is_asked_for_while_the_node_starts_is_done_once_it_serves() {
    let home = Home::new(POLICIES);
    home.start().stop();
    let mut node = home.spawn(([127, 0, 0, 1], 0).into());
    // Where it has recovered its counts, it has long taken the signals over.
    assert!(node.log().line("counts recovered").is_some());
    node.signal("HUP");
    node.wait_serving();
    assert!(node.log().line("policies reloaded").is_some());
    node.stop();
}

/// A node with these further options that waits for another one to join, and its home.
fn waits_to_join(options: &[&str]) -> (Home, Node) {
    let home = Home::new(POLICIES);
    // Makes the certificates.
    home.start().stop();
    std::fs::remove_dir_all(home.data()).unwrap();
    let listen = free_address(Ipv4Addr::LOCALHOST.into());
    let creates = home.command(listen);
    let mut joins = Command::new(creates.get_program());
    joins.args(creates.get_args().filter(|it| *it != "--create"));
    joins.args(["--join", "127.0.0.1:9"]).env_remove("RUST_LOG");
    joins.args(options);
    let node = Node::spawn(joins, listen);
    let line = node.log().line("waiting for one of these nodes").unwrap();
    assert_eq!(field(&line, "seeds"), "127.0.0.1:9");
    (home, node)
}

#[test]
fn a_node_that_waits_for_others_to_join_says_for_whom_and_can_be_stopped() {
    let (_home, mut node) = waits_to_join(&[]);
    node.stop();
    assert!(node.log().line("startup interrupted").is_some());
}

#[test]
fn a_node_that_waits_for_others_to_join_lets_no_redis_client_in() {
    let resp = free_address(Ipv4Addr::LOCALHOST.into());
    let (_home, mut node) = waits_to_join(&["--resp", &resp.to_string()]);
    let refused = TcpStream::connect(resp).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    node.stop();
}

#[test]
fn nodes_to_try_out_can_be_stopped_while_they_start() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ratelimitd"));
    command.args(["dev", "--nodes", "9", "--listen", "127.0.0.1:0"]);
    command.env_remove("RUST_LOG");
    let mut node = Node::spawn(command, ([127, 0, 0, 1], 0).into());
    // The second one does; seven are to come.
    let joins = node.log().line("waiting for one of these nodes");
    assert!(joins.is_some());
    node.stop();
    assert!(node.log().line("startup interrupted").is_some());
}

#[test]
fn nodes_to_try_out_end_with_their_terminal_unless_they_are_to_ignore_it() {
    let mut dev = Command::new(env!("CARGO_BIN_EXE_ratelimitd"));
    dev.args(["dev", "--nodes", "2", "--listen", "127.0.0.1:0"]);
    let hung_up = |option: &str| {
        let mut env = Command::new("env");
        env.arg(option);
        let node = Node::spawn(run_by(env, &dev), ([127, 0, 0, 1], 0).into());
        // The second one does: by then the signals are taken over.
        let joins = node.log().line("waiting for one of these nodes");
        assert!(joins.is_some());
        node.signal("HUP");
        node
    };
    // As `nohup` does.
    let mut kept = hung_up("--ignore-signal=HUP");
    assert!(kept.log().line("is unchanged").is_some());
    kept.stop();
    let mut ended = hung_up("--default-signal=HUP");
    assert_eq!(ended.wait(), Some(0), "{}", ended.log().so_far());
}

#[test]
fn a_second_signal_stops_at_once() {
    let home = Home::new(POLICIES);
    home.set(LONG_DRAIN);
    let mut node = home.start();
    let frozen = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let connect = home.client(&node).timeout(PATIENCE).connect();
    let _client = frozen.block_on(connect).unwrap();
    node.signal("TERM");
    assert!(
        node.log()
            .line("stopping: finishing requests in flight")
            .is_some()
    );
    node.signal("TERM");
    assert_eq!(node.wait(), Some(1));
    assert!(
        node.log().whole().contains("exiting immediately"),
        "{}",
        node.log().whole()
    );
    home.start_at(node.address()).stop();
}
