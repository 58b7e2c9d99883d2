//! Fixtures for tests that run real processes: nodes, clusters, fault injection, a load generator,
//! and a checker for the history that it records.

mod binaries;
mod cgroup;
mod checker;
mod cluster;
mod data_files;
mod dev;
mod disk;
mod fifo;
mod freezer;
mod full_disk;
pub(crate) mod http;
mod load;
mod log;
mod machine;
mod node;
mod notify_socket;
mod outcome;
mod production;
mod relay;
mod sandbox;
mod timeouts;
mod views;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

pub(crate) use binaries::{Binaries, bin_dir, ratelimitctl, ratelimitd};
pub(crate) use cgroup::Cgroup;
pub(crate) use checker::{
    Granted, Hold, assert_within_bucket, assert_within_quota, fullest_window, most_held, violations,
};
pub(crate) use cluster::{Cluster, NO_WATERMARK, Stop, Storage};
pub(crate) use data_files::{rows_file, set_format};
pub(crate) use dev::DevCluster;
pub(crate) use disk::Disk;
use distributed_rate_limiter::{Client, ClientBuilder, ConnectError, Error};
pub(crate) use fifo::Fifo;
pub(crate) use freezer::Freezer;
pub(crate) use full_disk::write_until_storage_fails;
pub(crate) use load::{Failure, History, Load, Workload};
pub(crate) use log::{Log, field};
pub(crate) use machine::Machine;
pub(crate) use node::{Node, wrap_command};
pub(crate) use notify_socket::NotifySocket;
pub(crate) use outcome::{Counts, Outcome};
use parking_lot::Mutex;
pub(crate) use production::Production;
use rand::SeedableRng;
use rand::rngs::StdRng;
use ratelimit_engine::clock::mono_now;
pub(crate) use relay::{Cut, Relay};
pub(crate) use sandbox::Sandbox;
pub(crate) use timeouts::{
    HANG_TIMEOUT, MAX_IN_FLIGHT, as_setting, client_of, set_long_timeouts,
    with_shipped_http_timeout, with_timeout_ms,
};
pub(crate) use views::{CONVERGENCE_TIMEOUT, are_in_sync, is_balanced, is_served};

/// The monotonic clock that all histories use, in nanoseconds.
pub(crate) fn now_ns() -> u64 {
    mono_now().as_ns()
}

pub(crate) const SECOND_NS: u64 = 1_000_000_000;

/// A duration in the unit of histories.
pub(crate) fn ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap()
}

/// The length of a long test: the seconds in the environment `variable`, or else `default`.
pub(crate) fn duration_from_env(variable: &str, default: Duration) -> Duration {
    match std::env::var(variable) {
        Ok(seconds) => Duration::from_secs(seconds.parse().unwrap()),
        Err(_) => default,
    }
}

/// Returns a free address below the ephemeral port range, so that a restarted node finds its port
/// still free.
pub(crate) fn free_address(ip: IpAddr) -> SocketAddr {
    // Other tests run in other processes, and must not take the port while its node is down.
    // So each process claims its ports, by binding them on an unused address until it exits.
    const CLAIM_IP: Ipv4Addr = Ipv4Addr::new(127, 255, 255, 254);
    static CLAIMS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

    for _ in 0..1_000 {
        let port = rand::random_range(10_000..30_000);
        if let Ok(claim) = UdpSocket::bind((CLAIM_IP, port))
            && UdpSocket::bind((ip, port)).is_ok()
        {
            CLAIMS.lock().push(claim);
            return SocketAddr::new(ip, port);
        }
    }
    unreachable!("{ip} has no free port");
}

/// Connects a client, however long its handshake takes.
pub(crate) async fn connect(builder: ClientBuilder) -> Client {
    connected(async || builder.clone().connect().await).await
}

/// Repeats `attempt`, because the timeout of a handshake is fixed, and too short for a busy machine.
pub(crate) async fn connected<T>(attempt: impl AsyncFn() -> Result<T, ConnectError>) -> T {
    let deadline = mono_now().plus(HANG_TIMEOUT);
    loop {
        match attempt().await {
            Ok(connected) => return connected,
            Err(error) => assert!(mono_now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Repeats `call` while the limiter is unavailable, and panics on any other error. This is for the
/// time after a fault, because a client gives up after a few refusals, whatever its timeout.
pub(crate) async fn until_available<T>(call: impl AsyncFn() -> Result<T, Error>) -> T {
    let deadline = mono_now().plus(HANG_TIMEOUT);
    loop {
        match call().await {
            Ok(value) => return value,
            Err(error) => assert!(error.is_unavailable() && mono_now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Polls until `holds` returns true, and panics with `what` on timeout.
pub(crate) fn eventually(what: &str, holds: impl FnMut() -> bool) {
    eventually_within(HANG_TIMEOUT, what, holds);
}

fn eventually_within(timeout: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = mono_now().plus(timeout);
    while !holds() {
        assert!(mono_now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns a random generator, and prints the command that replays its seed.
pub(crate) fn seeded(test: &str) -> StdRng {
    let given = std::env::var("RATELIMIT_TEST_SEED").ok();
    let seed = given.map_or_else(rand::random, |seed| seed.parse().unwrap());
    println!("seed {seed}: RATELIMIT_TEST_SEED={seed} tools/test {test} --run-ignored all");
    StdRng::seed_from_u64(seed)
}
