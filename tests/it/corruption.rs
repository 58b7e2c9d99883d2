//! A corrupt data directory produces a clear message, and never a panic or an extra permit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use distributed_rate_limiter::error::Outage;
use distributed_rate_limiter::{Check, Client, Decision, Error, WireError};

use crate::support::{
    MAX_IN_FLIGHT, Node, Sandbox, connect, now_ns, ratelimitd, rows_file, set_format,
};

/// `api` stays exhausted for the whole test; `soon` has a quarantine short enough to wait for.
const POLICIES: &str = "\
[policy.api]
limit = \"1/hour\"
[policy.soon]
limit = \"1/4s\"
[policy.open]
limit = \"1/hour\"
on_failure = \"allow\"
";

const SOON_NS: u64 = 4_000_000_000;

/// Enough for several blocks of rows.
const KEYS: usize = 400;

fn key(n: usize) -> String {
    format!("key-{n}")
}

async fn client(sandbox: &Sandbox, node: &Node) -> Client {
    connect(sandbox.client(node).connections(1)).await
}

/// The result of a check, or how long its key stays quarantined.
type Checked = Result<Decision, Duration>;

fn checked(result: Result<Decision, Error>) -> Checked {
    result.map_err(|error| match error {
        Error::Refused(WireError::CountsUnavailable {
            cause: Outage::Quarantine,
            retry_ms,
        }) => Duration::from_millis(retry_ms),
        error => unreachable!("{error}"),
    })
}

fn is_allowed(result: &Checked) -> bool {
    result.is_ok_and(|decision| decision.allowed)
}

async fn check_keys(client: &Client, policy: &str, keys: &[String]) -> Vec<Checked> {
    let mut results = Vec::new();
    for keys in keys.chunks(MAX_IN_FLIGHT) {
        let checks = keys.iter().map(|key| Check::new(policy, key.as_str()));
        results.extend(client.check_batch(checks).await.into_iter().map(checked));
    }
    results
}

async fn check_all_keys(client: &Client, policy: &str) -> Vec<Checked> {
    let keys: Vec<_> = (0..KEYS).map(key).collect();
    check_keys(client, policy, &keys).await
}

/// Exhausts every key of `api`, then stops the node with `end`.
async fn exhausted(end: fn(&mut Node)) -> Sandbox {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    let client = client(&sandbox, &node).await;
    assert!(check_all_keys(&client, "api").await.iter().all(is_allowed));
    drop(client);
    end(&mut node);
    sandbox
}

/// Like [`exhausted`], with all rows flushed to SST files.
async fn exhausted_and_flushed() -> Sandbox {
    let sandbox = exhausted(Node::stop).await;
    sandbox.start().stop();
    sandbox
}

fn with_extension(sandbox: &Sandbox, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(sandbox.data().join("database")).unwrap();
    let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|found| found == extension));
    files.sort();
    files
}

fn largest(mut files: Vec<PathBuf>) -> PathBuf {
    files.sort_by_key(|file| fs::metadata(file).unwrap().len());
    files.pop().unwrap()
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Asserts that the node exits with code 1 and logs all of `words`, without panicking.
fn assert_start_fails(sandbox: &Sandbox, words: &[&str]) {
    let (code, printed) = sandbox.start_failing();
    assert_eq!(code, Some(1), "{printed}");
    assert!(!printed.contains("panicked"), "{printed}");
    for word in words {
        assert!(
            printed.contains(word),
            "`{word}` is missing from:\n{printed}"
        );
    }
}

/// Starts the node and asserts that all keys are quarantined for one window.
async fn assert_quarantined(sandbox: &Sandbox) {
    let began_ns = now_ns();
    let node = &sandbox.start();
    let line = node.log().wait_for("counts may have been lost").unwrap();
    assert!(
        line.contains("\"ERROR\"") && line.contains("\"reason\""),
        "{line}"
    );
    let client = client(sandbox, node).await;
    for decision in check_all_keys(&client, "api").await {
        assert!(decision.unwrap_err() > Duration::from_mins(50));
    }
    let open = client.check("open", "any").await.unwrap();
    assert!(open.allowed && open.is_degraded(), "{open:?}");
    let operator = sandbox.client_as_admin(node).await;
    let refused = operator.reset("api", "any").await.unwrap_err();
    assert!(refused.to_string().contains("stays denied"), "{refused}");
    let admin = sandbox.admin(node).await;
    let status = admin.status().await.unwrap();
    assert!(
        status.quarantine_ms.is_some() && status.degraded > 0,
        "{status:?}"
    );
    let load = admin.ring().await.unwrap().load;
    assert_eq!(load.degraded, status.degraded, "one count for all views");
    assert_eq!(status.lost_slots, 4096, "overrides may be lost too");
    let granted = loop {
        match checked(client.check("soon", "any").await) {
            Ok(decision) => {
                assert!(decision.allowed && !decision.is_degraded(), "{decision:?}");
                break now_ns();
            }
            Err(left) => tokio::time::sleep(left.min(Duration::from_millis(100))).await,
        }
    };
    assert!(granted > began_ns + SOON_NS, "granted within a window");
    // These are decided together, so the short window cannot pass between them.
    let twice = client.check_batch([("soon", "twice"); 2]).await;
    let grants = twice.iter().filter(|it| it.as_ref().unwrap().allowed);
    assert_eq!(grants.count(), 1, "{twice:?}");
    for _ in 0..2 {
        let peek = client.peek("soon", "fresh").await.unwrap();
        assert!(
            peek.allowed,
            "a peek counts nothing while other keys are quarantined: {peek:?}"
        );
    }
    assert!(checked(client.check("api", "any").await).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_flipped_bit_in_the_rows_quarantines_only_their_block() {
    let sandbox = exhausted_and_flushed().await;
    let file = rows_file(sandbox.data());
    edit(&file, |bytes| {
        let middle = bytes.len() / 4;
        bytes[middle] ^= 1;
    });
    let node = sandbox.start();
    let client = client(&sandbox, &node).await;
    let decisions = check_all_keys(&client, "api").await;
    for decision in &decisions {
        assert!(!is_allowed(decision), "{decision:?}");
    }
    let degraded = decisions.iter().filter(|item| item.is_err()).count();
    assert!(0 < degraded && degraded < KEYS / 2, "{degraded}");
    assert!(
        node.log().wait_for("\"ERROR\"").is_some(),
        "no error was logged"
    );
    let keys: Vec<_> = (0..KEYS).map(|n| format!("fresh-{n}")).collect();
    let fresh = check_keys(&client, "soon", &keys).await;
    let served = fresh.into_iter().filter(is_allowed);
    assert!(served.count() > KEYS / 2, "the other slots serve");
    let status = sandbox.admin(&node).await.status().await.unwrap();
    assert!(status.degraded > 0 && status.quarantine_ms.is_none() && status.quarantined_keys > 0);
    assert!(status.lost_slots > 0, "{status:?}");
    assert!(node.log().wait_for("acknowledge-loss").is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_flipped_byte_in_the_log_quarantines_everything_for_a_window() {
    let sandbox = exhausted(Node::kill).await;
    edit(&largest(with_extension(&sandbox, "log")), |bytes| {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    });
    assert_quarantined(&sandbox).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_wal_truncated_before_its_last_commit_quarantines_everything_for_a_window() {
    let sandbox = exhausted(Node::stop).await;
    // The commits come before the checkpoint's rows, which contain the same counts.
    edit(&largest(with_extension(&sandbox, "log")), |bytes| {
        bytes.truncate(bytes.len() / 8);
    });
    assert_quarantined(&sandbox).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn truncating_the_wal_at_any_point_frees_no_permit() {
    let sandbox = exhausted(Node::stop).await;
    let log = largest(with_extension(&sandbox, "log"));
    let whole = fs::read(&log).unwrap().len();
    for kept in [7, 6, 4, 3, 2, 1, 0] {
        edit(&log, |bytes| bytes.truncate(whole * kept / 8));
        let copy = Sandbox::new(POLICIES);
        copy_dir(sandbox.data(), copy.data());
        let mut node = copy.spawn(([127, 0, 0, 1], 0).into());
        if node.log().wait_for("\"serving\"").is_none() {
            assert_eq!(node.wait(), Some(1), "{}", node.log().wait_for_end());
            assert!(
                node.log()
                    .wait_for_end()
                    .contains("start with a directory that is empty")
            );
            continue;
        }
        node.wait_serving();
        let client = client(&copy, &node).await;
        for decision in check_all_keys(&client, "api").await {
            assert!(!is_allowed(&decision), "cut at {kept}/8: {decision:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_quarantine_survives_a_kill() {
    let sandbox = exhausted(Node::stop).await;
    fs::remove_file(sandbox.data().join("watermark")).unwrap();
    let mut node = sandbox.start();
    assert!(
        node.log()
            .wait_for("counts may have been lost")
            .unwrap()
            .contains("watermark")
    );
    node.kill();
    let node = sandbox.start();
    let client = client(&sandbox, &node).await;
    for decision in check_all_keys(&client, "api").await {
        assert!(decision.is_err(), "{decision:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_missing_file_prevents_the_start_and_is_named() {
    let sandbox = exhausted_and_flushed().await;
    let current = sandbox.data().join("database/CURRENT");
    let bytes = fs::read(&current).unwrap();
    fs::remove_file(&current).unwrap();
    assert_start_fails(
        &sandbox,
        &[
            "lacks `database/CURRENT`",
            "start with a directory that is empty",
            "--create",
            "--join",
        ],
    );
    fs::write(&current, bytes).unwrap();
    fs::remove_file(largest(with_extension(&sandbox, "sst"))).unwrap();
    assert_start_fails(
        &sandbox,
        &[
            "is damaged",
            "start with a directory that is empty",
            "ratelimitctl debug wal verify",
        ],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_corrupt_identity_prevents_the_start_with_advice() {
    let sandbox = exhausted_and_flushed().await;
    let mut hits = 0;
    for file in with_extension(&sandbox, "sst") {
        edit(&file, |bytes| {
            let name = b"identity";
            let at = bytes.windows(name.len()).position(|window| window == name);
            if let Some(at) = at {
                bytes[at + 40] ^= 1;
                hits += 1;
            }
        });
    }
    assert!(hits > 0, "the identity was not found in any table");
    assert_start_fails(
        &sandbox,
        &[
            "start with a directory that is empty",
            "--create",
            sandbox.data().to_str().unwrap(),
        ],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_directory_of_a_newer_format_is_refused_and_left_alone() {
    let sandbox = exhausted_and_flushed().await;
    set_format(sandbox.data(), 999);
    assert_start_fails(
        &sandbox,
        &["requires cluster version 999", "run the newer release"],
    );
}

#[test]
fn a_directory_with_another_magic_number_is_refused_before_any_file_is_created() {
    let sandbox = Sandbox::new(POLICIES);
    let data = sandbox.data();
    let mut entry = vec![7; 42];
    entry.extend(crc32fast::hash(&entry).to_le_bytes());
    fs::create_dir_all(data).unwrap();
    fs::write(data.join("watermark"), entry).unwrap();

    for command in [&["start"][..], &["serve", "--create"]] {
        let output = Command::new(ratelimitd())
            .args(command)
            .args(["--listen", "127.0.0.1:0", "--data-dir"])
            .arg(data)
            .output()
            .unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("was not written by a release"), "{output:?}");
        assert_eq!(fs::read_dir(data).unwrap().count(), 1, "{command:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_second_process_cannot_use_the_same_directory() {
    let sandbox = Sandbox::new(POLICIES);
    let node = sandbox.start();
    let client = client(&sandbox, &node).await;
    assert!(client.check("api", "user-7").await.unwrap().allowed);
    assert_start_fails(
        &sandbox,
        &["is used by another process", "stop it or set data_dir"],
    );
    assert!(!client.check("api", "user-7").await.unwrap().allowed);
    assert!(client.check("api", "user-8").await.unwrap().allowed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn the_first_start_repairs_a_corrupt_block_and_frees_no_permit() {
    let sandbox = exhausted_and_flushed().await;
    let file = rows_file(sandbox.data());
    edit(&file, |bytes| {
        let middle = bytes.len() / 4;
        bytes[middle] ^= 1;
    });
    for start in 0..6 {
        let mut node = sandbox.start();
        let log = node.log().snapshot();
        let reported = log.contains("cannot be read");
        assert_eq!(reported, start == 0, "start {start}: {log}");
        let client = client(&sandbox, &node).await;
        for decision in check_all_keys(&client, "api").await {
            assert!(!is_allowed(&decision), "start {start}: {decision:?}");
        }
        let key = format!("new-{start}");
        let decision = client.check("open", &key).await.unwrap();
        assert!(decision.allowed, "start {start}: {decision:?}");
        let status = sandbox.admin(&node).await.status().await.unwrap();
        assert_eq!(status.storage.as_str(), "ok", "start {start}");
        // The quarantine survives every restart.
        assert!(status.quarantined_keys > 0, "start {start}");
        drop(client);
        node.stop();
    }
}
