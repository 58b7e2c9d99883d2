//! Socket errors, and helpers for reporting connection failures.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;

use quinn::ConnectionError;
use ratelimit_core::api::{CertError, new_cert_error};

/// Why an endpoint cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// Another process is bound to the address.
    #[error(
        "cannot listen on {address}: another process uses it; stop it or choose another address"
    )]
    AddressInUse {
        /// The local address.
        address: SocketAddr,
    },
    /// The socket cannot be created or bound.
    #[error("cannot open a socket on {address}")]
    Socket {
        /// The local address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Cert(#[from] CertError),
}

impl TransportError {
    pub(super) fn from_io(address: SocketAddr, source: io::Error) -> Self {
        if source.kind() == io::ErrorKind::AddrInUse {
            Self::AddressInUse { address }
        } else {
            Self::Socket { address, source }
        }
    }
}

/// The TLS alert `certificate_revoked`.
pub const ALERT_CERT_REVOKED: u64 = 44;

/// The TLS alert `certificate_expired`. It is also sent for a certificate that is not valid yet.
pub const ALERT_CERT_EXPIRED: u64 = 45;

/// The TLS alert `no_application_protocol`: the server knows none of the ALPN names on offer.
pub const ALERT_UNKNOWN_PROTOCOL: u64 = 120;

/// The TLS alert with which either side aborted the handshake, if any.
pub fn tls_alert(error: &ConnectionError) -> Option<u64> {
    /// QUIC's `CRYPTO_ERROR` codes (RFC 9000, section 20.1).
    const CRYPTO_ERRORS: Range<u64> = 0x100..0x200;
    let code = u64::from(match error {
        ConnectionError::TransportError(error) => error.code,
        ConnectionError::ConnectionClosed(close) => close.error_code,
        _ => return None,
    });
    CRYPTO_ERRORS
        .contains(&code)
        .then(|| code - CRYPTO_ERRORS.start)
}

pub(crate) fn tls_error(error: impl std::error::Error + Send + Sync + 'static) -> CertError {
    CertError::Tls(Box::new(error))
}

pub(crate) fn unusable(file: impl Display, what: &'static str, reason: impl Display) -> CertError {
    new_cert_error::unusable(file.to_string(), what, reason.to_string())
}

#[cfg(feature = "issuing")]
pub(crate) fn generate_error(error: rcgen::Error) -> CertError {
    CertError::Generate(Box::new(error))
}
