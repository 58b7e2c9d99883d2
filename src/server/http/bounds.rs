//! Everything that is bounded in the HTTP edge, each with its reason. Connections and checks in flight
//! are bounded with those of all protocols ([`crate::server::Bounds`]).

use std::time::Duration;

/// Bytes read ahead of a connection, and so the longest head of a request.
pub(super) const HEAD_BYTES_MAX: u16 = 16 * 1024;

/// Most headers of a request: browsers send some twenty, proxies add ten.
pub(super) const HEADERS_MAX: usize = 64;

/// Requests in flight on one HTTP/2 connection; each waits for one commit, so that a connection with as
/// many is granted a hundred thousand a second.
pub(super) const STREAMS_MAX: u32 = 256;

/// Bytes read of one connection before what they ask is begun with: far more than [`STREAMS_MAX`] checks.
pub(super) const TURN_BYTES_MAX: usize = 64 * 1024;

/// How often a silent HTTP/2 connection is asked whether it is still there.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(30);

/// How long it may take to answer.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Longest time that a request may ask to wait for.
pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The bounds that tests lower, to meet them soon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HttpLimits {
    /// Longest body: 1024 checks with short keys, or 200 with the longest.
    pub(super) max_body_bytes: usize,
    /// Most bytes of bodies of all connections at once: a thousand of the longest. One host has half of
    /// them at most ([`crate::server::shares`]).
    pub(super) max_total_body_bytes: usize,
    /// How long a body may take from its beginning to its end.
    pub(super) body_timeout: Duration,
    /// How long the head of a request may take after the last response, and so also how long a
    /// connection may be idle. Longer than the 60 s for which nginx keeps its own ones, and the 90 s
    /// of Go, so that it is they who close first and no request meets a closing connection.
    pub(super) idle_timeout: Duration,
    /// How long a handshake of TLS may take: several round trips to the other end of the world, and
    /// packets lost among them.
    pub(super) handshake_timeout: Duration,
    /// Requests over HTTP/2 that may be cancelled within `idle_timeout` before the node has begun with them:
    /// who waits for no answers can send far more than the node gets done. One host has half of them at most
    /// ([`crate::server::shares`]); one more ends its connection, with the checks of all others on that. Envoy
    /// asks for all its clients on one, lets each of them cancel some 500 at once, and may let a request pass
    /// whose check was lost. So there is room for forty such clients.
    pub(super) max_cancelled: usize,
}

impl Default for HttpLimits {
    fn default() -> Self {
        Self {
            max_body_bytes: 64 * 1024,
            max_total_body_bytes: 64 * 1024 * 1024,
            body_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(120),
            handshake_timeout: Duration::from_secs(10),
            max_cancelled: 40_000,
        }
    }
}
