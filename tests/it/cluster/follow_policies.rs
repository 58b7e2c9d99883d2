//! A cluster that follows its policy files, which change at different times on each node.

use std::path::Path;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::support::{Binaries, Cluster, HANG_TIMEOUT};

/// A policy file with one policy.
fn file(policy: &str) -> String {
    format!("[policy.{policy}]\nlimit = \"5/min\"\n")
}

fn write(cluster: &Cluster, index: usize, text: &str) {
    let path = cluster.followed_policies(index);
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, text).unwrap();
    std::fs::rename(temporary, path).unwrap();
}

/// Replaces a node's file and waits for the next log line that contains `words`.
fn write_and_wait(cluster: &Cluster, index: usize, text: &str, words: &str) {
    let log = cluster.node(index).log();
    let before = log.len();
    write(cluster, index, text);
    log.wait_for_after(before, words).unwrap();
}

/// Waits until all running nodes have the set with `policy`, and returns the highest version.
async fn wait_active(cluster: &Cluster, policy: &str) -> u64 {
    let mut version = 0;
    for admin in cluster.admins().await {
        let activated = async {
            loop {
                let active = admin.policy_file().await.unwrap();
                if active.text.contains(policy) {
                    return active.version;
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        let activated = timeout(HANG_TIMEOUT, activated).await;
        assert!(activated.is_ok(), "`{policy}` is not active on every node");
        version = version.max(activated.unwrap());
    }
    version
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_changed_file_is_applied_everywhere_and_a_stale_one_is_not() {
    // With three replicas, the policies can be changed while any one node is down.
    let mut cluster = Cluster::start_replicated(1, 3, &file("alpha")).await;
    let first = wait_active(&cluster, "alpha").await;
    cluster.kill(0);
    write(&cluster, 0, &file("alpha"));
    cluster.restart(0);
    for index in [1, 2] {
        write(&cluster, index, &file("stale"));
        cluster.add();
    }
    cluster.wait_balanced().await;
    cluster.wait_in_sync().await;
    assert_eq!(wait_active(&cluster, "alpha").await, first);

    // Node 0 sees two changes, while node 1 lags behind and node 2 is down.
    cluster.kill(2);
    write(&cluster, 0, &file("bravo"));
    wait_active(&cluster, "bravo").await;
    write(&cluster, 0, &file("charlie"));
    let latest = wait_active(&cluster, "charlie").await;
    write_and_wait(&cluster, 1, &file("bravo"), "the policy file differs");
    write(&cluster, 2, &file("bravo"));
    cluster.restart(2);
    write_and_wait(&cluster, 0, "policy = 3", "the policy file is invalid");
    assert_eq!(wait_active(&cluster, "charlie").await, latest);

    // A revert.
    write(&cluster, 0, &file("alpha"));
    wait_active(&cluster, "alpha").await;

    // A change while the whole cluster is down, which has reached only one node.
    (0..3).for_each(|index| cluster.kill(index));
    write(&cluster, 1, &file("delta"));
    (0..3).for_each(|index| cluster.spawn(index));
    (0..3).for_each(|index| cluster.node_mut(index).wait_serving());
    wait_active(&cluster, "delta").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_rollback_says_what_to_do_with_a_followed_file() {
    let mut cluster = Cluster::start(1, &file("alpha")).await;
    let applied = cluster.policies().with_file_name("applied.toml");
    std::fs::write(&applied, file("bravo")).unwrap();
    let apply = ["policy", "apply", "--yes", applied.to_str().unwrap()];
    let (_, printed) = cluster.ctl(0, &apply);
    assert!(!printed.contains("next edit"), "{printed}");

    cluster.kill(0);
    write(&cluster, 0, &file("alpha"));
    cluster.restart(0);
    write(&cluster, 0, &file("mistake"));
    wait_active(&cluster, "mistake").await;
    let (_, printed) = cluster.ctl(0, &["policy", "rollback", "--yes"]);
    assert!(printed.contains("next edit"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs the previous release (tools/test --slow upgrade)"]
async fn neither_an_upgrade_nor_a_rollback_takes_an_unchanged_file_for_a_change() {
    let new = Binaries::current();
    let old = match std::env::var("RATELIMIT_PREVIOUS_BINARIES") {
        Ok(directory) if !directory.is_empty() => Binaries::in_directory(Path::new(&directory)),
        _ => Binaries::current(),
    };
    let restart = |cluster: &mut Cluster, binaries: &Binaries| {
        cluster.node_mut(0).stop();
        cluster.use_binaries(binaries);
        cluster.restart(0);
        cluster.ctl(0, &["policy", "show"]).1
    };
    let unnamed = file("alpha") + &file("bravo");
    let named = format!("{unnamed}durability = \"process\"\nsecret_keys = false\n");
    let mut cluster = Cluster::prepare(1, &named);
    cluster.set_join_list(&[]);
    write(&cluster, 0, &named);
    cluster.use_binaries(&old);
    cluster.restart(0);

    // A file whose policies are active gets the defaults of the new release.
    let shown = restart(&mut cluster, &new);
    assert_eq!(shown.matches("durability").count(), 1, "{shown}");

    let applied = named.clone() + &file("by-admin");
    let admin = cluster.admin(0).await;
    admin.apply_policies(&applied).await.unwrap();
    for binaries in [&old, &new] {
        assert!(restart(&mut cluster, binaries).contains("by-admin"));
    }

    // The same, with what the old release has stored about the file.
    restart(&mut cluster, &old);
    write_and_wait(&cluster, 0, &named.replace("5/", "6/"), "policies reloaded");
    let admin = cluster.admin(0).await;
    admin.apply_policies(&applied).await.unwrap();
    assert!(restart(&mut cluster, &new).contains("by-admin"));

    let edited = named.replace("5/", "6/").replace("durability", "# ");
    write_and_wait(&cluster, 0, &edited, "policies reloaded");
    let (_, shown) = cluster.ctl(0, &["policy", "show"]);
    assert!(
        !shown.contains("durability") && !shown.contains("by-admin"),
        "{shown}"
    );
}
