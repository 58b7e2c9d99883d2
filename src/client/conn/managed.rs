//! Keeps a connection alive: the reconnect loop and failure detection.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_utils::atomic::AtomicCell;
use parking_lot::Mutex;
use ratelimit_core::api::{ConnectError, Stopwatch};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::{Backoff, NodeId};
use ratelimit_transport::{PING_INTERVAL, Pinger};
use tokio::sync::{Notify, SetOnce};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::connection_log::ConnectionLog;
use super::dial::{EstablishedSession, NodeConnection};
use super::distance::{Distance, DistanceSamples};
use super::multiplexer::{
    EnqueueError, Health, Multiplexer, Payload, PendingResponse, StaleFilter,
};
use super::send_queue::Envelope;
use super::stream::{FanOut, StreamError, read_responses, write_requests};

/// The longest delay between connection attempts, and so the time to notice a restarted node.
pub(crate) const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// How long a retired connection waits for its pending calls. It exceeds most timeouts.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval for polling a connection that is being retired or given up.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What differs between connections to endpoints, to slot owners and to peer nodes.
pub(crate) trait Connector: Send + Sync + 'static {
    /// The longest delay between attempts while the node is at its connection limit. Every attempt
    /// costs it a handshake, and thousands of clients may be waiting.
    const MAX_DELAY_WHEN_FULL: Duration = Duration::from_secs(10);

    /// Whether a failed connection is worth a warning. A client warns of failed checks instead.
    const WARNS_OF_FAILURES: bool = false;

    /// Makes one connection attempt. Must be cancel safe.
    fn connect(&self) -> impl Future<Output = Result<EstablishedSession, ConnectError>> + Send;

    /// Called before a new session carries its first request.
    fn on_connected(&self, _session: &EstablishedSession) {}

    fn on_disconnected(&self) {}

    /// Called whenever a ping to `node` times out.
    fn on_unresponsive(&self, _node: NodeId) {}

    /// Whether other nodes have taken over from the unresponsive `node`. One moved slot is enough:
    /// slots that have lost their quorum never move, so waiting for all could take forever.
    fn is_replaced(&self, _node: NodeId, _silent_since: Duration) -> bool {
        false
    }

    /// See [`Lateness::multiplier`](ratelimit_core::telemetry::Lateness::multiplier).
    fn local_health_multiplier(&self) -> u32 {
        1
    }

    fn fan_out(&self) -> FanOut {
        FanOut::ManyNodes
    }

    /// Whether the node's [`Distance`] is measured, which takes some pings even while no request
    /// is outstanding.
    fn needs_distance(&self) -> bool {
        false
    }
}

/// The reason why a session ended.
#[derive(Debug, thiserror::Error)]
enum SessionEnd {
    #[error(transparent)]
    Stream(StreamError),
    #[error("the node stopped responding")]
    NodeDead,
    #[error("an I/O task failed")]
    TaskFailed(#[source] tokio::task::JoinError),
    #[error("the connection is no longer needed")]
    Retired,
}

/// A [`Multiplexer`] and the succession of QUIC connections that carry its requests.
#[derive(Debug)]
pub(crate) struct ManagedConnection {
    multiplexer: Arc<Multiplexer>,
    current: Mutex<Option<NodeConnection>>,
    /// `None` until the current QUIC connection has been measured.
    distance: AtomicCell<Option<Distance>>,
    /// Cuts the reconnect backoff short.
    reconnect_hint: Notify,
    retired: SetOnce<()>,
    stopped: SetOnce<()>,
}

impl ManagedConnection {
    /// Creates a connection that queues requests until [`ManagedConnection::run`] connects it.
    pub(crate) fn new(max_pending: usize, clock: Stopwatch) -> Arc<Self> {
        Arc::new(Self {
            multiplexer: Arc::new(Multiplexer::new(max_pending, clock)),
            current: Mutex::new(None),
            distance: AtomicCell::new(None),
            reconnect_hint: Notify::new(),
            retired: SetOnce::new(),
            stopped: SetOnce::new(),
        })
    }

    pub(crate) fn health(&self) -> Health {
        self.multiplexer.health()
    }

    /// Returns whether the node has responded to a request on the current stream.
    pub(crate) fn has_responded(&self) -> bool {
        self.multiplexer.has_responded()
    }

    /// Returns the node's distance, if the connection is up and has been measured.
    pub(crate) fn distance(&self) -> Option<Distance> {
        self.distance.load().filter(|_| self.health() == Health::Up)
    }

    /// See [`Multiplexer::is_breaker_open`].
    pub(crate) fn is_breaker_open(&self) -> bool {
        self.multiplexer.is_breaker_open()
    }

    /// Returns the QUIC connection, if one is established.
    pub(crate) fn current(&self) -> Option<NodeConnection> {
        self.current.lock().clone()
    }

    pub(crate) fn enqueue(
        &self,
        payload: Payload<'_>,
        envelope: Envelope,
        filter: Option<StaleFilter>,
    ) -> Result<PendingResponse, EnqueueError> {
        self.multiplexer.enqueue(payload, envelope, filter)
    }

    /// Skips the backoff if the connection is not up, and makes requests wait for the next attempt.
    pub(crate) fn reconnect_now(&self) {
        if self.health() != Health::Up {
            self.multiplexer.clear_down();
            self.reconnect_hint.notify_one();
        }
    }

    /// Resolves at the next call of [`ManagedConnection::reconnect_now`].
    pub(crate) async fn reconnect_requested(&self) {
        self.reconnect_hint.notified().await;
    }

    /// Rejects new requests, and closes the connection once the pending ones have completed.
    pub(crate) fn retire(&self) {
        self.multiplexer.start_draining();
        self.retired.set(()).ok();
    }

    /// Resolves when the future of [`ManagedConnection::run`] has completed or been dropped.
    pub(crate) async fn stopped(&self) {
        self.stopped.wait().await;
    }

    /// Returns the task that keeps the connection up until it is retired, starting with `session`
    /// if there is one. If the task is dropped, even unpolled, the connection is closed for good.
    pub(crate) fn run<C: Connector>(
        self: &Arc<Self>,
        connector: C,
        session: Option<EstablishedSession>,
    ) -> impl Future<Output = ()> + Send + use<C> {
        if let Some(session) = &session {
            // Report the connection as up before the task first runs.
            self.set_connected(session);
        }
        let guard = CloseOnDrop(Arc::clone(self));
        async move {
            let this = &guard.0;
            tokio::select! {
                () = this.reconnect_loop(Arc::new(connector), session) => {}
                () = this.multiplexer.run_deadline_timer() => {}
            }
            // Hand unsent requests back, so that they are routed elsewhere instead of failing.
            this.multiplexer.set_disconnected();
        }
    }

    async fn reconnect_loop<C: Connector>(
        &self,
        connector: Arc<C>,
        mut first: Option<EstablishedSession>,
    ) {
        let mut backoff = Backoff::up_to(MAX_RECONNECT_DELAY);
        let mut backoff_when_full = Backoff::up_to(C::MAX_DELAY_WHEN_FULL);
        let mut log = if C::WARNS_OF_FAILURES {
            ConnectionLog::default()
        } else {
            ConnectionLog::quiet()
        };
        let now = || self.multiplexer.now();
        loop {
            let attempt = if let Some(session) = first.take() {
                Ok(session)
            } else {
                tokio::select! {
                    biased;
                    () = self.retired.wait() => return,
                    attempt = connector.connect() => attempt,
                }
            };
            let delay = match attempt {
                Ok(session) => {
                    let address = session.connection.address;
                    log.restored(now(), address);
                    let end = self.serve(&connector, session).await;
                    let cause = error_chain(&end);
                    if self.retired.initialized() {
                        tracing::debug!(%address, cause, "connection closed");
                        return;
                    }
                    if matches!(end, SessionEnd::Stream(StreamError::Finished)) {
                        log.closed_by_peer(now(), address);
                    } else {
                        log.lost(now(), address, &cause);
                    }

                    // Keep backing off from a node that accepts connections but serves nothing.
                    if self.multiplexer.has_responded() {
                        backoff.reset();
                        backoff_when_full.reset();
                    }
                    backoff.next_jittered_delay(rand::random())
                }
                Err(error) => {
                    log.failed(now(), &error);
                    let delay = if is_node_full(&error) {
                        backoff_when_full.next_jittered_delay(rand::random())
                    } else {
                        backoff.next_jittered_delay(rand::random())
                    };
                    self.multiplexer.set_down(error);
                    delay
                }
            };
            tokio::select! {
                () = sleep(delay) => {}
                () = self.reconnect_hint.notified() => {}
                () = self.retired.wait() => return,
            }
        }
    }

    /// Carries requests over `session` until it fails or the connection is retired.
    async fn serve<C: Connector>(
        &self,
        connector: &Arc<C>,
        session: EstablishedSession,
    ) -> SessionEnd {
        let connection = session.connection.clone();

        // Publish the connection first: `on_connected` may prompt other tasks to look for it.
        *self.current.lock() = Some(connection.clone());
        connector.on_connected(&session);
        self.set_connected(&session);

        let mut tasks = JoinSet::new();
        let multiplexer = Arc::clone(&self.multiplexer);
        let hooks = Arc::clone(connector);
        let quic = connection.quic.clone();
        let EstablishedSession {
            send, recv, frames, ..
        } = session;
        tasks.spawn(
            async move { write_requests(&multiplexer, &quic, send, || hooks.fan_out()).await },
        );
        let multiplexer = Arc::clone(&self.multiplexer);
        tasks.spawn(async move {
            let error = read_responses(&multiplexer, recv, frames).await;
            // Stop the writer at once, since no further request could get a response.
            multiplexer.set_disconnected();
            error
        });

        let end = tokio::select! {
            Some(result) = tasks.join_next() => {
                result.map_or_else(SessionEnd::TaskFailed, SessionEnd::Stream)
            }
            () = self.wait_until_dead(&**connector, &connection) => SessionEnd::NodeDead,
            () = self.drain_when_retired() => {
                connection.close_and_flush().await;
                SessionEnd::Retired
            }
        };

        *self.current.lock() = None;
        self.distance.store(None);
        connection.close();
        // The old tasks must not touch the multiplexer once it has a new stream.
        tasks.shutdown().await;
        connector.on_disconnected();
        self.multiplexer.set_disconnected();
        end
    }

    fn set_connected(&self, session: &EstablishedSession) {
        let max_in_flight = usize::try_from(session.welcome.max_in_flight).unwrap_or(usize::MAX);
        self.multiplexer
            .set_connected(session.connection.node, max_in_flight);
    }

    /// Marks the connection as up without connecting it.
    #[cfg(test)]
    pub(crate) fn simulate_connected(&self, node: NodeId) {
        self.multiplexer.set_connected(node, 1);
    }

    #[cfg(test)]
    pub(crate) fn simulate_distance(&self, round_trip: Duration) {
        let distance = Distance::new(round_trip, round_trip);
        self.distance.store(Some(distance));
    }

    /// Undoes [`ManagedConnection::simulate_connected`].
    #[cfg(test)]
    pub(crate) fn simulate_disconnected(&self) {
        self.multiplexer.set_disconnected();
    }

    async fn drain_when_retired(&self) {
        self.retired.wait().await;
        timeout(DRAIN_TIMEOUT, self.wait_until_idle()).await.ok();
    }

    /// Resolves when no caller is waiting.
    pub(crate) async fn wait_until_idle(&self) {
        while !self.multiplexer.is_idle() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Resolves when the node is considered dead, and reports it as unresponsive before that.
    ///
    /// QUIC takes up to 30 s to notice a killed peer. A live node echoes pings at once, however
    /// long its responses take. Giving up on sent requests may count them twice, so that happens
    /// early only if the cluster has given up on the node too.
    async fn wait_until_dead(&self, connector: &impl Connector, connection: &NodeConnection) {
        let mut pinger = Pinger::new(&connection.quic);
        let mut samples = DistanceSamples::new();
        let multiplier = || connector.local_health_multiplier();
        loop {
            let since = self.multiplexer.now();
            sleep(PING_INTERVAL).await;
            let sent_at = self.multiplexer.now();
            let needs_sample = samples.is_due(sent_at) && connector.needs_distance();
            if !needs_sample && !self.multiplexer.awaits_response() {
                continue;
            }
            if pinger.ping(multiplier()).await.is_responsive() {
                if connector.needs_distance() {
                    self.record_echo(&mut samples, sent_at, connection);
                }
                continue;
            }

            // A ping went unanswered. Callers prefer other connections until the node recovers or
            // is given up.
            self.multiplexer.set_unresponsive(true);
            let recovered = async {
                while !pinger.is_dead() {
                    connector.on_unresponsive(connection.node);
                    if pinger.ping(multiplier()).await.is_responsive() {
                        return true;
                    }
                }
                false
            };
            let replaced = async {
                while !self.retired.initialized() && !connector.is_replaced(connection.node, since)
                {
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                recovered = recovered => if !recovered {
                    return;
                },
                () = replaced => return,
            }
            self.multiplexer.set_unresponsive(false);
        }
    }

    fn record_echo(
        &self,
        samples: &mut DistanceSamples,
        sent_at: Duration,
        connection: &NodeConnection,
    ) {
        let now = self.multiplexer.now();
        let recent = samples.record(now, now.saturating_sub(sent_at));
        let shortest = connection.quic.stats().path.min_rtt;
        let distance = recent.map(|recent| Distance::new(shortest, recent));
        self.distance.store(distance);
    }

    /// Resolves when the node is unresponsive or disconnected.
    pub(crate) async fn wait_until_not_up(&self) {
        while self.health() == Health::Up {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Closes the connection when its task ends, is aborted, or is dropped with its runtime.
struct CloseOnDrop(Arc<ManagedConnection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.multiplexer.close();
        if let Some(connection) = self.0.current.lock().take() {
            connection.close();
        }
        self.0.stopped.set(()).ok();
    }
}

/// Returns whether the node refused the connection because it is at its connection limit.
const fn is_node_full(error: &ConnectError) -> bool {
    matches!(
        error,
        ConnectError::Refused {
            source: WireError::Overloaded { .. },
            ..
        }
    )
}
