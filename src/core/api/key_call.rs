//! Requests that read or lower the counts of one key, or pause it.

use std::fmt;
use std::time::Duration;

use super::BoxFuture;
use super::backend::{KeyBackend, send};
use super::check::Check;
use super::error::Error;
use super::overrides::MIN_DISK_TIMEOUT;
use super::usage::{Block, Usage, UsageReport, read_usage};
use crate::policy::Limits;
use crate::protocol::call;
use crate::protocol::client::ceil_millis;
use crate::types::Grant;

type Operation<'a, T> =
    Box<dyn FnOnce(Check<'a>) -> BoxFuture<'a, Result<T, Error>> + Send + Sync + 'a>;

/// A `usage`, `refund`, `reset` or `pause` request that runs when awaited.
#[must_use = "the request does nothing unless awaited"]
pub struct KeyCall<'a, T> {
    check: Check<'a>,
    operation: Operation<'a, T>,
}

impl<'a> KeyCall<'a, UsageReport> {
    #[doc(hidden)]
    pub fn usage(backend: &'a dyn KeyBackend<Error>, timeout: Duration, check: Check<'a>) -> Self {
        Self {
            check,
            operation: Box::new(move |check| {
                Box::pin(async move {
                    let (limits, block) = read_usage(backend, check.target()?, timeout).await?;
                    Ok(UsageReport {
                        limits: limits.iter().map(Usage::from_wire).collect(),
                        block: block.map(Block::from_wire),
                    })
                })
            }),
        }
    }
}

impl<'a> KeyCall<'a, u64> {
    #[doc(hidden)]
    pub fn refund(
        backend: &'a dyn KeyBackend<Error>,
        timeout: Duration,
        check: Check<'a>,
        grant: Grant,
    ) -> Self {
        Self {
            check,
            operation: Box::new(move |check| {
                Box::pin(async move {
                    send(backend, call::key::refund(check.target()?, grant), timeout).await
                })
            }),
        }
    }
}

impl<'a> KeyCall<'a, ()> {
    #[doc(hidden)]
    pub fn reset(backend: &'a dyn KeyBackend<Error>, timeout: Duration, check: Check<'a>) -> Self {
        Self {
            check,
            operation: Box::new(move |check| {
                Box::pin(async move {
                    let target = check.operator_target()?;
                    send(backend, call::key::reset(target), timeout).await?;
                    Ok(())
                })
            }),
        }
    }
}

impl<'a> KeyCall<'a, Duration> {
    #[doc(hidden)]
    pub fn pause(
        backend: &'a dyn KeyBackend<Error>,
        timeout: Duration,
        check: Check<'a>,
        duration: Duration,
    ) -> Self {
        Self {
            check,
            operation: Box::new(move |check| {
                Box::pin(async move {
                    let target = check.target()?;
                    if duration.is_zero() {
                        return Ok(Duration::ZERO);
                    }
                    let call = call::key::pause(target, ceil_millis(duration));
                    let duration_ms = send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await?;
                    Ok(Duration::from_millis(duration_ms))
                })
            }),
        }
    }
}

impl<T> KeyCall<'_, T> {
    /// Addresses the key under an inline policy. See [`Check::limits`].
    pub fn limits(mut self, limits: impl Into<Limits>) -> Self {
        self.check = self.check.limits(limits);
        self
    }
}

impl<'a, T: 'a> IntoFuture for KeyCall<'a, T> {
    type Output = Result<T, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        (self.operation)(self.check)
    }
}

impl<T> fmt::Debug for KeyCall<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyCall")
            .field("check", &self.check)
            .finish_non_exhaustive()
    }
}
