//! Connections that are open and say nothing stop nobody else.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use crate::support::{Home, Node, PATIENCE, connected, eventually, field, now_ns, run_by};

const POLICY: &str = "[policy.api]\nlimit = \"1000000/hour\"\n";

/// Connections that say nothing.
const IDLE: usize = 10_000;

/// Most memory that each may cost the node, in KiB: what is read ahead of it, and its state.
const IDLE_KIB_MAX: u64 = 40;

/// Files that a process has open besides.
const OTHER_FILES: usize = 2000;

/// Where a node answers HTTP and the Redis protocol.
#[derive(Debug, Clone, Copy)]
struct Doors {
    http: SocketAddr,
    resp: SocketAddr,
}

/// Runs `command` as it is, on free ports for both protocols.
fn start(mut command: Command) -> (Node, Doors) {
    command.args(["--http", "127.0.0.1:0", "--resp", "127.0.0.1:0"]);
    let node = Node::start(command);
    let address = |said| field(&node.log().line(said).unwrap(), "address").parse();
    let doors = Doors {
        http: address("serving HTTP").unwrap(),
        resp: address("serving the Redis protocol").unwrap(),
    };
    (node, doors)
}

impl Doors {
    /// A new connection that has asked for nothing but a sign of life; none if it is refused.
    fn open(&self, n: usize) -> Option<BufReader<TcpStream>> {
        let (at, said) = if n.is_multiple_of(2) {
            (self.http, &b"HEAD /healthz HTTP/1.1\r\nHost: h\r\n\r\n"[..])
        } else {
            (self.resp, &b"PING\r\n"[..])
        };
        let mut line = BufReader::new(TcpStream::connect(at).ok()?);
        line.get_mut().write_all(said).ok()?;
        let mut told = String::new();
        line.read_line(&mut told).ok()?;
        matches!(told.trim(), "HTTP/1.1 200 OK" | "+PONG").then_some(line)
    }
}

/// Asks for `count` checks at once, over a connection with the Redis protocol; all must pass.
fn expect_checks(line: &mut BufReader<TcpStream>, count: usize) {
    let keys = (0..count).map(|n| format!("{}-{n}", now_ns()));
    let asked: Vec<_> = keys.map(|key| format!("RATELIMIT api {key}\r\n")).collect();
    line.get_mut().write_all(asked.concat().as_bytes()).unwrap();
    for n in 0..count {
        // The length of the answer, then 0: it may pass.
        for expected in ["*5", ":0"] {
            let mut told = String::new();
            line.read_line(&mut told).unwrap();
            assert_eq!(told.trim(), expected, "check {n}");
        }
        for _ in 0..4 {
            line.read_line(&mut String::new()).unwrap();
        }
    }
}

/// The number of the log that the storage began last.
fn newest_file(home: &Home) -> u64 {
    let files = std::fs::read_dir(home.data().join("db")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let logs = names.filter_map(|name| name.strip_suffix(".log")?.parse().ok());
    logs.max().unwrap()
}

/// The node's memory in KiB.
fn memory_kib(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    let mut words = line.unwrap().split_whitespace();
    words.nth(1).unwrap().parse().unwrap()
}

#[test]
fn ten_thousand_idle_connections_stop_no_check() {
    let own = std::process::id().to_string();
    let soft = format!("--nofile={}:", IDLE + OTHER_FILES);
    let raised = Command::new("prlimit")
        .args(["--pid", &own, &soft])
        .status();
    assert!(raised.unwrap().success(), "so many files may not be open");
    let home = Home::new(POLICY);
    let (mut node, doors) = start(home.command(SocketAddr::from(([127, 0, 0, 1], 0))));
    let before = memory_kib(&node);
    let idle: Vec<_> = (0..IDLE)
        .map(|n| doors.open(n).expect("it is let in"))
        .collect();
    for n in 0..100 {
        let mut next = doors.open(2 * n + 1).expect("it is let in");
        expect_checks(&mut next, 10);
    }
    let each = memory_kib(&node).saturating_sub(before) / 10_000;
    assert!(each <= IDLE_KIB_MAX, "each takes {each} KiB");
    drop(idle);
    node.stop();
}

#[test]
fn a_node_that_may_open_few_files_lets_fewer_in_and_goes_on() {
    let home = Home::new(POLICY);
    let mut prlimit = Command::new("prlimit");
    prlimit.arg("--nofile=1024:1024");
    let serve = home.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    let (mut node, doors) = start(run_by(prlimit, &serve));
    let mut kept = doors.open(1).expect("it is let in");
    let idle: Vec<_> = (0..1100).filter_map(|n| doors.open(n)).collect();
    assert!(
        (400..900).contains(&idle.len()),
        "{} are let in",
        idle.len()
    );
    // What is written fills one file after the other.
    let before = newest_file(&home);
    eventually("the storage has opened a new file", || {
        expect_checks(&mut kept, 1000);
        newest_file(&home) > before
    });
    let refused = "connection refused: max_connections";
    assert!(node.log().line(refused).unwrap().contains("\"WARN\""));
    let lines = node.log().so_far().matches(refused).count();
    assert!(lines < 50, "each of hundreds is logged");
    drop(idle);
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn few_files_bound_no_connections_over_quic() {
    let home = Home::new(POLICY);
    let mut prlimit = Command::new("prlimit");
    // Room for two connections over TCP.
    prlimit.arg("--nofile=450:450");
    let serve = home.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    let mut node = Node::start(run_by(prlimit, &serve));
    let builder = home.client(&node).connections(1).timeout(PATIENCE);
    let mut clients = Vec::new();
    for _ in 0..4 {
        let client = connected(async || builder.clone().connect().await).await;
        assert!(client.check("api", "key").await.unwrap().allowed);
        clients.push(client);
    }
    drop(clients);
    node.stop();
}
