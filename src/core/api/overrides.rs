//! An admin's requests about stored overrides.

use std::time::Duration;

use super::backend::{BackendError, KeyBackend, send};
use super::check::Check;
use super::error::Error;
use crate::policy::address::Ipv6Prefix;
use crate::policy::{
    KeyOverride, OverrideChange, OverrideLayer, OverrideLimits, OverridePatch, require_single_key,
};
use crate::protocol::call;
use crate::protocol::client::PolicyKey;
use crate::protocol::error::WireError;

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
///
/// Cluster version 1 has no patches. One that replaces its whole layer, as a block does, is then
/// sent in the old way, so that keys can be blocked during an upgrade.
#[doc(hidden)]
pub async fn patch_override<E: BackendError>(
    backend: &dyn KeyBackend<E>,
    target: PolicyKey<'_>,
    patch: OverridePatch,
    timeout: Duration,
) -> Result<OverrideChange, E> {
    let call = call::key::patch_override(target.clone(), patch.clone());
    let error = match send(backend, call, timeout).await {
        Ok(change) => return Ok(change),
        Err(error) => error,
    };
    // A cluster at version 1 refuses a patch, and an older node cannot even read it. A patch with
    // an oversized name is malformed too, but no upgrade would help with that.
    let needs_upgrade = matches!(
        error.to_error().refusal(),
        Some(WireError::CommandRefused { .. } | WireError::Malformed { .. })
    );
    if !needs_upgrade || !patch.value().is_storable() {
        return Err(error);
    }
    if !patch.replaces_layer() {
        let reason = "changing single fields of an override needs cluster version 2; upgrade all \
                      nodes and run `ratelimitctl cluster finalize`, or replace the whole layer \
                      with HTTP's PUT or `ratelimitctl override import`";
        let reason = reason.to_owned();
        return Err(WireError::CommandRefused { reason }.into());
    }
    replace_at_version_1(backend, target, &patch, timeout).await
}

/// Does as much of the owner's work as is possible without the policies, and replaces the layer.
async fn replace_at_version_1<E: BackendError>(
    backend: &dyn KeyBackend<E>,
    target: PolicyKey<'_>,
    patch: &OverridePatch,
    timeout: Duration,
) -> Result<OverrideChange, E> {
    let invalid = |reason| WireError::InvalidArgument { reason };
    let key = target.key;
    let value = patch.value();
    let limits = match &value.limits {
        Some(OverrideLimits::Limits(limits)) => Some(&**limits),
        Some(OverrideLimits::Tier(_)) | None => None,
    };
    if patch.needs_single_key() {
        require_single_key(target.policy.name(), key, Ipv6Prefix::default(), limits)
            .map_err(invalid)?;
    }
    if let Some(limits) = limits {
        value.require_calendar_quota(limits).map_err(invalid)?;
    }

    let entries = send(backend, call::key::get_overrides(target.clone()), timeout).await?;
    let layers: Vec<_> = entries.into_iter().map(|entry| entry.value).collect();
    let old = send(
        backend,
        call::key::set_override(target, value.clone()),
        timeout,
    )
    .await?;
    Ok(OverrideChange {
        old,
        ..patch.merge(key, &layers)
    })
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
