//! All-or-nothing checks across keys, implemented as reserve and roll back.
//!
//! All checks are reserved concurrently, which takes one round trip. Reserving them in a fixed
//! order would take one round trip each; the price of concurrency is that two calls on the same
//! nearly exhausted keys may each win one key and both be denied. No limit is ever exceeded,
//! because every check is counted before the call returns.
//!
//! If all are granted, the reservations are closed in the background. Otherwise the granted ones
//! are cancelled, which takes a second round trip. A reservation can be cancelled only once, so a
//! repeated cancellation cannot refund twice.
//!
//! A key has a limited number of open reservations. A call that hits this limit rolls back, backs
//! off and starts over, so that it never holds one reservation while waiting for another.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, FutureExt, join_all, select};

use super::check::{Check, OwnedCheck};
use super::error::Error;
use super::reservation::{Completion, Reservation, ReservationBackend};
use super::{Stopwatch, coop_yield};
use crate::protocol::error::WireError;
use crate::transport::Backoff;
use crate::types::{Decision, Denied};

/// The maximum number of checks in a [`check_atomic`](crate::Client::check_atomic).
pub const MAX_ATOMIC_CHECKS: usize = 16;

/// How much longer a reservation lives than its two round trips may take.
const TTL_MARGIN: Duration = Duration::from_secs(1);

/// The longest backoff after a key had too many open reservations.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The least remaining time with which a retry is sent. With less, it would probably time out and
/// leave permits in doubt.
const MIN_RETRY_TIME: Duration = Duration::from_millis(5);

/// The result of a [`check_atomic`](crate::Client::check_atomic).
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "a denial is not an error: test `allowed` or call `into_result()`"]
#[non_exhaustive]
pub struct AtomicDecision {
    /// Whether every check was allowed and counted. If not, nothing stays counted except for
    /// [`unrefunded`](Self::unrefunded) permits.
    pub allowed: bool,
    /// The indices of the denied checks, in ascending order.
    pub denied: Vec<usize>,
    /// The longest retry time of the denied checks. Zero if allowed.
    pub retry_after: Duration,
    /// Whether any check was decided without its key's counts.
    pub degraded: bool,
    /// After a denial, the number of permits whose rollback could not be confirmed. Zero in normal
    /// operation.
    pub unrefunded: u64,
}

impl AtomicDecision {
    const ALLOWED: Self = Self {
        allowed: true,
        denied: Vec::new(),
        retry_after: Duration::ZERO,
        degraded: false,
        unrefunded: 0,
    };

    /// Converts a denial into an error, so that it can be propagated with `?`.
    ///
    /// # Errors
    /// Returns [`Denied`] if any check was denied.
    pub fn into_result(self) -> Result<(), Denied> {
        if self.allowed {
            return Ok(());
        }
        Err(Denied {
            retry_after: self.retry_after,
            degraded: self.degraded,
        })
    }

    fn record(&mut self, part: &MergedCheck<'_>, decision: &Decision) {
        self.degraded |= decision.is_degraded();
        if !decision.allowed {
            self.allowed = false;
            self.denied.extend_from_slice(&part.indices);
            self.denied.sort_unstable();
            self.retry_after = self.retry_after.max(decision.retry_after);
        }
    }
}

/// Counts all of `checks` or none. See [`Client::check_atomic`](crate::Client::check_atomic).
pub(crate) async fn check_atomic(
    backend: Arc<dyn ReservationBackend>,
    checks: Vec<Check<'_>>,
) -> Result<AtomicDecision, Error> {
    let parts = merge_duplicates(checks)?;

    let mut cached = AtomicDecision::ALLOWED;
    for part in &parts {
        if let Some(denial) = backend.cached_denial(&part.check) {
            cached.record(part, &denial);
        }
    }
    if !cached.allowed {
        coop_yield().await;
        return Ok(cached);
    }

    let call = AtomicCall {
        backend,
        clock: Stopwatch::start(),
    };
    let mut backoff = Backoff::up_to(MAX_RETRY_DELAY);
    let mut min_time = Duration::ZERO;
    loop {
        let delay = backoff.next_delay();
        let attempts = parts
            .iter()
            .map(|part| call.reserve(&part.check, min_time, delay));
        match call.finish(&parts, join_all(attempts).await).await {
            Err(error) if is_contention(&error) => call.backend.sleep(delay).await,
            result => return result,
        }
        min_time = MIN_RETRY_TIME;
    }
}

/// All checks of a call that have the same policy and key, with their costs summed.
struct MergedCheck<'a> {
    check: Check<'a>,
    /// Their positions in the caller's list.
    indices: Vec<usize>,
}

fn merge_duplicates(checks: Vec<Check<'_>>) -> Result<Vec<MergedCheck<'_>>, Error> {
    if checks.len() > MAX_ATOMIC_CHECKS {
        let [items, max] =
            [checks.len(), MAX_ATOMIC_CHECKS].map(|n| u32::try_from(n).unwrap_or(u32::MAX));
        return Err(WireError::BatchTooLarge { items, max }.into());
    }
    let mut parts: Vec<MergedCheck<'_>> = Vec::new();
    for (index, check) in checks.into_iter().enumerate() {
        check.target()?;
        let duplicate = parts
            .iter_mut()
            .find(|part| part.check.has_same_target(&check));
        if let Some(part) = duplicate {
            let total = part.check.permits().saturating_add(check.permits());
            part.check = check.cost(total);
            part.indices.push(index);
        } else {
            let indices = vec![index];
            parts.push(MergedCheck { check, indices });
        }
    }
    Ok(parts)
}

/// The result of reserving one part.
struct PartResult {
    decision: Result<Decision, Error>,
    /// Cancelled if dropped, which rolls back a call that its caller abandons.
    reservation: Option<Reservation>,
    /// Permits that may have been counted, but have no reservation to cancel.
    in_doubt: u64,
}

struct AtomicCall {
    backend: Arc<dyn ReservationBackend>,
    /// Started with the call.
    clock: Stopwatch,
}

impl AtomicCall {
    fn remaining(&self) -> Duration {
        self.backend.timeout().saturating_sub(self.clock.now())
    }

    /// Reserves one part if at least `min_time` remains. Contention is reported as such only while
    /// there is time for a retry after `retry_delay`.
    async fn reserve(
        &self,
        check: &Check<'_>,
        min_time: Duration,
        retry_delay: Duration,
    ) -> PartResult {
        let round_trips = self.backend.timeout().saturating_mul(2);
        let ttl = round_trips.saturating_add(TTL_MARGIN);
        let remaining = self.remaining();
        let result = if remaining < min_time {
            Err(Error::Overloaded)
        } else {
            self.backend.reserve(check, ttl, remaining).await
        };
        match result {
            Ok((decision, id)) => PartResult {
                decision: Ok(decision),
                reservation: id.map(|id| {
                    let backend = Arc::clone(&self.backend);
                    Reservation::new(backend, OwnedCheck::new(check), id, Completion::Cancel)
                }),
                in_doubt: 0,
            },
            Err(mut error) => {
                if self.remaining() <= retry_delay + MIN_RETRY_TIME {
                    error = contention_as_overload(error);
                }
                let in_doubt = if error.maybe_counted() {
                    check.permits()
                } else {
                    0
                };
                PartResult {
                    decision: self.backend.fallback(error),
                    reservation: None,
                    in_doubt,
                }
            }
        }
    }

    /// Confirms the reservations if every part was allowed, and rolls them back otherwise.
    async fn finish(
        &self,
        parts: &[MergedCheck<'_>],
        results: Vec<PartResult>,
    ) -> Result<AtomicDecision, Error> {
        let mut total = AtomicDecision::ALLOWED;
        let mut first_error = None;
        let mut reservations = Vec::new();
        let mut in_doubt = 0_u64;
        for (part, result) in parts.iter().zip(results) {
            if let Some(reservation) = result.reservation {
                reservations.push((reservation, part.check.permits()));
            }
            in_doubt = in_doubt.saturating_add(result.in_doubt);
            match result.decision {
                Ok(decision) => total.record(part, &decision),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        if total.allowed && first_error.is_none() {
            for (reservation, _) in reservations {
                reservation.confirm();
            }
            return Ok(total);
        }

        let rollbacks = reservations
            .into_iter()
            .map(|(reservation, permits)| self.roll_back(reservation, permits));
        let unconfirmed = join_all(rollbacks).await.into_iter();
        total.unrefunded = unconfirmed.fold(in_doubt, u64::saturating_add);
        match first_error {
            Some(error) if total.allowed && total.unrefunded > 0 => {
                Err(Error::RollbackIncomplete {
                    permits: total.unrefunded,
                    source: contention_as_overload(error).into(),
                })
            }
            Some(error) if total.allowed => Err(error),
            // A denial takes precedence over an error of another part.
            _ => Ok(total),
        }
    }

    /// Cancels a reservation of `permits`. Returns how many of them may still be counted when the
    /// call ends.
    async fn roll_back(&self, reservation: Reservation, permits: u64) -> u64 {
        let timeout = self.backend.sleep(self.remaining());
        match select(reservation.cancel_once().boxed(), timeout).await {
            Either::Left((true, _)) => 0,
            Either::Left((false, _)) => permits,
            Either::Right(((), cancellation)) => {
                self.backend.spawn(cancellation.map(drop).boxed());
                permits
            }
        }
    }
}

/// Returns whether a key had too many open reservations, which a retry may resolve.
const fn is_contention(error: &Error) -> bool {
    matches!(error, Error::Refused(WireError::TooManyReservations { .. }))
}

/// Contention that is not retried is an overload, not a mistake by the caller.
fn contention_as_overload(error: Error) -> Error {
    if is_contention(&error) {
        Error::Overloaded
    } else {
        error
    }
}
