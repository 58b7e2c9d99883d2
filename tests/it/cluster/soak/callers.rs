//! The load. Each caller works in rounds of a few seconds. A round uses keys that no other round
//! uses, verifies their limits and forgets them, so the test's own memory is bounded too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distributed_rate_limiter::admin::Admin;
use distributed_rate_limiter::{Check, Client, ClientBuilder, Decision, Error, KeyOverride};
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::tally::Tally;
use super::{NODES, Processes};
use crate::cluster::{SHORT_TIMEOUT, assert_within_limit};
use crate::support::http::Connection;
use crate::support::{
    Cluster, Granted, Hold, Outcome, SECOND_NS, assert_within_bucket, assert_within_quota,
    connected, most_held, now_ns, ns,
};

/// Every other version of the policies has the lower limit. Grants are held to the higher one.
const WINDOW_LIMIT: &str = "12/5s";
const LOWER_WINDOW_LIMIT: &str = "10/5s";
const RATE_PER_SECOND: u64 = 1;
const BURST: u64 = 10;
const QUOTA_PER_MINUTE: u64 = 15;
const CONCURRENT: usize = 2;
const PACED_PER_SECOND: u64 = 2;
const OVERRIDE_LIMIT: &str = "5/5s";

/// Of three checks with this cost, a window grants two.
const LARGE_COST: u64 = 5;

/// The batches of one round, which is long enough to span a failover.
const BATCHES: u64 = 40;
const BATCH_PAUSE: Duration = Duration::from_millis(250);

/// The keys that are in every batch of a round, and so exceed their limit.
const HOT_KEYS: usize = 24;

/// The keys of a batch that are never used again.
const ONE_TIME_KEYS: usize = 100;

/// These keys are long, and their policies store them. Even this light load then fills the
/// replication backlog within the warm-up, and has RocksDB compact every few minutes.
const ONE_TIME_KEY_BYTES: usize = 200;

const RESERVATION_TTL: Duration = Duration::from_secs(2);
const OVERRIDE_TTL: Duration = Duration::from_secs(10);

/// Allows for the nodes' rounding of an expiry time.
const EXPIRY_MARGIN_NS: u64 = SECOND_NS / 100;

/// The text of `limits.toml`. Each version has a policy that no other version has.
pub(super) fn policies(version: u64) -> String {
    let window_limit = if version.is_multiple_of(2) {
        WINDOW_LIMIT
    } else {
        LOWER_WINDOW_LIMIT
    };
    format!(
        "[policy.window]\nlimit = \"{window_limit}\"\nstore_keys = true\n\
         [policy.bucket]\nlimit = \"{RATE_PER_SECOND}/s burst {BURST}\"\nstore_keys = true\n\
         [policy.quota]\nlimit = \"{QUOTA_PER_MINUTE}/calendar-minute\"\nstore_keys = true\n\
         [policy.held]\nlimit = \"{CONCURRENT} concurrent\"\n\
         [policy.paced]\nlimit = \"{PACED_PER_SECOND}/s\"\ndurability = \"fsync\"\n\
         [policy.temporary-{version}]\nlimit = \"{WINDOW_LIMIT}\"\n"
    )
}

/// One way of using the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Caller {
    SlidingWindow,
    TokenBucket,
    Quota,
    Reservations,
    Waiters,
    Overrides,
    QuicConnections,
    HttpConnections,
    PolicyChanges,
}

impl Caller {
    pub(super) const ALL: [Self; 9] = [
        Self::SlidingWindow,
        Self::TokenBucket,
        Self::Quota,
        Self::Reservations,
        Self::Waiters,
        Self::Overrides,
        Self::QuicConnections,
        Self::HttpConnections,
        Self::PolicyChanges,
    ];

    /// The pause after each round.
    const fn pause(self) -> Duration {
        match self {
            Self::SlidingWindow | Self::TokenBucket | Self::Quota => Duration::ZERO,
            Self::Reservations | Self::Waiters => Duration::from_millis(100),
            Self::Overrides | Self::HttpConnections => Duration::from_millis(500),
            Self::QuicConnections => Duration::from_secs(2),
            Self::PolicyChanges => Duration::from_secs(5),
        }
    }
}

/// All callers, running.
pub(super) struct Callers {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    builder: ClientBuilder,
    client: Client,
    /// A client that may set overrides.
    operator: Client,
    admin: Admin,
    processes: Processes,
    tally: Arc<Tally>,
    stop: AtomicBool,
}

impl Callers {
    pub(super) async fn start(
        cluster: &Cluster,
        processes: &Processes,
        tally: &Arc<Tally>,
    ) -> Self {
        let builder = cluster.client().timeout(SHORT_TIMEOUT);
        let shared = Arc::new(Shared {
            client: connected(async || builder.clone().connect().await).await,
            builder,
            operator: cluster.client_as_admin().await.with_timeout(SHORT_TIMEOUT),
            admin: cluster.admin(0).await,
            processes: Arc::clone(processes),
            tally: Arc::clone(tally),
            stop: AtomicBool::new(false),
        });
        let mut tasks = JoinSet::new();
        for caller in Caller::ALL {
            tasks.spawn(run_rounds(caller, Arc::clone(&shared)));
        }
        Self { shared, tasks }
    }

    /// Lets the rounds finish. Panics if any round has found a limit exceeded.
    pub(super) async fn stop(self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
    }
}

async fn run_rounds(caller: Caller, shared: Arc<Shared>) {
    let mut number = 0;
    while !shared.stop.load(Ordering::Relaxed) {
        number += 1;
        let round = Round {
            shared: &shared,
            caller,
            number,
            key: format!("{caller:?}-{number}"),
        };
        round.run().await;
        sleep(caller.pause()).await;
    }
}

struct Round<'a> {
    shared: &'a Shared,
    caller: Caller,
    number: u64,
    /// The round's key, or the prefix of its keys.
    key: String,
}

impl Round<'_> {
    async fn run(&self) {
        match self.caller {
            Caller::SlidingWindow => {
                for (key, granted) in self.send_batches("window").await {
                    assert_within_limit("window", &key, WINDOW_LIMIT, &granted);
                }
            }
            Caller::TokenBucket => {
                for (key, granted) in self.send_batches("bucket").await {
                    assert_within_bucket(&key, &granted, RATE_PER_SECOND, BURST);
                }
            }
            Caller::Quota => {
                for (key, granted) in self.send_batches("quota").await {
                    assert_within_quota(&key, &granted, QUOTA_PER_MINUTE);
                }
            }
            Caller::Reservations => self.compete_for_permits().await,
            Caller::Waiters => self.queue_up().await,
            Caller::Overrides => self.override_key().await,
            Caller::QuicConnections => self.connect_over_quic().await,
            Caller::HttpConnections => self.connect_over_http().await,
            Caller::PolicyChanges => self.change_policies().await,
        }
    }

    fn count(&self, outcome: Outcome) {
        self.shared.tally.count(self.caller, outcome);
    }

    /// Counts a call that has just returned, and returns its record if it was granted.
    fn record(&self, outcome: Outcome, sent_ns: u64, cost: u64) -> Option<Granted> {
        self.count(outcome);
        (outcome == Outcome::Granted).then(|| Granted {
            sent_ns,
            received_ns: now_ns(),
            cost,
        })
    }

    /// Returns each hot key with its grants, apart from those that were refunded.
    async fn send_batches(&self, policy: &str) -> Vec<(String, Vec<Granted>)> {
        let client = &self.shared.client;
        let mut hot: Vec<(String, Vec<Granted>)> = (0..HOT_KEYS)
            .map(|index| (format!("{}-hot-{index}", self.key), Vec::new()))
            .collect();
        for batch in 0..BATCHES {
            let one_time: Vec<String> = (0..ONE_TIME_KEYS)
                .map(|index| format!("{}-{batch}-{index}", self.key))
                .map(|key| format!("{key:.<ONE_TIME_KEY_BYTES$}"))
                .collect();
            let keys = hot.iter().map(|(key, _)| key).chain(&one_time);
            let checks: Vec<_> = keys.map(|key| Check::new(policy, key.as_str())).collect();

            let sent_ns = now_ns();
            let results = client.check_batch(checks).await;

            let records: Vec<_> = results
                .iter()
                .map(|result| self.record(outcome_of(result), sent_ns, 1))
                .collect();
            let refunded = rand::random_range(0..HOT_KEYS);
            for (index, (key, granted)) in hot.iter_mut().enumerate() {
                let receipt = results[index]
                    .as_ref()
                    .ok()
                    .and_then(|decision| decision.grant);
                match receipt {
                    // Even a refund that fails may have been applied.
                    Some(receipt) if index == refunded => {
                        client.refund(policy, key, receipt).await.ok();
                    }
                    _ => granted.extend(records[index]),
                }
            }
            sleep(BATCH_PAUSE).await;
        }
        hot
    }

    async fn compete_for_permits(&self) {
        let holders = (0..2 * CONCURRENT).map(|_| self.hold_permit());
        let holds: Vec<Hold> = join_all(holders).await.into_iter().flatten().collect();
        assert!(most_held(&holds) <= CONCURRENT, "{}: {holds:?}", self.key);
    }

    /// Holds a permit for a moment, and then settles it, cancels it or leaves it to expire.
    async fn hold_permit(&self) -> Option<Hold> {
        let client = &self.shared.client;
        let sent_ns = now_ns();
        let result = client
            .reserve("held", &self.key, 1)
            .ttl(RESERVATION_TTL)
            .await;
        self.count(match &result {
            Ok(reserved) => outcome_of(&Ok(reserved.decision)),
            Err(Error::RateLimitExceeded { decisions, .. }) => outcome_of(&Ok(decisions[0])),
            Err(_) => Outcome::Failed,
        });
        let reservation = result.ok()?.reservation;

        let from_ns = now_ns();
        sleep(Duration::from_millis(500)).await;
        let expiry_ns = sent_ns + ns(RESERVATION_TTL) - EXPIRY_MARGIN_NS;
        let until_ns = now_ns().min(expiry_ns);
        match self.number % 3 {
            0 => drop(reservation.settle(1).await),
            1 => drop(reservation.cancel().await),
            _ => drop(client.detach(reservation)),
        }
        Some(Hold {
            key: 0,
            from_ns,
            until_ns,
        })
    }

    /// More waiters queue for a key than can be served in time, and one of them hangs up.
    async fn queue_up(&self) {
        let waiters = join_all((0..6).map(|_| self.wait_for_permit()));
        let impatient = async {
            sleep(Duration::from_millis(50)).await;
            let call = self.shared.client.wait("paced", &self.key);
            timeout(Duration::from_millis(200), call.into_future())
                .await
                .ok();
        };
        let (granted, ()) = tokio::join!(waiters, impatient);
        let granted: Vec<Granted> = granted.into_iter().flatten().collect();
        assert_paced(&self.key, &granted);
    }

    async fn wait_for_permit(&self) -> Option<Granted> {
        let sent_ns = now_ns();
        let call = self.shared.client.wait("paced", &self.key);
        let outcome = match call.max_wait(Duration::from_millis(1500)).await {
            Ok(_) => Outcome::Granted,
            Err(Error::RateLimitExceeded { .. }) => Outcome::Denied,
            Err(_) => Outcome::Failed,
        };
        self.record(outcome, sent_ns, 1)
    }

    /// Lowers the limit of a key with an override, which is left to expire.
    async fn override_key(&self) {
        let value = KeyOverride::limits(OVERRIDE_LIMIT.parse().unwrap()).expires_in(OVERRIDE_TTL);
        let expiry_ns = now_ns() + ns(OVERRIDE_TTL) - EXPIRY_MARGIN_NS;
        let operator = &self.shared.operator;
        if operator
            .set_override("window", &self.key, value)
            .await
            .is_err()
        {
            self.count(Outcome::Failed);
            return;
        }
        let mut granted = self.exhaust_window(&self.shared.client, "window").await;
        granted.retain(|grant| grant.received_ns < expiry_ns);
        assert_within_limit("window", &self.key, OVERRIDE_LIMIT, &granted);
    }

    async fn connect_over_quic(&self) {
        let Ok(client) = self.shared.builder.clone().connect().await else {
            self.count(Outcome::Failed);
            return;
        };
        let granted = self.exhaust_window(&client, "window").await;
        assert_within_limit("window", &self.key, WINDOW_LIMIT, &granted);
        // The others are just dropped.
        if self.number.is_multiple_of(2) {
            client.close().await.unwrap();
        }
    }

    /// Checks one key at each node that is up, and has one of them render its metrics.
    async fn connect_over_http(&self) {
        let path = format!("/v1/check/window?key={}&cost={LARGE_COST}", self.key);
        let processes = self.shared.processes.lock().clone();
        let scraped = rand::random_range(0..10 * NODES);
        let mut granted = Vec::new();
        for (node, process) in processes.into_iter().flatten().enumerate() {
            let Ok(mut connection) = Connection::try_open(process.http).await else {
                self.count(Outcome::Failed);
                continue;
            };
            let sent_ns = now_ns();
            let outcome = match connection.get(&path).await.map(|reply| reply.status) {
                Ok(200) => Outcome::Granted,
                Ok(429) => Outcome::Denied,
                _ => Outcome::Failed,
            };
            granted.extend(self.record(outcome, sent_ns, LARGE_COST));
            if node == scraped {
                connection.get("/metrics").await.ok();
            }
        }
        assert_within_limit("window", &self.key, WINDOW_LIMIT, &granted);
    }

    /// Replaces the temporary policy with one of another name, and uses that.
    async fn change_policies(&self) {
        let text = policies(self.number);
        if self.shared.admin.apply_policies(&text).await.is_err() {
            self.count(Outcome::Failed);
            return;
        }
        let policy = format!("temporary-{}", self.number);
        let granted = self.exhaust_window(&self.shared.client, &policy).await;
        assert_within_limit(&policy, &self.key, WINDOW_LIMIT, &granted);
    }

    /// Asks for more than a sliding window has, and returns the grants.
    async fn exhaust_window(&self, client: &Client, policy: &str) -> Vec<Granted> {
        let mut granted = Vec::new();
        for _ in 0..3 {
            let sent_ns = now_ns();
            let result = client.check(policy, &self.key).cost(LARGE_COST).await;
            granted.extend(self.record(outcome_of(&result), sent_ns, LARGE_COST));
        }
        granted
    }
}

/// All policies fail closed, so even a degraded grant would count against the limit.
fn outcome_of(result: &Result<Decision, Error>) -> Outcome {
    match result {
        Ok(decision) if decision.allowed => Outcome::Granted,
        Ok(decision) if !decision.is_degraded() => Outcome::Denied,
        _ => Outcome::Failed,
    }
}

/// Waiters begin together, so those that are woken later fit into no window with their request.
/// Instead, all grants up to each response are counted: at 2/s, the third takes a second.
fn assert_paced(key: &str, granted: &[Granted]) {
    let Some(first_sent_ns) = granted.iter().map(|grant| grant.sent_ns).min() else {
        return;
    };
    let mut received_ns: Vec<u64> = granted.iter().map(|grant| grant.received_ns).collect();
    received_ns.sort_unstable();
    for (earlier_grants, received_ns) in (0..).zip(received_ns) {
        let full_windows = earlier_grants / PACED_PER_SECOND;
        assert!(
            received_ns - first_sent_ns >= full_windows * SECOND_NS,
            "the waiters of {key} were woken too early: {granted:?}"
        );
    }
}
