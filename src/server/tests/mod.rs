//! Tests of the QUIC frontend, the dispatcher and the TCP accept loop, against a [`FakeBackend`] on
//! loopback.

mod activity;
mod admin;
mod audit;
mod authorization;
mod bad_input;
mod deferred;
mod dispatcher;
pub(crate) mod fake_backend;
mod forwarding;
mod limits;
mod panics;
mod requests;
mod shedding;
mod shutdown;

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream, VarInt};
use ratelimit_cluster::proxy::Hop;
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::client::{
    CheckRequest, Request, RequestBody, Response, ResponseBody,
};
use ratelimit_core::protocol::frame::{FrameBuffer, decode, encode};
use ratelimit_core::protocol::hello::{ALPN_CLIENT, Hello, HelloResponse, VERSIONS};
use ratelimit_core::types::{MonoTime, Role};
use ratelimit_transport::CloseCode;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::{
    ServerEndpointConfig, UdpOptions, bind, client_config, client_endpoint,
};
use ratelimit_transport::tls::{ClientAuth, RemoteIdentity};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use self::fake_backend::{FakeBackend, Script};
use super::auth::Caller;
use super::{Dispatcher, QuicFrontend, ServerLimits, TcpFrontend};
use crate::frontend::tcp;

pub(crate) const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

thread_local! {
    /// The server's clock, which only the test advances.
    static NOW_MS: Cell<u64> = const { Cell::new(1_000_000) };
}

fn advance_ms(ms: u64) {
    NOW_MS.set(NOW_MS.get() + ms);
}

/// A clone of `dispatcher` that acts for an admin.
pub(crate) fn as_admin(dispatcher: &Dispatcher) -> Dispatcher {
    let admin = Caller::of_certificate(RemoteIdentity::Authenticated(Role::Admin), None, LOCALHOST)
        .unwrap();
    dispatcher.for_caller(admin, Hop::Client)
}

/// Serves `frontend` on a free port until the server shuts down.
pub(crate) async fn serve_on_loopback(
    dispatcher: &Dispatcher,
    frontend: impl TcpFrontend,
) -> (SocketAddr, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let frontend = Arc::new(frontend);
    let shutdown = dispatcher.lifecycle().shutdown_signal();
    let serving = tcp::serve(listener, frontend, dispatcher.clone(), shutdown);
    (address, tokio::spawn(serving))
}

/// A QUIC server in front of a [`FakeBackend`], and the CA that issues its clients' certificates.
struct TestNode {
    backend: Arc<FakeBackend>,
    dispatcher: Dispatcher,
    quic: Arc<QuicFrontend>,
    authority: CertificateAuthority,
    address: SocketAddr,
    running: Vec<JoinHandle<Endpoint>>,
}

impl TestNode {
    fn start(limits: ServerLimits) -> Self {
        Self::with_endpoints(limits, 1)
    }

    fn with_endpoints(limits: ServerLimits, endpoints: usize) -> Self {
        let authority = CertificateAuthority::create("test").unwrap();
        let issued = authority.issue(Role::Node, "n", &[]).unwrap();
        let credentials = authority.credentials(&issued).unwrap();
        let setup =
            ServerEndpointConfig::new(&credentials, ClientAuth::Optional, UdpOptions::default())
                .unwrap();
        let backend = FakeBackend::granting("free");
        let clock = || MonoTime::from_ns(NOW_MS.get() * 1_000_000);
        let dispatcher = Dispatcher::new(Arc::clone(&backend), limits, clock);
        let quic = QuicFrontend::new(&dispatcher);
        let sockets = bind("127.0.0.1:0".parse().unwrap(), endpoints).unwrap();
        let address = sockets[0].local_addr().unwrap();
        let running = sockets
            .into_iter()
            .map(|socket| setup.endpoint(socket).unwrap())
            .map(|endpoint| Arc::clone(&quic).serve(endpoint, setup.revocations().clone()))
            .map(tokio::spawn)
            .collect();
        Self {
            backend,
            dispatcher,
            quic,
            authority,
            address,
            running,
        }
    }

    /// The number of connections that the node's status reports.
    async fn open_connections(&self) -> u64 {
        let status = self
            .dispatcher
            .admin()
            .call_node(call::admin::node_status());
        status.await.unwrap().connections
    }

    async fn wait_for_connections(&self, count: u64) {
        while self.open_connections().await != count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    fn config(&self, role: Role, alpn: &[u8]) -> quinn::ClientConfig {
        let issued = self.authority.issue(role, "c", &[]).unwrap();
        client_config(
            &self.authority.credentials(&issued).unwrap(),
            alpn,
            UdpOptions::default(),
        )
        .unwrap()
    }

    async fn try_connect(
        &self,
        config: quinn::ClientConfig,
    ) -> Result<Connection, ConnectionError> {
        let endpoint = client_endpoint(self.address).unwrap();
        let connecting = endpoint.connect_with(config, self.address, "localhost");
        connecting.unwrap().await
    }

    /// Connects as a client and exchanges the hello.
    async fn client(&self) -> TestClient {
        let config = self.config(Role::Client, ALPN_CLIENT);
        TestClient::handshake(self.try_connect(config).await.unwrap()).await
    }
}

/// One stream of a client connection.
struct TestClient {
    connection: Connection,
    send: SendStream,
    recv: RecvStream,
    buffer: FrameBuffer,
}

fn hello() -> Hello {
    Hello {
        oldest: VERSIONS.0,
        newest: VERSIONS.0,
        agent: "test".to_owned(),
    }
}

impl TestClient {
    async fn open(connection: Connection) -> Self {
        let (send, recv) = connection.open_bi().await.unwrap();
        Self {
            connection,
            send,
            recv,
            buffer: FrameBuffer::default(),
        }
    }

    async fn handshake(connection: Connection) -> Self {
        let mut client = Self::open(connection).await;
        client.send_frames(&[hello()]).await;
        let response: HelloResponse = client.read_frame().await.unwrap();
        assert_eq!(response.unwrap().version, VERSIONS.0);
        client
    }

    /// Sends all messages in one write.
    async fn send_frames(&mut self, messages: &[impl serde::Serialize]) {
        let mut bytes = Vec::new();
        for message in messages {
            encode(message, &mut bytes).unwrap();
        }
        self.send.write_all(&bytes).await.unwrap();
    }

    /// Returns the next message, or the code with which the stream or connection was closed.
    async fn read_frame<T: serde::de::DeserializeOwned>(&mut self) -> Result<T, Option<CloseCode>> {
        loop {
            if let Some(frame) = self.buffer.take().unwrap() {
                return Ok(decode(frame).unwrap());
            }
            match self.recv.read_chunk(usize::MAX, true).await {
                Ok(Some(chunk)) => self.buffer.push(&chunk.bytes),
                Ok(None) => return Err(None),
                Err(quinn::ReadError::Reset(code)) => return Err(Some(close_code(code))),
                Err(quinn::ReadError::ConnectionLost(error)) => return Err(Some(code_of(&error))),
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Returns the next final response.
    async fn response(&mut self) -> Response {
        loop {
            let response: Response = self.read_frame().await.unwrap();
            if !matches!(response.body, ResponseBody::EarlyDecisions(_)) {
                return response;
            }
        }
    }

    /// Returns the next `count` final responses, ordered by id.
    async fn responses(&mut self, count: usize) -> Vec<Response> {
        let mut responses = Vec::new();
        for _ in 0..count {
            responses.push(self.response().await);
        }
        responses.sort_by_key(|response| response.id);
        responses
    }

    /// Finishes the stream and waits until the node has received all of it.
    async fn finish(&mut self) {
        self.send.finish().unwrap();
        assert_eq!(self.send.stopped().await.unwrap(), None);
    }

    async fn closed(&self) -> CloseCode {
        code_of(&self.connection.closed().await)
    }
}

fn close_code(code: VarInt) -> CloseCode {
    CloseCode::from_number(code).unwrap()
}

fn code_of(error: &ConnectionError) -> CloseCode {
    match error {
        ConnectionError::ApplicationClosed(close) => close_code(close.error_code),
        other => panic!("not closed by the node: {other}"),
    }
}

fn single_check(policy: &'static str, key: &'static str) -> CheckRequest<'static> {
    CheckRequest::named(policy, key, 1)
}

fn request(id: u64, body: RequestBody<'static>) -> Request<'static> {
    Request {
        id,
        deadline_ms: 60_000,
        body,
    }
}

/// Builds a request with one check of the key "k" for each policy.
fn check(id: u64, policies: &[&'static str]) -> Request<'static> {
    let checks = policies
        .iter()
        .map(|policy| single_check(policy, "k"))
        .collect();
    request(id, RequestBody::Check(checks))
}

/// A dispatcher whose clock stands still, and which grants the checks of the policy `api`.
pub(crate) fn idle_dispatcher() -> Dispatcher {
    let clock = || MonoTime::from_ns(0);
    Dispatcher::new(FakeBackend::granting("api"), ServerLimits::default(), clock)
}
