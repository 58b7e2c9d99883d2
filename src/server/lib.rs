//! The protocol frontends of a node.
//!
//! | module | protocol |
//! |---|---|
//! | [`quic`] | the native protocol, used by the Rust client, `ratelimitctl` and other nodes |
//! | [`http`] | the REST API, health probes, metrics and the web console |
//! | [`grpc`] | Envoy's rate limit service and Gubernator's API, on the HTTP listener |
//! | [`resp`] | the Redis protocol |
//!
//! A frontend only decodes requests and encodes responses; it never decides, counts or caches. All
//! frontends share one [`Dispatcher`], which applies [`admission`] control and calls the
//! [`Backend`] with one batch of checks at a time. A grant is never sent before its commit is as
//! durable as its policy requires.
//!
//! Every queue and buffer is bounded by [`ServerLimits`], and [`per_host`] keeps a single host from
//! using up a limit. Invalid input ends the offending stream or connection and affects no other.

mod activity;
mod admission;
mod auth;
mod backend;
pub mod daemon;
mod dispatch;
mod grpc;
mod http;
mod long_key;
pub mod node;
mod openapi;
pub mod pages;
mod per_host;
mod quic;
mod resp;
mod secret;
mod shutdown;
mod tcp;
mod telemetry;
pub mod testing;
#[cfg(test)]
mod tests;

#[cfg(feature = "test-util")]
pub use self::{http::fast_path::fuzz::fuzz_fast_path, resp::fuzz::fuzz_resp};

use std::sync::Arc;
use std::time::Duration;

use quinn::Endpoint;
use ratelimit_cluster::peer::PeerAcceptor;
use ratelimit_core::types::MonoTime;
use tokio::net::TcpListener;
use tokio::sync::watch;

pub(crate) use self::admission::ServerLimits;
pub(crate) use self::auth::AccessToken;
pub(crate) use self::backend::Backend;
pub(crate) use self::dispatch::Dispatcher;
pub(crate) use self::http::{
    HttpFrontend, HttpSettings, MetricsSource, NodeMetrics, ProbeFrontend,
};
use self::quic::QuicFrontend;
pub(crate) use self::quic::serve_uninitialized;
pub(crate) use self::resp::RespFrontend;
pub(crate) use self::shutdown::ShutdownSignal;
pub(crate) use self::tcp::TcpFrontend;

/// The state that all listeners of a node share. Each worker runtime serves its own sockets with
/// it.
#[derive(Debug)]
pub(crate) struct Server {
    dispatcher: Dispatcher,
    quic: Arc<QuicFrontend>,
    /// Set to the drain timeout when shutdown begins.
    shutdown: watch::Sender<Option<Duration>>,
}

impl Server {
    /// Creates a server in front of `backend`. `clock` measures queueing delay and latency.
    pub(crate) fn new(
        backend: Arc<impl Backend>,
        limits: ServerLimits,
        clock: fn() -> MonoTime,
    ) -> Arc<Self> {
        let dispatcher = Dispatcher::new(backend, limits, clock);
        let (shutdown, signal) = ShutdownSignal::channel();
        Arc::new(Self {
            quic: Arc::new(QuicFrontend::new(dispatcher.clone(), signal)),
            dispatcher,
            shutdown,
        })
    }

    /// Starts accepting connections from other nodes. Only the first call has an effect.
    pub(crate) fn set_peer_acceptor(&self, acceptor: Arc<dyn PeerAcceptor>) {
        self.quic.set_peer_acceptor(acceptor);
    }

    /// Accepts QUIC connections until [`Server::shutdown`], then drains and closes them.
    ///
    /// Must run on the runtime that drives `endpoint`. Dropping the future aborts all connections.
    ///
    /// Keep the returned endpoint until all others on the same port have finished. Once a socket
    /// closes, the kernel redistributes packets among the remaining sockets, which reset
    /// connections that they do not know.
    pub(crate) async fn serve_quic(self: Arc<Self>, endpoint: Endpoint) -> Endpoint {
        self.quic.serve(&endpoint).await;
        endpoint
    }

    /// Accepts TCP connections for `frontend` until `shutdown` is triggered, then drains and closes
    /// them.
    ///
    /// Must run on the runtime that drives `listener`. Dropping the future aborts all connections.
    pub(crate) async fn serve_tcp(
        self: Arc<Self>,
        listener: TcpListener,
        frontend: Arc<impl TcpFrontend>,
        shutdown: ShutdownSignal,
    ) {
        tcp::serve(listener, frontend, &self.dispatcher, shutdown).await;
    }

    /// Serves a connection on which another node forwards requests, after its hello has been
    /// answered.
    #[cfg(test)]
    pub(crate) async fn serve_forwarded(
        &self,
        connection: &quinn::Connection,
        first: quic::HelloStream,
    ) -> Option<ratelimit_client::transport::CloseCode> {
        self.quic.serve_forwarded(connection, first).await
    }

    /// Stops accepting connections and requests. Requests that were already read have `drain` to
    /// complete.
    ///
    /// A later call can only shorten the drain, and its timeout counts from that call.
    pub(crate) fn shutdown(&self, drain: Duration) {
        self.shutdown.send_if_modified(|current| {
            let is_shorter = current.is_none_or(|current| drain < current);
            if is_shorter {
                *current = Some(drain);
            }
            is_shorter
        });
    }

    /// Returns a signal that [`Server::shutdown`] triggers.
    pub(crate) fn shutdown_signal(&self) -> ShutdownSignal {
        ShutdownSignal::new(self.shutdown.subscribe())
    }

    pub(crate) const fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }
}
