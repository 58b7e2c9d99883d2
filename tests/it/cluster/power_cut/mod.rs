//! Nodes on ext4 lose power under load. `tools/test --slow power-cut` runs these tests, and
//! installs the programs that they need.

mod in_sync;
mod losses;
mod margins;

use std::time::Duration;

use distributed_rate_limiter::Client;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use self::losses::Losses;
use super::{SHORT_TIMEOUT, connect, random, wait_for_decisions};
use crate::support::{Cluster, History, Load, Storage, Workload};

/// The first policies have no settings, and the others are named after their durability. No key
/// reaches its limit, and no grant expires before it is looked for.
const POLICIES: &str = "\
[policy.quota]
limit = \"1000/calendar-year\"
[policy.plan]
limits = [\"100000/s\", \"1000000/calendar-year\"]
[policy.window]
limit = \"1000/day\"
[policy.minute]
limit = \"1000/min\"
[policy.fsync]
limit = \"1000/day\"
durability = \"fsync\"
[policy.process]
limit = \"1000/day\"
durability = \"process\"
[policy.none]
limit = \"1000/day\"
durability = \"none\"
";

const ALL_POLICIES: &[&str] = &["fsync", "process", "none"];

/// A sync for one `fsync` grant also saves all earlier grants. Only a load without that policy
/// leaves much for a power cut to take.
const UNSYNCED_POLICIES: &[&str] = &["process", "none"];

/// Background syncs can make up for a missing one, so the periodic sync is as rare as it can be.
/// A busy node still syncs every second, to store its clock. Checkpoints are frequent enough that
/// a cut may interrupt one.
const SETTINGS: &str = "\
[storage]
sync_interval = \"1min\"
checkpoint_interval = \"2s\"
";

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

const NODES: [usize; 3] = [0, 1, 2];

/// How often all nodes lose power in a test. One cut proves little: it takes nothing if it comes
/// right after a background sync at some node. On a starved machine, every other cut does.
const CUTS: usize = 5;

/// Nodes that all hold every slot, each on its own ext4 file system.
struct Rack {
    cluster: Cluster,
    random: StdRng,
}

impl Rack {
    async fn start(test: &str) -> Self {
        Self::with_nodes(test, NODES.len()).await
    }

    async fn with_nodes(test: &str, nodes: usize) -> Self {
        let replicas = u8::try_from(nodes).unwrap();
        let storage = Storage::Ext4 { mib: 1024 };
        let rack = Self {
            cluster: Cluster::launch(nodes, replicas, storage, POLICIES, SETTINGS).await,
            random: random(test),
        };
        rack.wait_until_recovered().await;
        rack
    }

    async fn client(&self) -> Client {
        let builder = self.cluster.client_with_endpoints(&self.cluster.running());
        connect(builder.timeout(SHORT_TIMEOUT)).await
    }

    /// Starts a load, and waits until it is under way.
    async fn start_load(&mut self, policies: &'static [&'static str]) -> Load {
        let workload = Workload {
            policies,
            // In effect, each check has a key of its own. See `Losses` for the reason.
            keys: u32::MAX,
            hot: 0,
            tasks: 8,
            pause: Duration::from_millis(30),
        };
        let load = Load::start(&self.client().await, &workload, self.random.random());
        wait_for_decisions(&load, 1_000).await;
        load
    }

    /// Cuts the power of `nodes` under load, at a random point between two checkpoints.
    async fn cut_power(&mut self, nodes: &[usize], policies: &'static [&'static str]) -> History {
        let load = self.start_load(policies).await;
        sleep(CHECKPOINT_INTERVAL.mul_f64(self.random.random())).await;
        self.cluster.cut_power(nodes);
        if !self.cluster.running().is_empty() {
            // The others fail over, and go on granting.
            wait_for_decisions(&load, 500).await;
        }
        load.stop().await
    }

    /// Starts `nodes` with their usual command, and asserts that they use the data that they have.
    async fn restore_power(&mut self, nodes: &[usize]) {
        for &index in nodes {
            self.cluster.spawn(index);
        }
        for &index in nodes {
            self.cluster.node_mut(index).wait_serving();
            let log = self.cluster.node(index).log();
            assert!(log.contains("possible power loss"), "node {index}");

            // A node that finds damage starts afresh and copies from its peers, which would hide it.
            let status = self.cluster.admin(index).await.status().await.unwrap();
            assert!(status.boot_counter > 1, "node {index} set its data aside");
        }
    }

    /// Waits until each node has its share of the slots, and all replicas are in sync.
    async fn wait_until_recovered(&self) {
        self.cluster.wait_balanced().await;
        self.cluster.wait_in_sync().await;
        for (index, status) in self.cluster.statuses().await {
            assert_eq!(status.lost_slots, 0, "node {index}");
            assert_eq!(status.quarantined_slots, 0, "node {index}");
            assert_eq!(status.quarantined_keys, 0, "node {index}");
        }
    }

    /// Counts the grants of `histories` that the running nodes have lost, and prints the result.
    async fn count_losses(&self, when: &str, histories: &[&History]) -> Losses {
        let losses = Losses::count(&self.client().await, histories).await;
        println!("{when}: {losses}");
        losses
    }

    /// Cuts the power of all nodes under load, and restores it.
    async fn black_out(&mut self, policies: &'static [&'static str]) -> Losses {
        let nodes = self.cluster.running();
        let history = self.cut_power(&nodes, policies).await;
        self.restore_power(&nodes).await;
        self.wait_until_recovered().await;
        self.count_losses("all nodes lost power", &[&history]).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow power-cut)"]
async fn when_one_node_loses_power_no_grant_is_lost() {
    let mut rack = Rack::start("when_one_node_loses_power").await;
    for (index, policies) in [
        (0, UNSYNCED_POLICIES),
        (1, ALL_POLICIES),
        (2, UNSYNCED_POLICIES),
    ] {
        let cut = rack.cut_power(&[index], policies).await;
        let when = format!("node {index} has no power");
        rack.count_losses(&when, &[&cut])
            .await
            .assert_nothing_lost();

        // The node takes its slots back, and its truncated copies must not replace complete ones.
        let load = rack.start_load(policies).await;
        rack.restore_power(&[index]).await;
        rack.wait_until_recovered().await;
        let recovery = load.stop().await;
        let when = format!("node {index} is back");
        let losses = rack.count_losses(&when, &[&cut, &recovery]).await;
        losses.assert_nothing_lost();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow power-cut)"]
async fn when_all_nodes_lose_power_no_fsync_grant_is_lost() {
    let mut rack = Rack::start("when_all_nodes_lose_power_no_fsync").await;
    for _ in 0..CUTS {
        let losses = rack.black_out(ALL_POLICIES).await;
        assert_eq!(losses.lost("fsync"), 0, "{losses}");
    }
}

async fn assert_defaults_lose_nothing(nodes: usize) {
    let mut rack = Rack::with_nodes("assert_defaults_lose_nothing", nodes).await;
    for _ in 0..CUTS {
        let losses = rack.black_out(&["quota", "window"]).await;
        losses.assert_nothing_lost();
    }

    // These grants are not synced, so no key that had one may pass before its window is over.
    let nodes = rack.cluster.running();
    let history = rack.cut_power(&nodes, &["minute"]).await;
    rack.restore_power(&nodes).await;
    rack.wait_until_recovered().await;
    let client = rack.client().await;
    for (policy, key) in history.granted.keys().take(100) {
        let error = client.check(policy, key).await.expect_err(key);
        assert!(error.to_string().contains("quarantined"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow power-cut)"]
async fn a_single_node_loses_nothing_under_a_policy_without_settings() {
    assert_defaults_lose_nothing(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow power-cut)"]
async fn three_nodes_lose_nothing_under_a_policy_without_settings() {
    assert_defaults_lose_nothing(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow power-cut)"]
async fn a_volume_that_is_mounted_again_costs_a_quarantine_and_a_kill_does_not() {
    let mut rack = Rack::with_nodes("a_volume_that_is_mounted_again", 1).await;
    rack.cluster.kill(0);
    rack.cluster.restart(0);
    rack.wait_until_recovered().await;
    let client = rack.client().await;
    let spent = client.check("minute", "ada").cost(1000).await.unwrap();
    assert!(spent.allowed);

    rack.cluster.detach_volume(0);
    rack.cluster.restart(0);
    rack.wait_until_recovered().await;
    let error = rack
        .client()
        .await
        .check("minute", "ada")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("quarantined"), "{error}");
}

/// Shows that the other tests can fail: the same cuts take what was not synced, and it is noticed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow power-cut)"]
async fn when_all_nodes_lose_power_grants_without_fsync_are_lost() {
    const MAX_CUTS: usize = 4 * CUTS;

    let mut rack = Rack::start("when_all_nodes_lose_power_grants_without").await;
    let mut lost = 0;
    for cut in 1..=MAX_CUTS {
        let losses = rack.black_out(UNSYNCED_POLICIES).await;
        lost += losses.lost("process");
        if lost > 0 && cut >= CUTS {
            break;
        }
    }
    assert!(lost > 0, "{MAX_CUTS} cuts spared all unsynced writes");
}
