//! Tests of the gRPC router in front of a real node, with real gRPC clients.

mod bad_input;
mod health;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use ratelimit_config::PolicyFile;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};

use super::{EnvoyCounters, GrpcSetup, ReadyState, ReadyWatch, routes};
use crate::auth::Authenticator;
use crate::dispatch::Dispatcher;
use crate::dispatch::activity::Frontend;
use crate::testing::Server;

/// A node, and its gRPC router served on a loopback port.
pub(super) struct TestNode {
    node: Server,
    pub(super) router: Router,
    pub(super) ready: watch::Sender<ReadyState>,
    pub(super) envoy: Arc<EnvoyCounters>,
    address: SocketAddr,
    running: JoinHandle<()>,
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.running.abort();
    }
}

fn watch_of(ready: &watch::Sender<ReadyState>) -> ReadyWatch {
    let receiver = ready.subscribe();
    ReadyWatch::new(|| receiver)
}

impl TestNode {
    pub(super) async fn start(limits: &str) -> Self {
        let set = PolicyFile::parse("limits.toml", limits).unwrap().value;
        let node = Server::start_with(&set, |_| {}).unwrap();
        let ready = watch::Sender::new(ReadyState::Ready);
        let envoy = Arc::new(EnvoyCounters::default());
        let setup = GrpcSetup {
            ready: watch_of(&ready),
            auth: Authenticator::default(),
            envoy: Arc::clone(&envoy),
            max_watch: Duration::MAX,
            message_timeout: Duration::from_secs(60),
        };
        let (router, _) = routes(node.node().dispatcher(), setup);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let running = tokio::spawn(serve(listener, router.clone()));
        Self {
            node,
            router,
            ready,
            envoy,
            address,
            running,
        }
    }

    /// Applies another `limits.toml`.
    fn set_limits(&self, limits: &str) {
        let set = PolicyFile::parse("limits.toml", limits).unwrap().value;
        self.node.node().set_policies(&set).unwrap();
    }

    /// Builds another router for the same node, with a different message timeout.
    fn router_with_timeout(&self, message_timeout: Duration) -> Router {
        let setup = GrpcSetup {
            ready: watch_of(&self.ready),
            auth: Authenticator::default(),
            envoy: Arc::clone(&self.envoy),
            max_watch: Duration::MAX,
            message_timeout,
        };
        let (router, _) = routes(self.node.node().dispatcher(), setup);
        router
    }

    pub(super) fn dispatcher(&self) -> &Dispatcher {
        self.node.node().dispatcher()
    }

    pub(super) fn latency_samples(&self) -> u64 {
        let latencies = self
            .dispatcher()
            .recorder()
            .activity()
            .latencies(Frontend::Envoy);
        latencies.counts.iter().sum()
    }

    pub(super) fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address));
        endpoint.unwrap().connect_lazy()
    }
}

/// Serves HTTP/1.1 and h2c on one port, like the real listener.
async fn serve(listener: TcpListener, router: Router) {
    while let Ok((stream, _)) = listener.accept().await {
        let service = TowerToHyperService::new(router.clone());
        tokio::spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            drop(server.serve_connection(TokioIo::new(stream), service).await);
        });
    }
}
