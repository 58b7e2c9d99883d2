//! Accepts connections on a node's endpoints, and ends them all when the node stops.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Endpoint, Incoming};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::admission::{Admission, Knock};
use super::bounds::ServerLimits;
use super::connection;
use super::places::Place;
use super::service::Backend;
use super::timings::RequestLatencies;
use crate::cluster::peer::{PeerAcceptor, RejectReason};
use crate::transport::CloseCode;
use crate::types::MonoTime;

/// How long closed connections may take to say so to the other end, after the drain. Most take a tenth of it. But
/// `quinn` keeps one that its peer gave up with the first packet for as long as if it were idle, and the stop
/// must not wait for that.
const CLOSE_TIME: Duration = Duration::from_millis(500);

/// The server of a node: one for all its runtimes, each of which runs it on an endpoint.
#[derive(Debug)]
pub(crate) struct Server<S> {
    service: Arc<S>,
    admission: Admission,
    /// Held while the service is told how many connections are open.
    telling: Mutex<()>,
    clock: fn() -> MonoTime,
    timings: Arc<RequestLatencies>,
    /// Where other nodes are shown in; none in a node without a cluster.
    peer_door: OnceLock<Arc<dyn PeerAcceptor>>,
    /// How long to drain, once the node stops.
    stop: watch::Sender<Option<Duration>>,
}

/// Tells when the node stops, or what may end before it.
#[derive(Debug, Clone)]
pub(crate) struct ShutdownSignal(watch::Receiver<Option<Duration>>);

impl ShutdownSignal {
    /// For what may have to end while the node goes on: `Some` ends it, after that long a drain at most.
    pub(crate) fn channel() -> (watch::Sender<Option<Duration>>, Self) {
        let (stop, stopping) = watch::channel(None);
        (stop, Self(stopping))
    }

    /// Whether the node stops.
    pub(crate) fn is_triggered(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Resolves when the node stops.
    pub(crate) fn triggered(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut stop = self.0.clone();
        async move {
            // An error says that the server is gone, which is a stop as well.
            drop(stop.wait_for(Option::is_some).await);
        }
    }

    /// Waits for the connections of a protocol to end, until the drain is over; those that are left are
    /// the caller's to end.
    pub(super) async fn drain(&self, connections: &mut JoinSet<()>, protocol: &str) {
        let all = async {
            while let Some(ended) = connections.join_next().await {
                report(ended);
            }
        };
        let drained = tokio::select! {
            () = all => true,
            () = self.drain_is_over() => false,
        };
        if !drained {
            let open = connections.len();
            tracing::warn!(
                open,
                protocol,
                "connections were cut off since they did not drain in time"
            );
        }
    }

    /// Resolves when nobody need wait for the connections any more.
    async fn drain_is_over(&self) {
        let mut stop = self.0.clone();
        loop {
            let drain = (*stop.borrow_and_update()).unwrap_or_default();
            match timeout(drain, stop.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
    }
}

impl<S: Backend> Server<S> {
    /// A server in front of `service`; `clock` is read to know how long requests were held up.
    pub(crate) fn new(service: Arc<S>, bounds: ServerLimits, clock: fn() -> MonoTime) -> Arc<Self> {
        Arc::new(Self {
            service,
            admission: Admission::new(bounds),
            telling: Mutex::default(),
            clock,
            timings: RequestLatencies::new(clock),
            peer_door: OnceLock::new(),
            stop: watch::Sender::new(None),
        })
    }

    /// Lets other nodes in from now on. Only the first call counts.
    pub(crate) fn set_peer_acceptor(&self, door: Arc<dyn PeerAcceptor>) {
        self.peer_door.get_or_init(|| door);
    }

    /// Accepts connections on `endpoint` until [`Server::shutdown`], then drains and closes them.
    /// Runs on the runtime that drives the endpoint; all its tasks do. Dropping the future ends
    /// them all at once.
    ///
    /// Returns the endpoint, to be kept until all others on its port have ended too: once a socket is closed,
    /// the system hands packets of the others' connections to sockets that do not know them, and each is
    /// answered by a reset.
    pub(crate) async fn serve_quic(self: Arc<Self>, endpoint: Endpoint) -> Endpoint {
        let mut connections = JoinSet::new();
        let mut stop = std::pin::pin!(self.shutdown_signal().triggered());
        loop {
            tokio::select! {
                biased;
                () = stop.as_mut() => break,
                Some(ended) = connections.join_next(), if !connections.is_empty() => {
                    report(ended);
                }
                incoming = endpoint.accept() => match incoming {
                    Some(incoming) => self.knock(incoming, &mut connections),
                    None => break,
                },
            }
        }
        endpoint.set_server_config(None);
        self.shutdown_signal().drain(&mut connections, "quic").await;
        let cut_off = CloseCode::Interrupted;
        endpoint.close(cut_off.number(), cut_off.as_str().as_bytes());
        connections.shutdown().await;
        if timeout(CLOSE_TIME, endpoint.wait_idle()).await.is_err() {
            tracing::debug!("not all connections have ended in time; their peers were told");
        }
        endpoint
    }

    /// Stops accepting: what was read is answered within `drain`, what was not is not counted.
    /// Every [`Server::run`] then ends. A later call can only shorten the drain, from then on.
    pub(crate) fn shutdown(&self, drain: Duration) {
        self.stop.send_if_modified(|stop| {
            let sooner = stop.is_none_or(|earlier| drain < earlier);
            if sooner {
                *stop = Some(drain);
            }
            sooner
        });
    }

    pub(super) fn peer_door(&self) -> Option<&dyn PeerAcceptor> {
        self.peer_door.get().map(|door| &**door)
    }

    /// Tells that somebody was not let in.
    pub(super) fn stranger(&self, address: SocketAddr, why: RejectReason) {
        if let Some(door) = self.peer_door() {
            door.on_rejected(address, why);
        }
    }

    pub(crate) const fn service(&self) -> &Arc<S> {
        &self.service
    }

    pub(super) const fn admission(&self) -> &Admission {
        &self.admission
    }

    /// How long requests took.
    pub(super) const fn timings(&self) -> &Arc<RequestLatencies> {
        &self.timings
    }

    pub(super) fn now(&self) -> MonoTime {
        (self.clock)()
    }

    pub(crate) fn shutdown_signal(&self) -> ShutdownSignal {
        ShutdownSignal(self.stop.subscribe())
    }

    /// Decides about a newcomer before anything is spent on it.
    fn knock(self: &Arc<Self>, incoming: Incoming, connections: &mut JoinSet<()>) {
        let from = incoming.remote_address().ip();
        let validated = incoming.remote_address_validated();
        match self.admission.knock(from, validated) {
            Knock::Come(handshake) => {
                connections.spawn(connection::serve(Arc::clone(self), incoming, handshake));
            }
            Knock::ComeAgain => {
                if let Err(error) = incoming.retry() {
                    error.into_incoming().refuse();
                }
            }
            Knock::Refuse => {
                let address = incoming.remote_address();
                tracing::debug!(%address, "connection refused: too many handshakes");
                self.service.record_overload();
                incoming.refuse();
            }
        }
    }
}

/// A connection that is counted until it is dropped, by what it was `admitted` with.
#[derive(Debug)]
pub(super) struct Presence<S: Backend, A> {
    server: Arc<Server<S>>,
    admitted: Option<A>,
}

impl<S: Backend, A> Presence<S, A> {
    /// A connection that was `admitted`; `None`, and it is counted as turned away, if it was not.
    pub(super) fn admit(server: &Arc<Server<S>>, admitted: Option<A>) -> Option<Self> {
        if admitted.is_none() {
            server.service.record_overload();
            return None;
        }
        let presence = Self {
            server: Arc::clone(server),
            admitted,
        };
        presence.tell();
        Some(presence)
    }

    fn tell(&self) {
        // Counted and told under one lock, or an older count could be told last, and stay.
        let _telling = self.server.telling.lock();
        let open = self.server.admission.connections();
        self.server.service.set_open_connections(open);
    }
}

impl<S: Backend> Presence<S, Place> {
    /// Resolves when the connection has to make room for one of another host, and counts it as turned
    /// away. Cancel safe.
    pub(super) async fn gives_way(&mut self) {
        if let Some(place) = &mut self.admitted {
            place.gives_way().await;
        }
        self.server.service.record_overload();
    }
}

impl<S: Backend, A> Drop for Presence<S, A> {
    fn drop(&mut self) {
        self.admitted = None;
        self.tell();
    }
}

/// A task that panicked took its connection with it, and nothing else.
pub(super) fn report(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a connection's task failed; please report this");
    }
}
