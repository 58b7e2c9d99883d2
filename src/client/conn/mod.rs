//! One connection to a node, shared by many callers. Both the client and the node-to-node
//! `PeerClient` are built on it.
//!
//! A caller registers in the [`calls`] slab and appends its encoded request to the
//! [`send_queue`], both under the [`multiplexer`]'s lock. The writer task in [`stream`] sends
//! everything queued in one write and records it as [`in_flight`]; the reader task completes the
//! calls. There is no task or channel per call.
//!
//! A waiter (`RequestBody::Wait`) may go unanswered for hours, so it takes none of the capacity of
//! other calls: the node bounds its waiters. If its caller goes away, the node is told to drop it.
//!
//! A [`ManagedConnection`] runs these tasks, detects a dead node and reconnects with a [`Dialer`].
//! Its pings also measure the node's [`distance`].

mod calls;
mod connection_log;
mod dial;
mod distance;
mod in_flight;
mod managed;
mod multiplexer;
mod reloader;
mod request;
mod send_queue;
mod stream;

pub(crate) use calls::{AttemptResult, CallFailure, Reply, check_results};
pub(crate) use dial::{Dialer, EstablishedSession, NodeConnection};
pub use dial::{Endpoint, Handshake};
pub(crate) use distance::Distance;
pub(crate) use managed::{Connector, MAX_RECONNECT_DELAY, ManagedConnection};
pub(crate) use multiplexer::{EnqueueError, Health, Payload, PendingResponse, StaleFilter};
pub(crate) use reloader::CertificateReloader;
pub use request::{EncodedChecks, EncodedRequest};
pub(crate) use request::{MAX_CHECK_BYTES, encode_check};
pub(crate) use send_queue::{Destination, Envelope};
pub use send_queue::{deadline_slack, response_margin};
pub(crate) use stream::{FanOut, StreamError, read_frame};
