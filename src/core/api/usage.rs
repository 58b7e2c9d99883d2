//! How much of its limits a key has used.

use std::time::Duration;

use super::backend::{BackendError, KeyBackend, send};
use crate::policy::LimitKind;
use crate::protocol::call;
use crate::protocol::client::{PolicyKey, WireUsage};

/// A key's usage of one limit. See `Client::usage`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The limit's [permits](crate::policy::Limit::permits).
    pub limit: u64,
    /// The limit's [window](crate::policy::Limit::window); zero for a concurrency limit.
    pub window: Duration,
    /// The permits in use, including those of open reservations. It exceeds the limit if that was
    /// lowered, or if a reservation was settled above its estimate.
    pub used: u64,
    /// The permits that are left.
    pub remaining: u64,
    /// The time until the whole limit is available again, if nothing more is granted.
    pub reset_after: Duration,
    /// The type of the limit.
    pub kind: LimitKind,
}

impl Usage {
    pub(super) const fn from_wire(usage: &WireUsage) -> Self {
        Self {
            limit: usage.limit,
            window: Duration::from_millis(usage.window_ms),
            used: usage.used,
            remaining: usage.remaining,
            reset_after: Duration::from_millis(usage.reset_after_ms),
            kind: usage.kind,
        }
    }
}

/// Reads the usage of each limit of `target`.
#[doc(hidden)]
pub async fn read_usage<E: BackendError>(
    backend: &dyn KeyBackend<E>,
    target: PolicyKey<'_>,
    timeout: Duration,
) -> Result<Vec<WireUsage>, E> {
    send(backend, call::key::usage(target), timeout).await
}
