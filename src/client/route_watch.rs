//! Keeps the routes up to date by long-polling one node, on a dedicated stream.
//!
//! If that fails, the next connected node is polled, and calls use the last known routes in the
//! meantime. If every connected node is unresponsive or partitioned from its cluster, the client
//! connects to another node just to learn the routes.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::client::{Request, RequestBody, Response, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame;
use ratelimit_core::protocol::frame::FrameBuffer;
use ratelimit_core::protocol::routes::ReplicaRoutes;
use ratelimit_core::types::Backoff;
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};

use super::conn::{MAX_RECONNECT_DELAY, NodeConnection, StreamError, read_frame};
use super::route_table::InvalidRoutes;
use super::router::ClientRouter;

/// How long the node may hold a poll before it responds with unchanged routes.
const POLL_DEADLINE_MS: u32 = 20_000;

/// The poll deadline plus a generous round trip. After this, the node is considered dead.
const POLL_TIMEOUT: Duration = Duration::from_secs(25);

/// If unchanged routes come back faster than this, the client backs off before the next poll.
const MIN_UNCHANGED_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error("cannot open a stream: {0}")]
    Open(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("the poll timed out")]
    Timeout(#[from] Elapsed),
    #[error("the node is unresponsive")]
    Unresponsive,
    #[error("the node refused the poll: {0}")]
    Refused(#[from] WireError),
    #[error(transparent)]
    InvalidRoutes(#[from] InvalidRoutes),
}

/// Watches the routes until the client stops.
pub(crate) async fn watch_routes(router: Arc<ClientRouter>) {
    let mut backoff = Backoff::up_to(MAX_RECONNECT_DELAY);
    let mut failures = 0;
    // The nodes that were recently unresponsive, or reported being partitioned from their cluster.
    let mut unavailable = BTreeSet::new();

    // A connection that was made only for the next poll.
    let mut dedicated = None;
    loop {
        // If two nodes fail together, the poll must not move from one to the other.
        unavailable.extend(router.unresponsive_addresses());
        let pooled = router.established_connections();
        let next_pooled = || {
            // Start one node further after each failure, and take the first that is available.
            let (tail, head) = pooled.split_at(failures % pooled.len().max(1));
            let is_unavailable = |other: &&NodeConnection| unavailable.contains(&other.address);
            head.iter().chain(tail).min_by_key(is_unavailable).cloned()
        };
        let Some(connection) = dedicated.take().or_else(next_pooled) else {
            router.context().connected.notified().await;
            continue;
        };
        drop(pooled);

        // A waiting long poll triggers no pings, so a dead node is noticed only through other
        // calls.
        let mut unresponsive = router.context().unresponsive.subscribe();
        let is_unresponsive = async {
            while unresponsive.changed().await.is_ok() {
                if *unresponsive.borrow() == connection.node {
                    break;
                }
            }
        };
        let error = tokio::select! {
            Err(error) = poll_routes(&router, &connection, &mut backoff) => error,
            () = is_unresponsive => WatchError::Unresponsive,
        };
        router.on_routes_lost();
        tracing::debug!(%error, address = %connection.address, "route watch failed");
        if let WatchError::Refused(WireError::Unavailable) | WatchError::Unresponsive = error {
            unavailable.insert(connection.address);
            dedicated = connect_to_another_node(&router, &mut unavailable).await;
        } else {
            unavailable.clear();
        }
        failures += 1;
        sleep(backoff.next_jittered_delay(rand::random())).await;
    }
}

/// Connects to another node if all connected ones are `unavailable`. When no node is left to try,
/// the set is cleared so that the search starts over.
async fn connect_to_another_node(
    router: &ClientRouter,
    unavailable: &mut BTreeSet<SocketAddr>,
) -> Option<NodeConnection> {
    let is_unavailable = |connection: &NodeConnection| unavailable.contains(&connection.address);
    if !router.established_connections().iter().all(is_unavailable) {
        return None;
    }

    let dialer = &router.context().dialer;
    let attempt = dialer.connect_excluding(unavailable, router.known_addresses());
    match attempt.await.map(|session| session.connection) {
        Ok(connection) if Some(connection.cluster) == router.cluster_id() => {
            return Some(connection);
        }
        Ok(other_cluster) => {
            unavailable.insert(other_cluster.address);
        }
        Err(error) => {
            tracing::debug!(%error, "no other node is available to provide routes");
            unavailable.clear();
        }
    }
    None
}

/// Polls one node for routes until that fails.
async fn poll_routes(
    router: &ClientRouter,
    connection: &NodeConnection,
    backoff: &mut Backoff,
) -> Result<Infallible, WatchError> {
    let (send, recv) = connection.quic.open_bi().await?;
    let mut stream = RouteStream {
        send,
        recv,
        frames: FrameBuffer::default(),
        last_id: 0,
    };

    let clock = router.context().clock;
    let mut known_tag = None;
    loop {
        let started_at = clock.now();
        let routes = timeout(POLL_TIMEOUT, stream.poll(known_tag)).await??;
        router.apply_routes(connection.cluster, &routes)?;
        if known_tag == Some(routes.tag) && clock.now() < started_at + MIN_UNCHANGED_INTERVAL {
            sleep(backoff.next_jittered_delay(rand::random())).await;
        } else {
            backoff.reset();
        }
        known_tag = Some(routes.tag);
    }
}

struct RouteStream {
    send: quinn::SendStream,
    recv: quinn::RecvStream,
    frames: FrameBuffer,
    last_id: u64,
}

impl RouteStream {
    /// Requests the routes. The node responds when their tag differs from `known_tag`, or at the
    /// deadline.
    async fn poll(&mut self, known_tag: Option<u64>) -> Result<ReplicaRoutes, WatchError> {
        self.last_id += 1;
        let request = Request {
            id: self.last_id,
            deadline_ms: POLL_DEADLINE_MS,
            body: RequestBody::ReplicaRoutes { known_tag },
        };
        let mut bytes = Vec::new();
        frame::encode(&request, &mut bytes).expect("the request fits a frame");
        self.send
            .write_all(&bytes)
            .await
            .map_err(StreamError::Write)?;
        loop {
            let decode = |body: &[u8]| Response::decode(body).ok();
            let response = read_frame(&mut self.recv, &mut self.frames, decode).await?;
            match response.body {
                _ if response.id != self.last_id => {}
                ResponseBody::ReplicaRoutes(routes) => return Ok(*routes),
                ResponseBody::Failed(error) => return Err(error.into()),
                _ => return Err(StreamError::InvalidFrame.into()),
            }
        }
    }
}
