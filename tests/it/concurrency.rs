//! Concurrent callers never get more than the limit in total.

use distributed_rate_limiter::policy::{Limit, Policy, PolicySet};
use distributed_rate_limiter::{Client, Limiter, LimiterOptions};
use tokio::runtime::Builder;
use tokio::task::JoinSet;

use crate::support::{Sandbox, connect};

const TASKS: usize = 64;
const LIMIT: usize = 200;

/// Enough that the tasks together exceed the limit.
const CHECKS_PER_TASK: usize = 5;

fn policies() -> PolicySet {
    let mut set = PolicySet::default();
    set.policies.insert(
        "api".to_owned(),
        Policy::new(format!("{LIMIT}/hour").parse::<Limit>().unwrap()),
    );
    set
}

/// Runs [`TASKS`] tasks spread over `clients`, and returns their total grants.
async fn total_grants(clients: &[Client], key: &'static str) -> usize {
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let client = clients[task % clients.len()].clone();
        tasks.spawn(async move {
            let mut granted = 0;
            for _ in 0..CHECKS_PER_TASK {
                granted += usize::from(client.check("api", key).await.unwrap().allowed);
            }
            granted
        });
    }
    tasks.join_all().await.into_iter().sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_tasks_get_exactly_the_limit_over_one_or_many_connections() {
    let sandbox = Sandbox::new(&format!("policy.api.limit = '{LIMIT}/hour'"));
    let node = sandbox.start();
    let open = async |connections| connect(sandbox.client(&node).connections(connections)).await;
    let one = [open(1).await];
    assert_eq!(total_grants(&one, "one connection").await, LIMIT);
    let many = [open(8).await];
    assert_eq!(
        total_grants(&many, "one client of eight connections").await,
        LIMIT
    );
    let mut clients = Vec::new();
    for _ in 0..8 {
        clients.push(open(1).await);
    }
    assert_eq!(total_grants(&clients, "eight clients").await, LIMIT);
    let status = sandbox.admin(&node).await.status().await.unwrap();
    assert_eq!(
        (status.grants, status.checks),
        (3 * LIMIT as u64, (3 * TASKS * CHECKS_PER_TASK) as u64)
    );
}

#[test]
fn concurrent_threads_get_exactly_the_limit_from_a_limiter_in_memory() {
    assert_threads_get_exactly_the_limit(LimiterOptions::in_memory(policies()));
}

#[test]
fn concurrent_threads_get_exactly_the_limit_from_a_limiter_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    assert_threads_get_exactly_the_limit(LimiterOptions::at(dir.path(), policies()));
}

fn assert_threads_get_exactly_the_limit(options: LimiterOptions) {
    let limiter = Limiter::open(options).unwrap();
    let granted: usize = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8)
            .map(|_| scope.spawn(|| thread_grants(&limiter)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .sum()
    });
    assert_eq!(granted, LIMIT);
    let runtime = Builder::new_current_thread().build().unwrap();
    runtime.block_on(limiter.close()).unwrap();
}

/// Runs single checks and batches that repeat the key, and returns the grants.
fn thread_grants(limiter: &Limiter) -> usize {
    let runtime = Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let mut granted = 0;
        for _ in 0..TASKS {
            granted += usize::from(limiter.check("api", "user-7").await.unwrap().allowed);
            let results = limiter.check_batch([("api", "user-7", 1); 3]).await;
            granted += results
                .into_iter()
                .filter(|result| result.as_ref().unwrap().allowed)
                .count();
        }
        granted
    })
}
