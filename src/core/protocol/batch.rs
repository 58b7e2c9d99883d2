//! Batched encoding and decoding of checks and decisions, without building the message structs.
//!
//! A server reads dozens of frames at once, most with a single check, and appends all their checks
//! to one list. A client concatenates checks that were encoded separately. This is the only module
//! that knows `postcard`'s variant numbers; tests compare its output with the derived encoding.

use std::ops::Range;

use serde::{Serialize, Serializer};

use super::client::{CheckRequest, MAX_BATCH_SIZE, RequestBody};
use super::error::WireError;
use super::frame;

/// The position of `RequestBody::Check`.
const CHECK_VARIANT: u32 = 0;
/// The position of `RequestBody::Peek`.
const PEEK_VARIANT: u32 = 1;
/// The position of `ResponseBody::Decisions`.
const DECISIONS_VARIANT: u32 = 0;

/// The two requests that contain a list of checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckKind {
    Check,
    Peek,
}

/// Appends a `RequestBody::Check` or `RequestBody::Peek` to `out`. `encoded_checks` must be the
/// concatenation of `count` encoded `CheckRequest`s.
pub fn encode_checks(kind: CheckKind, count: usize, encoded_checks: &[u8], out: &mut Vec<u8>) {
    let variant = match kind {
        CheckKind::Check => CHECK_VARIANT,
        CheckKind::Peek => PEEK_VARIANT,
    };
    let mut buffer = [0; 16];
    let header = postcard::to_slice(&(variant, count), &mut buffer).expect("two varints fit");
    out.reserve(header.len() + encoded_checks.len());
    out.extend_from_slice(header);
    out.extend_from_slice(encoded_checks);
}

/// Serializes like `Response { id, body: ResponseBody::Decisions(items) }`.
#[derive(Debug)]
pub struct Decisions<T> {
    pub id: u64,
    /// Must serialize like a `Vec<Result<WireDecision, WireError>>`.
    pub items: T,
}

impl<T: Serialize> Serialize for Decisions<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.id, DECISIONS_VARIANT, &self.items).serialize(serializer)
    }
}

/// A request whose checks, if it has any, were appended to a shared list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchedRequest<'a> {
    pub id: u64,
    /// The time that remained until the client's deadline when it sent the request.
    pub deadline_ms: u32,
    pub body: BatchedBody<'a>,
}

/// A [`RequestBody`] that refers to its checks by their indices in the shared list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchedBody<'a> {
    Check(Range<usize>),
    Peek(Range<usize>),
    /// Any other request.
    Command(RequestBody<'a>),
}

/// A frame that is not a valid request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadRequest {
    /// The request's id, if it could be decoded.
    pub id: Option<u64>,
    /// The error to respond with.
    pub error: WireError,
}

/// Decodes a frame's body as a request, and appends its checks to `checks` or `peeks`. On failure
/// both lists are unchanged.
pub fn read_request<'a>(
    body: &'a [u8],
    checks: &mut Vec<CheckRequest<'a>>,
    peeks: &mut Vec<CheckRequest<'a>>,
) -> Result<BatchedRequest<'a>, BadRequest> {
    let (id, after_id) = postcard::take_from_bytes::<u64>(body)
        .map_err(|_| malformed(None, "the frame has no request id"))?;
    let (deadline_ms, after_deadline) = postcard::take_from_bytes::<u32>(after_id)
        .map_err(|_| malformed(Some(id), "the request has no deadline"))?;
    let (variant, items) = postcard::take_from_bytes::<u32>(after_deadline)
        .map_err(|_| malformed(Some(id), "the request has no body"))?;
    let body = match variant {
        CHECK_VARIANT => BatchedBody::Check(read_checks(id, items, checks)?),
        PEEK_VARIANT => BatchedBody::Peek(read_checks(id, items, peeks)?),
        _ => frame::decode_extensible(after_deadline)
            .map(BatchedBody::Command)
            .map_err(|error| malformed(Some(id), &error.to_string()))?,
    };

    Ok(BatchedRequest {
        id,
        deadline_ms,
        body,
    })
}

/// Returns the id of the request in a frame, without decoding the rest.
pub fn read_request_id(body: &[u8]) -> Option<u64> {
    postcard::from_bytes(body).ok()
}

fn read_checks<'a>(
    id: u64,
    items: &'a [u8],
    checks: &mut Vec<CheckRequest<'a>>,
) -> Result<Range<usize>, BadRequest> {
    let start = checks.len();
    let (count, mut rest) = postcard::take_from_bytes::<u32>(items)
        .map_err(|_| malformed(Some(id), "the request has no check count"))?;
    if count as usize > MAX_BATCH_SIZE {
        return Err(BadRequest {
            id: Some(id),
            error: WireError::BatchTooLarge {
                items: count,
                max: u32::try_from(MAX_BATCH_SIZE).expect("a small constant"),
            },
        });
    }

    for _ in 0..count {
        let Ok((check, remaining)) = postcard::take_from_bytes(rest) else {
            checks.truncate(start);
            return Err(malformed(Some(id), "a check cannot be decoded"));
        };
        checks.push(check);
        rest = remaining;
    }

    // What is left are optional fields from a newer client.
    Ok(start..checks.len())
}

fn malformed(id: Option<u64>, reason: &str) -> BadRequest {
    let reason = reason.to_owned();
    BadRequest {
        id,
        error: WireError::Malformed { reason },
    }
}
