//! Bodies of requests: bounded in length and time, and JSON or nothing.

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use futures_util::StreamExt as _;
use http::HeaderMap;
use http::header::{ACCEPT, CONTENT_TYPE};
use tokio::time::timeout;

use super::bounds::HttpLimits;
use super::edge::RemoteAddress;
use super::problem::{ApiError, Problem};
use crate::protocol::object::Object;
use crate::server::shares::{Share, Shares};

/// When who finds too many bodies at once should come back, in milliseconds.
const OVERLOADED_RETRY_MS: u64 = 100;

/// Bytes of bodies that are held now, of all connections.
#[derive(Debug, Default)]
pub(super) struct Bodies(Shares);

/// A body that has come in whole, counted until it is dropped; none by default.
#[derive(Debug, Default)]
pub(super) struct Whole {
    bytes: Vec<u8>,
    _counted: Option<Share>,
}

impl Whole {
    /// The body; empty if there is none.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Bodies {
    /// Takes a body in that `remote` sends.
    pub(super) async fn read(
        &self,
        body: Body,
        remote: RemoteAddress,
        bounds: &HttpLimits,
    ) -> Result<Whole, ApiError> {
        if body.is_end_stream() {
            return Ok(Whole::default());
        }
        let least = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if least > bounds.max_body_bytes {
            return Err(too_large(bounds.max_body_bytes));
        }
        let whole = timeout(bounds.body_timeout, self.collect(body, remote, bounds));
        let whole = whole.await;
        whole.unwrap_or_else(|_| Err(too_slow(bounds.body_timeout)))
    }

    async fn collect(
        &self,
        body: Body,
        RemoteAddress(from): RemoteAddress,
        bounds: &HttpLimits,
    ) -> Result<Whole, ApiError> {
        let mut bytes: Vec<u8> = Vec::new();
        let mut share = self.0.begin(from);
        let mut pieces = body.into_data_stream();
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(|error| {
                Problem::BadRequest.because(format!("the body could not be read: {error}"))
            })?;
            if bytes.len().saturating_add(piece.len()) > bounds.max_body_bytes {
                return Err(too_large(bounds.max_body_bytes));
            }
            if !share.add(piece.len(), bounds.max_total_body_bytes) {
                return Err(too_many());
            }
            bytes.extend_from_slice(&piece);
        }
        Ok(Whole {
            bytes,
            _counted: Some(share),
        })
    }
}

fn too_large(max: usize) -> ApiError {
    Problem::BodyTooLarge.because(format!(
        "a body has at most {max} bytes; send several requests"
    ))
}

fn too_many() -> ApiError {
    let mut failure = Problem::Overloaded.because("too many bodies come in at once");
    failure.retry_ms = Some(OVERLOADED_RETRY_MS);
    failure
}

fn too_slow(timeout: Duration) -> ApiError {
    Problem::BodyTimeout.because(format!("the body did not come within {timeout:?}"))
}

/// Refuses a body that is not said to be JSON.
pub(super) fn expect_json(headers: &HeaderMap) -> Result<(), ApiError> {
    let kind = headers.get(CONTENT_TYPE).map(http::HeaderValue::as_bytes);
    let kind = kind.unwrap_or_default().split(|b| *b == b';').next();
    if kind.is_some_and(|kind| kind.trim_ascii().eq_ignore_ascii_case(b"application/json")) {
        return Ok(());
    }
    let failure = Problem::UnsupportedMediaType
        .because("send JSON, and say so: Content-Type: application/json");
    Err(failure.with(ACCEPT, "application/json"))
}

/// Reads a JSON object.
pub(super) fn parse<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, ApiError> {
    let object = serde_json::from_slice::<Object<T>>(bytes);
    object.map(|object| object.0).map_err(|error| {
        let detail = format!("the body is not what is expected here: {error}; see /openapi.json");
        Problem::BadRequest.because(detail)
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[tokio::test]
    async fn bodies_are_bounded_one_by_one_and_together() {
        let bounds = HttpLimits {
            max_body_bytes: 10,
            max_total_body_bytes: 30,
            ..HttpLimits::default()
        };
        let bodies = Bodies::default();
        let read = async |host: u8, bytes: usize| {
            let remote = RemoteAddress(Ipv4Addr::new(10, 0, 0, host).into());
            let body = Body::from(vec![b'a'; bytes]);
            bodies.read(body, remote, &bounds).await
        };
        let first = read(1, 10).await.unwrap();
        let too_large = read(1, 11).await.unwrap_err();
        assert_eq!(too_large.problem, Problem::BodyTooLarge);
        let refused = read(1, 6).await.unwrap_err();
        assert_eq!(refused.problem, Problem::Overloaded);
        assert_eq!(refused.retry_ms, Some(OVERLOADED_RETRY_MS));
        let second = read(1, 5).await.unwrap();
        let anothers = read(2, 7).await.unwrap();
        let lengths = [&first, &second, &anothers].map(|it| it.bytes().len());
        assert_eq!(lengths, [10, 5, 7]);
        drop((first, second));
        assert_eq!(read(1, 10).await.unwrap().bytes().len(), 10);
        assert!(read(1, 0).await.unwrap().bytes().is_empty());
    }
}
