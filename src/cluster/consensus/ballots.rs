//! Issues this node's ballots, and keeps them above those of its peers.

use std::ops::RangeInclusive;

use ratelimit_core::types::{Epoch, NodeId};

/// The least by which a [forced recovery](super::force_recovery) raises a slot's version and the
/// ballot counter: far more than a lone node uses by restarting.
pub(super) const FORCED_JUMP: u64 = 1 << 20;

/// Counters up to this value are always plausible, even to a node that has just joined and seen
/// none. The largest legitimate increase is forced recovery, at most 2^28 per removed node.
const MAX_PLAUSIBLE_COUNTER: u64 = 1 << 48;

/// Above [`MAX_PLAUSIBLE_COUNTER`], how far a counter may exceed the highest one seen. This keeps a
/// faulty peer from exhausting the counter space.
const MAX_COUNTER_JUMP: u64 = 1 << 32;

/// The ballot counter, which all slots share.
#[derive(Debug)]
pub(super) struct Ballots {
    me: NodeId,
    /// The highest ballot counter seen or issued.
    max_counter: u64,
    /// The counters of the first and last ballot issued in this incarnation.
    issued: Option<RangeInclusive<u64>>,
}

impl Ballots {
    /// `max_counter` is the highest counter in the recovered acceptor states.
    pub(super) const fn new(me: NodeId, max_counter: u64) -> Self {
        Self {
            me,
            max_counter,
            issued: None,
        }
    }

    /// Issues a ballot above all ballots seen. The caller must sync its own promise before sending
    /// the ballot, so that it is not issued again after a restart.
    pub(super) fn issue(&mut self) -> Epoch {
        self.max_counter = self.max_counter.saturating_add(1);
        let first = self
            .issued
            .as_ref()
            .map_or(self.max_counter, |issued| *issued.start());
        self.issued = Some(first..=self.max_counter);
        Epoch {
            counter: self.max_counter,
            node: self.me,
        }
    }

    /// Skips `count` counters, so that the next ballot exceeds those of an unreachable node.
    pub(super) fn skip(&mut self, count: u64) {
        self.max_counter = self.max_counter.saturating_add(count);
    }

    /// Whether this incarnation may have issued `ballot`. Tells late replies from unsolicited ones.
    pub(super) fn may_have_issued(&self, ballot: Epoch) -> bool {
        self.issued
            .as_ref()
            .is_some_and(|issued| issued.contains(&ballot.counter))
    }

    /// Raises the counter to that of `ballot`. Returns `false`, and changes nothing, if that
    /// counter is implausible.
    pub(super) fn observe(&mut self, ballot: Epoch) -> bool {
        let limit = self.max_counter.saturating_add(MAX_COUNTER_JUMP);
        if ballot.counter > limit.max(MAX_PLAUSIBLE_COUNTER) {
            return false;
        }
        self.max_counter = self.max_counter.max(ballot.counter);
        true
    }
}
