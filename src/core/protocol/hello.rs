//! The handshake on client and admin connections, and protocol version negotiation.
//!
//! The client sends a [`Hello`] on its first stream, and the node replies with a [`HelloResponse`].

use serde::{Deserialize, Serialize};

use super::error::WireError;
use crate::encoding::extensible::extensible;

pub const ALPN_CLIENT: &[u8] = b"ratelimit-client/1";
pub const ALPN_PEER: &[u8] = b"ratelimit-peer/1";
pub const ALPN_ADMIN: &[u8] = b"ratelimit-admin/1";

/// The oldest and newest protocol versions that this build supports.
pub const VERSIONS: (u16, u16) = (1, 1);

/// The client's first message. It ends with its frame, so it can gain optional fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The oldest protocol version that the client supports.
    pub oldest: u16,
    /// The newest protocol version that the client supports.
    pub newest: u16,
    /// The client's software name and version, for logs. The node truncates it to 64 bytes.
    pub agent: String,
}

/// The node's reply to a [`Hello`] that it accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Welcome {
    /// The negotiated protocol version.
    pub version: u16,
    pub node: u128,
    pub cluster: u128,
    pub slot_count: u16,
    /// The cluster's key-hash secret, which lets the client route requests to owners itself.
    pub key_secret: [u8; 16],
    /// The maximum number of checks in flight per stream. Further ones fail with `Overloaded`.
    pub max_in_flight: u32,
}
extensible!(Welcome);

pub type HelloResponse = Result<Welcome, WireError>;

/// The newest version in `oldest..=newest` that this build also supports.
pub fn negotiate_version(oldest: u16, newest: u16) -> Option<u16> {
    let newest = newest.min(VERSIONS.1);
    (newest >= oldest.max(VERSIONS.0)).then_some(newest)
}
