//! Who gets through a handshake, over real connections on loopback.
#![cfg(feature = "server")]

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Connection, Endpoint, ServerConfig};
use rustls::pki_types::{CertificateDer, UnixTime};

use super::{
    Alpn, ClientAuth, Credentials, RemoteIdentity, certificate_name, client_tls, server_tls,
};
use crate::protocol::hello::{ALPN_ADMIN, ALPN_CLIENT, ALPN_PEER};
use crate::transport::certs::{CertificateAuthority, IfExists};
use crate::transport::endpoint::{ServerEndpointConfig, bind, client_config, client_endpoint};
use crate::transport::{CertError, Role};

fn credentials(authority: &CertificateAuthority, role: Role) -> Credentials {
    let issued = authority.issue(role, "someone", &[]).unwrap();
    Credentials::issued(authority, &issued).unwrap()
}

/// A node, and a task that accepts whoever comes.
fn node(credentials: &Credentials, client_auth: ClientAuth) -> Endpoint {
    let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
    let setup = ServerEndpointConfig::new(credentials, client_auth).unwrap();
    setup.endpoint(socket).unwrap()
}

/// Both ends of a connection, or what the client was told: a client learns only after its own
/// handshake that its certificate was refused.
async fn connect(
    node: &Endpoint,
    config: ClientConfig,
) -> Result<(Connection, Connection), String> {
    let client = client_endpoint(node.local_addr().unwrap()).unwrap();
    let connecting = client
        .connect_with(config, node.local_addr().unwrap(), "localhost")
        .unwrap();
    let theirs = async { node.accept().await.unwrap().await };
    let (theirs, ours) = tokio::join!(theirs, connecting);
    match (theirs, ours) {
        (Ok(theirs), Ok(ours)) => Ok((theirs, ours)),
        (Err(error), Ok(ours)) => Err(format!("{}; {error}", ours.closed().await)),
        (_, Err(error)) => Err(error.to_string()),
    }
}

#[tokio::test]
async fn each_alpn_admits_the_roles_it_is_for() {
    let authority = CertificateAuthority::create("test").unwrap();
    let node = node(&credentials(&authority, Role::Node), ClientAuth::Optional);
    let cases = [
        (ALPN_CLIENT, None, true),
        (ALPN_CLIENT, Some(Role::Node), true),
        (ALPN_CLIENT, Some(Role::Client), true),
        (ALPN_CLIENT, Some(Role::Admin), true),
        (ALPN_ADMIN, None, false),
        (ALPN_ADMIN, Some(Role::Node), false),
        (ALPN_ADMIN, Some(Role::Client), false),
        (ALPN_ADMIN, Some(Role::Admin), true),
        (ALPN_PEER, None, false),
        (ALPN_PEER, Some(Role::Node), true),
        (ALPN_PEER, Some(Role::Client), false),
        (ALPN_PEER, Some(Role::Admin), false),
    ];
    for (alpn, role, expected) in cases {
        let credentials = match role {
            Some(role) => credentials(&authority, role),
            None => Credentials::anonymous(&authority).unwrap(),
        };
        let config = client_config(&credentials, alpn).unwrap();
        let (theirs, _ours) = connect(&node, config).await.unwrap();
        let (spoken, remote) = (Alpn::of(&theirs).unwrap(), RemoteIdentity::of(&theirs));
        assert_eq!(
            remote,
            role.map_or(RemoteIdentity::Anonymous, RemoteIdentity::Authenticated)
        );
        assert_eq!(spoken.allows(remote), expected, "{spoken:?} {remote:?}");
        assert!(!spoken.allows(RemoteIdentity::WithoutRole));
        let name = role.map(|_| "someone".to_owned());
        assert_eq!(certificate_name(&theirs), name);
    }
}

#[tokio::test]
async fn strangers_do_not_get_through_the_handshake() {
    let authority = CertificateAuthority::create("test").unwrap();
    let stranger = CertificateAuthority::create("test").unwrap();
    let node = node(&credentials(&authority, Role::Node), ClientAuth::Required);
    let client = credentials(&authority, Role::Client);
    let of_stranger = credentials(&stranger, Role::Client);
    let mut mixed = client.clone();
    mixed.identity.clone_from(&of_stranger.identity);
    let cases = [
        (
            "without a certificate",
            Credentials::anonymous(&authority).unwrap(),
            ALPN_CLIENT,
        ),
        ("of another authority", mixed, ALPN_CLIENT),
        ("who trusts another authority", of_stranger, ALPN_CLIENT),
        ("with another protocol", client.clone(), b"h3".as_slice()),
    ];
    for (who, credentials, alpn) in cases {
        let config = client_config(&credentials, alpn).unwrap();
        let outcome = connect(&node, config).await;
        assert!(outcome.is_err(), "a client {who} got in");
    }
    let config = client_config(&client, ALPN_CLIENT).unwrap();
    assert!(connect(&node, config).await.is_ok());
}

#[tokio::test]
async fn a_client_talks_to_nodes_only() {
    let authority = CertificateAuthority::create("test").unwrap();
    for role in Role::ALL {
        let own = credentials(&authority, role);
        let tls = server_tls(&own, ClientAuth::Optional);
        assert_eq!(tls.is_ok(), role == Role::Node);
    }
    // A certificate that may authenticate a server but names no node.
    let tls = {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        let cert = params.self_signed(&key).unwrap();
        let own = credentials(&authority, Role::Node);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(cert.der().clone()).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let provider = super::credentials::provider();
        let key = rustls::sign::CertifiedKey::from_der(vec![cert.der().clone()], key, &provider);
        let identity = own.identity.as_ref().unwrap();
        identity.key.renew(Arc::new(key.unwrap()));
        let server = server_tls(&own, ClientAuth::Optional).unwrap();
        let mut client = Credentials::anonymous(&authority).unwrap();
        client.roots = Arc::new(roots);
        (server, client)
    };
    let server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls.0).unwrap()));
    let node = Endpoint::server(server, "127.0.0.1:0".parse().unwrap()).unwrap();
    let config = client_config(&tls.1, ALPN_CLIENT).unwrap();
    let error = connect(&node, config).await.unwrap_err();
    assert!(error.contains("NotANode"), "{error}");
}

/// Connects twice with a client that would send 0-RTT data if it could; whether it could.
async fn early_data_is_possible(server: rustls::ServerConfig, credentials: &Credentials) -> bool {
    let server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server).unwrap()));
    let node = Endpoint::server(server, "127.0.0.1:0".parse().unwrap()).unwrap();
    let mut eager = client_tls(credentials, ALPN_CLIENT).unwrap();
    eager.enable_early_data = true;
    eager.resumption = rustls::client::Resumption::in_memory_sessions(8);
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(eager).unwrap()));
    let (theirs, ours) = connect(&node, config.clone()).await.unwrap();
    // What is sent after the tickets arrives after them.
    let (mut send, _) = theirs.open_bi().await.unwrap();
    send.write_all(b"x").await.unwrap();
    let (_, mut receive) = ours.accept_bi().await.unwrap();
    receive.read_exact(&mut [0]).await.unwrap();
    let client = client_endpoint(node.local_addr().unwrap()).unwrap();
    let again = client.connect_with(config, node.local_addr().unwrap(), "localhost");
    again.unwrap().into_0rtt().is_ok()
}

#[tokio::test]
async fn early_data_is_off_on_both_ends() {
    let authority = CertificateAuthority::create("test").unwrap();
    let client = credentials(&authority, Role::Client);
    let ours = server_tls(&credentials(&authority, Role::Node), ClientAuth::Required).unwrap();
    assert_eq!(ours.max_early_data_size, 0);
    assert!(!client_tls(&client, ALPN_CLIENT).unwrap().enable_early_data);

    // An eager client can send it to a server that allows it, but not to ours.
    let mut permissive = ours.clone();
    permissive.max_early_data_size = u32::MAX;
    permissive.send_tls13_tickets = 2;
    permissive.session_storage = rustls::server::ServerSessionMemoryCache::new(8);
    assert!(early_data_is_possible(permissive, &client).await);
    assert!(!early_data_is_possible(ours, &client).await);
}

#[tokio::test]
async fn several_endpoints_share_a_port_that_another_process_cannot_take() {
    let address = "127.0.0.1:0".parse().unwrap();
    let sockets = bind(address, 3).unwrap();
    let address = sockets[0].local_addr().unwrap();
    assert!(sockets.iter().all(|s| s.local_addr().unwrap() == address));
    for count in [1, 2] {
        let error = bind(address, count).unwrap_err();
        let told = error.to_string();
        assert!(told.contains(&address.to_string()), "{told}");
        assert!(told.contains("another process uses it"), "{told}");
    }
}

#[test]
fn a_certificate_is_for_its_hosts_and_loopback() {
    let authority = CertificateAuthority::create("test").unwrap();
    let hosts = ["limits.example".to_owned(), "10.0.0.7".to_owned()];
    let issued = authority.issue(Role::Node, "n", &hosts).unwrap();
    let own = Credentials::issued(&authority, &issued).unwrap();
    for host in ["limits.example", "10.0.0.7", "127.0.0.1", "::1"] {
        assert!(own.is_valid_for(host), "{host}");
    }
    for host in ["other.example", "10.0.0.8", "", "no host"] {
        assert!(!own.is_valid_for(host), "{host}");
    }
}

#[test]
fn credentials_are_read_from_the_files_that_certs_writes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("made/on/the/way");
    CertificateAuthority::create("test")
        .unwrap()
        .save(&dir, IfExists::Refuse)
        .unwrap();
    let authority = CertificateAuthority::load(&dir).unwrap();
    for role in Role::ALL {
        let error = Credentials::load(&dir, role).unwrap_err();
        assert!(matches!(error, CertError::Missing { .. }), "{error}");
        assert!(
            error.to_string().contains(&format!("certs {role}")),
            "{error}"
        );

        let issued = authority
            .issue(role, "me", &["example.org".to_owned()])
            .unwrap();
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
fn no_certificate_has_a_name_that_nodes_cannot_note() {
    let authority = CertificateAuthority::create("test").unwrap();
    for role in Role::ALL {
        let longest = "n".repeat(64);
        authority.issue(role, &longest, &[]).unwrap();
        for name in [format!("{longest}n"), "a\nb".to_owned()] {
            let error = authority.issue(role, &name, &[]).unwrap_err();
            assert!(error.to_string().contains("at most 64 bytes"), "{error}");
        }
    }
}

#[test]
fn what_cannot_be_used_names_its_file() {
    type Spoil = fn(&std::path::Path, &CertificateAuthority);
    let cases: &[(&str, &str, Spoil)] = &[
        ("node.pem", "does not exist", |dir, _| {
            std::fs::remove_file(dir.join("node.pem")).unwrap();
        }),
        ("node.key", "does not exist", |dir, _| {
            std::fs::remove_file(dir.join("node.key")).unwrap();
        }),
        ("node.pem", "no usable certificate", |dir, _| {
            std::fs::write(dir.join("node.pem"), "not PEM").unwrap();
        }),
        ("node.key", "no usable private key", |dir, _| {
            std::fs::write(dir.join("node.key"), b"\xff").unwrap();
        }),
        ("ca.pem", "no usable certificate", |dir, _| {
            std::fs::write(dir.join("ca.pem"), "").unwrap();
        }),
        ("node.pem", "not signed by", |dir, _| {
            let other = CertificateAuthority::create("test").unwrap();
            let issued = other.issue(Role::Node, "n", &[]).unwrap();
            issued.save(dir, IfExists::Replace).unwrap();
        }),
        (
            "node.pem",
            "does not belong to the private key",
            |dir, authority| {
                let issued = authority.issue(Role::Node, "n", &[]).unwrap();
                std::fs::write(dir.join("node.key"), issued.key_pem()).unwrap();
            },
        ),
        ("node.pem", "role `node`", |dir, authority| {
            let issued = authority.issue(Role::Client, "n", &[]).unwrap();
            std::fs::write(dir.join("node.pem"), issued.cert_pem()).unwrap();
        }),
        (
            "node.pem",
            "name has more than 64 bytes",
            |dir, authority| {
                let (made, name) = (
                    Duration::from_secs(UnixTime::now().as_secs()),
                    "n".repeat(65),
                );
                let issued = authority.issue_at(made, Role::Node, &name, &[]).unwrap();
                issued.save(dir, IfExists::Replace).unwrap();
            },
        ),
        ("node.pem", "has expired", |dir, authority| {
            let made = Duration::from_secs(1_000_000_000);
            let issued = authority.issue_at(made, Role::Node, "n", &[]).unwrap();
            issued.save(dir, IfExists::Replace).unwrap();
        }),
        ("node.pem", "not valid yet", |dir, authority| {
            let made = Duration::from_secs(4_000_000_000);
            let issued = authority.issue_at(made, Role::Node, "n", &[]).unwrap();
            issued.save(dir, IfExists::Replace).unwrap();
        }),
    ];
    for (file, told, spoil) in cases {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create("test").unwrap();
        authority.save(dir.path(), IfExists::Refuse).unwrap();
        let issued = authority.issue(Role::Node, "n", &[]).unwrap();
        issued.save(dir.path(), IfExists::Refuse).unwrap();
        spoil(dir.path(), &authority);
        let error = Credentials::load(dir.path(), Role::Node).unwrap_err();
        let text = error.to_string();
        assert!(text.contains(told) && text.contains(file), "{told}: {text}");
    }
}

/// The certificate that the other end of `connection` has shown.
fn shown(connection: &Connection) -> CertificateDer<'static> {
    let identity = connection.peer_identity().unwrap();
    let chain = identity.downcast_ref::<Vec<CertificateDer<'static>>>();
    chain.unwrap()[0].clone()
}

#[tokio::test]
async fn a_renewed_certificate_is_shown_by_both_ends_of_new_connections_and_old_ones_live_on() {
    let dir = tempfile::tempdir().unwrap();
    let authority = CertificateAuthority::create("test").unwrap();
    authority.save(dir.path(), IfExists::Refuse).unwrap();
    let issue = |authority: &CertificateAuthority, name: &str| {
        let issued = authority.issue(Role::Node, name, &[]).unwrap();
        issued.save(dir.path(), IfExists::Replace).unwrap();
    };
    issue(&authority, "n");
    let own = Credentials::load(dir.path(), Role::Node).unwrap();
    let node = node(&own, ClientAuth::Required);
    let config = client_config(&own, ALPN_PEER).unwrap();
    let before = connect(&node, config.clone()).await.unwrap();
    issue(&authority, "n");
    assert!(own.clone().reload().unwrap());
    assert!(!own.reload().unwrap(), "it is the same as before");
    let after = connect(&node, config.clone()).await.unwrap();
    assert_ne!(shown(&before.0), shown(&after.0));
    assert_ne!(shown(&before.1), shown(&after.1));
    let (mut send, _) = before.1.open_bi().await.unwrap();
    send.write_all(b"x").await.unwrap();
    before.0.accept_bi().await.unwrap();

    // What cannot take its place leaves it there.
    let other = CertificateAuthority::create("test").unwrap();
    issue(&authority, "m");
    let renamed = own.reload().unwrap_err().to_string();
    assert!(renamed.contains("make one with the name `n`"), "{renamed}");
    issue(&other, "n");
    let strange = own.reload().unwrap_err().to_string();
    assert!(strange.contains("not signed by ca.pem"), "{strange}");
    other.save(dir.path(), IfExists::Replace).unwrap();
    let distrusted = own.reload().unwrap_err().to_string();
    assert!(distrusted.contains("restart to trust it"), "{distrusted}");
    let still = connect(&node, config).await.unwrap();
    assert_eq!(shown(&after.0), shown(&still.0));
    assert_eq!(shown(&after.1), shown(&still.1));
    let made = credentials(&authority, Role::Node);
    assert!(!made.reload().unwrap(), "it was never in a file");
}

#[tokio::test]
async fn who_trusts_two_authorities_can_change_from_one_to_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = [(); 2].map(|()| CertificateAuthority::create("test").unwrap());
    let both = format!("{}{}", old.cert_pem(), new.cert_pem());
    std::fs::write(dir.path().join("ca.pem"), both).unwrap();
    let issue = |authority: &CertificateAuthority| {
        let issued = authority.issue(Role::Node, "n", &[]).unwrap();
        issued.save(dir.path(), IfExists::Replace).unwrap();
        Credentials::load(dir.path(), Role::Node).unwrap()
    };
    let own = issue(&old);
    let node = node(&own, ClientAuth::Required);
    let other = issue(&new);
    for _ in 0..2 {
        let config = client_config(&other, ALPN_PEER).unwrap();
        connect(&node, config).await.unwrap();
        own.reload().unwrap();
    }
}
