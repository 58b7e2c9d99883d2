//! Disks that take no more: full ones, ones that may only be read, and ones that hang. And directories that
//! are not there, or are deleted while a node uses them.

use std::fs::File;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;

use distributed_rate_limiter::WireError;
use distributed_rate_limiter::client::{Check, Client, Error};

use crate::support::asking::get;
use crate::support::{
    Disk, Home, Node, PATIENCE, Power, connected, eventually, field, free_address, now_ns,
};

const POLICIES: &str = "\
[policy.api]
limit = \"3/hour\"
[policy.open]
limit = \"3/hour\"
on_failure = \"allow\"
";

const BATCH: usize = 1000;

async fn client(home: &Home, node: &Node) -> Client {
    let client = home.client(node).connections(1).timeout(PATIENCE);
    connected(async || client.clone().connect().await).await
}

/// Asks for all permits of ever new keys until the disk is full; the keys of which all three
/// permits were granted.
async fn ask_until_full(client: &Client) -> Vec<String> {
    let given_up_ns = now_ns() + u64::try_from(PATIENCE.as_nanos()).unwrap();
    let mut granted = Vec::new();
    for batch in 0.. {
        assert!(now_ns() < given_up_ns, "the disk never got full");
        let keys: Vec<_> = (0..BATCH).map(|n| format!("key-{batch}-{n}")).collect();
        let checks = keys
            .iter()
            .map(|key| Check::new("api", key.as_str()).cost(3));
        let answers = client.check_batch(checks).await;
        let mut full = false;
        for (key, answer) in keys.iter().zip(answers) {
            match answer {
                Ok(decision) => {
                    assert!(decision.allowed && !decision.is_degraded(), "{decision:?}");
                    granted.push(key.clone());
                }
                Err(Error::Refused(WireError::StorageFailed)) => full = true,
                Err(error) => unreachable!("{key}: {error}"),
            }
        }
        if full {
            break;
        }
    }
    granted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_full_disk_stops_the_granting_and_costs_no_count() {
    let Some(disk) = Disk::mount(48) else { return };
    let home = Home::with_data(POLICIES, &disk.path().join("data"));
    let mut node = home.start();
    let connected = client(&home, &node).await;
    disk.fill(256 * 1024);
    let granted = ask_until_full(&connected).await;
    assert!(
        !granted.is_empty(),
        "nothing was granted before the disk was full"
    );
    for key in ["key-0-0", "new"] {
        let refused = connected.check("api", key).await;
        let fenced = Error::Refused(WireError::StorageFailed);
        assert_eq!(
            format!("{refused:?}"),
            format!("{:?}", Err::<(), _>(fenced)),
            "{key}"
        );
    }
    let open = connected.check("open", "new").await.unwrap();
    assert!(
        open.allowed && open.is_degraded(),
        "on_failure = allow: {open:?}"
    );
    let status = home.admin(&node).await.status().await.unwrap();
    assert!(
        status.storage.as_str().contains("No space left"),
        "{}",
        status.storage
    );
    assert!(
        node.log()
            .line("storage failed")
            .unwrap()
            .contains("\"ERROR\"")
    );
    drop(connected);
    node.signal("TERM");
    assert_eq!(
        node.wait(),
        Some(1),
        "a stop that could not keep all counts is no clean one"
    );
    // What the failed write had taken is free again.
    disk.fill(0);
    let (code, said) = home.refused();
    assert!(
        code == Some(1) && said.contains("is full; make space and start again"),
        "{said}"
    );
    disk.make_room();
    let node = home.start();
    let connected = client(&home, &node).await;
    for keys in granted.chunks(BATCH) {
        let checks = keys.iter().map(|key| Check::new("api", key.as_str()));
        for (key, answer) in keys.iter().zip(connected.check_batch(checks).await) {
            let decision = answer.unwrap();
            assert!(!decision.allowed, "{key} got a fourth permit: {decision:?}");
        }
    }
    let fresh = connected.check("api", "fresh").await.unwrap();
    assert!(
        fresh.allowed && !fresh.is_degraded(),
        "it goes on: {fresh:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_directory_that_may_only_be_read_is_refused() {
    let Some(disk) = Disk::mount(64) else { return };
    let home = Home::with_data(POLICIES, &disk.path().join("data"));
    let mut node = home.start();
    let connected = client(&home, &node).await;
    assert!(
        connected
            .check("api", "user-7")
            .cost(3)
            .await
            .unwrap()
            .allowed
    );
    drop(connected);
    tokio::time::sleep(Duration::ZERO).await;
    node.stop();
    disk.make_read_only();
    let (code, said) = home.refused();
    assert_eq!(code, Some(1), "{said}");
    assert!(
        said.contains("cannot be written; correct its owner, mode or mount"),
        "{said}"
    );
    assert!(!said.contains("panicked"), "{said}");
}

#[test]
fn a_link_to_a_disk_that_is_not_mounted_is_refused_as_such() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("data");
    std::os::unix::fs::symlink(dir.path().join("disk/data"), &link).unwrap();
    for data in [link.clone(), link.join("limits")] {
        let (code, said) = Home::with_data(POLICIES, &data).refused();
        assert_eq!(code, Some(1), "{said}");
        assert!(said.contains("is a dangling symlink"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_whose_directory_is_deleted_soon_grants_nothing_more_and_says_why() {
    let home = Home::new(POLICIES);
    let mut node = home.start();
    let connected = client(&home, &node).await;
    assert!(connected.check("api", "key").await.unwrap().allowed);
    // Again if the node makes a file meanwhile.
    eventually("it is deleted", || {
        std::fs::remove_dir_all(home.data()).is_ok()
    });
    let line = node.log().line("storage failed").unwrap();
    assert!(line.contains("deleted, moved or replaced"), "{line}");
    let refused = connected.check("api", "key").await;
    let fenced = matches!(refused, Err(Error::Refused(WireError::StorageFailed)));
    assert!(fenced, "{refused:?}");
    drop(connected);
    node.signal("TERM");
    assert_eq!(node.wait(), Some(1), "nothing that it counted is left");
}

/// A node whose log goes to `stderr` answers, and stops when it is told to.
async fn serves_and_stops(stderr: impl Into<Stdio>) {
    let home = Home::new(POLICIES);
    let mut node = home.start();
    node.stop();
    let address = node.address();
    let mut unheard = Node::unheard(home.command(address), address, stderr);
    let answer = client(&home, &unheard).await.check("api", "key").await;
    assert!(answer.unwrap().allowed);
    unheard.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_log_that_cannot_be_written_stops_nothing() {
    let full = File::options().write(true).open("/dev/full").unwrap();
    serves_and_stops(full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_log_that_nobody_reads_stops_nothing() {
    let (unread, stderr) = std::io::pipe().unwrap();
    let mut filling = stderr.try_clone().unwrap();
    // More than a pipe holds: it waits until `unread` is gone.
    let filled = std::thread::spawn(move || filling.write_all(&vec![b'\n'; 2 << 20]));
    serves_and_stops(stderr).await;
    drop(unread);
    assert!(
        filled.join().unwrap().is_err(),
        "there was room in the pipe"
    );
}

#[test]
fn a_node_whose_disk_hangs_says_so_over_http() {
    let (home, machine) = (Home::new(POLICIES), Power::new());
    let mut command = home.command(free_address(Ipv4Addr::LOCALHOST.into()));
    command.args(["--http", "127.0.0.1:0"]);
    machine.carry(&mut command);
    let mut node = Node::start(command);
    let line = node.log().line("serving HTTP").unwrap();
    let http: SocketAddr = field(&line, "address").parse().unwrap();
    machine.hang();
    // The worker that answers it writes, and stands still.
    let check = std::thread::spawn(move || get(http, "/v1/check/api?key=k", &[]));
    // Whom it has let in before stands still with it; whoever comes from now on is answered.
    let line = node.log().line("disk writes or syncs are very slow");
    assert!(line.is_some());
    eventually("it says why it is not ready", || {
        let ready = get(http, "/readyz", &[]);
        ready.status == 503 && ready.body.contains("the disk is not responding")
    });
    // Some come to the same worker.
    for _ in 0..10 {
        let metrics = get(http, "/metrics", &[]).body;
        assert!(metrics.contains("\nratelimit_storage_up 0"), "{metrics}");
    }
    machine.go_on();
    check.join().unwrap();
    node.stop();
}
