//! Checks and reservations that have `wait_ms`.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use ratelimit_core::api::{OwnedTarget, WireAtomicDecision, reserve_waiting};
use ratelimit_core::policy::Limits;
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::client::{CheckRequest, MAX_WAIT_MS, WireDecision};
use ratelimit_core::protocol::error::{QueueScope, WireError};

use super::{ApiRequest, ApiResult};
use crate::dispatch::Dispatcher;
use crate::http::problem::{ApiError, BufferedResponse};
use crate::http::request::bad_request;
use crate::http::response::{AtomicView, DecisionView, ResponseRenderer};
use crate::per_host::QuotaPermit;

/// An authorized request that may wait for up to a day.
///
/// It owns its data, so that the handler can first drop the request's head and body. Those can be
/// large, and a body takes from a quota that ordinary requests need.
pub(super) struct Waiter {
    dispatcher: Dispatcher,
    renderer: ResponseRenderer,
    target: OwnedTarget,
    cost: u64,
    /// The key's limits, unless it has a stored override.
    limits: Limits,
    wait_ms: u32,
    timeout: Duration,
    _connection: QuotaPermit,
}

impl Waiter {
    /// From now on, the request is dropped if its caller [hangs up](crate::http::hang_up).
    pub(super) fn new(
        request: &ApiRequest,
        checks: &[CheckRequest<'_>],
        wait_ms: u64,
        timeout: Duration,
    ) -> Result<Self, ApiError> {
        let [check] = checks else {
            return Err(bad_request(
                "`wait_ms` needs a single check; wait for one key after another",
            ));
        };
        let Ok(wait_ms @ ..=MAX_WAIT_MS) = u32::try_from(wait_ms) else {
            let detail = format!("`wait_ms` must be from 0 to {MAX_WAIT_MS} (one day)");
            return Err(bad_request(detail));
        };
        let api = &request.api;
        let limits = api.dispatcher.policies().validate(check)?;

        let mut connection = api.waiting_connections.permit(request.remote);
        if let Some(waiting) = &request.waiting {
            if wait_ms > 0 && !connection.try_grow(1) {
                let scope = QueueScope::Caller;
                return Err(WireError::QueueFull { scope }.into());
            }
            waiting.set();
        }
        Ok(Self {
            dispatcher: request.dispatcher(),
            renderer: api.renderer,
            target: OwnedTarget::new(&check.target),
            cost: check.cost,
            limits,
            wait_ms,
            timeout,
            _connection: connection,
        })
    }

    /// Waits, and responds as `/v1/check/{policy}` does.
    pub(super) async fn check(self) -> ApiResult {
        let decision = self.decide().await?;
        let response = self.renderer.check(DecisionView {
            policy: self.target.get().policy.name(),
            decision,
            limits: self.limits.as_slice(),
        });
        Ok(response.map(Body::from))
    }

    /// Waits, and responds as `/v1/check` does.
    pub(super) async fn check_all(self) -> ApiResult {
        let decision = self.decide().await.map_err(|error| error.in_check(0))?;
        let outcome = WireAtomicDecision {
            allowed: decision.allowed,
            retry_after_ms: decision.retry_after_ms,
            decisions: vec![decision],
            unrefunded: 0,
        };
        Ok(self.render_atomic(&outcome, None).map(Body::from))
    }

    /// Waits, and responds as `/v1/reservations` does.
    pub(super) async fn reserve(self, ttl: Duration, id: Option<&str>) -> ApiResult {
        let backend = Arc::new(self.dispatcher.clone());
        let checks = [self.check_request()];
        let max_wait = Duration::from_millis(self.wait_ms.into());
        let (outcome, reservation) =
            reserve_waiting(backend, &checks, ttl, id, max_wait, self.timeout).await;
        let token = reservation.map(|reservation| self.dispatcher.token_key().seal(&reservation));
        let response = self.render_atomic(&outcome.into_result()?, token.as_deref());
        Ok(response.map(Body::from))
    }

    async fn decide(&self) -> Result<WireDecision, ApiError> {
        let max_wait = Duration::from_millis(self.wait_ms.into());
        let call = call::key::wait(self.check_request(), max_wait);
        let response = self.dispatcher.command(call.request(), self.timeout).await;
        Ok(call.result(response)?)
    }

    fn check_request(&self) -> CheckRequest<'_> {
        CheckRequest {
            target: self.target.get(),
            cost: self.cost,
        }
    }

    fn render_atomic(&self, outcome: &WireAtomicDecision, token: Option<&str>) -> BufferedResponse {
        let checks = [self.check_request()];
        let view = AtomicView::new(&checks, slice::from_ref(&self.limits));
        self.renderer.atomic(view, outcome, token)
    }
}
