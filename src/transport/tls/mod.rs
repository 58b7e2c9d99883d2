//! TLS credentials, and the client and server configurations built from them.
//!
//! The configurations are built by hand, because quinn's convenience constructors enable 0-RTT.

mod client;
#[warn(missing_docs, unnameable_types, clippy::missing_errors_doc)]
mod credentials;
mod crypto;
#[expect(missing_docs, reason = "internal")]
mod expiry;
mod remote;
mod revocation;
#[expect(missing_docs, reason = "internal")]
mod server;
#[cfg(test)]
mod tests;
pub mod web;

pub(crate) use client::client_tls;
pub use credentials::{
    Credentials, expiries_of, is_reloadable, is_valid_for, load_allow_expired, reset_secret_of,
    revocations_of,
};
pub use expiry::CertExpiry;
pub use remote::{RemoteIdentity, certificate_name};
#[cfg(feature = "issuing")]
pub(crate) use revocation::RevocationList;
pub use revocation::{CertificateWatch, Revocations};
pub(crate) use server::server_tls;
pub use server::{Alpn, ClientAuth};
