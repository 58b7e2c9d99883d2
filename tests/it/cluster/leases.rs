//! Several clients lease one overloaded key. Each permit is judged by the call that spent it.

use std::sync::Arc;
use std::time::Duration;

use distributed_rate_limiter::{Client, Source};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::assert_within_limit;
use crate::support::{Cluster, Granted, HANG_TIMEOUT, fullest_window, now_ns};

const LIMIT: &str = "20000/2s";
const PERMITS: u64 = 20_000;
const WINDOW_NS: u64 = 2_000_000_000;
const KEY: &str = "hot";

type Grants = Arc<Mutex<Vec<(Granted, Source)>>>;

/// Four clients, each with four tasks that check as fast as they are granted.
struct Overload {
    grants: Grants,
    tasks: JoinSet<()>,
}

impl Overload {
    async fn start(cluster: &Cluster) -> Self {
        let grants = Grants::default();
        let mut tasks = JoinSet::new();
        for _ in 0..4 {
            let builder = cluster.client().leases(true);
            let client = builder.connect().await.unwrap();
            for cost in [1, 1, 1, 3] {
                tasks.spawn(check_forever(client.clone(), cost, Arc::clone(&grants)));
            }
        }
        Self { grants, tasks }
    }

    /// The grants of the calls that started at or after `since_ns`, and how many were local.
    fn grants_since(&self, since_ns: u64) -> (Vec<Granted>, usize) {
        let mut grants = self.grants.lock().clone();
        grants.retain(|(call, _)| call.sent_ns >= since_ns);
        let local = grants
            .iter()
            .filter(|(_, source)| *source == Source::Leased);
        (
            grants.iter().map(|(call, _)| *call).collect(),
            local.count(),
        )
    }

    /// Waits for a window after `since_ns` that holds 98 % of the limit, and for most grants since
    /// then to be local. A busy machine delays this, whereas it would lower an average.
    async fn wait_for_full_window(&self, since_ns: u64) {
        let reached = timeout(HANG_TIMEOUT, async {
            loop {
                sleep(Duration::from_millis(500)).await;
                let (grants, local) = self.grants_since(since_ns);
                let fullest = fullest_window(&grants, WINDOW_NS);
                println!(
                    "{} grants, {local} local, fullest window {fullest}",
                    grants.len()
                );
                if fullest >= PERMITS * 98 / 100 && local > grants.len() / 2 {
                    break;
                }
            }
        });
        reached.await.expect("leases grant most of the limit");
    }

    async fn verify_limit(mut self) {
        self.tasks.shutdown().await;
        assert_within_limit("api", KEY, LIMIT, &self.grants_since(0).0);
    }
}

async fn check_forever(client: Client, cost: u64, grants: Grants) {
    loop {
        let sent_ns = now_ns();
        let result = client.check("api", KEY).cost(cost).await;
        let call = Granted {
            sent_ns,
            received_ns: now_ns(),
            cost,
        };
        match result {
            Ok(decision) if decision.allowed => grants.lock().push((call, decision.source)),
            _ => sleep(Duration::from_millis(1)).await,
        }
    }
}

async fn start_cluster() -> Cluster {
    let policies = format!("[policy.api]\nlimit = \"{LIMIT}\"\n");
    let cluster = Cluster::start_replicated(3, 3, &policies).await;
    cluster.wait_in_sync().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow cluster)"]
async fn leases_grant_nearly_the_whole_limit_and_never_more_even_when_the_owner_is_killed() {
    let mut cluster = start_cluster().await;
    let owner = cluster
        .admin(0)
        .await
        .owner(KEY)
        .await
        .unwrap()
        .owner
        .unwrap()
        .node;
    let mut index = 0;
    while cluster.admin(index).await.ring().await.unwrap().node != owner {
        index += 1;
    }
    let load = Overload::start(&cluster).await;
    // The first window starts empty, so it says little about sustained overload.
    load.wait_for_full_window(now_ns() + WINDOW_NS).await;
    cluster.kill(index);
    load.wait_for_full_window(now_ns()).await;
    load.verify_limit().await;
}
