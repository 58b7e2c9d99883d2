//! The result of an atomic check, and which of its parts takes precedence.

use super::backend::BackendError;
use crate::decision::Decision;
use crate::protocol::client::WireDecision;
use crate::types::Source;

/// What became of each check of an atomic check. Unless all were allowed, the grants were rolled
/// back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AtomicOutcome<E> {
    /// One result per check. A check that was rolled back is still `allowed`, but its `remaining`
    /// includes the refund.
    pub results: Vec<Result<WireDecision, E>>,
    /// The permits that may remain counted although the atomic check was not allowed.
    pub(crate) unrefunded: u64,
    /// The first error of any check, even if a degraded decision has replaced it.
    pub(crate) first_error: Option<E>,
}

/// An atomic check that was allowed or denied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WireAtomicDecision {
    pub allowed: bool,
    /// The longest retry time of the denied checks.
    pub retry_after_ms: u64,
    /// One decision per check. In a denied atomic check, a check that met an outage is allowed and
    /// degraded, with a limit of 0.
    pub decisions: Vec<WireDecision>,
    /// See [`AtomicOutcome::unrefunded`].
    pub unrefunded: u64,
}

/// An atomic check that could not be decided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AtomicError<E> {
    /// The position of the check that failed.
    pub index: usize,
    pub error: E,
    /// See [`AtomicOutcome::unrefunded`].
    pub unrefunded: u64,
}

impl<E: BackendError> AtomicOutcome<E> {
    /// The outcome of an atomic check of `checks` of which none was tried, because of the one at
    /// `index`.
    pub(super) fn rejected(checks: usize, index: usize, error: E) -> Self {
        let mut results = vec![Ok(undecided()); checks];
        results[index] = Err(error);
        Self {
            results,
            unrefunded: 0,
            first_error: None,
        }
    }

    /// The outcome of an atomic check that has a single check, of `cost` permits.
    pub fn of_single_check(result: Result<WireDecision, E>, cost: u64) -> Self {
        let first_error = result.as_ref().err().cloned();
        let is_in_doubt = first_error
            .as_ref()
            .is_some_and(|error| error.to_error().may_have_counted());
        Self {
            results: vec![result],
            unrefunded: if is_in_doubt { cost } else { 0 },
            first_error,
        }
    }

    /// Combines the results. An invalid check comes first, because the request can never succeed.
    /// A denial comes before an outage, because it holds whatever the missing counts are. Among
    /// outages, that of a policy that fails closed comes first, or the caller might fail open.
    pub fn into_result(self) -> Result<WireAtomicDecision, AtomicError<E>> {
        let unrefunded = self.unrefunded;
        let decided = || self.results.iter().flatten();
        let allowed = decided().all(|decision| decision.allowed);
        let errors = self
            .results
            .iter()
            .enumerate()
            .filter_map(|(index, result)| Some((index, result.as_ref().err()?)));
        let invalid = errors
            .clone()
            .find(|(_, error)| !error.to_error().is_unavailable());
        let failed_closed = errors
            .clone()
            .find(|(_, error)| error.to_error().is_counting_failure());
        let outage = failed_closed
            .or_else(|| errors.clone().next())
            .filter(|_| allowed);
        if let Some((index, error)) = invalid.or(outage) {
            return Err(AtomicError {
                index,
                error: error.clone(),
                unrefunded,
            });
        }

        let retry_times = decided().map(|decision| decision.retry_after_ms);
        Ok(WireAtomicDecision {
            allowed,
            retry_after_ms: retry_times.max().unwrap_or(0),
            decisions: self
                .results
                .into_iter()
                .map(|result| result.unwrap_or_else(|_| undecided()))
                .collect(),
            unrefunded,
        })
    }
}

/// Stands for a check whose counts are unknown, and which must not appear to have denied its atomic
/// check.
pub(super) fn undecided() -> WireDecision {
    WireDecision::from(&Decision::new(true, 0, 0, Source::Degraded))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::error::WireError;

    #[test]
    fn another_outage_does_not_hide_a_policy_that_fails_closed() {
        let overloaded = WireError::Overloaded { retry_ms: 20 };
        let outcome = AtomicOutcome {
            results: vec![Err(overloaded), Err(WireError::ResponseLost)],
            unrefunded: 0,
            first_error: None,
        };
        let failure = outcome.into_result().unwrap_err();
        assert_eq!((failure.index, failure.error), (1, WireError::ResponseLost));
    }
}
