//! Nodes join a cluster that is short of CPU. The share of failed checks and the time of the join
//! are printed next to their targets, but not asserted.

use std::time::Duration;

use distributed_rate_limiter::Client;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

use crate::support::{Cgroup, Cluster, is_balanced, now_ns};

const POLICIES: &str = "[policy.api]\nlimit = \"1000000/min\"\n";

/// For 100 checks a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

const KEYS: u32 = 10_000;

/// The default of the Rust client.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the load runs to try one quota.
const TRIAL: Duration = Duration::from_secs(8);

/// A join that takes longer has stopped.
const JOIN_TIMEOUT: Duration = Duration::from_mins(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow throttled-join)"]
async fn three_nodes_join_three_that_have_just_enough_cpu() {
    let mut cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    let client = connect(&cluster).await;
    let mut groups: Vec<Cgroup> = (0..3)
        .map(|index| Cgroup::enclose(cluster.node(index).id()))
        .collect();
    let millicores = find_quota(&client, &groups).await;

    let started_ns = now_ns();
    let checks = check_during(&client, async {
        for _ in 0..3 {
            let index = tokio::task::block_in_place(|| cluster.add());
            let group = Cgroup::enclose(cluster.node(index).id());
            group.set_quota(millicores);
            groups.push(group);
        }
        wait_for_join(&cluster, Duration::from_secs(10)).await;
    })
    .await;

    let took = Duration::from_nanos(now_ns() - started_ns);
    println!("at {millicores} millicores, the join took {took:.0?}");
    println!("{checks}; the target is below 1 %");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow throttled-join)"]
async fn three_nodes_join_three_without_a_quota() {
    let mut cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    let client = connect(&cluster).await;
    // Without keys, the cluster would not pace the join.
    check_during(&client, sleep(Duration::from_secs(1))).await;

    let started_ns = now_ns();
    let checks = check_during(&client, async {
        for _ in 0..3 {
            tokio::task::block_in_place(|| cluster.add());
        }
        wait_for_join(&cluster, Duration::from_millis(200)).await;
    })
    .await;

    let took = Duration::from_nanos(now_ns() - started_ns);
    println!("the join took {took:.1?}; {checks}");
}

async fn connect(cluster: &Cluster) -> Client {
    let builder = cluster.client().timeout(CHECK_TIMEOUT);
    builder.connect().await.unwrap()
}

/// Sets the quota to what the busiest node uses without one, and raises it until no check fails.
async fn find_quota(client: &Client, groups: &[Cgroup]) -> u64 {
    let before: Vec<Duration> = groups.iter().map(Cgroup::cpu_time).collect();
    check_during(client, sleep(TRIAL)).await;
    let used = groups
        .iter()
        .zip(before)
        .map(|(group, before)| group.cpu_time().saturating_sub(before));
    let micros_per_second = used.max().unwrap().as_micros() / u128::from(TRIAL.as_secs());
    let mut millicores = u64::try_from(micros_per_second / 1000).unwrap().max(10);

    loop {
        assert!(millicores < 1000, "checks fail even with a whole core");
        for group in groups {
            group.set_quota(millicores);
        }
        if check_during(client, sleep(TRIAL)).await.failed == 0 {
            return millicores;
        }
        millicores += millicores / 10;
    }
}

/// Waits until the slots have their target owners. Every poll costs the nodes CPU time.
async fn wait_for_join(cluster: &Cluster, poll_interval: Duration) {
    let admins = cluster.admins().await;
    let started_ns = now_ns();
    loop {
        sleep(poll_interval).await;
        let mut views = Vec::new();
        for admin in &admins {
            views.extend(admin.ring().await.ok());
        }
        if views.len() == admins.len() && is_balanced(&views) {
            return;
        }
        let waited = Duration::from_nanos(now_ns() - started_ns);
        assert!(waited < JOIN_TIMEOUT, "the join has stopped: {views:#?}");
    }
}

/// The results of the checks that were made during some work.
#[derive(Debug, Clone, Copy)]
struct Checks {
    total: u32,
    failed: u32,
}

impl std::fmt::Display for Checks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let percent = 100.0 * f64::from(self.failed) / f64::from(self.total);
        write!(f, "{percent:.2} % of {} checks failed", self.total)
    }
}

/// Sends checks at a fixed rate, however slow their responses are, until `work` has finished.
async fn check_during(client: &Client, work: impl Future<Output = ()>) -> Checks {
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let client = client.clone();
    let load = tokio::spawn(async move {
        let mut calls = JoinSet::new();
        let mut ticks = interval(CHECK_INTERVAL);
        loop {
            tokio::select! {
                _ = &mut stopped => return calls.join_all().await,
                _ = ticks.tick() => calls.spawn(is_granted(client.clone())),
            };
        }
    });

    work.await;
    drop(stop);
    let results = load.await.unwrap();
    let failed = results.iter().filter(|&&is_granted| !is_granted).count();
    Checks {
        total: results.len().try_into().unwrap(),
        failed: failed.try_into().unwrap(),
    }
}

async fn is_granted(client: Client) -> bool {
    let key = format!("key-{}", rand::random_range(0..KEYS));
    let result = client.check("api", &key).await;
    result.is_ok_and(|decision| decision.allowed && !decision.is_degraded())
}
