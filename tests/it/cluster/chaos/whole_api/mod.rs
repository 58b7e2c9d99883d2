//! Sends random requests from the whole client API to a cluster, while some of its nodes are killed
//! and frozen. No node may exit or panic.
//!
//! Requests may fail, and the limits are left to the other chaos tests. This one looks for orders of
//! events that nobody has thought of, such as one key of a waiter failing open while another is slow.

mod input;
mod over_quic;
mod over_tcp;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distributed_rate_limiter::{Client, OnUnavailable, Role, Routing};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use ratelimit_engine::clock::mono_now;
use tempfile::NamedTempFile;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::input::{Input, POLICY_FILE};
use self::over_quic::QuicCall;
use self::over_tcp::{Listeners, TOKEN, TcpCall};
use super::minimum_duration;
use crate::cluster::random;
use crate::support::http::get;
use crate::support::{Cluster, HANG_TIMEOUT, connected, eventually};

/// Callers for each of QUIC and TCP. During a fault, most of them are waiting for a timeout.
const CALLERS: usize = 48;

/// How long two nodes are out at the same time. A key without another replica fails open at once
/// when its owner has been silent for about 4 s.
const OUTAGE: Duration = Duration::from_secs(6);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow chaos)"]
async fn no_request_stops_a_node_with_three_replicas() {
    assert_no_request_stops_a_node(5, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn no_request_stops_a_node_with_one_replica() {
    assert_no_request_stops_a_node(4, 1).await;
}

async fn assert_no_request_stops_a_node(nodes: usize, replicas: u8) {
    let mut random = random("chaos::whole_api");
    let token_file = NamedTempFile::new().unwrap();
    std::fs::write(&token_file, TOKEN).unwrap();
    // Requests must time out at the node before their callers give up.
    let settings = format!(
        "[http]\nlisten = '127.0.0.1:0'\ntimeout = '1s'\ntoken_file = '{}'\n\
         [resp]\nlisten = '127.0.0.1:0'\n",
        token_file.path().display()
    );
    let mut cluster = Cluster::start_with(nodes, replicas, POLICY_FILE, &settings).await;
    let traffic = Arc::new(Traffic::new(&cluster).await);
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        for protocol in [Protocol::Quic, Protocol::Tcp] {
            let input = Input::new(StdRng::from_rng(&mut random));
            callers.spawn(Arc::clone(&traffic).run_caller(protocol, input));
        }
    }

    let end = mono_now().plus(minimum_duration());
    loop {
        run_outage(&mut cluster, &mut random).await;
        *traffic.listeners.lock() = Listeners::of(&cluster);

        // This shows that the cluster has recovered, and that the requests are valid.
        traffic.unserved.lock().extend(Call::all());
        let deadline = mono_now().plus(HANG_TIMEOUT);
        while !traffic.unserved.lock().is_empty() {
            assert_all_run(&mut cluster);
            let unserved = &traffic.unserved;
            assert!(mono_now() < deadline, "never served: {unserved:?}");
            sleep(Duration::from_millis(50)).await;
        }
        if mono_now() >= end {
            break;
        }
    }

    traffic.is_over.store(true, Ordering::Relaxed);
    // This passes on the panic of a caller, which may be one in the client.
    callers.join_all().await;
    assert_all_run(&mut cluster);
    for index in cluster.running() {
        assert_eq!(counted_panics(&cluster, index), "0", "node {index}");
    }
}

/// Kills one node, freezes a second and perhaps kills a third, and then brings all of them back.
async fn run_outage(cluster: &mut Cluster, random: &mut StdRng) {
    let mut nodes = cluster.running();
    nodes.shuffle(random);
    let frozen = nodes[0];
    let killed = &nodes[1..=random.random_range(1..=2)];
    println!("killing the nodes {killed:?}, and freezing node {frozen}");

    for &index in killed {
        sleep(Duration::from_millis(random.random_range(200..1000))).await;
        assert_all_run(cluster);
        // This also checks the node's log for panics, since its count of them is about to be lost.
        cluster.kill(index);
    }
    // The later the freeze, the likelier that a dead owner's keys fail at once while the frozen
    // owner's are still slow.
    let before_freeze = OUTAGE.mul_f64(random.random_range(0.3..0.7));
    sleep(before_freeze).await;
    assert_all_run(cluster);
    cluster.node(frozen).signal("STOP");
    sleep(OUTAGE.saturating_sub(before_freeze)).await;

    assert_all_run(cluster);
    cluster.node(frozen).signal("CONT");
    for &index in killed {
        cluster.spawn(index);
    }
    for &index in killed {
        cluster.node_mut(index).wait_serving();
    }
}

fn assert_all_run(cluster: &mut Cluster) {
    for index in cluster.running() {
        let has_exited = cluster.node_mut(index).has_exited();
        assert!(!has_exited, "node {index} has exited");
    }
}

fn counted_panics(cluster: &Cluster, index: usize) -> String {
    let mut page = String::new();
    eventually("the node serves its metrics", || {
        let reply = get(cluster.http(index), "/metrics", &[]);
        page = reply.body;
        reply.status == 200
    });
    let mut lines = page.lines();
    let count = lines.find_map(|line| line.strip_prefix("ratelimit_request_panics_total "));
    count.expect("the node counts its panics").to_owned()
}

#[derive(Debug, Clone, Copy)]
enum Protocol {
    Quic,
    Tcp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Call {
    Quic(QuicCall),
    Tcp(TcpCall),
}

impl Call {
    fn all() -> impl Iterator<Item = Self> {
        let over_quic = QuicCall::ALL.map(Self::Quic);
        let over_tcp = TcpCall::ALL.map(Self::Tcp);
        over_quic.into_iter().chain(over_tcp)
    }
}

/// What the callers share.
struct Traffic {
    clients: Vec<Client>,
    /// They change when a node restarts.
    listeners: Mutex<Vec<Listeners>>,
    /// The calls that have not succeeded since the last outage.
    unserved: Mutex<BTreeSet<Call>>,
    is_over: AtomicBool,
}

impl Traffic {
    async fn new(cluster: &Cluster) -> Self {
        let admin = cluster
            .client()
            .tls(cluster.credentials(Role::Admin))
            .timeout(Duration::from_secs(1));
        let builders = [
            admin.clone().leases(true),
            admin
                .clone()
                .on_unavailable(OnUnavailable::Allow)
                .denial_cache_size(100),
            admin.routing(Routing::Endpoints),
        ];
        let mut clients = Vec::new();
        for builder in builders {
            clients.push(connected(async || builder.clone().connect().await).await);
        }
        Self {
            clients,
            listeners: Mutex::new(Listeners::of(cluster)),
            unserved: Mutex::default(),
            is_over: AtomicBool::new(false),
        }
    }

    async fn run_caller(self: Arc<Self>, protocol: Protocol, mut input: Input) {
        while !self.is_over.load(Ordering::Relaxed) {
            // Some callers hang up in the middle of a call. The others give up on a frozen node.
            let patience = if input.random.random_bool(0.15) {
                input.duration(300)
            } else {
                Duration::from_secs(2)
            };
            if let Ok(Some(served)) = timeout(patience, self.call(protocol, &mut input)).await {
                self.unserved.lock().remove(&served);
            }
            sleep(input.duration(200)).await;
        }
    }

    /// Makes a random call, and returns it if it has succeeded.
    async fn call(&self, protocol: Protocol, input: &mut Input) -> Option<Call> {
        match protocol {
            Protocol::Quic => {
                let client = self.clients.choose(&mut input.random).unwrap();
                let call = input.weighted(&QuicCall::ALL, QuicCall::weight);
                let is_served = call.send(client, input).await;
                is_served.then_some(Call::Quic(call))
            }
            Protocol::Tcp => {
                let node = *self.listeners.lock().choose(&mut input.random).unwrap();
                let call = input.weighted(&TcpCall::ALL, TcpCall::weight);
                let is_served = call.send(node, input).await;
                is_served.then_some(Call::Tcp(call))
            }
        }
    }
}
