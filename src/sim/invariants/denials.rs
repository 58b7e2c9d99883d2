//! Checks that only a key that is over its limit is denied (H1).
//!
//! A client cannot know how often its retries were counted, so the owners report every permit that
//! they count. All of those are taken as used, even if no quorum has stored them.

use std::collections::BTreeMap;

use ratelimit_core::decision::Decision;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::runtime::simulation::VerdictEvent;
use ratelimit_core::types::{SlotTime, Source, StateId};

use super::PolicySpec;
use crate::recorder::violation;
use crate::time::{Millis, SECOND, now};

/// How old a cached denial can be: a second in the cache, after up to five on its way.
const MAX_CACHED_AGE: Millis = 6 * SECOND;

/// What all owners have decided, by key.
#[derive(Debug, Default)]
pub(crate) struct DenialChecker {
    hasher: Option<KeyHasher>,
    keys: BTreeMap<StateId, Verdicts>,
}

#[derive(Debug, Default)]
struct Verdicts {
    counted: Vec<Counted>,
    denials: Vec<Denial>,
    last_settlement: Option<Millis>,
}

/// A grant that an owner has counted.
#[derive(Debug)]
pub(crate) struct Counted {
    pub(crate) decided: Millis,
    pub(crate) cost: u64,
    slot_time: SlotTime,
}

#[derive(Debug)]
struct Denial {
    decided: Millis,
    slot_time: SlotTime,
    /// The length of [`Verdicts::counted`] at the time.
    earlier_grants: usize,
}

impl DenialChecker {
    pub(crate) fn set_key_secret(&mut self, secret: &[u8; 16]) {
        self.hasher = Some(KeyHasher::new(secret));
    }

    pub(crate) fn observe(&mut self, event: &VerdictEvent) {
        let verdicts = self.keys.entry(event.state).or_default();
        if event.is_counted {
            verdicts.counted.push(Counted {
                decided: now(),
                cost: event.cost,
                slot_time: event.at,
            });
        } else if !event.is_granted {
            verdicts.denials.push(Denial {
                decided: now(),
                slot_time: event.at,
                earlier_grants: verdicts.counted.len(),
            });
        }
    }

    pub(crate) fn record_settlement(&mut self, state: StateId) {
        self.keys.entry(state).or_default().last_settlement = Some(now());
    }

    /// Whether an owner has closed any reservation of the key since `time`.
    pub(crate) fn was_settled_since(&self, policy: &str, key: &str, time: Millis) -> bool {
        let verdicts = self.keys.get(&self.state_id(policy, key));
        verdicts.is_some_and(|verdicts| verdicts.last_settlement >= Some(time))
    }

    /// The key's grants, in the order in which they were decided.
    pub(crate) fn counted(&self, policy: &str, key: &str) -> &[Counted] {
        let verdicts = self.keys.get(&self.state_id(policy, key));
        verdicts.map_or(&[], |verdicts| &verdicts.counted)
    }

    pub(crate) const fn hasher(&self) -> &KeyHasher {
        self.hasher.as_ref().expect("a node has started")
    }

    fn state_id(&self, policy: &str, key: &str) -> StateId {
        let hasher = self.hasher();
        hasher.key(key).state_id(hasher.policy(policy))
    }

    /// Checks a denial that a client has just received, of a policy whose limit never changes.
    pub(crate) fn check(
        &mut self,
        policy: PolicySpec,
        key: &str,
        cost: u64,
        requested: Millis,
        denial: &Decision,
    ) {
        let state = self.state_id(policy.name, key);
        let verdicts = self.keys.entry(state).or_default();
        let earliest = match denial.source {
            Source::Cached => requested.saturating_sub(MAX_CACHED_AGE),
            _ => requested,
        };
        let was_over_limit = |denial: &Denial| {
            // A grant counts until its whole bucket has left the window.
            let counts_for = policy.window + policy.window / 50;
            let used: u64 = verdicts.counted[..denial.earlier_grants]
                .iter()
                .filter(|grant| grant.slot_time.plus_ms(counts_for) >= denial.slot_time)
                .map(|grant| grant.cost)
                .sum();
            used + cost > policy.limit
        };
        let mut recent = verdicts.denials.iter().filter(|it| it.decided >= earliest);
        if !recent.any(was_over_limit) {
            let details = format!(
                "{cost} of {}/{key} at {requested} ms: {denial:?}",
                policy.name
            );
            violation("H1: a key within its limit is not denied", details);
        }
    }
}
