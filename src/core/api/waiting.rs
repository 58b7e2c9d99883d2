//! Requests that wait in a key's queue, or pause the key.

use std::time::Duration;

use super::backend::{KeyBackend, send};
use super::check::Check;
use super::error::Error;
use super::overrides::MIN_DISK_TIMEOUT;
use crate::protocol::call;
use crate::protocol::client::ceil_millis;
use crate::types::Decision;

/// See `Client::wait`. The `timeout` comes on top of `max_wait`.
#[doc(hidden)]
pub async fn wait(
    backend: &dyn KeyBackend<Error>,
    check: &Check<'_>,
    max_wait: Duration,
    timeout: Duration,
) -> Result<Decision, Error> {
    let call = call::key::wait(check.to_request()?, max_wait);
    let decision = send(backend, call, timeout).await?;
    Ok(decision.decision(check.permits()))
}

/// See `Client::pause`.
#[doc(hidden)]
pub async fn pause(
    backend: &dyn KeyBackend<Error>,
    policy: &str,
    key: &str,
    duration: Duration,
    timeout: Duration,
) -> Result<Duration, Error> {
    let target = Check::new(policy, key).target()?;
    let call = call::key::pause(target, ceil_millis(duration));
    let duration_ms = send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await?;
    Ok(Duration::from_millis(duration_ms))
}
