//! The [`Client`], whose methods validate a call and pass it to the driver.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::api::{
    self, Admission, AtomicDecision, Backend, BoxFuture, Charge, Check, CheckCall, CheckOptions,
    Cursor, DenialHints, Error, Key, KeyBackend, KeyCall, KeyTarget, Operation, Outcome,
    OverrideFilter, Page, RateLimiter, Reservation, ReserveCall, Stopwatch, UsageEntry,
    UsageFilter, UsageReport, WaitAllCall, WaitCall, to_request,
};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::{
    KeyOverride, OverrideChange, OverrideEntry, OverrideLayer, OverridePatch,
};
use ratelimit_core::protocol::batch::CheckKind;
use ratelimit_core::protocol::client::{CheckRequest, RequestBody, ResponseBody, WireDecision};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::Grant;

use crate::builder::ClientBuilder;
use crate::driver::CallDriver;
use crate::options::{CallOptions, OnUnavailable, RetryPolicy};

/// A client of a rate limiter node or cluster.
///
/// Clones are cheap and share a few long-lived connections, which are re-established in the
/// background when lost. Concurrent calls are coalesced into shared frames, so thousands of
/// concurrent callers are fine; while a node is busy, a call may be held back for up to 5 ms for
/// that purpose. Every call ends within its timeout, plus any time that it asks to wait, with a
/// decision or with an [`Error`] that says whether it may have been counted.
///
/// The client learns the slot map from an endpoint and follows its changes. When a key is first
/// used, it connects to the key's owner, and then to its other replicas. A check goes through
/// another node ([`Source::Forwarded`](ratelimit_core::types::Source::Forwarded)) if that is
/// [clearly nearer](crate::Routing::Nearest), or while the owner is unreachable. Denials can be
/// cached; see [`ClientBuilder::denial_cache_size`]. Hot keys can be granted locally; see
/// [`ClientBuilder::leases`].
///
/// ```no_run
/// use std::time::Duration;
/// use ratelimit_client::{Client, Credentials, OnUnavailable, Role};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::builder()
///     .endpoints(["limits-1.example:7400", "limits-2.example:7400"])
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
    pub(crate) driver: Arc<CallDriver>,
    options: CallOptions,
}

impl Client {
    pub(crate) fn new(driver: CallDriver, options: CallOptions) -> Self {
        Self {
            driver: Arc::new(driver),
            options,
        }
    }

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
    /// # use ratelimit_client::{Client, Limit};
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
    /// [`OnUnavailable::Error`] is set. A key with a concurrency limit needs [`Client::reserve`],
    /// and fails with
    /// [`ReservationRequired`](WireError::ReservationRequired).
    #[inline]
    pub fn check<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a> {
        api::with_leases(RateLimiter::check(self, policy, key), self)
    }

    /// Returns the decision that [`Client::check`] would make, without counting anything.
    ///
    /// # Errors
    /// The same as for [`Client::check`].
    pub fn peek<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a> {
        RateLimiter::peek(self, policy, key)
    }

    /// Like [`Client::check`], but waits for its turn in a queue at the key's owner.
    ///
    /// It succeeds only when the call may go ahead. The waiters of all clients are granted in the
    /// order in which they began to wait, whatever their costs. Checks that do not wait may pass
    /// the queue. Waiting starts no `block_for` block.
    ///
    /// Any number of tasks may wait: the client holds back those that a node has no room for.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use ratelimit_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client.wait("crawler", "example.com").max_wait(Duration::from_secs(30)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::RateLimitExceeded`] when [`WaitCall::max_wait`] has passed, or as soon as it is known not to
    /// be enough. The client's timeout comes on top.
    ///
    /// Also those of [`Client::check`]. A waiter outlasts an outage: only when its time is up do
    /// [`OnUnavailable`] and the policy's `on_failure` apply.
    pub fn wait<'a>(&'a self, policy: &'a str, key: &'a str) -> WaitCall<'a> {
        RateLimiter::wait(self, policy, key)
    }

    /// Like [`Client::wait`], but for the moment at which all of the checks are allowed together.
    ///
    /// Use this rather than one `wait` after another, which can exceed the first limit: its grant
    /// ages while the call waits for the second.
    ///
    /// ```no_run
    /// # use ratelimit_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client.wait_all([("site", "example.com"), ("crawler", "all")]).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::wait`] and [`Client::check_all`].
    pub fn wait_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> WaitAllCall<'a> {
        RateLimiter::wait_all(self, checks)
    }

    /// Blocks `key` for all callers, as when the API that it stands for has answered 429. Returns
    /// how long this pause lasts: zero for an `unlimited` key, and for a client certificate at most
    /// the policy's `max_pause`. For an inline policy, add its [`limits`](KeyCall::limits); the
    /// maximum is then `max_inline_pause`.
    ///
    /// [`retry_after`](crate::retry_after) turns a `Retry-After` header into the `duration`, which
    /// is rounded up to a millisecond. Zero does nothing.
    ///
    /// Waiters keep their places. A pause never changes a block or shortens another pause, so it is
    /// safe to repeat. The timeout is at least 5 s.
    ///
    /// # Errors
    /// Fails with [`CommandRefused`](WireError::CommandRefused) if
    /// that maximum is not set, unless the certificate is an admin's. It also fails if the key's
    /// owner is unavailable. [`OnUnavailable`] does not apply. A range or a prefix is refused as the
    /// key, unless the call is [literal](KeyCall::literal).
    pub fn pause<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        duration: Duration,
    ) -> KeyCall<'a, Duration> {
        RateLimiter::pause(self, policy, key, duration)
    }

    /// Decides many independent checks, and returns their results in the same order.
    ///
    /// Each check is allowed or denied on its own; for an atomic check, see
    /// [`Client::check_all`]. The owners are contacted concurrently, under one timeout. The
    /// method is cancel safe in the same way as a [`CheckCall`].
    ///
    /// ```no_run
    /// # async fn example(client: ratelimit_client::Client) {
    /// for result in client.check_batch([("api", "user-7", 1), ("bytes", "user-8", 500)]).await {
    ///     match result {
    ///         Ok(decision) => println!("allowed: {}", decision.allowed),
    ///         Err(error) => println!("failed: {error}"),
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use = "the results say which checks were allowed"]
    pub fn check_batch<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> BoxFuture<'a, Vec<Result<Decision, Error>>> {
        RateLimiter::check_batch(self, checks)
    }

    /// Counts all of the checks if all are allowed, and none of them otherwise.
    ///
    /// Takes up to [`MAX_ATOMIC_CHECKS`](ratelimit_core::api::MAX_ATOMIC_CHECKS) checks, whose keys
    /// may have different owners. An empty list is allowed. Checks of the same policy and key are
    /// merged by adding their costs. One timeout covers the whole call.
    ///
    /// The checks are counted first, in one round trip, and rolled back if one is denied or fails.
    /// Until then they count against other callers, who may be denied because of them. A key that
    /// was denied recently is tried before the others, so that repeated denials count nothing at
    /// all. Permits whose rollback cannot be confirmed are reported in
    /// [`AtomicDecision::unrefunded`] or [`Error::RollbackIncomplete`]. Like any check, one that is
    /// resent under the [`RetryPolicy`] may also leave its first attempt counted.
    ///
    /// ```no_run
    /// # use ratelimit_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let checks = [
    ///     ("requests", "user-7", 1),
    ///     ("requests", "team-3", 1),
    ///     ("bytes", "user-7", 500),
    /// ];
    /// let decision = client.check_all(checks).await?;
    /// if !decision.allowed {
    ///     println!("retry in {:?}", decision.retry_after);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// An invalid check is always an error. An outage is one only if no other check was denied.
    /// [`OnUnavailable`] applies to each check separately.
    ///
    /// # Cancel safety
    /// If the future is dropped after its first poll, the call completes in the background, so that
    /// still all of the checks are counted or none.
    pub fn check_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> BoxFuture<'a, Result<AtomicDecision, Error>> {
        RateLimiter::check_all(self, checks)
    }

    /// Counts an estimate now, to be corrected when the actual cost is known. While it is open, the
    /// reservation also holds one permit of each of the key's concurrency limits.
    ///
    /// Resending the request counts nothing more. If the call fails, the reservation is rolled back
    /// where possible, and otherwise expires with its estimate counted.
    ///
    /// ```no_run
    /// # use ratelimit_client::{Client, Error};
    /// # async fn generate() -> u64 { 1_234 }
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let reservation = client.reserve("tokens", "user-7", 4_000).await?.reservation;
    /// let tokens_used = generate().await;
    /// reservation.settle(tokens_used).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// A denial is [`Error::RateLimitExceeded`].
    ///
    /// The call also fails if the request is invalid, or if no node can decide it and
    /// [`OnUnavailable::Error`] is set. A key can have at most 16,384 open reservations; one more
    /// fails with
    /// [`TooManyReservations`](WireError::TooManyReservations),
    /// regardless of [`OnUnavailable`].
    pub fn reserve<'a>(&'a self, policy: &'a str, key: &'a str, estimate: u64) -> ReserveCall<'a> {
        RateLimiter::reserve(self, policy, key, estimate)
    }

    /// Reserves the costs of all `checks` or of none, as [`Client::check_all`] counts them.
    ///
    /// ```no_run
    /// # use ratelimit_client::{Client, Error};
    /// # async fn generate() -> u64 { 1_234 }
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let checks = [("requests", "user-7", 1), ("tokens", "team-3", 4_000)];
    /// let reservation = client.reserve_all(checks).await?.reservation;
    /// let tokens_used = generate().await;
    /// reservation.settle_all([1, tokens_used]).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::check_all`] and [`Client::reserve`].
    pub fn reserve_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> ReserveCall<'a, AtomicDecision> {
        RateLimiter::reserve_all(self, checks)
    }

    /// Counts the cost of work that has already been done, in full and even beyond the limit. Later
    /// checks are denied until the key is back under its limit. Only a token bucket caps its debt.
    ///
    /// A charge is never denied, takes no concurrency permit, and starts no `block_for` block. It
    /// does not keep concurrent calls from overshooting the limit; [`Client::reserve`] does.
    ///
    /// ```no_run
    /// # use ratelimit_client::{Client, Error};
    /// # async fn send_file() -> u64 { 1_234 }
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// if client.check("bytes", "user-7").await?.allowed {
    ///     let bytes_sent = send_file().await;
    ///     // The check has already counted one permit.
    ///     let uncounted = bytes_sent.saturating_sub(1);
    ///     client.charge("bytes", "user-7").cost(uncounted).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The call fails if the request is invalid or the key's counts are unavailable. Neither
    /// [`OnUnavailable`] nor the policy's `on_failure` applies.
    ///
    /// A charge that may have been counted is never resent, whatever the [`RetryPolicy`]. Repeat it
    /// only if [`Error::may_have_counted`] is false.
    ///
    /// # Cancel safety
    /// If the future is dropped after its first poll, the charge completes in the background.
    pub fn charge<'a>(&'a self, policy: &'a str, key: &'a str) -> KeyCall<'a, Charge> {
        RateLimiter::charge(self, policy, key)
    }

    /// Like [`Client::charge`], for up to
    /// [`MAX_ATOMIC_CHECKS`](ratelimit_core::api::MAX_ATOMIC_CHECKS) keys. Returns one result for
    /// each, in order. If one charge fails, the others are still counted.
    ///
    /// # Errors
    /// Those of [`Client::charge`], and [`Error::PartlyCharged`] if one charge fails while others
    /// may have been counted. Nothing is counted if a key is invalid.
    pub fn charge_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> BoxFuture<'a, Result<Vec<Charge>, Error>> {
        RateLimiter::charge_all(self, checks)
    }

    /// Stops renewing a reservation, and returns its token. Until the time to live has passed, any
    /// client of the cluster can [settle](Self::settle) or [cancel](Self::cancel) it by that token,
    /// also over HTTP.
    ///
    /// The token is empty if this client has never reached a node, and so has failed open. Closing
    /// that does nothing.
    #[must_use = "without the token, the estimate stays counted in full"]
    pub fn detach(&self, reservation: Reservation) -> String {
        let handle = api::detach(reservation);
        let key = self.driver.router().token_key();
        key.map_or_default(|key| key.seal(&handle))
    }

    /// Settles a [detached](Self::detach) reservation, with one actual cost per check. A repeat
    /// counts nothing more.
    ///
    /// # Errors
    /// [`WireError::UnknownReservation`] if it has expired or been closed, or if the token is not
    /// from this cluster. After an outage, it is safe to retry.
    pub async fn settle(&self, token: &str, costs: impl Into<Vec<u64>>) -> Result<(), Error> {
        if token.is_empty() {
            return Ok(());
        }
        let reservation = self.open_token_when_connected(token).await?;
        Ok(reservation.settle_all(costs).await?)
    }

    /// Cancels a [detached](Self::detach) reservation.
    ///
    /// # Errors
    /// The same as for [`Client::settle`].
    pub async fn cancel(&self, token: &str) -> Result<(), Error> {
        if token.is_empty() {
            return Ok(());
        }
        let reservation = self.open_token_when_connected(token).await?;
        Ok(reservation.cancel().await?)
    }

    /// A client that connects lazily can open a token only after its first connection. The
    /// reservation's next request gets what that wait has left of the timeout.
    async fn open_token_when_connected(&self, token: &str) -> Result<Reservation, Error> {
        const POLL_INTERVAL: Duration = Duration::from_millis(5);

        let router = self.driver.router();
        let clock = Stopwatch::start();
        let time_left = || self.options.timeout.saturating_sub(clock.now());
        while router.cluster_id().is_none() && !router.is_closed() && !time_left().is_zero() {
            router.context().tasks.sleep(POLL_INTERVAL).await;
        }
        self.with_timeout(time_left()).reservation_from_token(token)
    }

    /// Returns the reservation of a token from [`Client::detach`], for example to renew it. It is not
    /// renewed automatically, and stays open when it is dropped.
    ///
    /// # Errors
    /// [`WireError::UnknownReservation`] if the token is not from this cluster, and
    /// [`WireError::Unavailable`] if the client has not connected yet.
    pub fn reservation_from_token(&self, token: &str) -> Result<Reservation, Error> {
        // The key arrives with the first connection.
        let key = self.driver.router().token_key();
        let key = key.ok_or(WireError::Unavailable)?;
        let handle = key.open(token).ok_or(WireError::UnknownReservation)?;
        let backend = Arc::new(self.clone());
        Ok(api::attach(backend, self.options.timeout, handle))
    }

    /// Returns the key's usage of each of its limits, in order, and its block. Counts nothing.
    ///
    /// ```no_run
    /// # use ratelimit_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// for usage in client.usage("api", "user-7").await?.limits {
    ///     println!("{} of {} per {:?}", usage.used, usage.limit, usage.window);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The call fails if the request is invalid or the key's counts are unavailable. Neither
    /// [`OnUnavailable`] nor the policy's `on_failure` applies. A key that looks like a hash is
    /// invalid, unless the call is [literal](KeyCall::literal).
    pub fn usage<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
    ) -> KeyCall<'a, UsageReport> {
        RateLimiter::usage(self, policy, key)
    }

    /// Refunds the permits of a [`Decision::grant`]. Returns how many were refunded, which is 0 if
    /// they no longer count towards any limit, or if the refund is [ignored](Grant). For an inline
    /// policy, add its [`limits`](KeyCall::limits).
    ///
    /// ```no_run
    /// # use ratelimit_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let decision = client.check("mails", "user-7").cost(3).refundable().await?;
    /// // Sending the mails failed, so they should not count.
    /// if let Some(grant) = decision.grant {
    ///     client.refund("mails", "user-7", grant).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// A refund is not idempotent, so it is sent at most once. If [`Error::may_have_counted`] is
    /// true, it may have been applied and must not be repeated.
    pub fn refund<'a>(&'a self, policy: &'a str, key: &'a str, grant: Grant) -> KeyCall<'a, u64> {
        RateLimiter::refund(self, policy, key, grant)
    }

    /// Clears the counts of `key` under `policy`, drops its open reservations, and lifts its
    /// automatic blocks. The key keeps its other overrides, and an inline key its pause. For a
    /// configured policy, this requires an admin certificate.
    ///
    /// For an inline policy, pass its full name: `native/NAME` for this client's own, for which a
    /// client certificate is enough. Those of other frontends, such as `redis/throttle`, require an
    /// admin certificate. An inline key that is quarantined stays so, and its reset fails. After a
    /// loss, so does that of an inline key without counts, unless its
    /// [`limits`](KeyCall::limits) are given and show that its quarantine is over.
    ///
    /// # Errors
    /// Fails with [`CommandRefused`](WireError::CommandRefused),
    /// and changes nothing, if the key's whole slot is quarantined. The message says for how long,
    /// as does the `retry_after` of a [`Client::peek`].
    pub fn reset<'a>(&'a self, policy: &'a str, key: impl Into<Key<'a>>) -> KeyCall<'a, ()> {
        RateLimiter::reset(self, policy, key)
    }

    /// Changes the named fields of one [layer](OverrideLayer) of `key`, under a configured policy.
    /// `patch` is a [`KeyOverride`], or an [`OverridePatch`], which can also clear fields. The key
    /// keeps its other fields, its other layers and its usage. This requires an admin certificate.
    ///
    /// The result says whether a higher layer [hides](OverrideChange::hidden_by) the change.
    ///
    /// When the call returns, the override is synced to disk and no node decides by the old limits.
    /// Other clients may repeat a cached denial for up to a second more. Because of the sync, the
    /// timeout is at least 5 s.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use ratelimit_client::overrides::{OverrideField, OverridePatch};
    /// # use ratelimit_client::{Client, Error, KeyOverride};
    /// # async fn example(admin: Client) -> Result<(), Error> {
    /// admin.set_override("api", "user-7", KeyOverride::tier("pro")).await?;
    ///
    /// // After an hour, the key is in its tier again.
    /// let block = KeyOverride::blocked().expires_in(Duration::from_secs(3600));
    /// admin.set_override("api", "user-7", block.note("card declined")).await?;
    ///
    /// // A downgrade: without a tier, the key has the policy's own limits.
    /// let no_tier = OverridePatch::default().clear(OverrideField::Tier);
    /// admin.set_override("api", "user-7", no_tier).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with [`InvalidArgument`](WireError::InvalidArgument),
    /// and changes nothing, if the override does not suit the policy, as with an unknown tier, or
    /// if the key is a range or a prefix and the patch is not [literal](OverridePatch::literal).
    ///
    /// The request is sent at most once, because a late copy could undo a newer change. If
    /// [`Error::may_have_counted`] is true, or the future is dropped, it may have been applied.
    pub async fn set_override<'a>(
        &self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        patch: impl Into<OverridePatch>,
    ) -> Result<OverrideChange, Error> {
        let key = KeyTarget::new(policy, key);
        api::set_override(self, key, patch.into(), self.options.timeout).await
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
        api::import_override(self, key, value, self.options.timeout)
    }

    /// Returns the override in the key's top layer, with the time that is left until it expires.
    /// This requires an admin certificate.
    ///
    /// # Errors
    /// The same as for [`Client::usage`].
    pub fn get_override<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
    ) -> KeyCall<'a, Option<KeyOverride>> {
        let key = KeyTarget::new(policy, key);
        api::get_override(self, key, None, self.options.timeout)
    }

    /// Like [`Self::get_override`], for one layer, even if another lies on top of it.
    ///
    /// # Errors
    /// The same as for [`Client::usage`].
    pub fn get_override_layer<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        layer: OverrideLayer,
    ) -> KeyCall<'a, Option<KeyOverride>> {
        let key = KeyTarget::new(policy, key);
        api::get_override(self, key, Some(layer), self.options.timeout)
    }

    /// Lifts one layer of the key, even if another lies on top of it, and returns what it held.
    ///
    /// # Errors
    /// The same as for [`Client::set_override`].
    pub fn delete_override<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        layer: OverrideLayer,
    ) -> KeyCall<'a, Option<KeyOverride>> {
        let key = KeyTarget::new(policy, key);
        api::delete_override(self, key, layer, self.options.timeout)
    }

    /// Lifts the key's blocks: an admin's, a pause and one by `block_for`. Returns the topmost. The
    /// key keeps its other layers and its usage. An inline policy is named like `native/NAME`.
    ///
    /// Otherwise like [`Client::set_override`].
    ///
    /// # Errors
    /// The same as for [`Client::set_override`].
    pub fn unblock<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
    ) -> KeyCall<'a, Option<KeyOverride>> {
        self.delete_override(policy, key, OverrideLayer::Block)
    }

    /// Returns one page of the overrides that `filter` selects; `None` asks for the first. This
    /// requires an admin certificate. The timeout is at least 5 s.
    ///
    /// The pages are not a snapshot, but an override that exists throughout is listed exactly once.
    ///
    /// ```no_run
    /// # use ratelimit_client::listing::OverrideFilter;
    /// # use ratelimit_client::{Client, Error};
    /// # async fn example(admin: Client) -> Result<(), Error> {
    /// let all = OverrideFilter::default();
    /// let mut cursor = None;
    /// loop {
    ///     let page = admin.list_overrides(&all, cursor).await?;
    ///     for entry in page.entries {
    ///         println!("{} {}: {:?}", entry.policy, entry.key, entry.value);
    ///     }
    ///     cursor = page.next;
    ///     if cursor.is_none() {
    ///         break;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if a slot is unavailable. It is safe to retry with the same cursor.
    pub async fn list_overrides(
        &self,
        filter: &OverrideFilter,
        cursor: Option<Cursor>,
    ) -> Result<Page<OverrideEntry>, Error> {
        api::list_overrides(self, filter, cursor, self.options.timeout).await
    }

    /// Returns one page of the usage of a policy's keys. The policy must have `store_keys`.
    /// Otherwise like [`Client::list_overrides`].
    ///
    /// ```no_run
    /// # use ratelimit_client::listing::UsageFilter;
    /// # use ratelimit_client::{Client, Error};
    /// # async fn example(admin: Client) -> Result<(), Error> {
    /// let nearly_full = UsageFilter::new("llm").min_share(0.8);
    /// let first_page = admin.list_usage(&nearly_full, None).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if the filter is invalid or the policy stores no keys. Rather than leave keys out, it
    /// also fails while a slot is unavailable or quarantined.
    pub async fn list_usage(
        &self,
        filter: &UsageFilter,
        cursor: Option<Cursor>,
    ) -> Result<Page<UsageEntry>, Error> {
        api::list_usage(self, filter, cursor, self.options.timeout).await
    }

    /// Replaces the key's usage and ends its quarantine, for example to restore a monthly quota
    /// from billing records. This requires an admin certificate. The timeout is at least 5 s.
    ///
    /// `used` has one entry per limit, in the order of [`Client::usage`]. `None` leaves a limit as
    /// it is, and in quarantine if it was. A concurrency limit must have `None`.
    ///
    /// # Errors
    /// Fails with [`InvalidArgument`](WireError::InvalidArgument),
    /// and changes nothing, if `used` does not match the key's limits, or if the key is a range or
    /// a prefix and the call is not [literal](KeyCall::literal).
    ///
    /// The request is sent at most once, because a late copy would erase newer grants. If
    /// [`Error::may_have_counted`] is true, or the future is dropped, it may have been applied.
    pub fn set_usage<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        used: &[Option<u64>],
    ) -> KeyCall<'a, ()> {
        let key = KeyTarget::new(policy, key);
        api::set_usage(self, self.options.timeout, key, used.to_vec())
    }

    /// Closes the client and all of its clones.
    ///
    /// It first waits up to ten seconds for the clean-up of dropped reservations and calls. Then
    /// new calls fail with [`Error::Closed`], and pending ones get up to five seconds to complete.
    /// When this returns, the nodes have been notified and the process can exit. Dropping the last
    /// clone also closes the connections, but waits for nothing.
    ///
    /// Unspent [leases](ClientBuilder::leases) are refunded too, which takes up to a second more.
    ///
    /// # Errors
    /// This currently never fails. It returns a `Result` to match `Limiter::close`.
    pub async fn close(self) -> Result<(), Error> {
        self.driver.close().await;
        Ok(())
    }

    /// Decides the checks of middleware. A lone check that is not expected to need a concurrency
    /// permit is sent like any other, so it can use a lease.
    async fn admit_checks(&self, checks: &[Check<'_>]) -> Result<Admission, Error> {
        let clock = Stopwatch::start();
        let timeout = self.options.timeout;
        let reserving = |is_expected| {
            let backend = Arc::new(self.clone());
            // Boxed, so that the future of a plain check stays small.
            Box::pin(api::admit(backend, checks, is_expected, timeout, clock))
        };
        let expects_permit = checks.iter().any(|check| self.driver.expects_permit(check));
        let ([check], false) = (checks, expects_permit) else {
            return reserving(expects_permit).await;
        };

        let result = self.driver.check(check, self.options).await;
        self.driver.hint_at_permit(check.policy(), &result);
        if matches!(result, Err(Error::Refused(WireError::ReservationRequired))) {
            return reserving(true).await;
        }
        let decision = self.finish(Operation::Check, check, result, Some(clock))?;
        Ok(Admission::new(vec![decision].into()))
    }

    /// Applies the fallback to the result of a check, and reports the outcome.
    fn finish(
        &self,
        operation: Operation,
        check: &Check<'_>,
        result: Result<Decision, Error>,
        timer: Option<Stopwatch>,
    ) -> Result<Decision, Error> {
        let cause = result.as_ref().err().cloned();
        let result = result.or_else(|error| self.degrade(error));
        self.driver.reporter().report(&Outcome::new(
            operation,
            slice::from_ref(check),
            result.as_ref().map(slice::from_ref),
            cause.as_ref(),
            timer.map_or(Duration::ZERO, |timer| timer.now()),
        ));
        result
    }

    /// Replaces an error with a degraded decision, if [`OnUnavailable`] says so.
    fn degrade(&self, error: Error) -> Result<Decision, Error> {
        self.options.on_unavailable.apply(error)
    }

    const fn options_with(&self, timeout: Duration) -> CallOptions {
        CallOptions {
            timeout,
            ..self.options
        }
    }
}

impl RateLimiter for Client {
    fn decide<'a>(
        &'a self,
        check: Check<'a>,
        overrides: CheckOptions,
    ) -> BoxFuture<'a, Result<Decision, Error>> {
        let options = self.options_with(overrides.timeout.unwrap_or(self.options.timeout));

        // Separate futures keep that of a check small.
        if let Some(max_wait) = overrides.max_wait {
            return Box::pin(async move {
                overrides.validate()?;
                let timer = self.driver.reporter().start_timer();
                let result = api::wait(self, &check, max_wait, options.timeout).await;
                self.finish(Operation::Wait, &check, result, timer)
            });
        }
        if overrides.peek {
            return Box::pin(async move {
                let timer = self.driver.reporter().start_timer();
                let requests = vec![to_request(&check)];
                let mut results = self.driver.batch(requests, CheckKind::Peek, options).await;
                self.finish(Operation::Peek, &check, results.remove(0), timer)
            });
        }

        Box::pin(async move {
            let timer = self.driver.reporter().start_timer();
            let result = self.driver.check(&check, options).await;
            self.finish(Operation::Check, &check, result, timer)
        })
    }

    fn admit<'a>(&'a self, checks: Vec<Check<'a>>) -> BoxFuture<'a, Result<Admission, Error>> {
        Box::pin(async move { self.admit_checks(&checks).await })
    }

    fn decide_each<'a>(
        &'a self,
        checks: Vec<Check<'a>>,
    ) -> BoxFuture<'a, Vec<Result<Decision, Error>>> {
        Box::pin(async move {
            let timer = self.driver.reporter().start_timer();
            let requests = checks.iter().map(to_request).collect();
            let results = self
                .driver
                .batch(requests, CheckKind::Check, self.options)
                .await;
            checks
                .iter()
                .zip(results)
                .map(|(check, result)| self.finish(Operation::Check, check, result, timer))
                .collect()
        })
    }

    fn backend(&self) -> Option<Backend> {
        Some(api::new_backend(self.clone(), self.options.timeout))
    }
}

impl KeyBackend<Error> for Client {
    fn spend_lease(&self, check: &Check<'_>) -> Option<Decision> {
        let decision = self.driver.try_spend_lease(check)?;
        self.driver.reporter().report_leased(check, &decision);
        Some(decision)
    }

    fn logs_failures(&self) -> bool {
        true
    }

    fn decide_batch<'a>(
        &'a self,
        checks: &'a [CheckRequest<'a>],
        kind: CheckKind,
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<Result<WireDecision, Error>>> {
        let requests = checks.iter().cloned().map(Ok).collect();
        Box::pin(async move {
            let results = self
                .driver
                .batch(requests, kind, self.options_with(timeout))
                .await;
            for (check, result) in checks.iter().zip(&results) {
                self.driver
                    .hint_at_permit(check.target.policy.name(), result);
            }
            let to_wire = |result: Result<Decision, Error>| Ok(WireDecision::from(&result?));
            results.into_iter().map(to_wire).collect()
        })
    }

    fn execute<'a>(
        &'a self,
        command: &'a RequestBody<'a>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseBody, Error>> {
        Box::pin(self.driver.execute(command, self.options_with(timeout)))
    }

    fn denial_hints(&self) -> &DenialHints {
        self.driver.denial_hints()
    }

    fn fallback(&self, error: Error) -> Result<WireDecision, Error> {
        Ok(WireDecision::from(&self.degrade(error)?))
    }

    fn report(&self, outcome: &Outcome<'_>) {
        self.driver.reporter().report(outcome);
    }

    fn report_lost_reservation(&self, error: &Error) {
        self.driver.reporter().report_lost_reservation(error);
    }

    fn for_cleanup(&self) -> Option<Arc<dyn KeyBackend<Error>>> {
        let mut clone = self.clone();
        clone.options.is_cleanup = true;
        Some(Arc::new(clone))
    }

    fn spawn_cleanup(&self, task: BoxFuture<'static, ()>) {
        self.driver.router().context().tasks.spawn_cleanup(task);
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.driver.router().context().tasks.spawn(task);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.driver.router().context().tasks.sleep(duration))
    }
}
