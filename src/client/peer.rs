//! A node's way to another node: the requests that it passes on, over one connection with one
//! stream, in the same frames as a client's.
//!
//! Everything is bounded: the checks that wait at once by a [`PeerBacklog`], each by its deadline. A
//! lost connection is made again in the background, and while there is none because an attempt
//! failed, requests are turned away at once.

use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::{ClientConfig, Connection};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::attempt::Attempt;
use super::clock::Clock;
use super::dial::{Dialer, Handshake, REDIAL_WAIT_MAX, Session};
use super::error::{ConnectError, Error};
use super::health::{Health, Turned};
use super::lane::Lane;
use super::peer_request::EncodedRequest;
use super::quiet::{QUIET, quiet};
use super::seed::Seed;
use super::stream::{Spread, StreamEnd, read_answers, write_requests};
use super::timekeeper::Timekeeper;
use super::waiters::Outcome;
use super::waiting::Waiting;
use crate::protocol::client::ResponseBody;
use crate::transport::{Backoff, CloseCode, ConnectionLog, error_chain};
use crate::types::NodeId;

/// An attempt to connect that has taken so long has lost its first packet, which was sent before the
/// peer began: QUIC sends it again later and later.
const STALE_AFTER: Duration = Duration::from_millis(100);

/// How connections to peers are made.
#[derive(Debug, Clone)]
pub(crate) struct PeerClientConfig {
    /// The node's certificate, and the protocol to speak.
    pub(crate) config: ClientConfig,
    /// The first words.
    pub(crate) handshake: Handshake,
    /// The address that packets come from; any unless told.
    pub(crate) bind_ip: Option<IpAddr>,
}

/// The checks that wait for one peer, whichever worker asks it.
#[derive(Debug)]
pub(crate) struct PeerBacklog {
    checks: AtomicUsize,
    checks_max: usize,
}

impl PeerBacklog {
    /// Nothing waits yet. Requests come in, each as a whole, while fewer than `checks_max` checks wait.
    pub(crate) const fn new(checks_max: usize) -> Self {
        Self {
            checks: AtomicUsize::new(0),
            checks_max,
        }
    }
}

/// See the module. Its tasks end when it is dropped.
#[derive(Debug)]
pub(crate) struct PeerClient {
    line: Arc<Line>,
    backlog: Arc<PeerBacklog>,
    _tasks: JoinSet<()>,
}

impl PeerClient {
    /// A connection to the node at `address` (`host:port`), which is made in the background; requests
    /// wait for it, in the node's `backlog`. Must be called inside the tokio runtime that is to run it.
    pub(crate) fn new(address: &str, setup: PeerClientConfig, backlog: Arc<PeerBacklog>) -> Self {
        let PeerClientConfig {
            config,
            handshake: greeting,
            bind_ip: from,
        } = setup;
        let line = Arc::new(Line {
            lane: Lane::new(backlog.checks_max),
            clock: Clock::start(),
            connection: Mutex::new(None),
            timekeeper: Timekeeper::new(),
            reachable: Notify::new(),
        });
        let dialer = Dialer {
            seeds: vec![Seed::from(address)],
            order: None,
            config,
            greeting,
            from,
        };
        let mut tasks = JoinSet::new();
        let keeping = CloseWithTask(Arc::clone(&line));
        tasks.spawn(async move { keeping.0.keep_time().await });
        let running = CloseWithTask(Arc::clone(&line));
        tasks.spawn(async move { running.0.run(&dialer).await });
        Self {
            line,
            backlog,
            _tasks: tasks,
        }
    }

    /// Whether its tasks have ended, with the runtime that ran them.
    pub(crate) fn is_closed(&self) -> bool {
        self.line.lane.health() == Health::Closed
    }

    /// Says that the peer lives, or has just begun to: if there is no connection one is made at once,
    /// and requests wait for it.
    pub(crate) fn reconnect_now(&self) {
        if self.line.lane.health() != Health::Up {
            self.line.lane.retry();
            self.line.reachable.notify_one();
        }
    }

    /// Tells the peer that nothing more is asked. To be called when nothing is.
    pub(crate) fn close(&self) {
        if let Some(connection) = self.line.connection.lock().take() {
            connection.close(CloseCode::Done.number(), b"");
        }
    }

    /// Asks the peer; `after` begins when the future is first polled.
    ///
    /// Cancel safe: a dropped request is not sent, if it was not yet, and its answer is dropped.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if too much waits for this peer; when awaited, any other one that
    /// is not the node's own answer.
    pub(crate) fn request(
        &self,
        request: EncodedRequest,
        after: Duration,
    ) -> Result<impl Future<Output = Result<ResponseBody, Error>> + Send + use<>, Error> {
        let counted = Counted::enter(&self.backlog, request.checks)?;
        let line = Arc::clone(&self.line);
        Ok(async move {
            // As a whole: its field alone would leave the count behind.
            let counted = counted;
            let attempt = Attempt::new(line.clock.now(), None, 1, after);
            loop {
                let queued = line.enter(&request.body, counted.checks, attempt.deadline)?;
                match queued.await {
                    // It waits for the next connection, or until its time is over.
                    Outcome::Unsent if line.clock.now() < attempt.deadline => {}
                    ended => return attempt.conclude(ended),
                }
            }
        })
    }
}

/// The connection, and who waits for an answer.
#[derive(Debug)]
struct Line {
    lane: Lane,
    clock: Clock,
    connection: Mutex<Option<Connection>>,
    timekeeper: Timekeeper,
    /// Woken when there is reason to believe that the node can be reached now.
    reachable: Notify,
}

impl Line {
    fn enter(&self, body: &Bytes, checks: usize, deadline: Duration) -> Result<Waiting<'_>, Error> {
        let entered = self.lane.request(body, checks, deadline, None);
        let waiter = entered.map_err(|turned| match turned {
            Turned::Full => Error::Overloaded,
            Turned::Down(error) => Error::Unreachable(error),
            Turned::Doubted | Turned::Vacant | Turned::Closed => Error::Closed,
        })?;
        self.timekeeper.watch(deadline);
        Ok(Waiting::new(&self.lane, waiter))
    }

    /// Ends requests at their deadlines, for ever.
    async fn keep_time(&self) {
        let look = |now| self.lane.expire(now);
        self.timekeeper.run(|| self.clock.now(), look).await;
    }

    /// Waits until an attempt that has taken long is better begun anew.
    async fn is_stale(&self) {
        tokio::time::sleep(STALE_AFTER).await;
        self.reachable.notified().await;
    }

    /// Connects. A stale attempt is begun anew once: a peer that is slow may be said to live all the time.
    async fn connect(&self, dialer: &Dialer) -> Result<Session, ConnectError> {
        tokio::select! {
            biased;
            // Both arms are cancel safe.
            connected = dialer.connect(Vec::new()) => return connected,
            () = self.is_stale() => {}
        }
        dialer.connect(Vec::new()).await
    }

    /// Keeps the connection up, for ever.
    async fn run(&self, dialer: &Dialer) {
        let mut backoff = Backoff::up_to(REDIAL_WAIT_MAX);
        let mut log_pace = ConnectionLog::default();
        loop {
            match self.connect(dialer).await {
                Ok(session) => {
                    let address = session.address;
                    log_pace.restored(self.clock.now(), address);
                    let cause = self.serve(session).await;
                    if self.lane.detach() {
                        backoff.reset();
                    }
                    match cause {
                        Some(cause) => log_pace.lost(self.clock.now(), address, &cause),
                        None => log_pace.closed_by_peer(self.clock.now(), address),
                    }
                }
                Err(error) => {
                    log_pace.failed(self.clock.now(), &error);
                    self.lane.set_down(&Arc::new(error));
                }
            }
            tokio::select! {
                // Both arms are cancel safe.
                () = tokio::time::sleep(backoff.next_delay()) => {}
                () = self.reachable.notified() => {}
            }
        }
    }

    /// Carries requests over `session` until it is lost, and says why it was; `None` if the node ended it,
    /// which it does only when it stops.
    async fn serve(&self, session: Session) -> Option<String> {
        let in_flight_max = session.in_flight_max();
        let node = NodeId(session.welcome.node);
        let (mut send, mut receive) = session.first;
        let connection = session.connection;
        *self.connection.lock() = Some(connection.clone());
        self.lane.attach(self.clock.now(), node, in_flight_max);
        let now = || self.clock.now();
        let end = tokio::select! {
            // Whichever ends, the stream has.
            end = write_requests((now, || Spread::Several), &self.lane, &mut send) => {
                Some(error_chain(&end))
            }
            end = read_answers(now, &self.lane, &mut receive, session.read) => {
                (!matches!(end, StreamEnd::Finished)).then(|| error_chain(&end))
            }
            () = quiet(&connection, || self.lane.is_owed(), |_| {}) => Some(QUIET.to_owned()),
        };
        self.connection.lock().take();
        connection.close(CloseCode::Done.number(), b"");
        end
    }
}

/// Closes the lane when a task that it cannot do without ends: with the runtime, or by a bug.
struct CloseWithTask(Arc<Line>);

impl Drop for CloseWithTask {
    fn drop(&mut self) {
        self.0.lane.close();
    }
}

/// Checks that are counted until this is dropped.
struct Counted {
    backlog: Arc<PeerBacklog>,
    checks: usize,
}

impl Counted {
    fn enter(backlog: &Arc<PeerBacklog>, checks: usize) -> Result<Self, Error> {
        let before = backlog.checks.fetch_add(checks, Ordering::Relaxed);
        let counted = Self {
            backlog: Arc::clone(backlog),
            checks,
        };
        if before >= backlog.checks_max {
            return Err(Error::Overloaded);
        }
        Ok(counted)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.backlog
            .checks
            .fetch_sub(self.checks, Ordering::Relaxed);
    }
}
