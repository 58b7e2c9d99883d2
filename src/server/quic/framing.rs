//! Reads single frames, and encodes response frames without building intermediate messages.

use quinn::RecvStream;
use ratelimit_core::protocol::batch::Decisions;
use ratelimit_core::protocol::client::{Response, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::{FrameBuffer, FrameError, encode};
use ratelimit_engine::PendingDecision;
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

/// Appends the response to a check or peek request. It ignores the decisions' barriers.
pub(super) fn encode_decisions(id: u64, decisions: &[PendingDecision], out: &mut Vec<u8>) {
    let frame = |strip_error_text| Decisions {
        id,
        items: DecisionList {
            decisions,
            strip_error_text,
        },
    };
    if let Err(FrameError::TooLarge { .. }) = encode(&frame(false), out) {
        // Only long error texts can overflow a frame. Without them, any batch fits.
        append(&frame(true), out);
    }
}

pub(super) fn encode_response(id: u64, body: ResponseBody, out: &mut Vec<u8>) {
    append(&Response { id, body }, out);
}

pub(super) fn encode_error(id: u64, error: WireError, out: &mut Vec<u8>) {
    encode_response(id, ResponseBody::Failed(error), out);
}

fn append(frame: &impl Serialize, out: &mut Vec<u8>) {
    if let Err(error) = encode(frame, out) {
        tracing::error!(%error, "cannot encode a response");
    }
}

/// Serializes like a `Vec<CheckResult>`.
struct DecisionList<'a> {
    decisions: &'a [PendingDecision],
    strip_error_text: bool,
}

impl Serialize for DecisionList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let results = self.decisions.iter().map(|pending| &pending.decision);
        if self.strip_error_text {
            serializer.collect_seq(results.map(|result| result.as_ref().map_err(without_text)))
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
