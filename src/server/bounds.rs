//! Everything that is bounded in the server, each with its default and its reason.

use std::time::Duration;

use crate::protocol::client::MAX_BATCH_SIZE;

/// The server's bounds. All but [`ServerLimits::in_flight_max`] hold for a node's runtimes together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ServerLimits {
    /// Most connections of clients over QUIC; more are closed at once, unless another host has more than its
    /// share. An idle one costs some 50 KiB, and 10 KiB over TCP, so the default of 20,000 of each is 1.2 GB at
    /// most. Ten thousand that do nothing leave room for those that ask.
    pub(crate) max_connections: usize,
    /// The same over TCP, where each is also an open file.
    pub(crate) max_tcp_connections: usize,
    /// Most connections of other nodes and of admins. Each of 255 nodes has a session, a link, and one for
    /// requests from each of its workers, which are one a core: enough for 250 cores each.
    pub(crate) max_cluster_connections: usize,
    /// Handshakes in progress above which a newcomer must first show that it can receive at its
    /// address, which costs the node nothing: 256 are some 50 ms of one core's work.
    pub(crate) handshakes_before_retry: usize,
    /// Most handshakes in progress; more are refused, unless another address has more than its share.
    /// Four times the number above, so that those who came back are let in.
    pub(crate) max_handshakes: usize,
    /// A handshake takes a few round trips; one that takes longer than this is given up.
    pub(crate) handshake_timeout: Duration,
    /// How long a connection may stay without a hello.
    pub(crate) hello_timeout: Duration,
    /// Most checks whose answers wait for a sync, on one stream; more are answered `Overloaded`.
    /// A stream that has 8192 waiting for a sync of 2 ms is granted 4 million a second.
    pub(crate) max_in_flight: usize,
    /// Most checks whose answers wait, of all streams. With so many and a sync of 10 ms a node is granted
    /// 6 million a second. For those that wait for another node or the disk see [`ServerLimits::deferred_max`], and
    /// for answers that are there and wait for the rest of their request [`ServerLimits::held_max`].
    pub(crate) max_total_in_flight: usize,
    /// Most bytes of answers that slow readers have not taken, of all connections over QUIC, and of all
    /// over TCP; one more slow reader is closed at once. Over TCP no host has more than it leaves to others.
    pub(crate) max_unread_bytes: usize,
    /// How long a client may leave its answers unread; then its connection is closed.
    pub(crate) slow_reader_timeout: Duration,
    /// How long the end of a frame may take after its beginning; then its stream is reset.
    pub(crate) slow_frame_timeout: Duration,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            max_connections: 20_000,
            max_tcp_connections: 20_000,
            max_cluster_connections: 65_536,
            handshakes_before_retry: 256,
            max_handshakes: 1024,
            handshake_timeout: Duration::from_secs(10),
            hello_timeout: Duration::from_secs(5),
            max_in_flight: 8192,
            max_total_in_flight: 65_536,
            max_unread_bytes: 256 * 1024 * 1024,
            slow_reader_timeout: Duration::from_secs(10),
            slow_frame_timeout: Duration::from_secs(10),
        }
    }
}

impl ServerLimits {
    /// Most checks and commands that wait for other nodes or the disk: half of all, so that when one of those
    /// hangs, what does not need it is still decided.
    pub(super) const fn max_deferred(&self) -> usize {
        self.max_total_in_flight.div_ceil(2)
    }

    /// Most of them that wait for one node: a quarter, so that when it is silent, there is room for what needs
    /// the others or the disk.
    pub(crate) const fn max_deferred_per_owner(&self) -> usize {
        self.max_deferred().div_ceil(4)
    }

    /// Most answers of requests in which a check waits for another node or the disk, also those that are there
    /// already: 128 for each check that may wait so. At some 80 bytes each they are 340 MB by default.
    pub(super) const fn max_buffered_decisions(&self) -> usize {
        self.max_total_in_flight.saturating_mul(64)
    }
}

/// Bytes of requests that are decided as one batch. A batch needs up to fifty times as much memory
/// while it is decided (a check may be four bytes long), so this keeps it at a few megabytes.
pub(super) const ROUND_BYTES_MAX: usize = 64 * 1024;

/// Places for pieces of a stream that one call may take: a full read of packets of 1200 bytes.
pub(super) const PIECES: usize = 32;

/// Longest part of a client's name that is logged.
pub(super) const AGENT_BYTES_MAX: usize = 64;

const _: () = assert!(
    MAX_BATCH_SIZE <= 8192,
    "the default in_flight_max must hold a batch"
);
