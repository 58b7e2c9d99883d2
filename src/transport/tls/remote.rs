//! Reads the certificate of the other end of a QUIC connection.

use quinn::Connection;
use ratelimit_core::types::Role;
use rustls::pki_types::CertificateDer;

use crate::subject::{common_name, role_of};

/// The other end of a connection, according to its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteIdentity {
    /// It has no certificate, which is possible only with
    /// [`ClientAuth::Optional`](super::ClientAuth::Optional).
    Anonymous,
    /// It has a certificate from the cluster's CA, with this role.
    Authenticated(Role),
    /// It has a certificate from the cluster's CA, but without a valid role.
    WithoutRole,
}

impl RemoteIdentity {
    /// The identity of the other end of an established connection.
    pub fn of(connection: &Connection) -> Self {
        if connection.peer_identity().is_none() {
            return Self::Anonymous;
        }
        parse_remote_cert(connection, role_of).map_or(Self::WithoutRole, Self::Authenticated)
    }
}

/// The common name in the certificate of the other end of an established connection.
pub fn certificate_name(connection: &Connection) -> Option<String> {
    parse_remote_cert(connection, common_name)
}

fn parse_remote_cert<T>(connection: &Connection, parse: fn(&[u8]) -> Option<T>) -> Option<T> {
    parse(remote_chain(connection).first()?)
}

/// The certificates that the other end has presented, beginning with its own.
pub(super) fn remote_chain(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = connection.peer_identity();
    let chain = identity.and_then(|identity| identity.downcast().ok());
    chain.map_or_else(Vec::new, |chain| *chain)
}
