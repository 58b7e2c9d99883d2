//! Idle connections do not affect other clients.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use crate::support::{
    MAX_IN_FLIGHT, Node, Sandbox, connect, eventually, field, now_ns, wrap_command,
};

const POLICY: &str = "[policy.api]\nlimit = \"1000000/min\"\n";

const IDLE: usize = 10_000;

/// The most memory that one idle connection may cost the node, including its read buffer.
const MAX_KIB_PER_CONNECTION: u64 = 40;

/// Allowance for the process's other open files.
const OTHER_FILES: usize = 2000;

/// A node's HTTP and Redis addresses.
#[derive(Debug, Clone, Copy)]
struct Listeners {
    http: SocketAddr,
    resp: SocketAddr,
}

/// Starts `command` with both listeners on free ports.
fn start(mut command: Command) -> (Node, Listeners) {
    command.args(["--http", "127.0.0.1:0", "--resp", "127.0.0.1:0"]);
    let node = Node::start(command);
    let address = |message| field(&node.log().wait_for(message).unwrap(), "address").parse();
    let listeners = Listeners {
        http: address("serving HTTP").unwrap(),
        resp: address("serving the Redis protocol").unwrap(),
    };
    (node, listeners)
}

impl Listeners {
    /// Opens and pings a connection, over HTTP if `n` is even and Redis otherwise. Returns `None`
    /// if it is rejected.
    fn open(&self, n: usize) -> Option<BufReader<TcpStream>> {
        let (at, ping) = if n.is_multiple_of(2) {
            (self.http, &b"HEAD /healthz HTTP/1.1\r\nHost: h\r\n\r\n"[..])
        } else {
            (self.resp, &b"PING\r\n"[..])
        };
        let mut connection = BufReader::new(TcpStream::connect(at).ok()?);
        connection.get_mut().write_all(ping).ok()?;
        let mut response = String::new();
        connection.read_line(&mut response).ok()?;
        matches!(response.trim(), "HTTP/1.1 200 OK" | "+PONG").then_some(connection)
    }
}

/// Pipelines `count` checks over a Redis connection and asserts that all are allowed.
fn expect_checks(connection: &mut BufReader<TcpStream>, count: usize) {
    let keys = (0..count).map(|n| format!("{}-{n}", now_ns()));
    let commands: Vec<_> = keys.map(|key| format!("RATELIMIT api {key}\r\n")).collect();
    connection
        .get_mut()
        .write_all(commands.concat().as_bytes())
        .unwrap();
    for n in 0..count {
        // The array header, then 0 for "allowed".
        for expected in ["*5", ":0"] {
            let mut response = String::new();
            connection.read_line(&mut response).unwrap();
            assert_eq!(response.trim(), expected, "check {n}");
        }
        for _ in 0..4 {
            connection.read_line(&mut String::new()).unwrap();
        }
    }
}

/// The number of the newest WAL file.
fn newest_file(sandbox: &Sandbox) -> u64 {
    let files = std::fs::read_dir(sandbox.data().join("database")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let logs = names.filter_map(|name| name.strip_suffix(".log")?.parse().ok());
    logs.max().unwrap()
}

/// Lets this process open that many `connections`.
pub(crate) fn raise_open_file_limit(connections: usize) {
    let own = std::process::id().to_string();
    let soft = format!("--nofile={}:", connections + OTHER_FILES);
    let raised = Command::new("prlimit")
        .args(["--pid", &own, &soft])
        .status();
    assert!(
        raised.unwrap().success(),
        "cannot raise the open file limit"
    );
}

#[test]
#[ignore = "needs thousands of open files (tools/test --all)"]
fn ten_thousand_idle_connections_do_not_block_checks() {
    raise_open_file_limit(IDLE);
    let sandbox = Sandbox::new(POLICY);
    let (mut node, listeners) = start(sandbox.command(SocketAddr::from(([127, 0, 0, 1], 0))));
    let before = node.peak_memory_kib();
    let idle: Vec<_> = (0..IDLE)
        .map(|n| listeners.open(n).expect("the connection is accepted"))
        .collect();
    for n in 0..100 {
        let mut next = listeners
            .open(2 * n + 1)
            .expect("the connection is accepted");
        expect_checks(&mut next, 10);
    }
    let each = node.peak_memory_kib().saturating_sub(before) / 10_000;
    assert!(each <= MAX_KIB_PER_CONNECTION, "each takes {each} KiB");
    drop(idle);
    node.stop();
}

#[test]
#[ignore = "needs thousands of open files (tools/test --all)"]
fn a_low_open_file_limit_reduces_connections_and_leaves_files_for_storage() {
    let sandbox = Sandbox::new(POLICY);
    let mut prlimit = Command::new("prlimit");
    prlimit.arg("--nofile=1024:1024");
    let serve = sandbox.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    let (mut node, listeners) = start(wrap_command(prlimit, &serve));
    let mut kept = listeners.open(1).expect("the connection is accepted");
    let idle: Vec<_> = (0..1100).filter_map(|n| listeners.open(n)).collect();
    assert!(
        (400..900).contains(&idle.len()),
        "{} connections were accepted",
        idle.len()
    );
    // Enough writes make the storage open another WAL file.
    let before = newest_file(&sandbox);
    eventually("the storage has opened a new file", || {
        for _ in 0..6 {
            expect_checks(&mut kept, MAX_IN_FLIGHT);
        }
        newest_file(&sandbox) > before
    });
    let refused = "connection refused: max_connections";
    assert!(node.log().wait_for(refused).unwrap().contains("\"WARN\""));
    let lines = node.log().snapshot().matches(refused).count();
    assert!(lines < 50, "rejections must be throttled in the log");
    drop(idle);
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs thousands of open files (tools/test --all)"]
async fn the_open_file_limit_does_not_restrict_quic_connections() {
    let sandbox = Sandbox::new(POLICY);
    let mut prlimit = Command::new("prlimit");
    // Enough for only two TCP connections.
    prlimit.arg("--nofile=450:450");
    let serve = sandbox.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    let mut node = Node::start(wrap_command(prlimit, &serve));
    let mut clients = Vec::new();
    for _ in 0..4 {
        let client = connect(sandbox.client(&node).connections(1)).await;
        assert!(client.check("api", "key").await.unwrap().allowed);
        clients.push(client);
    }
    drop(clients);
    node.stop();
}
