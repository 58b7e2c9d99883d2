//! The limiter in process, without a network: the same engine, called directly.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OnceCell;

use super::decide::OnEvicted;
use super::maintenance::MaintenanceThread;
use super::startup::{EngineOptions, NodeRole};
use super::{CheckMode, CommitBarrier, Engine, EngineError};
use crate::config::{AfterPowerLoss, StorageConfig};
use crate::policy::PolicySet;
use crate::protocol::client::{CheckRequest, PolicyKey, RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::types::{Decision, Grant};

/// How a [`Limiter`] is to run.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LimiterOptions {
    /// The policies.
    pub policies: PolicySet,
    /// Where to keep counts; `None` (the default): in memory only, whatever the policies say.
    pub data_dir: Option<PathBuf>,
    /// Most keys in memory; default 10 million. Beyond it, keys that are on disk are evicted, and read
    /// again by the thread that next asks for them, which waits for the disk. Without a data directory
    /// new keys are answered [`WireError::Overloaded`].
    pub max_keys: u64,
    /// Most bytes of key states in memory; default 2 GiB.
    pub max_memory_bytes: u64,
    /// When counts are synced and checkpointed.
    pub storage: StorageConfig,
    /// What to do after a start that follows a possible power loss.
    pub after_power_loss: AfterPowerLoss,
}

impl LimiterOptions {
    /// A limiter of these policies that counts in memory.
    pub const fn in_memory(policies: PolicySet) -> Self {
        Self {
            policies,
            data_dir: None,
            max_keys: 10_000_000,
            max_memory_bytes: 2 << 30,
            storage: StorageConfig::DEFAULT,
            after_power_loss: AfterPowerLoss::Accept,
        }
    }

    /// A limiter of these policies that keeps its counts in `data_dir`, which is made if it is
    /// missing or empty.
    pub fn at(data_dir: impl Into<PathBuf>, policies: PolicySet) -> Self {
        Self {
            data_dir: Some(data_dir.into()),
            ..Self::in_memory(policies)
        }
    }
}

/// Why the limiter did not decide. Unless the error says otherwise, nothing was counted.
pub type CheckError = WireError;

/// A limiter in this process: for tests, and for programs that are one process.
///
/// Cheap to clone; all clones are one limiter. Counts that are kept survive as the policy's
/// durability says. Call [`Limiter::close`] at the end; a limiter that is just dropped recovers
/// like after a crash.
///
/// ```
/// use crate::policy::{Limit, Policy, PolicySet};
/// use distributed_rate_limiter::node::{Limiter, LimiterOptions};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut policies = PolicySet::default();
/// policies.policies.insert("api".into(), Policy::new("2/min".parse::<Limit>()?));
/// let limiter = Limiter::open(LimiterOptions::in_memory(policies))?;
///
/// assert!(limiter.check("api", "user-42", 1).await?.allowed);
/// assert!(limiter.check("api", "user-42", 1).await?.allowed);
/// let denied = limiter.check("api", "user-42", 1).await?;
/// assert!(!denied.allowed && denied.retry_after.as_secs() >= 59);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Limiter {
    engine: Arc<Engine>,
    upkeep: Arc<parking_lot::Mutex<MaintenanceThread>>,
    /// How closing went: a store is closed once, whoever of the clones asks.
    closed: Arc<OnceCell<Result<(), CheckError>>>,
}

impl Limiter {
    /// Opens a limiter, with the counts that its data directory holds.
    ///
    /// # Errors
    /// [`EngineError`], for example if another process uses the directory.
    pub fn open(options: LimiterOptions) -> Result<Self, EngineError> {
        let engine = Engine::open(
            &EngineOptions {
                data_dir: options.data_dir,
                create: true,
                max_keys: options.max_keys,
                max_bytes: options.max_memory_bytes,
                sync_interval: options.storage.sync_interval,
                max_clock_error: Some(Duration::from_secs(5)),
                after_power_loss: options.after_power_loss,
                max_in_flight: 0,
                role: NodeRole::Standalone,
            },
            &options.policies,
        )?;
        let upkeep = MaintenanceThread::start(Arc::clone(&engine), options.storage);
        let upkeep = upkeep.map_err(EngineError::Thread)?;
        Ok(Self {
            engine,
            upkeep: Arc::new(parking_lot::Mutex::new(upkeep)),
            closed: Arc::default(),
        })
    }

    /// Decides a request of `cost` permits of `key` under `policy`, and counts it if it is granted.
    ///
    /// Resolves once the grant is kept as the policy's durability says. Dropped before that, the
    /// grant may stay counted. Where more keys are in use than [`LimiterOptions::max_keys`], it may block
    /// the thread that polls it while it reads one from disk.
    ///
    /// # Errors
    /// [`CheckError`]; after `StorageFailed` the grant may have been counted.
    pub async fn check(&self, policy: &str, key: &str, cost: u64) -> Result<Decision, CheckError> {
        let answer = self
            .engine
            .check_single(&CheckRequest::named(policy, key, cost), CheckMode::Consume);
        if let Some(wait) = answer.barrier {
            self.kept(wait).await?;
        }
        Ok(answer.decision?.decision(cost))
    }

    /// Decides several requests, each by itself, as one batch: several times as fast as one by
    /// one. The answers are in the order of the requests.
    pub async fn check_many(
        &self,
        requests: &[(&str, &str, u64)],
    ) -> Vec<Result<Decision, CheckError>> {
        let requests: Vec<_> = requests
            .iter()
            .map(|&(policy, key, cost)| CheckRequest::named(policy, key, cost))
            .collect();
        let mut decisions = Vec::new();
        self.engine.check_batch(
            &requests,
            CheckMode::Consume,
            OnEvicted::Load,
            &mut decisions,
        );
        let durable = match decisions
            .iter()
            .filter_map(|pending| pending.barrier)
            .reduce(CommitBarrier::join)
        {
            Some(barrier) => self.kept(barrier).await,
            None => Ok(()),
        };
        decisions
            .into_iter()
            .zip(&requests)
            .map(|(pending, request)| match &durable {
                Err(error) if pending.barrier.is_some() => Err(error.clone()),
                _ => Ok(pending.decision?.decision(request.cost)),
            })
            .collect()
    }

    /// What a check would be answered, counting nothing.
    ///
    /// # Errors
    /// [`CheckError`].
    pub fn peek(&self, policy: &str, key: &str, cost: u64) -> Result<Decision, CheckError> {
        let mut answers = Vec::with_capacity(1);
        let asks = [CheckRequest::named(policy, key, cost)];
        self.engine
            .check_batch(&asks, CheckMode::Peek, OnEvicted::Load, &mut answers);
        let answer = answers.pop().ok_or(CheckError::Unavailable)?;
        answer.decision.map(|decision| decision.decision(cost))
    }

    /// Gives back what a check counted, while it still counts; returns how many permits.
    ///
    /// # Errors
    /// [`CheckError`]; after `StorageFailed` it may have been given back.
    pub async fn refund(&self, policy: &str, key: &str, grant: Grant) -> Result<u64, CheckError> {
        let target = PolicyKey::named(policy, key);
        let body = RequestBody::Refund {
            target,
            at_ms: grant.at.as_ms(),
            cost: grant.cost,
        };
        match self.command(body).await? {
            ResponseBody::Refunded { permits } => Ok(permits),
            _ => Err(CheckError::Unavailable),
        }
    }

    /// Forgets all counts of a key under a policy.
    ///
    /// # Errors
    /// [`CheckError`]: [`CommandRefused`](CheckError::CommandRefused), and nothing has changed, if the key
    /// would stay denied since counts of many may be lost. The reason says for how long.
    pub async fn reset(&self, policy: &str, key: &str) -> Result<(), CheckError> {
        self.command(RequestBody::Reset {
            target: PolicyKey::named(policy, key),
        })
        .await
        .map(drop)
    }

    /// Puts another set of policies in force. Counts stay with the names of the policies.
    ///
    /// # Errors
    /// [`EngineError::Policies`]; the old set stays in force.
    pub fn set_policies(&self, policies: &PolicySet) -> Result<(), EngineError> {
        self.engine.activate_policies(policies)
    }

    /// Commits and syncs all counts and closes the store. From here on other clones grant
    /// nothing that has to be kept on disk; what is counted in memory only goes on for the keys that are
    /// there. One that was evicted is answered as if the storage had failed, and a new one may be, too.
    /// Closing another clone as well returns the same again.
    ///
    /// # Errors
    /// [`CheckError::StorageFailed`]: what was granted last may not survive power loss.
    pub async fn close(self) -> Result<(), CheckError> {
        let close = || async {
            self.upkeep.lock().stop();
            self.engine.close().await
        };
        self.closed.get_or_init(close).await.clone()
    }

    /// Waits until a change is kept. There are no other nodes, so nothing is lost on them.
    async fn kept(&self, wait: CommitBarrier) -> Result<(), CheckError> {
        self.engine.wait_durable(wait).await.map(drop)
    }

    async fn command(&self, body: RequestBody<'_>) -> Result<ResponseBody, CheckError> {
        // In process all slots are served here.
        let done = self.engine.execute(&body, OnEvicted::Load);
        let (response, wait) = done.ok_or(CheckError::Unavailable)?;
        if let Some(wait) = wait {
            self.kept(wait).await?;
        }
        match response {
            ResponseBody::Failed(error) => Err(error),
            response => Ok(response),
        }
    }
}
