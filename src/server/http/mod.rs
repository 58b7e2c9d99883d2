//! The HTTP listener: HTTP/1.1 and HTTP/2, with or without TLS.
//!
//! hyper serves each [`connection`]. The router has the REST [`api`], the [`health`] probes,
//! [`metrics`], the [`console`] with its view of the [`cluster`], the [`openapi`] document and the
//! gRPC services. A test node also has the routes of [`dev`].

mod api;
mod bodies;
mod cluster;
mod connection;
mod console;
mod dev;
mod expiry;
mod hang_up;
mod health;
mod input_memory;
mod key_source;
mod metrics;
mod not_ready;
mod openapi;
mod problem;
mod request;
mod resets;
mod response;
mod routes;
mod service;
mod streams;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use http::header::CONTENT_TYPE;
use ratelimit_client::ClientBuilder;
use ratelimit_cluster::audit::Protocol;
use ratelimit_core::types::HeaderStyle;
use ratelimit_transport::tls::web::WebTls;
use tokio::net::TcpStream;

use self::api::{RestApi, charges, checks, keys, listings, overrides, policies, reservations};
use self::cluster::ClusterMonitor;
use self::connection::{HyperServer, Socket};
pub(crate) use self::dev::ResetResponse;
use self::expiry::ConnectionExpiry;
pub(crate) use self::health::isolated;
use self::health::{Readiness, StatusProbe};
use self::metrics::MetricsEndpoint;
pub(crate) use self::not_ready::serve_not_ready;
use self::problem::{ApiError, HttpCounters, Problem};
use self::request::{HttpLimits, MAX_TIMEOUT, truncate};
use self::response::ResponseRenderer;
use self::routes::{RouteTable, Routes};
use self::service::{CheckHandlers, HttpService};
use self::streams::StreamLimiter;
use super::admission::preauth::{self, PreAuth};
use super::auth::Authenticator;
use super::dispatch::Dispatcher;
use super::dispatch::activity::Frontend;
use super::frontend::tcp::{HandshakeFailed, TcpFrontend, TlsListener};
use super::grpc::{self, EnvoyCounters, GrpcSetup};
use super::shutdown::ShutdownSignal;

/// Served on both listeners, because load balancers probe the port that they send requests to.
const PROBE_PATHS: [&str; 2] = ["/healthz", "/readyz"];

/// The metrics need no token, but name policies and nodes. So they move to the probe listener if
/// there is one.
const METRICS_PATH: &str = "/metrics";

/// This path and those below it are like the metrics, but the main listener keeps them for callers
/// with a token, so that the console works there too.
const CLUSTER_PATH: &str = "/v1/cluster";

/// The response on a connection beyond `max_connections`. Without it the node would look
/// unreachable, and a proxy that fails open would let every request pass.
///
/// It has no problem in its body, so the SDKs treat it as a lost connection and try another node.
const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\n\
    retry-after: 1\r\n\
    content-length: 0\r\n\
    connection: close\r\n\r\n";

/// The configuration of the HTTP listener.
#[derive(Debug, Clone)]
pub(crate) struct HttpSettings {
    /// Which rate limit headers to send.
    pub(crate) headers: HeaderStyle,
    pub(crate) auth: Authenticator,
    /// The timeout of a request without `timeout_ms`.
    pub(crate) timeout: Duration,
    /// `None` keeps connections for as long as they are used.
    pub(crate) max_connection_age: Option<Duration>,
    /// `None` serves plain HTTP.
    pub(crate) tls: Option<Arc<WebTls>>,
    /// Whether a [`ProbeFrontend`] serves the metrics instead.
    pub(crate) has_probe_listener: bool,
    /// Connects to peers with the node's own certificate, to poll them for the console.
    pub(crate) admin_builder: ClientBuilder,
    /// Where to relay requests for a reset, if `ratelimitd dev --for-tests` has started this node.
    pub(crate) supervisor: Option<SocketAddr>,
}

/// Serves all connections of the HTTP listener.
#[derive(Debug)]
pub(crate) struct HttpFrontend {
    limits: HttpLimits,
    renderer: ResponseRenderer,
    auth: Authenticator,
    default_timeout: Duration,
    max_connection_age: Option<Duration>,
    tls: Option<TlsListener>,
    has_probe_listener: bool,
    admin_builder: ClientBuilder,
    supervisor: Option<SocketAddr>,
    counters: Arc<HttpCounters>,
    /// Built on first use, because the listener is bound before the node has a dispatcher.
    services: OnceLock<Services>,
}

#[derive(Debug)]
struct Services {
    main: HyperServer,
    probes: HyperServer,
}

impl HttpFrontend {
    pub(crate) fn new(settings: &HttpSettings) -> Self {
        Self::with_limits(settings, HttpLimits::default())
    }

    fn with_limits(settings: &HttpSettings, limits: HttpLimits) -> Self {
        Self {
            limits,
            renderer: ResponseRenderer::new(settings.headers),
            auth: settings.auth.clone(),
            default_timeout: settings.timeout.min(MAX_TIMEOUT),
            max_connection_age: settings.max_connection_age,
            tls: settings
                .tls
                .clone()
                .map(|tls| TlsListener::new(tls, Protocol::Http)),
            has_probe_listener: settings.has_probe_listener,
            admin_builder: settings.admin_builder.clone(),
            supervisor: settings.supervisor,
            counters: Arc::default(),
            services: OnceLock::new(),
        }
    }

    /// Makes the periodic readiness probe run on the current runtime, which should not be one that a
    /// stalled disk can block. Otherwise the probe runs on the worker that accepts the first
    /// connection.
    pub(crate) fn host_readiness_probe(&self, dispatcher: &Dispatcher) {
        self.services(dispatcher);
    }

    fn services(&self, dispatcher: &Dispatcher) -> &Services {
        self.services.get_or_init(|| {
            let api = self.rest_api(dispatcher);
            let (routes, grpc_setup) = self.routes(&api, dispatcher);
            let Routes {
                mut table,
                document,
            } = routes;
            let document = openapi::finish(document);
            table.insert(openapi::PATH.to_owned(), openapi::route(&document));

            let (main, probes) = self.split_routes(table);
            let streams = StreamLimiter::new(
                self.limits.max_stream_bytes,
                self.auth.clone(),
                dispatcher.clone(),
            );
            let (grpc_routes, envoy) = grpc::routes(dispatcher, grpc_setup);
            let checks = CheckHandlers { api, envoy };
            let server = |router, checks| {
                let counters = Arc::clone(&self.counters);
                HyperServer::new(
                    HttpService::new(router, checks),
                    self.limits,
                    dispatcher.clone(),
                    Arc::clone(&streams),
                    counters,
                )
            };
            Services {
                main: server(router(main, grpc_routes), Some(checks)),
                probes: server(router(probes, Router::new()), None),
            }
        })
    }

    /// Returns the routes of the main listener and those of the probe listener.
    fn split_routes(&self, mut routes: RouteTable) -> (RouteTable, RouteTable) {
        let mut probes = routes.clone();
        probes.retain(|path, _| {
            PROBE_PATHS.contains(&path.as_str())
                || path == METRICS_PATH
                || path.starts_with(CLUSTER_PATH)
        });
        if self.has_probe_listener {
            for (path, route) in &mut routes {
                if path == METRICS_PATH {
                    route.handlers = get(|| async {
                        Problem::NotFound
                            .with_detail("the metrics are served at the address in probe_listen")
                    });
                } else if path.starts_with(CLUSTER_PATH) {
                    let guard = from_fn_with_state(self.auth.clone(), cluster::require_token);
                    route.handlers = route.handlers.clone().route_layer(guard);
                }
            }
        }
        if let Some(supervisor) = self.supervisor {
            routes.extend(dev::routes(supervisor));
        }
        routes.extend(console::routes());
        probes.extend(console::routes());
        (routes, probes)
    }

    fn rest_api(&self, dispatcher: &Dispatcher) -> Arc<RestApi> {
        Arc::new(RestApi::new(
            dispatcher.for_frontend(Frontend::Http),
            self.renderer,
            self.auth.clone(),
            self.default_timeout,
            &self.limits,
        ))
    }

    /// Builds the HTTP routes, and the state that the gRPC services share with them.
    fn routes(&self, api: &Arc<RestApi>, dispatcher: &Dispatcher) -> (Routes, GrpcSetup) {
        let probe = StatusProbe::new(dispatcher.clone());
        let readiness = Readiness::new(probe.clone(), dispatcher.lifecycle().shutdown_signal());
        let envoy = Arc::<EnvoyCounters>::default();
        let grpc_setup = GrpcSetup {
            ready: readiness.clone().watch(),
            auth: self.auth.clone(),
            envoy: Arc::clone(&envoy),
            message_timeout: self.limits.body_timeout,
            max_watch: self
                .max_connection_age
                .map_or(Duration::MAX, ConnectionExpiry::overdue),
        };

        let counters = Arc::clone(&self.counters);
        let metrics = MetricsEndpoint::new(probe.clone(), dispatcher.clone(), counters, envoy);
        let auth = self.auth.clone();
        let builder = self.admin_builder.clone();
        let monitor = ClusterMonitor::new(probe, dispatcher.clone(), auth, builder);

        let mut routes = Routes::new();
        checks::add_routes(&mut routes, api);
        api::forward_auth::add_routes(&mut routes, api);
        reservations::add_routes(&mut routes, api);
        charges::add_routes(&mut routes, api);
        keys::add_routes(&mut routes, api);
        listings::add_routes(&mut routes, api);
        overrides::add_routes(&mut routes, api);
        policies::add_routes(&mut routes, api);
        api::explanations::add_routes(&mut routes, api);
        api::token::add_routes(&mut routes, api);
        cluster::add_routes(&mut routes, &monitor);
        health::add_routes(&mut routes, &readiness);
        metrics::add_routes(&mut routes, &metrics);
        // Envoy's JSON routes are in the gRPC router, whose authentication and limits they share.
        grpc::describe(&mut routes.document);
        (routes, grpc_setup)
    }
}

impl TcpFrontend for HttpFrontend {
    const NAME: &'static str = "http";

    fn grace_period(&self) -> Option<Duration> {
        preauth::grace_period(self.auth.requires_token(), self.tls.is_some())
    }

    fn refusal(&self) -> Option<&'static [u8]> {
        // A TLS handshake would occupy the connection that there is no room for.
        self.tls.is_none().then_some(TOO_MANY_CONNECTIONS)
    }

    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        preauth: PreAuth,
        dispatcher: Dispatcher,
        shutdown: ShutdownSignal,
    ) {
        let services = self.services(&dispatcher);
        let expiry = self
            .max_connection_age
            .map_or(ConnectionExpiry::NEVER, ConnectionExpiry::after);
        let serve = |socket| {
            services
                .main
                .serve(socket, peer, preauth.clone(), expiry, &shutdown)
        };
        let Some(tls) = &self.tls else {
            return serve(Socket::plain(stream)).await;
        };
        let timeout = self.limits.handshake_timeout;
        match tls.accept(stream, peer, timeout, &shutdown).await {
            Ok(Some(stream)) => {
                if !self.auth.requires_token() {
                    preauth.finish();
                }
                let serve = |stream| serve(Socket::tls(stream));
                tls.serve_while_valid(stream, peer, serve).await;
            }
            Ok(None) => {}
            Err(HandshakeFailed) => self.counters.record_failed_handshake(),
        }
    }
}

/// Serves the probes, the metrics and the console of an [`HttpFrontend`] over plain HTTP, for
/// callers that have no client certificate.
#[derive(Debug)]
pub(crate) struct ProbeFrontend(pub(crate) Arc<HttpFrontend>);

impl TcpFrontend for ProbeFrontend {
    const NAME: &'static str = "probes";
    const SERVES_CHECKS: bool = false;

    fn grace_period(&self) -> Option<Duration> {
        Some(preauth::GRACE)
    }

    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        preauth: PreAuth,
        dispatcher: Dispatcher,
        shutdown: ShutdownSignal,
    ) {
        let server = &self.0.services(&dispatcher).probes;
        server
            .serve(
                Socket::plain(stream),
                peer,
                preauth,
                ConnectionExpiry::NEVER,
                &shutdown,
            )
            .await;
    }
}

fn router(routes: RouteTable, grpc: Router) -> Router {
    let mut router = Router::new();
    for (path, route) in routes {
        router = router.route(&path, route.reject_other_methods());
    }
    router
        .merge(grpc)
        .method_not_allowed_fallback(method_not_allowed)
        .fallback(not_found)
        // Converts the handlers to services once instead of on every request.
        .with_state(())
}

/// The 405 response of Envoy's JSON routes. axum adds the `Allow` header.
async fn method_not_allowed() -> ApiError {
    Problem::MethodNotAllowed.with_detail("this method is not allowed here; see /openapi.json")
}

async fn not_found(request: Request) -> Response {
    let content_type = request.headers().get(CONTENT_TYPE);
    if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
        // gRPC status 12 is UNIMPLEMENTED.
        return [("content-type", "application/grpc"), ("grpc-status", "12")].into_response();
    }
    let path = truncate(request.uri().path(), 128);
    Problem::NotFound
        .with_detail(format!("no route for `{path}`; see /openapi.json"))
        .into_response()
}
