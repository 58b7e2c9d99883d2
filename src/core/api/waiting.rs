//! Requests that wait in a key's queue, or pause the key.

use std::time::Duration;

use super::backend::KeyBackend;
use super::check::Check;
use super::error::Error;
use super::overrides::MIN_DISK_TIMEOUT;
use crate::protocol::client::{RequestBody, ResponseBody, WaitRequest, ceil_millis};
use crate::types::Decision;

/// See `Client::wait`. The `timeout` comes on top of `max_wait`.
#[doc(hidden)]
pub async fn wait(
    backend: &dyn KeyBackend<Error>,
    check: &Check<'_>,
    max_wait: Duration,
    timeout: Duration,
) -> Result<Decision, Error> {
    let request = RequestBody::Wait(WaitRequest::new(check.to_request()?, None, max_wait));
    let ResponseBody::Decisions(results) = backend.execute(&request, timeout).await? else {
        return Err(Error::UnexpectedResponse);
    };
    match results.as_slice() {
        [result] => Ok(result.clone()?.decision(check.permits())),
        _ => Err(Error::UnexpectedResponse),
    }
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
    let request = RequestBody::Pause {
        target: Check::new(policy, key).target()?,
        duration_ms: ceil_millis(duration),
    };
    let timeout = timeout.max(MIN_DISK_TIMEOUT);
    match backend.execute(&request, timeout).await? {
        ResponseBody::Paused { duration_ms } => Ok(Duration::from_millis(duration_ms)),
        _ => Err(Error::UnexpectedResponse),
    }
}
