//! TLS credentials, and the client and server configurations built from them.
//!
//! The configurations are built by hand, because quinn's convenience constructors enable 0-RTT.

mod client;
mod credentials;
#[cfg(feature = "server")]
mod expiry;
#[cfg(feature = "server")]
mod server;
#[cfg(test)]
#[cfg(feature = "server")]
mod tests;
#[cfg(feature = "server")]
pub(crate) mod web;

pub(crate) use client::client_tls;
pub use credentials::Credentials;
#[cfg(feature = "server")]
pub(crate) use expiry::CertExpiry;
#[cfg(feature = "server")]
pub(crate) use server::{Alpn, ClientAuth, RemoteIdentity, certificate_name, server_tls};
