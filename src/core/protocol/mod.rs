//! Wire messages and framing. This module converts between bytes and values, and does no I/O.
//!
//! | ALPN | between | messages |
//! |---|---|---|
//! | `ratelimit-client/1` | client and node | [`hello`], then [`client`] |
//! | `ratelimit-admin/1` | `ratelimitctl` and node | [`hello`], then [`admin`] |
//! | `ratelimit-peer/1` | two nodes | [`peer`], then e.g. [`replication`] or [`snapshot`] |
//!
//! Each message is one [`frame`]: a length and a `postcard` body. `postcard` encodes by position,
//! so new variants and fields must be appended. Client and admin messages are
//! [extensible](crate::encoding::extensible): they can gain optional fields.
//! `tests/formats/README.md` describes how to change a format.
//!
//! [`call`] pairs each request with the response that answers it.
#![warn(clippy::wildcard_enum_match_arm)]

#[warn(missing_docs, reason = "part of the public API")]
pub mod admin;
mod applied_limits;
pub mod backup;
pub mod batch;
pub mod call;
pub mod client;
#[warn(missing_docs, reason = "part of the public API")]
pub mod error;
pub mod explanation;
pub mod frame;
pub mod hello;
mod known_cause;
pub mod listing;
#[warn(missing_docs, reason = "part of the public API")]
pub mod member_status;
pub mod object;
pub mod peer;
pub mod provisional;
#[warn(missing_docs, reason = "part of the public API")]
pub mod replicas;
pub mod replication;
pub mod report;
pub mod routes;
pub mod snapshot;
mod usage;
pub mod vitals;
pub mod wire_cause;
mod wire_decision;

#[cfg(test)]
mod tests;

/// The lowest value of `max_mtu`, in bytes: what every IPv6 link carries (RFC 8200, section 5).
pub const MIN_MTU: u16 = 1280;

/// The default and highest value of `max_mtu`, in bytes: a jumbo frame.
pub const MAX_MTU: u16 = 9000;
