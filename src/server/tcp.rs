//! Accepts TCP connections for the protocols beside QUIC, under the same bounds, and ends them when
//! the node stops.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::desk::Dispatcher;
use super::quic::{Presence, Server, ShutdownSignal, report};
use super::service::Backend;
use crate::telemetry::LogThrottle;
use crate::transport::endpoint::configure_tcp;
use crate::types::MonoTime;

/// How long to wait after a connection could not be accepted, as when no file descriptor is left:
/// some may be closed meanwhile.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A protocol over TCP.
pub(crate) trait TcpFrontend<S: Backend>: Send + Sync + 'static {
    /// Its name, for logs.
    const NAME: &'static str;

    /// Serves one connection to its end. Once `stopping` has begun it answers what it has read, and
    /// ends; the caller drops it when the drain is over.
    fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        desk: Dispatcher<S>,
        stopping: ShutdownSignal,
    ) -> impl Future<Output = ()> + Send;
}

/// Accepts connections on `listener` until `stopping` begins, then drains and ends them. Runs on the
/// runtime that drives the listener. Dropping the future ends them all at once.
pub(crate) async fn serve<S: Backend, P: TcpFrontend<S>>(
    server: Arc<Server<S>>,
    listener: TcpListener,
    protocol: Arc<P>,
    stopping: ShutdownSignal,
) {
    let mut connections = JoinSet::new();
    let mut log_pace = LogThrottle::default();
    let mut stop = std::pin::pin!(stopping.triggered());
    loop {
        tokio::select! {
            biased;
            () = stop.as_mut() => break,
            Some(ended) = connections.join_next(), if !connections.is_empty() => report(ended),
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => {
                    let admitted = server.admission().connect_tcp(peer.ip());
                    let Some(mut presence) = Presence::admit(&server, admitted) else {
                        log_refused(&mut log_pace, peer, P::NAME, server.now());
                        continue;
                    };
                    if let Err(error) = configure_tcp(&stream) {
                        tracing::debug!(address = %peer, %error, "connection lost");
                        continue;
                    }
                    let desk = Dispatcher::new(Arc::clone(&server));
                    let work = Arc::clone(&protocol).serve(stream, desk, stopping.clone());
                    connections.spawn(async move {
                        tokio::select! {
                            () = work => {}
                            () = presence.gives_way() => {
                                tracing::debug!(address = %peer, protocol = P::NAME, "connection cut: its host has most");
                            }
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, protocol = P::NAME, "cannot accept a connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    stopping.drain(&mut connections, P::NAME).await;
    connections.shutdown().await;
}

/// Who is refused is told nothing, so the log tells of some.
fn log_refused(log_pace: &mut LogThrottle, peer: SocketAddr, protocol: &str, now: MonoTime) {
    if let Some(held_back) = log_pace.check(Duration::from_nanos(now.as_ns())) {
        tracing::warn!(
            address = %peer,
            protocol,
            held_back,
            "connection refused: max_connections, or the limit of open files, allows no more over TCP"
        );
    }
}
