//! Keeps the routes fresh: one request for them is always open, on a stream of its own on one of the
//! connections, and is answered when there are others.
//!
//! When that connection is lost, or its node answers nothing in time or does not know the routes,
//! another node is asked, at once. Until one tells them, calls go where the last ones led. If all nodes
//! that calls use are cut off from their cluster, another one is asked for routes and nothing else: it
//! knows whom to use.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::core::Core;
use super::dial::{Dialer, REDIAL_WAIT_MAX};
use super::place::{Place, Spoken};
use super::route_cache::BadRoutes;
use crate::protocol::client::{RequestBody, Response, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::frame::{self, FrameBuffer, MAX_FRAME_BYTES};
use crate::protocol::routes::ReplicaRoutes;
use crate::transport::Backoff;

/// How long a node may wait for other routes before it answers with what the client has.
const ROUTES_DEADLINE_MS: u32 = 20_000;

/// After so long without an answer the node is taken for dead: the deadline and a round trip.
const ROUTES_WAIT_MAX: Duration = Duration::from_secs(25);

/// Answers that say nothing new come at most so often, or the node is asked less often.
const SAME_ROUTES_EVERY: Duration = Duration::from_secs(1);

/// Why a node tells no more routes.
#[derive(Debug, thiserror::Error)]
enum WatchEnd {
    #[error("the connection was lost")]
    Lost,
    #[error("no answer in time")]
    Silent,
    #[error("what was answered are not routes")]
    Garbled,
    #[error("the node cannot tell")]
    Refused(#[from] WireError),
    #[error("the routes cannot be used")]
    Bad(#[from] BadRoutes),
}

/// Watches the routes, for ever.
pub(super) async fn watch_routes(core: Arc<Core>, dialer: Arc<Dialer>) {
    let mut backoff = Backoff::up_to(REDIAL_WAIT_MAX);
    let mut turn: usize = 0;
    // Addresses of nodes that were asked last and are cut off.
    let mut cut_off = BTreeSet::new();
    // Who is asked next though no call uses it.
    let mut aside = None;
    loop {
        let used = connections(&core);
        let place = turn.checked_rem(used.len()).unwrap_or_default();
        let Some(spoken) = aside.take().or_else(|| used.into_iter().nth(place)) else {
            core.connected.notified().await;
            continue;
        };
        let end = watch_on(&core, &spoken, &mut backoff).await;
        core.routes_lost();
        tracing::debug!(error = %end, "routes are not told here any more");
        if let WatchEnd::Refused(WireError::Unavailable) = end {
            cut_off.insert(spoken.connection.remote_address());
            aside = elsewhere(&core, &dialer, &mut cut_off).await;
        } else {
            cut_off.clear();
        }
        turn = turn.wrapping_add(1);
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// A connection to another node of the cluster, if all that calls use are cut off. Who is cut off too is
/// not found again until nobody else is left.
async fn elsewhere(
    core: &Core,
    dialer: &Dialer,
    cut_off: &mut BTreeSet<SocketAddr>,
) -> Option<Spoken> {
    let is_cut_off = |it: &Spoken| cut_off.contains(&it.connection.remote_address());
    if !connections(core).iter().all(is_cut_off) {
        return None;
    }
    match dialer.connect_but(cut_off, core.addresses()).await {
        Ok(session) if Some(session.welcome.cluster) == core.cluster() => {
            return Some(session.spoken());
        }
        Ok(session) => {
            cut_off.insert(session.address);
        }
        Err(error) => {
            tracing::debug!(%error, "nobody else can be asked for routes");
            cut_off.clear();
        }
    }
    None
}

/// A connection to each node, that to a seed first.
fn connections(core: &Core) -> Vec<Spoken> {
    let running = core.places.iter().filter(|it| it.stage().is_running());
    let mut asked = BTreeSet::new();
    let all = running.flat_map(Place::connections);
    all.filter(|it| asked.insert(it.node)).collect()
}

/// Asks for routes on a new stream, again and again, until that fails.
async fn watch_on(core: &Core, spoken: &Spoken, backoff: &mut Backoff) -> WatchEnd {
    let Ok((mut send, mut recv)) = spoken.connection.open_bi().await else {
        return WatchEnd::Lost;
    };
    let mut frames = FrameBuffer::default();
    let (mut id, mut known) = (0_u64, 0);
    loop {
        id = id.wrapping_add(1);
        let asked_at = core.now();
        let body = RequestBody::ReplicaRoutes { known };
        let asked = ask(&mut send, &mut recv, &mut frames, (id, body));
        let routes = match timeout(ROUTES_WAIT_MAX, asked).await {
            Ok(Ok(routes)) => routes,
            Ok(Err(end)) => return end,
            Err(_late) => return WatchEnd::Silent,
        };
        if let Err(error) = core.learn(spoken.cluster, &routes) {
            return error.into();
        }
        if routes.tag == known && core.now().saturating_sub(asked_at) < SAME_ROUTES_EVERY {
            tokio::time::sleep(backoff.next_delay()).await;
        } else {
            backoff.reset();
        }
        known = routes.tag;
    }
}

async fn ask(
    send: &mut quinn::SendStream,
    recv: &mut quinn::RecvStream,
    frames: &mut FrameBuffer,
    (id, body): (u64, RequestBody<'_>),
) -> Result<ReplicaRoutes, WatchEnd> {
    let mut request = Vec::new();
    frame::encode(&(id, ROUTES_DEADLINE_MS, body), &mut request).map_err(|_| WatchEnd::Garbled)?;
    send.write_all(&request).await.map_err(|_| WatchEnd::Lost)?;
    loop {
        while let Some(body) = frames.take().map_err(|_| WatchEnd::Garbled)? {
            let response: Response = frame::decode(body).map_err(|_| WatchEnd::Garbled)?;
            match response.body {
                _ if response.id != id => {}
                ResponseBody::ReplicaRoutes(routes) => return Ok(*routes),
                ResponseBody::Failed(error) => return Err(error.into()),
                ResponseBody::Decisions(_)
                | ResponseBody::Refunded { .. }
                | ResponseBody::Reserved { .. }
                | ResponseBody::Done => return Err(WatchEnd::Garbled),
            }
        }
        match recv.read_chunk(MAX_FRAME_BYTES, true).await {
            Ok(Some(chunk)) => frames.push(&chunk.bytes),
            Ok(None) | Err(_) => return Err(WatchEnd::Lost),
        }
    }
}
