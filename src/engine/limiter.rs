//! The embedded limiter: the engine, called directly instead of over the network.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_config::{AfterPowerLoss, StorageConfig, WaitersConfig};
use ratelimit_core::api;
use ratelimit_core::api::{
    Admission, AtomicDecision, Backend, BoxFuture, Charge, Check, CheckCall, CheckOptions, Cursor,
    DenialHints, Error, Key, KeyBackend, KeyCall, KeyTarget, OverrideFilter, Page, RateLimiter,
    ReserveCall, Stopwatch, UsageEntry, UsageFilter, UsageReport, WaitAllCall, WaitCall,
    to_request,
};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::{
    KeyOverride, OverrideChange, OverrideEntry, OverrideLayer, OverridePatch, PolicySet,
};
use ratelimit_core::protocol::batch::CheckKind;
use ratelimit_core::protocol::client::{
    CheckRequest, RequestBody, ResponseBody, WaitContext, WaitRequest, WireDecision,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{ClusterVersion, Grant};
use tokio::sync::OnceCell;

use crate::engine::Engine;
use crate::error::EngineError;
use crate::maintenance::MaintenanceThread;
use crate::options::{EngineOptions, NodeRole};
use crate::policy::orphans::OrphanSearch;
use crate::request::check::OnEvicted;
use crate::response::{CheckMode, CheckResult, PendingDecision, PendingResponse};
use crate::table::prefetch_str;

/// The embedded limiter waits only for its own disk.
const NO_TIMEOUT: Duration = Duration::MAX;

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
    /// Maximum number of calls that wait for their turn, over all keys. Further ones fail with
    /// [`Error::QueueFull`]. Default: 50,000.
    pub max_waiters: usize,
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
            max_waiters: 50_000,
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
/// It has the same methods and error type as `Client`; code that should work with
/// both can use [`RateLimiter`]. Timeouts set on a call are ignored, because there is no network.
///
/// Clones are cheap and share their counts. Call [`Limiter::close`] at shutdown: a limiter that is
/// only dropped recovers as if it had crashed.
///
/// ```
/// # mod distributed_rate_limiter {
/// #     pub use ratelimit_core::policy::{Limit, Policy, PolicySet};
/// #     pub use ratelimit_engine::{Limiter, LimiterOptions};
/// # }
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
    /// A copy of the active policies, against which new ones are searched for orphaned overrides. The
    /// lock is held from that search to the activation, so that no other change comes between them.
    policies: Arc<Mutex<PolicySet>>,
    maintenance: Arc<Mutex<MaintenanceThread>>,
    denial_hints: Arc<DenialHints>,
    /// The result of the first call to `close`.
    closed: Arc<OnceCell<Result<(), WireError>>>,
}

impl Limiter {
    /// Opens a limiter and recovers the counts in its data directory, if it has one. Blocks.
    ///
    /// # Errors
    /// If the data directory cannot be used, for example because another process has it open.
    pub fn open(options: LimiterOptions) -> Result<Self, EngineError> {
        Self::open_supporting(options, ClusterVersion::NEWEST)
    }

    /// Like [`Self::open`]. Tests pass another version to imitate another release.
    pub(crate) fn open_supporting(
        options: LimiterOptions,
        supported_version: ClusterVersion,
    ) -> Result<Self, EngineError> {
        let engine_options = EngineOptions {
            data_dir: options.data_dir,
            create: true,
            max_keys: options.max_keys,
            max_bytes: options.max_memory_bytes,
            sync_interval: options.storage.sync_interval,
            max_clock_error: Some(Duration::from_secs(5)),
            after_power_loss: options.after_power_loss,
            max_in_flight: 0,
            waiters: WaitersConfig::new(
                options.max_waiters,
                options.max_waiters,
                options.max_waiters,
            ),
            role: NodeRole::Standalone,
            can_rejoin: false,
            supported_version,
        };
        let engine = Engine::open(&engine_options, &options.policies)?;
        let maintenance = MaintenanceThread::start(Arc::clone(&engine), options.storage)
            .map_err(EngineError::Thread)?;
        Ok(Self {
            engine,
            policies: Arc::new(Mutex::new(options.policies)),
            maintenance: Arc::new(Mutex::new(maintenance)),
            denial_hints: Arc::default(),
            closed: Arc::default(),
        })
    }

    /// Starts to use the newest formats of this release in the data directory, and returns their
    /// version. Blocks.
    ///
    /// A directory that an earlier release has created keeps its formats until this is called, so
    /// that the application can be rolled back. Afterwards, that release refuses to open it.
    ///
    /// # Errors
    /// If the data directory cannot be written.
    pub fn finalize_upgrade(&self) -> Result<ClusterVersion, EngineError> {
        let versions = self.engine.versions();
        versions.activate(versions.supported())?;
        Ok(versions.active())
    }

    /// Checks `key` against `policy`, and counts the request if it is allowed. The cost defaults to
    /// 1.
    ///
    /// The call resolves once the grant is as durable as the policy requires. If it is dropped
    /// earlier, or fails with [`Error::may_have_counted`], the permits may stay counted.
    pub fn check<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a> {
        RateLimiter::check(self, policy, key)
    }

    /// Returns the decision that [`Limiter::check`] would, without counting anything.
    pub fn peek<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a> {
        RateLimiter::peek(self, policy, key)
    }

    /// Like [`Limiter::check`], but waits for its turn, in order of arrival. See `Client::wait`.
    ///
    /// Dropping the call gives up its place. One that is kept but no longer polled holds up those
    /// behind it. It needs a Tokio runtime with timers.
    pub fn wait<'a>(&'a self, policy: &'a str, key: &'a str) -> WaitCall<'a> {
        RateLimiter::wait(self, policy, key)
    }

    /// Like [`Limiter::wait`], until all of `checks` are allowed together. See `Client::wait_all`.
    pub fn wait_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> WaitAllCall<'a> {
        RateLimiter::wait_all(self, checks)
    }

    /// Blocks `key` for `duration`, and returns how long this pause lasts. Waiters keep their
    /// places, and no block is shortened. `max_pause` does not apply. See `Client::pause`.
    ///
    /// # Errors
    /// If the policy is unknown, the key is invalid or the storage has failed.
    pub fn pause<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        duration: Duration,
    ) -> KeyCall<'a, Duration> {
        RateLimiter::pause(self, policy, key, duration)
    }

    /// Decides several checks independently, and returns their results in order. This is several
    /// times faster than one call per check.
    pub fn check_batch<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> BoxFuture<'a, Vec<Result<Decision, Error>>> {
        RateLimiter::check_batch(self, checks)
    }

    /// Counts all of `checks` or none of them. See
    /// `Client::check_all`.
    ///
    /// # Errors
    /// If a check fails, or there are too many.
    pub fn check_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> BoxFuture<'a, Result<AtomicDecision, Error>> {
        RateLimiter::check_all(self, checks)
    }

    /// Counts `estimate` now, for work whose cost is known only afterwards. See
    /// `Client::reserve`.
    pub fn reserve<'a>(&'a self, policy: &'a str, key: &'a str, estimate: u64) -> ReserveCall<'a> {
        RateLimiter::reserve(self, policy, key, estimate)
    }

    /// Reserves the costs of all `checks` or of none. See
    /// `Client::reserve_all`.
    pub fn reserve_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> ReserveCall<'a, AtomicDecision> {
        RateLimiter::reserve_all(self, checks)
    }

    /// Counts the cost of work that has already been done, even beyond the limit. See
    /// `Client::charge`.
    pub fn charge<'a>(&'a self, policy: &'a str, key: &'a str) -> KeyCall<'a, Charge> {
        RateLimiter::charge(self, policy, key)
    }

    /// Like [`Limiter::charge`], for several keys. See `Client::charge_all`.
    ///
    /// # Errors
    /// If a charge fails, or there are too many.
    pub fn charge_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> BoxFuture<'a, Result<Vec<Charge>, Error>> {
        RateLimiter::charge_all(self, checks)
    }

    /// Returns the key's usage of each of the policy's limits, and counts nothing. See
    /// `Client::usage`.
    pub fn usage<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
    ) -> KeyCall<'a, UsageReport> {
        RateLimiter::usage(self, policy, key)
    }

    /// Refunds a [`Decision::grant`] that is still inside its window, and returns the number of
    /// permits refunded. Not idempotent.
    ///
    /// # Errors
    /// If [`Error::may_have_counted`] is true, the refund may have been applied and must not be
    /// repeated.
    pub fn refund<'a>(&'a self, policy: &'a str, key: &'a str, grant: Grant) -> KeyCall<'a, u64> {
        RateLimiter::refund(self, policy, key, grant)
    }

    /// Clears all counts of `key` under `policy`.
    ///
    /// # Errors
    /// [`WireError::CommandRefused`] if the limiter is quarantined, so that the key would stay
    /// denied.
    pub fn reset<'a>(&'a self, policy: &'a str, key: impl Into<Key<'a>>) -> KeyCall<'a, ()> {
        RateLimiter::reset(self, policy, key)
    }

    /// Changes the named fields of one layer of `key`, and returns once that is synced to disk. See
    /// `Client::set_override`.
    ///
    /// # Errors
    /// [`WireError::InvalidArgument`] if the override does not suit the policy.
    pub async fn set_override<'a>(
        &self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        patch: impl Into<OverridePatch>,
    ) -> Result<OverrideChange, Error> {
        let key = KeyTarget::new(policy, key);
        api::set_override(self, key, patch.into(), NO_TIMEOUT).await
    }

    /// Replaces a whole layer with one that [`Self::list_overrides`] has returned, and returns what
    /// it held. Unlike [`Self::set_override`], this accepts an override that has no effect now.
    ///
    /// # Errors
    /// If a field is invalid, as with an unknown tier. Otherwise as for [`Self::set_override`].
    pub fn import_override<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        value: KeyOverride,
    ) -> KeyCall<'a, Option<KeyOverride>> {
        let key = KeyTarget::new(policy, key);
        api::import_override(self, key, value, NO_TIMEOUT)
    }

    /// Returns the override in the key's top layer, with the time that is left until it expires.
    ///
    /// # Errors
    /// If the policy is unknown, the key is invalid or the storage has failed.
    pub fn get_override<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
    ) -> KeyCall<'a, Option<KeyOverride>> {
        let key = KeyTarget::new(policy, key);
        api::get_override(self, key, None, NO_TIMEOUT)
    }

    /// Like [`Self::get_override`], for one layer, even if another lies on top of it.
    ///
    /// # Errors
    /// If the policy is unknown, the key is invalid or the storage has failed.
    pub fn get_override_layer<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        layer: OverrideLayer,
    ) -> KeyCall<'a, Option<KeyOverride>> {
        let key = KeyTarget::new(policy, key);
        api::get_override(self, key, Some(layer), NO_TIMEOUT)
    }

    /// Lifts one layer of the key, even if another lies on top of it, and returns what it held.
    ///
    /// # Errors
    /// If the key is invalid or the storage has failed.
    pub fn delete_override<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        layer: OverrideLayer,
    ) -> KeyCall<'a, Option<KeyOverride>> {
        let key = KeyTarget::new(policy, key);
        api::delete_override(self, key, layer, NO_TIMEOUT)
    }

    /// Lifts the key's blocks: an admin's, a pause and one by `block_for`. Returns the topmost. The
    /// key keeps its other layers and its usage. An inline policy is named like `native/NAME`.
    ///
    /// # Errors
    /// If the key is invalid or the storage has failed.
    pub fn unblock<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
    ) -> KeyCall<'a, Option<KeyOverride>> {
        self.delete_override(policy, key, OverrideLayer::Block)
    }

    /// Returns one page of the stored overrides, blocking its thread during the scan. See
    /// `Client::list_overrides`.
    ///
    /// # Errors
    /// If the storage has failed.
    pub async fn list_overrides(
        &self,
        filter: &OverrideFilter,
        cursor: Option<Cursor>,
    ) -> Result<Page<OverrideEntry>, Error> {
        api::list_overrides(self, filter, cursor, NO_TIMEOUT).await
    }

    /// Returns one page of the usage of a policy's keys, blocking its thread meanwhile. See
    /// `Client::list_usage`.
    ///
    /// # Errors
    /// If the filter is invalid, the policy has no `store_keys`, counts are quarantined, or the
    /// storage has failed.
    pub async fn list_usage(
        &self,
        filter: &UsageFilter,
        cursor: Option<Cursor>,
    ) -> Result<Page<UsageEntry>, Error> {
        api::list_usage(self, filter, cursor, NO_TIMEOUT).await
    }

    /// Replaces the key's usage of each limit, and ends its quarantine. See
    /// `Client::set_usage`.
    ///
    /// # Errors
    /// [`WireError::InvalidArgument`] if `used` does not match the key's limits.
    pub fn set_usage<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        used: &[Option<u64>],
    ) -> KeyCall<'a, ()> {
        let key = KeyTarget::new(policy, key);
        api::set_usage(self, NO_TIMEOUT, key, used.to_vec())
    }

    /// Replaces the policies. Counts belong to policy names, so they carry over.
    ///
    /// If a policy or a tier is removed, this blocks while it searches for their overrides and usage.
    ///
    /// # Errors
    /// If the new policies cannot be activated, if overrides or blocks that you have set would stop
    /// applying, if a removed policy has usage under a limit of a day or more, or if `ipv6_prefix`
    /// changes. Also if a new or changed file override would not match the keys that it evidently
    /// means, unless it is [literal](ratelimit_core::policy::Policy::literal_overrides). The old
    /// policies then stay active.
    pub fn set_policies(&self, policies: &PolicySet) -> Result<(), EngineError> {
        let mut active = self.policies.lock();
        ratelimit_config::check_file_overrides(&active, policies, false)
            .map_err(|error| EngineError::Policies(error.into()))?;
        let mut search = OrphanSearch::new(&active, policies);
        let mut next = search.first_request();
        while let Some(request) = next {
            let page = self.engine.list(&request);
            let page = page.map_or(ResponseBody::Failed(WireError::Unavailable), |page| {
                page.body
            });
            next = search.on_page(request, page).map_err(|error| {
                let message =
                    format!("cannot list overrides and usage: {error}; see `force_policies`");
                EngineError::Policies(message.into())
            })?;
        }
        search.finish().map_err(|orphans| {
            let message = format!(
                "{orphans}; move any overrides with `set_override` or delete them with \
                 `delete_override`, or call `force_policies`"
            );
            EngineError::Policies(message.into())
        })?;

        self.engine.activate_policies(policies)?;
        active.clone_from(policies);
        Ok(())
    }

    /// Like [`Self::set_policies`], even if overrides stop applying, or if a new `ipv6_prefix` gives
    /// IPv6 clients a fresh budget. The overrides stay stored, and apply again if you undo the change.
    ///
    /// # Errors
    /// If the new policies cannot be activated. The old ones then stay active.
    pub fn force_policies(&self, policies: &PolicySet) -> Result<(), EngineError> {
        let mut active = self.policies.lock();
        self.engine.activate_policies(policies)?;
        active.clone_from(policies);
        Ok(())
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

    /// Decides `requests` as one batch, and waits until the grants are durable.
    async fn decide_requests(
        &self,
        requests: &[CheckRequest<'_>],
        mode: CheckMode,
    ) -> Vec<CheckResult> {
        let mut decisions = Vec::new();
        self.engine
            .check_batch(requests, mode, OnEvicted::Load, &mut decisions);
        let barriers = PendingDecision::barriers(&decisions);
        self.engine.wait_durable(&barriers, None).await;
        PendingDecision::release_all(decisions, &*self.engine)
    }

    /// Applies a command. It does not wait for the commit.
    fn apply(&self, command: &RequestBody<'_>) -> Result<PendingResponse, Error> {
        let executed = match command {
            RequestBody::List(request) => self.engine.list(request),
            _ => self.engine.commands().execute(command, OnEvicted::Load),
        };
        Ok(executed.ok_or(WireError::Unavailable)?)
    }

    async fn wait_within_bounds(
        &self,
        request: &WaitRequest<'_>,
        context: WaitContext,
    ) -> Option<PendingResponse> {
        match self.engine.waiters().admit(request.caller) {
            Err(no_room) if request.wait_ms > 0 => {
                let attempt = WaitRequest {
                    wait_ms: 0,
                    ..request.clone()
                };
                let mut response = self.engine.wait(&attempt, context).await?;
                response.body = no_room.answer(response.body, request.wait_ms);
                Some(response)
            }
            _permit => self.engine.wait(request, context).await,
        }
    }
}

impl RateLimiter for Limiter {
    fn decide<'a>(
        &'a self,
        check: Check<'a>,
        options: CheckOptions,
    ) -> BoxFuture<'a, Result<Decision, Error>> {
        if let Some(max_wait) = options.max_wait {
            return Box::pin(async move {
                options.validate()?;
                api::wait(self, &check, max_wait, NO_TIMEOUT).await
            });
        }

        let mode = if options.peek {
            CheckMode::Peek
        } else {
            CheckMode::Consume
        };
        Box::pin(async move {
            let pending = self.engine.check_single(&to_request(&check)?, mode);
            if let Some(barrier) = pending.barrier {
                self.engine.wait_durable(&[barrier], None).await;
            }
            let decision = pending.release(&*self.engine)?;
            Ok(decision.decision(check.permits()))
        })
    }

    fn decide_each<'a>(
        &'a self,
        checks: Vec<Check<'a>>,
    ) -> BoxFuture<'a, Vec<Result<Decision, Error>>> {
        Box::pin(async move {
            // Keys that the application has held for a while are probably not in the CPU cache.
            for check in &checks {
                prefetch_str(check.key());
            }
            let mut requests = Vec::with_capacity(checks.len());
            let mut invalid = Vec::new();
            for (index, check) in checks.iter().enumerate() {
                match to_request(check) {
                    Ok(request) => requests.push(request),
                    Err(error) => invalid.push((index, error)),
                }
            }

            let decisions = self.decide_requests(&requests, CheckMode::Consume).await;
            let mut results: Vec<_> = decisions
                .iter()
                .zip(&requests)
                .map(|(result, request)| match result {
                    Ok(decision) => Ok(decision.decision(request.cost)),
                    Err(error) => Err(error.clone().into()),
                })
                .collect();
            // In ascending order, so that each error ends up at the index of its check.
            for (index, error) in invalid {
                results.insert(index, Err(error));
            }
            results
        })
    }

    fn backend(&self) -> Option<Backend> {
        Some(api::new_backend(self.clone(), NO_TIMEOUT))
    }

    fn admit<'a>(&'a self, checks: Vec<Check<'a>>) -> BoxFuture<'a, Result<Admission, Error>> {
        Box::pin(async move {
            let resolver = self.engine.resolver();
            let mut requests = checks.iter().filter_map(|check| to_request(check).ok());
            let is_expected = requests.any(|request| resolver.may_need_reservation(&request));
            let backend = Arc::new(self.clone());
            api::admit(
                backend,
                &checks,
                is_expected,
                NO_TIMEOUT,
                Stopwatch::start(),
            )
            .await
        })
    }
}

impl KeyBackend<Error> for Limiter {
    fn decide_batch<'a>(
        &'a self,
        checks: &'a [CheckRequest<'a>],
        kind: CheckKind,
        _timeout: Duration,
    ) -> BoxFuture<'a, Vec<Result<WireDecision, Error>>> {
        Box::pin(async move {
            let results = self.decide_requests(checks, kind.into()).await;
            results.into_iter().map(|result| Ok(result?)).collect()
        })
    }

    fn execute<'a>(
        &'a self,
        command: &'a RequestBody<'a>,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseBody, Error>> {
        Box::pin(async move {
            let response = if let Some((request, context)) = command.as_wait() {
                // Boxed, so that the futures of other commands stay small.
                let answer = Box::pin(self.wait_within_bounds(request, context)).await;
                answer.ok_or(WireError::Unavailable)?
            } else {
                self.apply(command)?
            };
            self.engine.wait_durable(response.barriers(), None).await;
            Ok(response.release(&*self.engine).into_result()?)
        })
    }

    fn roll_back<'a>(
        &'a self,
        command: &'a RequestBody<'a>,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseBody, Error>> {
        Box::pin(async move { Ok(self.apply(command)?.release_rollback().into_result()?) })
    }

    fn denial_hints(&self) -> &DenialHints {
        &self.denial_hints
    }
}
