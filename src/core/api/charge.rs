//! Charges: the cost of work that has been done, counted in full and even beyond the limit.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::atomic_decision::to_requests;
use super::backend::{BackendError, FinishOnDrop, SharedBackend, send};
use super::call_outcome::{Operation, Outcome};
use super::check::Check;
use super::error::Error;
use super::stopwatch::Stopwatch;
use super::target::OwnedCheck;
use crate::protocol::call;
use crate::protocol::client::{CheckRequest, WireDecision};

/// A key's state after a charge. The numbers are those of its deciding limit, and include the
/// charge. See `Client::charge`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Charge {
    /// `false` if the cost did not fit or the key is blocked. It was counted all the same,
    /// unless the policy file blocks the key, which then has no counts. A limit that is not enforced
    /// does not affect this field.
    pub within_limit: bool,
    /// The limit's [permits](crate::policy::Limit::permits), or 0 if the key is blocked.
    pub limit: u64,
    /// The limit's [window](crate::policy::Limit::window); zero for an unlimited or blocked key.
    pub window: Duration,
    /// The permits that are left, which is 0 beyond the limit.
    pub remaining: u64,
    /// The time until the whole limit is available again, if nothing more is counted.
    pub reset_after: Duration,
}

impl Charge {
    const fn from_wire(decision: &WireDecision) -> Self {
        Self {
            within_limit: decision.allowed,
            limit: decision.limit,
            window: Duration::from_millis(decision.window_ms),
            remaining: decision.remaining,
            reset_after: Duration::from_millis(decision.reset_after_ms),
        }
    }
}

/// The first of several charges that has failed.
#[derive(Debug)]
pub struct ChargeError<E> {
    /// The position of the charge.
    pub index: usize,
    /// Why it has failed.
    pub error: E,
    /// Whether any of the other charges may have counted permits.
    pub others_may_have_counted: bool,
}

/// See `Client::charge_all`.
pub(super) async fn charge_all(
    backend: SharedBackend<Error>,
    checks: Vec<Check<'_>>,
    timeout: Duration,
) -> Result<Vec<Charge>, Error> {
    let clock = Stopwatch::start();
    let result = match to_requests(&checks) {
        Ok(requests) => {
            let charged = charge_each(Arc::clone(&backend), &requests, timeout).await;
            charged.map_err(to_error)
        }
        Err(invalid) => Err(invalid),
    };

    let no_decisions = result.as_ref().map(|_| [].as_slice());
    let outcome = Outcome::new(Operation::Charge, &checks, no_decisions, None, clock.now());
    backend.report(&outcome);
    Ok(result?.iter().map(Charge::from_wire).collect())
}

fn to_error(failure: ChargeError<Error>) -> Error {
    if !failure.others_may_have_counted {
        return failure.error;
    }
    Error::PartlyCharged {
        source: Arc::new(failure.error),
    }
}

/// Sends each charge to its key's owner. If one charge fails, the others are still counted.
///
/// If the future is dropped, the charges finish in the background. Otherwise an end user could get
/// work for free by hanging up as soon as it is done.
///
/// # Errors
/// The first charge that has failed.
pub async fn charge_each<E: BackendError>(
    backend: SharedBackend<E>,
    checks: &[CheckRequest<'_>],
    timeout: Duration,
) -> Result<Vec<WireDecision>, ChargeError<E>> {
    let start = |check: &CheckRequest<'_>| {
        let owners = Arc::clone(&backend);
        let check = OwnedCheck::new(check);
        FinishOnDrop::new(&backend, async move {
            let charge = call::key::charge(check.get());
            send(&*owners, charge, timeout).await
        })
    };
    let charges: Vec<_> = checks.iter().map(start).collect();
    let results = join_all(charges).await;

    let mut decisions = Vec::with_capacity(checks.len());
    let mut first_failure = None;
    let mut others_may_have_counted = false;
    for (index, (result, check)) in results.into_iter().zip(checks).enumerate() {
        let counts_besides_failure = match result {
            Ok(decision) => {
                decisions.push(decision);
                true
            }
            Err(error) if first_failure.is_none() => {
                first_failure = Some((index, error));
                false
            }
            Err(error) => error.to_error().may_have_counted(),
        };
        others_may_have_counted |= counts_besides_failure && check.cost > 0;
    }
    match first_failure {
        None => Ok(decisions),
        Some((index, error)) => Err(ChargeError {
            index,
            error,
            others_may_have_counted,
        }),
    }
}
