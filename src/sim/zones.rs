//! Three nodes in three zones, where latency is the number of round trips between zones.

use std::collections::BTreeMap;

use ratelimit_client::{Client, Routing};
use tokio::task::JoinSet;

use super::network::MachineId;
use super::recorder::{measurement, violation};
use super::time::{Millis, SECOND, now, sleep};
use super::workload;
use super::world::{CLIENT_MACHINE, World};

const POLICIES: &str = r#"
policy.process = { limit = "1000000/min", durability = "process" }
policy.fsync = { limit = "1000000/min", durability = "fsync" }
"#;

const ROUND_TRIP: Millis = 40;

/// What a check may take besides its round trips between zones. Machines take turns of 1 ms, which
/// makes the client's own round trip and the one between zones each that much longer.
const SLACK: Millis = 3;

const CHECKS: u32 = 60;

/// How a client sends its checks.
#[derive(Debug, Clone, Copy)]
enum Load {
    /// Each check follows the response to the one before it.
    Lone,
    /// A check every 2 ms, which makes twenty per round trip.
    Pipelined,
    /// The same, with all checks for one key.
    HotKey,
}

/// A grant through any node takes one round trip, whatever its owner and the load.
pub(crate) fn one_round_trip() {
    let mut world = start();
    for node in world.machines() {
        for policy in ["process", "fsync"] {
            for load in [Load::Lone, Load::Pipelined, Load::HotKey] {
                expect_one_round_trip(&mut world, node, policy, load);
            }
        }
    }
}

fn start() -> World {
    let mut world = World::start(3, POLICIES, |options| {
        options.cluster.replicas = 3;
    });
    place_client(&world, 1);
    // The nodes' connections adapt to the distance.
    world.run_for(2 * SECOND);
    world
}

/// Puts each node into its own zone, and the client beside `node`.
fn place_client(world: &World, node: MachineId) {
    let mut zones: BTreeMap<_, _> = world.machines().into_iter().map(|id| (id, id)).collect();
    zones.insert(CLIENT_MACHINE, node);
    world.network().set_zones(zones, ROUND_TRIP / 2);
}

/// Sends checks through `node`, and expects the slowest of them to take one round trip.
fn expect_one_round_trip(world: &mut World, node: MachineId, policy: &'static str, load: Load) {
    place_client(world, node);
    let builder = world.client_of(&[node]).routing(Routing::Endpoints);
    world.run_task(async move {
        let client = builder.connect_lazy().expect("the options are valid");
        // One answer comes from the client's own zone. The grants are much slower, which the client
        // must not take for queueing. The first ones also open the connections between the nodes.
        drop(client.check("unknown", "key").await);
        for _ in 0..2 {
            latencies(&client, policy, Load::Pipelined).await;
        }

        let latencies = latencies(&client, policy, load).await;
        let slowest = latencies.into_iter().max().unwrap_or_default();
        let summary = format!(
            "node {node}, {policy}, {load:?}: at most {slowest} ms, with round trips of {ROUND_TRIP} ms"
        );
        let expected = ROUND_TRIP..=ROUND_TRIP + SLACK;
        if !expected.contains(&slowest) {
            violation("round trips between zones", &summary);
        }
        measurement(summary);
    });
}

/// Returns how long each of [`CHECKS`] grants has taken.
async fn latencies(client: &Client, policy: &'static str, load: Load) -> Vec<Millis> {
    let mut latencies = Vec::new();
    let mut checks = JoinSet::new();
    for number in 0..CHECKS {
        let client = client.clone();
        let key = match load {
            Load::Lone | Load::Pipelined => workload::key(number),
            Load::HotKey => workload::key(0),
        };
        let check = async move {
            let started = now();
            let result = client.check(policy, &key).await;
            if !result.as_ref().is_ok_and(|decision| decision.allowed) {
                violation("availability", format!("a check failed: {result:?}"));
            }
            now() - started
        };
        match load {
            Load::Lone => latencies.push(check.await),
            Load::Pipelined | Load::HotKey => {
                checks.spawn_local(check);
                sleep(2).await;
            }
        }
    }
    latencies.extend(checks.join_all().await);
    latencies
}
