//! The HTTP frontend over TLS.

use std::pin::Pin;
use std::task::{Context, Poll};

use http::Uri;
use hyper_util::rt::TokioIo;
use ratelimit_core::types::Role;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::tls::web::{WebTls, WebTlsFiles};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::connections::assert_multiplexing;
use super::metrics::{parse_metrics, value};
use super::*;

/// A TLS listener and the CA that issued its certificate.
struct TlsServer {
    server: TestServer,
    authority: CertificateAuthority,
    tls: Arc<WebTls>,
    dir: tempfile::TempDir,
}

/// Writes a server certificate from `authority` to the files that the listener reads.
fn write_certificate(authority: &CertificateAuthority, dir: &std::path::Path) {
    let issued = authority.issue(Role::Node, "own", &["localhost".into()]);
    let issued = issued.unwrap();
    std::fs::write(dir.join("own.pem"), issued.cert_pem()).unwrap();
    std::fs::write(dir.join("own.key"), issued.key_pem()).unwrap();
    std::fs::write(dir.join("ca.pem"), authority.cert_pem()).unwrap();
}

impl TlsServer {
    async fn start() -> Self {
        Self::with(HttpLimits::default(), false).await
    }

    async fn with(limits: HttpLimits, requires_client_cert: bool) -> Self {
        let dir = tempfile::TempDir::new().unwrap();
        let authority = CertificateAuthority::create("web").unwrap();
        write_certificate(&authority, dir.path());
        let files = WebTlsFiles {
            cert: dir.path().join("own.pem"),
            key: dir.path().join("own.key"),
            client_ca: requires_client_cert.then(|| dir.path().join("ca.pem")),
        };
        let tls = Arc::new(WebTls::load(files, &[b"h2", b"http/1.1"]).unwrap());
        let settings = HttpSettings {
            tls: Some(Arc::clone(&tls)),
            ..settings()
        };
        Self {
            server: TestServer::with(&settings, limits).await,
            authority,
            tls,
            dir,
        }
    }

    /// Builds a client configuration that trusts the server's CA, with a client certificate if
    /// `client_ca` is given.
    fn client_config(&self, alpn: &[u8], client_ca: Option<&CertificateAuthority>) -> ClientConfig {
        client_config(&self.authority, alpn, client_ca)
    }

    async fn open(&self, config: ClientConfig) -> std::io::Result<TlsStream<TcpStream>> {
        open(self.server.address, Arc::new(config)).await
    }

    /// Connects with HTTP/1.1. Retries, because some tests use a very short handshake timeout.
    async fn connect_http1(&self) -> RawConnection {
        loop {
            if let Ok(stream) = self.open(self.client_config(b"http/1.1", None)).await {
                return RawConnection::new(stream);
            }
        }
    }

    async fn wait_for_failed_handshakes(&self, count: f64) {
        loop {
            let page = self
                .connect_http1()
                .await
                .request(&bodiless("GET /metrics", &[]))
                .await;
            let families = parse_metrics(std::str::from_utf8(&page.body).unwrap());
            if value(&families, "ratelimit_http_handshakes_failed_total", &[]) >= count {
                return;
            }
        }
    }
}

fn client_config(
    authority: &CertificateAuthority,
    alpn: &[u8],
    client_ca: Option<&CertificateAuthority>,
) -> ClientConfig {
    versioned_client_config(authority, alpn, client_ca, rustls::DEFAULT_VERSIONS)
}

fn versioned_client_config(
    authority: &CertificateAuthority,
    alpn: &[u8],
    client_ca: Option<&CertificateAuthority>,
    versions: &[&'static SupportedProtocolVersion],
) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    let root = CertificateDer::from_pem_slice(authority.cert_pem().as_bytes()).unwrap();
    roots.add(root).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots);
    let mut config = if let Some(client_ca) = client_ca {
        let client_ca = client_ca.issue(Role::Client, "me", &[]).unwrap();
        let cert = CertificateDer::from_pem_slice(client_ca.cert_pem().as_bytes()).unwrap();
        let key = PrivateKeyDer::from_pem_slice(client_ca.key_pem().as_bytes()).unwrap();
        builder.with_client_auth_cert(vec![cert], key).unwrap()
    } else {
        builder.with_no_client_auth()
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    config
}

async fn open(
    address: SocketAddr,
    config: Arc<ClientConfig>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::try_from("localhost").unwrap();
    TlsConnector::from(config).connect(name, stream).await
}

#[tokio::test]
async fn http1_and_http2_are_negotiated_by_alpn() {
    let tls_server = TlsServer::start().await;
    let stream = tls_server
        .open(tls_server.client_config(b"http/1.1", None))
        .await;
    let stream = stream.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
    let mut connection = RawConnection::new(stream);
    for n in 1..=3 {
        let key = "k".repeat(n);
        let request = bodiless(&format!("GET /v1/check/free?key={key}"), &[]);
        assert_eq!(connection.request(&request).await.json()["limit"], n);
    }
    let stream = tls_server
        .open(tls_server.client_config(b"h2", None))
        .await
        .unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    assert_multiplexing(&tls_server.server, RawConnection::new(stream)).await;
    let unsupported = tls_server
        .open(tls_server.client_config(b"spdy/3", None))
        .await;
    assert!(unsupported.is_err(), "other protocols are refused");
}

#[tokio::test]
async fn the_key_exchange_is_post_quantum() {
    let tls_server = TlsServer::start().await;
    let config = tls_server.client_config(b"http/1.1", None);
    let stream = tls_server.open(config).await.unwrap();
    let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
}

/// A tonic connector that uses TLS.
#[derive(Clone)]
struct TlsDialer(SocketAddr, Arc<ClientConfig>);

impl tower_service::Service<Uri> for TlsDialer {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = std::io::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Self(address, config) = self.clone();
        Box::pin(async move { open(address, config).await.map(TokioIo::new) })
    }
}

#[tokio::test]
async fn grpc_works_over_tls() {
    let tls_server = TlsServer::start().await;
    let dialer = TlsDialer(
        tls_server.server.address,
        Arc::new(tls_server.client_config(b"h2", None)),
    );
    let endpoint = Endpoint::from_static("http://localhost");
    let channel: Channel = endpoint.connect_with_connector(dialer).await.unwrap();
    let request = HealthCheckRequest {
        service: String::new(),
    };
    let response = HealthClient::new(channel).check(request).await.unwrap();
    let status = response.into_inner().status();
    assert!(
        [ServingStatus::Serving, ServingStatus::NotServing].contains(&status),
        "{status:?}"
    );
}

#[tokio::test]
async fn failed_handshakes_are_closed_and_counted() {
    let tls_server = TlsServer::start().await;
    let mut plaintext = tls_server.server.connect().await;
    plaintext
        .send(bodiless("GET /healthz", &[]).as_bytes())
        .await;
    let received = plaintext.closed().await;
    assert!(!received.starts_with(b"HTTP"), "{received:?}");
    tls_server.wait_for_failed_handshakes(1.0).await;
    let other = CertificateAuthority::create("other").unwrap();
    let refused = tls_server.open(client_config(&other, b"h2", None)).await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("UnknownIssuer"), "{refused}");
    tls_server.wait_for_failed_handshakes(2.0).await;
}

#[tokio::test]
async fn client_certificate_is_enforced_if_a_client_ca_is_set() {
    let tls_server = TlsServer::with(HttpLimits::default(), true).await;
    let other = CertificateAuthority::create("other").unwrap();
    let authority = &tls_server.authority;
    for (version, client_ca, is_accepted) in [
        (&TLS13, None, false),
        (&TLS13, Some(&other), false),
        (&TLS13, Some(authority), true),
        (&TLS12, None, false),
        (&TLS12, Some(&other), false),
        (&TLS12, Some(authority), true),
    ] {
        let config = versioned_client_config(authority, b"http/1.1", client_ca, &[version]);
        // In TLS 1.3 the client completes its handshake before the server verifies its certificate.
        let response = match tls_server.open(config).await {
            Ok(mut stream) => {
                let request = bodiless("GET /healthz", &[]);
                stream.write_all(request.as_bytes()).await.ok();
                RawConnection::new(stream).reply(false).await
            }
            Err(_) => None,
        };
        assert_eq!(response.is_some(), is_accepted);
    }
}

#[tokio::test]
async fn slow_handshake_affects_only_its_own_connection() {
    let limits = HttpLimits {
        handshake_timeout: Duration::from_millis(50),
        ..HttpLimits::default()
    };
    let tls_server = TlsServer::with(limits, false).await;
    let silent = tls_server.server.connect().await;
    let mut half = tls_server.server.connect().await;
    // The first bytes of a 512-byte record.
    half.send(&[22, 3, 1, 2, 0, 1]).await;
    let mut connection = tls_server.connect_http1().await;
    assert_eq!(
        connection
            .request(&bodiless("GET /healthz", &[]))
            .await
            .status,
        200
    );
    for connection in [silent, half] {
        assert_eq!(connection.closed().await, b"");
    }
    // An established connection is unaffected.
    assert_eq!(
        connection
            .request(&bodiless("GET /healthz", &[]))
            .await
            .status,
        200
    );
    tls_server.wait_for_failed_handshakes(2.0).await;
}

#[tokio::test]
async fn shutdown_does_not_wait_for_handshakes() {
    let tls_server = TlsServer::start().await;
    let silent = tls_server.server.connect().await;
    let mut connection = tls_server.connect_http1().await;
    assert_eq!(
        connection
            .request(&bodiless("GET /healthz", &[]))
            .await
            .status,
        200
    );
    tls_server.server.dispatcher.lifecycle().shutdown(LONG);
    assert_eq!(silent.closed().await, b"");
    assert_eq!(connection.closed().await, b"");
    tls_server.server.running.await.unwrap();
}

#[tokio::test]
async fn reloaded_certificate_applies_to_new_connections() {
    let tls_server = TlsServer::start().await;
    let mut before = tls_server.connect_http1().await;
    let newer = CertificateAuthority::create("newer").unwrap();
    write_certificate(&newer, tls_server.dir.path());
    let known = tls_server
        .open(tls_server.client_config(b"http/1.1", None))
        .await;
    known.expect("the certificate changes only on reload");
    tls_server.tls.reload().unwrap();
    let refused = tls_server
        .open(tls_server.client_config(b"http/1.1", None))
        .await;
    refused.expect_err("the old certificate is no longer served");
    let now = tls_server
        .open(client_config(&newer, b"http/1.1", None))
        .await;
    let mut now = RawConnection::new(now.unwrap());
    for connection in [&mut before, &mut now] {
        assert_eq!(
            connection
                .request(&bodiless("GET /healthz", &[]))
                .await
                .status,
            200
        );
    }
}

#[tokio::test]
async fn the_redis_port_can_use_the_certificate_and_the_client_ca() {
    let dir = tempfile::TempDir::new().unwrap();
    let authority = CertificateAuthority::create("web").unwrap();
    write_certificate(&authority, dir.path());
    let policies = PolicyFile::parse("limits.toml", "policy.api.limit = '1/day'").unwrap();
    let server = testing::Server::start_with(&policies.value, |options| {
        options.http.tls_cert = Some(dir.path().join("own.pem"));
        options.http.tls_key = Some(dir.path().join("own.key"));
        options.http.tls_client_ca = Some(dir.path().join("ca.pem"));
        options.resp.listen = Some(([127, 0, 0, 1], 0).into());
        options.resp.tls = true;
    });
    let server = server.unwrap();
    let address = server.node().resp_address().unwrap();
    let is_served = async |stream: &mut dyn Transport| {
        let mut reply = [0; 5];
        drop(stream.write_all(b"PING\r\n").await);
        stream.read_exact(&mut reply).await.is_ok() && &reply == b"+PONG"
    };

    assert!(!is_served(&mut TcpStream::connect(address).await.unwrap()).await);
    for client_ca in [None, Some(&authority)] {
        let mut config = client_config(&authority, b"", client_ca);
        config.alpn_protocols.clear();
        let mut stream = open(address, Arc::new(config)).await.unwrap();
        assert_eq!(is_served(&mut stream).await, client_ca.is_some());
    }
}
