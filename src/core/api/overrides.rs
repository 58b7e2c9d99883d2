//! An admin's requests about stored overrides.

use std::time::Duration;

use super::backend::{BackendError, KeyBackend, send};
use super::check::Check;
use super::error::Error;
use crate::policy::{KeyOverride, OverrideChange, OverrideLayer, OverridePatch};
use crate::protocol::call;
use crate::protocol::client::PolicyKey;

/// A sync or a scan can take far longer than the timeouts that suit checks, and a change that times
/// out leaves its caller in doubt.
#[doc(hidden)]
pub const MIN_DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Changes one layer of a key, on behalf of an application.
#[doc(hidden)]
pub async fn set_override(
    backend: &dyn KeyBackend<Error>,
    policy: &str,
    key: &str,
    patch: OverridePatch,
    timeout: Duration,
) -> Result<OverrideChange, Error> {
    let target = Check::new(policy, key).target()?;
    patch_override(backend, target, patch, timeout.max(MIN_DISK_TIMEOUT)).await
}

/// Has the key's owner apply `patch`.
#[doc(hidden)]
pub async fn patch_override<E: BackendError>(
    backend: &dyn KeyBackend<E>,
    target: PolicyKey<'_>,
    patch: OverridePatch,
    timeout: Duration,
) -> Result<OverrideChange, E> {
    send(backend, call::key::patch_override(target, patch), timeout).await
}

/// Stores one layer of a key as it is, and returns what it held before.
#[doc(hidden)]
pub async fn import_override(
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

/// Lifts `layer`, and returns what it held.
#[doc(hidden)]
pub async fn delete_override(
    backend: &dyn KeyBackend<Error>,
    policy: &str,
    key: &str,
    layer: OverrideLayer,
    timeout: Duration,
) -> Result<Option<KeyOverride>, Error> {
    let target = Check::new(policy, key).operator_target()?;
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
