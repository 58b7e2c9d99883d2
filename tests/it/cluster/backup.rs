//! `ratelimitctl backup`, `cluster init --restore` and `restore`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use distributed_rate_limiter::admin::{Admin, InitOutcome, RingStatus};
use distributed_rate_limiter::{Client, Error, KeyOverride, Limit};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use ratelimit_client::internal::{call_admin, call_admin_within, init_step};
use ratelimit_core::protocol::admin::InitStep;
use ratelimit_core::protocol::backup::{BackupPageRequest, RestoreStep};
use ratelimit_core::protocol::call;
use ratelimit_core::types::{Slot, StateId};
use ratelimit_engine::clock::wall_now_ms;
use ratelimit_engine::recovery::verify::is_initialized;
use tempfile::TempDir;
use time::OffsetDateTime;

use crate::support::{Cluster, HANG_TIMEOUT, until_available};

const POLICIES: &str = "\
[policy.api]
limit = \"10/hour\"
[policy.jobs]
limit = \"1 concurrent\"
";

/// The policy file of the nodes that are restored into.
const OTHER_POLICIES: &str = "[policy.other]\nlimit = \"1/min\"\n";

/// The number of keys that have a calendar quota.
const CUSTOMERS: usize = 40;

const REQUESTS_IN_FLIGHT: usize = 100;

const OVERRIDES: u64 = 100_000;

/// Returns what a command prints, after checking its exit code.
fn ctl(cluster: &Cluster, node: usize, command: &str, expected_exit: i32) -> String {
    let args: Vec<_> = command.split(' ').collect();
    let (exit, printed) = cluster.ctl(node, &args);
    assert_eq!(exit, Some(expected_exit), "{command}: {printed}");
    printed
}

fn path_in(dir: &TempDir, name: &str) -> String {
    dir.path().join(name).display().to_string()
}

/// Gives each user a limit that no other has.
async fn set_overrides(admin: &Client, count: u64) {
    let set = async |user: u64| {
        let key = format!("user-{user}");
        let value = KeyOverride::limits(Limit::per_minute(100 + user).into());
        until_available(async || admin.set_override("api", &key, value.clone()).await).await;
    };
    stream::iter(0..count)
        .for_each_concurrent(REQUESTS_IN_FLIGHT, set)
        .await;
}

async fn assert_overrides_apply(client: &Client, count: u64) {
    let verify = async |user: u64| {
        let key = format!("user-{user}");
        let usage = until_available(async || client.usage("api", &key).await).await;
        assert_eq!(usage.limits[0].limit, 100 + user, "{key}");
    };
    stream::iter(0..count)
        .for_each_concurrent(REQUESTS_IN_FLIGHT, verify)
        .await;
}

fn customers() -> impl Iterator<Item = String> {
    (0..CUSTOMERS).map(|customer| format!("customer-{customer}"))
}

/// Gives each customer a monthly quota that does not reset during the test, and uses some of it.
async fn set_quotas(admin: &Client) {
    let today = (OffsetDateTime::UNIX_EPOCH + Duration::from_millis(wall_now_ms())).day();
    let limits = "100000000/calendar-month".parse().unwrap();
    let quota = KeyOverride::limits(limits).reset_day((today + 14) % 28 + 1);
    for key in customers() {
        until_available(async || admin.set_override("api", &key, quota.clone()).await).await;
        let decision = until_available(async || admin.check("api", &key).await).await;
        assert!(decision.allowed);
    }
}

async fn used(client: &Client, policy: &str, key: &str) -> u64 {
    until_available(async || client.usage(policy, key).await)
        .await
        .limits[0]
        .used
}

async fn quota_usage(client: &Client) -> Vec<u64> {
    join_all(customers().map(async |key| used(client, "api", &key).await)).await
}

/// The number of slots in the first page that a node provides.
async fn slots_in_page(node: &Admin) -> usize {
    let header = call_admin(node, call::admin::backup_header())
        .await
        .unwrap();
    let request = BackupPageRequest {
        cluster: header.cluster,
        cluster_version: header.cluster_version,
        cursors: Slot::all()
            .map(|slot| StateId::first_in_slot(slot).0)
            .collect(),
        policy_version: None,
    };
    let read_page = call::admin::backup_page(request);
    let page = call_admin_within(node, read_page, HANG_TIMEOUT)
        .await
        .unwrap();
    page.parts.len()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn three_nodes_are_restored_into_five() {
    let dir = TempDir::new().unwrap();
    let file = path_in(&dir, "limits.backup");
    let mut old = Cluster::start_replicated(3, 3, POLICIES).await;
    old.wait_in_sync().await;
    let client = old.client_as_admin().await;
    set_overrides(&client, OVERRIDES).await;
    set_quotas(&client).await;
    let usage = quota_usage(&client).await;

    // Node 0 is cut off from its peers, so the backup must take its slots from their next owners.
    let deposed = old.admin(0).await;
    old.isolate(0);
    assert_eq!(slots_in_page(&deposed).await, 0);
    ctl(&old, 0, &format!("backup {file}"), 0);
    old.kill(0);
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );

    // Without a quorum, a backup fails and changes no file.
    let complete = fs::read(&file).unwrap();
    old.kill(1);
    let printed = ctl(&old, 2, &format!("backup {file} --wait 1ms"), 3);
    assert!(printed.contains("nothing was written"), "{printed}");
    assert!(fs::read(&file).unwrap() == complete);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    drop(old);

    let mut new = Cluster::prepare(5, OTHER_POLICIES);
    for node in 0..5 {
        fs::write(new.followed_policies(node), OTHER_POLICIES).unwrap();
        new.spawn(node);
    }
    let restore = format!("cluster init --restore {file} --accept-stale-usage");
    let printed = ctl(&new, 3, &restore, 0);
    assert!(printed.contains("a cluster of 5 nodes"), "{printed}");
    new.wait_in_sync().await;

    // The founder has read the file, but the others must have everything too.
    new.kill(0);
    let client = new.client_as_admin().await;
    assert_overrides_apply(&client, OVERRIDES).await;
    assert_eq!(quota_usage(&client).await, usage);
}

async fn send(founder: &Admin, step: RestoreStep<'_>) -> Result<InitOutcome, Error> {
    init_step(founder, InitStep::Restore { upload: 1, step }).await
}

/// Sends `bytes` to the only node without verifying them, and leaves the upload unfinished.
async fn upload(cluster: &Cluster, bytes: &[u8]) -> Result<Admin, Error> {
    let founder = cluster.admin(0).await;
    let begin = RestoreStep::Begin {
        founder: &cluster.address(0).to_string(),
        accept_stale_usage: true,
        wall_ms: wall_now_ms(),
    };
    assert_eq!(send(&founder, begin).await.unwrap(), InitOutcome::Confirmed);
    send(&founder, RestoreStep::Data(bytes)).await?;
    Ok(founder)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long (tools/test --all)"]
async fn a_failed_restore_can_be_repeated_and_is_quarantined_until_accepted() {
    let dir = TempDir::new().unwrap();
    let file = path_in(&dir, "limits.backup");
    let old = Cluster::start(1, POLICIES).await;
    ctl(&old, 0, "check api user --cost 7", 0);
    ctl(&old, 0, &format!("backup {file}"), 0);
    drop(old);

    let intact = fs::read(&file).unwrap();
    let truncated = &intact[..intact.len() / 2];
    let mut altered = intact.clone();
    altered[intact.len() / 2] ^= 1;

    // The command refuses damaged files, and so does the node itself.
    let mut new = Cluster::prepare(1, OTHER_POLICIES);
    new.spawn(0);
    let damaged = path_in(&dir, "damaged.backup");
    for bytes in [truncated, &altered] {
        fs::write(&damaged, bytes).unwrap();
        let printed = ctl(&new, 0, &format!("cluster init --restore {damaged}"), 1);
        assert!(printed.contains("truncated or damaged"), "{printed}");

        let attempt = async { send(&upload(&new, bytes).await?, RestoreStep::Finish).await };
        let error = attempt.await.unwrap_err().to_string();
        assert!(error.contains("truncated or damaged"), "{error}");
        assert!(!is_initialized(&new.data(0)));
    }

    // The node crashes just before the last step. The next attempt loses its connection.
    upload(&new, &intact).await.unwrap();
    new.kill(0);
    assert!(!is_initialized(&new.data(0)));
    new.spawn(0);
    upload(&new, truncated).await.unwrap();

    let restore = format!("cluster init --restore {file}");
    let printed = ctl(&new, 0, &restore, 0);
    assert!(printed.contains("acknowledge-loss --resume"), "{printed}");
    assert!(ctl(&new, 0, &restore, 4).contains("already have a cluster"));

    new.kill(0);
    new.restart(0);
    for key in ["user", "new-user"] {
        let printed = ctl(&new, 0, &format!("check api {key}"), 3);
        assert!(printed.contains("quarantine"), "{printed}");
    }
    ctl(&new, 0, "cluster acknowledge-loss --resume --yes", 0);
    ctl(&new, 0, "check api user --cost 4", 1);
    ctl(&new, 0, "check api user --cost 3", 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long (tools/test --all)"]
async fn a_single_node_gets_back_its_evicted_keys_and_blocks_but_not_its_tokens() {
    const OVERRIDES: u64 = 3000;
    let dir = TempDir::new().unwrap();
    let file = path_in(&dir, "limits.backup");
    let mut node = Cluster::start_with(1, 1, POLICIES, "[table]\nmax_keys = 1000\n").await;
    set_overrides(&node.client_as_admin().await, OVERRIDES).await;
    let has_evicted = |views: &[RingStatus]| views[0].load.keys < OVERRIDES;
    node.wait_until("evicting", has_evicted).await;
    ctl(&node, 0, "block api abuser --for 1h", 0);
    let token = ctl(&node, 0, "reservation reserve jobs long --ttl 1h", 0);
    ctl(&node, 0, "reservation reserve jobs short --ttl 2s", 0);
    ctl(&node, 0, &format!("backup {file}"), 0);

    let data_dir = node.data(0).display().to_string();
    let restore = format!("restore {file} --data-dir {data_dir} --accept-stale-usage");
    assert!(ctl(&node, 0, &restore, 2).contains("used by another process"));
    node.wipe(0);
    fs::write(node.policies(), OTHER_POLICIES).unwrap();
    ctl(&node, 0, &restore, 0);
    node.restart(0);

    let client = node.client_as_admin().await;
    assert_overrides_apply(&client, OVERRIDES).await;
    ctl(&node, 0, "check api abuser", 1);

    // Nobody can close the old reservations, so they hold their permits until they expire.
    let printed = ctl(&node, 0, &format!("reservation cancel {}", token.trim()), 2);
    assert!(printed.contains("token"), "{printed}");
    assert_eq!(used(&client, "jobs", "long").await, 1);
    let expiry = async {
        while used(&client, "jobs", "short").await > 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, expiry).await.unwrap();
}
