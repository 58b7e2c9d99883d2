//! Clients that use a change of the policies as soon as it has returned (C5).

use std::time::Duration;

use futures_util::future::join_all;
use rand::random_range;
use ratelimit_client::{Client, ClientBuilder, Error, KeyOverride, Routing, WireError};
use ratelimit_core::types::Slot;

use crate::hardware::network::{LinkQuality, MachineId};
use crate::machine::Crash;
use crate::recorder::violation;
use crate::time::{SECOND, now, sleep};
use crate::workloads::limit_types::choose;
use crate::workloads::windows::key;
use crate::world::{World, disconnect, reconnect};

const INVARIANT: &str = "C5: a change applies once it has returned";

const TIMEOUT: Duration = Duration::from_secs(5);

/// Each round lowers the limit of `api`, gives it another tier, and has another new policy.
fn policies(round: u64) -> String {
    let limit = api_limit(round);
    let mut lines = vec![format!("policy.api.limit = \"{limit}/min\"\n")];
    for added in 0..=round {
        lines.push(format!("policy.api.tier.tier-{added} = \"5/min\"\n"));
        lines.push(format!("policy.new-{added}.limit = \"1000/min\"\n"));
    }
    lines.concat()
}

const fn api_limit(round: u64) -> u64 {
    1000 - round
}

pub(crate) fn run(replicas: u8) {
    let mut world = World::start(5, &policies(0), move |options| {
        options.cluster.replicas = replicas;
    });
    world.environment().max_disk_latency.set(20);
    world.network().set_quality(LinkQuality {
        latency: 2,
        jitter: 5,
        ..LinkQuality::default()
    });

    for round in 1..=5 {
        use_at_once(&mut world, round);
    }
    miss_a_change_while_down(&mut world, 6);
    miss_a_change_while_cut_off(&mut world, 7);
}

/// Applies a change, and uses it through every node and through a client that routes by itself.
fn use_at_once(world: &mut World, round: u64) {
    let admin = world.client_of(&[choose(&world.machines())]);
    let mut builders = vec![world.client()];
    builders.extend(world.machines().into_iter().map(|id| client_at(world, id)));
    world.run_task(async move {
        let mut clients = Vec::new();
        for builder in builders {
            let connected = Box::pin(builder.timeout(TIMEOUT).connect()).await;
            clients.push(connected.expect("the nodes are up"));
        }

        apply(admin, round).await;
        for result in join_all(clients.iter().map(|client| use_change(client, round))).await {
            if let Err(error) = result {
                violation(INVARIANT, format!("in round {round}: {error}"));
            }
        }

        for client in &clients {
            let result = client.check("never-defined", "key").await;
            if !is_unknown_policy(&result) {
                violation(INVARIANT, format!("an unknown policy gets {result:?}"));
            }
        }
    });
}

async fn use_change(client: &Client, round: u64) -> Result<(), Error> {
    let new = &format!("new-{round}");
    let key = &key(random_range(0..1000));
    let customer = &format!("customer-{key}");
    let tier = KeyOverride::tier(format!("tier-{round}"));
    let (lowered, ..) = tokio::try_join!(
        client.check("api", key).into_future(),
        client.check(new, key).into_future(),
        client.reserve(new, key, 1).into_future(),
        client.usage(new, key).into_future(),
        client.set_override("api", customer, tier),
    )?;
    if lowered.limit != api_limit(round) {
        violation(INVARIANT, format!("in round {round}: {lowered:?}"));
    }
    Ok(())
}

fn miss_a_change_while_down(world: &mut World, round: u64) {
    let (late, others) = late_node_and_others(world);
    world.crash(late, Crash::Kill);
    world.run_task(apply(world.client_of(&others), round));
    world.start_node(late);
    expect_not_unknown(world, late, round);
    world.settle();
}

fn miss_a_change_while_cut_off(world: &mut World, round: u64) {
    let (late, others) = late_node_and_others(world);
    disconnect(world, late, &others);
    world.run_for(15 * SECOND);
    world.run_task(apply(world.client_of(&others), round));
    expect_not_unknown(world, late, round);
    reconnect(world, late, &others);
    expect_not_unknown(world, late, round);
    world.settle();
}

/// Keeps checking the new policy at a node that has missed it. The node may be unavailable.
fn expect_not_unknown(world: &mut World, id: MachineId, round: u64) {
    let builder = client_at(world, id);
    world.run_task(async move {
        let client = builder.connect_lazy().expect("the options are valid");
        let end = now() + 3 * SECOND;
        while now() < end {
            let result = client.check(&format!("new-{round}"), "key").await;
            if is_unknown_policy(&result) {
                violation(
                    INVARIANT,
                    format!("node {id} denies that round {round} exists"),
                );
            }
            sleep(5).await;
        }
    });
}

async fn apply(builder: ClientBuilder, round: u64) {
    let connected = Box::pin(builder.timeout(TIMEOUT).connect_admin()).await;
    let admin = connected.expect("the node is up");
    let applied = admin.apply_policies(&policies(round)).await;
    applied.expect("the catalog's slot is served");
}

/// The policies can be changed without the first of these.
fn late_node_and_others(world: &World) -> (MachineId, Vec<MachineId>) {
    let owner = world.owner(Slot::SYSTEM);
    let mut others = world.machines();
    let late = others.iter().position(|&id| Some(id) != owner);
    (others.remove(late.expect("there are five nodes")), others)
}

fn client_at(world: &World, id: MachineId) -> ClientBuilder {
    world.client_of(&[id]).routing(Routing::Endpoints)
}

const fn is_unknown_policy<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Refused(WireError::UnknownPolicy { .. })))
}
