//! Requests that read, charge, lower or set the counts of one key, or pause it.

use std::fmt;
use std::time::Duration;

use super::BoxFuture;
use super::backend::{KeyBackend, SharedBackend, send};
use super::charge::{Charge, charge_all};
use super::check::Check;
use super::error::Error;
use super::overrides::MIN_DISK_TIMEOUT;
use super::usage::{Block, Usage, UsageReport, read_usage};
use crate::policy::{Limits, MAX_LIMITS};
use crate::protocol::call;
use crate::protocol::client::ceil_millis;
use crate::protocol::error::WireError;
use crate::types::Grant;

/// Takes the key, and whether it is [literal](KeyCall::literal).
type Operation<'a, T> =
    Box<dyn FnOnce(Check<'a>, bool) -> BoxFuture<'a, Result<T, Error>> + Send + Sync + 'a>;

/// A `usage`, `charge`, `refund`, `reset`, `set_usage` or `pause` request that runs when awaited.
#[must_use = "the request does nothing unless awaited"]
pub struct KeyCall<'a, T> {
    check: Check<'a>,
    is_literal: bool,
    operation: Operation<'a, T>,
}

impl<'a> KeyCall<'a, UsageReport> {
    #[doc(hidden)]
    pub fn usage(backend: &'a dyn KeyBackend<Error>, timeout: Duration, check: Check<'a>) -> Self {
        Self {
            check,
            is_literal: false,
            operation: Box::new(move |check, _| {
                Box::pin(async move {
                    let usage = read_usage(backend, check.target()?, timeout).await?;
                    Ok(UsageReport {
                        limits: usage.limits.iter().map(Usage::from_wire).collect(),
                        block: usage.block.map(Block::from_wire),
                        tier: usage.tier,
                    })
                })
            }),
        }
    }
}

impl<'a> KeyCall<'a, Charge> {
    #[doc(hidden)]
    pub fn charge(backend: SharedBackend<Error>, timeout: Duration, check: Check<'a>) -> Self {
        Self {
            check,
            is_literal: false,
            operation: Box::new(move |check, _| {
                Box::pin(async move {
                    let mut charges = charge_all(backend, vec![check], timeout).await?;
                    Ok(charges.swap_remove(0))
                })
            }),
        }
    }

    /// Sets the number of permits to count. The default is 1.
    pub const fn cost(mut self, cost: u64) -> Self {
        self.check = self.check.cost(cost);
        self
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
            is_literal: false,
            operation: Box::new(move |check, _| {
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
            is_literal: false,
            operation: Box::new(move |check, _| {
                Box::pin(async move {
                    let target = check.operator_target()?;
                    send(backend, call::key::reset(target), timeout).await?;
                    Ok(())
                })
            }),
        }
    }

    #[doc(hidden)]
    pub fn set_usage(
        backend: &'a dyn KeyBackend<Error>,
        timeout: Duration,
        check: Check<'a>,
        used: Vec<Option<u64>>,
    ) -> Self {
        Self {
            check,
            is_literal: false,
            operation: Box::new(move |check, is_literal| {
                Box::pin(async move {
                    let target = check.target()?;
                    if used.len() > MAX_LIMITS {
                        let reason = format!(
                            "a key has at most {MAX_LIMITS} limits, not {}; give one usage per limit",
                            used.len()
                        );
                        return Err(WireError::InvalidArgument { reason }.into());
                    }
                    let call = call::key::set_usage(target, used, is_literal);
                    send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await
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
            is_literal: false,
            operation: Box::new(move |check, is_literal| {
                Box::pin(async move {
                    let target = check.target()?;
                    if duration.is_zero() {
                        return Ok(Duration::ZERO);
                    }
                    let call = call::key::pause(target, ceil_millis(duration), is_literal);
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

    /// Allows a key that looks like a range or a prefix, which `pause` and `set_usage` otherwise
    /// refuse. It is still one key. The other requests always take their key literally.
    pub const fn literal(mut self, literal: bool) -> Self {
        self.is_literal = literal;
        self
    }
}

impl<'a, T: 'a> IntoFuture for KeyCall<'a, T> {
    type Output = Result<T, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        (self.operation)(self.check, self.is_literal)
    }
}

impl<T> fmt::Debug for KeyCall<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyCall")
            .field("check", &self.check)
            .finish_non_exhaustive()
    }
}
