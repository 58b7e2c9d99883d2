//! What was refused of what other nodes said. A peer is a node of the cluster, but it may be wrong,
//! old, or broken: what cannot be is left aside and counted, and changes nothing.

/// Why.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum IgnoreReason {
    /// It claims to come from this node.
    FromSelf,
    /// Its ballot is another node's than the sender's, or the answer's is not of this node.
    ForeignBallot,
    /// Its counter is far above all seen.
    ImplausibleCounter,
    /// Its configuration cannot be: an owner that is no replica, or reigns by another's ballot.
    MalformedConfiguration,
    /// It does not follow on its base, or its epoch is not above that of the base.
    OutOfSequence,
    /// It contradicts what is known to be chosen.
    Contradiction,
    /// It asks this node to accept for replicas that it is none of.
    NotAnAcceptor,
    /// It answers nothing that was asked; also normal after a timeout.
    Unsolicited,
    /// Too many answers are owed already.
    Busy,
    /// It has too many or too few parts.
    WrongSize,
    /// The operator vouches for a node that is connected, or for this one.
    NodeAlive,
    /// It proposes for a slot that it has not sealed here, though only this node could have told it
    /// the state.
    NotPrepared,
}

impl IgnoreReason {
    /// Whether only a node says so that is wrong, old, or broken: an answer may also be late, and a node busy.
    pub(crate) const fn is_protocol_violation(self) -> bool {
        !matches!(self, Self::Unsolicited | Self::Busy)
    }
}

const KINDS: usize = 12;

/// How often each was.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct IgnoredCounts([u64; KINDS]);

impl IgnoredCounts {
    /// All kinds, in order.
    pub(crate) const ALL: [IgnoreReason; KINDS] = [
        IgnoreReason::FromSelf,
        IgnoreReason::ForeignBallot,
        IgnoreReason::ImplausibleCounter,
        IgnoreReason::MalformedConfiguration,
        IgnoreReason::OutOfSequence,
        IgnoreReason::Contradiction,
        IgnoreReason::NotAnAcceptor,
        IgnoreReason::Unsolicited,
        IgnoreReason::Busy,
        IgnoreReason::WrongSize,
        IgnoreReason::NodeAlive,
        IgnoreReason::NotPrepared,
    ];

    /// Counts one.
    pub(super) fn record(&mut self, refusal: IgnoreReason) {
        if let Some(count) = self.0.get_mut(refusal as usize) {
            *count = count.saturating_add(1);
        }
    }

    /// How often it was.
    pub(crate) fn count(&self, refusal: IgnoreReason) -> u64 {
        self.0.get(refusal as usize).copied().unwrap_or(0)
    }
}
