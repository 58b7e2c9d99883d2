//! A load generator that keeps sending checks through node failures and records the results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use distributed_rate_limiter::{Check, Client, Decision, Error};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;

use super::{Granted, now_ns};

/// A key under a policy.
pub(crate) type PolicyKey = (&'static str, String);

/// The shape of a load.
#[derive(Debug, Clone)]
pub(crate) struct Workload {
    pub(crate) policies: &'static [&'static str],
    /// Number of keys per policy.
    pub(crate) keys: u32,
    /// Number of hot keys, which get half of the checks. With 0 the distribution is uniform.
    pub(crate) hot: u32,
    /// Number of tasks. Each has one batch in flight.
    pub(crate) tasks: u64,
    /// Longest pause between two batches of a task.
    pub(crate) pause: Duration,
}

/// A running load.
#[derive(Debug)]
pub(crate) struct Load {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<History>>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    grants: AtomicU64,
    denials: AtomicU64,
    key_stats: Mutex<BTreeMap<PolicyKey, KeyStats>>,
}

/// Running totals for one key.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct KeyStats {
    /// Permits that were granted.
    pub(crate) granted: u64,
    /// Time of the latest decision.
    pub(crate) decided_ns: u64,
    /// Longest interval between two decisions.
    pub(crate) gap_ns: u64,
}

/// A check that got an error or a degraded decision.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) sent_ns: u64,
    pub(crate) received_ns: u64,
    pub(crate) key: String,
    pub(crate) error: String,
}

/// The results that the tasks observed.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) granted: BTreeMap<PolicyKey, Vec<Granted>>,
    pub(crate) denied: u64,
    pub(crate) failed: u64,
    /// The first [`MAX_RECORDED_FAILURES`] failures of each task.
    pub(crate) failures: Vec<Failure>,
    /// Duration of the slowest call.
    pub(crate) slowest_ns: u64,
}

const MAX_RECORDED_FAILURES: usize = 10_000;

/// Recorded as the error of a degraded decision.
pub(crate) const DEGRADED: &str = "Degraded";

impl Load {
    /// Starts the load. Must be called inside a runtime.
    pub(crate) fn start(client: &Client, workload: &Workload, seed: u64) -> Self {
        Self::start_with(std::slice::from_ref(client), workload, seed)
    }

    /// Like [`Load::start`], with the tasks spread over several clients.
    pub(crate) fn start_with(clients: &[Client], workload: &Workload, seed: u64) -> Self {
        let shared = Arc::new(Shared::default());
        let tasks = (0..workload.tasks)
            .zip(clients.iter().cycle())
            .map(|(task, client)| {
                let worker = Worker {
                    client: client.clone(),
                    workload: workload.clone(),
                    random: StdRng::seed_from_u64(seed ^ task),
                    shared: Arc::clone(&shared),
                    history: History::default(),
                };
                tokio::spawn(worker.run())
            })
            .collect();
        Self { shared, tasks }
    }

    /// Number of decisions so far.
    pub(crate) fn decisions(&self) -> u64 {
        self.grants() + self.denials()
    }

    /// Number of decisions so far that have allowed their check.
    pub(crate) fn grants(&self) -> u64 {
        self.shared.grants.load(Ordering::Relaxed)
    }

    /// Number of decisions so far that have denied their check.
    pub(crate) fn denials(&self) -> u64 {
        self.shared.denials.load(Ordering::Relaxed)
    }

    pub(crate) fn key_stats(&self) -> BTreeMap<PolicyKey, KeyStats> {
        self.shared.key_stats.lock().clone()
    }

    /// Stops all tasks and returns their combined history.
    pub(crate) async fn stop(self) -> History {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut all = History::default();
        for task in self.tasks {
            let history = task.await.unwrap();
            all.denied += history.denied;
            all.failed += history.failed;
            all.failures.extend(history.failures);
            all.slowest_ns = all.slowest_ns.max(history.slowest_ns);
            for (policy_key, granted) in history.granted {
                all.granted.entry(policy_key).or_default().extend(granted);
            }
        }
        all
    }
}

impl History {
    /// The grants of all keys.
    pub(crate) fn grants(&self) -> impl Iterator<Item = &Granted> {
        self.granted.values().flatten()
    }
}

struct Worker {
    client: Client,
    workload: Workload,
    random: StdRng,
    shared: Arc<Shared>,
    history: History,
}

impl Worker {
    async fn run(mut self) -> History {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let batch: Vec<(PolicyKey, u64)> = self.choose();
            let checks = batch
                .iter()
                .map(|((policy, key), cost)| Check::new(policy, key.as_str()).cost(*cost));

            let sent_ns = now_ns();
            let decisions = self.client.check_batch(checks).await;
            let received_ns = now_ns();

            let took_ns = received_ns - sent_ns;
            self.history.slowest_ns = self.history.slowest_ns.max(took_ns);
            for ((policy_key, cost), result) in batch.into_iter().zip(decisions) {
                let call = Granted {
                    sent_ns,
                    received_ns,
                    cost,
                };
                self.record(policy_key, call, &result);
            }

            let pause = self.workload.pause.mul_f64(self.random.random());
            tokio::time::sleep(pause).await;
        }
        self.history
    }

    /// Picks one to four checks, occasionally with a cost above 1.
    fn choose(&mut self) -> Vec<(PolicyKey, u64)> {
        let count = self.random.random_range(1..=4);
        (0..count).map(|_| self.choose_check()).collect()
    }

    /// Picks a key and a cost.
    fn choose_check(&mut self) -> (PolicyKey, u64) {
        let policy = self.random.random_range(0..self.workload.policies.len());
        let hot = self.workload.hot > 0 && self.random.random_bool(0.5);
        let keys = if hot {
            self.workload.hot
        } else {
            self.workload.keys
        };
        let key = self.random.random_range(0..keys);
        let cost = if self.random.random_bool(0.1) { 3 } else { 1 };
        ((self.workload.policies[policy], format!("key-{key}")), cost)
    }

    fn record(&mut self, policy_key: PolicyKey, call: Granted, result: &Result<Decision, Error>) {
        match result {
            Ok(decision) => {
                if decision.is_degraded() {
                    self.fail(&policy_key, call, DEGRADED.to_owned());
                } else {
                    let count = if decision.allowed {
                        &self.shared.grants
                    } else {
                        &self.shared.denials
                    };
                    count.fetch_add(1, Ordering::Relaxed);
                    self.history.denied += u64::from(!decision.allowed);
                    let permits = if decision.allowed { call.cost } else { 0 };
                    self.shared.decided(&policy_key, call.received_ns, permits);
                }
                if decision.allowed {
                    self.history
                        .granted
                        .entry(policy_key)
                        .or_default()
                        .push(call);
                }
            }
            Err(error) => self.fail(&policy_key, call, format!("{error:?}")),
        }
    }

    fn fail(&mut self, (_, key): &PolicyKey, call: Granted, error: String) {
        self.history.failed += 1;
        if self.history.failures.len() < MAX_RECORDED_FAILURES {
            self.history.failures.push(Failure {
                sent_ns: call.sent_ns,
                received_ns: call.received_ns,
                key: key.clone(),
                error,
            });
        }
    }
}

impl Shared {
    fn decided(&self, policy_key: &PolicyKey, at_ns: u64, permits: u64) {
        let mut key_stats = self.key_stats.lock();
        let stats = match key_stats.get_mut(policy_key) {
            Some(stats) => stats,
            None => key_stats.entry(policy_key.clone()).or_default(),
        };
        if stats.decided_ns > 0 {
            let gap_ns = at_ns.saturating_sub(stats.decided_ns);
            stats.gap_ns = stats.gap_ns.max(gap_ns);
        }
        stats.decided_ns = stats.decided_ns.max(at_ns);
        stats.granted += permits;
    }
}
