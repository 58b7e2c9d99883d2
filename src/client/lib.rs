#![doc = include_str!("README.md")]
//!
//! # Where to start
//!
//! | Task | Item |
//! |---|---|
//! | Connect, and choose what happens in an outage | [`ClientBuilder`], [`OnUnavailable`] |
//! | Check, wait, reserve and charge | [`Client`] |
//! | Limit the requests of an axum, tonic or hyper service | [`RateLimitLayer`] |
//! | Limit by IP address or by a header | [`AddressKey`], [`HeaderKey`] |
//! | Choose the response to a rejected request | [`RateLimitLayer::on_rejection`] |
//! | Refund a request, or keep its permit, in a handler | [`Admitted`] |
//! | Write code that can be tested without a node | [`RateLimiter`] |
//! | Give one key other limits, or block it | [`Client::set_override`] |
//! | Inspect and control the cluster | [`admin`] |

// The modules, from the caller down to the socket:
//
// - `reporter` logs failed checks, and passes each outcome to the application's callback.
// - `driver` executes a call: a `lease`, the `denial_cache`, then attempts as `retry` directs.
// - `router` keeps a `pool` of connections for each slot owner. `route_watch` feeds its
//   `route_table`, and it publishes a `topology`, which picks the connection for a request.
// - `relay_breaker` keeps checks away from a nearer replica that is slow. Nodes use it too.
// - `conn` is one self-reconnecting connection that batches the requests of many callers. `peer`
//   reuses it to forward requests between nodes.

pub mod admin;
mod builder;
mod client;
mod conn;
mod denial_cache;
mod driver;
mod held_waiters;
pub mod layer;
mod lease;
mod options;
mod peer;
mod permit_hints;
mod pool;
mod relay_breaker;
mod reporter;
mod retry;
mod route_table;
mod route_watch;
mod router;
mod tasks;
#[cfg(test)]
mod tests;
mod topology;

pub use builder::ClientBuilder;
pub use client::Client;
pub use layer::address::AddressKey;
pub use layer::admitted::Admitted;
pub use layer::key::{GlobalKey, HeaderKey, KeyExtractor};
pub use layer::rejection::{Rejection, RejectionCause};
pub use layer::service::RateLimitLayer;
pub use options::{OnUnavailable, RetryPolicy, Routing};
pub use ratelimit_core::api::{
    AtomicDecision, Block, Charge, Check, ConnectError, Error, Granted, RateLimiter, Reservation,
    Reserved, SettleError, Usage, UsageReport, retry_after,
};
pub use ratelimit_core::decision::{Allowed, Decision, Denied};
pub use ratelimit_core::policy::{DenialCause, KeyOverride, Limit, Limits};
pub use ratelimit_core::protocol::error::WireError;
pub use ratelimit_core::types::{Grant, KeyHash, Role, Source};
pub use ratelimit_transport::tls::Credentials;

/// The builders that `check`, `wait` and `reserve` return, their defaults and maximums, and what an
/// implementation of [`RateLimiter`] needs. An application rarely has to name these.
pub mod call {
    pub use ratelimit_core::api::{
        Admission, Backend, BoxFuture, CheckCall, CheckFuture, CheckOptions, DEFAULT_MAX_HOLD,
        DEFAULT_RESERVATION_TTL, Key, KeyCall, MAX_ATOMIC_CHECKS, ReserveCall, WaitAllCall,
        WaitCall,
    };
    pub use ratelimit_core::types::MAX_KEY_BYTES;
}

/// The endpoints that [`ClientBuilder`] takes, and the defaults and bounds of its options.
pub mod connect {
    pub use ratelimit_core::api::DEFAULT_TIMEOUT;

    pub use crate::builder::{
        DEFAULT_CONNECTIONS, DEFAULT_MAX_PENDING, DEFAULT_REBALANCE_INTERVAL, MAX_CONNECTIONS,
        MAX_DENIAL_CACHE_SIZE,
    };
    pub use crate::conn::Endpoint;
}

/// The details that an [`Error`], a [`WireError`] or a [`ConnectError`] can carry.
pub mod error {
    pub use ratelimit_core::api::CertError;
    pub use ratelimit_core::protocol::error::{KeyRefusal, Outage, QueueScope};
    pub use ratelimit_core::types::{KeyError, KeyHashError};
}

/// The parts of a [`Limit`].
pub mod limit {
    pub use ratelimit_core::policy::{
        Algorithm, CalendarPeriod, LimitError, LimitKind, RefillRate,
    };
}

/// The filters and pages of [`Client::list_overrides`] and [`Client::list_usage`].
pub mod listing {
    pub use ratelimit_core::api::{
        Cursor, OverrideFilter, Page, ParseCursorError, UsageEntry, UsageFilter,
    };
    pub use ratelimit_core::policy::OverrideEntry;
}

/// What [`ClientBuilder::on_outcome`] gets for the application's own metrics.
pub mod outcome {
    pub use ratelimit_core::api::{Operation, Outcome, OutcomeResult};
}

/// The parts of a [`KeyOverride`], and the changes that [`Client::set_override`] makes.
pub mod overrides {
    pub use ratelimit_core::policy::{
        MAX_NOTE_BYTES, OverrideChange, OverrideField, OverrideLayer, OverrideLimits,
        OverridePatch, ParseLayerError,
    };
}

/// What the nodes and `ratelimitctl` need beyond the public API. It can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::admin::connection::{
        call_admin, call_admin_within, datagrams_received, init_step, key_hasher,
    };
    pub use crate::builder::avoid_owners;
    pub use crate::conn::{
        EncodedChecks, EncodedRequest, Handshake, deadline_slack, response_margin,
    };
    pub use crate::peer::{
        ForwardBudget, ForwardError, ForwardPermit, PeerClient, PeerClientConfig, StoredCommits,
    };
    pub use crate::relay_breaker::{RelayBreaker, RelayTimer};
}
