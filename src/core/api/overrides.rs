//! An admin's requests: stored overrides, and setting a key's usage.

use std::time::Duration;

use super::backend::{KeyBackend, send};
use super::check::Check;
use super::error::Error;
use crate::policy::{KeyOverride, MAX_LIMITS, OverrideLayer};
use crate::protocol::call;
use crate::protocol::error::WireError;

/// A sync or a scan can take far longer than the timeouts that suit checks, and a change that times
/// out leaves its caller in doubt.
#[doc(hidden)]
pub const MIN_DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Sets one layer of a key, and returns what it held before.
#[doc(hidden)]
pub async fn set_override(
    backend: &dyn KeyBackend<Error>,
    policy: &str,
    key: &str,
    value: KeyOverride,
    timeout: Duration,
) -> Result<Option<KeyOverride>, Error> {
    let target = Check::new(policy, key).target()?;
    let call = call::key::set_override(target, value);
    send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await
}

/// Lifts `layer`, or with `None` the top layer, and returns what it held.
#[doc(hidden)]
pub async fn delete_override(
    backend: &dyn KeyBackend<Error>,
    policy: &str,
    key: &str,
    layer: Option<OverrideLayer>,
    timeout: Duration,
) -> Result<Option<KeyOverride>, Error> {
    let target = Check::new(policy, key).target()?;
    let call = call::key::delete_override(target, layer);
    send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await
}

/// Reads `layer`, or with `None` the top layer.
#[doc(hidden)]
pub async fn get_override(
    backend: &dyn KeyBackend<Error>,
    policy: &str,
    key: &str,
    layer: Option<OverrideLayer>,
    timeout: Duration,
) -> Result<Option<KeyOverride>, Error> {
    let target = Check::new(policy, key).target()?;
    let entries = send(backend, call::key::get_overrides(target), timeout).await?;
    let mut values = entries.into_iter().map(|entry| entry.value);
    Ok(values.find(|value| layer.is_none_or(|layer| layer == value.layer())))
}

#[doc(hidden)]
pub async fn set_usage(
    backend: &dyn KeyBackend<Error>,
    policy: &str,
    key: &str,
    used: &[Option<u64>],
    timeout: Duration,
) -> Result<(), Error> {
    let target = Check::new(policy, key).target()?;
    if used.len() > MAX_LIMITS {
        let reason = format!(
            "a key has at most {MAX_LIMITS} limits, not {}; give one usage per limit",
            used.len()
        );
        return Err(WireError::InvalidArgument { reason }.into());
    }
    let call = call::key::set_usage(target, used.to_vec());
    send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await
}
