//! A node tells systemd its state, pings its watchdog, and gives the journal each line's priority.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use tempfile::NamedTempFile;

use crate::support::{Cluster, Fifo, Node, NotifySocket, Sandbox, eventually, field, ratelimitd};

const POLICIES: &str = "[policy.api]\nlimit = \"5/hour\"\n";

const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

const READY: &str = "READY=1";
const PING: &str = "WATCHDOG=1";
const EXTENSION: &str = "EXTEND_TIMEOUT_USEC=";

/// Starts `command` as systemd would.
fn spawn_service(mut command: Command) -> (Node, NotifySocket) {
    let systemd = NotifySocket::attach(&mut command);
    (Node::spawn(command, ANY_PORT), systemd)
}

fn has_sent(systemd: &NotifySocket, assignment: &str) -> bool {
    let messages = systemd.messages();
    messages.iter().any(|message| message.contains(assignment))
}

#[test]
fn a_single_node_is_ready_once_it_serves() {
    let sandbox = Sandbox::new(POLICIES);
    let (mut node, systemd) = spawn_service(sandbox.command(ANY_PORT));
    node.wait_serving();

    let serving = format!("STATUS=serving on {} READY=1", node.address());
    assert_eq!(systemd.wait_for(READY), serving);

    node.stop();
    let messages = systemd.messages();
    let last_state = messages.iter().rfind(|message| *message != PING);
    assert_eq!(last_state.unwrap(), "STATUS=stopping STOPPING=1");
}

#[test]
fn a_member_that_cannot_start_is_never_ready_and_says_why() {
    let sandbox = Sandbox::new(POLICIES);
    sandbox.start().stop();
    fs::remove_file(sandbox.certs().join("node.key")).unwrap();
    let mut command = sandbox.command(ANY_PORT);
    command.args(["--join", "127.0.0.1:9"]);

    let (mut node, systemd) = spawn_service(command);
    assert_eq!(node.wait(), Some(1));
    assert!(!has_sent(&systemd, READY));
    let status = systemd.wait_for("STATUS=failed: ");
    assert!(status.contains("node.key"), "{status}");
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_new_node_is_ready_while_it_waits_for_a_cluster() {
    let cluster = Cluster::prepare(1, POLICIES);
    let (_node, systemd) = spawn_service(cluster.command(0));
    let status = systemd.wait_for(READY);
    assert!(status.contains("waiting to join a cluster"), "{status}");

    let (code, printed) = cluster.ctl(0, &["cluster", "init"]);
    assert_eq!(code, Some(0), "{printed}");
    systemd.wait_for("STATUS=serving on ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn members_are_ready_while_they_wait_for_the_rest_of_their_cluster() {
    let mut cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    for index in 0..3 {
        cluster.kill(index);
    }

    let (_intact_node, intact) = spawn_service(cluster.command(0));
    let status = intact.wait_for(READY);
    assert!(status.contains("waiting for the other nodes"), "{status}");

    fs::remove_file(cluster.data(2).join("database/CURRENT")).unwrap();
    let (_damaged_node, damaged) = spawn_service(cluster.command(2));
    let status = damaged.wait_for(READY);
    assert!(status.contains("damaged, waiting"), "{status}");

    cluster.restart(1);
    intact.wait_for("STATUS=serving on ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_node_says_that_it_drains_and_pings_until_it_has_stopped() {
    let mut cluster = Cluster::start(2, POLICIES).await;
    cluster.kill(1);
    let (node, systemd) = spawn_service(cluster.command(1));
    systemd.wait_for("STATUS=serving on ");

    // The node serves its own slots before it has heard from the one that must take them.
    eventually("the node drains", || {
        let (code, _) = cluster.ctl(1, &["node", "drain"]);
        code == Some(0)
    });
    systemd.wait_for("STATUS=draining");

    // It stays for some seconds, so that load balancers notice.
    node.signal("TERM");
    eventually("a ping follows the start of the shutdown", || {
        let messages = systemd.messages();
        let mut since_stopping = messages.iter().skip_while(|it| !it.contains("STOPPING=1"));
        since_stopping.any(|message| message == PING)
    });
}

#[test]
fn a_recovery_that_waits_for_the_disk_extends_the_timeout_and_pings() {
    let sandbox = Sandbox::new(POLICIES);
    sandbox.start().stop();
    let mut database = Fifo::replace(&sandbox.data().join("database/CURRENT"));
    let (_node, systemd) = spawn_service(sandbox.command(ANY_PORT));
    database.wait_for_reader();

    let status = systemd.wait_for(EXTENSION);
    assert!(status.contains("STATUS=recovering"), "{status}");
    systemd.wait_for_next(EXTENSION);
    systemd.wait_for_next(PING);
    assert!(!has_sent(&systemd, READY));

    database.release();
    systemd.wait_for(READY);
}

#[test]
fn a_start_that_hangs_before_the_recovery_is_left_to_time_out() {
    let sandbox = Sandbox::new(POLICIES);
    sandbox.start().stop();
    let mut key = Fifo::replace(&sandbox.certs().join("node.key"));
    let (_node, systemd) = spawn_service(sandbox.command(ANY_PORT));
    key.wait_for_reader();

    systemd.wait_for_next("STATUS=starting");
    assert!(!has_sent(&systemd, EXTENSION));
    assert!(!has_sent(&systemd, READY));
}

#[test]
fn the_nodes_of_a_dev_cluster_do_not_speak_for_the_service() {
    let mut command = Command::new(ratelimitd());
    command.args(["dev", "--listen", "127.0.0.1:0"]);
    command.args(["--log-level", "info", "--log-format", "json"]);
    command.env_remove("RUST_LOG");
    let (mut dev, systemd) = spawn_service(command);
    dev.wait_serving();
    dev.stop();
    assert_eq!(systemd.messages(), Vec::<String>::new());
}

/// What `JOURNAL_STREAM` names.
#[derive(Clone, Copy)]
enum Journal {
    Stderr,
    /// The variable is inherited from a service, which has redirected the node's stderr.
    Elsewhere,
}

/// Runs a node until it has served or failed, and returns what it wrote to stderr.
fn stderr_lines(sandbox: &Sandbox, format: &str, journal: Journal) -> Vec<String> {
    let stderr = NamedTempFile::new().unwrap();
    let stream = match journal {
        Journal::Stderr => fs::metadata(&stderr).unwrap(),
        Journal::Elsewhere => fs::metadata(sandbox.policies()).unwrap(),
    };
    let mut command = sandbox.command(ANY_PORT);
    command.args(["--log-format", format]);
    command.env(
        "JOURNAL_STREAM",
        format!("{}:{}", stream.dev(), stream.ino()),
    );

    let mut node = Node::with_stderr(command, ANY_PORT, stderr.reopen().unwrap());
    let written = || fs::read_to_string(&stderr).unwrap();
    eventually("the node has served or failed", || {
        node.has_exited() || written().contains("serving")
    });
    node.kill();
    written().lines().map(str::to_owned).collect()
}

fn find<'a>(lines: &'a [String], text: &str) -> &'a str {
    let line = lines.iter().find(|line| line.contains(text));
    assert!(line.is_some(), "no line contains `{text}`: {lines:#?}");
    line.unwrap()
}

#[test]
fn each_line_has_its_priority_in_the_journal_and_only_there() {
    // A file without policies causes a warning of two lines.
    let sandbox = Sandbox::new("");

    let human = stderr_lines(&sandbox, "human", Journal::Stderr);
    for (text, priority) in [
        ("defines no policies", "<4>"),
        ("hint: add one", "<4>"),
        ("serving", "<6>"),
    ] {
        assert!(find(&human, text).starts_with(priority), "{human:#?}");
    }

    let json = stderr_lines(&sandbox, "json", Journal::Stderr);
    let stored = find(&json, "defines no policies").strip_prefix("<4>");
    assert_eq!(field(stored.unwrap(), "level"), "WARN");

    let redirected = stderr_lines(&sandbox, "json", Journal::Elsewhere);
    let line = find(&redirected, "defines no policies");
    assert_eq!(field(line, "level"), "WARN");
}

#[test]
fn a_failure_to_start_is_an_error_in_the_journal() {
    let before_logging = Sandbox::new(POLICIES);
    before_logging.write_settings("misspelt = 1\n");
    let with_logging = Sandbox::new("misspelt = 1\n");

    for sandbox in [before_logging, with_logging] {
        for format in ["human", "json"] {
            let lines = stderr_lines(&sandbox, format, Journal::Stderr);
            find(&lines, "unknown key `misspelt`");
            let are_errors = lines.iter().all(|line| line.starts_with("<3>"));
            assert!(are_errors, "{lines:#?}");
        }
    }
}
