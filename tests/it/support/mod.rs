//! What the tests of whole processes stand on: a home with policies and counts, nodes that are
//! started and killed there, clients that load them and remember, and the judge of what they saw.

pub(crate) mod asking;
mod checker;
mod cluster;
mod disk;
mod filling;
mod home;
mod load;
mod log;
mod node;
mod power;
mod relay;
mod views;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

pub(crate) use checker::{Granted, fullest_window, windows_above};
pub(crate) use cluster::Cluster;
pub(crate) use disk::Disk;
use distributed_rate_limiter::client::ConnectError;
use distributed_rate_limiter::node::clock::mono_now;
pub(crate) use filling::write_until_noticed;
pub(crate) use home::Home;
pub(crate) use load::{Failed, Load, Mix, Seen};
pub(crate) use log::{Log, field};
pub(crate) use node::{Node, run_by};
pub(crate) use power::Power;
use rand::SeedableRng;
use rand::rngs::StdRng;
pub(crate) use relay::{Cut, Relay};
pub(crate) use views::{are_in_sync, is_served, is_settled};

/// The clock of all histories, in nanoseconds.
pub(crate) fn now_ns() -> u64 {
    mono_now().as_ns()
}

/// Far longer than anything here takes: who waits so long has found a hang.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// An address of a port that is free, and that the system gives to nobody who asks for any: a node that was
/// stopped finds it free again.
pub(crate) fn free_address(ip: IpAddr) -> SocketAddr {
    static TAKEN: AtomicU16 = AtomicU16::new(0);
    // Runs at the same time begin at different ports.
    let first = 10_000 + u16::try_from(std::process::id() % 100).unwrap() * 200;
    loop {
        let port = first + TAKEN.fetch_add(1, Ordering::Relaxed);
        if UdpSocket::bind((ip, port)).is_ok() {
            return SocketAddr::new(ip, port);
        }
    }
}

/// Connects to a node that may be slow to answer: a client gives up after some seconds.
pub(crate) async fn connected<T>(connect: impl AsyncFn() -> Result<T, ConnectError>) -> T {
    let given_up = mono_now().plus(PATIENCE);
    loop {
        match connect().await {
            Ok(connected) => return connected,
            Err(error) => assert!(mono_now() < given_up, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until `holds`, and fails with `what` if it never does.
pub(crate) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let given_up = mono_now().plus(PATIENCE);
    while !holds() {
        assert!(mono_now() < given_up, "it never came to this: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A random generator whose seed is printed, with the command that replays it.
pub(crate) fn seeded(test: &str) -> StdRng {
    let given = std::env::var("RATELIMIT_TEST_SEED").ok();
    let seed = given.map_or_else(rand::random, |seed| seed.parse().unwrap());
    println!("seed {seed}: RATELIMIT_TEST_SEED={seed} cargo test --test it {test}");
    StdRng::seed_from_u64(seed)
}
