//! The limiter of this node, as the forwarding sees it.

use crate::engine::decide::OnEvicted;
use crate::protocol::client::{CheckRequest, RequestBody, ResponseBody};
use crate::server::{CheckMode, CheckResult, CommitBarrier, Host, PendingDecision};
use crate::types::Slot;

/// Decides what this node serves, and says what it does not serve. Everything but what is told
/// [`OnEvicted::Read`] returns at once.
pub(crate) trait LocalLimiter: Host {
    /// The slot of a key.
    fn slot(&self, key: &str) -> Slot;

    /// Whether a slot is served here.
    fn serves(&self, slot: Slot) -> bool;

    /// Decides `asks` as one batch and appends one answer for each, in order. Returns the places, in
    /// order, of those whose slots are not served here, or that are left over as `on_cold` says; nothing
    /// was counted for them, and their answers stand for nothing.
    fn decide(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        on_cold: OnEvicted,
        answers: &mut Vec<PendingDecision>,
    ) -> Vec<usize>;

    /// Carries out any request but checks, peeks and routes (which it answers with `Malformed`);
    /// `None`, and nothing is done, if the key's slot is not served here, or it is left over as
    /// `on_cold` says.
    fn execute(
        &self,
        body: &RequestBody<'_>,
        on_cold: OnEvicted,
    ) -> Option<(ResponseBody, Option<CommitBarrier>)>;

    /// What is answered when the owner cannot be reached: the policy's `on_failure`.
    fn owner_unreachable(&self, ask: &CheckRequest<'_>) -> CheckResult;
}
