//! An admin's requests: stored overrides, and setting a key's usage.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::backend::KeyBackend;
use super::check::Check;
use super::error::Error;
use crate::policy::{KeyOverride, MAX_LIMITS, OverrideEntry, OverrideLayer};
use crate::protocol::client::{RequestBody, ResponseBody};
use crate::protocol::error::WireError;

/// A sync or a scan can take far longer than the timeouts that suit checks, and a change that times
/// out leaves its caller in doubt.
const MIN_DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// One page of `Client::list_overrides`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverridePage {
    /// The overrides, in no meaningful order. A page can be empty even if it is not the last.
    pub entries: Vec<OverrideEntry>,
    /// Where the next page starts, or `None` if this is the last.
    pub next: Option<OverrideCursor>,
}

/// A position in the list of overrides. It is valid on every node of its cluster, does not expire,
/// and converts to and from a URL-safe string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct OverrideCursor(#[doc(hidden)] pub u128);

impl fmt::Display for OverrideCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for OverrideCursor {
    type Err = ParseCursorError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let cursor = Self(u128::from_str_radix(text, 16).map_err(|_| ParseCursorError)?);
        // A truncated cursor would silently list the wrong page.
        if cursor.to_string() != text {
            return Err(ParseCursorError);
        }
        Ok(cursor)
    }
}

/// The error of parsing an [`OverrideCursor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid cursor; pass the cursor of the previous page unchanged")]
#[non_exhaustive]
pub struct ParseCursorError;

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
    let request = RequestBody::SetOverride { target, value };
    change_layer(backend, &request, timeout).await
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
    let request = RequestBody::DeleteOverride { target, layer };
    change_layer(backend, &request, timeout).await
}

async fn change_layer(
    backend: &dyn KeyBackend<Error>,
    request: &RequestBody<'_>,
    timeout: Duration,
) -> Result<Option<KeyOverride>, Error> {
    let timeout = timeout.max(MIN_DISK_TIMEOUT);
    match backend.execute(request, timeout).await? {
        ResponseBody::ReplacedOverride(old) => Ok(old),
        _ => Err(Error::UnexpectedResponse),
    }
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
    let page = read(backend, &RequestBody::GetOverride { target }, timeout).await?;
    let mut values = page.entries.into_iter().map(|entry| entry.value);
    Ok(values.find(|value| layer.is_none_or(|layer| layer == value.layer())))
}

#[doc(hidden)]
pub async fn list_overrides(
    backend: &dyn KeyBackend<Error>,
    cursor: Option<OverrideCursor>,
    timeout: Duration,
) -> Result<OverridePage, Error> {
    let cursor = cursor.map_or(0, |cursor| cursor.0);
    let request = RequestBody::ListOverrides { cursor };
    read(backend, &request, timeout.max(MIN_DISK_TIMEOUT)).await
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
    let used = used.to_vec();
    let request = RequestBody::SetUsage { target, used };
    let timeout = timeout.max(MIN_DISK_TIMEOUT);
    match backend.execute(&request, timeout).await? {
        ResponseBody::ReplacedUsage(_) => Ok(()),
        _ => Err(Error::UnexpectedResponse),
    }
}

async fn read(
    backend: &dyn KeyBackend<Error>,
    request: &RequestBody<'_>,
    timeout: Duration,
) -> Result<OverridePage, Error> {
    match backend.execute(request, timeout).await? {
        ResponseBody::Overrides { entries, next } => Ok(OverridePage {
            entries,
            next: next.map(OverrideCursor),
        }),
        _ => Err(Error::UnexpectedResponse),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_parsed_only_from_its_exact_text() {
        for cursor in [0, 0xabc << 116, u128::MAX].map(OverrideCursor) {
            let text = cursor.to_string();
            assert_eq!(text.parse(), Ok(cursor));
            for altered in [&text[1..], &format!("+{}", &text[1..]), "", "next"] {
                assert_eq!(altered.parse::<OverrideCursor>(), Err(ParseCursorError));
            }
        }
    }
}
