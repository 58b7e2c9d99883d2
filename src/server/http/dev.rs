//! The routes through which tests reset `ratelimitd dev --for-tests`. No other node has them.
//!
//! The node only relays a request to its supervisor, which decides and restarts the node. So a
//! durable node contains no code that could discard its counts.

use std::io;
use std::net::SocketAddr;

use axum::body::Bytes;
use axum::extract::State;
use axum::routing::{get, put};
use http::header::ORIGIN;
use http::{HeaderMap, Method, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::routes::Route;

/// The supervisor's response to a request for a reset.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ResetResponse {
    /// The node has been reset, and is ready.
    Done { admin_token: String },
    /// The request or its policies are invalid, for this reason.
    Invalid(String),
    /// Another test suite has reset the node since this one did.
    Conflict,
}

const CONFLICT: &str = "another test process has reset this node, and tests that share a node \
    must run one at a time; use `go test -p 1`, `jest --runInBand`, \
    `vitest --no-file-parallelism`, `node --test --test-concurrency=1`, or pytest without -n";

pub(super) fn routes(supervisor: SocketAddr) -> [(String, Route); 2] {
    let identify = Route::file(get(async || StatusCode::NO_CONTENT));
    let reset = Route {
        allowed: vec![Method::PUT],
        handlers: put(reset).with_state(supervisor),
    };
    [
        ("/dev".to_owned(), identify),
        ("/dev/reset".to_owned(), reset),
    ]
}

async fn reset(
    State(supervisor): State<SocketAddr>,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, String) {
    // A reset needs no token, and by DNS rebinding any web page can reach a loopback address.
    if headers.contains_key(ORIGIN) {
        let reason = "a web page may not reset the node; send the request without an Origin header";
        return (StatusCode::FORBIDDEN, reason.to_owned());
    }
    match relay(supervisor, &body).await {
        Ok(ResetResponse::Done { admin_token }) => (StatusCode::OK, admin_token),
        Ok(ResetResponse::Invalid(reason)) => (StatusCode::BAD_REQUEST, reason),
        Ok(ResetResponse::Conflict) => (StatusCode::CONFLICT, CONFLICT.to_owned()),
        Err(error) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("`ratelimitd dev` did not respond ({error}); see its output"),
        ),
    }
}

async fn relay(supervisor: SocketAddr, request: &[u8]) -> io::Result<ResetResponse> {
    let mut stream = TcpStream::connect(supervisor).await?;
    stream.write_all(request).await?;
    stream.shutdown().await?;

    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(serde_json::from_slice(&response)?)
}
