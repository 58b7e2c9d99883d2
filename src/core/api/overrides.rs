//! An admin's requests about stored overrides.

use std::time::Duration;

use super::backend::{KeyBackend, send};
use super::check::{Check, to_operator_target, to_target};
use super::error::Error;
use super::key_call::KeyCall;
use crate::policy::{KeyOverride, OverrideChange, OverrideLayer, OverridePatch};
use crate::protocol::call;

/// A sync or a scan can take far longer than the timeouts that suit checks, and a change that times
/// out leaves its caller in doubt.
pub const MIN_DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Changes one layer of a key, on behalf of an application.
pub async fn set_override(
    backend: &dyn KeyBackend<Error>,
    policy: &str,
    key: &str,
    patch: OverridePatch,
    timeout: Duration,
) -> Result<OverrideChange, Error> {
    let target = to_target(&Check::new(policy, key))?;
    let call = call::key::patch_override(target, patch);
    send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await
}

/// Stores one layer of a key as it is, and returns what it held before.
pub fn import_override<'a>(
    backend: &'a dyn KeyBackend<Error>,
    policy: &'a str,
    key: &'a str,
    value: KeyOverride,
    timeout: Duration,
) -> KeyCall<'a, Option<KeyOverride>> {
    KeyCall::refusing_hash_as_text(Check::new(policy, key), move |check| async move {
        let target = to_target(&check)?;
        let call = call::key::set_override(target, value);
        send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await
    })
}

/// Lifts `layer`, and returns what it held.
pub fn delete_override<'a>(
    backend: &'a dyn KeyBackend<Error>,
    policy: &'a str,
    key: &'a str,
    layer: OverrideLayer,
    timeout: Duration,
) -> KeyCall<'a, Option<KeyOverride>> {
    KeyCall::refusing_hash_as_text(Check::new(policy, key), move |check| async move {
        let target = to_operator_target(&check)?;
        let call = call::key::delete_override(target, layer);
        send(backend, call, timeout.max(MIN_DISK_TIMEOUT)).await
    })
}

/// Reads `layer`, or with `None` the top layer.
pub fn get_override<'a>(
    backend: &'a dyn KeyBackend<Error>,
    policy: &'a str,
    key: &'a str,
    layer: Option<OverrideLayer>,
    timeout: Duration,
) -> KeyCall<'a, Option<KeyOverride>> {
    KeyCall::refusing_hash_as_text(Check::new(policy, key), move |check| async move {
        let target = to_target(&check)?;
        let entries = send(backend, call::key::get_overrides(target), timeout).await?;
        let mut values = entries.into_iter().map(|entry| entry.value);
        Ok(values.find(|value| layer.is_none_or(|layer| layer == value.layer())))
    })
}
