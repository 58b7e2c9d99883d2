//! The Rust client, which sends each request to the node that owns its key.
//!
//! Start with [`Client`]. This module also has the [`Admin`] client with its response types, and
//! the tower middleware (feature `tower`).

// The modules, from the caller down to the socket:
//
// - `driver` executes a call: the `denial_cache`, then attempts as directed by `retry`.
// - `router` keeps a `pool` of connections for each slot owner. `route_watch` feeds its
//   `route_table`, and it publishes a `topology`, which picks the connection for a request.
// - `conn` is one self-reconnecting connection that batches the requests of many callers. `peer`
//   reuses it to forward requests between nodes.

mod admin;
mod builder;
mod conn;
mod denial_cache;
mod driver;
#[cfg(feature = "tower")]
mod layer;
mod options;
#[cfg(feature = "server")]
pub(crate) mod peer;
mod pool;
mod retry;
mod route_table;
mod route_watch;
mod router;
mod tasks;
#[cfg(test)]
#[cfg(feature = "server")]
mod tests;
mod topology;

use std::sync::Arc;
use std::time::Duration;

pub use admin::Admin;
pub use builder::{
    ClientBuilder, DEFAULT_CONNECTIONS, DEFAULT_DENIAL_CACHE_SIZE, DEFAULT_MAX_PENDING,
    MAX_CONNECTIONS, MAX_DENIAL_CACHE_SIZE,
};
pub use conn::Seed;
#[cfg(feature = "server")]
pub(crate) use conn::{EncodedChecks, EncodedRequest, Handshake, deadline_slack};
#[cfg(feature = "tower")]
pub use layer::{
    DefaultDenial, DenialResponse, GlobalKey, HeaderKey, KeyExtractor, RateLimit, RateLimitFuture,
    RateLimitLayer,
};
pub use options::{OnUnavailable, RetryPolicy, Routing};

use self::driver::CallDriver;
use self::options::CallOptions;
use crate::api::{
    self, AtomicDecision, BoxFuture, CheckCall, CheckOptions, RateLimiter, ReservationBackend,
    ReserveCall, WaitCall,
};
#[doc(no_inline)]
pub use crate::api::{Check, ConnectError, Error};
pub use crate::policy::{Limit, LimitError, Limits};
pub use crate::protocol::admin::{
    ActivePolicies, HandOff, HotKey, HotKeys, KeyInspection, KeyOwner, LimitInspection,
    NodeCommand, NodeLoad, NodeState, NodeStatus, PolicySummary, RingNode, RingStatus,
    StorageHealth,
};
use crate::protocol::client::{RequestBody, ResponseBody};
pub use crate::protocol::replicas::{
    ReplicaGroup, ReplicaLink, RingReplicas, SlotConfiguration, SlotEpoch, SlotView,
};
pub use crate::transport::tls::Credentials;
pub use crate::transport::{CertError, Role};
use crate::types::{Decision, Grant, ReservationId};

/// A client of a rate limiter node or cluster.
///
/// Clones are cheap and share a few long-lived connections, which are re-established in the
/// background when lost. Concurrent calls are coalesced into shared frames, so thousands of
/// concurrent callers are fine; while a node is busy, a call may be held back for up to 5 ms for
/// that purpose. Every call ends within its timeout, with a decision or with an [`Error`] that says
/// whether it may have been counted.
///
/// The client learns the slot map from a seed and follows its changes. It connects to a node when
/// one of that node's keys is first used. While an owner is unreachable, requests go through
/// another node ([`Source::Proxied`](crate::Source::Proxied)). Denials are cached; see
/// [`ClientBuilder::denial_cache`].
///
/// ```no_run
/// use std::time::Duration;
/// use distributed_rate_limiter::{Client, Credentials, OnUnavailable, Role};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::builder()
///     .seeds(["limits-1.example:7400", "limits-2.example:7400"])
///     .tls(Credentials::load("/etc/limits", Role::Client)?)
///     .timeout(Duration::from_millis(100))
///     .on_unavailable(OnUnavailable::Allow)
///     .connect()
///     .await?;
/// let decision = client.check("api", "user-7").await?;
/// if !decision.allowed {
///     println!("retry in {:?}", decision.retry_after);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    driver: Arc<CallDriver>,
    options: CallOptions,
}

impl Client {
    /// Returns a builder with the default options.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns a clone with a different [timeout](ClientBuilder::timeout).
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let mut clone = self.clone();
        clone.options.timeout = timeout;
        clone
    }

    /// Returns a clone with a different [fallback](ClientBuilder::on_unavailable).
    #[must_use]
    pub fn with_on_unavailable(&self, on_unavailable: OnUnavailable) -> Self {
        let mut clone = self.clone();
        clone.options.on_unavailable = on_unavailable;
        clone
    }

    /// Returns a clone with a different [retry policy](ClientBuilder::retry_policy).
    #[must_use]
    pub fn with_retry_policy(&self, retry_policy: RetryPolicy) -> Self {
        let mut clone = self.clone();
        clone.options.retry_policy = retry_policy;
        clone
    }

    /// Returns whether the client has a connection to any node.
    ///
    /// An idle client can take 40 s to notice that its nodes are gone. For a health check, use
    /// [`Client::peek`] and test that the decision is not [degraded](Decision::is_degraded).
    pub fn is_connected(&self) -> bool {
        self.driver.router().is_connected()
    }

    /// Checks whether `key` is within the limits of `policy`, and counts the cost if it is.
    ///
    /// After a failure the check may be resent, so it can be counted more than once, but the key
    /// never exceeds its limit. See [`RetryPolicy`].
    ///
    /// ```no_run
    /// # use distributed_rate_limiter::{Client, Limit};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let decision = client.check("api", "user-7").await?;
    /// println!("allowed: {}, remaining: {}", decision.allowed, decision.remaining);
    ///
    /// // A higher cost, with a denial propagated as an error.
    /// client.check("bytes", "user-7").cost(20_000).await?.into_result()?;
    ///
    /// // An inline policy.
    /// let limit: Limit = "20/min".parse()?;
    /// client.check("login", "user-7").limits(limit).await?.into_result()?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The call fails if the request is invalid, or if no node can decide it and
    /// [`OnUnavailable::Error`] is set.
    pub fn check<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a> {
        RateLimiter::check(self, policy, key)
    }

    /// Returns the decision that [`Client::check`] would make, without counting anything.
    ///
    /// # Errors
    /// The same as for [`Client::check`].
    pub fn peek<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a> {
        RateLimiter::peek(self, policy, key)
    }

    /// Repeats a [`Client::check`] until it is allowed, sleeping for each denial's `retry_after`.
    ///
    /// Waiting callers are not queued, so they are not served in order. The result is a denial only
    /// if [`WaitCall::max_wait`] is set. The timeout applies to each check separately.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use distributed_rate_limiter::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let max_wait = Duration::from_secs(30);
    /// client.wait("crawler", "example.com").max_wait(max_wait).await?.into_result()?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The call fails as soon as one check fails, except that it waits out
    /// [`CountsUnavailable`](crate::WireError::CountsUnavailable) like a denial.
    pub fn wait<'a>(&'a self, policy: &'a str, key: &'a str) -> WaitCall<'a> {
        RateLimiter::wait(self, policy, key)
    }

    /// Decides many independent checks, and returns their results in the same order.
    ///
    /// Each check is allowed or denied on its own; for all or nothing, see
    /// [`Client::check_atomic`]. The owners are contacted concurrently, under one timeout. The
    /// method is cancel safe in the same way as a [`CheckCall`].
    ///
    /// ```no_run
    /// # async fn example(client: distributed_rate_limiter::Client) {
    /// for result in client.check_batch([("api", "user-7", 1), ("bytes", "user-8", 500)]).await {
    ///     match result {
    ///         Ok(decision) => println!("allowed: {}", decision.allowed),
    ///         Err(error) => println!("failed: {error}"),
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use = "the results say which checks were allowed"]
    pub async fn check_batch<'a>(
        &self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> Vec<Result<Decision, Error>> {
        let checks: Vec<Check<'a>> = checks.into_iter().map(Into::into).collect();
        let results = self.driver.batch(&checks, false, self.options).await;
        let with_fallback = |result: Result<_, _>| result.or_else(|error| self.fallback(error));
        results.into_iter().map(with_fallback).collect()
    }

    /// Counts all of the checks if all are allowed, and none of them otherwise.
    ///
    /// Takes up to [`MAX_ATOMIC_CHECKS`](crate::MAX_ATOMIC_CHECKS) checks, whose keys may have
    /// different owners. An empty list is allowed. Checks of the same policy and key are merged by
    /// adding their costs. One timeout covers the whole call.
    ///
    /// The checks are counted first and rolled back if one is denied or fails. Until then they
    /// count against other callers, so two concurrent calls may both be denied although either
    /// would have passed alone. Permits whose rollback cannot be confirmed are reported in
    /// [`AtomicDecision::unrefunded`] or [`Error::RollbackIncomplete`].
    ///
    /// ```no_run
    /// # use distributed_rate_limiter::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let checks = [("requests", "user-7", 1), ("requests", "team-3", 1), ("bytes", "user-7", 500)];
    /// let decision = client.check_atomic(checks).await?;
    /// if !decision.allowed {
    ///     println!("denied by {:?}; retry in {:?}", decision.denied, decision.retry_after);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If no check was denied, returns the error of the first one that failed. [`OnUnavailable`]
    /// applies to each check separately.
    ///
    /// # Cancel safety
    /// If the future is dropped, the checks known to be counted are rolled back. Those still in
    /// flight may stay counted.
    pub async fn check_atomic<'a>(
        &self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> Result<AtomicDecision, Error> {
        let checks = checks.into_iter().map(Into::into).collect();
        api::check_atomic(Arc::new(self.clone()), checks).await
    }

    /// Counts an estimate now, to be corrected when the actual cost is known.
    ///
    /// The request is sent at most once. If its response is lost, the reservation stays open until
    /// its [time to live](ReserveCall::ttl) expires.
    ///
    /// ```no_run
    /// # use distributed_rate_limiter::{Client, Error};
    /// # async fn generate() -> u64 { 1_234 }
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let reserved = client.reserve("tokens", "user-7", 4_000).await?;
    /// if reserved.decision.allowed {
    ///     let tokens_used = generate().await;
    ///     if let Some(reservation) = reserved.reservation {
    ///         reservation.settle(tokens_used).await?;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The same as for [`Client::check`]. In addition, a key can have at most 16,384 open
    /// reservations; one more fails with [`TooManyReservations`](crate::WireError::TooManyReservations),
    /// regardless of [`OnUnavailable`].
    pub fn reserve<'a>(&'a self, policy: &'a str, key: &'a str, estimate: u64) -> ReserveCall<'a> {
        let check = Check::new(policy, key).cost(estimate);
        ReserveCall::new(Arc::new(self.clone()), check)
    }

    /// Refunds the permits of a [`Decision::grant`]. Returns how many were refunded, which is 0 if
    /// they have already left the window.
    ///
    /// ```no_run
    /// # use distributed_rate_limiter::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let decision = client.check("mails", "user-7").cost(3).await?;
    /// // Sending the mails failed, so they should not count.
    /// if let Some(grant) = decision.grant {
    ///     client.refund("mails", "user-7", grant).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// A refund is not idempotent, so it is sent at most once. If [`Error::maybe_counted`] is true,
    /// it may have been applied and must not be repeated.
    pub async fn refund(&self, policy: &str, key: &str, grant: Grant) -> Result<u64, Error> {
        let check = Check::new(policy, key);
        let body = RequestBody::Refund {
            target: check.target()?,
            at_ms: grant.at.as_ms(),
            cost: grant.cost,
        };
        let timeout = self.options.timeout;
        match self.driver.return_permits(&check, &body, timeout).await? {
            ResponseBody::Refunded { permits } => Ok(permits),
            _ => Err(Error::UnexpectedResponse),
        }
    }

    /// Clears the counts of `key` under `policy`. This requires a client certificate, even on nodes
    /// that accept checks without one.
    ///
    /// For an inline policy, pass its full name: `native/NAME` for this client's own. Those of other
    /// frontends, such as `redis/throttle`, require an admin certificate.
    ///
    /// # Errors
    /// Fails with [`CommandRefused`](crate::WireError::CommandRefused), and changes nothing, if the
    /// key's whole slot is quarantined. The message says for how long, as does the `retry_after` of
    /// a [`Client::peek`].
    pub async fn reset(&self, policy: &str, key: &str) -> Result<(), Error> {
        let check = Check::new(policy, key);
        let target = check.operator_target()?;
        let (body, timeout) = (RequestBody::Reset { target }, self.options.timeout);
        match self.driver.return_permits(&check, &body, timeout).await? {
            ResponseBody::Refunded { .. } => Ok(()),
            _ => Err(Error::UnexpectedResponse),
        }
    }

    /// Closes the client and all of its clones.
    ///
    /// New calls fail with [`Error::Closed`]. Pending ones, including the settlements of dropped
    /// reservations, get up to five seconds to complete. When this returns, the nodes have been
    /// notified and the process can exit. Dropping the last clone also closes the connections, but
    /// waits for nothing.
    ///
    /// # Errors
    /// This currently never fails. It returns a `Result` to match `Limiter::close`.
    pub async fn close(self) -> Result<(), Error> {
        self.driver.router().close().await;
        Ok(())
    }

    /// Sends a request that may return permits and has no result.
    async fn expect_done(&self, check: &Check<'_>, body: RequestBody<'_>) -> Result<(), Error> {
        let timeout = self.options.timeout;
        match self.driver.return_permits(check, &body, timeout).await? {
            ResponseBody::Done => Ok(()),
            _ => Err(Error::UnexpectedResponse),
        }
    }
}

impl RateLimiter for Client {
    fn decide<'a>(
        &'a self,
        check: Check<'a>,
        overrides: CheckOptions,
    ) -> BoxFuture<'a, Result<Decision, Error>> {
        let options = CallOptions {
            timeout: overrides.timeout.unwrap_or(self.options.timeout),
            ..self.options
        };
        // Separate futures keep that of a check small.
        if overrides.peek {
            return Box::pin(async move {
                let mut results = self.driver.batch(&[check], true, options).await;
                results.remove(0).or_else(|error| self.fallback(error))
            });
        }
        Box::pin(async move {
            let result = self.driver.check(&check, options).await;
            result.or_else(|error| self.fallback(error))
        })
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

    fn check_batch<'a>(
        &'a self,
        checks: Vec<Check<'a>>,
    ) -> BoxFuture<'a, Vec<Result<Decision, Error>>> {
        Box::pin(Self::check_batch(self, checks))
    }
}

impl ReservationBackend for Client {
    fn reserve<'a>(
        &'a self,
        check: &'a Check<'a>,
        ttl: Duration,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(Decision, Option<ReservationId>), Error>> {
        Box::pin(self.driver.reserve(check, ttl, timeout))
    }

    fn settle<'a>(
        &'a self,
        check: &'a Check<'a>,
        id: ReservationId,
        actual: u64,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let body = settle_request(check, id, actual)?;
            self.expect_done(check, body).await
        })
    }

    fn cancel<'a>(
        &'a self,
        check: &'a Check<'a>,
        id: ReservationId,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let body = RequestBody::Cancel {
                target: check.target()?,
                reservation: id.0,
            };
            self.expect_done(check, body).await
        })
    }

    fn confirm(&self, check: &Check<'_>, id: ReservationId) {
        let queued = settle_request(check, id, check.permits())
            .and_then(|body| self.driver.send_detached(check, &body, self.timeout()));
        if let Err(error) = queued {
            tracing::debug!(%error, "cannot close a reservation; it will expire");
        }
    }

    fn timeout(&self) -> Duration {
        self.options.timeout
    }

    fn fallback(&self, error: Error) -> Result<Decision, Error> {
        self.options.on_unavailable.apply(error)
    }

    fn cached_denial(&self, check: &Check<'_>) -> Option<Decision> {
        self.driver.cached_denial(check)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.driver.router().context().tasks.spawn(task);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.driver.router().context().tasks.sleep(duration))
    }
}

fn settle_request<'a>(
    check: &Check<'a>,
    id: ReservationId,
    actual: u64,
) -> Result<RequestBody<'a>, Error> {
    Ok(RequestBody::Settle {
        target: check.target()?,
        reservation: id.0,
        actual,
    })
}
