//! Retries for commands that send many requests.

use std::time::Duration;

use ratelimit_core::api::Error;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::Backoff;
use tokio::time::sleep;

use crate::format::millis;

/// With the delays below, a request is retried for about half a minute, which outlasts a failover.
const MAX_RETRIES: usize = 20;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// An outage that the node expects to last longer, such as a quarantine, is not waited for.
const MAX_OUTAGE: Duration = Duration::from_secs(30);

/// Repeats an idempotent request while the cluster is unavailable, so that a failover does not end
/// a long export or import.
pub(crate) async fn retry<T>(request: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    let is_brief_outage = |error: &Error| {
        let wait_ms = error.refusal().and_then(WireError::retry_after_ms);
        error.is_unavailable() && wait_ms.unwrap_or(0) <= millis(MAX_OUTAGE)
    };

    let mut backoff = Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
    for _ in 0..MAX_RETRIES {
        match request().await {
            Err(error) if is_brief_outage(&error) => sleep(backoff.next_delay()).await,
            result => return result,
        }
    }
    request().await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use ratelimit_core::protocol::error::Outage;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_brief_outages_are_retried_and_not_forever() {
        let quarantine = WireError::CountsUnavailable {
            cause: Outage::Quarantine,
            retry_ms: 3_600_000,
        };
        for (error, failures, expected) in [
            (Error::ConnectionLost, 3, (true, 4)),
            (Error::ConnectionLost, 99, (false, MAX_RETRIES + 1)),
            (Error::Refused(WireError::KeyEmpty), 3, (false, 1)),
            (Error::Refused(quarantine), 3, (false, 1)),
        ] {
            let attempts = Cell::new(0);
            let result = retry(async || {
                attempts.set(attempts.get() + 1);
                if attempts.get() > failures {
                    Ok(())
                } else {
                    Err(error.clone())
                }
            });
            assert_eq!((result.await.is_ok(), attempts.get()), expected, "{error}");
        }
    }
}
