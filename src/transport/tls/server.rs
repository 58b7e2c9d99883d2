//! A node's TLS configuration, and which roles may use which ALPN protocol.

use std::sync::Arc;

use quinn::Connection;
use quinn::crypto::rustls::HandshakeData;
use ratelimit_core::api::{CertError, new_cert_error};
use ratelimit_core::protocol::hello::{ALPN_ADMIN, ALPN_CLIENT, ALPN_PEER};
use ratelimit_core::types::Role;
use rustls::ServerConfig;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;

use super::credentials::Credentials;
use super::crypto::provider;
use crate::error::tls_error;

/// Whether clients must present a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClientAuth {
    /// Only holders of a certificate from the cluster's CA can connect.
    #[default]
    Required,
    /// `--insecure`: anonymous clients may do what a `client` may.
    /// Admins and peers still need certificates.
    Optional,
}

/// Builds a node's TLS configuration.
///
/// # Errors
/// Fails if `credentials` do not have the node role, or rustls rejects them.
pub(crate) fn server_tls(
    credentials: &Credentials,
    client_auth: ClientAuth,
) -> Result<ServerConfig, CertError> {
    let is_node = credentials.role() == Some(Role::Node);
    let Some(identity) = credentials.identity().filter(|_| is_node) else {
        return Err(new_cert_error::wrong_role(
            "the given certificate".to_owned(),
            Role::Node,
        ));
    };

    let mut verifier = WebPkiClientVerifier::builder_with_provider(credentials.roots(), provider());
    if client_auth == ClientAuth::Optional {
        verifier = verifier.allow_unauthenticated();
    }

    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(tls_error)?
        .with_client_cert_verifier(verifier.build().map_err(tls_error)?)
        .with_cert_resolver(identity);
    config.alpn_protocols = vec![
        ALPN_CLIENT.to_vec(),
        ALPN_PEER.to_vec(),
        ALPN_ADMIN.to_vec(),
    ];

    // An eavesdropper can replay 0-RTT data: a check would count twice, and a refund would
    // over-admit. Session resumption is off too, so that every connection verifies its certificate.
    config.max_early_data_size = 0;
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(config)
}

/// The application protocols that a node serves over QUIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alpn {
    Client,
    Admin,
    Peer,
}

impl Alpn {
    /// The protocol negotiated on an established connection.
    pub fn of(connection: &Connection) -> Option<Self> {
        let handshake = connection.handshake_data()?;
        let handshake = handshake.downcast_ref::<HandshakeData>()?;
        match handshake.protocol.as_deref()? {
            ALPN_CLIENT => Some(Self::Client),
            ALPN_ADMIN => Some(Self::Admin),
            ALPN_PEER => Some(Self::Peer),
            _ => None,
        }
    }
}
