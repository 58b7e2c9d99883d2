//! A distributed rate limiter that never admits more than the limit, with true sliding windows and
//! durable, replicated counts.
//!
//! Use [`Client`] to check limits in a cluster, or [`Limiter`] to embed the limiter in one process.
//! Both implement [`RateLimiter`]. The manual is in `src/docs`. An application that needs only the
//! client can depend on `ratelimit-client`, which builds without RocksDB. This crate re-exports all
//! of that one.
//!
//! # Architecture
//!
//! A *check* asks for permits for a key under a *policy*, which is a named set of limits. An
//! allowed check is a *grant*. Keys are hashed into 4,096 *slots*. Paxos chooses each slot's
//! *configuration*: its replicas, and among them the *owner*, which *serves* the slot by deciding
//! all of its checks. A *commit* stores the changes of many keys at once.
//! `src/docs/reference/glossary.md` and `src/docs/internals/glossary.md` have the other terms.
//!
//! This crate re-exports the public API of a workspace. Each member is a directory of `src/`, and
//! depends only on those below it in the table:
//!
//! | crate | responsibility |
//! |---|---|
//! | `sim` | the deterministic simulator |
//! | `ctl` | `ratelimitctl`, the admin CLI |
//! | `server` | the QUIC, HTTP, gRPC and Redis frontends, and the node that composes everything |
//! | `presentation` | what both programs show: the cluster's health with its advice, JSON, and progress |
//! | `cluster` | forwarding, consensus, replication, slot transfer and gossip |
//! | `engine` | one node's limiter: the table of keys and the write-ahead log (WAL) |
//! | `client` | the client that sends each request to the owner of its key, or to a nearer replica |
//! | `transport` | QUIC endpoints, TLS and certificates, for the client and the nodes alike |
//! | `config` | `node.toml` and `limits.toml`, with their diagnostics |
//! | `algorithm` | the sliding window and the other types of limit, without I/O |
//! | `core` | types, policies, routing, wire messages, and the API's traits and errors |
//!
//! ## A check, from the socket to the WAL and back
//!
//! This follows the request that the SDKs send, `POST /v1/check`, for one key with a sliding
//! window. It has arrived at the key's owner, in a cluster with three replicas.
//!
//! 1. **Read.** hyper reads the request, and passes it to `RequestHandler::handle` in
//!    `src/server/http/connection.rs`. `HttpService::call` in `src/server/http/service.rs` sends
//!    checks past the router.
//! 2. **Parse and authorize.** `check_all` in `src/server/http/api/checks.rs` parses the JSON, and
//!    asks `Caller::authorize` in `src/server/auth/caller.rs` about each policy. `decide` in
//!    `src/server/http/api/atomic.rs` passes it straight on, because one key needs no rollback.
//! 3. **Dispatch.** Three calls lead to the engine. `Dispatcher::decide` in
//!    `src/server/dispatch/mod.rs` admits the check, or refuses it if the node stays full.
//!    `CheckBatch::start` in `src/server/dispatch/checks.rs`, where all frontends meet, sheds what an
//!    overloaded worker has no time for, and separates what is decided here from what is not.
//!    `NodeBackend::decide_locally` in `src/server/node/backend.rs` enters a *critical section*, in
//!    which a panic stops the node.
//! 4. **Find the key.** `Engine::check_batch` in `src/engine/engine.rs` looks up the policy and
//!    hashes the key. `Checker::decide_batch` in `src/engine/request/check.rs` then calls
//!    `Table::check` in `src/engine/table/key_table.rs`, or its shortcut `check_prefetched`. Both
//!    lock the key's *stripe*, a part of the table with a lock of its own.
//! 5. **Decide.** `check_record` in `src/engine/table/key/checks.rs` applies the key's limits. The
//!    common grant is made by `grant_compact` in `src/algorithm/key_state/window_counts/mod.rs`, and
//!    `src/algorithm/lib.rs` explains the algorithm. The key is marked as dirty, and the grant
//!    returns to step 3 as a `PendingDecision`, which names the commit that will contain it.
//! 6. **Store.** `CheckBatch::finish` waits for that commit, through `Engine::wait_durable`. One of
//!    the waiting tasks runs `Committer::commit` in `src/engine/storage/committer.rs`, which
//!    appends all dirty keys to the WAL as one record.
//! 7. **Replicate.** Just before that append, `WalSource::take_commit` in
//!    `src/engine/state/wal_source.rs` passes the record to `CommitQuorum::on_commit` in
//!    `src/cluster/replication/replicator/mod.rs`. `LogShipper::ship` in
//!    `src/cluster/replication/replicator/shipper.rs` queues it for the other replicas. If their
//!    streams run on the committing worker, it leaves after the append.
//!    `QuorumTracker::on_applied` in `src/cluster/replication/tracker/mod.rs`
//!    records each acknowledgement, and the wait ends once a quorum has the commit.
//! 8. **Respond.** `PendingDecision::release` in `src/engine/response.rs` gives out the decision.
//!    If the commit has failed or missed its quorum, it replaces the grant with an error, or, if
//!    the policy fails open, with a grant that is marked as *degraded*.
//!    `Recorder::record` in `src/server/dispatch/recorder.rs` counts the outcome, and
//!    `src/server/http/response.rs` renders it.
//!
//! If another node owns the key, step 4 returns the check as *deferred*. `RequestRouter::defer` in
//! `src/cluster/proxy/mod.rs` hands it to `RetryLoop::run` in `src/cluster/proxy/retry.rs`, which
//! forwards it over QUIC until its deadline. The owner reads it with `RequestBatch::serve` in
//! `src/server/quic/batch.rs`, and joins this path at `CheckBatch::start`. A forwarding node that
//! is itself a replica responds as soon as it has stored the commit, which
//! `src/core/protocol/provisional.rs` explains.
//!
//! A check of several keys sends them down this path as one batch, and refunds the grants if any
//! key is denied. HTTP, Envoy, [`Client`] and [`Limiter`] all use
//! `src/core/api/atomic_check/mod.rs` for that.
//!
//! ## How a slot gets its owner
//!
//! 1. `src/cluster/gossip` tracks the members, and `src/core/routing` computes who *should* hold
//!    each slot.
//! 2. `src/cluster/consensus` runs Paxos to choose the new configuration. `src/cluster/controller`
//!    executes its effects, and `src/cluster/transfer` copies the counts.
//! 3. **A slot is served only once its configuration is chosen.** This is enforced by
//!    `SlotProposal::conclude_if_chosen` in `src/cluster/consensus/proposal.rs`.
//!
//! ## What the guarantee rests on
//!
//! These modules keep a cluster from admitting more than the limit. `tests/it/mutations.rs` fails
//! if a mutation that puts a limit at risk lies outside them.
//!
//! | module | its part of the guarantee |
//! |---|---|
//! | `src/algorithm` | A key's counts never allow more than its limits. |
//! | `src/engine/table` | Each operation on a key is atomic, and runs only while its slot is served. Commits, snapshots and evictions lose nothing of its state. |
//! | `src/engine/policy`, `src/engine/request` | A request is decided under its key's limits, and waits for a commit as durable as its policy demands. |
//! | `src/engine/storage` | A change is in the commit that its caller waits for. |
//! | `src/engine/response.rs` | No grant that has a commit is released before that is durable. |
//! | `src/engine/escrow`, `src/engine/reports.rs`, `src/cluster/escrow`, `src/core/policy/tolerance.rs` | The grants from memory that no commit has yet fit into the reserve that every decision keeps. |
//! | `src/engine/clock`, `src/engine/state` | A step of the wall clock ends neither a window nor a calendar period early. |
//! | `src/engine/recovery`, `src/engine/backup` | After a crash, counts are replayed from the WAL. A key whose counts may be lost, or stale after a restore, grants nothing until they have expired. |
//! | `src/cluster/replication` | A commit is durable only once a quorum of its slot's replicas has it. |
//! | `src/cluster/consensus` | A slot has one owner at a time, and a new owner starts from every commit that a quorum has. |
//! | `src/cluster/controller`, `src/engine/slots.rs` | What consensus decides about a slot is stored before it takes effect. |
//! | `src/cluster/transfer` | A copy of a slot is complete before it is used. |
//! | `src/cluster/peer/verifier.rs` | A node whose data directory was restored from an older copy cannot rejoin. |
//! | `src/cluster/catalog` | No acknowledged change of the policies is lost. |
//! | `src/server/admission` | A flood does not look like an outage, and a key that floods gets no error that fails open. |
//! | `src/core/api/atomic_check` | A call with several keys refunds only its own grants, and each of them once. |
//! | `src/core/api/renewal.rs` | A holder is told of the loss of its reservation before the owner lets it expire. |
//! | `src/client/lease.rs`, `src/client/driver.rs`, `src/core/runtime/clock.rs` | A leased permit is spent or refunded once, and never spent after its lease has ended. |
//! | `src/client/denial_cache.rs` | A client caches only denials, and only briefly. |

#[cfg(doctest)]
mod docs;

#[doc(inline)]
pub use ratelimit_client::*;
pub use ratelimit_core::policy::{Policy, PolicySet};
pub use ratelimit_engine::{EngineError, Limiter, LimiterOptions};
pub use ratelimit_server::testing;

/// The configuration files: `node.toml` ([`NodeConfig`](config::NodeConfig)) and `limits.toml`
/// ([`PolicyFile`](config::PolicyFile)). A file with any error is rejected as a whole.
pub mod config {
    pub use ratelimit_config::{
        AfterPowerLoss, BearerToken, ClockConfig, ClusterConfig, ConfigError, Diagnostic,
        HeaderStyle, HttpConfig, InvalidToken, LogConfig, LogError, LogFormat, NodeConfig,
        PolicyFile, RespConfig, ServerConfig, Severity, SourceLocation, StorageConfig, TableConfig,
        TokenConfig, TokenRole, UdpConfig, Validated, WaitersConfig, parse_level, render_policies,
    };
}

/// Runs a node inside an application.
pub mod node {
    pub use ratelimit_server::node::{Node, NodeOptions, StartError};
}

/// Limits and policies. A [`Policy`] combines up to four [`Limit`]s with tiers, file overrides and
/// failure behaviour, and a [`PolicySet`] is the validated content of `limits.toml`.
pub mod policy {
    pub use ratelimit_core::policy::{
        Algorithm, BUCKETS_PER_WINDOW, CalendarPeriod, DEFAULT_MAX_POLICIES, DenialCause,
        Durability, KeyOverride, Limit, LimitError, LimitKind, LimitList, Limits, ListedLimit,
        MAX_CONCURRENT, MAX_LEASE_MS, MAX_LIMITS, MAX_NOTE_BYTES, MAX_POLICY_NAME_BYTES,
        MAX_RESERVATION_TTL, MAX_WINDOW_MS, OnFailure, OverrideChange, OverrideEntry,
        OverrideField, OverrideLayer, OverrideLimits, OverridePatch, ParseLayerError, Policy,
        PolicySet, RefillRate, TimeZone, UnknownTimeZone, descriptors, is_policy_name,
    };

    /// IP addresses as keys: the grouping of IPv6 addresses, and CIDR ranges.
    pub mod address {
        pub use ratelimit_core::policy::address::{
            AddressRange, InvalidIpv6Prefix, Ipv6Prefix, RangeError, parse_address,
        };
    }
}
