//! QUIC endpoints, TLS, certificates and the roles in them.
//!
//! TLS always, version 1.3 only, both ends with a certificate of the cluster's own authority
//! unless the operator chose otherwise. 0-RTT is off on both ends: a replayed check would count
//! twice, and a replayed refund would over-admit.

mod backoff;
pub mod certs;
mod close;
mod connection_log;
pub(crate) mod endpoint;
mod error;
mod files;
mod role;
pub mod tls;

pub(crate) use backoff::Backoff;
pub(crate) use close::CloseCode;
pub(crate) use connection_log::ConnectionLog;
pub(crate) use error::{ALERT_CERT_EXPIRED, CERT_EXPIRED_HINT, error_chain, tls_alert};
pub use error::{CertError, TransportError};
pub use role::Role;
