//! A rolling upgrade from the real binaries of the previous cluster version.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use distributed_rate_limiter::{Client, KeyOverride, OverridePatch};
use ratelimit_core::types::ClusterVersion;

use super::{
    assert_limits_reached, assert_no_errors, policies, random, verify_limits, wait_for_decisions,
    workload,
};
use crate::support::{
    Cluster, HANG_TIMEOUT, History, Load, Workload, eventually, files, until_available,
};

const PREVIOUS: ClusterVersion = ClusterVersion(ClusterVersion::NEWEST.0 - 1);

/// A policy whose keys all have an override. Without it, they would be denied almost at once.
const PLANS: &str = "[policy.plan]\nlimit = \"1/day\"\n";

/// It is never reached, so that every phase of the upgrade has grants to lose.
const PLAN_PERMITS: u64 = 1_000_000;

/// What a client and an operator do. Each command can be repeated, and must succeed.
const COMMANDS: [&str; 9] = [
    "check plan visitor --wait 1min",
    "check plan visitor long visitor",
    "reservation reserve plan visitor",
    "usage plan visitor",
    "inspect plan visitor",
    "override list",
    "reset plan visitor",
    "policy history",
    "ring",
];

/// What the new release refuses until version 2 is finalized.
const NEW_COMMANDS: [&str; 2] = [
    "override set plan visitor --limit 1000/day",
    "check plan visitor long visitor --wait 1min",
];

fn previous_binaries() -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/build-previous");
    let output = Command::new(script)
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    assert!(output.status.success());
    String::from_utf8(output.stdout).unwrap().trim().into()
}

fn ctl(cluster: &Cluster, command: &str) -> Result<String, String> {
    let arguments: Vec<_> = command.split(' ').collect();
    match cluster.ctl(0, &arguments) {
        (Some(0), printed) => Ok(printed),
        (_, printed) => Err(printed),
    }
}

fn assert_commands_work(cluster: &Cluster) {
    // The binaries of cluster version 1 have other names for two of the commands.
    let has_old_names = ctl(cluster, "reservation --help").is_err();
    let spell = |command: &'static str| match command {
        "status" if has_old_names => "cluster status",
        _ if has_old_names => command.trim_start_matches("reservation "),
        _ => command,
    };

    // This is what the refusal of `override set` advises.
    let file = tempfile::NamedTempFile::new().unwrap();
    let line = r#"{"policy": "plan", "key": "visitor", "limits": ["1000/day"]}"#;
    fs::write(&file, line).unwrap();
    let import = format!("override import {}", file.path().display());
    ctl(cluster, &import).unwrap();

    for command in COMMANDS.map(spell) {
        ctl(cluster, command).expect(command);
    }
    eventually("the cluster is healthy", || {
        ctl(cluster, spell("status")).is_ok()
    });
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
    // Version 1 has no patches, and must not replace the plan instead.
    let zone = KeyOverride::default().timezone("Asia/Tokyo");
    admin.set_override("plan", "key-0", zone).await.unwrap_err();
    let range = admin.set_override("plan", "10.0.0.0/8", KeyOverride::blocked());
    range.await.unwrap_err();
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

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| (path.clone(), fs::read(path).unwrap());
    files(directory).into_iter().map(read).collect()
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
async fn three_nodes_under_load_go_up_back_and_up_again_and_are_finalized() {
    let previous = previous_binaries();
    let mut cluster = Cluster::prepare(3, &(policies() + PLANS));
    cluster.use_binaries(&previous);
    for node in 0..3 {
        cluster.spawn(node);
    }
    ctl(&cluster, "cluster init").unwrap();
    cluster.wait_balanced().await;
    cluster.wait_in_sync().await;

    let client = cluster.client().timeout(HANG_TIMEOUT).connect();
    let client = client.await.unwrap();
    let plan_load = start_load_on_plans(&cluster.client_as_admin().await).await;
    let load = super::load(&client, &mut random("cluster::upgrade"));

    // Up. One old node is enough to prevent finalizing.
    cluster.use_current_binaries();
    roll(&mut cluster, &[0, 1], &load).await;
    let refusal = ctl(&cluster, "cluster finalize --yes").unwrap_err();
    let old_node = cluster.address(2).to_string();
    assert!(refusal.contains(&old_node), "{refusal}");
    roll(&mut cluster, &[2], &load).await;
    assert_versions(&cluster, PREVIOUS, ClusterVersion::NEWEST).await;

    // Back.
    cluster.use_binaries(&previous);
    roll(&mut cluster, &[2, 1, 0], &load).await;
    assert_versions(&cluster, PREVIOUS, PREVIOUS).await;

    // Up for good. Another round of restarts makes the nodes read what the new version writes.
    cluster.use_current_binaries();
    roll(&mut cluster, &[0, 1, 2], &load).await;
    for command in NEW_COMMANDS {
        let refusal = ctl(&cluster, command).unwrap_err();
        assert!(refusal.contains("cluster finalize"), "{refusal}");
    }
    ctl(&cluster, "cluster finalize --yes").unwrap();
    wait_for_decisions(&load, 1_000).await;
    for command in NEW_COMMANDS {
        eventually(command, || ctl(&cluster, command).is_ok());
    }
    roll(&mut cluster, &[0, 1, 2], &load).await;
    assert_versions(&cluster, ClusterVersion::NEWEST, ClusterVersion::NEWEST).await;

    let plan_history = plan_load.stop().await;
    assert_no_errors(&plan_history);
    assert_eq!(plan_history.denied, 0, "an override was missing");
    let history = verify_limits(load).await;
    assert_no_errors(&history);
    assert_limits_reached(&history);

    // The old client still works, but the old server does not.
    cluster.use_binaries(&previous);
    assert_commands_work(&cluster);
    ctl(&cluster, "override set plan visitor --limit 1000/day").unwrap();
    cluster.kill(2);
    assert_refuses_to_start(&mut cluster, 2);

    // The replicas of the killed node have all of its overrides and grants.
    assert_plans_are_intact(&client, &plan_history).await;
}
