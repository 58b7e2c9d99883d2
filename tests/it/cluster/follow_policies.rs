//! A node that follows its policy file, through rollbacks and upgrades. The simulator has the files
//! that change at different times on each node.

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

/// Waits until the first node has the set with `policy`.
async fn wait_active(cluster: &Cluster, policy: &str) {
    let admin = cluster.admin(0).await;
    let activated = async {
        while !admin.policy_file().await.unwrap().text.contains(policy) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(HANG_TIMEOUT, activated).await.unwrap();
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
