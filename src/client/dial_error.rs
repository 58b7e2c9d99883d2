//! What QUIC and TLS say when a connection fails, in words that help.

use std::net::SocketAddr;

use quinn::{ConnectionError, TransportErrorCode};

use super::dial::ADDRESS_WAIT_MAX;
use super::error::ConnectError;
use crate::protocol::error::WireError;
use crate::transport::{ALERT_CERT_EXPIRED, CloseCode, tls_alert};

/// The TLS alert `no_application_protocol`.
const NO_COMMON_ALPN: u64 = 120;

/// When a node that has as many connections as it takes may be tried again.
const REFUSED_RETRY_MS: u32 = 1000;

/// Why the connection to `address` failed while it was made.
pub(super) fn broken(address: SocketAddr, error: ConnectionError) -> ConnectError {
    let alert = tls_alert(&error);
    match error {
        ConnectionError::TimedOut => ConnectError::Timeout {
            address,
            after: ADDRESS_WAIT_MAX,
        },
        ConnectionError::VersionMismatch => ConnectError::WrongProtocol { address },
        // Found on this side: the node's certificate, or what it speaks.
        ConnectionError::TransportError(error) => match alert {
            Some(NO_COMMON_ALPN) => ConnectError::WrongProtocol { address },
            Some(ALERT_CERT_EXPIRED) => ConnectError::NodeExpired {
                address,
                reason: error.reason,
            },
            Some(_) => ConnectError::NodeNotTrusted {
                address,
                reason: error.reason,
            },
            None => ConnectError::Transport {
                address,
                source: ConnectionError::TransportError(error),
            },
        },
        // Told by the node: this client's certificate, or what it speaks.
        ConnectionError::ConnectionClosed(close) => match alert {
            Some(NO_COMMON_ALPN) => ConnectError::WrongProtocol { address },
            Some(ALERT_CERT_EXPIRED) => ConnectError::CertificateExpired {
                address,
                reason: String::from_utf8_lossy(&close.reason).into_owned(),
            },
            Some(_) => ConnectError::CertificateRefused {
                address,
                reason: String::from_utf8_lossy(&close.reason).into_owned(),
            },
            None if close.error_code == TransportErrorCode::CONNECTION_REFUSED => full(address),
            None => ConnectError::Transport {
                address,
                source: ConnectionError::ConnectionClosed(close),
            },
        },
        ConnectionError::ApplicationClosed(close) => {
            match CloseCode::from_number(close.error_code) {
                Some(code @ CloseCode::RoleRefused) => ConnectError::CertificateRefused {
                    address,
                    reason: code.to_string(),
                },
                Some(CloseCode::ShuttingDown) => ConnectError::Refused {
                    address,
                    source: WireError::Unavailable,
                },
                Some(CloseCode::Full) => full(address),
                Some(
                    CloseCode::Done
                    | CloseCode::NoHello
                    | CloseCode::VersionMismatch
                    | CloseCode::SlowReader
                    | CloseCode::SlowFrame
                    | CloseCode::BadFrame
                    | CloseCode::Interrupted
                    | CloseCode::NotAdmitted
                    | CloseCode::Replaced,
                )
                | None => ConnectError::Transport {
                    address,
                    source: ConnectionError::ApplicationClosed(close),
                },
            }
        }
        source @ (ConnectionError::Reset
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted) => ConnectError::Transport { address, source },
    }
}

const fn full(address: SocketAddr) -> ConnectError {
    ConnectError::Refused {
        address,
        source: WireError::Overloaded {
            retry_ms: REFUSED_RETRY_MS,
        },
    }
}

/// Of the failures of several addresses, the one that tells the most: that nothing answers, or a
/// name is not known, tells less than what an answer said. Of equals, the first.
pub(super) fn more_telling(worst: Option<ConnectError>, error: ConnectError) -> ConnectError {
    match worst {
        Some(worst) if tells(&worst) >= tells(&error) => worst,
        Some(_) | None => error,
    }
}

const fn tells(error: &ConnectError) -> u8 {
    match error {
        ConnectError::NoSeeds | ConnectError::NoTls => 0,
        ConnectError::Resolve { .. } => 1,
        ConnectError::Timeout { .. } | ConnectError::Socket(_) => 2,
        ConnectError::Transport { .. } => 3,
        ConnectError::InvalidSeed { .. }
        | ConnectError::Tls(_)
        | ConnectError::NodeNotTrusted { .. }
        | ConnectError::NodeExpired { .. }
        | ConnectError::CertificateRefused { .. }
        | ConnectError::CertificateExpired { .. }
        | ConnectError::WrongProtocol { .. }
        | ConnectError::VersionMismatch { .. }
        | ConnectError::Refused { .. }
        | ConnectError::WrongCluster { .. }
        | ConnectError::InvalidResponse { .. } => 4,
    }
}

#[cfg(test)]
mod tests {
    use quinn::ConnectionClose;

    use super::*;
    use crate::transport::CERT_EXPIRED_HINT;

    #[test]
    fn a_certificate_refused_for_its_time_may_be_a_wrong_clock() {
        let error_code = TransportErrorCode::crypto(45);
        let found_here = ConnectionError::TransportError(error_code.into());
        let told = ConnectionClose {
            error_code,
            frame_type: None,
            reason: "certificate not valid yet".into(),
        };
        for error in [found_here, ConnectionError::ConnectionClosed(told)] {
            let told = broken(([127, 0, 0, 1], 7400).into(), error).to_string();
            assert!(told.ends_with(CERT_EXPIRED_HINT), "{told}");
        }
    }
}
