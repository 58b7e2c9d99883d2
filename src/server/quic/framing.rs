//! Reads single frames, and encodes response frames without building intermediate messages.

use quinn::RecvStream;
use ratelimit_cluster::proxy::Hop;
use ratelimit_core::protocol::batch::Decisions;
use ratelimit_core::protocol::client::{Response, ResponseBody, WireDecision};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::{FrameBuffer, FrameError, encode};
use ratelimit_core::protocol::hello::has_trailers;
use ratelimit_core::protocol::trailer::Trailer;
use ratelimit_core::runtime::containment::contain_append;
use ratelimit_core::runtime::{FailPoint, fail_point};
use ratelimit_engine::CheckResult;
use serde::ser::{Serialize, Serializer};

/// Request bytes after which a stream stops reading and decides a batch.
///
/// A check can be four bytes long and needs up to fifty times that while it is decided, so this
/// keeps a batch at a few megabytes.
pub(super) const MAX_READ_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameReadError {
    TooLarge,
    /// The stream finished before the frame was complete.
    Truncated,
    /// The stream was reset or the connection is gone.
    Lost,
}

/// Reads until `buffer` holds a complete frame, and returns its body.
pub(super) async fn read_frame<'a>(
    recv: &mut RecvStream,
    buffer: &'a mut FrameBuffer,
) -> Result<&'a [u8], FrameReadError> {
    while buffer.frames().next().is_none() {
        match recv.read_chunk(MAX_READ_BYTES, true).await {
            Ok(Some(chunk)) => buffer.push(&chunk.bytes),
            Ok(None) => return Err(FrameReadError::Truncated),
            Err(_) => return Err(FrameReadError::Lost),
        }
    }
    buffer.take().ok().flatten().ok_or(FrameReadError::TooLarge)
}

/// Encodes responses in the form that one stream can carry.
#[derive(Debug, Clone, Copy)]
pub(super) struct ResponseEncoder {
    sends_trailers: bool,
}

impl ResponseEncoder {
    /// For a stream of protocol `version`, whose requests arrive by `hop`.
    pub(super) fn new(version: u16, hop: Hop) -> Self {
        Self {
            sends_trailers: hop != Hop::Client && has_trailers(version),
        }
    }

    /// Appends the response to a check or peek request.
    pub(super) fn encode_decisions(self, id: u64, decisions: &[CheckResult], out: &mut Vec<u8>) {
        let frame = |strip_error_text| Decisions {
            id,
            items: DecisionList {
                decisions,
                strip_error_text,
            },
        };
        encode_contained(id, out, |out| {
            let trailer = self.trailer(decisions.iter().flatten());
            if let Err(FrameError::TooLarge { .. }) = trailer.encode_after(&frame(false), out) {
                // Only long error texts can overflow a frame. Without them, any batch fits.
                log_failure(trailer.encode_after(&frame(true), out));
            }
        });
    }

    pub(super) fn encode(self, id: u64, body: ResponseBody, out: &mut Vec<u8>) {
        encode_contained(id, out, |out| log_failure(self.try_encode(id, body, out)));
    }

    /// Appends a response that a final one will follow. Returns `false`, and leaves `out`
    /// unchanged, if it cannot be encoded.
    pub(super) fn encode_interim(self, id: u64, body: ResponseBody, out: &mut Vec<u8>) -> bool {
        let encoded = contain_append(out, |out| self.try_encode(id, body, out));
        matches!(encoded, Ok(Ok(())))
    }

    /// Fails, and leaves `out` unchanged, if the response does not fit in a frame.
    fn try_encode(
        self,
        id: u64,
        mut body: ResponseBody,
        out: &mut Vec<u8>,
    ) -> Result<(), FrameError> {
        let trailer = self.trailer(body.decisions_mut().map(|decision| &*decision));
        trailer.encode_after(&Response { id, body }, out)
    }

    fn trailer<'a>(self, decisions: impl Iterator<Item = &'a WireDecision>) -> Trailer {
        if self.sends_trailers {
            Trailer::new(decisions)
        } else {
            Trailer::default()
        }
    }
}

/// Appends the response to request `id` with `encode`, or an error if that panics.
fn encode_contained(id: u64, out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let encoded = contain_append(out, |out| {
        encode(out);
        fail_point(FailPoint::Render);
    });
    if let Err(panicked) = encoded {
        encode_error(id, panicked.into(), out);
    }
}

pub(super) fn encode_error(id: u64, error: WireError, out: &mut Vec<u8>) {
    let body = ResponseBody::Failed(error);
    log_failure(encode(&Response { id, body }, out));
}

fn log_failure(encoded: Result<(), FrameError>) {
    if let Err(error) = encoded {
        tracing::error!(%error, "cannot encode a response");
    }
}

/// Serializes like a `Vec<CheckResult>`.
struct DecisionList<'a> {
    decisions: &'a [CheckResult],
    strip_error_text: bool,
}

impl Serialize for DecisionList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let results = self.decisions.iter().map(Result::as_ref);
        if self.strip_error_text {
            serializer.collect_seq(results.map(|result| result.map_err(without_text)))
        } else {
            serializer.collect_seq(results)
        }
    }
}

/// Returns `error` with all its strings cleared.
fn without_text(error: &WireError) -> WireError {
    let mut error = error.clone();
    match &mut error {
        WireError::UnknownPolicy { name: text }
        | WireError::Malformed { reason: text }
        | WireError::CatalogUnavailable { reason: text }
        | WireError::CommandRefused { reason: text }
        | WireError::InvalidArgument { reason: text }
        | WireError::RoleRefused { needed: text } => text.clear(),
        WireError::InvalidInlineLimit { name, reason } => {
            name.clear();
            reason.clear();
        }
        _ => {}
    }
    error
}
