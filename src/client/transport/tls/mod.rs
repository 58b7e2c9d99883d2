//! TLS credentials, and the client and server configurations built from them.
//!
//! The configurations are built by hand, because quinn's convenience constructors enable 0-RTT.

mod client;
mod credentials;
mod expiry;
mod server;
#[cfg(test)]
mod tests;
pub mod web;

pub(crate) use client::client_tls;
pub use credentials::Credentials;
pub use expiry::CertExpiry;
pub(crate) use server::server_tls;
pub use server::{Alpn, ClientAuth, RemoteIdentity, certificate_name};
