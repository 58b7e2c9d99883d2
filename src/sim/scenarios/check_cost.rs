//! The packets and log writes that a replicated check takes, alone and under load.
//!
//! Times vary too much to be tested, so a check that has become dearer would go unnoticed. These
//! counts do not vary. If a change lowers one, lower its bound too.

use std::time::Duration;

use futures_util::future::join_all;
use ratelimit_client::Client;

use crate::recorder::{measurement, violation};
use crate::time::{SECOND, sleep};
use crate::world::World;

const POLICIES: &str = "[policy.load]\nlimit = \"1000000/min\"\n";

/// A closed loop, and the most that 100 of its checks may take.
#[derive(Debug, Clone, Copy)]
struct Load {
    clients: usize,
    callers_per_client: usize,
    checks_per_caller: usize,
    max_packets: u64,
    max_log_writes: u64,
}

impl Load {
    const fn checks(self) -> u64 {
        (self.clients * self.callers_per_client * self.checks_per_caller) as u64
    }
}

/// A request, two commits, two acknowledgements and a response, and one write on each replica. The
/// other packets are pings and QUIC's own acknowledgements.
const ALONE: Load = Load {
    clients: 1,
    callers_per_client: 1,
    checks_per_caller: 300,
    max_packets: 670,
    max_log_writes: 300,
};

const PIPELINED: Load = Load {
    clients: 6,
    callers_per_client: 48,
    checks_per_caller: 30,
    max_packets: 24,
    max_log_writes: 4,
};

pub(crate) fn run() {
    let mut world = World::start(3, POLICIES, |options| options.cluster.replicas = 3);
    for load in [ALONE, PIPELINED] {
        expect_cost(&mut world, load);
    }
}

fn expect_cost(world: &mut World, load: Load) {
    let builder = world.client().timeout(Duration::from_secs(2));
    let network = world.network().clone();
    let nodes = world.machines().into_iter();
    let engines: Vec<_> = nodes
        .filter_map(|id| Some(world.node(id)?.engine))
        .collect();
    let log_writes = move || -> u64 { engines.iter().map(|it| it.committer().commits()).sum() };

    world.run_task(async move {
        let connect = |_| {
            builder
                .clone()
                .connect_lazy()
                .expect("the options are valid")
        };
        let clients: Vec<_> = (0..load.clients).map(connect).collect();
        // This opens the connections to all nodes.
        send(&clients, load).await;
        sleep(SECOND).await;

        network.take_packet_counts();
        let writes_before = log_writes();
        send(&clients, load).await;
        let packets: u64 = network.take_packet_counts().values().sum();
        let packets = 100 * packets / load.checks();
        let writes = 100 * (log_writes() - writes_before) / load.checks();

        let summary =
            format!("100 checks take {packets} packets and {writes} log writes: {load:?}");
        if packets > load.max_packets || writes > load.max_log_writes {
            violation("cost", &summary);
        }
        measurement(summary);
    });
}

async fn send(clients: &[Client], load: Load) {
    let callers = clients
        .iter()
        .flat_map(|client| std::iter::repeat_n(client, load.callers_per_client));
    join_all(callers.map(|client| check_in_turn(client, load.checks_per_caller))).await;
}

async fn check_in_turn(client: &Client, checks: usize) {
    for _ in 0..checks {
        let key = rand::random_range(0..1000).to_string();
        let result = client.check("load", &key).await;
        if !result.as_ref().is_ok_and(|decision| decision.allowed) {
            violation("availability", format!("a check failed: {result:?}"));
        }
    }
}
