//! One connection to a node, shared by many callers. Both the client and the node-to-node
//! `PeerClient` are built on it.
//!
//! A caller registers in the [`waiters`] slab and appends its encoded request to the
//! [`send_queue`], both under the [`multiplexer`]'s lock. The writer task in [`stream`] sends
//! everything queued in one write and records it as [`in_flight`]; the reader task completes the
//! waiters. There is no task or channel per call.
//!
//! A [`ManagedConnection`] runs these tasks, detects a dead node and reconnects with a [`Dialer`].

mod dial;
mod in_flight;
mod managed;
mod multiplexer;
mod request;
mod send_queue;
mod stream;
mod waiters;

#[cfg(feature = "server")]
pub(crate) use dial::Handshake;
pub use dial::Seed;
pub(super) use dial::{Dialer, EstablishedSession, NodeConnection};
pub(super) use managed::{Connector, MAX_RECONNECT_DELAY, ManagedConnection};
pub(super) use multiplexer::{EnqueueError, Health, Payload, PendingResponse, StaleFilter};
pub(crate) use request::{EncodedChecks, EncodedRequest};
pub(super) use request::{MAX_CHECK_BYTES, encode_check};
#[cfg(feature = "server")]
pub(crate) use send_queue::deadline_slack;
pub(super) use send_queue::{Destination, Envelope};
pub(super) use stream::{FanOut, StreamError, read_frame};
pub(super) use waiters::{CallFailure, Outcome, Reply};
