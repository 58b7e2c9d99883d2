//! Upgrades and rollbacks between the binaries of the previous release and today's.
//!
//! `tools/test --slow upgrade` builds the old ones, and names them in `RATELIMIT_PREVIOUS_BINARIES`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use distributed_rate_limiter::overrides::OverridePatch;
use distributed_rate_limiter::{Client, KeyOverride};
use ratelimit_core::types::ClusterVersion;

use super::{
    assert_limits_reached, assert_no_errors, connect, policies, random, verify_limits,
    wait_for_decisions, workload,
};
use crate::support::{
    Binaries, Cluster, History, Load, Machine, Node, Sandbox, Workload, eventually, free_address,
    until_available,
};

/// A policy whose keys all have an override. Without it, they would be denied almost at once.
const PLANS: &str = "[policy.plan]\nlimit = \"1/day\"\n";

/// It is never reached, so that every phase of the upgrade has grants to lose.
const PLAN_PERMITS: u64 = 1_000_000;

/// What a client and an operator do. Each command can be repeated, and must succeed.
const COMMANDS: [&str; 11] = [
    "override set plan visitor --limit 1000/day",
    "check plan visitor --wait 1min",
    "check plan visitor long visitor",
    "reservation reserve plan visitor",
    "usage plan visitor",
    "inspect plan visitor",
    "override list",
    "reset plan visitor",
    "policy list",
    "policy history",
    "ring",
];

fn previous_release() -> Binaries {
    let directory = env::var_os("RATELIMIT_PREVIOUS_BINARIES");
    Binaries::in_directory(Path::new(
        &directory.expect("run `tools/test --slow upgrade`"),
    ))
}

fn ctl(cluster: &Cluster, command: &str) -> Result<String, String> {
    let arguments: Vec<_> = command.split(' ').collect();
    match cluster.ctl(0, &arguments) {
        (Some(0), printed) => Ok(printed),
        (_, printed) => Err(printed),
    }
}

fn assert_commands_work(cluster: &Cluster) {
    for command in COMMANDS {
        ctl(cluster, command).expect(command);
    }
    eventually("the cluster is healthy", || ctl(cluster, "status").is_ok());
}

/// Restarts `nodes` one by one, with the binaries that the cluster now uses.
async fn roll(cluster: &mut Cluster, nodes: &[usize], load: &Load) {
    for &node in nodes {
        cluster.node_mut(node).stop();
        wait_for_decisions(load, 500).await;
        cluster.restart(node);
        cluster.wait_balanced().await;
        cluster.wait_in_sync().await;
        wait_for_decisions(load, 1_000).await;
        assert_commands_work(cluster);
    }
}

async fn assert_versions(cluster: &Cluster, active: ClusterVersion, supported: ClusterVersion) {
    for (node, status) in cluster.statuses().await {
        assert_eq!(status.cluster_version, active, "node {node}");
        assert_eq!(status.supported_version, supported, "node {node}");
    }
}

/// Gives each key of a load an override, and starts that load.
async fn start_load_on_plans(admin: &Client) -> Load {
    let workload = Workload {
        policies: &["plan"],
        keys: 100,
        tasks: 2,
        ..workload()
    };
    let limits = format!("{PLAN_PERMITS}/day, 1000/s burst 100000");
    let plan = KeyOverride::limits(limits.parse().unwrap());
    for number in 0..workload.keys {
        let key = format!("key-{number}");
        admin
            .set_override("plan", &key, OverridePatch::replace(plan.clone()))
            .await
            .unwrap();
    }
    Load::start(admin, &workload, 1)
}

async fn assert_plans_are_intact(client: &Client, history: &History) {
    for ((policy, key), grants) in &history.granted {
        let granted: u64 = grants.iter().map(|grant| grant.cost).sum();
        let usage = until_available(async || client.usage(policy, key).await).await;
        assert_eq!(usage.limits[0].limit, PLAN_PERMITS, "{key}");
        assert!(
            usage.limits[0].used >= granted,
            "{key}: {granted}, {usage:?}"
        );
    }
}

/// All files below `directory`.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(contents(&path));
        } else {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

fn assert_refuses_to_start(cluster: &mut Cluster, node: usize) {
    let before = contents(&cluster.data(node));
    cluster.spawn(node);
    assert_ne!(cluster.node_mut(node).wait(), Some(0));
    let log = cluster.node(node).log().wait_for_end();
    assert!(log.contains("cluster version"), "{log}");
    let after = contents(&cluster.data(node));
    assert!(after == before, "the data directory has changed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow upgrade)"]
async fn three_nodes_under_load_go_up_back_and_up_again_and_are_finalized() {
    let old = previous_release();
    let new = Binaries::current();
    let new_version = ClusterVersion::NEWEST;
    let mut cluster = Cluster::prepare(3, &(policies() + PLANS));
    cluster.use_binaries(&old);
    for node in 0..3 {
        cluster.spawn(node);
    }
    ctl(&cluster, "cluster init").unwrap();
    cluster.wait_balanced().await;
    cluster.wait_in_sync().await;

    // Not every release has a new cluster version.
    let (_, status) = cluster.statuses().await.remove(0);
    let old_version = status.supported_version;
    let has_new_version = new_version > old_version;
    let printed = ctl(&cluster, "cluster finalize --yes").unwrap();
    assert!(printed.contains("nothing to finalize"), "{printed}");

    let client = connect(cluster.client()).await;
    let plan_load = start_load_on_plans(&cluster.client_as_admin().await).await;
    let load = super::load(&client, &mut random("cluster::upgrade"));

    // Up. One old node is enough to prevent finalizing.
    cluster.use_binaries(&new);
    roll(&mut cluster, &[0, 1], &load).await;
    if has_new_version {
        let refusal = ctl(&cluster, "cluster finalize --yes").unwrap_err();
        let old_node = cluster.address(2).to_string();
        assert!(refusal.contains(&old_node), "{refusal}");
    }
    roll(&mut cluster, &[2], &load).await;
    assert_versions(&cluster, old_version, new_version).await;

    // Back.
    cluster.use_binaries(&old);
    roll(&mut cluster, &[2, 1, 0], &load).await;
    assert_versions(&cluster, old_version, old_version).await;

    // Up for good. Another round of restarts makes the nodes read what the new version writes.
    cluster.use_binaries(&new);
    roll(&mut cluster, &[0, 1, 2], &load).await;
    ctl(&cluster, "cluster finalize --yes").unwrap();
    wait_for_decisions(&load, 1_000).await;
    roll(&mut cluster, &[0, 1, 2], &load).await;
    assert_versions(&cluster, new_version, new_version).await;

    let plan_history = plan_load.stop().await;
    assert_no_errors(&plan_history);
    assert_eq!(plan_history.denied, 0, "an override was missing");
    let history = verify_limits(load).await;
    assert_no_errors(&history);
    assert_limits_reached(&history);

    // The old client still works, but the old server does not.
    cluster.use_binaries(&old);
    assert_commands_work(&cluster);
    cluster.kill(2);
    if has_new_version {
        assert_refuses_to_start(&mut cluster, 2);
    }

    // The replicas of the killed node have all of its overrides and grants.
    assert_plans_are_intact(&client, &plan_history).await;
}

const SINGLE_NODE_POLICIES: &str = r#"
policy.quota = { limit = "100/calendar-year", tier.pro = "500/calendar-year" }
policy.window.limit = "100/day"
"#;

/// Starts the node of `sandbox` with the `ratelimitd` of `release`.
fn start(release: &Binaries, sandbox: &Sandbox, machine: &Machine) -> Node {
    let usual = sandbox.non_following_command(free_address(Ipv4Addr::LOCALHOST.into()));
    let mut command = Command::new(&release.ratelimitd);
    command.args(usual.get_args());
    machine.attach(&mut command);
    Node::start(command)
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Gives `customer` a plan, a block and some usage.
async fn store_customer(admin: &Client, customer: &str) {
    let plan = KeyOverride::tier("pro");
    admin.set_override("quota", customer, plan).await.unwrap();
    for policy in ["quota", "window"] {
        assert!(admin.check(policy, customer).cost(7).await.unwrap().allowed);
    }
    let block = KeyOverride::blocked();
    admin.set_override("window", customer, block).await.unwrap();
}

async fn assert_customers(admin: &Client, customers: &[&str]) {
    for customer in customers {
        for (policy, limit) in [("quota", 500), ("window", 100)] {
            let usage = until_available(async || admin.usage(policy, customer).await).await;
            assert_eq!(usage.limits[0].limit, limit, "{policy} {customer}");
            assert_eq!(usage.limits[0].used, 7, "{policy} {customer}");
        }
        assert!(!admin.peek("window", customer).await.unwrap().allowed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release (tools/test --slow upgrade)"]
async fn a_single_nodes_data_and_backups_go_up_and_back() {
    let old = previous_release();
    let new = Binaries::current();
    let sandbox = Sandbox::new(SINGLE_NODE_POLICIES);
    let mut machine = Machine::new();
    let backups = tempfile::tempdir().unwrap();

    let customers = ["ada", "bob", "cy"];
    for (turn, (release, other)) in [(&old, &new), (&new, &old), (&old, &new)]
        .into_iter()
        .enumerate()
    {
        let mut node = start(release, &sandbox, &machine);
        let admin = sandbox.client_as_admin(&node).await;
        store_customer(&admin, customers[turn]).await;
        assert_customers(&admin, &customers[..=turn]).await;

        let backup = backups.path().join(customers[turn]);
        run(Command::new(&release.ratelimitctl)
            .env("RATELIMIT_ENDPOINTS", node.address().to_string())
            .env("RATELIMIT_CERTS", sandbox.certs())
            .arg("backup")
            .arg(&backup));
        // Until it is finalized, the new release must not record this in the new format.
        machine.fail(&mut node, sandbox.data());

        let restored = Sandbox::new(SINGLE_NODE_POLICIES);
        run(Command::new(&other.ratelimitctl)
            .args(["restore", "--accept-stale-usage", "--data-dir"])
            .args([restored.data(), &backup]));
        let spare_machine = Machine::new();
        let node = start(other, &restored, &spare_machine);
        let admin = restored.client_as_admin(&node).await;
        assert_customers(&admin, &customers[..=turn]).await;
    }
}
