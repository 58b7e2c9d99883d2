//! A distributed rate limiter that never admits more than the limit, with true sliding windows and
//! durable, replicated counts.
//!
//! Use [`Client`] to check limits in a cluster, or [`Limiter`] to embed the limiter in one process.
//! Both implement [`RateLimiter`]. The manual is in `src/docs`. An application that needs only the
//! client can depend on `ratelimit-client`, which builds without RocksDB.
//!
//! # Architecture
//!
//! Keys are hashed into 4,096 slots. Each slot has one owner, chosen by Paxos, which decides all of
//! its checks.
//!
//! This crate re-exports the public API of a workspace. Each member is a directory of `src/`, and
//! depends only on those below it in the table:
//!
//! | crate | responsibility |
//! |---|---|
//! | `sim` | the deterministic simulator |
//! | `ctl` | `ratelimitctl`, the admin CLI |
//! | `server` | the QUIC, HTTP, gRPC and Redis frontends, and the node that composes everything |
//! | `cluster` | forwarding, consensus, replication, slot transfer and gossip |
//! | `engine` | one node's limiter: the table of keys and the write-ahead log (WAL) |
//! | `client` | the client that sends each request to the owner of its key |
//! | `transport` | QUIC endpoints, TLS and certificates, for the client and the nodes alike |
//! | `config` | `node.toml` and `limits.toml`, with their diagnostics |
//! | `algorithm` | the sliding window and the other types of limit, without I/O |
//! | `core` | types, policies, routing, wire messages, and the API's traits and errors |
//!
//! ## Where to start
//!
//! | question | explanation | code |
//! |---|---|---|
//! | How does a sliding window decide? | `src/algorithm/lib.rs` | `peek_limit` in `src/algorithm/window_counts/mod.rs` |
//! | Where is a caller authorized? | `src/server/auth/mod.rs` | `Caller::authorize` in `src/server/auth/caller.rs` |
//! | What happens at start-up after a power loss? | `src/engine/recovery/mod.rs` | `recover_node` in `src/engine/recovery/startup.rs` |
//!
//! ## A check, from the socket to the WAL and back
//!
//! 1. `src/server/quic` reads a stream and batches all checks that have arrived. Like every
//!    frontend, it passes them through the `Dispatcher` to `src/server/node/backend.rs`.
//! 2. `NodeBackend::decide_locally` tries the local engine. It defers checks that must wait for another
//!    node, a hand-off or a disk read, and `src/cluster/proxy/retry.rs` retries those until their
//!    deadline.
//! 3. `Engine::check_batch` finds each policy, groups IPv6 addresses and hashes each key.
//! 4. `src/engine/table/key/checks.rs` applies the key's limits under its lock. A grant marks the
//!    key dirty and gets the sequence number of the commit that will contain it.
//! 5. `Engine::wait_durable` waits for that commit. In `src/engine/storage/committer.rs`, the first
//!    waiter appends all dirty keys to the WAL as one record. `src/cluster/replication` ships the
//!    same record to the replicas and waits for a quorum.
//! 6. The frontend writes the response. If the commit failed or missed its slot's quorum,
//!    `PendingDecision::release` first replaces the grant with an error, or with a degraded
//!    decision if its policy fails open. A replica that has forwarded the check responds as soon as
//!    it has stored the commit too (`src/core/protocol/provisional.rs`).
//!
//! An atomic check sends all of its keys down this path as one batch, and refunds the grants if any
//! key is denied. HTTP, Envoy, [`Client`] and [`Limiter`] all use `src/core/api/atomic_check/mod.rs`.
//!
//! ## How a slot gets its owner
//!
//! 1. `src/cluster/gossip` tracks the members, and `src/core/routing` computes who *should* hold
//!    each slot.
//! 2. `src/cluster/consensus` runs Paxos to choose the new configuration. `src/cluster/controller`
//!    executes its effects, and `src/cluster/transfer` copies the counts.
//! 3. **A slot is served only once its configuration is chosen.** This is enforced by
//!    `SlotProposal::conclude_if_chosen` in `src/cluster/consensus/proposal.rs`.

#[cfg(doctest)]
mod docs;

#[doc(inline)]
pub use ratelimit_client as client;
pub use ratelimit_client::{
    Allowed, AtomicDecision, Block, BoxFuture, Check, CheckCall, CheckFuture, CheckOptions, Client,
    ClientBuilder, ConnectError, Credentials, Cursor, DEFAULT_MAX_HOLD, DEFAULT_RESERVATION_TTL,
    DEFAULT_TIMEOUT, Decision, Denied, Error, Grant, Granted, KeyCall, KeyError, KeyOverride,
    KeyRefusal, Limit, LimitKind, Limits, MAX_ATOMIC_CHECKS, MAX_KEY_BYTES, OnUnavailable, Outage,
    OverrideChange, OverrideEntry, OverrideField, OverrideFilter, OverrideLayer, OverrideLimits,
    OverridePatch, Page, ParseCursorError, ParseLayerError, QueueScope, RateLimiter, Reservation,
    ReserveCall, Reserved, RetryPolicy, Role, SettleError, Source, Usage, UsageEntry, UsageFilter,
    UsageReport, WaitAllCall, WaitCall, WireError, retry_after,
};
#[doc(inline)]
pub use ratelimit_config as config;
pub use ratelimit_core::policy::{self, Policy, PolicySet};
pub use ratelimit_engine::{EngineError, Limiter, LimiterOptions};
pub use ratelimit_server::{node, testing};
