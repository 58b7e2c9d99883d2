//! The client with which a node forwards requests to another node, over a single connection.
//!
//! It has no routing and never resends a request that may have been executed; the proxy decides on
//! retries. While the peer is unreachable, requests are rejected at once.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::ClientConfig;
use ratelimit_core::api::{ConnectError, Error, Stopwatch};
use ratelimit_core::protocol::client::{ProvisionalDecisions, ResponseBody};
use ratelimit_core::protocol::provisional::NeededCommit;
use ratelimit_core::runtime::simulation;
use ratelimit_core::telemetry::Lateness;
use ratelimit_core::types::{NodeId, has_room};
use ratelimit_transport::tls::Revocations;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::conn::{
    CallFailure, Connector, Destination, Dialer, EncodedRequest, EnqueueError, Envelope,
    EstablishedSession, Handshake, Health, MAX_RECONNECT_DELAY, ManagedConnection, Payload, Reply,
};

/// A connection attempt older than this probably sent its first packet before the peer was
/// listening, and QUIC retransmits that packet at growing intervals.
const STALE_ATTEMPT_AGE: Duration = Duration::from_millis(100);

/// The first handshake with a healthy peer ends within this time, even in a flood.
const FIRST_HANDSHAKE_TIME: Duration = Duration::from_secs(1);

/// How long a sent request still waits for a responsive node after its slot has moved. After a
/// hand-off the old owner responds at once, and sending the request again would count it twice.
const OLD_OWNER_WAIT: Duration = Duration::from_millis(500);

/// Why a forwarded request got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardError {
    /// Nothing was sent, because too many requests are pending at a peer that seems to be up.
    Overloaded,
    /// Nothing was sent, so the request can safely be repeated.
    NotSent {
        /// For how long connection attempts have been failing, if they have.
        down_for: Option<Duration>,
    },
    /// The request was sent and may have been executed.
    InDoubt,
}

/// What the forwarding node has stored as a replica.
pub trait StoredCommits: Sync {
    /// Resolves once this node has stored all of `commits`, which may be never. Cancel safe.
    fn wait_until_stored(&self, commits: &[NeededCommit]) -> impl Future<Output = ()> + Send;
}

/// How a node connects to its peers.
#[derive(Debug, Clone)]
pub struct PeerClientConfig {
    /// The node's certificate and the ALPN protocol.
    pub config: ClientConfig,
    /// The certificates that a peer must not present.
    pub revocations: Revocations,
    /// How each connection is opened.
    pub handshake: Handshake,
    /// The source address of outgoing packets, or `None` to let the OS choose.
    pub bind_ip: Option<IpAddr>,
    /// While the node is late, it gives up on a peer less readily.
    pub lateness: Arc<Lateness>,
}

/// Limits the checks that are pending at one peer, across all workers.
#[derive(Debug)]
pub struct ForwardBudget {
    checks: AtomicUsize,
    max_checks: usize,
    /// Wakes one waiting request after each release. If that gets a permit, it wakes the next.
    room: Notify,
}

impl ForwardBudget {
    /// Creates a budget of `max_checks` pending checks.
    pub const fn new(max_checks: usize) -> Self {
        Self {
            checks: AtomicUsize::new(0),
            max_checks,
            room: Notify::const_new(),
        }
    }

    /// Admits `checks` of a caller that has `load` checks outstanding, if it [`has_room`].
    pub fn try_acquire(self: &Arc<Self>, checks: usize, load: usize) -> Option<ForwardPermit> {
        // One large request must not use up a small budget by itself.
        let checks = checks.min(self.max_checks.div_ceil(4));
        let add = |pending| has_room(pending, self.max_checks, load).then_some(pending + checks);
        self.checks
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()?;
        self.room.notify_one();
        Some(ForwardPermit {
            budget: Arc::clone(self),
            checks,
        })
    }
}

/// A share of a [`ForwardBudget`], released on drop.
#[derive(Debug)]
pub struct ForwardPermit {
    budget: Arc<ForwardBudget>,
    checks: usize,
}

impl Drop for ForwardPermit {
    fn drop(&mut self) {
        self.budget.checks.fetch_sub(self.checks, Ordering::Relaxed);
        self.budget.room.notify_one();
    }
}

/// What has become of the attempts to connect to a peer.
#[derive(Debug, Default)]
struct DialHistory {
    /// Whether the last connection was closed because the peer was unresponsive.
    was_given_up: bool,
    /// When the first of the current series of attempts failed.
    down_since: Option<Duration>,
}

/// A connection to one peer, which is kept up until this is dropped.
#[derive(Debug)]
pub struct PeerClient {
    connection: Arc<ManagedConnection>,
    budget: Arc<ForwardBudget>,
    clock: Stopwatch,
    history: Arc<Mutex<DialHistory>>,
    _task: JoinSet<()>,
}

impl PeerClient {
    /// Starts connecting to `node` at `address` (`host:port`) on the current tokio runtime.
    pub fn new(
        node: NodeId,
        address: &str,
        config: PeerClientConfig,
        budget: Arc<ForwardBudget>,
    ) -> Self {
        let clock = Stopwatch::start();
        let connection = ManagedConnection::new(budget.max_checks, clock);
        let history = Arc::default();
        let connector = PeerConnector {
            dialer: Dialer::new(vec![address.into()], config.config, config.revocations)
                .for_peer(config.handshake, config.bind_ip)
                .expecting(node),
            connection: Arc::clone(&connection),
            clock,
            history: Arc::clone(&history),
            lateness: config.lateness,
        };
        let mut task = JoinSet::new();
        task.spawn(connection.run(connector, None));
        Self {
            connection,
            budget,
            clock,
            history,
            _task: task,
        }
    }

    /// Returns whether the runtime that ran the connection has shut down.
    pub fn is_closed(&self) -> bool {
        self.connection.health() == Health::Closed
    }

    /// Returns whether the peer is connected, and is not known to be unresponsive.
    pub fn is_up(&self) -> bool {
        self.connection.health() == Health::Up
    }

    /// Returns whether nothing suggests that the peer is out of service.
    ///
    /// A new connection does not clear a peer that has been given up before: one whose disk hangs
    /// still completes handshakes.
    pub fn seems_up(&self) -> bool {
        if self.history.lock().was_given_up {
            return self.is_up() && self.connection.has_responded();
        }
        match self.connection.health() {
            Health::Up => true,
            Health::Connecting => self.clock.now() < FIRST_HANDSHAKE_TIME,
            Health::Unresponsive | Health::Down | Health::Closed => false,
        }
    }

    /// Returns whether the budget admits a caller that has `load` checks outstanding.
    pub fn has_room(&self, load: usize) -> bool {
        let pending = self.budget.checks.load(Ordering::Relaxed);
        has_room(pending, self.budget.max_checks, load)
    }

    /// Resolves when a budget that has no [room](Self::has_room) may have some again. Cancel safe.
    pub async fn wait_for_room(&self) {
        self.budget.room.notified().await;
    }

    /// Returns the round-trip time to the peer, if it is connected.
    pub fn round_trip(&self) -> Option<Duration> {
        Some(self.connection.current()?.quic.rtt())
    }

    /// Resolves when the peer is unresponsive or disconnected. Cancel safe.
    pub async fn wait_until_not_up(&self) {
        self.connection.wait_until_not_up().await;
    }

    /// Reports that the peer is alive. If there is no connection, an attempt is made at once and
    /// requests wait for it.
    pub fn reconnect_now(&self) {
        self.connection.reconnect_now();
    }

    /// Closes the current QUIC connection, which must have no pending requests.
    pub fn close(&self) {
        if let Some(connection) = self.connection.current() {
            connection.close();
        }
    }

    /// Sends a request. An error response from the peer is returned as `Ok(ResponseBody::Failed)`.
    ///
    /// Once `moved` resolves, the request is withdrawn if it has not been sent. A sent request gets
    /// a short grace period, unless the peer is unresponsive. Cancel safe: dropping the future
    /// withdraws an unsent request. `load` is the caller's, as for [`ForwardBudget::try_acquire`].
    ///
    /// Provisional decisions are returned as ordinary ones, once their commits are in `stored`.
    ///
    /// A waiter needs no room in the budget, and its wait comes on top of `timeout`.
    ///
    /// # Errors
    /// See [`ForwardError`].
    pub async fn request(
        &self,
        request: &EncodedRequest,
        load: usize,
        timeout: Duration,
        moved: impl Future<Output = ()>,
        stored: &impl StoredCommits,
    ) -> Result<ResponseBody, ForwardError> {
        let permit = self.budget.try_acquire(request.checks(), load);
        if permit.is_none() && request.wait().is_none() {
            return Err(self.queue_full());
        }
        let now = self.clock.now();
        let envelope = Envelope {
            destination: Destination::Owner,
            queued_at: now,
            deadline: now.saturating_add(timeout),
        };

        let payload = Payload::Request(request);
        let mut pending = match self.connection.enqueue(payload, envelope, None) {
            Ok(pending) => pending,
            Err(EnqueueError::Full) => return Err(self.queue_full()),
            Err(EnqueueError::Down(_) | EnqueueError::Stale | EnqueueError::Closed) => {
                return Err(self.not_sent());
            }
        };

        let mut released = pin!(release(pending.provisional(), stored));
        let outcome = tokio::select! {
            biased;
            body = &mut released => return Ok(body),
            outcome = &mut pending => outcome,
            () = moved => {
                let sent = pending.withdraw().ok_or_else(|| self.not_sent())?;
                let not_up = self.connection.wait_until_not_up();
                tokio::select! {
                    biased;
                    body = released => return Ok(body),
                    outcome = sent => outcome,
                    _ = tokio::time::timeout(OLD_OWNER_WAIT, not_up) => {
                        return Err(ForwardError::InDoubt);
                    }
                }
            }
        };

        match outcome {
            Ok(Reply::Body(body)) => Ok(body),
            Err(CallFailure::Refused(error)) => Ok(ResponseBody::Failed(error)),
            // The peer's window has been full all the time.
            Err(CallFailure::NoConnection(Error::Overloaded)) => Err(ForwardError::Overloaded),
            Err(CallFailure::TimedOut { sent: false })
                if self.connection.health() == Health::Up =>
            {
                Err(ForwardError::Overloaded)
            }
            Err(
                CallFailure::NotSent
                | CallFailure::NoConnection(_)
                | CallFailure::Unreachable(_)
                | CallFailure::TimedOut { sent: false },
            ) => Err(self.not_sent()),
            Ok(Reply::Decision(_))
            | Err(
                CallFailure::ConnectionLost { .. }
                | CallFailure::TimedOut { sent: true }
                | CallFailure::Fatal(_),
            ) => Err(ForwardError::InDoubt),
        }
    }

    /// A queue that has filled up because the peer is gone means an outage, not an overload.
    fn queue_full(&self) -> ForwardError {
        match self.connection.health() {
            Health::Up => ForwardError::Overloaded,
            // A burst can arrive before the first connection attempt has ended.
            Health::Connecting if self.history.lock().down_since.is_none() => {
                ForwardError::Overloaded
            }
            _ => self.not_sent(),
        }
    }

    fn not_sent(&self) -> ForwardError {
        let down_since = self.history.lock().down_since;
        let down_for = down_since.map(|since| self.clock.now().saturating_sub(since));
        ForwardError::NotSent { down_for }
    }
}

/// Turns a provisional response into an ordinary one, once this node has stored its commits (O3).
async fn release(
    provisional: impl Future<Output = Box<ProvisionalDecisions>>,
    stored: &impl StoredCommits,
) -> ResponseBody {
    let provisional = provisional.await;
    simulation::observe(&"provisional decision");
    stored.wait_until_stored(&provisional.commits).await;
    ResponseBody::Decisions(provisional.results)
}

struct PeerConnector {
    dialer: Dialer,
    connection: Arc<ManagedConnection>,
    clock: Stopwatch,
    history: Arc<Mutex<DialHistory>>,
    lateness: Arc<Lateness>,
}

impl Connector for PeerConnector {
    const MAX_DELAY_WHEN_FULL: Duration = MAX_RECONNECT_DELAY;
    const WARNS_OF_FAILURES: bool = true;

    /// Restarts a stale attempt when the peer is reported alive, but only once: a slow peer may be
    /// reported alive again and again.
    async fn connect(&self) -> Result<EstablishedSession, ConnectError> {
        let should_restart = async {
            tokio::time::sleep(STALE_ATTEMPT_AGE).await;
            self.connection.reconnect_requested().await;
        };
        let first = tokio::select! {
            biased;
            result = self.dialer.connect() => Some(result),
            () = should_restart => None,
        };

        let result = match first {
            Some(result) => result,
            None => self.dialer.connect().await,
        };
        let down_since = &mut self.history.lock().down_since;
        if result.is_ok() {
            *down_since = None;
        } else if down_since.is_none() {
            *down_since = Some(self.clock.now());
        }
        result
    }

    fn on_disconnected(&self) {
        self.history.lock().was_given_up = self.connection.health() == Health::Unresponsive;
    }

    fn local_health_multiplier(&self) -> u32 {
        self.lateness.multiplier()
    }
}
