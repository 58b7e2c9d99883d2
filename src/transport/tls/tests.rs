//! Handshakes over loopback, and loading of credentials.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Connection, Endpoint, ServerConfig};
use ratelimit_core::api::CertError;
use ratelimit_core::protocol::hello::{ALPN_ADMIN, ALPN_CLIENT, ALPN_PEER};
use ratelimit_core::types::Role;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::{
    Alpn, ClientAuth, Credentials, RemoteIdentity, certificate_name, client_tls, is_valid_for,
    server_tls,
};
use crate::atomic_file::IfExists;
use crate::certs::CertificateAuthority;
use crate::endpoint::{ServerEndpointConfig, UdpOptions, bind, client_config, client_endpoint};

fn credentials(ca: &CertificateAuthority, role: Role) -> Credentials {
    let issued = ca.issue(role, "someone", &[]).unwrap();
    ca.credentials(&issued).unwrap()
}

/// A node's endpoint on a free port.
fn node(credentials: &Credentials, client_auth: ClientAuth) -> Endpoint {
    let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
    let config =
        ServerEndpointConfig::new(credentials, client_auth, UdpOptions::default()).unwrap();
    config.endpoint(socket).unwrap()
}

/// Returns the server's and the client's end of a new connection, or the error. A client learns
/// only after its own handshake that its certificate was rejected.
async fn connect(
    node: &Endpoint,
    config: ClientConfig,
) -> Result<(Connection, Connection), String> {
    let client = client_endpoint(node.local_addr().unwrap()).unwrap();
    let connecting = client
        .connect_with(config, node.local_addr().unwrap(), "localhost")
        .unwrap();
    let server_end = async { node.accept().await.unwrap().await };
    let (server_end, client_end) = tokio::join!(server_end, connecting);
    match (server_end, client_end) {
        (Ok(server_end), Ok(client_end)) => Ok((server_end, client_end)),
        (Err(error), Ok(client_end)) => Err(format!("{}; {error}", client_end.closed().await)),
        (_, Err(error)) => Err(error.to_string()),
    }
}

#[tokio::test]
async fn the_handshake_tells_the_protocol_the_role_and_the_name() {
    let ca = CertificateAuthority::create("test").unwrap();
    let node = node(&credentials(&ca, Role::Node), ClientAuth::Optional);
    let cases = [
        (ALPN_CLIENT, None, Alpn::Client),
        (ALPN_CLIENT, Some(Role::Client), Alpn::Client),
        (ALPN_ADMIN, Some(Role::Admin), Alpn::Admin),
        (ALPN_PEER, Some(Role::Node), Alpn::Peer),
    ];
    for (alpn, role, expected) in cases {
        let credentials = match role {
            Some(role) => credentials(&ca, role),
            None => ca.anonymous_credentials().unwrap(),
        };
        let config = client_config(&credentials, alpn, UdpOptions::default()).unwrap();
        let (server_end, _client_end) = connect(&node, config).await.unwrap();
        let negotiated = Alpn::of(&server_end).unwrap();
        let remote = RemoteIdentity::of(&server_end);
        assert_eq!(
            remote,
            role.map_or(RemoteIdentity::Anonymous, RemoteIdentity::Authenticated)
        );
        assert_eq!(negotiated, expected);
        let name = role.map(|_| "someone".to_owned());
        assert_eq!(certificate_name(&server_end), name);
    }
}

#[tokio::test]
async fn untrusted_clients_fail_the_handshake() {
    let ca = CertificateAuthority::create("test").unwrap();
    let foreign_ca = CertificateAuthority::create("test").unwrap();
    let node = node(&credentials(&ca, Role::Node), ClientAuth::Required);
    let client = credentials(&ca, Role::Client);
    let foreign_client = credentials(&foreign_ca, Role::Client);
    let mixed = foreign_client.clone().with_roots(client.roots());
    let cases = [
        (
            "without a certificate",
            ca.anonymous_credentials().unwrap(),
            ALPN_CLIENT,
        ),
        ("with a certificate from another CA", mixed, ALPN_CLIENT),
        ("that trusts another CA", foreign_client, ALPN_CLIENT),
        ("with another protocol", client.clone(), b"h3".as_slice()),
    ];
    for (description, credentials, alpn) in cases {
        let config = client_config(&credentials, alpn, UdpOptions::default()).unwrap();
        let outcome = connect(&node, config).await;
        assert!(outcome.is_err(), "a client {description} connected");
    }
    let config = client_config(&client, ALPN_CLIENT, UdpOptions::default()).unwrap();
    assert!(connect(&node, config).await.is_ok());
}

#[tokio::test]
async fn a_client_accepts_only_node_certificates() {
    let ca = CertificateAuthority::create("test").unwrap();
    for role in Role::ALL {
        let own = credentials(&ca, role);
        let tls = server_tls(&own, ClientAuth::Optional);
        assert_eq!(tls.is_ok(), role == Role::Node);
    }
    // A trusted server certificate without the node role.
    let tls = {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        let cert = params.self_signed(&key).unwrap();
        let own = credentials(&ca, Role::Node);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(cert.der().clone()).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let provider = super::crypto::provider();
        let key = rustls::sign::CertifiedKey::from_der(vec![cert.der().clone()], key, &provider);
        own.identity().unwrap().replace(Arc::new(key.unwrap()));
        let server = server_tls(&own, ClientAuth::Optional).unwrap();
        let client = ca.anonymous_credentials().unwrap();
        (server, client.with_roots(Arc::new(roots)))
    };
    let server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls.0).unwrap()));
    let node = Endpoint::server(server, "127.0.0.1:0".parse().unwrap()).unwrap();
    let config = client_config(&tls.1, ALPN_CLIENT, UdpOptions::default()).unwrap();
    let error = connect(&node, config).await.unwrap_err();
    assert!(error.contains("NotANode"), "{error}");
}

/// Connects twice with a client that supports 0-RTT. Returns whether the second attempt could use
/// it.
async fn early_data_is_possible(server: rustls::ServerConfig, credentials: &Credentials) -> bool {
    let server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server).unwrap()));
    let node = Endpoint::server(server, "127.0.0.1:0".parse().unwrap()).unwrap();
    let mut eager = client_tls(credentials, ALPN_CLIENT).unwrap();
    eager.enable_early_data = true;
    eager.resumption = rustls::client::Resumption::in_memory_sessions(8);
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(eager).unwrap()));
    let (server_end, client_end) = connect(&node, config.clone()).await.unwrap();
    // Exchange a byte, to be sure that any session tickets have arrived.
    let (mut send, _) = server_end.open_bi().await.unwrap();
    send.write_all(b"x").await.unwrap();
    let (_, mut receive) = client_end.accept_bi().await.unwrap();
    receive.read_exact(&mut [0]).await.unwrap();
    let client = client_endpoint(node.local_addr().unwrap()).unwrap();
    let second = client.connect_with(config, node.local_addr().unwrap(), "localhost");
    second.unwrap().into_0rtt().is_ok()
}

#[tokio::test]
async fn early_data_is_off_on_both_ends() {
    let ca = CertificateAuthority::create("test").unwrap();
    let client = credentials(&ca, Role::Client);
    let config = server_tls(&credentials(&ca, Role::Node), ClientAuth::Required).unwrap();
    assert_eq!(config.max_early_data_size, 0);
    assert!(!client_tls(&client, ALPN_CLIENT).unwrap().enable_early_data);

    // As a control, the same client can use 0-RTT with a server that allows it.
    let mut permissive = config.clone();
    permissive.max_early_data_size = u32::MAX;
    permissive.send_tls13_tickets = 2;
    permissive.session_storage = rustls::server::ServerSessionMemoryCache::new(8);
    assert!(early_data_is_possible(permissive, &client).await);
    assert!(!early_data_is_possible(config, &client).await);
}

#[test]
fn a_certificate_is_valid_for_its_hosts_and_loopback() {
    let ca = CertificateAuthority::create("test").unwrap();
    let hosts = ["limits.example".to_owned(), "10.0.0.7".to_owned()];
    let issued = ca.issue(Role::Node, "n", &hosts).unwrap();
    let own = ca.credentials(&issued).unwrap();
    for host in ["limits.example", "10.0.0.7", "127.0.0.1", "::1"] {
        assert!(is_valid_for(&own, host), "{host}");
    }
    for host in ["other.example", "10.0.0.8", "", "no host"] {
        assert!(!is_valid_for(&own, host), "{host}");
    }
}

#[test]
fn saved_certificates_can_be_loaded_as_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("not/yet/created");
    CertificateAuthority::create("test")
        .unwrap()
        .save(&dir, IfExists::Refuse)
        .unwrap();
    let ca = CertificateAuthority::load(&dir).unwrap();
    for role in Role::ALL {
        let error = Credentials::load(&dir, role).unwrap_err();
        assert!(matches!(error, CertError::Missing { .. }), "{error}");
        assert!(
            error.to_string().contains(&format!("certs {role}")),
            "{error}"
        );

        let issued = ca.issue(role, "me", &["example.org".to_owned()]).unwrap();
        let paths = issued.save(&dir, IfExists::Refuse).unwrap();
        assert_eq!(Credentials::load(&dir, role).unwrap().role(), Some(role));

        let error = issued.save(&dir, IfExists::Refuse).unwrap_err();
        assert!(matches!(error, CertError::Exists { .. }), "{error}");
        issued.save(&dir, IfExists::Replace).unwrap();
        #[cfg(unix)]
        for path in paths {
            use std::os::unix::fs::PermissionsExt as _;
            let mode = std::fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            if path.extension().unwrap() == "key" {
                assert_eq!(mode, 0o600, "{}", path.display());
            }
        }
    }
    assert_eq!(Credentials::load_anonymous(&dir).unwrap().role(), None);
}

#[test]
fn overlong_names_and_control_characters_are_rejected() {
    let ca = CertificateAuthority::create("test").unwrap();
    for role in Role::ALL {
        let longest = "n".repeat(64);
        ca.issue(role, &longest, &[]).unwrap();
        for name in [format!("{longest}n"), "a\nb".to_owned()] {
            let error = ca.issue(role, &name, &[]).unwrap_err();
            assert!(error.to_string().contains("at most 64 bytes"), "{error}");
        }
    }
}

#[test]
fn load_errors_name_the_file() {
    type Corrupt = fn(&std::path::Path, &CertificateAuthority);
    let cases: &[(&str, &str, Corrupt)] = &[
        ("node.pem", "does not exist", |dir, _| {
            std::fs::remove_file(dir.join("node.pem")).unwrap();
        }),
        ("node.key", "does not exist", |dir, _| {
            std::fs::remove_file(dir.join("node.key")).unwrap();
        }),
        ("node.pem", "no valid certificate", |dir, _| {
            std::fs::write(dir.join("node.pem"), "not PEM").unwrap();
        }),
        ("node.key", "no valid private key", |dir, _| {
            std::fs::write(dir.join("node.key"), b"\xff").unwrap();
        }),
        ("ca.pem", "no valid certificate", |dir, _| {
            std::fs::write(dir.join("ca.pem"), "").unwrap();
        }),
        ("node.pem", "not signed by", |dir, _| {
            let other = CertificateAuthority::create("test").unwrap();
            let issued = other.issue(Role::Node, "n", &[]).unwrap();
            issued.save(dir, IfExists::Replace).unwrap();
        }),
        ("node.pem", "does not match its private key", |dir, ca| {
            let issued = ca.issue(Role::Node, "n", &[]).unwrap();
            std::fs::write(dir.join("node.key"), issued.key_pem()).unwrap();
        }),
        ("node.pem", "role `node`", |dir, ca| {
            let issued = ca.issue(Role::Client, "n", &[]).unwrap();
            std::fs::write(dir.join("node.pem"), issued.cert_pem()).unwrap();
        }),
        ("node.pem", "name has more than 64 bytes", |dir, ca| {
            let issued_at = Duration::from_secs(UnixTime::now().as_secs());
            let name = "n".repeat(65);
            let issued = ca.issue_at(issued_at, Role::Node, &name, &[]).unwrap();
            issued.save(dir, IfExists::Replace).unwrap();
        }),
        ("node.pem", "has expired", |dir, ca| {
            let issued_at = Duration::from_secs(1_000_000_000);
            let issued = ca.issue_at(issued_at, Role::Node, "n", &[]).unwrap();
            issued.save(dir, IfExists::Replace).unwrap();
        }),
        ("node.pem", "not valid yet", |dir, ca| {
            let issued_at = Duration::from_secs(4_000_000_000);
            let issued = ca.issue_at(issued_at, Role::Node, "n", &[]).unwrap();
            issued.save(dir, IfExists::Replace).unwrap();
        }),
    ];
    for (file, expected, corrupt) in cases {
        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::create("test").unwrap();
        ca.save(dir.path(), IfExists::Refuse).unwrap();
        let issued = ca.issue(Role::Node, "n", &[]).unwrap();
        issued.save(dir.path(), IfExists::Refuse).unwrap();
        corrupt(dir.path(), &ca);
        let error = Credentials::load(dir.path(), Role::Node).unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains(expected) && text.contains(file),
            "{expected}: {text}"
        );
    }
}

/// The certificate that the other end of `connection` presented.
fn remote_cert(connection: &Connection) -> CertificateDer<'static> {
    let identity = connection.peer_identity().unwrap();
    let chain = identity.downcast_ref::<Vec<CertificateDer<'static>>>();
    chain.unwrap()[0].clone()
}

#[tokio::test]
async fn a_reloaded_certificate_applies_to_new_connections_and_leaves_old_ones_open() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::create("test").unwrap();
    ca.save(dir.path(), IfExists::Refuse).unwrap();
    let issue = |ca: &CertificateAuthority, name: &str| {
        let issued = ca.issue(Role::Node, name, &[]).unwrap();
        issued.save(dir.path(), IfExists::Replace).unwrap();
    };
    issue(&ca, "n");
    let own = Credentials::load(dir.path(), Role::Node).unwrap();
    let node = node(&own, ClientAuth::Required);
    let config = client_config(&own, ALPN_PEER, UdpOptions::default()).unwrap();
    let before = connect(&node, config.clone()).await.unwrap();
    issue(&ca, "n");
    assert!(own.clone().reload().unwrap());
    assert!(
        !own.reload().unwrap(),
        "the certificate has not changed again"
    );
    let after = connect(&node, config.clone()).await.unwrap();
    assert_ne!(remote_cert(&before.0), remote_cert(&after.0));
    assert_ne!(remote_cert(&before.1), remote_cert(&after.1));
    let (mut send, _) = before.1.open_bi().await.unwrap();
    send.write_all(b"x").await.unwrap();
    before.0.accept_bi().await.unwrap();

    // A rejected reload keeps the old certificate.
    let other = CertificateAuthority::create("test").unwrap();
    issue(&ca, "m");
    let renamed = own.reload().unwrap_err().to_string();
    assert!(renamed.contains("issue one with the name `n`"), "{renamed}");
    issue(&other, "n");
    let foreign = own.reload().unwrap_err().to_string();
    assert!(foreign.contains("not signed by the ca.pem"), "{foreign}");
    other.save(dir.path(), IfExists::Replace).unwrap();
    let ca_changed = own.reload().unwrap_err().to_string();
    assert!(ca_changed.contains("restart to trust it"), "{ca_changed}");
    let after_failures = connect(&node, config).await.unwrap();
    assert_eq!(remote_cert(&after.0), remote_cert(&after_failures.0));
    assert_eq!(remote_cert(&after.1), remote_cert(&after_failures.1));
    let in_memory = credentials(&ca, Role::Node);
    assert!(
        !in_memory.reload().unwrap(),
        "in-memory credentials cannot change"
    );
}

#[tokio::test]
async fn trusting_two_cas_allows_rotating_from_one_to_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = [(); 2].map(|()| CertificateAuthority::create("test").unwrap());
    let both = format!("{}{}", old.cert_pem(), new.cert_pem());
    std::fs::write(dir.path().join("ca.pem"), both).unwrap();
    let issue = |ca: &CertificateAuthority| {
        let issued = ca.issue(Role::Node, "n", &[]).unwrap();
        issued.save(dir.path(), IfExists::Replace).unwrap();
        Credentials::load(dir.path(), Role::Node).unwrap()
    };
    let own = issue(&old);
    let node = node(&own, ClientAuth::Required);
    let other = issue(&new);
    for _ in 0..2 {
        let config = client_config(&other, ALPN_PEER, UdpOptions::default()).unwrap();
        connect(&node, config).await.unwrap();
        own.reload().unwrap();
    }
}
