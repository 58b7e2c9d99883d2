//! A distributed rate limiter that never admits more than the limit, with true sliding windows and
//! durable, replicated counts.
//!
//! Use [`Client`] to check limits in a cluster, or [`Limiter`] to embed the limiter in one process.
//! Both implement [`RateLimiter`]. The manual is in [`docs`]. For the client alone, without
//! RocksDB, set `default-features = false, features = ["client"]`.
//!
//! # Architecture
//!
//! Keys are hashed into 4,096 slots. Each slot has one owner, chosen by Paxos, which decides all of
//! its checks. A module may import only those below it:
//!
//! | module | responsibility |
//! |---|---|
//! | [`node`] | builds a node from its configuration, starts it and shuts it down |
//! | [`server`] | QUIC, HTTP, gRPC and Redis frontends |
//! | [`cluster`] | forwarding, consensus, replication, slot transfer and gossip |
//! | [`client`] | sends each request to the owner of its key |
//! | [`engine`] | one node's limiter: checks, quarantine and recovery |
//! | [`storage`] | write-ahead log (WAL), group commit and checkpoints on RocksDB |
//! | [`table`] | lock-striped hash table of key states |
//! | [`config`], [`api`] | configuration files; atomic checks, reservations and errors |
//! | [`transport`], [`protocol`] | QUIC endpoints and TLS; wire messages |
//! | [`algorithm`] | the four types of limit, and the slot clock |
//! | [`policy`], [`routing`] | limits, rules and address ranges; key hash, ring and slot map |
//! | [`telemetry`], [`runtime`], [`types`] | logging; threads and the simulator's hooks; shared value types |
//!
//! ## A check, from the socket to the WAL and back
//!
//! 1. `src/server/quic` reads a stream and batches all checks that have arrived. Like every
//!    frontend, it reaches the node's `Backend` (implemented in `src/node/backend.rs`) through the
//!    [`Dispatcher`](server::Dispatcher).
//! 2. [`RequestRouter::decide`](cluster::proxy::RequestRouter::decide) tries the local engine. It
//!    defers checks that must wait for another node, a hand-off or a disk read, and
//!    `src/cluster/proxy/retry.rs` retries those until their deadline.
//! 3. [`Engine::check_batch`](engine::Engine::check_batch) finds each policy, groups IPv6
//!    addresses and hashes each key.
//! 4. `src/table/decide.rs` locks the key's stripe and applies [`algorithm::window`]. A grant marks
//!    the key dirty and gets the sequence number of the commit that will contain it.
//! 5. [`Engine::wait_durable`](engine::Engine::wait_durable) waits for that commit. In
//!    [`storage::committer`], the first waiter appends all dirty keys to the WAL as one record.
//!    [`cluster::replication`] ships the same record to the replicas and waits for a quorum.
//! 6. The frontend writes the response. If the commit failed or missed its slot's quorum,
//!    [`PendingDecision::release`](engine::PendingDecision::release) first replaces the grant with
//!    an error, or with a degraded decision if its policy fails open.
//!
//! An atomic check sends all of its keys down this path as one batch, and refunds the grants if any
//! key is denied. HTTP, Envoy, `Client` and `Limiter` all use `src/api/atomic_check.rs` for that.
//!
//! ## How a slot gets its owner
//!
//! 1. [`cluster::gossip`] tracks the members, and [`routing`] computes who *should* hold each slot.
//! 2. [`cluster::consensus`] runs Paxos to choose the new configuration. [`cluster::controller`]
//!    executes its effects, and [`cluster::transfer`] copies the counts.
//! 3. **A slot is served only once its configuration is chosen.** This is enforced by
//!    `SlotProposal::conclude_if_chosen` in `src/cluster/consensus/proposal.rs`.

#[cfg(any(doc, doctest))]
pub mod docs;

#[doc(inline)]
pub use ratelimit_client as client;
pub use ratelimit_client::{
    Allowed, AtomicDecision, BoxFuture, Check, CheckCall, CheckOptions, Client, ClientBuilder,
    ConnectError, Credentials, DEFAULT_RESERVATION_TTL, DEFAULT_TIMEOUT, Decision, Denied, Error,
    Grant, KeyCall, KeyError, KeyOverride, KeyRefusal, Limit, LimitKind, Limits, MAX_ATOMIC_CHECKS,
    MAX_KEY_BYTES, OnUnavailable, Outage, OverrideCursor, OverrideEntry, OverrideLimits,
    OverridePage, ParseCursorError, RateLimiter, Reservation, ReserveCall, Reserved, RetryPolicy,
    Role, SettleError, Source, Usage, WaitCall, WireError, transport,
};
pub use ratelimit_core::policy::{
    Policy, PolicySet, {self},
};
pub use ratelimit_engine::{EngineError, Limiter, LimiterOptions, config};
pub use ratelimit_server::{node, testing};

/// Compiles the README's examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
