//! Settles, renews and cancels a reservation that spans several keys.
//!
//! Each key's owner closes its part at most once, so every operation is safe to repeat. After a
//! partial failure, a repeat finishes the parts that are still open.

use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::backend::{BackendError, KeyBackend, send};
use super::target::OwnedTarget;
use crate::protocol::call::{self, ClientCall};
use crate::protocol::client::PolicyKey;
use crate::protocol::error::WireError;

/// One minute: the default of [`ReserveCall::ttl`](super::ReserveCall::ttl), unless the policy's
/// `max_ttl` is shorter.
pub const DEFAULT_RESERVATION_TTL: Duration = Duration::from_secs(60);

/// Everything that is needed to close a reservation, from any node or client.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationHandle {
    /// Each key and its reservation id. There is no id if the key was allowed without being
    /// counted, as in shadow mode or during an outage.
    parts: Vec<(OwnedTarget, Option<u64>)>,
    /// For each of the caller's checks, the index of its part.
    part_of_check: Vec<usize>,
    /// The shortest time to live of the parts, if it is known. A token does not carry it.
    #[serde(skip)]
    ttl: Option<Duration>,
}

impl ReservationHandle {
    pub(super) const fn new(
        parts: Vec<(OwnedTarget, Option<u64>)>,
        part_of_check: Vec<usize>,
        ttl: Option<Duration>,
    ) -> Self {
        Self {
            parts,
            part_of_check,
            ttl,
        }
    }

    /// Returns how long all keys of a new reservation stay reserved unless it is renewed.
    pub fn ttl(&self) -> Duration {
        self.ttl.unwrap_or(DEFAULT_RESERVATION_TTL)
    }

    /// Returns each distinct policy and key.
    pub fn targets(&self) -> impl Iterator<Item = PolicyKey<'_>> {
        self.parts.iter().map(|(target, _)| target.get())
    }

    pub const fn check_count(&self) -> usize {
        self.part_of_check.len()
    }

    /// Whether any key has an open reservation.
    pub(super) fn is_counted(&self) -> bool {
        self.parts.iter().any(|(_, id)| id.is_some())
    }

    /// Whether the key of the check with this index has an open reservation.
    pub(super) fn counts_check(&self, check: usize) -> bool {
        let (_, id) = &self.parts[self.part_of_check[check]];
        id.is_some()
    }

    /// Fails unless there is one cost per check.
    pub(super) fn validate_costs(&self, costs: &[u64]) -> Result<(), WireError> {
        let expected = self.check_count();
        let given = costs.len();
        if given == expected {
            return Ok(());
        }
        let reason = format!("the reservation needs one cost per check: {expected}, not {given}");
        Err(WireError::Malformed { reason })
    }

    /// Replaces the estimates with `costs`, one per check.
    pub async fn settle<E: BackendError>(
        &self,
        backend: &dyn KeyBackend<E>,
        costs: &[u64],
        timeout: Duration,
    ) -> Result<(), E> {
        self.validate_costs(costs)?;
        let calls = self.calls(|part, target, reservation| {
            call::key::settle(target, reservation, self.cost_of_part(part, costs))
        });
        execute_all(backend, calls, timeout).await.closed()
    }

    /// Adds up the costs of the checks that were merged into `part`.
    fn cost_of_part(&self, part: usize, costs: &[u64]) -> u64 {
        self.part_of_check
            .iter()
            .zip(costs)
            .filter(|(index, _)| **index == part)
            .fold(0, |sum, (_, cost)| cost.saturating_add(sum))
    }

    /// Refunds the estimates.
    pub async fn cancel<E: BackendError>(
        &self,
        backend: &dyn KeyBackend<E>,
        timeout: Duration,
    ) -> Result<(), E> {
        let calls = self.calls(|_, target, id| call::key::cancel(target, id));
        execute_all(backend, calls, timeout).await.closed()
    }

    /// Restarts the time to live.
    pub async fn renew<E: BackendError>(
        &self,
        backend: &dyn KeyBackend<E>,
        timeout: Duration,
    ) -> Result<(), E> {
        let calls = self.calls(|_, target, id| call::key::renew(target, id));
        execute_all(backend, calls, timeout).await.renewed()
    }

    /// Builds a call for each counted part, from its index, its target and its id.
    fn calls<'a>(
        &'a self,
        build: impl Fn(usize, PolicyKey<'a>, u64) -> ClientCall<'a, ()>,
    ) -> Vec<ClientCall<'a, ()>> {
        self.parts
            .iter()
            .enumerate()
            .filter_map(|(index, (target, id))| Some(build(index, target.get(), (*id)?)))
            .collect()
    }
}

impl fmt::Debug for ReservationHandle {
    /// Omits the keys, which may be personal data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let policies = self.targets().map(|target| target.policy.name());
        f.debug_list().entries(policies).finish()
    }
}

/// The responses of a reservation's parts.
struct PartResponses<E> {
    any_done: bool,
    any_unknown: bool,
    /// Any other error. One that may have taken effect is preferred.
    error: Option<E>,
}

impl<E: BackendError> PartResponses<E> {
    /// The result of a settlement or cancellation. A retry may find some parts closed already,
    /// which is no error. If all of them are, the reservation is unknown.
    fn closed(self) -> Result<(), E> {
        match self.error {
            Some(error) => Err(error),
            None if self.any_unknown && !self.any_done => Err(WireError::UnknownReservation.into()),
            None => Ok(()),
        }
    }

    /// A reservation is open only if all of its parts are.
    fn renewed(self) -> Result<(), E> {
        if self.any_unknown {
            return Err(WireError::UnknownReservation.into());
        }
        self.error.map_or(Ok(()), Err)
    }
}

async fn execute_all<E: BackendError>(
    backend: &dyn KeyBackend<E>,
    calls: Vec<ClientCall<'_, ()>>,
    timeout: Duration,
) -> PartResponses<E> {
    let pending: Vec<_> = calls
        .into_iter()
        .map(|call| send(backend, call, timeout))
        .collect();
    let mut responses = PartResponses {
        any_done: false,
        any_unknown: false,
        error: None,
    };

    for response in join_all(pending).await {
        let Err(error) = response else {
            responses.any_done = true;
            continue;
        };
        let classified = error.to_error();
        if classified.refusal() == Some(&WireError::UnknownReservation) {
            responses.any_unknown = true;
        } else if responses.error.is_none() || classified.may_have_counted() {
            responses.error = Some(error);
        }
    }
    responses
}
