//! QUIC endpoints, TLS, and certificates with their roles.
//!
//! QUIC connections use TLS 1.3. By default both ends present a certificate from the cluster's own
//! certificate authority (CA). 0-RTT is disabled on both ends, because a replayed check would count
//! twice and a replayed refund would over-admit.
//!
//! The client and the nodes both use this crate. Applications get the little that they need,
//! [`tls::Credentials`], from `ratelimit-client`.

#![allow(
    missing_docs,
    unnameable_types,
    clippy::missing_errors_doc,
    reason = "internal to the workspace, except for the modules that turn these lints on again"
)]

#[cfg(feature = "issuing")]
pub mod atomic_file;
#[cfg(feature = "issuing")]
#[warn(missing_docs, unnameable_types, clippy::missing_errors_doc)]
pub mod certs;
mod close;
pub mod endpoint;
mod error;
mod files;
mod ping;
#[cfg(feature = "issuing")]
mod revoke;
pub mod secret_file;
mod subject;
pub mod tls;

pub use close::CloseCode;
pub use error::TransportError;
pub use error::{ALERT_CERT_EXPIRED, ALERT_CERT_REVOKED, ALERT_UNKNOWN_PROTOCOL, tls_alert};
pub use ping::{PING_INTERVAL, PingOutcome, Pinger, with_ping_replies};
pub use ratelimit_core::api::CertError;
pub use ratelimit_core::types::Role;
