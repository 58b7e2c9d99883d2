//! Creates a cluster from nodes that all have empty data directories and the same join list.
//!
//! Two clusters would each grant every limit, so no node creates one unless an operator runs
//! `ratelimitctl cluster init`, and then only one node can:
//!
//! 1. Any node passes the request on to the *founder*, the node whose address sorts first in its
//!    join list. Concurrent requests therefore meet at one node, which creates the cluster once.
//! 2. The founder first asks *every* other seed to confirm that it belongs to no cluster and has
//!    the same founder. A founder whose disk was replaced thus learns of the existing cluster, or
//!    waits for the seeds that it cannot reach.
//! 3. In case the cluster lives on only in nodes that are not seeds, a node also reports that the
//!    cluster exists while one of its members keeps dialling it.
//!
//! The other nodes then join the founder as they would join any cluster.
//!
//! With `--restore`, the operator sends a backup straight to the founder, which initializes its data
//! directory from it after the same checks.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use ratelimit_client::internal::init_step;
use ratelimit_client::{ClientBuilder, Error};
use ratelimit_core::protocol::admin::{InitOutcome, InitStep};
use ratelimit_core::protocol::backup::RestoreStep;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::clock::mono_now;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::upload::BackupUpload;

/// How long the founder waits for a seed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node waits for the founder, which in turn waits for the seeds.
const CREATE_TIMEOUT: Duration = Duration::from_secs(6);

/// A cluster dials a member that it has lost at least this often.
pub(crate) const REDIAL_INTERVAL: Duration = Duration::from_secs(3);

const _: () = assert!(
    CREATE_TIMEOUT.as_millis() > CONFIRM_TIMEOUT.as_millis()
        && CREATE_TIMEOUT.as_millis() > REDIAL_INTERVAL.as_millis(),
    "G4: the founder answers before the node that has asked it gives up"
);

/// Answers [`InitStep`]s on a node that does not belong to a cluster yet.
#[derive(Debug)]
pub struct ClusterInit<'a> {
    /// Sorted, so the first is the founder.
    seeds: BTreeSet<&'a str>,
    advertise: &'a str,
    /// Connects to the seeds, with this node's certificate.
    builder: ClientBuilder,
    /// The configured cluster id, which shows that the cluster has been created before.
    expected_cluster: Option<u128>,
    /// Whether this node is to create the cluster.
    should_create: watch::Sender<bool>,
    started: MonoTime,
    /// When a member of a cluster last dialled this node.
    last_dialled: Mutex<Option<MonoTime>>,
    upload: BackupUpload,
}

impl<'a> ClusterInit<'a> {
    /// `seeds` must not be empty.
    pub fn new(
        seeds: &'a [String],
        advertise: &'a str,
        builder: ClientBuilder,
        expected_cluster: Option<u128>,
        upload: BackupUpload,
    ) -> Self {
        Self {
            seeds: seeds.iter().map(String::as_str).collect(),
            advertise,
            builder,
            expected_cluster,
            should_create: watch::Sender::new(false),
            started: mono_now(),
            last_dialled: Mutex::new(None),
            upload,
        }
    }

    /// Records that the member of a cluster at `address` has dialled this node.
    pub fn on_dialled_by_member(&self, address: &str) {
        if self.last_dialled.lock().replace(mono_now()).is_none() {
            tracing::info!(
                ?address,
                "a member of an existing cluster is contacting this node; if this node does not \
                 join, add that address to --join"
            );
        }
    }

    fn is_dialled_by_member(&self) -> bool {
        let last_dialled = *self.last_dialled.lock();
        last_dialled.is_some_and(|at| mono_now().since(at) < 3 * REDIAL_INTERVAL)
    }

    /// Resolves when this node is to create the cluster. Cancel safe.
    pub async fn creation_requested(&self) {
        // Cannot fail, since `self` holds the sender.
        let mut should_create = self.should_create.subscribe();
        drop(should_create.wait_for(|create| *create).await);
    }

    /// # Errors
    /// [`WireError::CommandRefused`] if the join lists do not determine a single founder, this
    /// node expects an existing cluster, or a backup cannot be restored.
    /// [`WireError::ResponseLost`] if the founder may have created the cluster.
    pub async fn handle(&self, step: InitStep<'_>) -> Result<InitOutcome, WireError> {
        if *self.should_create.borrow() {
            return Ok(being_created());
        }
        if self.is_dialled_by_member() {
            return Ok(InitOutcome::Exists);
        }
        if let Some(id) = self.expected_cluster {
            return Err(WireError::CommandRefused {
                reason: format!(
                    "{} waits for cluster {id:032x}; to create a new one, remove [cluster] id",
                    self.advertise
                ),
            });
        }

        let founder = *self.seeds.first().expect("a waiting node has seeds");
        match step {
            InitStep::Create(theirs)
            | InitStep::Confirm(theirs)
            | InitStep::Restore {
                step: RestoreStep::Begin {
                    founder: theirs, ..
                },
                ..
            } if theirs != founder => Err(WireError::CommandRefused {
                reason: format!(
                    "the join lists differ: that of {} has {founder} as its lowest address, \
                         and another has {theirs}; start every node with the same --join list",
                    self.advertise
                ),
            }),
            InitStep::Request if self.advertise != founder => {
                let step = InitStep::Create(founder);
                self.send_step(founder, step, CREATE_TIMEOUT).await
            }
            InitStep::Request | InitStep::Create(_) => self.create_cluster(founder, None).await,
            InitStep::Confirm(_) => Ok(InitOutcome::Confirmed),
            InitStep::FindFounder => Ok(InitOutcome::Founder(founder.to_owned())),
            InitStep::Restore { upload, step } => self.restore(founder, upload, step).await,
        }
    }

    async fn restore(
        &self,
        founder: &str,
        upload: u64,
        step: RestoreStep<'_>,
    ) -> Result<InitOutcome, WireError> {
        match step {
            RestoreStep::Begin {
                accept_stale_usage,
                wall_ms,
                ..
            } => {
                // The seeds are asked again at the end. Asking now avoids a futile upload.
                let outcome = self.confirm_with_seeds(founder).await?;
                if outcome == InitOutcome::Confirmed {
                    self.upload.begin(upload, accept_stale_usage, wall_ms)?;
                }
                Ok(outcome)
            }
            RestoreStep::Data(bytes) => {
                self.upload.write(upload, bytes)?;
                Ok(InitOutcome::Confirmed)
            }
            RestoreStep::Finish => self.create_cluster(founder, Some(upload)).await,
        }
    }

    /// Creates the cluster, from the backup in `upload` if there is one.
    async fn create_cluster(
        &self,
        founder: &str,
        upload: Option<u64>,
    ) -> Result<InitOutcome, WireError> {
        let outcome = self.confirm_with_seeds(founder).await?;
        if outcome != InitOutcome::Confirmed {
            return Ok(outcome);
        }

        // Of two concurrent requests, only the first creates the cluster. All requests run in one
        // task, and nothing below awaits.
        if *self.should_create.borrow() {
            return Ok(being_created());
        }
        if let Some(upload) = upload {
            self.upload.finish(upload)?;
        }
        self.should_create.send_replace(true);
        let seeds = self.seeds.iter().map(|&seed| seed.to_owned());
        Ok(InitOutcome::Created(seeds.collect()))
    }

    /// Returns [`InitOutcome::Confirmed`] if every other seed waits for this founder.
    async fn confirm_with_seeds(&self, founder: &str) -> Result<InitOutcome, WireError> {
        let others = self.seeds.iter().skip(1);
        let step = InitStep::Confirm(founder);

        // Members of an existing cluster must have had the time to dial this node.
        let listened = sleep(REDIAL_INTERVAL.saturating_sub(mono_now().since(self.started)));
        let replies = join_all(others.map(|seed| self.send_step(seed, step, CONFIRM_TIMEOUT)));
        let (replies, ()) = tokio::join!(replies, listened);

        // One member proves that the cluster exists, whatever the other seeds say.
        if replies.contains(&Ok(InitOutcome::Exists)) || self.is_dialled_by_member() {
            return Ok(InitOutcome::Exists);
        }
        let refusal = replies
            .into_iter()
            .find(|reply| *reply != Ok(InitOutcome::Confirmed));
        refusal.unwrap_or(Ok(InitOutcome::Confirmed))
    }

    /// Sends `step` to a seed. One that cannot be reached yields [`InitOutcome::Pending`], unless
    /// it may have created the cluster.
    async fn send_step(
        &self,
        seed: &str,
        step: InitStep<'_>,
        limit: Duration,
    ) -> Result<InitOutcome, WireError> {
        let is_in_doubt = AtomicBool::new(false);
        let unreachable = |cause: &str| {
            if is_in_doubt.load(Ordering::Relaxed) {
                return Err(WireError::ResponseLost);
            }
            Ok(InitOutcome::Pending(format!(
                "cannot reach {seed}: {cause}"
            )))
        };
        let exchange = async {
            ensure_single_node(seed).await?;
            let builder = self.builder.clone().endpoints([seed]).timeout(limit);
            let admin = match builder.connect_admin().await {
                Ok(admin) => admin,
                Err(error) => return unreachable(&error_chain(&error)),
            };
            is_in_doubt.store(matches!(step, InitStep::Create(_)), Ordering::Relaxed);
            match init_step(&admin, step).await {
                Ok(outcome) => Ok(outcome),
                Err(Error::Refused(error @ WireError::CommandRefused { .. })) => Err(error),
                Err(error) => unreachable(&error_chain(&error)),
            }
        };
        let result = timeout(limit, exchange).await;
        result.unwrap_or_else(|_| unreachable("no response"))
    }
}

fn being_created() -> InitOutcome {
    InitOutcome::Pending("the cluster is being created".to_owned())
}

/// Refuses a host name with several addresses of one family. Different nodes could answer for it,
/// and each consider itself the founder.
async fn ensure_single_node(seed: &str) -> Result<(), WireError> {
    let resolved = tokio::net::lookup_host(seed).await.into_iter().flatten();
    let (v4, v6): (BTreeSet<_>, BTreeSet<_>) = resolved.partition(std::net::SocketAddr::is_ipv4);
    if v4.len() <= 1 && v6.len() <= 1 {
        return Ok(());
    }
    Err(WireError::CommandRefused {
        reason: format!(
            "{seed} resolves to several addresses; to create a cluster, --join must list each \
             node by an address of its own"
        ),
    })
}
