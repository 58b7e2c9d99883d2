//! Answers to frames, without building the messages first.

use serde::ser::{Serialize, SerializeTuple, Serializer};

pub(super) use crate::engine::GrantFilter;
use crate::engine::PendingDecision;
use crate::protocol::client::{Response, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::frame::{FrameError, encode};

/// Place of [`ResponseBody::Decisions`] among the variants; pinned by a test against
/// [`Response`] itself.
const DECISIONS: u32 = 0;

/// Appends the answer to a request of checks or peeks.
pub(super) fn decisions(
    id: u64,
    answers: &[PendingDecision],
    outcome: GrantFilter<'_>,
    out: &mut Vec<u8>,
) {
    outcome.record_errors(answers.iter().filter_map(|it| it.withheld_error(outcome)));
    let mut frame = Decisions {
        id,
        answers,
        outcome,
        brief: false,
    };
    if matches!(encode(&frame, out), Err(FrameError::TooLarge { .. })) {
        // Only long texts of errors can make it so. Without them every batch fits.
        frame.brief = true;
        append(&frame, out);
    }
}

/// Appends any other answer.
pub(super) fn response(id: u64, body: ResponseBody, out: &mut Vec<u8>) {
    append(&Response { id, body }, out);
}

/// Appends the answer to a request that was not carried out.
pub(super) fn failed(id: u64, error: WireError, out: &mut Vec<u8>) {
    response(id, ResponseBody::Failed(error), out);
}

fn append(frame: &impl Serialize, out: &mut Vec<u8>) {
    if let Err(error) = encode(frame, out) {
        tracing::error!(%error, "an answer cannot be sent");
    }
}

/// Written as `Response { id, body: ResponseBody::Decisions(..) }` is.
struct Decisions<'a> {
    id: u64,
    answers: &'a [PendingDecision],
    outcome: GrantFilter<'a>,
    brief: bool,
}

impl Serialize for Decisions<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut parts = to.serialize_tuple(3)?;
        parts.serialize_element(&self.id)?;
        parts.serialize_element(&DECISIONS)?;
        parts.serialize_element(&Items(self))?;
        parts.end()
    }
}

struct Items<'a>(&'a Decisions<'a>);

impl Serialize for Items<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(self.0.answers.iter().map(|answer| Item {
            answer,
            frame: self.0,
        }))
    }
}

struct Item<'a> {
    answer: &'a PendingDecision,
    frame: &'a Decisions<'a>,
}

impl Serialize for Item<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if let Some(error) = self.answer.withheld_error(self.frame.outcome) {
            return Err::<(), _>(error).serialize(to);
        }
        match &self.answer.decision {
            Err(error) if self.frame.brief => Err::<(), _>(without_text(error)).serialize(to),
            decision => decision.serialize(to),
        }
    }
}

/// The error without the texts that the request itself brought along.
fn without_text(error: &WireError) -> WireError {
    let mut error = error.clone();
    match &mut error {
        WireError::UnknownPolicy { name: text }
        | WireError::Malformed { reason: text }
        | WireError::CommandRefused { reason: text }
        | WireError::RoleRefused { needed: text } => text.clear(),
        WireError::InvalidInlineLimit { name, reason } => {
            name.clear();
            reason.clear();
        }
        WireError::KeyEmpty
        | WireError::KeyTooLong { .. }
        | WireError::CostAboveLimit { .. }
        | WireError::Overloaded { .. }
        | WireError::DeadlineExceeded
        | WireError::Unavailable
        | WireError::StorageFailed
        | WireError::VersionMismatch { .. }
        | WireError::InlineLimitsDisabled
        | WireError::TooManyPolicies { .. }
        | WireError::TooManyReservations { .. }
        | WireError::UnknownReservation
        | WireError::BatchTooLarge { .. }
        | WireError::NotOwner { .. }
        | WireError::ResponseLost => {}
    }
    error
}
