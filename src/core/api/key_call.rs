//! Requests that read, charge, lower or set the counts of one key, or pause it.

use std::fmt;
use std::time::Duration;

use super::backend::{Backend, BoxFuture, KeyBackend, MIN_DISK_TIMEOUT, send};
use super::charge::Charge;
use super::error::Error;
use super::key::KeyTarget;
use super::usage::{UsageReport, usage_report};
use crate::policy::{Limits, MAX_LIMITS};
use crate::protocol::call;
use crate::protocol::client::ceil_millis;
use crate::protocol::error::WireError;
use crate::types::Grant;

type Operation<'a, T> =
    Box<dyn FnOnce(KeyTarget<'a>) -> BoxFuture<'a, Result<T, Error>> + Send + Sync + 'a>;

/// A request about one key, such as `usage`, `reset` or `unblock`, that runs when awaited.
#[must_use = "the request does nothing unless awaited"]
pub struct KeyCall<'a, T> {
    target: KeyTarget<'a>,
    operation: Operation<'a, T>,
}

impl KeyCall<'_, Charge> {
    /// Sets the number of permits to count. The default is 1.
    pub const fn cost(mut self, cost: u64) -> Self {
        self.target.cost = cost;
        self
    }
}

impl<'a, T> KeyCall<'a, T> {
    pub(super) fn new<F>(
        target: KeyTarget<'a>,
        run: impl FnOnce(KeyTarget<'a>) -> F + Send + Sync + 'a,
    ) -> Self
    where
        F: Future<Output = Result<T, Error>> + Send + 'a,
    {
        Self {
            target,
            operation: Box::new(|target| Box::pin(run(target))),
        }
    }

    /// Addresses the key under an inline policy. See [`Check::limits`](crate::api::Check::limits).
    pub fn limits(mut self, limits: impl Into<Limits>) -> Self {
        self.target.limits = Some(limits.into());
        self
    }

    /// Uses the key exactly as written, even if it looks like a range, a prefix or a hash.
    ///
    /// Without this, `pause` and `set_usage` refuse a key that looks like a range or a prefix, and
    /// all requests but `charge` and `refund` refuse one that looks like the hash of a secret key.
    /// To name a key by its hash, pass a [`KeyHash`](crate::types::KeyHash) instead.
    pub const fn literal(mut self, literal: bool) -> Self {
        self.target.is_literal = literal;
        self
    }
}

impl<'a, T: 'a> IntoFuture for KeyCall<'a, T> {
    type Output = Result<T, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        (self.operation)(self.target)
    }
}

impl<T> fmt::Debug for KeyCall<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyCall")
            .field("target", &self.target)
            .finish_non_exhaustive()
    }
}

/// See `Client::usage`.
pub(super) fn usage(backend: Option<Backend>, key: KeyTarget<'_>) -> KeyCall<'_, UsageReport> {
    KeyCall::new(key, move |key| async move {
        let Backend { keys, timeout } = Backend::require(backend, "usage")?;
        key.refuse_hash_as_text()?;
        let target = key.to_operator_wire()?;
        let usage = send(&*keys, call::key::usage(target), timeout).await?;
        Ok(usage_report(usage))
    })
}

/// See `Client::refund`.
pub(super) fn refund(
    backend: Option<Backend>,
    key: KeyTarget<'_>,
    grant: Grant,
) -> KeyCall<'_, u64> {
    KeyCall::new(key, move |key| async move {
        let Backend { keys, timeout } = Backend::require(backend, "refund")?;
        let target = key.to_wire()?;
        send(&*keys, call::key::refund(target, grant), timeout).await
    })
}

/// See `Client::reset`.
pub(super) fn reset(backend: Option<Backend>, key: KeyTarget<'_>) -> KeyCall<'_, ()> {
    KeyCall::new(key, move |key| async move {
        let Backend { keys, timeout } = Backend::require(backend, "reset")?;
        key.refuse_hash_as_text()?;
        let target = key.to_operator_wire()?;
        send(&*keys, call::key::reset(target), timeout).await?;
        Ok(())
    })
}

/// See `Client::set_usage`.
pub fn set_usage<'a>(
    backend: &'a dyn KeyBackend<Error>,
    timeout: Duration,
    key: KeyTarget<'a>,
    used: Vec<Option<u64>>,
) -> KeyCall<'a, ()> {
    KeyCall::new(key, move |key| async move {
        let target = key.to_wire()?;
        if used.len() > MAX_LIMITS {
            let reason = format!(
                "a key has at most {MAX_LIMITS} limits, not {}; give one usage per limit",
                used.len()
            );
            return Err(WireError::InvalidArgument { reason }.into());
        }
        let call = call::key::set_usage(target, used, key.is_literal);
        send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await
    })
}

/// See `Client::pause`.
pub(super) fn pause(
    backend: Option<Backend>,
    key: KeyTarget<'_>,
    duration: Duration,
) -> KeyCall<'_, Duration> {
    KeyCall::new(key, move |key| async move {
        let Backend { keys, timeout } = Backend::require(backend, "pause")?;
        let target = key.to_wire()?;
        if duration.is_zero() {
            return Ok(Duration::ZERO);
        }
        let call = call::key::pause(target, ceil_millis(duration), key.is_literal);
        let duration_ms = send(&*keys, call, timeout.max(MIN_DISK_TIMEOUT)).await?;
        Ok(Duration::from_millis(duration_ms))
    })
}
