//! Checks that own what they ask, since they outlive the message that they came in; and giving back.

use std::fmt::Write;
use std::time::Duration;

use ring::digest::{SHA256, digest};

use crate::protocol::client::{
    CheckRequest, PolicyKey, PolicyRef, RequestBody, ResponseBody, WireDecision,
};
use crate::protocol::error::WireError;
use crate::server::Dispatcher;
use crate::server::service::{Backend, CheckMode, CheckResult};
use crate::types::{MAX_KEY_BYTES, SlotTime};

/// What a key that is too long begins with, before the SHA-256 of it in hexadecimal digits.
const HASHED: &str = "sha256:";

/// Which policy counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Policy {
    /// One of the set.
    Named(String),
    /// The request's own.
    Carried {
        /// Name under which it counts.
        name: String,
        /// Permits and window in milliseconds.
        limit: (u64, u64),
    },
}

/// A check, or permits to give back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) policy: Policy,
    /// At most [`MAX_KEY_BYTES`]; see [`state_key`].
    pub(super) key: String,
    /// Permits asked for, or to give back.
    pub(super) cost: u64,
}

impl Part {
    /// Whose state.
    pub(super) fn target(&self) -> PolicyKey<'_> {
        let policy = match &self.policy {
            Policy::Named(name) => PolicyRef::Named(name),
            Policy::Carried { name, limit } => PolicyRef::Inline {
                name,
                limits: vec![*limit],
            },
        };
        PolicyKey {
            policy,
            key: &self.key,
        }
    }

    /// The check.
    pub(super) fn ask(&self) -> CheckRequest<'_> {
        CheckRequest {
            target: self.target(),
            cost: self.cost,
        }
    }

    /// The same with another cost.
    pub(super) fn costing(&self, cost: u64) -> Self {
        Self {
            cost,
            ..self.clone()
        }
    }

    /// What is left, without counting.
    pub(super) async fn look<S: Backend>(
        &self,
        desk: &Dispatcher<S>,
        left: Duration,
    ) -> CheckResult {
        let ask = CheckRequest {
            cost: 0,
            ..self.ask()
        };
        one(desk.decide(&[ask], CheckMode::Peek, left).await)
    }

    /// Gives its cost back from what still counts, the oldest first; returns how much.
    pub(super) async fn give_back<S: Backend>(
        &self,
        desk: &Dispatcher<S>,
        left: Duration,
    ) -> Result<u64, WireError> {
        let refund = self.refund(SlotTime::MAX.as_ms());
        refunded(desk.command(&refund, left).await)
    }

    /// Gives back what `decision` counted for it, as [`Dispatcher::undo`] does; returns how much.
    pub(super) async fn undo<S: Backend>(
        &self,
        desk: &Dispatcher<S>,
        decision: &WireDecision,
        left: Duration,
    ) -> Result<u64, WireError> {
        match decision.granted_at_ms {
            Some(at_ms) if self.cost > 0 => refunded(desk.undo(&self.refund(at_ms), left).await),
            Some(_) | None => Ok(0),
        }
    }

    fn refund(&self, at_ms: u64) -> RequestBody<'_> {
        RequestBody::Refund {
            target: self.target(),
            at_ms,
            cost: self.cost,
        }
    }

    /// Forgets all that is counted.
    pub(super) async fn reset<S: Backend>(
        &self,
        desk: &Dispatcher<S>,
        left: Duration,
    ) -> Result<(), WireError> {
        let target = self.target();
        match desk.command(&RequestBody::Reset { target }, left).await {
            ResponseBody::Done => Ok(()),
            other => Err(other.into_error().unwrap_or(WireError::Unavailable)),
        }
    }
}

/// How much was given back.
fn refunded(answer: ResponseBody) -> Result<u64, WireError> {
    match answer {
        ResponseBody::Refunded { permits } => Ok(permits),
        other => Err(other.into_error().unwrap_or(WireError::Unavailable)),
    }
}

/// The only answer of a batch of one.
pub(super) fn one(mut decided: Vec<CheckResult>) -> CheckResult {
    decided.pop().unwrap_or(Err(WireError::Unavailable))
}

/// The key that stands for a text of any length: the text itself if it is no longer than a key may
/// be, else [`HASHED`] and its SHA-256.
pub(super) fn state_key(text: String) -> String {
    if text.len() <= MAX_KEY_BYTES {
        return text;
    }
    hashed(HASHED, &text)
}

/// `prefix` and the SHA-256 of `text`.
pub(super) fn hashed(prefix: &str, text: &str) -> String {
    let mut out = prefix.to_owned();
    for byte in digest(&SHA256, text.as_bytes()).as_ref() {
        // Writing to a string cannot fail.
        write!(out, "{byte:02x}").unwrap_or_default();
    }
    out
}
