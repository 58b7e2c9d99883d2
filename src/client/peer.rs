//! The client with which a node forwards requests to another node, over a single connection.
//!
//! It has no routing and never resends a request that may have been executed; the proxy decides on
//! retries. While the peer is unreachable, requests are rejected at once.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quinn::ClientConfig;
use tokio::task::JoinSet;

use super::conn::{
    CallFailure, Connector, Destination, Dialer, EncodedRequest, EnqueueError, Envelope,
    EstablishedSession, Handshake, Health, MAX_RECONNECT_DELAY, ManagedConnection, Payload, Reply,
};
use crate::api::{ConnectError, Error, Stopwatch};
use crate::protocol::client::ResponseBody;

/// A connection attempt older than this probably sent its first packet before the peer was
/// listening, and QUIC retransmits that packet at growing intervals.
const STALE_ATTEMPT_AGE: Duration = Duration::from_millis(100);

/// How a node connects to its peers.
#[derive(Debug, Clone)]
pub(crate) struct PeerClientConfig {
    /// The node's certificate and the ALPN protocol.
    pub(crate) config: ClientConfig,
    pub(crate) handshake: Handshake,
    /// The source address of outgoing packets, or `None` to let the OS choose.
    pub(crate) bind_ip: Option<IpAddr>,
}

/// Limits the checks that are pending at one peer, across all workers.
#[derive(Debug)]
pub(crate) struct PeerBacklog {
    checks: AtomicUsize,
    max_checks: usize,
}

impl PeerBacklog {
    /// Creates a backlog that admits a request of any size while fewer than `max_checks` are
    /// pending.
    pub(crate) const fn new(max_checks: usize) -> Self {
        Self {
            checks: AtomicUsize::new(0),
            max_checks,
        }
    }

    fn try_acquire(self: &Arc<Self>, checks: usize) -> Option<BacklogPermit> {
        let pending = self.checks.fetch_add(checks, Ordering::Relaxed);
        let permit = BacklogPermit {
            backlog: Arc::clone(self),
            checks,
        };
        (pending < self.max_checks).then_some(permit)
    }
}

struct BacklogPermit {
    backlog: Arc<PeerBacklog>,
    checks: usize,
}

impl Drop for BacklogPermit {
    fn drop(&mut self) {
        self.backlog
            .checks
            .fetch_sub(self.checks, Ordering::Relaxed);
    }
}

/// A connection to one peer, which is kept up until this is dropped.
#[derive(Debug)]
pub(crate) struct PeerClient {
    connection: Arc<ManagedConnection>,
    backlog: Arc<PeerBacklog>,
    clock: Stopwatch,
    _task: JoinSet<()>,
}

impl PeerClient {
    /// Starts connecting to `address` (`host:port`) on the current tokio runtime.
    pub(crate) fn new(address: &str, config: PeerClientConfig, backlog: Arc<PeerBacklog>) -> Self {
        let clock = Stopwatch::start();
        let connection = ManagedConnection::new(backlog.max_checks, clock);
        let connector = PeerConnector {
            dialer: Dialer::new(vec![address.into()], config.config)
                .for_peer(config.handshake, config.bind_ip),
            connection: Arc::clone(&connection),
        };
        let mut task = JoinSet::new();
        task.spawn(connection.run(connector, None));
        Self {
            connection,
            backlog,
            clock,
            _task: task,
        }
    }

    /// Returns whether the runtime that ran the connection has shut down.
    pub(crate) fn is_closed(&self) -> bool {
        self.connection.health() == Health::Closed
    }

    /// Reports that the peer is alive. If there is no connection, an attempt is made at once and
    /// requests wait for it.
    pub(crate) fn reconnect_now(&self) {
        self.connection.reconnect_now();
    }

    /// Closes the current QUIC connection, which must have no pending requests.
    pub(crate) fn close(&self) {
        if let Some(connection) = self.connection.current() {
            connection.close();
        }
    }

    /// Sends a request. The timeout starts at the first poll. An error response from the peer is
    /// returned as `Ok(ResponseBody::Failed)`.
    ///
    /// Cancel safe: a request that is dropped before it is sent is not sent.
    ///
    /// # Errors
    /// Fails immediately with [`Error::Overloaded`] if the backlog is full.
    pub(crate) fn request(
        &self,
        request: EncodedRequest,
        timeout: Duration,
    ) -> Result<impl Future<Output = Result<ResponseBody, Error>> + Send + use<>, Error> {
        let permit = self.backlog.try_acquire(request.checks());
        let permit = permit.ok_or(Error::Overloaded)?;
        let (connection, clock) = (Arc::clone(&self.connection), self.clock);
        Ok(async move {
            let _permit = permit;
            let now = clock.now();
            let envelope = Envelope {
                destination: Destination::Owner,
                queued_at: now,
                deadline: now.saturating_add(timeout),
            };
            loop {
                let pending = connection.enqueue(Payload::Request(&request), envelope, None);
                let pending = pending.map_err(|error| match error {
                    EnqueueError::Full => Error::Overloaded,
                    EnqueueError::Down(error) => Error::Unreachable(error),
                    EnqueueError::Stale | EnqueueError::Closed => Error::Closed,
                })?;
                return match pending.await {
                    // There is no other connection to try, so wait for the next one.
                    Err(CallFailure::NotSent) if clock.now() < envelope.deadline => continue,
                    Ok(Reply::Body(body)) => Ok(body),
                    Ok(Reply::Decision(_)) => Err(Error::UnexpectedResponse),
                    Err(CallFailure::Refused(error)) => Ok(ResponseBody::Failed(error)),
                    Err(failure) => Err(failure.into_error(timeout)),
                };
            }
        })
    }
}

struct PeerConnector {
    dialer: Dialer,
    connection: Arc<ManagedConnection>,
}

impl Connector for PeerConnector {
    const MAX_DELAY_WHEN_FULL: Duration = MAX_RECONNECT_DELAY;
    const EXPECTS_CLOSE: bool = true;

    /// Restarts a stale attempt when the peer is reported alive, but only once: a slow peer may be
    /// reported alive again and again.
    async fn connect(&self) -> Result<EstablishedSession, ConnectError> {
        let should_restart = async {
            tokio::time::sleep(STALE_ATTEMPT_AGE).await;
            self.connection.reconnect_requested().await;
        };
        tokio::select! {
            biased;
            result = self.dialer.connect() => return result,
            () = should_restart => {}
        }
        self.dialer.connect().await
    }
}
