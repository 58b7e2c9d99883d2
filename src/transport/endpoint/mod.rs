//! QUIC endpoints, their sockets, and TCP listeners for the other protocols.

mod client;
mod config;
mod server;
mod socket;
#[cfg(target_os = "linux")]
mod udp;

#[cfg(any(test, feature = "test-util"))]
pub use client::client_endpoint;
pub use client::{client_config, client_endpoint_from, control_config, peer_config};
pub use config::{UdpOptions, use_peer_send_window};
pub use server::{ServerEndpointConfig, wait_for_silence};
pub use socket::{QuicSocket, bind, bind_tcp, configure_tcp};
