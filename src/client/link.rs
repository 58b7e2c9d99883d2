//! Keeps one connection alive: makes it, serves its lane, makes it again.

use std::sync::Arc;
use std::time::Duration;

use quinn::{RecvStream, SendStream};
use tokio::task::JoinSet;

use super::core::Core;
use super::dial::{Dialer, REDIAL_WAIT_MAX, Session};
use super::error::ConnectError;
use super::lane::Lane;
use super::place::{Place, Stage};
use super::quiet::{QUIET, quiet};
use super::seats::SEEDS;
use super::stream::{StreamEnd, read_answers, write_requests};
use crate::protocol::error::WireError;
use crate::protocol::frame::FrameBuffer;
use crate::transport::{Backoff, CloseCode, ConnectionLog, error_chain};
use crate::types::NodeId;

/// Longest time for which calls to a node that has left the routes are still waited for: more than most
/// deadlines.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// Looks in that time.
const DRAIN_LOOKS: u32 = 100;

/// Longest time between attempts at a node that has as many connections as it takes: each costs it a
/// handshake, and those who wait may be thousands. Not longer: meanwhile nobody looks for another node.
const FULL_WAIT_MAX: Duration = Duration::from_secs(10);

/// One connection and the lane that it carries.
#[derive(Debug, Clone)]
pub(super) struct Link {
    core: Arc<Core>,
    dialer: Arc<Dialer>,
    place: usize,
    /// Number of the connection in its place.
    n: usize,
}

/// How a session ended.
struct Ended {
    cause: String,
    /// Whether the node answered anything in it.
    answered: bool,
}

impl Link {
    /// The link of connection `n` of a place.
    pub(super) const fn new(core: Arc<Core>, dialer: Arc<Dialer>, place: usize, n: usize) -> Self {
        Self {
            core,
            dialer,
            place,
            n,
        }
    }

    /// Keeps the link up until its node leaves the routes; begins with `session` if there is one.
    pub(super) async fn run(self, mut session: Option<Session>) {
        let Some(lane) = self.lane() else { return };
        let mut backoff = Backoff::up_to(REDIAL_WAIT_MAX);
        let mut full = Backoff::up_to(FULL_WAIT_MAX);
        let mut log_pace = ConnectionLog::default();
        while self.place().stage() != Stage::Retiring {
            let first = session.take();
            let connected = tokio::select! {
                // Both arms are cancel safe.
                connected = self.connect(first) => connected,
                () = self.place().retired() => return,
            };
            let wait = match connected {
                Ok(session) => {
                    let address = session.address;
                    log_pace.restored(self.core.now(), address);
                    let ended = self.serve(lane, session).await;
                    if self.place().stage() == Stage::Retiring {
                        // Nothing is lost: others have its slots, and nobody connects to it again.
                        tracing::debug!(%address, cause = ended.cause, "connection ended");
                        return;
                    }
                    if ended.answered {
                        backoff.reset();
                        full.reset();
                    }
                    log_pace.lost(self.core.now(), address, &ended.cause);
                    backoff.next_delay()
                }
                Err(error) => {
                    log_pace.failed(self.core.now(), &error);
                    let wait = if is_full(&error) {
                        full.next_delay()
                    } else {
                        backoff.next_delay()
                    };
                    lane.set_down(&Arc::new(error));
                    wait
                }
            };
            tokio::select! {
                // Both arms are cancel safe.
                () = tokio::time::sleep(wait) => {}
                () = self.place().retired() => {}
            }
        }
    }

    fn place(&self) -> &Place {
        self.core.place(self.place)
    }

    /// There is one for each connection of a place in use.
    fn lane(&self) -> Option<&Lane> {
        self.place().lanes().get(self.n)
    }

    /// Finds a node, unless there is a session already; a node's own link none of another cluster.
    async fn connect(&self, session: Option<Session>) -> Result<Session, ConnectError> {
        if let Some(session) = session {
            return Ok(session);
        }
        if self.place == SEEDS {
            return self.dialer.connect(self.core.addresses()).await;
        }
        let session = self.dialer.connect(Vec::new()).await?;
        if Some(session.welcome.cluster) != self.core.cluster() {
            let address = session.address;
            session.connection.close(CloseCode::Done.number(), b"");
            return Err(ConnectError::WrongCluster { address });
        }
        Ok(session)
    }

    /// Serves the lane over `session` until it is lost, or the node has left the routes.
    async fn serve(&self, lane: &Lane, session: Session) -> Ended {
        if self.place == SEEDS {
            self.core.seed_connected(self.n, &session);
        } else {
            self.place().set_connection(self.n, Some(session.spoken()));
        }
        let connection = session.connection.clone();
        let node = NodeId(session.welcome.node);
        lane.attach(self.core.now(), node, session.in_flight_max());
        let (send, recv) = session.first;
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().write(send));
        tasks.spawn(self.clone().read(recv, session.read));
        self.core.connected.notify_one();
        let cause = tokio::select! {
            // All arms are cancel safe.
            Some(ended) = tasks.join_next() => match ended {
                Ok(end) => error_chain(&end),
                Err(error) => error.to_string(),
            },
            () = self.drained(lane) => "the node owns nothing any more".to_owned(),
            // While it is silent, its lane is taken last.
            () = quiet(&connection, || lane.is_owed(), |it| lane.set_quiet(it)) => QUIET.to_owned(),
        };
        self.place().set_connection(self.n, None);
        connection.close(CloseCode::Done.number(), b"");
        // Waits for them to end, lest an old task touches a lane that has a new stream.
        tasks.shutdown().await;
        if self.place == SEEDS {
            self.core.seed_lost(self.n);
        }
        Ended {
            cause,
            answered: lane.detach(),
        }
    }

    /// Waits until the node has left the routes and what was asked is answered.
    async fn drained(&self, lane: &Lane) {
        self.place().retired().await;
        for _ in 0..DRAIN_LOOKS {
            // First of all: calls that have just chosen this place are about to be queued.
            tokio::time::sleep(DRAIN_MAX / DRAIN_LOOKS).await;
            if lane.is_idle() {
                return;
            }
        }
    }

    async fn write(self, mut send: SendStream) -> StreamEnd {
        let Some(lane) = self.lane() else {
            return StreamEnd::Finished;
        };
        let (now, spread) = (|| self.core.now(), || self.core.spread());
        write_requests((now, spread), lane, &mut send).await
    }

    async fn read(self, mut recv: RecvStream, read: FrameBuffer) -> StreamEnd {
        let Some(lane) = self.lane() else {
            return StreamEnd::Finished;
        };
        let end = read_answers(|| self.core.now(), lane, &mut recv, read).await;
        // What is asked from here on would be lost: it waits for the next connection.
        lane.finish();
        end
    }
}

/// Whether the node has as many connections as it takes.
const fn is_full(error: &ConnectError) -> bool {
    let ConnectError::Refused { source, .. } = error else {
        return false;
    };
    matches!(source, WireError::Overloaded { .. })
}
