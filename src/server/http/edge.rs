//! The edge as a whole: its settings, and what all its requests share.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use http::request::Parts;
use http::{HeaderName, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::answer::ResponseRenderer;
use super::bearer::Bearer;
use super::body::Bodies;
use super::bounds::{HttpLimits, TIMEOUT_MAX};
use super::metrics::{Counts, Figures};
use super::origin::KeyExtractor;
use super::page::Watchers;
use super::problem::{ApiError, Problem};
use super::query::Parameters;
use super::{connection, handshake, plain, readiness, routes};
use crate::protocol::admin::{AdminRequest, AdminResponse, NodeStatus, RingStatus};
use crate::server::grpc::{EnvoyCounters, GrpcSetup};
use crate::server::shares::Shares;
use crate::server::{Backend, Dispatcher, Server, ShutdownSignal, TcpFrontend};
use crate::transport::tls::web::WebTls;
use crate::types::{BearerToken, HeaderStyle, KeyFrom};

/// How the edge is to answer.
#[derive(Debug, Clone)]
pub(crate) struct HttpSettings {
    /// Which headers tell of limits.
    pub(crate) headers: HeaderStyle,
    /// The status of a denial.
    pub(crate) deny_status: u16,
    /// Where a key comes from that no request names.
    pub(crate) key_from: KeyFrom,
    /// How many proxies stand in front whose `X-Forwarded-For` is believed.
    pub(crate) trusted_proxies: usize,
    /// What whoever looks at keys or resets them must show; nobody may if there is none.
    pub(crate) token: Option<BearerToken>,
    /// How long a request waits that does not say.
    pub(crate) timeout: Duration,
    /// What connections are encrypted with; none: they are in the clear.
    pub(crate) tls: Option<Arc<WebTls>>,
    /// Reads the wall clock, in milliseconds since 1970, for answers that tell times of day.
    pub(crate) wall_ms: fn() -> u64,
}

/// Why the edge cannot run so.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidHttpSettings {
    /// Not a status that refuses.
    #[error("a denial cannot have the status {status}; use one from 400 to 599")]
    DenyStatus { status: u16 },
    /// Not the name of a header.
    #[error("`{name}` cannot be the name of a header")]
    Header { name: String },
}

/// What all requests share.
#[derive(Debug)]
pub(super) struct Rules {
    pub(super) bounds: HttpLimits,
    pub(super) telling: ResponseRenderer,
    pub(super) bearer: Bearer,
    pub(super) counts: Counts,
    pub(super) envoy: Arc<EnvoyCounters>,
    pub(super) bodies: Bodies,
    /// Requests that were cancelled before the node began with them.
    pub(super) cancelled: Shares,
    pub(super) watchers: Watchers,
    /// What `/openapi.json` answers, made when it is first asked for; none if it cannot be made.
    pub(super) document: OnceLock<Option<Bytes>>,
    pub(super) figures: Arc<dyn Figures>,
    /// Held by whoever makes the text of the metrics.
    pub(super) metrics_turn: Arc<Mutex<()>>,
    looks: Looks,
    pub(super) origin: KeyExtractor,
    pub(super) timeout: Duration,
    pub(super) wall_ms: fn() -> u64,
}

/// Longest wait for a look at the node: twice what it takes when its control loop writes.
const LOOK_WITHIN: Duration = Duration::from_secs(2);

/// How the node is, and the cluster as it sees it, as far as there is one.
pub(super) type Look = Arc<(Option<Box<NodeStatus>>, RingStatus)>;

/// Looks at the node, one after the other.
#[derive(Debug, Default)]
struct Looks {
    /// How many have begun.
    begun: AtomicU64,
    /// The number of the last one that has ended, and what it found.
    last: Arc<Mutex<(u64, Look)>>,
}

/// What a request is answered with: the rules, and where to ask. Cheap to clone.
#[derive(Debug)]
pub(super) struct Edge<S> {
    pub(super) desk: Dispatcher<S>,
    pub(super) rules: Arc<Rules>,
    pub(super) stopping: ShutdownSignal,
}

impl<S> Clone for Edge<S> {
    fn clone(&self) -> Self {
        Self {
            desk: self.desk.clone(),
            rules: Arc::clone(&self.rules),
            stopping: self.stopping.clone(),
        }
    }
}

/// Where the other end of a connection is, the client or a proxy; an extension of its requests.
#[derive(Debug, Clone, Copy)]
pub(in crate::server) struct RemoteAddress(pub(in crate::server) IpAddr);

impl RemoteAddress {
    /// Where this request comes from.
    pub(super) fn of(parts: &Parts) -> Result<Self, ApiError> {
        let remote = parts.extensions.get::<Self>().copied();
        remote.ok_or_else(|| {
            Problem::Internal.because("where the connection comes from is not known")
        })
    }
}

/// The protocol; one for all connections of a listener.
#[derive(Debug)]
pub(crate) struct HttpFrontend {
    rules: Arc<Rules>,
    tls: Option<Arc<WebTls>>,
    /// Made by [`HttpFrontend::begin`] or for the first connection, since it asks at a server's desk.
    router: OnceLock<Router>,
}

impl HttpFrontend {
    /// The edge with these settings; `figures` tells the metrics what only the node knows.
    pub(crate) fn new(
        settings: &HttpSettings,
        figures: Arc<dyn Figures>,
    ) -> Result<Self, InvalidHttpSettings> {
        Self::with_limits(settings, figures, HttpLimits::default())
    }

    pub(super) fn with_limits(
        settings: &HttpSettings,
        figures: Arc<dyn Figures>,
        bounds: HttpLimits,
    ) -> Result<Self, InvalidHttpSettings> {
        let status = settings.deny_status;
        let deny_status = StatusCode::from_u16(status)
            .ok()
            .filter(|it| it.is_client_error() || it.is_server_error())
            .ok_or(InvalidHttpSettings::DenyStatus { status })?;
        let origin = match &settings.key_from {
            KeyFrom::Request => KeyExtractor::None,
            KeyFrom::ClientAddress => KeyExtractor::Address {
                trusted_proxies: settings.trusted_proxies,
            },
            KeyFrom::Header(name) => {
                let parsed = HeaderName::from_bytes(name.as_bytes());
                let name =
                    parsed.map_err(|_| InvalidHttpSettings::Header { name: name.clone() })?;
                KeyExtractor::Header(name)
            }
        };
        let telling = ResponseRenderer {
            headers: settings.headers,
            deny_status,
        };
        Ok(Self {
            rules: Arc::new(Rules {
                bounds,
                telling,
                bearer: Bearer::new(settings.token.as_ref()),
                counts: Counts::default(),
                envoy: Arc::default(),
                bodies: Bodies::default(),
                cancelled: Shares::default(),
                watchers: Watchers::default(),
                document: OnceLock::new(),
                figures,
                metrics_turn: Arc::default(),
                looks: Looks::default(),
                origin,
                timeout: settings.timeout.min(TIMEOUT_MAX),
                wall_ms: settings.wall_ms,
            }),
            tls: settings.tls.clone(),
            router: OnceLock::new(),
        })
    }

    /// Begins to look whether the node should be asked, on the runtime inside which this is called: one that
    /// goes on while a worker stands still.
    pub(crate) fn start_readiness_probe<S: Backend>(&self, server: &Arc<Server<S>>) {
        let desk = Dispatcher::new(Arc::clone(server));
        drop(self.router(&self.edge(desk, server.shutdown_signal())));
    }

    fn edge<S: Backend>(&self, desk: Dispatcher<S>, stopping: ShutdownSignal) -> Edge<S> {
        Edge {
            desk: desk.timed(|it| &it.http),
            rules: Arc::clone(&self.rules),
            stopping,
        }
    }

    fn router<S: Backend>(&self, edge: &Edge<S>) -> Router {
        let router = self.router.get_or_init(|| {
            let setup = GrpcSetup {
                ready: readiness::told(edge.clone()),
                wall_ms: self.rules.wall_ms,
                envoy: Arc::clone(&self.rules.envoy),
                message_timeout: self.rules.bounds.body_timeout,
            };
            routes::router(edge.clone(), setup)
        });
        router.clone()
    }

    /// Has requests show this token from now on, if they had to show one before.
    pub(crate) fn set_token(&self, token: &BearerToken) {
        self.rules.bearer.renew(token);
    }
}

impl<S: Backend> TcpFrontend<S> for HttpFrontend {
    const NAME: &'static str = "http";

    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        desk: Dispatcher<S>,
        stopping: ShutdownSignal,
    ) {
        let Ok(peer) = stream.peer_addr() else {
            return;
        };
        let edge = self.edge(desk, stopping);
        let router = self.router(&edge);
        let Some(tls) = &self.tls else {
            return serve((stream, peer), &edge, router).await;
        };
        if let Some(stream) = handshake::accept((stream, peer), tls, &edge).await {
            serve((stream, peer), &edge, router).await;
        }
    }
}

/// Serves a connection the short way as long as that will do, and then as any other.
async fn serve<S: Backend>(
    (stream, peer): (
        impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        SocketAddr,
    ),
    edge: &Edge<S>,
    router: Router,
) {
    if let Some(halves) = plain::serve((stream, peer), edge).await {
        connection::serve((halves, peer), router, edge).await;
    }
}

impl Rules {
    /// The key of a request that may name it.
    ///
    /// If it should be in a header and is not, or cannot be one, a client of the proxy in front is to
    /// blame, and is refused by the status that the proxy knows: nginx's `auth_request` takes others for
    /// failures of the node.
    pub(super) fn key<'a>(
        &self,
        named: Option<Cow<'a, str>>,
        parts: &Parts,
    ) -> Result<Cow<'a, str>, ApiError> {
        if let Some(key) = named {
            return Ok(key);
        }
        let RemoteAddress(remote) = RemoteAddress::of(parts)?;
        let found = self.origin.key(&parts.headers, remote).map(Cow::Owned);
        let status = self.telling.deny_status;
        if matches!(self.origin, KeyExtractor::Header(_)) && status != StatusCode::TOO_MANY_REQUESTS
        {
            return found.map_err(|failure| failure.told_as(status));
        }
        found
    }

    /// How long the request waits for its answer. Only its query can say so: proxies pass the headers of
    /// their own clients on, who could have the node give up on a key's owner.
    pub(super) fn left(&self, parameters: &Parameters<'_>) -> Result<Duration, ApiError> {
        Ok(parameters.timeout()?.unwrap_or(self.timeout))
    }
}

impl<S: Backend> Edge<S> {
    /// Looks at the node. All who asked before a look began share it, so that nobody waits for more than
    /// two: who asks again and again for metrics does not keep readiness from being told. `None` if the node
    /// takes too long, as it may while its disk hangs.
    pub(super) async fn look(&self) -> Option<Look> {
        let looks = &self.rules.looks;
        let begun = looks.begun.load(Ordering::Relaxed);
        let last = timeout(LOOK_WITHIN, Arc::clone(&looks.last).lock_owned());
        let mut last = last.await.ok()?;
        if last.0 > begun {
            return Some(Arc::clone(&last.1));
        }
        let begun = looks.begun.fetch_add(1, Ordering::Relaxed);
        let desk = self.desk.clone();
        // In a task of its own: if who began it goes away, it ends all the same, for the others.
        let look = tokio::spawn(async move {
            let status = desk.admin(&AdminRequest::NodeStatus).await;
            let ring = desk.admin(&AdminRequest::RingStatus).await;
            let status = if let AdminResponse::NodeStatus(status) = status {
                Some(status)
            } else {
                None
            };
            let ring = if let AdminResponse::RingStatus(ring) = ring {
                *ring
            } else {
                RingStatus::default()
            };
            *last = (begun.saturating_add(1), Arc::new((status, ring)));
            Arc::clone(&last.1)
        });
        // A task that did not end has a panic or the runtime's end to answer for.
        timeout(LOOK_WITHIN, look).await.ok()?.ok()
    }
}
