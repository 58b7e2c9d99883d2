//! Which set was asked for last, so that one that cannot be had, or not be read by this version, is not
//! asked for at each word of it: the others tell of theirs every second.

use std::time::Duration;

use crate::transport::Backoff;
use crate::types::MonoTime;

/// The longest pause.
const MAX_BACKOFF: Duration = Duration::from_secs(64);

/// See the module.
#[derive(Debug)]
pub(crate) struct FetchBackoff {
    /// Its version and hash.
    set: (u64, u64),
    backoff: Backoff,
    not_before: MonoTime,
}

impl FetchBackoff {
    /// A set of this version and hash, which was not asked for yet.
    const fn new(set: (u64, u64)) -> Self {
        Self {
            set,
            backoff: Backoff::up_to(MAX_BACKOFF),
            not_before: MonoTime::from_ns(0),
        }
    }

    /// Whether to ask for the set of this version and hash now: at once, then ever less often.
    pub(crate) fn try_fetch(&mut self, set: (u64, u64), now: MonoTime) -> bool {
        if self.set != set {
            *self = Self::new(set);
        }
        if now < self.not_before {
            return false;
        }
        self.not_before = now.plus(self.backoff.next_delay());
        true
    }
}

impl Default for FetchBackoff {
    fn default() -> Self {
        Self::new((0, 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_had_is_asked_for_ever_less_often_and_another_set_at_once() {
        let mut sought = FetchBackoff::default();
        let at = |seconds: u64| MonoTime::from_ns(seconds * 1_000_000_000);
        assert!(sought.try_fetch((1, 7), at(10)));
        let asked = (11..1011).filter(|second| sought.try_fetch((1, 7), at(*second)));
        // Ten shorter pauses, then at least a tenth of the longest.
        let asked = asked.count();
        assert!((10..=160).contains(&asked), "{asked}");
        assert!(sought.try_fetch((2, 7), at(1011)));
    }
}
