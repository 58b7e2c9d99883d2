//! HTTPS and client certificates.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use distributed_rate_limiter::Role;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::certs::IssuedCert;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

use crate::support::http::get;
use crate::support::{Node, Sandbox, eventually, field};

const POLICY: &str = "[policy.api]\nlimit = \"5/hour\"\n";

/// Creates a CA and writes a server certificate from it to `dir`.
fn write_certificate(dir: &Path, authority: &str) -> CertificateAuthority {
    let authority = CertificateAuthority::create(authority).unwrap();
    let own = authority.issue(Role::Node, "web", &["localhost".into()]);
    let own = own.unwrap();
    std::fs::write(dir.join("own.pem"), own.cert_pem()).unwrap();
    std::fs::write(dir.join("own.key"), own.key_pem()).unwrap();
    authority
}

/// Starts a node with the certificate in `dir`, and returns it with its HTTPS address.
fn start(sandbox: &Sandbox, dir: &Path, more: &[&str]) -> (Node, SocketAddr) {
    let mut command = sandbox.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    command.args(["--http", "127.0.0.1:0", "--http-cert"]);
    command.arg(dir.join("own.pem")).arg("--http-key");
    command.arg(dir.join("own.key")).args(more);
    let node = Node::start(command);
    let line = node.log().wait_for("serving HTTP").unwrap();
    let address = field(&line, "address").parse().unwrap();
    (node, address)
}

/// Sends a `GET` over TLS, trusting `authority`, and returns the response.
fn https_get(
    address: SocketAddr,
    authority: &CertificateAuthority,
    path: &str,
) -> Result<String, String> {
    https_get_as(None, address, authority, path)
}

/// Like [`https_get`], with a client certificate from `client_ca` if that is given.
fn https_get_as(
    client_ca: Option<&CertificateAuthority>,
    address: SocketAddr,
    authority: &CertificateAuthority,
    path: &str,
) -> Result<String, String> {
    let issued = client_ca.map(|ca| ca.issue(Role::Client, "web", &[]).unwrap());
    let mut stream = open(issued.as_ref(), address, authority);
    let request = format!("GET {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n");
    let written = stream.write_all(request.as_bytes());
    written.map_err(|error| error.to_string())?;
    let mut response = String::new();
    stream
        .read_to_string(&mut response)
        .map_err(|e| e.to_string())?;
    Ok(response)
}

/// Opens a TLS connection, with the client certificate `issued` if that is given.
fn open(
    issued: Option<&IssuedCert>,
    address: SocketAddr,
    authority: &CertificateAuthority,
) -> StreamOwned<ClientConnection, TcpStream> {
    let mut roots = RootCertStore::empty();
    let root = CertificateDer::from_pem_slice(authority.cert_pem().as_bytes()).unwrap();
    roots.add(root).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match issued {
        None => config.with_no_client_auth(),
        Some(issued) => {
            let cert = CertificateDer::from_pem_slice(issued.cert_pem().as_bytes()).unwrap();
            let key = PrivateKeyDer::from_pem_slice(issued.key_pem().as_bytes()).unwrap();
            config.with_client_auth_cert(vec![cert], key).unwrap()
        }
    };
    let name = ServerName::try_from("localhost").unwrap();
    let session = ClientConnection::new(Arc::new(config), name).unwrap();
    StreamOwned::new(session, TcpStream::connect(address).unwrap())
}

#[test]
fn https_serves_checks_and_sighup_reloads_the_certificate() {
    let sandbox = Sandbox::new(POLICY);
    let dir = TempDir::new().unwrap();
    let first = write_certificate(dir.path(), "first");
    let (mut node, address) = start(&sandbox, dir.path(), &[]);
    for (key, status) in [("a&cost=5", 200), ("a", 429), ("b", 200)] {
        let response = https_get(address, &first, &format!("/v1/check/api?key={key}")).unwrap();
        let expected = format!("HTTP/1.1 {status} ");
        assert!(response.starts_with(&expected), "{response}");
    }
    // Plain HTTP gets no response.
    let mut clear = TcpStream::connect(address).unwrap();
    clear.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").unwrap();
    let mut response = Vec::new();
    clear.read_to_end(&mut response).ok();
    assert!(!response.starts_with(b"HTTP"), "{response:?}");

    let second = write_certificate(dir.path(), "second");
    let mut log_len = node.log().len();
    node.signal("HUP");
    let line = node.log().wait_for_after(log_len, "reloaded the");
    line.expect("the certificate is read again");
    let response = https_get(address, &first, "/healthz").unwrap_err();
    assert!(response.contains("UnknownIssuer"), "{response}");
    assert!(
        https_get(address, &second, "/healthz")
            .unwrap()
            .contains(" 200 ")
    );

    std::fs::write(dir.path().join("own.key"), "none").unwrap();
    log_len = node.log().len();
    node.signal("HUP");
    let line = node
        .log()
        .wait_for_after(log_len, "keeping the old one")
        .unwrap();
    assert!(line.contains("there is no private key in"), "{line}");
    assert!(line.contains("own.key"), "{line}");
    assert!(
        https_get(address, &second, "/healthz")
            .unwrap()
            .contains(" 200 ")
    );
    node.stop();
}

#[test]
fn only_clients_with_a_certificate_from_the_configured_ca_are_accepted() {
    let sandbox = Sandbox::new(POLICY);
    let dir = TempDir::new().unwrap();
    let web = write_certificate(dir.path(), "web");
    let clients = CertificateAuthority::create("clients").unwrap();
    let file = dir.path().join("clients.pem");
    std::fs::write(&file, clients.cert_pem()).unwrap();
    let file = file.display().to_string();
    let (mut node, address) = start(
        &sandbox,
        dir.path(),
        &["--http-client-ca", &file, "--probes", "127.0.0.1:0"],
    );
    for path in ["/v1/check/api?key=a", "/healthz"] {
        for untrusted in [None, Some(&web)] {
            let refused = https_get_as(untrusted, address, &web, path);
            assert!(refused.is_err(), "{path}: {refused:?}");
        }
        let response = https_get_as(Some(&clients), address, &web, path).unwrap();
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    }
    let line = node.log().wait_for("serving probes").unwrap();
    let probes = field(&line, "address").parse().unwrap();
    for path in ["/healthz", "/metrics"] {
        assert_eq!(get(probes, path, &[]).status, 200, "without a certificate");
    }
    node.stop();
}

#[test]
fn failed_handshakes_are_a_throttled_warning_with_the_cause() {
    let sandbox = Sandbox::new(POLICY);
    let dir = TempDir::new().unwrap();
    write_certificate(dir.path(), "web");
    let (mut node, address) = start(&sandbox, dir.path(), &[]);
    // A TCP health check is no failure, and must not use up the warning.
    drop(TcpStream::connect(address).unwrap());
    let other = CertificateAuthority::create("other").unwrap();
    for _ in 0..20 {
        https_get(address, &other, "/healthz").unwrap_err();
    }
    let line = node.log().wait_for("TLS handshake failed").unwrap();
    assert!(
        line.contains("WARN") && line.contains("UnknownCA"),
        "{line}"
    );
    node.stop();
    let warnings = node
        .log()
        .wait_for_end()
        .matches("TLS handshake failed")
        .count();
    assert!(warnings < 10, "{warnings}");
}

#[test]
fn unusable_tls_files_prevent_the_start_and_are_named() {
    let sandbox = Sandbox::new(POLICY);
    let dir = TempDir::new().unwrap();
    write_certificate(dir.path(), "web");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let cert = path("own.pem");
    let key = path("own.key");
    let missing = path("missing");
    for (arguments, expected) in [
        (
            &["--http-cert", &missing, "--http-key", &key][..],
            "missing; check that",
        ),
        (
            &["--http-cert", &key, "--http-key", &key],
            "no certificate in",
        ),
        (
            &["--http-cert", &cert, "--http-key", &cert],
            "no private key in",
        ),
        (&["--http-cert", &cert], "`tls_cert` requires `tls_key`"),
        (&["--http-key", &key], "`tls_key` requires `tls_cert`"),
        (&["--http-client-ca", &cert], "`tls_client_ca` requires"),
    ] {
        let mut command = sandbox.command(SocketAddr::from(([127, 0, 0, 1], 0)));
        command.args(["--http", "127.0.0.1:0"]).args(arguments);
        let ended = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert!(!ended.status.success(), "{stderr}");
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
    }
}

#[test]
fn a_revoked_client_loses_its_https_and_redis_connections() {
    let sandbox = Sandbox::new(POLICY);
    sandbox.write_settings("log.format = 'json'\n[resp]\nlisten = '127.0.0.1:0'\ntls = true\n");
    let dir = TempDir::new().unwrap();
    let authority = write_certificate(dir.path(), "web");
    let ca_file = dir.path().join("ca.pem");
    std::fs::write(&ca_file, authority.cert_pem()).unwrap();
    let (node, https) = start(
        &sandbox,
        dir.path(),
        &["--http-client-ca", ca_file.to_str().unwrap()],
    );
    let line = node.log().wait_for("serving the Redis protocol").unwrap();
    let redis = field(&line, "address").parse().unwrap();

    for (address, request) in [
        (https, "GET /healthz HTTP/1.1\r\nHost: h\r\n\r\n"),
        (redis, "PING\r\n"),
    ] {
        let is_served = |stream: &mut StreamOwned<ClientConnection, TcpStream>| {
            stream.write_all(request.as_bytes()).is_ok()
                && matches!(stream.read(&mut [0; 4096]), Ok(1..))
        };
        let issued = authority.issue(Role::Client, "web", &[]).unwrap();
        let mut stream = open(Some(&issued), address, &authority);
        assert!(is_served(&mut stream));

        let file = dir.path().join("client.pem");
        std::fs::write(&file, issued.cert_pem()).unwrap();
        authority.revoke(&[file], sandbox.certs()).unwrap();
        node.signal("HUP");
        eventually("the connection is closed", || !is_served(&mut stream));
        assert!(!is_served(&mut open(Some(&issued), address, &authority)));
    }
}
