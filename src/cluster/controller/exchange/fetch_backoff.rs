//! Backoff for fetching the catalog from a peer.

use std::time::Duration;

use ratelimit_core::types::{Backoff, MonoTime};

use crate::revision::Revision;

const MAX_BACKOFF: Duration = Duration::from_secs(64);

/// Peers announce their copy every second. This keeps one that cannot be fetched or parsed
/// from being requested each time.
#[derive(Debug)]
pub(super) struct FetchBackoff {
    /// The revision that was requested last.
    revision: Revision,
    backoff: Backoff,
    not_before: MonoTime,
}

impl FetchBackoff {
    const fn new(revision: Revision) -> Self {
        Self {
            revision,
            backoff: Backoff::up_to(MAX_BACKOFF),
            not_before: MonoTime::from_ns(0),
        }
    }

    /// Whether to fetch this revision now. If so, starts the next backoff.
    pub(super) fn try_fetch(&mut self, revision: Revision, now: MonoTime) -> bool {
        if self.revision != revision {
            *self = Self::new(revision);
        }
        if now < self.not_before {
            return false;
        }
        self.not_before = now.plus(self.backoff.next_jittered_delay(rand::random()));
        true
    }
}

impl Default for FetchBackoff {
    fn default() -> Self {
        Self::new(Revision::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revision::PolicySetVersion;

    #[test]
    fn repeated_fetches_back_off_and_a_new_revision_is_fetched_immediately() {
        let mut backoff = FetchBackoff::default();
        let revision = |policies| Revision {
            policies: PolicySetVersion(policies),
            ..Revision::default()
        };
        let at = |seconds: u64| MonoTime::from_ns(seconds * 1_000_000_000);
        assert!(backoff.try_fetch(revision(1), at(10)));
        let fetches = (11..1011).filter(|second| backoff.try_fetch(revision(1), at(*second)));
        // After about ten shorter delays, each is at least a tenth of the maximum.
        let fetches = fetches.count();
        assert!((10..=160).contains(&fetches), "{fetches}");
        assert!(backoff.try_fetch(revision(2), at(1011)));
    }
}
