//! TLS credentials, and the client and server configurations built from them.
//!
//! The configurations are built by hand, because quinn's convenience constructors enable 0-RTT.

mod client;
mod credentials;
#[expect(missing_docs, reason = "internal")]
mod expiry;
#[expect(missing_docs, reason = "internal")]
mod server;
#[cfg(test)]
mod tests;
#[doc(hidden)]
pub mod web;

pub(crate) use client::client_tls;
pub use credentials::Credentials;
#[doc(hidden)]
pub use expiry::{CertExpiry, CertKind};
pub use server::ClientAuth;
pub(crate) use server::server_tls;
#[doc(hidden)]
pub use server::{Alpn, RemoteIdentity, certificate_name};
