//! Decides the requests of `/v1/check` and `/v1/batch`, each of which is an atomic check.
//!
//! The requests of a batch are decided together, whether or not they hold concurrency permits. If
//! one is denied because of permits that another took and then rolled back, it is tried again.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::api::{AtomicOutcome, AtomicRequest, PermitRequest, check_atomic_batch};
use ratelimit_core::protocol::client::CheckRequest;
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::CheckMode;

use super::ApiRequest;
use crate::dispatch::Dispatcher;
use crate::http::bodies::OpenReservation;

type Decided = (AtomicOutcome<WireError>, Option<OpenReservation>);

/// The request for `checks`. With a `reservation_id`, it may hold concurrency permits.
pub(super) fn prepare<'a>(
    dispatcher: &Dispatcher,
    checks: &'a [CheckRequest<'a>],
    reservation_id: Option<&'a str>,
) -> AtomicRequest<'a> {
    let permits = reservation_id.map(|id| {
        dispatcher.policies(|policies| PermitRequest {
            id,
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
    let dispatcher = &request.api.dispatcher;
    let deadline = dispatcher.now().plus(timeout);
    let results = dispatcher
        .decide(&checks, CheckMode::Consume, timeout)
        .await;
    let mut decided: Vec<Decided> = checks
        .iter()
        .zip(results)
        .map(|(check, result)| (AtomicOutcome::of_single_check(result, check.cost), None))
        .collect();

    let (retries, places): (Vec<_>, Vec<_>) = atomics
        .iter()
        .zip(&mut decided)
        .filter_map(|(atomic, place)| Some((retry_with_permit(atomic, &place.0)?, place)))
        .unzip();
    if !retries.is_empty() {
        let results = decide_together(request, &retries, dispatcher.time_until(deadline)).await;
        for (place, result) in places.into_iter().zip(results) {
            *place = result;
        }
    }
    decided
}

fn as_single_check<'a>(atomic: &AtomicRequest<'a>) -> Option<CheckRequest<'a>> {
    let expects_permit = atomic.permits.is_some_and(|permits| permits.is_expected);
    match atomic.checks {
        [check] if !expects_permit => Some(check.clone()),
        _ => None,
    }
}

/// The request to send if a single check has failed because its key's override has a concurrency
/// limit. That check has counted nothing.
fn retry_with_permit<'a>(
    atomic: &AtomicRequest<'a>,
    outcome: &AtomicOutcome<WireError>,
) -> Option<AtomicRequest<'a>> {
    if outcome.results != [Err(WireError::ReservationRequired)] {
        return None;
    }
    let mut retry = *atomic;
    retry.permits.as_mut()?.is_expected = true;
    Some(retry)
}

async fn decide_together(
    request: &ApiRequest,
    atomics: &[AtomicRequest<'_>],
    timeout: Duration,
) -> Vec<Decided> {
    let dispatcher = &request.api.dispatcher;
    let backend = Arc::new(dispatcher.clone());
    // One signature serves the whole batch.
    let id_scope = request.caller.scope_reservation_id("");
    let results = check_atomic_batch(backend, atomics, &id_scope, timeout).await;

    let mut decided = Vec::with_capacity(atomics.len());
    for (outcome, handle) in results {
        let open = handle.map(|handle| OpenReservation::new(dispatcher.token_key(), &handle));
        decided.push((outcome, open));
    }
    decided
}
