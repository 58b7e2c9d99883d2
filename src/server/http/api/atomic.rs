//! Decides the requests of `/v1/check` and `/v1/batch`, each of which is an atomic check.
//!
//! The requests of a batch are decided together, whether or not they hold concurrency permits. If
//! one is denied because of permits that another took and then rolled back, it is tried again.

use std::iter::zip;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::api::{AtomicOutcome, AtomicRequest, PermitRequest, check_atomic_batch};
use ratelimit_core::protocol::client::CheckRequest;
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::CheckMode;

use super::ApiRequest;
use crate::dispatch::Dispatcher;
use crate::http::bodies::OpenReservation;

/// What became of one request, and its reservation if it holds concurrency permits.
type Decided = (AtomicOutcome<WireError>, Option<OpenReservation>);

/// The request for `checks`. With a `reservation_id`, it may hold concurrency permits.
pub(super) fn prepare<'a>(
    dispatcher: &Dispatcher,
    checks: &'a [CheckRequest<'a>],
    reservation_id: Option<&'a str>,
) -> AtomicRequest<'a> {
    let permits = reservation_id.map(|id| {
        dispatcher.policies(|policies| PermitRequest {
            id: Some(id),
            is_expected: checks
                .iter()
                .any(|check| policies.may_need_reservation(check)),
        })
    });
    AtomicRequest { checks, permits }
}

/// Returns the result of each of `atomics`, in order.
pub(super) async fn decide(
    request: &ApiRequest,
    atomics: &[AtomicRequest<'_>],
    timeout: Duration,
) -> Vec<Decided> {
    let single_checks: Option<Vec<_>> = atomics.iter().map(as_single_check).collect();
    let Some(checks) = single_checks else {
        return decide_together(request, atomics, timeout).await;
    };

    // A shortcut for the commonest batch. Single checks roll nothing back, so none displaces another.
    let dispatcher = &request.dispatcher;
    let deadline = dispatcher.now().plus(timeout);
    let results = dispatcher
        .decide(&checks, CheckMode::Consume, timeout)
        .await;

    let mut decided = Vec::with_capacity(checks.len());
    for (check, result) in zip(&checks, results) {
        let outcome = AtomicOutcome::of_single_check(result, check.cost);
        decided.push((outcome, None));
    }

    let retries: Vec<_> = zip(atomics, &mut decided)
        .filter_map(|(atomic, result)| PermitRetry::if_needed(atomic, result))
        .collect();
    if !retries.is_empty() {
        retry_with_permits(request, retries, dispatcher.time_until(deadline)).await;
    }
    decided
}

/// The request's check, if it has only one, and is not expected to need a concurrency permit.
fn as_single_check<'a>(atomic: &AtomicRequest<'a>) -> Option<CheckRequest<'a>> {
    let expects_permit = atomic.permits.is_some_and(|permits| permits.is_expected);
    match atomic.checks {
        [check] if !expects_permit => Some(check.clone()),
        _ => None,
    }
}

/// The second attempt of a single check that has turned out to need a concurrency permit.
///
/// [`prepare`] sees only the policies, so it cannot know that a key's override has a concurrency
/// limit. The plain check of such a key fails, and counts nothing.
struct PermitRetry<'a> {
    atomic: AtomicRequest<'a>,
    /// The failure of the first attempt, until the second replaces it.
    result: &'a mut Decided,
}

impl<'a> PermitRetry<'a> {
    fn if_needed(atomic: &AtomicRequest<'a>, result: &'a mut Decided) -> Option<Self> {
        let (outcome, _) = &*result;
        if outcome.results != [Err(WireError::ReservationRequired)] {
            return None;
        }
        let mut atomic = *atomic;
        // A request without a reservation id cannot hold a permit, so its failure stands.
        let permits = atomic.permits.as_mut()?;
        permits.is_expected = true;
        Some(Self { atomic, result })
    }
}

async fn retry_with_permits(
    request: &ApiRequest,
    retries: Vec<PermitRetry<'_>>,
    timeout: Duration,
) {
    let atomics: Vec<_> = retries.iter().map(|retry| retry.atomic).collect();
    let results = decide_together(request, &atomics, timeout).await;
    for (retry, result) in zip(retries, results) {
        *retry.result = result;
    }
}

/// The general path, which can reserve concurrency permits and roll back.
async fn decide_together(
    request: &ApiRequest,
    atomics: &[AtomicRequest<'_>],
    timeout: Duration,
) -> Vec<Decided> {
    let dispatcher = &request.dispatcher;
    let admit = |atomic: &AtomicRequest<'_>| dispatcher.gate().offer_call(atomic.checks, timeout);
    let admissions: Vec<_> = atomics.iter().map(admit).collect();
    let admitted: Vec<_> = zip(atomics, &admissions)
        .filter_map(|(atomic, admission)| admission.is_ok().then_some(*atomic))
        .collect();

    let backend = Arc::new(dispatcher.without_shedding());
    // Signing the empty id gives a prefix that ties all of the batch's ids to the caller's token.
    let id_scope = request.caller.scope_reservation_id("");
    let results = check_atomic_batch(backend, &admitted, &id_scope, timeout).await;
    let mut results = results.into_iter();

    let mut decided = Vec::with_capacity(atomics.len());
    for admission in admissions {
        let (outcome, handle) = match admission {
            Ok(()) => results.next().expect("one result per admitted request"),
            Err(error) => (AtomicOutcome::of_single_check(Err(error), 0), None),
        };
        let open = handle.map(|handle| OpenReservation::new(dispatcher.token_key(), &handle));
        decided.push((outcome, open));
    }
    decided
}
