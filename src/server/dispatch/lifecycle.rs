//! [`Lifecycle`]: when the frontends end their connections.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ratelimit_core::types::MonoTime;
use tokio::sync::watch;

use crate::shutdown::ShutdownSignal;

/// Whether the node is shutting down, or is cut off from its peers.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    /// Set to the drain timeout when shutdown begins.
    shutdown: watch::Sender<Option<Duration>>,
    /// Whether the node is not ready because it is cut off from its peers.
    is_isolated: AtomicBool,
    isolated_connection_age: Duration,
    clock: fn() -> MonoTime,
}

impl Lifecycle {
    pub(super) fn new(isolated_connection_age: Duration, clock: fn() -> MonoTime) -> Self {
        Self {
            shutdown: watch::Sender::new(None),
            is_isolated: AtomicBool::new(false),
            isolated_connection_age,
            clock,
        }
    }

    /// Stops accepting connections and requests. Requests that were already read have `drain` to
    /// complete. Waiters are answered with `Unavailable` at once, so that they go to another node
    /// instead of delaying the shutdown.
    ///
    /// A later call can only shorten the drain, and its timeout counts from that call.
    pub(crate) fn shutdown(&self, drain: Duration) {
        self.shutdown.send_if_modified(|current| {
            let is_shorter = current.is_none_or(|current| drain < current);
            if is_shorter {
                *current = Some(drain);
            }
            is_shorter
        });
    }

    pub(crate) fn set_isolated(&self, is_isolated: bool) {
        self.is_isolated.store(is_isolated, Ordering::Relaxed);
    }

    /// Whether to end a TCP connection that carries checks, once they are answered, so that its
    /// client chooses a node again.
    ///
    /// A load balancer sends no new connections to a node that is cut off from its peers, but it
    /// never moves an old one. The node goes on answering, because it may be the only survivor.
    pub(crate) fn should_reconnect(&self, opened_at: MonoTime) -> bool {
        self.is_isolated.load(Ordering::Relaxed)
            && (self.clock)().since(opened_at) >= self.isolated_connection_age
    }

    /// Returns a signal that [`Self::shutdown`] triggers.
    pub(crate) fn shutdown_signal(&self) -> ShutdownSignal {
        ShutdownSignal::new(self.shutdown.subscribe())
    }
}
