//! The gRPC services: Envoy's rate limit service, which also has a JSON form, and `grpc.health.v1`.
//!
//! They form an axum router that is merged into the HTTP listener's. Envoy's calls over gRPC bypass
//! that router, to an [`EnvoyEndpoint`].

mod call;
pub(crate) mod envoy;
mod failures;
mod gateway;
mod health;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, BodyDataStream, HttpBody as _};
use axum::extract::{Request, State};
use axum::middleware::{from_fn_with_state, map_request_with_state};
use axum::response::Response;
use axum::routing::post;
use bytes::Bytes;
use futures_util::stream::{Stream, StreamExt as _};
use http::header::{AUTHORIZATION, CONTENT_TYPE, ORIGIN, WWW_AUTHENTICATE};
use http::{HeaderValue, Method, StatusCode};
use ratelimit_core::runtime::{FailPoint, fail_point};
use ratelimit_core::types::HumanDuration;
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

use self::call::MAX_MESSAGE_BYTES;
use self::envoy::{Encoding, EnvoyService, GRPC_PATH};
pub(crate) use self::envoy::{EnvoyCounters, describe, is_envoy_call, refuse_as_overloaded};
use self::failures::Failures;
use self::gateway::gateway_error;
use self::health::HealthService;
pub(crate) use self::health::{ReadyState, ReadyWatch};
use super::admission::per_host::{PerHostQuota, QuotaPermit};
use super::auth::{AccessError, Authenticator};
use super::dispatch::Dispatcher;
use super::dispatch::activity::Frontend;
use super::frontend::tcp::RemoteAddress;

/// A health check request contains only a service name.
const MAX_HEALTH_MESSAGE_BYTES: usize = 4096;

/// Buffered request bytes of all connections.
const MAX_TOTAL_MESSAGE_BYTES: usize = 64 * MAX_MESSAGE_BYTES;

/// The routes that need no token.
const HEALTH_PATHS: [&str; 3] = [
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
    "/healthcheck",
];

/// What the gRPC services share with the HTTP frontend.
#[derive(Debug, Clone)]
pub(crate) struct GrpcSetup {
    pub(crate) ready: ReadyWatch,
    pub(crate) auth: Authenticator,
    pub(crate) envoy: Arc<EnvoyCounters>,
    /// Time allowed for receiving a request message.
    pub(crate) message_timeout: Duration,
    /// When a health watch ends, so that it cannot keep its connection open forever.
    pub(crate) max_watch: Duration,
}

/// Builds the router, and the endpoint to which Envoy's calls can go directly. The router has no
/// fallback, so that it can be merged into one that does.
pub(crate) fn routes(dispatcher: &Dispatcher, setup: GrpcSetup) -> (Router, Arc<EnvoyEndpoint>) {
    let guard = Arc::new(Guard {
        auth: setup.auth,
        limiter: MessageLimiter::new(setup.message_timeout),
        failures: Arc::clone(&setup.envoy.failures),
    });
    let envoy = EnvoyService::new(dispatcher.for_frontend(Frontend::Envoy), setup.envoy);
    let envoy = Arc::new(envoy);
    let envoy_json = envoy::json_routes(Arc::clone(&envoy), setup.ready.clone());
    let endpoint = Arc::new(EnvoyEndpoint {
        guard: Arc::clone(&guard),
        service: Arc::clone(&envoy),
    });
    let health = HealthService {
        ready: setup.ready,
        max_watch: setup.max_watch,
    };
    let health = HealthServer::new(health).max_decoding_message_size(MAX_HEALTH_MESSAGE_BYTES);

    let admit = async |State(guard): State<Arc<Guard>>, request: Request| guard.admit(request);
    let call = async |State(endpoint): State<Arc<EnvoyEndpoint>>, request: Request| {
        endpoint.call(request).await
    };
    // `Routes::default()` would add a fallback. A `route_layer` covers only the routes before it.
    let router = Routes::from(envoy_json)
        .add_service(health)
        .into_axum_router()
        .route_layer(map_request_with_state(guard, admit))
        .route_layer(from_fn_with_state(envoy, envoy::refuse_json_after_panic))
        // The endpoint authenticates its own calls. Add any other route above the layers.
        .route(GRPC_PATH, post(call).with_state(Arc::clone(&endpoint)));
    (router, endpoint)
}

/// Envoy's `ShouldRateLimit` over gRPC. It authenticates its calls and contains their panics, so
/// they need no router and no middleware, each of which allocates for every call.
#[derive(Debug)]
pub(crate) struct EnvoyEndpoint {
    guard: Arc<Guard>,
    service: Arc<EnvoyService>,
}

impl EnvoyEndpoint {
    pub(crate) fn serves<B>(request: &http::Request<B>) -> bool {
        request.method() == Method::POST && request.uri().path() == GRPC_PATH
    }

    pub(crate) async fn call(&self, request: Request) -> Response {
        let call = Box::pin(async {
            match self.guard.admit(request) {
                Ok(request) => envoy::should_rate_limit(&self.service, request).await,
                Err(refusal) => refusal,
            }
        });
        envoy::refuse_after_panic(&self.service, Encoding::Grpc, call).await
    }
}

/// What every request passes before its handler.
#[derive(Debug)]
struct Guard {
    auth: Authenticator,
    limiter: MessageLimiter,
    failures: Arc<Failures>,
}

impl Guard {
    /// Returns the request with its caller and a limited body, or the response that refuses it.
    fn admit(&self, mut request: Request) -> Result<Request, Response> {
        let authenticated = authenticate(&self.auth, &mut request);
        // Prevents cross-site request forgery. These routes accept a POST of any content type,
        // which a browser sends for any web page without a preflight, but always with an `Origin`
        // header.
        if request.method() == Method::POST && request.headers().contains_key(ORIGIN) {
            let status = Status::permission_denied(
                "requests from web pages are not allowed; remove the Origin header",
            );
            self.failures.record_error(&status);
            return Err(gateway_error(StatusCode::FORBIDDEN, &status));
        }
        if let Err(error) = authenticated {
            let status = Status::from(error);
            self.failures.record_error(&status);
            return Err(unauthenticated(&request, status));
        }
        Ok(self.limiter.limit(request))
    }
}

/// Stores the request's [`Caller`](super::auth::Caller) in its extensions, unless it is a health
/// check.
fn authenticate(auth: &Authenticator, request: &mut Request) -> Result<(), AccessError> {
    if !HEALTH_PATHS.contains(&request.uri().path()) {
        fail_point(FailPoint::Parse);
        let authorization = request.headers().get(AUTHORIZATION);
        let address = RemoteAddress::of(request.extensions());
        let caller = auth.authenticate(authorization.map(HeaderValue::as_bytes), address)?;
        request.extensions_mut().insert(caller);
    }
    Ok(())
}

/// Responds in gRPC or in JSON, whichever the request uses.
fn unauthenticated(request: &Request, status: Status) -> Response {
    let content_type = request.headers().get(CONTENT_TYPE);
    if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
        return status.into_http();
    }
    let mut response = gateway_error(StatusCode::UNAUTHORIZED, &status);
    let challenge = HeaderValue::from_static("Bearer");
    response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    response
}

/// Limits how long request messages take to arrive and how many bytes they occupy per host.
///
/// tonic limits only the size of each message, so a client that trickles bytes could otherwise hold
/// a megabyte per stream indefinitely.
#[derive(Debug)]
struct MessageLimiter {
    quota: PerHostQuota,
    timeout: Duration,
}

impl MessageLimiter {
    fn new(timeout: Duration) -> Self {
        Self {
            quota: PerHostQuota::new(MAX_TOTAL_MESSAGE_BYTES),
            timeout,
        }
    }

    fn limit(&self, request: Request) -> Request {
        if request.body().is_end_stream() {
            return request;
        }
        let from = RemoteAddress::of(request.extensions());
        let is_health_check = HEALTH_PATHS.contains(&request.uri().path());
        request.map(|body| {
            Body::from_stream(LimitedBody {
                chunks: body.into_data_stream(),
                permit: (!is_health_check).then(|| self.quota.permit(from)),
                timeout: self.timeout,
                timer: None,
            })
        })
    }
}

struct LimitedBody {
    chunks: BodyDataStream,
    /// `None` for a health check. Its message is tiny, and its caller needs no token, so it must not
    /// take from Envoy's share.
    permit: Option<QuotaPermit>,
    timeout: Duration,
    /// Started when the body first has to wait. Most bodies are complete by the time they are
    /// polled.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Stream for LimitedBody {
    type Item = Result<Bytes, axum::Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let status = match self.chunks.poll_next_unpin(cx) {
            Poll::Ready(Some(Ok(chunk))) => {
                let permit = self.permit.as_mut();
                if permit.is_none_or(|permit| permit.try_grow(chunk.len())) {
                    return Poll::Ready(Some(Ok(chunk)));
                }
                Status::resource_exhausted(
                    "too many messages are being received at once; retry later",
                )
            }
            Poll::Ready(item) => return Poll::Ready(item),
            Poll::Pending => {
                let timeout = self.timeout;
                let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
                ready!(timer.as_mut().poll(cx));
                Status::deadline_exceeded(format!(
                    "the message was not received within {}",
                    HumanDuration(timeout)
                ))
            }
        };
        Poll::Ready(Some(Err(axum::Error::new(status))))
    }
}
