//! Wire messages and framing. This module converts between bytes and values, and does no I/O.
//!
//! | ALPN | between | messages |
//! |---|---|---|
//! | `drl-client/1` | client and node | [`hello`], then [`client`] |
//! | `drl-admin/1` | `ratelimitctl` and node | [`hello`], then [`admin`] |
//! | `drl-peer/1` | two nodes | [`peer`], then e.g. [`replication`] or [`snapshot`] |
//!
//! Each message is one [`frame`]: a length and a `postcard` body. `postcard` encodes enum variants
//! by position, so new variants must be appended. [`http`] has the JSON bodies of the HTTP API.
#![warn(clippy::wildcard_enum_match_arm)]

pub(crate) mod admin;
pub(crate) mod batch;
pub(crate) mod bounded;
pub(crate) mod client;
pub(crate) mod error;
pub(crate) mod frame;
pub(crate) mod hello;
#[cfg(feature = "server")]
pub(crate) mod http;
#[cfg(feature = "server")]
pub(crate) mod object;
#[cfg(feature = "server")]
pub(crate) mod peer;
pub(crate) mod replicas;
#[cfg(feature = "server")]
pub(crate) mod replication;
pub(crate) mod routes;
#[cfg(feature = "server")]
pub(crate) mod snapshot;

#[cfg(test)]
#[cfg(feature = "server")]
mod tests;
