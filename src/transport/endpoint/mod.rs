//! QUIC endpoints, their sockets, and TCP listeners for the other protocols.

mod client;
mod config;
#[cfg(feature = "server")]
mod server;
mod socket;

#[cfg(test)]
pub(crate) use client::client_endpoint;
#[cfg(feature = "server")]
pub(crate) use client::peer_config;
pub(crate) use client::{client_config, client_endpoint_from};
#[cfg(feature = "server")]
pub(crate) use config::use_peer_send_window;
#[cfg(feature = "server")]
pub(crate) use server::{ServerEndpointConfig, wait_for_silence};
#[cfg(feature = "server")]
pub(crate) use socket::{QuicSocket, bind, bind_tcp, configure_tcp};
