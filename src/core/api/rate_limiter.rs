//! The [`RateLimiter`] trait and the builders that its methods return.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::admission::Admission;
use super::atomic_decision::{AtomicDecision, check_all};
use super::backend::{Backend, BoxFuture, KeyBackend};
use super::charge::{Charge, charge_all};
use super::check::Check;
use super::error::Error;
use super::key::{Key, KeyTarget};
use super::key_call::{self, KeyCall};
use super::reserving::{ReserveOptions, Reserved, reserve};
use super::usage::UsageReport;
use super::waiting::{Granted, WaitAllCall};
use crate::decision::Decision;
use crate::policy::Limits;
use crate::protocol::error::WireError;
use crate::types::Grant;

/// A rate limiter: a `Client`, an embedded `Limiter`, or your own mock.
///
/// Write your code against this trait, and test it with a `Limiter` from the crate
/// `distributed-rate-limiter`, which makes the same decisions as a node. The trait is
/// dyn-compatible, and `Arc<dyn RateLimiter>` implements it too.
///
/// ```
/// # use ratelimit_core::api::*;
/// # async fn generate() -> u64 { 1_234 }
/// async fn answer(limiter: &impl RateLimiter, user: &str) -> Result<(), Error> {
///     let reservation = limiter.reserve("tokens", user, 4_000).await?.reservation;
///     let tokens = generate().await;
///     reservation.settle(tokens).await?;
///     limiter.charge("bytes", user).cost(4 * tokens).await?;
///     Ok(())
/// }
/// ```
///
/// A mock that implements only [`decide`](Self::decide) supports `check`, `peek`, `wait`,
/// `check_batch`, and a `RateLimitLayer` with one policy. Its other calls fail with
/// [`Error::Unsupported`].
///
/// A wrapper around a real limiter must also forward [`admit`](Self::admit) and
/// [`backend`](Self::backend), as `Arc` does. Calls such as `check_all` and `reserve` go straight to
/// that backend, and bypass the wrapper's `decide`.
///
/// ```
/// use std::time::Duration;
/// # use ratelimit_core::api::*;
/// # use ratelimit_core::decision::Decision;
///
/// struct DenyAll;
///
/// impl RateLimiter for DenyAll {
///     fn decide(&self, _: Check<'_>, _: CheckOptions) -> BoxFuture<'_, Result<Decision, Error>> {
///         Box::pin(async { Ok(Decision::deny(10, Duration::from_secs(1))) })
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Error> {
/// assert!(!DenyAll.check("uploads", "user-7").await?.allowed);
/// # Ok(()) }
/// ```
pub trait RateLimiter: Send + Sync {
    /// Decides one check. [`check`](Self::check), [`peek`](Self::peek) and [`wait`](Self::wait)
    /// are built on this method.
    fn decide<'a>(
        &'a self,
        check: Check<'a>,
        options: CheckOptions,
    ) -> BoxFuture<'a, Result<Decision, Error>>;

    /// Decides independent checks, and returns their results in order.
    /// [`check_batch`](Self::check_batch) is built on this method. The default decides one at a time.
    fn decide_each<'a>(
        &'a self,
        checks: Vec<Check<'a>>,
    ) -> BoxFuture<'a, Vec<Result<Decision, Error>>> {
        Box::pin(async move {
            let mut results = Vec::with_capacity(checks.len());
            for check in checks {
                results.push(self.decide(check, CheckOptions::default()).await);
            }
            results
        })
    }

    /// Like [`check_all`](Self::check_all), but also takes a permit of each key that has a
    /// concurrency limit. This is the call that middleware makes. The default takes no permits.
    fn admit<'a>(&'a self, checks: Vec<Check<'a>>) -> BoxFuture<'a, Result<Admission, Error>> {
        Box::pin(async move {
            if let [only] = checks.as_slice() {
                let decision = self.decide(only.clone(), CheckOptions::default()).await?;
                return Ok(Admission::new(vec![decision].into()));
            }
            let backend = Backend::require(self.backend(), "check_all")?;
            let decision = check_all(backend.keys, checks, backend.timeout).await?;
            Ok(Admission::new(decision))
        })
    }

    /// Returns the real limiter behind this one, to which all other calls go directly. The default,
    /// for a mock, is `None`.
    fn backend(&self) -> Option<Backend> {
        None
    }

    /// Checks a key and counts the cost if allowed. See `Client::check`.
    fn check<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a>
    where
        Self: Sized,
    {
        CheckCall {
            limiter: self,
            check: Check::new(policy, key),
            options: CheckOptions::default(),
            leases: None,
        }
    }

    /// Checks a key without counting anything. See `Client::peek`.
    fn peek<'a>(&'a self, policy: &'a str, key: &'a str) -> CheckCall<'a>
    where
        Self: Sized,
    {
        let mut call = self.check(policy, key);
        call.options.peek = true;
        call
    }

    /// Waits in order until a check is allowed. See `Client::wait`.
    fn wait<'a>(&'a self, policy: &'a str, key: &'a str) -> WaitCall<'a>
    where
        Self: Sized,
    {
        let call = self.check(policy, key);
        WaitCall { call }.max_wait(Duration::MAX)
    }

    /// Counts an estimate now, to be corrected when the actual cost is known. See
    /// `Client::reserve`.
    fn reserve<'a>(&'a self, policy: &'a str, key: &'a str, estimate: u64) -> ReserveCall<'a>
    where
        Self: Sized,
    {
        ReserveCall::of_one(self, Check::new(policy, key).cost(estimate))
    }

    /// Reserves the costs of all `checks` or of none. See `Client::reserve_all`.
    fn reserve_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> ReserveCall<'a, AtomicDecision>
    where
        Self: Sized,
    {
        ReserveCall::of_all(self, collect(checks))
    }

    /// Counts the cost of work that has been done, even beyond the limit. See `Client::charge`.
    fn charge<'a>(&'a self, policy: &'a str, key: &'a str) -> KeyCall<'a, Charge>
    where
        Self: Sized,
    {
        KeyCall::new(KeyTarget::new(policy, key), move |target| async move {
            let mut charges = self.charge_all([target.check()]).await?;
            charges.pop().ok_or(Error::UnexpectedResponse)
        })
    }

    /// Like [`charge`](Self::charge), for several keys. See `Client::charge_all`.
    fn charge_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> BoxFuture<'a, Result<Vec<Charge>, Error>>
    where
        Self: Sized,
    {
        let checks = collect(checks);
        Box::pin(async move {
            let backend = Backend::require(self.backend(), "charge")?;
            charge_all(backend.keys, checks, backend.timeout).await
        })
    }

    /// Decides independent checks. See `Client::check_batch`.
    #[must_use = "the results say which checks were allowed"]
    fn check_batch<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> BoxFuture<'a, Vec<Result<Decision, Error>>>
    where
        Self: Sized,
    {
        self.decide_each(collect(checks))
    }

    /// Counts all of the checks or none. See `Client::check_all`.
    fn check_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> BoxFuture<'a, Result<AtomicDecision, Error>>
    where
        Self: Sized,
    {
        let checks = collect(checks);
        Box::pin(async move {
            let backend = Backend::require(self.backend(), "check_all")?;
            check_all(backend.keys, checks, backend.timeout).await
        })
    }

    /// Waits until all of the checks are allowed together. See `Client::wait_all`.
    fn wait_all<'a>(
        &'a self,
        checks: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> WaitAllCall<'a>
    where
        Self: Sized,
    {
        WaitAllCall::new(self.backend(), collect(checks))
    }

    /// Blocks a key for all callers, for a while. See `Client::pause`.
    fn pause<'a>(
        &'a self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        duration: Duration,
    ) -> KeyCall<'a, Duration>
    where
        Self: Sized,
    {
        key_call::pause(self.backend(), KeyTarget::new(policy, key), duration)
    }

    /// Reads a key's usage of each limit. See `Client::usage`.
    fn usage<'a>(&'a self, policy: &'a str, key: impl Into<Key<'a>>) -> KeyCall<'a, UsageReport>
    where
        Self: Sized,
    {
        key_call::usage(self.backend(), KeyTarget::new(policy, key))
    }

    /// Refunds a grant. See `Client::refund`.
    fn refund<'a>(&'a self, policy: &'a str, key: &'a str, grant: Grant) -> KeyCall<'a, u64>
    where
        Self: Sized,
    {
        key_call::refund(self.backend(), KeyTarget::new(policy, key), grant)
    }

    /// Clears a key's counts. See `Client::reset`.
    fn reset<'a>(&'a self, policy: &'a str, key: impl Into<Key<'a>>) -> KeyCall<'a, ()>
    where
        Self: Sized,
    {
        key_call::reset(self.backend(), KeyTarget::new(policy, key))
    }
}

fn collect<'a>(checks: impl IntoIterator<Item = impl Into<Check<'a>>>) -> Vec<Check<'a>> {
    checks.into_iter().map(Into::into).collect()
}

impl<L: RateLimiter + ?Sized> RateLimiter for Arc<L> {
    fn decide<'a>(
        &'a self,
        check: Check<'a>,
        options: CheckOptions,
    ) -> BoxFuture<'a, Result<Decision, Error>> {
        L::decide(self, check, options)
    }

    fn decide_each<'a>(
        &'a self,
        checks: Vec<Check<'a>>,
    ) -> BoxFuture<'a, Vec<Result<Decision, Error>>> {
        L::decide_each(self, checks)
    }

    fn admit<'a>(&'a self, checks: Vec<Check<'a>>) -> BoxFuture<'a, Result<Admission, Error>> {
        L::admit(self, checks)
    }

    fn backend(&self) -> Option<Backend> {
        L::backend(self)
    }
}

/// How [`RateLimiter::decide`] should treat a check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckOptions {
    /// Report the decision without counting anything.
    pub peek: bool,
    /// Overrides the client's timeout. The embedded `Limiter` has no timeout and ignores it.
    pub timeout: Option<Duration>,
    /// Makes the check a waiter, which waits at most this long for its turn. A peek cannot wait. A
    /// mock may ignore this, and decide at once.
    pub max_wait: Option<Duration>,
}

impl CheckOptions {
    /// Checks the options, for an implementation of [`RateLimiter::decide`].
    ///
    /// # Errors
    /// [`WireError::InvalidArgument`] if they contradict each other.
    pub fn validate(&self) -> Result<(), Error> {
        if self.peek && self.max_wait.is_some() {
            let reason = "a peek cannot wait; leave out max_wait".to_owned();
            return Err(WireError::InvalidArgument { reason }.into());
        }
        Ok(())
    }
}

/// A check or peek that runs when awaited.
///
/// The timeout starts at the first poll.
///
/// # Cancel safety
/// If the future is dropped before the request is sent, the request is not sent. If it is dropped
/// later, the cost may be counted.
#[derive(Clone)]
#[must_use = "the check does nothing unless awaited"]
pub struct CheckCall<'a> {
    limiter: &'a dyn RateLimiter,
    check: Check<'a>,
    options: CheckOptions,
    /// See [`with_leases`].
    leases: Option<&'a dyn KeyBackend<Error>>,
}

/// Makes a plain check try [`KeyBackend::spend_lease`] first, which saves allocating the future of
/// [`RateLimiter::decide`].
#[inline]
pub fn with_leases<'a>(call: CheckCall<'a>, leases: &'a dyn KeyBackend<Error>) -> CheckCall<'a> {
    CheckCall {
        leases: Some(leases),
        ..call
    }
}

impl CheckCall<'_> {
    /// Sets the number of permits requested. The default is 1; a cost of 0 counts nothing.
    #[inline]
    pub const fn cost(mut self, cost: u64) -> Self {
        self.check = self.check.cost(cost);
        self
    }

    /// Asks for a grant that can be refunded. See [`Check::refundable`].
    pub fn refundable(mut self) -> Self {
        self.check = self.check.refundable();
        self
    }

    /// Uses an inline policy. See [`Check::limits`].
    pub fn limits(mut self, limits: impl Into<Limits>) -> Self {
        self.check = self.check.limits(limits);
        self
    }

    /// Overrides the client's timeout for this call. It has no effect on the embedded `Limiter`.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }
}

impl<'a> IntoFuture for CheckCall<'a> {
    type Output = Result<Decision, Error>;
    type IntoFuture = CheckFuture<'a>;

    #[inline]
    fn into_future(self) -> Self::IntoFuture {
        CheckFuture(CheckState::Unstarted(self))
    }
}

impl fmt::Debug for CheckCall<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckCall")
            .field("check", &self.check)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

/// The future of a [`CheckCall`].
#[must_use = "the check does nothing unless awaited"]
pub struct CheckFuture<'a>(CheckState<'a>);

#[expect(clippy::large_enum_variant, reason = "it exists to avoid a box")]
enum CheckState<'a> {
    Unstarted(CheckCall<'a>),
    Deciding(BoxFuture<'a, Result<Decision, Error>>),
}

impl Future for CheckFuture<'_> {
    type Output = Result<Decision, Error>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            let call = match &mut self.0 {
                CheckState::Unstarted(call) => call,
                CheckState::Deciding(future) => return future.as_mut().poll(cx),
            };

            // This cannot happen in `into_future`: a leased permit could expire before the poll.
            if let Some(leases) = call.leases
                && let Some(decision) = leases.spend_lease(&call.check)
            {
                return Poll::Ready(Ok(decision));
            }

            let future = call.limiter.decide(call.check.clone(), call.options);
            self.0 = CheckState::Deciding(future);
        }
    }
}

impl fmt::Debug for CheckFuture<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckFuture").finish_non_exhaustive()
    }
}

/// A check that, when awaited, waits for its turn in the key's wait queue. See `Client::wait`.
///
/// # Cancel safety
/// Dropping the future takes the waiter out of the queue. If it has just been granted, its cost
/// stays counted.
#[derive(Debug, Clone)]
#[must_use = "the check does nothing unless awaited"]
pub struct WaitCall<'a> {
    call: CheckCall<'a>,
}

impl WaitCall<'_> {
    /// Sets the number of permits requested. The default is 1.
    pub const fn cost(mut self, cost: u64) -> Self {
        self.call = self.call.cost(cost);
        self
    }

    /// Uses an inline policy. See [`Check::limits`].
    pub fn limits(mut self, limits: impl Into<Limits>) -> Self {
        self.call = self.call.limits(limits);
        self
    }

    /// Limits the wait. The default, and the most, is one day. With zero, the check is granted only
    /// if it fits now and nobody is waiting.
    pub const fn max_wait(mut self, max_wait: Duration) -> Self {
        self.call.options.max_wait = Some(max_wait);
        self
    }
}

impl<'a> IntoFuture for WaitCall<'a> {
    type Output = Result<Granted, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let decision = self.call.await?;
            if !decision.allowed {
                return Err(AtomicDecision::from(vec![decision]).into_error());
            }
            Ok(Granted { decision })
        })
    }
}

/// A reservation request that runs when awaited. See `Client::reserve`
/// and `Client::reserve_all`.
///
/// It succeeds only if the work may go ahead. A denial is [`Error::RateLimitExceeded`].
///
/// # Cancel safety
/// If the future is dropped after its first poll, the request completes in the background and any
/// permits that it reserved are refunded. One that [waits](Self::max_wait) leaves the queue.
#[derive(Clone)]
#[must_use = "nothing is reserved unless this is awaited"]
pub struct ReserveCall<'a, D = Decision> {
    limiter: &'a dyn RateLimiter,
    checks: Vec<Check<'a>>,
    options: ReserveOptions<'a>,
    to_decision: fn(AtomicDecision) -> D,
}

impl<'a> ReserveCall<'a> {
    fn of_one(limiter: &'a dyn RateLimiter, check: Check<'a>) -> Self {
        Self {
            limiter,
            checks: vec![check],
            options: ReserveOptions::default(),
            to_decision: |all| all.decisions[0],
        }
    }

    /// Uses an inline policy. See [`Check::limits`].
    pub fn limits(mut self, limits: impl Into<Limits>) -> Self {
        self.checks[0] = self.checks[0].clone().limits(limits);
        self
    }
}

impl<'a> ReserveCall<'a, AtomicDecision> {
    fn of_all(limiter: &'a dyn RateLimiter, checks: Vec<Check<'a>>) -> Self {
        Self {
            limiter,
            checks,
            options: ReserveOptions::default(),
            to_decision: |all| all,
        }
    }
}

impl<'a, D> ReserveCall<'a, D> {
    /// Sets how long the reservation stays open once the [`Reservation`](super::Reservation) stops
    /// renewing it, as when the process dies. After that, the estimate stays counted in full. The
    /// default is [`DEFAULT_RESERVATION_TTL`](super::DEFAULT_RESERVATION_TTL), or the policy's
    /// `max_ttl` if that is shorter.
    ///
    /// The limiter caps `ttl` at one day. If it exceeds the policy's `max_ttl`, the call fails
    /// with [`InvalidArgument`](WireError::InvalidArgument).
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = Some(ttl);
        self
    }

    /// Sets for how long the [`Reservation`](super::Reservation) renews itself, so that one which
    /// is never closed does not hold its permit forever. After that,
    /// [`Reservation::renewal_failed`](super::Reservation::renewal_failed) resolves, and the
    /// reservation expires within its time to live. The default is
    /// [`DEFAULT_MAX_HOLD`](super::DEFAULT_MAX_HOLD).
    pub const fn max_hold(mut self, max_hold: Duration) -> Self {
        self.options.max_hold = max_hold;
        self
    }

    /// Waits up to `max_wait`, and at most a day, for the reservation's turn, as `Client::wait` and
    /// `Client::wait_all` do. The time to live and `max_hold` start at the grant.
    pub const fn max_wait(mut self, max_wait: Duration) -> Self {
        self.options.max_wait = Some(max_wait);
        self
    }

    /// Makes the request idempotent. While a reservation with the same id and the same checks is
    /// open, the call returns that reservation and counts nothing more. Use an id that is unique to
    /// the work, such as that of a job.
    ///
    /// Such a reservation stays open for its time to live when it is dropped, because a retry may
    /// hold it too.
    pub const fn id(mut self, id: &'a str) -> Self {
        self.options.id = Some(id);
        self
    }
}

impl<'a, D: Send + 'a> IntoFuture for ReserveCall<'a, D> {
    type Output = Result<Reserved<D>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let backend = Backend::require(self.limiter.backend(), "reserve")?;
            let reserved =
                reserve(backend.keys, backend.timeout, self.checks, self.options).await?;
            Ok(Reserved {
                decision: (self.to_decision)(reserved.decision),
                reservation: reserved.reservation,
            })
        })
    }
}

impl<D> fmt::Debug for ReserveCall<'_, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReserveCall")
            .field("checks", &self.checks)
            .field("ttl", &self.options.ttl)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// Returns scripted results, and records the cost and options of each check.
    struct Mock {
        results: Mutex<std::vec::IntoIter<Result<Decision, Error>>>,
        calls: Mutex<Vec<(u64, CheckOptions)>>,
    }

    impl Mock {
        fn new(results: Vec<Result<Decision, Error>>) -> Arc<Self> {
            Arc::new(Self {
                results: Mutex::new(results.into_iter()),
                calls: Mutex::default(),
            })
        }
    }

    impl RateLimiter for Mock {
        fn decide(
            &self,
            check: Check<'_>,
            options: CheckOptions,
        ) -> BoxFuture<'_, Result<Decision, Error>> {
            self.calls.lock().push((check.permits(), options));
            Box::pin(std::future::ready(self.results.lock().next().unwrap()))
        }
    }

    const ALLOWED: Decision = Decision::allow(10, 9);
    const BRIEFLY_DENIED: Decision = Decision::deny(10, Duration::from_millis(10));

    #[tokio::test]
    async fn builders_pass_their_options_to_a_dyn_limiter() {
        let mock = Mock::new(vec![Ok(ALLOWED); 4]);
        let limiter: Arc<dyn RateLimiter> = mock.clone();
        let second = Duration::from_secs(1);
        assert!(limiter.check("api", "a").cost(3).await.unwrap().allowed);
        assert!(limiter.peek("api", "a").timeout(second).await.is_ok());
        let batch = [("api", "a", 4), ("api", "b", 5)];
        assert_eq!(limiter.check_batch(batch).await.len(), 2);
        let plain = CheckOptions::default();
        let peek = CheckOptions {
            peek: true,
            timeout: Some(second),
            max_wait: None,
        };
        let expected = [(3, plain), (1, peek), (4, plain), (5, plain)];
        assert_eq!(*mock.calls.lock(), expected);
    }

    #[tokio::test]
    async fn a_mock_refuses_what_it_does_not_implement() {
        let mock = Mock::new(vec![Ok(ALLOWED)]);
        let admission = mock.admit(vec![Check::new("api", "a")]).await.unwrap();
        assert!(admission.decision.allowed && !admission.holds_permit());

        let error = mock.reserve("api", "a", 1).await.unwrap_err();
        assert!(error.to_string().contains("`reserve`"), "{error}");
        assert!(!error.is_unavailable(), "it must not fail open");
    }

    #[tokio::test]
    async fn a_mock_decides_a_waiter_once() {
        let mock = Mock::new(vec![Ok(BRIEFLY_DENIED)]);
        let minute = Duration::from_secs(60);
        let error = mock.wait("api", "a").max_wait(minute).await.unwrap_err();
        assert!(
            matches!(error, Error::RateLimitExceeded { decisions, .. } if decisions == [BRIEFLY_DENIED])
        );
        assert_eq!(mock.calls.lock()[0].1.max_wait, Some(minute));
    }
}
