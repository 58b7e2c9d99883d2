//! Full, read-only and hanging disks, and data directories that are missing or deleted.

use std::fs::File;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;

use distributed_rate_limiter::{Check, Client, Error, WireError};

use crate::support::http::{Connection, get};
use crate::support::{
    Disk, HANG_TIMEOUT, MAX_IN_FLIGHT, Machine, NO_WATERMARK, Node, Sandbox, connect, eventually,
    field, free_address, now_ns,
};

const POLICIES: &str = "\
[policy.api]
limit = \"3/hour\"
[policy.open]
limit = \"3/hour\"
on_failure = \"allow\"
";

async fn client(sandbox: &Sandbox, node: &Node) -> Client {
    connect(sandbox.client(node).connections(1)).await
}

/// Exhausts new keys until the disk is full, and returns those that were granted.
async fn check_until_full(client: &Client) -> Vec<String> {
    let deadline_ns = now_ns() + u64::try_from(HANG_TIMEOUT.as_nanos()).unwrap();
    let mut granted = Vec::new();
    for batch in 0.. {
        assert!(now_ns() < deadline_ns, "the disk never got full");
        let keys: Vec<_> = (0..MAX_IN_FLIGHT)
            .map(|n| format!("key-{batch}-{n}"))
            .collect();
        let checks = keys
            .iter()
            .map(|key| Check::new("api", key.as_str()).cost(3));
        let results = client.check_batch(checks).await;
        let mut full = false;
        for (key, result) in keys.iter().zip(results) {
            match result {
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
#[ignore = "needs root (tools/test --all)"]
async fn a_full_disk_stops_grants_and_loses_no_count() {
    let disk = Disk::mount(48);
    let sandbox = Sandbox::with_data(POLICIES, &disk.path().join("data"));
    sandbox.write_settings(&format!("{NO_WATERMARK}[log]\nformat = \"json\"\n"));
    let mut node = sandbox.start();
    let api_client = client(&sandbox, &node).await;
    disk.fill(256 * 1024);
    let granted = check_until_full(&api_client).await;
    assert!(
        !granted.is_empty(),
        "nothing was granted before the disk was full"
    );
    for key in ["key-0-0", "new"] {
        let refused = api_client.check("api", key).await;
        let storage_failed = Error::Refused(WireError::StorageFailed);
        assert_eq!(
            format!("{refused:?}"),
            format!("{:?}", Err::<(), _>(storage_failed)),
            "{key}"
        );
    }
    let open = api_client.check("open", "new").await.unwrap();
    assert!(
        open.allowed && open.is_degraded(),
        "on_failure = allow: {open:?}"
    );
    let status = sandbox.admin(&node).await.status().await.unwrap();
    assert!(
        status.storage.as_str().contains("No space left"),
        "{}",
        status.storage
    );
    assert!(
        node.log()
            .wait_for("storage failed")
            .unwrap()
            .contains("\"ERROR\"")
    );
    drop(api_client);
    node.signal("TERM");
    assert_eq!(
        node.wait(),
        Some(1),
        "a shutdown that cannot sync all counts is not clean"
    );
    // The failed write has released its space, so fill the disk again.
    disk.fill(0);
    let (code, printed) = sandbox.start_failing();
    assert!(
        code == Some(1) && printed.contains("is full; free some space and start again"),
        "{printed}"
    );
    disk.free_space();
    let node = sandbox.start();
    let api_client = client(&sandbox, &node).await;
    for keys in granted.chunks(MAX_IN_FLIGHT) {
        let checks = keys.iter().map(|key| Check::new("api", key.as_str()));
        for (key, result) in keys.iter().zip(api_client.check_batch(checks).await) {
            let decision = result.unwrap();
            assert!(!decision.allowed, "{key} got a fourth permit: {decision:?}");
        }
    }
    let fresh = api_client.check("api", "fresh").await.unwrap();
    assert!(
        fresh.allowed && !fresh.is_degraded(),
        "the node has recovered: {fresh:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs root (tools/test --all)"]
async fn a_read_only_directory_is_rejected() {
    let disk = Disk::mount(64);
    let sandbox = Sandbox::with_data(POLICIES, &disk.path().join("data"));
    let mut node = sandbox.start();
    let api_client = client(&sandbox, &node).await;
    assert!(
        api_client
            .check("api", "user-7")
            .cost(3)
            .await
            .unwrap()
            .allowed
    );
    drop(api_client);
    tokio::time::sleep(Duration::ZERO).await;
    node.stop();
    disk.make_read_only();
    let (code, printed) = sandbox.start_failing();
    assert_eq!(code, Some(1), "{printed}");
    assert!(
        printed.contains("cannot be written; correct its owner, mode or mount"),
        "{printed}"
    );
    assert!(!printed.contains("panicked"), "{printed}");
}

#[test]
fn a_dangling_symlink_is_reported_as_such() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("data");
    std::os::unix::fs::symlink(dir.path().join("disk/data"), &link).unwrap();
    for data in [link.clone(), link.join("limits")] {
        let (code, printed) = Sandbox::with_data(POLICIES, &data).start_failing();
        assert_eq!(code, Some(1), "{printed}");
        assert!(printed.contains("is a dangling symlink"), "{printed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_stops_granting_when_its_directory_is_deleted() {
    let sandbox = Sandbox::new(POLICIES);
    // A checkpoint that is under way would report its own missing file first.
    sandbox.write_settings("log.format = 'json'\nstorage.checkpoint_interval = '1hour'\n");
    let mut node = sandbox.start();
    let api_client = client(&sandbox, &node).await;
    assert!(api_client.check("api", "key").await.unwrap().allowed);
    // Retry, because the node may create a file during the removal.
    eventually("it is deleted", || {
        std::fs::remove_dir_all(sandbox.data()).is_ok()
    });
    let line = node.log().wait_for("storage failed").unwrap();
    assert!(line.contains("deleted, moved or replaced"), "{line}");
    let refused = api_client.check("api", "key").await;
    let storage_failed = matches!(refused, Err(Error::Refused(WireError::StorageFailed)));
    assert!(storage_failed, "{refused:?}");
    drop(api_client);
    node.signal("TERM");
    assert_eq!(node.wait(), Some(1), "its counts are gone");
}

/// Asserts that a node that logs to `stderr` serves a check and shuts down cleanly.
async fn serves_and_stops(stderr: impl Into<Stdio>) {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    node.stop();
    let address = node.address();
    let mut with_stderr = Node::with_stderr(sandbox.command(address), address, stderr);
    let result = client(&sandbox, &with_stderr)
        .await
        .check("api", "key")
        .await;
    assert!(result.unwrap().allowed);
    with_stderr.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_unwritable_log_does_not_affect_the_node() {
    let full = File::options().write(true).open("/dev/full").unwrap();
    serves_and_stops(full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_blocked_log_does_not_affect_the_node() {
    let (unread, stderr) = std::io::pipe().unwrap();
    let mut filling = stderr.try_clone().unwrap();
    // More than a pipe holds, so this blocks until `unread` is dropped.
    let filled = std::thread::spawn(move || filling.write_all(&vec![b'\n'; 2 << 20]));
    serves_and_stops(stderr).await;
    drop(unread);
    assert!(filled.join().unwrap().is_err(), "the pipe was not full");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn slow_writes_do_not_keep_new_connections_out() {
    // The worker itself writes the grants that need no sync.
    let sandbox = Sandbox::new("policy.api.limit = '3/min'").with_workers(1);
    let machine = Machine::new();
    let mut command = sandbox.command(free_address(Ipv4Addr::LOCALHOST.into()));
    command.args(["--http", "127.0.0.1:0"]);
    machine.attach(&mut command);
    let node = Node::start(command);
    let line = node.log().wait_for("serving HTTP").unwrap();
    let http: SocketAddr = field(&line, "address").parse().unwrap();
    let writes_so_far = || -> usize {
        let metrics = get(http, "/metrics", &[]).body;
        let mut lines = metrics.lines();
        let writes = lines.find_map(|line| line.strip_prefix("ratelimit_commits_total "));
        writes.unwrap().parse().unwrap()
    };
    let earlier_writes = writes_so_far();

    // The node finds all connections waiting, however slowly the test opens them.
    node.signal("STOP");
    machine.slow_down();
    let mut connections = Vec::new();
    for key in 0..MAX_IN_FLIGHT {
        let mut connection = Connection::open(http).await;
        let check = format!("GET /v1/check/api?key={key}");
        connection.write_request(&check, &[], "").await.unwrap();
        connections.push(connection);
    }
    node.signal("CONT");
    for mut connection in connections {
        let reply = connection.read_reply().await.unwrap();
        assert_eq!(reply.status, 200, "{reply:?}");
    }

    // A worker that accepted only its usual eight connections between two writes would need more.
    let writes = writes_so_far() - earlier_writes;
    assert!(writes <= MAX_IN_FLIGHT / 16, "{writes} writes");
}

#[test]
fn a_hanging_disk_is_reported_over_http() {
    let sandbox = Sandbox::new(POLICIES);
    let machine = Machine::new();
    let mut command = sandbox.command(free_address(Ipv4Addr::LOCALHOST.into()));
    command.args(["--http", "127.0.0.1:0"]);
    machine.attach(&mut command);
    let mut node = Node::start(command);
    let line = node.log().wait_for("serving HTTP").unwrap();
    let http: SocketAddr = field(&line, "address").parse().unwrap();
    machine.hang();
    // This check blocks its worker in a write.
    let check = std::thread::spawn(move || get(http, "/v1/check/api?key=k", &[]));
    // That worker's existing connections block too, but new ones must still be served.
    let line = node.log().wait_for("disk writes or syncs are very slow");
    assert!(line.is_some());
    eventually("/readyz reports the hanging disk", || {
        let ready = get(http, "/readyz", &[]);
        ready.status == 503 && ready.body.contains("the disk is not responding")
    });
    // Some of these connections go to the blocked worker's socket.
    for _ in 0..10 {
        let metrics = get(http, "/metrics", &[]).body;
        assert!(metrics.contains("\nratelimit_storage_up 0"), "{metrics}");
    }
    machine.resume();
    check.join().unwrap();
    node.stop();
}
