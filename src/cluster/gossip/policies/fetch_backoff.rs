//! Backoff for fetching a policy set from a peer.

use std::time::Duration;

use ratelimit_client::transport::Backoff;
use ratelimit_core::types::MonoTime;

const MAX_BACKOFF: Duration = Duration::from_secs(64);

/// Peers advertise their policy set every second. This keeps a set that cannot be fetched or parsed
/// from being requested each time.
#[derive(Debug)]
pub(crate) struct FetchBackoff {
    /// The version and hash of the set that was requested last.
    set: (u64, u64),
    backoff: Backoff,
    not_before: MonoTime,
}

impl FetchBackoff {
    const fn new(set: (u64, u64)) -> Self {
        Self {
            set,
            backoff: Backoff::up_to(MAX_BACKOFF),
            not_before: MonoTime::from_ns(0),
        }
    }

    /// Whether to fetch the set with this version and hash now. If so, starts the next backoff.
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
    fn repeated_fetches_back_off_and_a_new_set_is_fetched_immediately() {
        let mut backoff = FetchBackoff::default();
        let at = |seconds: u64| MonoTime::from_ns(seconds * 1_000_000_000);
        assert!(backoff.try_fetch((1, 7), at(10)));
        let fetches = (11..1011).filter(|second| backoff.try_fetch((1, 7), at(*second)));
        // After about ten shorter delays, each is at least a tenth of the maximum.
        let fetches = fetches.count();
        assert!((10..=160).contains(&fetches), "{fetches}");
        assert!(backoff.try_fetch((2, 7), at(1011)));
    }
}
