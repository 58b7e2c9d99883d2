//! QUIC endpoints: sockets, and how connections behave on them.

mod client_side;
#[cfg(feature = "server")]
mod server_side;
mod settings;
#[cfg(feature = "server")]
mod silence;
#[cfg(feature = "server")]
mod tcp;

#[cfg(test)]
pub(crate) use client_side::client_endpoint;
#[cfg(feature = "server")]
pub(crate) use client_side::peer_config;
pub(crate) use client_side::{client_config, client_endpoint_from};
#[cfg(feature = "server")]
pub(crate) use server_side::{ServerEndpointConfig, bind};
pub(crate) use settings::send_probe;
#[cfg(feature = "server")]
pub(crate) use settings::use_peer_send_window;
#[cfg(feature = "server")]
pub(crate) use silence::wait_for_silence;
#[cfg(feature = "server")]
pub(crate) use tcp::{bind_tcp, configure_tcp};
