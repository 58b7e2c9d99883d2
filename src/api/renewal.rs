//! Keeps a reservation open in the background.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::Stopwatch;
use super::backend::{KeyBackend, SharedBackend};
use super::error::Error;
use super::handle::ReservationHandle;

/// The limiter caps a time to live at this.
const MAX_TTL: Duration = Duration::from_secs(24 * 3600);

/// The shortest time between renewals, so that a tiny time to live cannot make the task spin.
const MIN_INTERVAL: Duration = Duration::from_millis(10);

/// A task that renews a reservation. It ends when this is dropped.
pub(super) struct Renewal {
    failure: watch::Receiver<Option<Error>>,
}

impl Renewal {
    pub(super) fn start(
        backend: &SharedBackend<Error>,
        handle: ReservationHandle,
        ttl: Duration,
        timeout: Duration,
    ) -> Self {
        let (sender, failure) = watch::channel(None);
        // Weak, so that a sleeping task does not keep a dropped limiter's files open.
        let weak = Arc::downgrade(backend);
        backend.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                error = renew_until_failure(weak, handle, ttl.min(MAX_TTL), timeout) => {
                    tracing::debug!(%error, "cannot renew a reservation");
                    sender.send_replace(Some(error));
                }
            }
        }));
        Self { failure }
    }

    /// Resolves once the task has given up, or has been dropped by its runtime.
    pub(super) async fn failed(&self) -> Error {
        let mut failure = self.failure.clone();
        let error = failure.wait_for(Option::is_some).await.ok();
        error.and_then(|e| e.clone()).unwrap_or(Error::Closed)
    }
}

async fn renew_until_failure(
    backend: Weak<dyn KeyBackend<Error>>,
    handle: ReservationHandle,
    ttl: Duration,
    timeout: Duration,
) -> Error {
    let mut since_renewal = Stopwatch::start();
    let mut result = Ok(());
    loop {
        match next_delay(ttl, since_renewal.now(), result) {
            Ok(delay) => sleep(delay.max(MIN_INTERVAL)).await,
            Err(error) => return error,
        }
        let Some(backend) = backend.upgrade() else {
            return Error::Closed;
        };
        let since_attempt = Stopwatch::start();
        result = handle.renew(&*backend, timeout).await;
        if result.is_ok() {
            since_renewal = since_attempt;
        }
    }
}

/// Returns the time until the next attempt, given the time since the last successful one and the
/// result of the latest. Fails once the reservation is unknown or has expired.
fn next_delay(ttl: Duration, age: Duration, latest: Result<(), Error>) -> Result<Duration, Error> {
    match latest {
        Ok(()) => Ok((ttl / 3).saturating_sub(age)),
        Err(error) if error.is_unavailable() && age < ttl => Ok(ttl / 12),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::error::WireError;

    #[test]
    fn an_outage_is_retried_sooner_and_only_within_the_time_to_live() {
        let delay = |age, latest| {
            let delay = next_delay(Duration::from_secs(60), Duration::from_secs(age), latest);
            delay.ok().map(|delay| delay.as_secs())
        };
        assert_eq!(delay(0, Ok(())), Some(20));
        assert_eq!(delay(3, Ok(())), Some(17));
        assert_eq!(delay(59, Err(Error::ConnectionLost)), Some(5));
        assert_eq!(delay(60, Err(Error::ConnectionLost)), None);
        assert_eq!(delay(20, Err(WireError::UnknownReservation.into())), None);
    }
}
