//! What was refused of what replicas said. A peer is a node of the cluster, but it may be wrong, old,
//! or broken: what cannot be is left aside and counted, and moves nothing.

/// Why.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum AckRejection {
    /// It is of a link that is not the peer's current one; normal just after a reconnect.
    StaleStream,
    /// It acknowledges a number that was never sent on this link.
    NeverSent,
    /// It takes an acknowledgement back.
    Regressed,
    /// It says that something is synced that it has not said to be applied.
    NotApplied,
    /// It is about a slot that is not served here; normal just after the slot has moved.
    NotServed,
    /// It is about another reign than the one in which the slot is served; normal just after a
    /// change of reign.
    WrongEpoch,
    /// It claims a position that the slot has not reached, or one before the first commit that was
    /// sent on this link.
    InvalidPosition,
    /// It is about a slot whose commits the peer does not get.
    NotSubscribed,
    /// As many nodes get the slot's commits as may.
    TooManyLearners,
}

const KINDS: usize = 9;

/// How often each was.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct AckRejectionCounts([u64; KINDS]);

impl AckRejectionCounts {
    /// All kinds, in order.
    pub(crate) const ALL: [AckRejection; KINDS] = [
        AckRejection::StaleStream,
        AckRejection::NeverSent,
        AckRejection::Regressed,
        AckRejection::NotApplied,
        AckRejection::NotServed,
        AckRejection::WrongEpoch,
        AckRejection::InvalidPosition,
        AckRejection::NotSubscribed,
        AckRejection::TooManyLearners,
    ];

    /// Counts one.
    pub(super) fn add(&mut self, refusal: AckRejection) {
        if let Some(count) = self.0.get_mut(refusal as usize) {
            *count = count.saturating_add(1);
        }
    }

    /// How often it was.
    pub(crate) fn count(&self, refusal: AckRejection) -> u64 {
        self.0.get(refusal as usize).copied().unwrap_or(0)
    }
}
