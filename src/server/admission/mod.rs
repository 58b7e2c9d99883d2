//! Admission control: node-wide limits on connections, in-flight requests and unread responses.
//!
//! Usage is tracked by permits that release their share on drop, so no code path can leak it.
//!
//! [`per_host`] shares these limits fairly between hosts, and [`preauth`] bounds the connections
//! that have not shown a token yet.
//!
//! These limits are ceilings, which bound memory. A node that is short of CPU refuses checks long
//! before it reaches them: the [`shedder`] decides how many, and [`hot_keys`] which ones are refused first.

pub(crate) mod hot_keys;
pub(crate) mod per_host;
pub(crate) mod preauth;
pub(crate) mod shedder;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

pub(crate) use ratelimit_cluster::proxy::OVERLOADED;
use ratelimit_core::protocol::client::MAX_BATCH_SIZE;
use ratelimit_core::types::has_room;
use tokio::sync::Notify;

use self::per_host::{ConnectionLimiter, ConnectionPermit, PerHostQuota, QuotaPermit};
use self::preauth::PreAuthLimiter;

const DEFAULT_MAX_IN_FLIGHT: usize = 8192;
const _: () = assert!(MAX_BATCH_SIZE <= DEFAULT_MAX_IN_FLIGHT);

/// The server's limits and timeouts. All but `max_in_flight` apply to the node as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ServerLimits {
    /// The worker threads, each of which sheds load by itself.
    pub(crate) workers: usize,
    /// Client connections over QUIC. An idle one costs about 50 KiB, or 25 KiB over TCP, so the
    /// default of 20,000 of each needs at most 1.5 GB.
    pub(crate) max_connections: usize,
    /// TCP connections, each of which also needs a file descriptor.
    pub(crate) max_tcp_connections: usize,
    /// Peer and admin connections. Each of up to 255 peers opens one for control, one for
    /// replication and one per worker, so the default allows 250 workers per node.
    pub(crate) max_cluster_connections: usize,
    /// Concurrent handshakes above which a client must first validate its address with a stateless
    /// QUIC Retry. The default is about 50 ms of work for one core.
    pub(crate) handshakes_before_retry: usize,
    /// Concurrent handshakes. Larger than `handshakes_before_retry`, to leave capacity for
    /// validated clients.
    pub(crate) max_handshakes: usize,
    pub(crate) handshake_timeout: Duration,
    /// Time for a new connection to send its hello, or its token over RESP.
    pub(crate) hello_timeout: Duration,
    /// Checks of one stream that await their response. With a 2 ms fsync the default allows 4
    /// million grants per second.
    pub(crate) max_in_flight: usize,
    /// Checks of all streams that await their response. With a 10 ms fsync the default allows 6
    /// million grants per second.
    pub(crate) max_total_in_flight: usize,
    /// Response bytes that slow readers have not consumed, counted separately for QUIC and TCP. A
    /// connection that would exceed it is closed.
    pub(crate) max_unread_bytes: usize,
    /// Time for a client to read its responses before its connection is closed.
    pub(crate) slow_reader_timeout: Duration,
    /// Time from the first to the last byte of a frame before its stream is reset.
    pub(crate) slow_frame_timeout: Duration,
    /// The age from which an isolated node asks a TCP client to reconnect. A client that has no
    /// other node to go to pays for one new connection in this time.
    pub(crate) isolated_connection_age: Duration,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            workers: 1,
            max_connections: 20_000,
            max_tcp_connections: 20_000,
            max_cluster_connections: 65_536,
            handshakes_before_retry: 256,
            max_handshakes: 1024,
            handshake_timeout: Duration::from_secs(10),
            hello_timeout: Duration::from_secs(5),
            max_in_flight: DEFAULT_MAX_IN_FLIGHT,
            max_total_in_flight: 65_536,
            max_unread_bytes: 256 * 1024 * 1024,
            slow_reader_timeout: Duration::from_secs(10),
            slow_frame_timeout: Duration::from_secs(10),
            isolated_connection_age: Duration::from_secs(5),
        }
    }
}

impl ServerLimits {
    /// Checks and commands that wait for another node or a disk read. Half of the total, so that a
    /// stalled peer or disk leaves capacity for requests that do not depend on it.
    pub(crate) const fn max_deferred(&self) -> usize {
        self.max_total_in_flight.div_ceil(2)
    }

    /// Deferred checks that wait for a single owner, so that one unresponsive node leaves capacity
    /// for the others.
    pub(crate) const fn max_deferred_per_owner(&self) -> usize {
        self.max_deferred().div_ceil(4)
    }

    /// Decisions buffered because another check of the same request is deferred. This allows 128
    /// per deferred check, or about 340 MB by default.
    pub(crate) const fn max_buffered_decisions(&self) -> usize {
        self.max_total_in_flight.saturating_mul(64)
    }
}

/// Tracks resource usage across all worker runtimes of a node.
#[derive(Debug)]
pub(crate) struct Admission {
    limits: ServerLimits,
    handshakes: ConnectionLimiter,
    client_connections: ConnectionLimiter,
    tcp_connections: ConnectionLimiter,
    preauth: Arc<PreAuthLimiter>,
    cluster_connections: Gauge,
    /// Checks that wait for their commit.
    in_flight: Gauge,
    /// Checks and commands that wait for another node or a disk read. Not included in `in_flight`.
    deferred: Gauge,
    /// All decisions of the requests that wait for some of their checks.
    buffered_decisions: Gauge,
    /// Checks and commands that wait to be admitted.
    waiting: Gauge,
    unread_quic_bytes: Gauge,
    unread_tcp_bytes: PerHostQuota,
}

/// What to do with an incoming QUIC connection attempt.
#[derive(Debug)]
pub(crate) enum Admit {
    Accept(ConnectionPermit),
    /// Send a Retry packet to validate the client's address.
    Retry,
    Refuse,
}

impl Admission {
    pub(crate) fn new(limits: ServerLimits) -> Self {
        Self {
            limits,
            handshakes: ConnectionLimiter::default(),
            client_connections: ConnectionLimiter::default(),
            tcp_connections: ConnectionLimiter::default(),
            preauth: PreAuthLimiter::new(limits.max_tcp_connections),
            cluster_connections: Gauge::default(),
            in_flight: Gauge::default(),
            deferred: Gauge::default(),
            buffered_decisions: Gauge::default(),
            waiting: Gauge::default(),
            unread_quic_bytes: Gauge::default(),
            unread_tcp_bytes: PerHostQuota::new(limits.max_unread_bytes),
        }
    }

    pub(crate) const fn limits(&self) -> &ServerLimits {
        &self.limits
    }

    pub(crate) fn admit_handshake(&self, from: IpAddr, address_validated: bool) -> Admit {
        if !address_validated && self.open_handshakes() >= self.limits.handshakes_before_retry {
            return Admit::Retry;
        }
        self.handshakes
            .try_acquire(from, self.limits.max_handshakes)
            .map_or(Admit::Refuse, Admit::Accept)
    }

    pub(crate) fn admit_client(&self, from: IpAddr) -> Option<ConnectionPermit> {
        self.client_connections
            .try_acquire(from, self.limits.max_connections)
    }

    /// Peers and admins have their own limit, so that clients cannot partition a node from its
    /// cluster.
    pub(crate) fn admit_peer_or_admin(&self) -> Option<Permit> {
        self.cluster_connections
            .try_add(1, self.limits.max_cluster_connections)
    }

    /// TCP connections have their own limit, so that unauthenticated ones cannot lock out QUIC
    /// clients.
    pub(crate) fn admit_tcp(&self, from: IpAddr) -> Option<ConnectionPermit> {
        self.tcp_connections
            .try_acquire(from, self.limits.max_tcp_connections)
    }

    pub(crate) const fn preauth(&self) -> &Arc<PreAuthLimiter> {
        &self.preauth
    }

    pub(crate) fn open_handshakes(&self) -> usize {
        self.handshakes.count()
    }

    pub(crate) fn open_connections(&self) -> usize {
        self.client_connections.count()
            + self.cluster_connections.get()
            + self.tcp_connections.count()
    }

    /// Returns the sum of the permits that requests hold.
    #[cfg(test)]
    pub(crate) fn request_permits(&self) -> usize {
        self.in_flight.get()
            + self.deferred.get()
            + self.buffered_decisions.get()
            + self.waiting.get()
    }

    /// Whether the node can accept a request of a caller that has `load` checks outstanding.
    pub(crate) fn has_capacity(&self, load: usize) -> bool {
        let used = self.in_flight.get() + self.deferred.get();
        has_room(used, self.limits.max_total_in_flight, load)
    }

    /// Whether a request may wait for a peer or a disk read, if its caller has `load` checks
    /// outstanding.
    pub(crate) fn can_defer(&self, load: usize) -> bool {
        has_room(self.deferred.get(), self.limits.max_deferred(), load)
            && self.buffered_decisions.get() < self.limits.max_buffered_decisions()
    }

    /// Lets `checks` wait to be admitted. Returns `None` if too many are waiting already.
    pub(crate) fn admit_waiting(&self, checks: usize) -> Option<Permit> {
        has_room(self.waiting.get(), self.limits.max_deferred(), checks)
            .then(|| self.waiting.add(checks))
    }

    /// Resolves once `admits` accepts a caller with `load` checks. Cancel safe.
    ///
    /// Each release wakes one request, so waiting costs nothing while the node stays full.
    pub(crate) async fn wait_until(&self, admits: fn(&Self, usize) -> bool, load: usize) {
        while !admits(self, load) {
            tokio::select! {
                biased;
                () = self.in_flight.0.released.notified() => {}
                () = self.deferred.0.released.notified() => {}
                () = self.buffered_decisions.0.released.notified() => {}
            }
        }
        // The release may have made room for the next request too.
        self.in_flight.0.released.notify_one();
    }

    /// Counts checks that wait for a commit. This may exceed the limit, since they are already
    /// decided.
    pub(crate) fn track_in_flight(&self, checks: usize) -> Permit {
        self.in_flight.add(checks)
    }

    /// Counts checks or commands that wait for a peer or a disk read.
    pub(crate) fn track_deferred(&self, checks: usize) -> Permit {
        self.deferred.add(checks)
    }

    /// Counts the decisions of a request that contains a deferred check.
    ///
    /// A request with one check buffers nothing, which saves the common case a write to a shared
    /// cache line.
    pub(crate) fn track_buffered(&self, decisions: usize) -> Option<Permit> {
        (decisions > 1).then(|| self.buffered_decisions.add(decisions))
    }

    /// Accounts for response bytes that a QUIC client has not read. Returns `None` at the limit.
    pub(crate) fn reserve_unread_quic(&self, bytes: usize) -> Option<Permit> {
        self.unread_quic_bytes
            .try_add(bytes, self.limits.max_unread_bytes)
    }

    /// Accounts for response bytes that a TCP client has not read. Returns `None` if its host has
    /// used up its share, which is enforced here because TCP clients need no certificate.
    pub(crate) fn reserve_unread_tcp(&self, reader: IpAddr, bytes: usize) -> Option<QuotaPermit> {
        self.unread_tcp_bytes.try_acquire(reader, bytes)
    }
}

/// The sum of all live [`Permit`]s for one resource.
#[derive(Debug, Default)]
struct Gauge(Arc<Usage>);

#[derive(Debug, Default)]
struct Usage {
    total: AtomicUsize,
    released: Notify,
}

impl Gauge {
    fn get(&self) -> usize {
        self.0.total.load(Ordering::Relaxed)
    }

    fn add(&self, amount: usize) -> Permit {
        self.0.total.fetch_add(amount, Ordering::Relaxed);
        self.permit(amount)
    }

    fn try_add(&self, amount: usize, max: usize) -> Option<Permit> {
        let total = self.0.total.fetch_add(amount, Ordering::Relaxed) + amount;
        // Created first, so that dropping it undoes the addition.
        let permit = self.permit(amount);
        (total <= max).then_some(permit)
    }

    fn permit(&self, amount: usize) -> Permit {
        Permit {
            usage: Arc::clone(&self.0),
            amount,
        }
    }
}

/// An amount of a node-wide resource, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    usage: Arc<Usage>,
    amount: usize,
}

impl Permit {
    /// Releases up to `amount` early.
    pub(crate) fn release(&mut self, amount: usize) {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        self.usage.total.fetch_sub(amount, Ordering::Relaxed);
        self.usage.released.notify_one();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.release(self.amount);
    }
}
