//! Nodes whose data directory was wiped, damaged or restored replace themselves.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use distributed_rate_limiter::Client;

use super::{connect, policies};
use crate::layout::root;
use crate::support::http::get;
use crate::support::{Cluster, eventually, ratelimitctl, set_format};

const KEYS: usize = 12;

async fn grant_once_per_key(client: &Client) {
    for n in 0..KEYS {
        let decision = client.check("long", &format!("key-{n}")).await.unwrap();
        assert!(decision.allowed);
    }
}

/// Starts three nodes with three replicas. Without keys, slots move much faster.
async fn empty_cluster() -> Cluster {
    let cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    cluster
}

/// Like [`empty_cluster`], and grants one permit per key.
async fn counted_cluster() -> Cluster {
    let cluster = empty_cluster().await;
    grant_once_per_key(&connect(cluster.client()).await).await;
    cluster
}

/// Waits until node 2 has replaced its old identity, and asserts that each key has `used` permits.
async fn assert_replaced(cluster: &Cluster, used: u64) {
    let log = cluster.node(2).log();
    let replaced = log.wait_for("replaced the node that had this address");
    assert!(replaced.is_some(), "{}", log.snapshot());
    eventually("the cluster is healthy", || {
        cluster.ctl(0, &["status"]).0 == Some(0)
    });
    assert_usage(cluster, used).await;
    assert_no_needless_advice(cluster);
}

/// A node that rebuilds itself is an ordinary event, so no log may ask for a repair by hand.
fn assert_no_needless_advice(cluster: &Cluster) {
    for index in cluster.running() {
        let log = cluster.node(index).log().snapshot();
        for phrase in [
            "`certs`",
            "was copied",
            "was removed",
            "rejected this node",
            "set its --advertise",
        ] {
            assert!(
                !log.contains(phrase),
                "node {index} says `{phrase}`:\n{log}"
            );
        }
    }
}

async fn assert_usage(cluster: &Cluster, used: u64) {
    let client = connect(cluster.client()).await;
    for n in 0..KEYS {
        let decision = client.peek("long", &format!("key-{n}")).await.unwrap();
        assert_eq!(decision.limit - decision.remaining, used, "key-{n}");
    }
}

/// Starts node 2, and asserts that it exits because of `reason` and sets nothing aside.
fn assert_stops_in_place(cluster: &mut Cluster, reason: &str) {
    cluster.spawn(2);
    assert_eq!(cluster.node_mut(2).wait(), Some(1));
    let log = cluster.node(2).log().wait_for_end();
    assert!(log.contains(reason), "{log}");
    // On a full or read-only disk, an attempt to set the directory aside leaves no other trace.
    assert!(!log.contains("asking the cluster"), "{log}");
    let data = cluster.data(2);
    assert!(data.join("database/CURRENT").exists());
    assert!(!data.join("set-aside").exists());
}

/// The largest database file whose name contains `part`.
fn largest_file(data: &Path, part: &str) -> PathBuf {
    let files = fs::read_dir(data.join("database"))
        .unwrap()
        .map(Result::unwrap);
    let matching = files.filter(|file| file.file_name().to_string_lossy().contains(part));
    let largest = matching.max_by_key(|file| file.metadata().unwrap().len());
    largest.unwrap().path()
}

/// Flips a bit in the middle of the largest database file whose name contains `part`.
fn damage(data: &Path, part: &str) {
    let path = largest_file(data, part);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_directory_with_a_truncated_file_is_set_aside_and_rebuilt_from_peers() {
    let mut cluster = counted_cluster().await;
    cluster.kill(2);
    let data = cluster.data(2);
    let path = largest_file(&data, ".sst");
    let bytes = fs::read(&path).unwrap();
    fs::write(&path, &bytes[..bytes.len() / 2]).unwrap();
    cluster.restart(2);
    assert_replaced(&cluster, 1).await;
    assert!(data.join("set-aside/1/database/CURRENT").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn an_unknown_format_stops_the_node_and_leaves_its_directory_in_place() {
    let mut cluster = empty_cluster().await;
    cluster.kill(2);
    set_format(&cluster.data(2), 999);
    assert_stops_in_place(&mut cluster, "requires cluster version 999,");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root (tools/test --all)"]
async fn a_full_or_read_only_disk_stops_the_node_and_leaves_its_directory_in_place() {
    let mut cluster = Cluster::start_on_disks(3, 3, 64, &policies()).await;
    cluster.wait_in_sync().await;
    let identity = cluster.admin(2).await.ring().await.unwrap().node;

    // After a kill, the next start could reclaim the space that was preallocated for the WAL.
    cluster.node_mut(2).stop();
    cluster.disk(2).unwrap().fill(0);
    assert_stops_in_place(&mut cluster, "is full; free some space");

    cluster.disk(2).unwrap().free_space();
    cluster.restart(2);
    cluster.wait_in_sync().await;
    assert_eq!(cluster.admin(2).await.ring().await.unwrap().node, identity);

    cluster.kill(2);
    cluster.disk(2).unwrap().make_read_only();
    assert_stops_in_place(&mut cluster, "cannot be written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_damaged_directory_stays_in_place_while_the_others_have_no_quorum() {
    let mut cluster = empty_cluster().await;
    cluster.kill(1);
    cluster.kill(2);
    // A restart makes node 0 forget its connections at once.
    cluster.kill(0);
    cluster.restart(0);
    let data = cluster.data(2);
    damage(&data, "MANIFEST");
    cluster.spawn(2);
    let waits = cluster.node(2).log().wait_for("damaged, waiting");
    assert!(waits.is_some() && !data.join("set-aside").exists());
    let cause = format!("{} is down.", cluster.address(1));
    let status = wait_for_status(&cluster, &cause);
    let steps: Vec<_> = status.lines().skip(1).map(str::trim).collect();
    assert!(steps[0].starts_with("Start the node if"), "{status}");
    let (_, page) = steps[1].split_once("snapshot, first follow ").unwrap();
    let (page, _) = page.split_once(", or").unwrap();
    // A program that was built elsewhere cannot find this clone's manual.
    if ratelimitctl().starts_with(root()) {
        assert_eq!(
            root().join("src/docs/runbooks/restored-disk.md"),
            Path::new(page)
        );
    }
    cluster.restart(1);
    assert_replaced(&cluster, 0).await;
}

/// Runs the commands that `status` advises.
fn run_commands(cluster: &Cluster, status: &str) {
    // Every other part of the advice is between backticks.
    let advice = first_advice(status);
    let commands = advice.split('`').skip(1).step_by(2);
    for command in commands {
        let args: Vec<_> = command.split(' ').skip(1).chain(["--yes"]).collect();
        eventually(command, || cluster.ctl(0, &args).0 == Some(0));
    }
}

async fn resume_after_loss(cluster: &Cluster) {
    cluster.wait_in_sync().await;
    wait_for_status(cluster, "acknowledge-loss");
    eventually("the cluster is healthy", || {
        cluster.ctl(0, &["cluster", "acknowledge-loss", "--resume", "--yes"]);
        cluster.ctl(0, &["status"]).0 == Some(0)
    });
}

/// Copies the data directory of a running node, and returns the path of the copy.
fn take_snapshot(cluster: &mut Cluster, index: usize) -> PathBuf {
    let data = cluster.data(index);
    let snapshot = data.with_extension("snapshot");
    cluster.node_mut(index).signal("STOP");
    let copied = Command::new("cp")
        .arg("-a")
        .args([&data, &snapshot])
        .status();
    assert!(copied.unwrap().success());
    cluster.node_mut(index).signal("CONT");
    snapshot
}

/// The first problem that `status` has printed, with the steps below it.
fn first_advice(status: &str) -> String {
    let joined = status.replace("\n  ", " ");
    joined.lines().next().unwrap().to_owned()
}

/// Waits until `status` prints `text`, and returns all that it prints.
fn wait_for_status(cluster: &Cluster, text: &str) -> String {
    let mut printed = String::new();
    eventually(&format!("the status says `{text}`"), || {
        (_, printed) = cluster.ctl(0, &["status"]);
        printed.contains(text)
    });
    printed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn two_damaged_nodes_say_why_they_wait_and_the_advice_brings_them_back() {
    let mut cluster = counted_cluster().await;
    cluster.wait_stored_everywhere(KEYS).await;
    for index in 0..3 {
        cluster.kill(index);
    }
    cluster.restart(0);
    for index in [1, 2] {
        damage(&cluster.data(index), ".sst");
        cluster.spawn(index);
    }

    let status = wait_for_status(&cluster, "are damaged, waiting");
    for index in [1, 2] {
        let logged = cluster.node(index).log().wait_for("damaged, waiting");
        let readiness = get(cluster.damaged_probes(index), "/readyz", &[]);
        assert_eq!(readiness.status, 503);
        let (_, own_status) = cluster.ctl(index, &["status", "--node"]);
        for text in [logged.unwrap(), readiness.body, own_status] {
            assert!(text.contains("damaged, waiting"), "{text}");
            assert!(text.contains("ratelimitctl node remove"), "{text}");
        }
    }

    run_commands(&cluster, &status);
    for index in [1, 2] {
        cluster.node_mut(index).wait_serving();
        assert!(cluster.data(index).join("set-aside/1/database").exists());
    }
    resume_after_loss(&cluster).await;
    assert_usage(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_snapshot_of_the_current_boot_is_recognized_and_replaced() {
    let mut cluster = counted_cluster().await;
    let data = cluster.data(2);
    let snapshot = take_snapshot(&mut cluster, 2);
    cluster.wait_balanced().await;
    grant_once_per_key(&connect(cluster.client()).await).await;
    cluster.node_mut(2).signal("TERM");
    assert_eq!(cluster.node_mut(2).wait(), Some(0));

    cluster.wipe(2);
    fs::rename(&snapshot, &data).unwrap();
    cluster.spawn(2);
    assert_replaced(&cluster, 2).await;
    assert!(data.join("set-aside/1/database").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_wiped_node_waits_for_a_quorum_and_then_replaces_its_old_identity() {
    let mut cluster = empty_cluster().await;
    cluster.kill(1);
    cluster.wipe(2);
    cluster.restart(2);
    let reason = "no reachable quorum without it";
    eventually("the node says why it waits", || {
        get(cluster.http(2), "/readyz", &[]).body.contains(reason)
    });
    assert!(cluster.ctl(2, &["status", "--node"]).1.contains(reason));
    cluster.restart(1);
    assert_replaced(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_damaged_directory_with_the_only_copy_stays_in_place() {
    let mut cluster = Cluster::start(2, &policies()).await;
    cluster.kill(1);
    fs::remove_file(cluster.data(1).join("database/CURRENT")).unwrap();
    cluster.spawn(1);
    assert_eq!(cluster.node_mut(1).wait(), Some(1));
    assert!(!cluster.data(1).join("set-aside").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_node_that_expects_a_cluster_id_creates_no_cluster() {
    let mut cluster = Cluster::prepare(1, &policies());
    let config = cluster.policies().with_file_name("node.toml");
    let settings = fs::read_to_string(&config).unwrap();
    fs::write(
        config,
        format!("{settings}[cluster]\nid = \"{:032x}\"\n", 7),
    )
    .unwrap();
    cluster.spawn(0);
    eventually("`cluster init` is refused", || {
        let (_, printed) = cluster.ctl(0, &["cluster", "init", "--wait", "1s"]);
        printed.contains("remove [cluster] id")
    });
    cluster.kill(0);
    // Without seeds, the node is started with `--create`.
    cluster.set_join_list(&[]);
    cluster.spawn(0);
    assert_eq!(cluster.node_mut(0).wait(), Some(1));
    assert!(!cluster.data(0).join("database").exists());
}

/// Each node finds another member at its own address in its roster, just as a wiped node does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn nodes_that_restart_at_each_others_addresses_keep_their_counts() {
    let mut cluster = counted_cluster().await;
    for index in 0..3 {
        cluster.kill(index);
    }
    cluster.swap_addresses([0, 1]);
    cluster.swap_addresses([1, 2]);
    for index in 0..3 {
        cluster.spawn(index);
    }
    for index in 0..3 {
        cluster.node_mut(index).wait_serving();
    }

    cluster.wait_in_sync().await;
    assert_usage(&cluster, 1).await;
}
