//! The router of all that is spoken here.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::middleware::map_request;
use axum::routing::{get, post};
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_service_server::RateLimitServiceServer;
use http::Method;
use http::header::ORIGIN;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

use super::arriving::Arrivals;
use super::envoy::{EnvoyCounters, EnvoyService};
use super::gubernator::{GubernatorService, json};
use super::health::HealthEdge;
use crate::server::Dispatcher;
use crate::server::service::Backend;

/// Longest message or body that is read: a thousand checks with the longest keys and names fit.
pub(super) const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// Longest body of a health question, which holds a service's name.
const HEALTH_BYTES_MAX: usize = 4096;

/// What the router needs beside the desk.
#[derive(Debug, Clone)]
pub(crate) struct GrpcSetup {
    /// Whether the node should be asked, as `/readyz` says; `None` until that is known.
    pub(crate) ready: watch::Receiver<Option<bool>>,
    /// The wall clock in milliseconds since 1970: Gubernator tells times of day.
    pub(crate) wall_ms: fn() -> u64,
    /// Counts what Envoy asks that no policy decides.
    pub(crate) envoy: Arc<EnvoyCounters>,
    /// How long a message may take to come in.
    pub(crate) message_timeout: Duration,
}

/// What is asked over gRPC and at `/v1/GetRateLimits`, `/v1/HealthCheck`. The router has no fallback,
/// so that it can be merged with one that has. Asked at the same desk, all clones are one.
pub(crate) fn routes<S: Backend>(desk: Dispatcher<S>, setup: GrpcSetup) -> Router {
    let GrpcSetup {
        ready,
        wall_ms,
        envoy,
        message_timeout,
    } = setup;
    let envoy = EnvoyService::new(desk.clone().timed(|it| &it.envoy), envoy);
    let envoy = RateLimitServiceServer::new(envoy).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let health = HealthServer::new(HealthEdge::new(ready.clone()))
        .max_decoding_message_size(HEALTH_BYTES_MAX);
    let gubernator = GubernatorService::new(desk.timed(|it| &it.gubernator), ready, wall_ms);
    let gateway = Router::new()
        .route("/v1/GetRateLimits", post(json::get_rate_limits::<S>))
        .route("/v1/HealthCheck", get(json::health_check::<S>))
        .layer(DefaultBodyLimit::max(MAX_MESSAGE_BYTES))
        .with_state(gubernator.clone());
    let arrivals = Arrivals::new(message_timeout);
    let admitted = map_request(move |request: Request| {
        let arrivals = Arc::clone(&arrivals);
        async move {
            // What changes counts here is a POST of any content type. A browser sends that for every page
            // without asking first, and from within the network; but it says that it is for a page.
            if request.method() == Method::POST && request.headers().contains_key(ORIGIN) {
                return Err(json::OfWebPage);
            }
            Ok(arrivals.bound(request))
        }
    });
    // Not the default, which has a fallback.
    Routes::from(gateway)
        .add_service(envoy)
        .add_service(health)
        .add_service(gubernator)
        .into_axum_router()
        .route_layer(admitted)
}
