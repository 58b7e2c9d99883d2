//! Checks and reservations that have `wait_ms`.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use ratelimit_core::api::{AtomicOutcome, OwnedCheck, WaitTimes, check_waiting, reserve_waiting};
use ratelimit_core::protocol::client::{CheckRequest, MAX_WAIT_MS, WireDecision};
use ratelimit_core::protocol::error::{QueueScope, WireError};

use super::{ApiRequest, ApiResult};
use crate::admission::per_host::QuotaPermit;
use crate::dispatch::Dispatcher;
use crate::http::bodies::OpenReservation;
use crate::http::problem::ApiError;
use crate::http::request::{QueryParams, bad_request, query_or_body};
use crate::http::response::{DecisionView, ResponseRenderer};

/// The valid `wait_ms` and `waited_ms` of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct WaitParams {
    wait_ms: u32,
    waited_ms: u32,
}

impl WaitParams {
    /// Returns `None` if the request is no waiter.
    pub(super) fn new(
        wait_ms: Option<u64>,
        waited_ms: Option<u64>,
    ) -> Result<Option<Self>, ApiError> {
        match (wait_ms, waited_ms) {
            (None, None) => Ok(None),
            (None, Some(_)) => Err(bad_request("`waited_ms` needs `wait_ms`")),
            (Some(wait_ms), waited_ms) => Ok(Some(Self {
                wait_ms: at_most_a_day("wait_ms", wait_ms)?,
                waited_ms: at_most_a_day("waited_ms", waited_ms.unwrap_or(0))?,
            })),
        }
    }

    /// Like [`Self::new`], with each value from the `query` or else from the body.
    pub(super) fn merge(
        query: &QueryParams<'_>,
        wait_ms: Option<u64>,
        waited_ms: Option<u64>,
    ) -> Result<Option<Self>, ApiError> {
        Self::new(
            query_or_body("wait_ms", query.wait_ms, wait_ms)?,
            query_or_body("waited_ms", query.waited_ms, waited_ms)?,
        )
    }
}

fn at_most_a_day(name: &str, ms: u64) -> Result<u32, ApiError> {
    match u32::try_from(ms) {
        Ok(ms @ ..=MAX_WAIT_MS) => Ok(ms),
        _ => Err(bad_request(format!(
            "`{name}` must be from 0 to {MAX_WAIT_MS} (one day)"
        ))),
    }
}

/// An authorized request that may wait for up to a day.
///
/// It owns its data, so that the handler can first drop the request's head and body. Those can be
/// large, and a body takes from a quota that ordinary requests need.
pub(super) struct Waiter {
    dispatcher: Dispatcher,
    renderer: ResponseRenderer,
    checks: Vec<OwnedCheck>,
    wait: WaitParams,
    timeout: Duration,
    /// `None` if the caller may occupy no further connection. The request is then tried once,
    /// without waiting.
    connection: Option<QuotaPermit>,
}

impl Waiter {
    /// From now on, the request is dropped if its caller [hangs up](crate::http::hang_up).
    pub(super) fn new(
        request: &ApiRequest,
        checks: &[CheckRequest<'_>],
        wait: WaitParams,
        timeout: Duration,
    ) -> Result<Self, ApiError> {
        let api = &request.api;
        for check in checks {
            request.dispatcher.gate().validate(check)?;
        }

        let caller = request.caller.id();
        let mut connection = api.waiting_connections.permit_for(caller);
        let occupies_connection = request.waiting.is_some() && wait.wait_ms > 0;
        let has_room = !occupies_connection || connection.try_grow(1);
        if let Some(waiting) = &request.waiting {
            waiting.set();
        }
        if let Some(stream) = &request.stream {
            stream.release();
        }

        Ok(Self {
            dispatcher: request.dispatcher.clone(),
            renderer: api.renderer,
            checks: checks.iter().map(OwnedCheck::new).collect(),
            wait,
            timeout,
            connection: has_room.then_some(connection),
        })
    }

    /// Waits, and responds as `/v1/check/{policy}` does.
    pub(super) async fn check(self) -> ApiResult {
        let mut outcome = self.decide().await?;
        let response = self.renderer.check(DecisionView {
            policy: self.checks[0].get().target.policy.name(),
            decision: &outcome.results.swap_remove(0)?,
        });
        Ok(response)
    }

    /// Waits, and responds as `/v1/check` does.
    pub(super) async fn check_all(self) -> ApiResult {
        let decision = self.decide().await?.into_result()?;
        Ok(self
            .renderer
            .atomic(&self.requests(), &decision, None, StatusCode::OK))
    }

    /// Waits, and responds as `/v1/reservations` does.
    pub(super) async fn reserve(self, ttl: Option<Duration>, id: Option<&str>) -> ApiResult {
        let backend = Arc::new(self.dispatcher.clone());
        let (outcome, reservation) =
            reserve_waiting(backend, &self.requests(), ttl, id, self.times()).await;
        self.refuse_if_cut_short(&outcome)?;
        let token_key = self.dispatcher.token_key();
        let open = reservation.map(|handle| OpenReservation::new(token_key, &handle));
        let decision = outcome.into_result()?;
        Ok(self
            .renderer
            .atomic(&self.requests(), &decision, open, StatusCode::CREATED))
    }

    async fn decide(&self) -> Result<AtomicOutcome<WireError>, WireError> {
        let backend = Arc::new(self.dispatcher.clone());
        let outcome = check_waiting(backend, &self.requests(), self.times()).await;
        self.refuse_if_cut_short(&outcome)?;
        Ok(outcome)
    }

    fn times(&self) -> WaitTimes {
        let wait_ms = if self.connection.is_some() {
            self.wait.wait_ms
        } else {
            0
        };
        WaitTimes {
            max_wait: Duration::from_millis(wait_ms.into()),
            waited: Duration::from_millis(self.wait.waited_ms.into()),
            timeout: self.timeout,
        }
    }

    /// Fails if the request was tried only once, and would otherwise have queued.
    fn refuse_if_cut_short(&self, outcome: &AtomicOutcome<WireError>) -> Result<(), WireError> {
        let ends_wait = |decision: &WireDecision| decision.ends_wait(self.wait.wait_ms);
        if self.connection.is_some() || outcome.results.iter().flatten().all(ends_wait) {
            return Ok(());
        }
        let scope = QueueScope::Caller;
        let error = WireError::QueueFull { scope };
        let policies = self
            .dispatcher
            .recorder()
            .policies_to_count(&self.requests());
        self.dispatcher
            .recorder()
            .record_rejection(&policies, &error);
        Err(error)
    }

    fn requests(&self) -> Vec<CheckRequest<'_>> {
        self.checks.iter().map(OwnedCheck::get).collect()
    }
}
