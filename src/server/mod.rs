//! A REQUEST COMES IN: QUIC connections and streams, bounds, deadlines, coalesced writes.
//!
//! The way of a read, on a stream of `drl-client/1`:
//!
//! 1. [`stream`] takes everything that has arrived, without waiting for more.
//! 2. [`round`] reads the whole frames in it, turns away what is too late or too much
//!    ([`admission`]), and has the [`Backend`] decide all their checks as one batch.
//! 3. Answers that need no sync wait together for the commit and leave in one write.
//! 4. Answers that wait for a sync are parked ([`parked`]) while the stream goes on reading.
//! 5. Requests of which another node decides something, or this one a little later, are deferred
//!    ([`deferred`]) meanwhile, each until all its answers are there.
//!
//! Requests in flight on one stream are answered in any order; so are they decided: in one read,
//! commands come before checks. Who wants an order waits for the answer.
//!
//! One connection's mistakes end that stream or connection and touch no other. [`bounds`] names
//! everything that is bounded, [`quic`] accepts connections and shuts down, and [`timings`] adds up how
//! long requests took.
//!
//! Protocols beside QUIC come in by [`tcp`] and ask at the [`Dispatcher`], which takes the same path: [`http`],
//! with [`grpc`] on the same listener, and [`resp`]. By [`shares`] no host can take all the room that there
//! is for bodies of requests and for unread answers.

mod admin;
mod admission;
mod bounds;
mod connection;
mod deferred;
mod desk;
mod encode;
mod grpc;
mod hello;
mod http;
mod parked;
mod peer_door;
mod pieces;
mod places;
mod quic;
mod resp;
mod round;
mod secret;
mod service;
mod shares;
mod stream;
mod tcp;
#[cfg(test)]
mod tests;
mod timings;
pub(crate) use bounds::ServerLimits;
#[cfg(test)]
pub(crate) use connection::serve_forwarded;
pub(crate) use desk::Dispatcher;
pub use http::address_key;
pub(crate) use http::{Figures, HttpFrontend, HttpSettings, NodeFigures};
pub(crate) use quic::{Server, ShutdownSignal};
pub(crate) use resp::RespFrontend;
pub(crate) use service::{Backend, Host};
pub(crate) use tcp::{TcpFrontend, serve as serve_tcp};
#[cfg(test)]
pub(crate) use tests::toy::FakeBackend;
