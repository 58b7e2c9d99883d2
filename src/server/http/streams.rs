//! Bounds the open HTTP/2 requests of all connections together. HTTP/1 needs no such bound, because
//! a connection has one request at a time.

use std::net::IpAddr;
use std::sync::Arc;

use axum::response::{IntoResponse as _, Response};
use http::Request;
use http::header::AUTHORIZATION;
use hyper::body::Incoming;
use ratelimit_core::runtime::containment::Mutex;

use super::problem::ApiError;
use super::request::HeaderLookup as _;
use super::routes::has_checks_or_descriptors;
use crate::admission::OVERLOADED;
use crate::admission::per_host::{PerHostQuota, QuotaPermit};
use crate::auth::{Authenticator, Caller};
use crate::dispatch::Dispatcher;
use crate::grpc::refuse_as_overloaded;

/// The memory of an open request apart from its head and body: its task and the state of its stream.
pub(super) const REQUEST_OVERHEAD_BYTES: usize = 8 * 1024;

/// The memory of a parsed header apart from its text. HPACK can encode a header in one byte.
pub(super) const HEADER_OVERHEAD_BYTES: usize = 80;

#[derive(Debug)]
pub(super) struct StreamLimiter {
    /// For requests with a token.
    quota: PerHostQuota,
    auth: Authenticator,
    dispatcher: Dispatcher,
}

/// Counts a request until all clones are dropped. Handlers get it as a request extension.
#[derive(Debug, Clone)]
pub(super) struct StreamPermit(Arc<Mutex<QuotaPermit>>);

impl StreamPermit {
    /// Stops counting a request that has become a waiter. Waiters have bounds of their own, and
    /// could otherwise crowd out checks for a day.
    pub(super) fn release(&self) {
        self.0.lock().release();
    }
}

impl StreamLimiter {
    pub(super) fn new(max_bytes: usize, auth: Authenticator, dispatcher: Dispatcher) -> Arc<Self> {
        Arc::new(Self {
            quota: PerHostQuota::new(max_bytes),
            auth,
            dispatcher,
        })
    }

    /// Returns the caller if the request has a valid token, or if checks need none.
    pub(super) fn identify(&self, request: &Request<Incoming>, from: IpAddr) -> Option<Caller> {
        let authorization = request.headers().first(&AUTHORIZATION);
        self.auth.identify(authorization, from).ok()
    }

    /// Returns `None` if there is no room for the request.
    pub(super) fn admit(&self, request: &Request<Incoming>, from: IpAddr) -> Option<StreamPermit> {
        let bytes = memory_of(request);
        let permit = if self.identify(request, from).is_some() {
            let permit = self.quota.try_acquire(from, bytes);
            if permit.is_none() && has_checks_or_descriptors(request.uri().path()) {
                self.dispatcher.recorder().record_unread();
            }
            permit?
        } else {
            self.dispatcher.admission().preauth().reserve(from, bytes)?
        };
        Some(StreamPermit(Arc::new(Mutex::new(permit))))
    }

    /// Responds to a request that was not admitted.
    pub(super) async fn refuse(&self, path: &str) -> Response {
        self.dispatcher.recorder().record_overload();
        let for_envoy = Box::pin(refuse_as_overloaded(path)).await;
        for_envoy.unwrap_or_else(|| ApiError::from(OVERLOADED).into_response())
    }
}

fn memory_of(request: &Request<Incoming>) -> usize {
    let uri = request.uri();
    let authority = uri
        .authority()
        .map_or(0, |authority| authority.as_str().len());
    let target = uri
        .path_and_query()
        .map_or(0, |target| target.as_str().len());
    let headers: usize = request
        .headers()
        .iter()
        .map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len())
        .sum();
    REQUEST_OVERHEAD_BYTES + authority + target + headers
}
