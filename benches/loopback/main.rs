//! Measures the cost of loopback QUIC, and what the limiter adds to it. `cargo bench --bench
//! loopback` prints two tables:
//!
//! - **latency**: the median round trip of a check and of a bare `quinn` echo of the same size,
//!   measured in interleaved rounds.
//! - **echo throughput** with 800 messages in flight, to one server over 50 connections and spread
//!   at random over three servers. A packet belongs to one connection, so the ratio between them
//!   bounds how well any three-node limiter can scale.
#![expect(clippy::expect_used, reason = "a failed set-up fails the benchmark")]
#![expect(clippy::print_stdout, reason = "the benchmark prints tables")]

mod echo;
mod load;

use distributed_rate_limiter::client::Client;
use distributed_rate_limiter::policy::{Durability, Limit, Policy, PolicySet};
use distributed_rate_limiter::testing::Server;
use load::Layout;
use ratelimit_engine::clock::mono_now;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// The number of rounds in the latency table.
const LATENCY_ROUNDS: usize = 40;

/// The number of round trips per row and round.
const ROUND_TRIPS: usize = 250;

/// The number of rounds in the throughput table.
const THROUGHPUT_ROUNDS: usize = 5;

fn runtime() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().build().expect("a runtime")
}

fn now_ns() -> u64 {
    mono_now().as_ns()
}

/// A row of the latency table.
struct Row {
    name: String,
    round_trip: Box<dyn FnMut()>,
    latencies_ns: Vec<u64>,
}

impl Row {
    fn new(name: impl Into<String>, round_trip: impl FnMut() + 'static) -> Self {
        Self {
            name: name.into(),
            round_trip: Box::new(round_trip),
            latencies_ns: Vec::new(),
        }
    }

    fn run_round(&mut self) {
        for _ in 0..ROUND_TRIPS {
            let start_ns = now_ns();
            (self.round_trip)();
            self.latencies_ns.push(now_ns() - start_ns);
        }
    }
}

/// Starts a node with one policy of the given durability, and a client with one connection.
fn node(durability: Durability, client_runtime: &Runtime) -> (TempDir, Server, Client) {
    let limit: Limit = "1000000000/min".parse().expect("a limit");
    let policy = Policy {
        durability,
        ..Policy::new(limit)
    };
    let mut set = PolicySet::default();
    set.policies.insert("api".to_owned(), policy);
    let directory = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(&set, |options| {
        options.data_dir = Some(directory.path().join("node"));
        options.create = true;
    });
    let server = server.expect("a server");
    let connected = client_runtime.block_on(server.client().connections(1).connect());
    (directory, server, connected.expect("a connection"))
}

fn rows() -> Vec<Row> {
    let client = runtime();
    let address = echo::serve();
    let mut stream = client.block_on(echo::connect(address));
    let mut bytes = [7; echo::MESSAGE_BYTES];
    let bare = move || {
        client.block_on(async {
            stream.send.write_all(&bytes).await.expect("sent");
            stream.recv.read_exact(&mut bytes).await.expect("echoed");
        });
    };
    let mut rows = vec![Row::new("bare echo", bare)];
    for durability in [Durability::None, Durability::Process] {
        let client_runtime = runtime();
        let (directory, server, client) = node(durability, &client_runtime);
        let check = move || {
            let _alive = (&directory, &server);
            let check = async { client.check("api", "user-42").await };
            let _decision = client_runtime.block_on(check).expect("a decision");
        };
        rows.push(Row::new(format!("check, {}", durability.as_str()), check));
    }
    rows
}

fn print_latency(rounds: usize) {
    let mut rows = rows();
    for _ in 0..rounds {
        rows.iter_mut().for_each(Row::run_round);
    }
    println!(
        "latency, p50 of {} round trips   µs   ratio to echo",
        rounds * ROUND_TRIPS
    );
    let mut bare_ns = None;
    for row in &mut rows {
        let p50_ns = median(&mut row.latencies_ns);
        let bare_ns = *bare_ns.get_or_insert(p50_ns);
        let us = tenths(p50_ns, 1000);
        let ratio = hundredths(p50_ns, bare_ns);
        println!("{:32} {us:>6} {ratio:>8}", row.name);
    }
}

fn print_throughput(rounds: usize, time_ms: u64) {
    let layouts = [
        Layout::one_server(50, 16),
        Layout::three_servers(50, 16),
        Layout::three_servers(17, 47),
    ];
    let mut rates = layouts.map(|_| Vec::new());
    for _ in 0..rounds {
        for (layout, rates) in layouts.iter().zip(&mut rates) {
            rates.push(layout.messages_per_second(time_ms));
        }
    }
    println!("echo, 800 messages in flight     messages/s   ratio to one server");
    let mut one = None;
    for (layout, rates) in layouts.iter().zip(&mut rates) {
        let rate = median(rates);
        let ratio = hundredths(rate, *one.get_or_insert(rate));
        println!("{:32} {rate:>8} {ratio:>8}", layout.to_string());
    }
}

fn median(numbers: &mut [u64]) -> u64 {
    numbers.sort_unstable();
    numbers.get(numbers.len() / 2).copied().unwrap_or(0)
}

/// Formats `a / b` with one decimal place.
fn tenths(a: u64, b: u64) -> String {
    let tenths = a * 10 / b.max(1);
    format!("{}.{}", tenths / 10, tenths % 10)
}

/// Formats `a / b` with two decimal places.
fn hundredths(a: u64, b: u64) -> String {
    let hundredths = a * 100 / b.max(1);
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

fn main() {
    // `cargo test --benches` runs this without `--bench`, as a smoke test.
    let is_benchmark = std::env::args().any(|argument| argument == "--bench");
    print_latency(if is_benchmark { LATENCY_ROUNDS } else { 1 });
    let (rounds, time_ms) = if is_benchmark {
        (THROUGHPUT_ROUNDS, 1000)
    } else {
        (1, 10)
    };
    print_throughput(rounds, time_ms);
}
