//! Answers the probes of a node that has no engine, and so cannot run the HTTP frontend.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use ratelimit_transport::tls::web::WebTls;
use tokio::io::join;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::connection::Socket;
use super::health;
use super::problem::Problem;
use super::request::MAX_HEAD_BYTES;
use crate::frontend::tcp::{ACCEPT_BACKOFF, accept_tls};

const MAX_CONNECTIONS: usize = 64;

const MAX_STREAMS: u32 = 4;

/// How long a connection may stay open.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(5);

/// Responds to `/healthz` with 200, and to `/readyz` with 503 and `reason`, until it is dropped.
///
/// Any other request is aborted, so that its caller treats the node like one that is down.
pub(crate) async fn serve_not_ready(
    listener: Option<TcpListener>,
    tls: Option<&Arc<WebTls>>,
    reason: &str,
) -> Infallible {
    let Some(listener) = listener else {
        pending::<!>().await;
    };
    let reason: Arc<str> = reason.into();
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(_) = connections.next() => {}
            accepted = listener.accept() => {
                let Ok((stream, _)) = accepted else {
                    sleep(ACCEPT_BACKOFF).await;
                    continue;
                };
                // A probe is over at once, so these are idle, and must not keep the next one out.
                if connections.len() == MAX_CONNECTIONS {
                    connections.clear();
                }
                let serving = serve_connection(stream, tls, Arc::clone(&reason));
                connections.push(timeout(CONNECTION_LIFETIME, serving));
            }
        }
    }
}

async fn serve_connection(stream: TcpStream, tls: Option<&Arc<WebTls>>, reason: Arc<str>) {
    let Some(tls) = tls else {
        return serve_requests(Socket::plain(stream), reason).await;
    };
    if let Ok(Some(stream)) = accept_tls(tls, stream).await {
        serve_requests(Socket::tls(stream), reason).await;
    }
}

async fn serve_requests(socket: Socket, reason: Arc<str>) {
    let service = service_fn(move |request: http::Request<_>| {
        respond(request.uri().path().to_owned(), Arc::clone(&reason))
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(MAX_HEAD_BYTES);
    builder.http2().max_concurrent_streams(MAX_STREAMS);
    let io = TokioIo::new(join(socket.reader, socket.writer));
    let served = builder.serve_connection(io, service);
    if let Err(error) = served.await {
        tracing::debug!(%error, "connection lost");
    }
}

async fn respond(path: String, reason: Arc<str>) -> io::Result<Response> {
    match path.as_str() {
        "/healthz" => Ok(health::healthz().await),
        "/readyz" => Ok(Problem::NotReady
            .with_detail(reason.to_string())
            .into_response()),
        _ => Err(io::ErrorKind::ConnectionRefused.into()),
    }
}
