//! Tests of the HTTP frontend over loopback connections, against a fake backend or a real node.

mod access;
mod addresses;
mod atomic_checks;
mod bad_input;
mod causes;
mod charges;
mod checks;
mod cluster;
mod conditions;
mod connections;
mod equivalence;
mod explanations;
mod limit_types;
mod metrics;
mod node;
mod openapi;
mod overrides;
mod pauses;
mod pipelining;
mod policies;
mod reservations;
mod tls;
mod waiters;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::PolicyFile;
use ratelimit_core::telemetry::HistogramSnapshot;
use ratelimit_core::types::{BearerToken, HeaderStyle, MonoTime, Role};
use ratelimit_engine::{CommitLatencies, DegradedCounts, PolicyMetrics, WaitMetrics};
use ratelimit_transport::certs::CertificateAuthority;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use super::request::HttpLimits;
use super::{HttpFrontend, HttpSettings};
use crate::dispatch::backend::NodeMetrics;
use crate::tests::fake_backend::{FakeBackend, Script};
use crate::tests::serve_on_loopback;
use crate::{AccessToken, Authenticator, Dispatcher, ServerLimits, testing};

const TOKEN: &str = "0123456789abcdef";
const ADMIN: &str = "Authorization: Bearer 0123456789abcdef";
const JSON: &str = "Content-Type: application/json";
const LONG: Duration = Duration::from_secs(3600);

/// Knows [`TOKEN`] as an admin token, and `others`.
fn admin_token_and(others: impl IntoIterator<Item = AccessToken>) -> Authenticator {
    let admin = AccessToken::admin("test", BearerToken::parse(TOKEN).unwrap());
    let mut tokens = vec![admin];
    tokens.extend(others);
    Authenticator::new(&tokens)
}

fn settings() -> HttpSettings {
    let authority = CertificateAuthority::create("test").unwrap();
    let issued = authority.issue(Role::Admin, "someone", &[]).unwrap();
    HttpSettings {
        headers: HeaderStyle::Both,
        auth: admin_token_and([]),
        timeout: Duration::from_secs(30),
        max_connection_age: None,
        tls: None,
        has_probe_listener: false,
        supervisor: None,
        admin_builder: ratelimit_client::Client::builder()
            .tls(authority.credentials(&issued).unwrap()),
    }
}

/// Builds a histogram with one sample in the first bucket and the rest in the last.
fn histogram(count: u64, sum_ns: u64) -> HistogramSnapshot {
    let mut counts = HistogramSnapshot {
        sum_ns,
        ..HistogramSnapshot::default()
    };
    counts.counts[0] = 1;
    *counts.counts.last_mut().unwrap() = count - 1;
    counts
}

fn fixed_metrics() -> NodeMetrics {
    NodeMetrics {
        wall_ms: 1_500,
        policies: vec![PolicyMetrics {
            policy: "free".into(),
            allowed: 7,
            denied: 5,
            blocked: 1,
            shadow_denied: 3,
            degraded: 2,
            degraded_by_reason: [(1, 0), (4, 8), (16, 32), (64, 128), (256, 512)]
                .map(|(allowed, denied)| DegradedCounts { allowed, denied }),
            ..PolicyMetrics::default()
        }],
        policies_version: 1_800_000_000,
        commit_bytes: 1 << 40,
        waiters: WaitMetrics {
            waiting_times: histogram(2, 30_000),
            ..WaitMetrics::default()
        },
        commits: CommitLatencies {
            total: histogram(2, 30_000),
            writes: histogram(3, 20_000),
            syncs: histogram(1, 4_000_000_000),
        },
        unsaved_keys: 77,
        certificates: Vec::new(),
    }
}

/// An HTTP listener in front of a [`FakeBackend`].
struct TestServer {
    backend: Arc<FakeBackend>,
    dispatcher: Dispatcher,
    address: SocketAddr,
    running: JoinHandle<()>,
}

impl TestServer {
    async fn start() -> Self {
        Self::with(&settings(), HttpLimits::default()).await
    }

    async fn with(settings: &HttpSettings, limits: HttpLimits) -> Self {
        Self::with_server_limits(ServerLimits::default(), settings, limits).await
    }

    async fn with_server_limits(
        server_limits: ServerLimits,
        settings: &HttpSettings,
        limits: HttpLimits,
    ) -> Self {
        let backend = FakeBackend::granting("free");
        *backend.metrics.lock() = fixed_metrics();
        let dispatcher =
            Dispatcher::new(Arc::clone(&backend), server_limits, || MonoTime::from_ns(0));
        let http = HttpFrontend::with_limits(settings, limits);
        let (address, running) = serve_on_loopback(&dispatcher, http).await;
        Self {
            backend,
            dispatcher,
            address,
            running,
        }
    }

    async fn connect(&self) -> RawConnection {
        RawConnection::connect(self.address).await
    }

    /// Sends one request on a new connection.
    async fn request(&self, request: &str) -> Reply {
        self.connect().await.request(request).await
    }

    /// Sends one request with a JSON body.
    async fn post(&self, path: &str, body: &str) -> Reply {
        self.request(&with_body(&format!("POST {path}"), JSON, body))
            .await
    }
}

/// A real node whose admin token is [`TOKEN`].
struct TestNode {
    _server: testing::Server,
    address: SocketAddr,
}

impl TestNode {
    /// `policies` is the text of `limits.toml`.
    fn start(policies: &str) -> Self {
        Self::start_with(policies, |_| {})
    }

    fn start_with(policies: &str, change: impl FnOnce(&mut crate::node::NodeOptions)) -> Self {
        let policies = PolicyFile::parse("limits.toml", policies).unwrap().value;
        let server = testing::Server::start_with(&policies, |options| {
            options.http.listen = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
            options.http.token = Some(BearerToken::parse(TOKEN).unwrap());
            options.http.timeout = Duration::from_secs(60);
            change(options);
        });
        let server = server.unwrap();
        Self {
            address: server.node().http_address().unwrap(),
            _server: server,
        }
    }

    /// Sends one request on a new connection.
    async fn request(&self, request: &str) -> Reply {
        let mut connection = RawConnection::connect(self.address).await;
        connection.request(request).await
    }

    async fn send(&self, start: &str, headers: &[&str]) -> Reply {
        self.request(&bodiless(start, headers)).await
    }

    async fn post(&self, path: &str, body: &Value) -> Reply {
        self.request(&with_body(&format!("POST {path}"), JSON, &body.to_string()))
            .await
    }

    /// Returns the permits used under each limit. `key` is what follows `/v1/keys/`.
    async fn used(&self, key: &str) -> Vec<u64> {
        let usage = self.send(&format!("GET /v1/keys/{key}"), &[]).await.json();
        let limits = usage["limits"].as_array();
        let limits = limits.unwrap_or_else(|| panic!("{usage}")).iter();
        limits
            .map(|limit| limit["used"].as_u64().unwrap())
            .collect()
    }
}

fn with_body(start: &str, head: &str, body: &str) -> String {
    let bytes = body.len();
    format!("{start} HTTP/1.1\r\nHost: h\r\n{head}\r\nContent-Length: {bytes}\r\n\r\n{body}")
}

/// Builds a request without a body from its method and target, such as `GET /`, and extra headers.
fn bodiless(start: &str, headers: &[&str]) -> String {
    let lines = [&["Host: h"], headers, &["\r\n"]].concat().join("\r\n");
    format!("{start} HTTP/1.1\r\n{lines}")
}

/// A TCP or TLS stream.
trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// A minimal HTTP/1.1 client, which can also send invalid requests.
struct RawConnection {
    stream: Box<dyn Transport>,
    buffer: Vec<u8>,
}

/// A parsed response.
#[derive(Debug)]
struct Reply {
    status: u16,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

impl RawConnection {
    async fn connect(address: SocketAddr) -> Self {
        Self::new(TcpStream::connect(address).await.unwrap())
    }

    fn new(stream: impl Transport + 'static) -> Self {
        Self {
            stream: Box::new(stream),
            buffer: Vec::new(),
        }
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    async fn request(&mut self, request: &str) -> Reply {
        self.send(request.as_bytes()).await;
        let is_head = request.starts_with("HEAD");
        self.reply(is_head).await.expect("a response")
    }

    /// Reads the next response, or returns `None` if the connection closes first.
    async fn reply(&mut self, is_head: bool) -> Option<Reply> {
        let head = loop {
            if let Some(position) = self
                .buffer
                .windows(4)
                .position(|window| window == b"\r\n\r\n")
            {
                let rest = self.buffer.split_off(position + 4);
                break String::from_utf8(std::mem::replace(&mut self.buffer, rest)).unwrap();
            }
            self.read_more().await?;
        };
        let mut lines = head.split("\r\n");
        let status = lines.next()?.split(' ').nth(1)?.parse().unwrap();
        let headers: BTreeMap<_, _> = lines
            .filter_map(|connection| connection.split_once(": "))
            .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
            .collect();
        let length = headers
            .get("content-length")
            .map_or(0, |length| length.parse().unwrap());
        let length = if is_head { 0 } else { length };
        while self.buffer.len() < length {
            self.read_more().await?;
        }
        let rest = self.buffer.split_off(length);
        let body = std::mem::replace(&mut self.buffer, rest);
        Some(Reply {
            status,
            headers,
            body,
        })
    }

    async fn read_more(&mut self) -> Option<()> {
        let read = self.stream.read_buf(&mut self.buffer).await;
        read.is_ok_and(|bytes| bytes > 0).then_some(())
    }

    /// Waits until the server closes the connection, and returns the unread bytes.
    async fn closed(mut self) -> Vec<u8> {
        while self.read_more().await.is_some() {}
        self.buffer
    }
}

impl Reply {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&self.body)))
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Asserts that this is a well-formed problem response, and returns its code.
    fn code(&self) -> String {
        let body = self.json();
        let content_type = self.header("content-type");
        assert_eq!(content_type, Some("application/problem+json"), "{body}");
        assert_eq!(body["status"], self.status, "{body}");
        for text in ["type", "title", "detail"] {
            assert!(!body[text].as_str().unwrap().is_empty(), "{body}");
        }
        body["code"].as_str().unwrap().to_owned()
    }
}
