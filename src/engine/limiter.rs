//! The embedded limiter: the engine, called directly instead of over the network.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::maintenance::MaintenanceThread;
use super::{CheckMode, CommitBarrier, Engine, EngineError, EngineOptions, NodeRole, OnEvicted};
use crate::api::{
    self, AtomicDecision, BoxFuture, Check, CheckCall, CheckOptions, Error, RateLimiter,
    ReservationBackend, ReserveCall, WaitCall,
};
use crate::config::{AfterPowerLoss, StorageConfig};
use crate::policy::PolicySet;
use crate::protocol::error::WireError;
use crate::table::{KeyUpdate, ReservationRequest, prefetch_str};
use crate::types::{Decision, Grant, ReservationId};

/// Options for [`Limiter::open`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LimiterOptions {
    /// The initial policies.
    pub policies: PolicySet,
    /// Where counts are stored. With `None` they are kept in memory only, whatever durability the
    /// policies ask for.
    pub data_dir: Option<PathBuf>,
    /// Maximum number of keys in memory. Default: 10 million.
    ///
    /// Beyond it, keys are evicted to disk, and the next check of such a key blocks its thread
    /// while the key is read back. Without a data directory, new keys are rejected with
    /// [`WireError::Overloaded`].
    pub max_keys: u64,
    /// Maximum memory for key states, in bytes. Default: 2 GiB.
    pub max_memory_bytes: u64,
    /// Sync and checkpoint intervals.
    pub storage: StorageConfig,
    /// What to do when the limiter is opened after a possible power loss.
    pub after_power_loss: AfterPowerLoss,
}

impl LimiterOptions {
    /// Options for a limiter that counts in memory only.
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

    /// Options for a limiter that stores its counts in `data_dir`. The directory is initialized if
    /// it is missing or empty.
    pub fn at(data_dir: impl Into<PathBuf>, policies: PolicySet) -> Self {
        Self {
            data_dir: Some(data_dir.into()),
            ..Self::in_memory(policies)
        }
    }
}

/// A rate limiter that runs inside this process, for tests and single-process applications.
///
/// It has the same methods and error type as [`Client`](crate::Client); code that should work with
/// both can use [`RateLimiter`]. Timeouts set on a call are ignored, because there is no network.
///
/// Clones are cheap and share their counts. Call [`Limiter::close`] at shutdown: a limiter that is
/// only dropped recovers as if it had crashed.
///
/// ```
/// use distributed_rate_limiter::{Limit, Limiter, LimiterOptions, Policy, PolicySet};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut policies = PolicySet::default();
/// policies.policies.insert("api".into(), Policy::new("3/min".parse::<Limit>()?));
/// let limiter = Limiter::open(LimiterOptions::in_memory(policies))?;
///
/// assert!(limiter.check("api", "user-42").await?.allowed);
/// assert!(limiter.check("api", "user-42").cost(2).await?.allowed);
/// let denied = limiter.check("api", "user-42").await?;
/// assert!(!denied.allowed && denied.retry_after.as_secs() >= 59);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Limiter {
    engine: Arc<Engine>,
    maintenance: Arc<Mutex<MaintenanceThread>>,
    /// The result of the first call to `close`.
    closed: Arc<OnceCell<Result<(), WireError>>>,
}

impl Limiter {
    /// Opens a limiter and recovers the counts in its data directory, if it has one. Blocks.
    ///
    /// # Errors
    /// If the data directory cannot be used, for example because another process has it open.
    pub fn open(options: LimiterOptions) -> Result<Self, EngineError> {
        let engine_options = EngineOptions {
            data_dir: options.data_dir,
            create: true,
            max_keys: options.max_keys,
            max_bytes: options.max_memory_bytes,
            sync_interval: options.storage.sync_interval,
            max_clock_error: Some(Duration::from_secs(5)),
            after_power_loss: options.after_power_loss,
            max_in_flight: 0,
            role: NodeRole::Standalone,
        };
        let engine = Engine::open(&engine_options, &options.policies)?;
        let maintenance = MaintenanceThread::start(Arc::clone(&engine), options.storage)
            .map_err(EngineError::Thread)?;
        Ok(Self {
            engine,
            maintenance: Arc::new(Mutex::new(maintenance)),
            closed: Arc::default(),
        })
    }

    /// Checks `key` against `policy`, and counts the request if it is allowed. The cost defaults to
    /// 1.
    ///
    /// The call resolves once the grant is as durable as the policy requires. If it is dropped
    /// earlier, or fails with [`Error::maybe_counted`], the permits may stay counted.
    pub fn check<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a> {
        RateLimiter::check(self, policy, key)
    }

    /// Returns the decision that [`Limiter::check`] would, without counting anything.
    pub fn peek<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a> {
        RateLimiter::peek(self, policy, key)
    }

    /// Like [`Limiter::check`], but sleeps and retries until the request is allowed.
    pub fn wait<'a>(&'a self, policy: &'a str, key: &'a str) -> WaitCall<'a> {
        RateLimiter::wait(self, policy, key)
    }

    /// Decides several checks independently, and returns their results in order. This is several
    /// times faster than one call per check.
    pub async fn check_batch<'a>(
        &self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> Vec<Result<Decision, Error>> {
        let checks: Vec<Check<'a>> = checks.into_iter().map(Into::into).collect();
        // Keys that the application has held for a while are probably not in the CPU cache.
        for check in &checks {
            prefetch_str(check.key());
        }
        let mut requests = Vec::with_capacity(checks.len());
        let mut invalid = Vec::new();
        for (index, check) in checks.iter().enumerate() {
            match check.to_request() {
                Ok(request) => requests.push(request),
                Err(error) => invalid.push((index, error)),
            }
        }

        let mut decisions = Vec::new();
        self.engine.check_batch(
            &requests,
            CheckMode::Consume,
            OnEvicted::Load,
            &mut decisions,
        );
        let barriers = decisions.iter().filter_map(|pending| pending.barrier);
        let durable = self
            .wait_durable(barriers.reduce(CommitBarrier::join))
            .await;

        let mut results: Vec<_> = decisions
            .into_iter()
            .zip(&requests)
            .map(|(pending, request)| match &durable {
                Err(error) if pending.barrier.is_some() => Err(error.clone()),
                _ => Ok(pending.decision?.decision(request.cost)),
            })
            .collect();
        for (index, error) in invalid {
            results.insert(index, Err(error));
        }
        results
    }

    /// Counts all of `checks` or none of them. See
    /// [`Client::check_atomic`](crate::Client::check_atomic).
    ///
    /// # Errors
    /// If a check fails, or there are too many.
    pub async fn check_atomic<'a>(
        &self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> Result<AtomicDecision, Error> {
        let checks = checks.into_iter().map(Into::into).collect();
        api::check_atomic(Arc::new(self.clone()), checks).await
    }

    /// Counts `estimate` now, for work whose cost is known only afterwards. See
    /// [`Client::reserve`](crate::Client::reserve).
    pub fn reserve<'a>(&'a self, policy: &'a str, key: &'a str, estimate: u64) -> ReserveCall<'a> {
        let check = Check::new(policy, key).cost(estimate);
        ReserveCall::new(Arc::new(self.clone()), check)
    }

    /// Refunds a [`Decision::grant`] that is still inside its window, and returns the number of
    /// permits refunded. Not idempotent.
    ///
    /// # Errors
    /// If [`Error::maybe_counted`] is true, the refund may have been applied and must not be
    /// repeated.
    pub async fn refund(&self, policy: &str, key: &str, grant: Grant) -> Result<u64, Error> {
        self.update(&Check::new(policy, key), KeyUpdate::Refund(grant))
            .await
    }

    /// Clears all counts of `key` under `policy`.
    ///
    /// # Errors
    /// [`WireError::CommandRefused`] if the limiter is quarantined, so that the key would stay
    /// denied.
    pub async fn reset(&self, policy: &str, key: &str) -> Result<(), Error> {
        self.update(&Check::new(policy, key), KeyUpdate::Reset)
            .await
            .map(drop)
    }

    /// Replaces the policies. Counts belong to policy names, so they carry over.
    ///
    /// # Errors
    /// If the new policies cannot be activated. The old ones then stay active.
    pub fn set_policies(&self, policies: &PolicySet) -> Result<(), EngineError> {
        self.engine.activate_policies(policies)
    }

    /// Syncs all counts and closes the store. Closing another clone returns the same result.
    ///
    /// Afterwards, other clones fail whenever they would need the disk. Policies with durability
    /// `none` keep working for keys that are in memory.
    ///
    /// # Errors
    /// [`WireError::StorageFailed`]: the latest grants may not survive a power loss.
    pub async fn close(self) -> Result<(), Error> {
        let close = || async {
            self.maintenance.lock().stop();
            self.engine.close().await
        };
        Ok(self.closed.get_or_init(close).await.clone()?)
    }

    async fn update(&self, check: &Check<'_>, update: KeyUpdate) -> Result<u64, Error> {
        let updated = self
            .engine
            .update(&check.target()?, update, OnEvicted::Load);
        let (permits, barrier) = updated.map_err(WireError::from)?;
        self.wait_durable(barrier).await?;
        Ok(permits)
    }

    async fn wait_durable(&self, barrier: Option<CommitBarrier>) -> Result<(), Error> {
        if let Some(barrier) = barrier {
            // There are no replicas, so the outcome is never in doubt.
            self.engine.wait_durable(barrier).await?;
        }
        Ok(())
    }
}

impl RateLimiter for Limiter {
    fn decide<'a>(
        &'a self,
        check: Check<'a>,
        options: CheckOptions,
    ) -> BoxFuture<'a, Result<Decision, Error>> {
        let mode = if options.peek {
            CheckMode::Peek
        } else {
            CheckMode::Consume
        };
        Box::pin(async move {
            let pending = self.engine.check_single(&check.to_request()?, mode);
            self.wait_durable(pending.barrier).await?;
            Ok(pending.decision?.decision(check.permits()))
        })
    }

    fn check_batch<'a>(
        &'a self,
        checks: Vec<Check<'a>>,
    ) -> BoxFuture<'a, Vec<Result<Decision, Error>>> {
        Box::pin(Self::check_batch(self, checks))
    }

    fn refund<'a>(
        &'a self,
        policy: &'a str,
        key: &'a str,
        grant: Grant,
    ) -> BoxFuture<'a, Result<u64, Error>> {
        Box::pin(Self::refund(self, policy, key, grant))
    }

    fn reset<'a>(&'a self, policy: &'a str, key: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(Self::reset(self, policy, key))
    }
}

impl ReservationBackend for Limiter {
    fn reserve<'a>(
        &'a self,
        check: &'a Check<'a>,
        ttl: Duration,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<(Decision, Option<ReservationId>), Error>> {
        Box::pin(async move {
            let request = ReservationRequest {
                id: ReservationId(rand::random()),
                idempotency_key: None,
                ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            };
            let (pending, reservation) = self
                .engine
                .reserve(&check.to_request()?, request, OnEvicted::Load)
                .map_err(WireError::from)?;
            self.wait_durable(pending.barrier).await?;
            Ok((pending.decision?.decision(check.permits()), reservation))
        })
    }

    fn settle<'a>(
        &'a self,
        check: &'a Check<'a>,
        id: ReservationId,
        actual: u64,
    ) -> BoxFuture<'a, Result<(), Error>> {
        let update = KeyUpdate::Settle(id, actual);
        Box::pin(async move { self.update(check, update).await.map(drop) })
    }

    fn cancel<'a>(
        &'a self,
        check: &'a Check<'a>,
        id: ReservationId,
    ) -> BoxFuture<'a, Result<(), Error>> {
        self.settle(check, id, 0)
    }
}
