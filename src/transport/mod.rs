//! QUIC endpoints, TLS, and certificates with their roles.
//!
//! QUIC connections use TLS 1.3. By default both ends present a certificate from the cluster's own
//! certificate authority (CA). 0-RTT is disabled on both ends, because a replayed check would count
//! twice and a replayed refund would over-admit.

mod backoff;
#[cfg(feature = "server")]
pub mod certs;
mod close;
mod connection_log;
pub(crate) mod endpoint;
mod error;
mod files;
mod ping;
mod role;
pub mod tls;

pub(crate) use backoff::Backoff;
pub(crate) use close::CloseCode;
pub(crate) use connection_log::ConnectionLog;
pub(crate) use error::{ALERT_CERT_EXPIRED, CERT_EXPIRED_HINT, error_chain, tls_alert};
pub use error::{CertError, TransportError};
#[cfg(feature = "server")]
pub(crate) use ping::with_ping_replies;
pub(crate) use ping::{PING_INTERVAL, Pinger};
pub use role::Role;
