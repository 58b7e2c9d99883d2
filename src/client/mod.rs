//! HOW DO PROGRAMS ASK: the client library.
//!
//! A [`Client`] has a few connections to its seeds and to each node that it asks, each with a
//! *lane*: its stream, the callers who wait on it, and what is queued, under one lock (`lane`). A call
//! hashes its key (`aim`), takes a lane to the slot's owner, or to somebody else if there is none
//! (`waiting`), encodes its check, takes a waiting place (`waiters`) and adds the check to the queue
//! (`batch`); the lane's writer sends all that is queued as few frames in one write, and its reader
//! hands out all answers of a read (`stream`, `pending`). No task, channel or allocation per call. The
//! longer a busy node takes (`answer_times`), the more travels together.
//! What its end means, and whether it is sent again, is decided in one place (`attempt`); a peek that
//! takes long is asked of a second node too (`hedge`, `patience`).
//!
//! One task ends calls at their deadlines (`timekeeper`), one a connection makes it again when it is lost
//! (`link`, `dial`, `backoff`), one keeps the routes fresh (`watch`), and one starts connections to
//! nodes that are asked for the first time (`keeper`). What is known of the cluster (`route_cache`),
//! and which node has which place for its connections (`seats`, `place`), come together in `pool`, and
//! calls read from it who holds a slot (`holders`).
//! Denials that are still true are answered without asking (`denial_cache`, `denials`).

mod admin;
mod aim;
mod all;
mod answer_times;
mod attempt;
mod batch;
mod builder;
mod call;
mod check;
#[expect(
    clippy::module_inception,
    reason = "the client of the room of that name"
)]
mod client;
mod clock;
mod core;
mod denial_cache;
mod denials;
mod dial;
mod dial_error;
mod error;
mod health;
mod hedge;
mod held;
mod holders;
mod keeper;
mod lane;
#[cfg(feature = "tower")]
mod layer;
mod link;
mod many;
mod patience;
#[cfg(feature = "server")]
pub(crate) mod peer;
#[cfg(feature = "server")]
pub(crate) mod peer_request;
mod pending;
mod place;
mod pool;
mod quiet;
mod reservation;
mod rest;
mod route_cache;
mod seats;
mod seed;
mod settings;
mod stream;
#[cfg(test)]
mod tests;
mod timekeeper;
mod turn;
mod waiters;
mod waiting;
mod watch;

pub use admin::Admin;
pub use all::{AtomicDecision, MAX_ATOMIC_CHECKS};
#[cfg(feature = "server")]
pub(crate) use batch::deadline_slack;
pub use builder::{
    ClientBuilder, DEFAULT_CONNECTIONS, DEFAULT_DENIAL_CACHE_SIZE, DEFAULT_MAX_PENDING,
    MAX_CONNECTIONS, MAX_DENIAL_CACHE_SIZE,
};
pub use call::{CheckCall, CheckFuture};
pub use check::Check;
pub use client::Client;
#[cfg(feature = "server")]
pub(crate) use dial::Handshake;
pub use error::{ConnectError, Error};
#[cfg(feature = "tower")]
pub use layer::{RateLimit, RateLimitFuture, RateLimitLayer};
pub use reservation::{DEFAULT_RESERVATION_TTL, Reservation, ReserveCall, Reserved};
pub use seed::Seed;
pub use settings::{DEFAULT_TIMEOUT, Hedging, OnUnavailable, RetryPolicy, Routing};

pub use crate::policy::{Limit, LimitError, Limits};
pub use crate::protocol::admin::{
    ActivePolicies, HandOff, HotKey, HotKeys, KeyInspection, KeyOwner, LimitInspection,
    NodeCommand, NodeLoad, NodeState, NodeStatus, PolicySummary, RingNode, RingStatus,
    StorageHealth,
};
pub use crate::protocol::replicas::{
    ReplicaGroup, ReplicaLink, RingReplicas, SlotConfiguration, SlotEpoch, SlotView,
};
pub use crate::transport::tls::Credentials;
pub use crate::transport::{CertError, Role};
