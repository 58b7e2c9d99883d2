//! A node of the rate limiter, and the protocols that it serves.
//!
//! - [`node`] composes the engine, the cluster and the frontends into a running node.
//! - [`daemon`] is `ratelimitd`: it adds arguments, signals and logging to a node.
//! - [`testing`] runs a node inside an application's tests.
//! - [`telemetry`] writes logs and exports traces.
//!
//! # Frontends
//!
//! | module | protocol |
//! |---|---|
//! | [`quic`] | the native protocol, used by the Rust client, `ratelimitctl` and other nodes |
//! | [`http`] | the REST API, health probes, metrics and the web console |
//! | [`grpc`] | Envoy's rate limit service, on the HTTP listener |
//! | [`resp`] | the Redis protocol |
//!
//! Their common parts, such as the accept loop for TCP, are in [`frontend`].
//!
//! A frontend only decodes requests and encodes responses; it never decides, counts or caches. All
//! frontends ask [`auth`] what their caller may do, and share one [`Dispatcher`], which applies
//! [`admission`] control and calls the [backend](dispatch::backend) with one batch of checks at a
//! time. A grant is never sent before its commit is as durable as its policy requires.
//!
//! Every queue and buffer is bounded by [`ServerLimits`], and [`admission::per_host`] keeps a single
//! host from using up a limit. Invalid input ends the offending stream or connection and affects no
//! other.
//!
//! Each frontend [contains](ratelimit_core::runtime::containment) the panics of a request, and
//! answers it with `WireError::Internal`. A panic in the backend or under a lock stops the node.

mod admission;
mod auth;
pub mod daemon;
mod dispatch;
mod frontend;
mod grpc;
mod http;
pub mod node;
mod quic;
mod resp;
mod shutdown;
mod telemetry;
pub mod testing;
#[cfg(test)]
mod tests;

#[cfg(feature = "test-util")]
pub use self::resp::fuzz::fuzz_resp;

pub(crate) use self::admission::ServerLimits;
pub(crate) use self::auth::{AccessToken, Authenticator};
pub(crate) use self::dispatch::Dispatcher;
pub(crate) use self::frontend::tcp::TcpFrontend;
pub(crate) use self::http::{HttpFrontend, HttpSettings, ProbeFrontend, serve_not_ready};
pub(crate) use self::quic::{QuicFrontend, Standby, serve_uninitialized};
pub(crate) use self::resp::RespFrontend;
pub(crate) use self::shutdown::ShutdownSignal;
