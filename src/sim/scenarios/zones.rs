//! Nodes in three zones, where latency is the number of round trips between zones.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use ratelimit_client::{Check, Client, ClientBuilder, Routing};
use ratelimit_server::node::NodeOptions;
use tokio::task::JoinSet;

use crate::hardware::network::{MachineId, machine_at};
use crate::recorder::{measurement, violation};
use crate::time::{Millis, SECOND, now, sleep};
use crate::workloads::windows;
use crate::world::{CLIENT_MACHINE, World, disconnect, reconnect};

pub(crate) const ZONES: u8 = 3;

/// In a cluster of six, these two are the nodes of one zone. Each relays the other's checks.
pub(crate) const ENTRY: MachineId = 1;
pub(crate) const RELAY: MachineId = ENTRY + ZONES;

/// Those who talk to the relay: a node of its zone, a client, and an owner in another zone.
pub(crate) const RELAY_PEERS: [MachineId; 3] = [ENTRY, CLIENT_MACHINE, ENTRY + 1];

const POLICIES: &str = r#"
policy.process = { limit = "1000000/min", durability = "process" }
policy.fsync = { limit = "1000000/min", durability = "fsync" }
"#;

const ROUND_TRIP: Millis = 40;

/// What a check may take besides its round trips between zones. Machines take turns of 1 ms, which
/// adds that much to each of its three hops: to the first node, to the relay, and to the owner.
const SLACK: Millis = 4;

const ONE_ROUND_TRIP: RangeInclusive<Millis> = ROUND_TRIP..=ROUND_TRIP + SLACK;

const KEYS: u32 = 60;

/// How a client sends its checks.
#[derive(Debug, Clone, Copy)]
enum Load {
    /// Each of a few checks follows the response to the one before it.
    Lone,
    /// A check every 2 ms, which makes twenty per round trip.
    Pipelined,
    /// The same, with all checks for one key.
    HotKey,
    /// The same, with atomic checks of three keys each.
    Atomic,
}

pub(crate) const fn zone_of(id: MachineId) -> u8 {
    id % ZONES
}

/// Tells a node its zone.
pub(crate) fn assign_zone(options: &mut NodeOptions) {
    options.cluster.zone = format!("zone-{}", zone_of(machine_at(options.listen)));
}

/// Delays the packets between zones by `one_way`. The clients are in the zone of `clients_beside`.
pub(crate) fn delay_between_zones(world: &World, one_way: Millis, clients_beside: MachineId) {
    let mut zones: BTreeMap<_, _> = (0..=MachineId::MAX).map(|id| (id, zone_of(id))).collect();
    zones.insert(CLIENT_MACHINE, zone_of(clients_beside));
    world.network().set_zones(zones, one_way);
}

/// A grant takes one round trip, whatever its owner and the load. That holds through any node, and
/// for a client in any zone that has the default routing.
pub(crate) fn one_round_trip(nodes: u8) {
    let mut world = start(nodes);
    for node in world.machines() {
        delay_between_zones(&world, ROUND_TRIP / 2, node);
        let builder = client_through(&world, node);
        expect_one_round_trip(&mut world, format!("through node {node}"), builder);
    }
    for node in 1..=ZONES {
        delay_between_zones(&world, ROUND_TRIP / 2, node);
        let builder = world.client();
        expect_one_round_trip(&mut world, format!("from zone {}", zone_of(node)), builder);
    }
}

/// A relay that cannot reach one owner falls behind on its slots, although nobody fails over. Their
/// checks go straight to the owner until it has caught up.
pub(crate) fn relay_falls_behind() {
    let mut world = start(2 * ZONES);
    let builder = client_through(&world, ENTRY);
    expect_one_round_trip(&mut world, "before the cut".to_owned(), builder.clone());

    let key = relayed_keys(&world).pop().expect("the relay has replicas");
    let owner = world
        .owner(world.slot_of(&key))
        .expect("no machine is lost");
    disconnect(&world, RELAY, &[owner]);
    world.run_for(SECOND);
    let during_cut = builder.clone();
    world.run_task(async move {
        let client = during_cut.connect_lazy().expect("the options are valid");
        warm_up(&client).await;
        let slowest = slowest_grant(&client, "process", Load::Pipelined).await;
        let expected = 2 * ROUND_TRIP..=2 * (ROUND_TRIP + SLACK);
        expect_within("during the cut", slowest, &expected);
    });

    reconnect(&world, RELAY, &[owner]);
    world.run_for(5 * SECOND);
    world.settle();
    expect_one_round_trip(&mut world, "after the cut".to_owned(), builder);
}

/// Half of the packets between the relay and `peer` are lost. Apart from a few trials, checks go
/// straight to the owner until the link has recovered.
pub(crate) fn lossy_relay_link(peer: MachineId) {
    let mut world = start(ZONES + 1);
    let builder = if peer == CLIENT_MACHINE {
        world.client()
    } else {
        client_through(&world, ENTRY)
    };
    let keys = relayed_keys(&world);

    let network = world.network().clone();
    world.run_task(async move {
        let client = builder.connect_lazy().expect("the options are valid");
        warm_up(&client).await;

        network.set_link_loss(RELAY, peer, 0.5);
        steady_latencies(&client, &keys, 4 * SECOND).await;
        let latencies = steady_latencies(&client, &keys, 10 * SECOND).await;
        let is_late = |latency: &&Millis| **latency > 2 * (ROUND_TRIP + SLACK);
        let late = latencies.iter().filter(is_late).count();
        let summary = format!("{late} of {} checks were late or failed", latencies.len());
        if late > latencies.len() / 50 {
            violation("availability", &summary);
        }
        measurement(summary);

        network.set_link_loss(RELAY, peer, 0.0);
        sleep(16 * SECOND).await;
        steady_latencies(&client, &keys, 3 * SECOND).await;
        let slowest = slowest_grant(&client, "process", Load::Pipelined).await;
        expect_within("after the loss", slowest, &ONE_ROUND_TRIP);
    });
}

/// The checked keys of which the relay has a replica, but which another node owns.
fn relayed_keys(world: &World) -> Vec<String> {
    let relay = world.node_id(RELAY).expect("the node has started");
    let is_relayed = |key: &String| {
        let slot = world.chosen(world.slot_of(key));
        slot.is_some_and(|slot| slot.replicas.contains(relay) && slot.owner != relay)
    };
    (0..KEYS).map(windows::key).filter(is_relayed).collect()
}

/// Checks `keys` in turn for `span`. A check that is not granted has the latency [`Millis::MAX`].
async fn steady_latencies(client: &Client, keys: &[String], span: Millis) -> Vec<Millis> {
    let end = now() + span;
    let mut checks = JoinSet::new();
    for key in keys.iter().cycle().take_while(|_| now() < end) {
        let client = client.clone();
        let key = key.clone();
        checks.spawn_local(async move {
            let started = now();
            match client.check("process", &key).await {
                Ok(decision) if decision.allowed => now() - started,
                _ => Millis::MAX,
            }
        });
        sleep(10).await;
    }
    checks.join_all().await
}

fn start(nodes: u8) -> World {
    let mut world = World::start(nodes, POLICIES, |options| {
        options.cluster.replicas = 3;
        assign_zone(options);
    });
    delay_between_zones(&world, ROUND_TRIP / 2, ENTRY);
    // The nodes' connections adapt to the distance.
    world.run_for(2 * SECOND);
    world
}

fn client_through(world: &World, node: MachineId) -> ClientBuilder {
    world.client_of(&[node]).routing(Routing::Endpoints)
}

/// Expects the slowest grant of each policy and load to take one round trip.
fn expect_one_round_trip(world: &mut World, caller: String, builder: ClientBuilder) {
    world.run_task(async move {
        let client = builder.connect_lazy().expect("the options are valid");
        // A node answers this by itself. The grants are much slower, which the client must not take
        // for queueing.
        drop(client.check("unknown", "key").await);
        warm_up(&client).await;

        for policy in ["process", "fsync"] {
            for load in [Load::Lone, Load::Pipelined, Load::HotKey, Load::Atomic] {
                let slowest = slowest_grant(&client, policy, load).await;
                let what = format!("{caller}, {policy}, {load:?}");
                expect_within(&what, slowest, &ONE_ROUND_TRIP);
            }
        }
    });
}

/// Opens all connections, and lets the client measure its distances.
async fn warm_up(client: &Client) {
    for _ in 0..3 {
        slowest_grant(client, "process", Load::Pipelined).await;
        sleep(SECOND / 2).await;
    }
}

fn expect_within(what: &str, slowest: Millis, expected: &RangeInclusive<Millis>) {
    let summary = format!("{what}: at most {slowest} ms, with round trips of {ROUND_TRIP} ms");
    if !expected.contains(&slowest) {
        violation("round trips between zones", &summary);
    }
    measurement(summary);
}

async fn slowest_grant(client: &Client, policy: &'static str, load: Load) -> Millis {
    let mut latencies = Vec::new();
    let mut pipelined = JoinSet::new();
    for number in 0..KEYS {
        let keys = match load {
            Load::Lone if number % 6 != 0 => continue,
            Load::Lone | Load::Pipelined => vec![number],
            Load::HotKey => vec![0],
            Load::Atomic => (number..number + 3).map(|next| next % KEYS).collect(),
        };
        let grant = time_grant(client.clone(), policy, keys);
        if let Load::Lone = load {
            latencies.push(grant.await);
        } else {
            pipelined.spawn_local(grant);
            sleep(2).await;
        }
    }
    latencies.extend(pipelined.join_all().await);
    latencies.into_iter().max().unwrap_or_default()
}

/// Checks one key, or several atomically, and returns how long that has taken.
async fn time_grant(client: Client, policy: &'static str, keys: Vec<u32>) -> Millis {
    let keys: Vec<_> = keys.into_iter().map(windows::key).collect();
    let started = now();
    let is_allowed = if let [key] = keys.as_slice() {
        let result = client.check(policy, key).await;
        result.map(|decision| decision.allowed)
    } else {
        let checks = keys.iter().map(|key| Check::new(policy, key));
        let result = client.check_all(checks).await;
        result.map(|decision| decision.allowed)
    };
    if !matches!(is_allowed, Ok(true)) {
        violation("availability", format!("a check failed: {is_allowed:?}"));
    }
    now() - started
}
