//! QUIC endpoints, TLS, and certificates with their roles.
//!
//! QUIC connections use TLS 1.3. By default both ends present a certificate from the cluster's own
//! certificate authority (CA). 0-RTT is disabled on both ends, because a replayed check would count
//! twice and a replayed refund would over-admit.

mod backoff;
pub mod certs;
mod close;
mod connection_log;
#[doc(hidden)]
pub mod endpoint;
mod error;
mod files;
mod ping;
mod subject;
pub mod tls;

#[doc(hidden)]
pub use backoff::Backoff;
#[doc(hidden)]
pub use close::CloseCode;
pub(crate) use connection_log::ConnectionLog;
pub use error::TransportError;
#[doc(hidden)]
pub use error::{ALERT_CERT_EXPIRED, tls_alert};
#[doc(hidden)]
pub use ping::{PING_INTERVAL, PingOutcome, Pinger, with_ping_replies};
pub use ratelimit_core::api::CertError;
pub use ratelimit_core::types::Role;
