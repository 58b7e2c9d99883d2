//! Remembers the keys whose latest grants may be about to be rolled back.

use std::collections::BTreeMap;
use std::time::Duration;

use ratelimit_core::types::{MonoTime, StateId};

/// A waiter of several keys normally keeps a grant, or rolls it back, within this time.
const TENTATIVE_FOR: Duration = Duration::from_millis(250);

/// The keys that have just granted a waiter of several keys.
///
/// Suppose that such a waiter takes the only permit of `1/hour`, and is then refused elsewhere. A
/// waiter that arrives in between must not be told that there is no permit for an hour.
#[derive(Debug, Default)]
pub(super) struct TentativeGrants {
    until: BTreeMap<StateId, MonoTime>,
    next_sweep: Option<MonoTime>,
}

impl TentativeGrants {
    pub(super) fn insert(&mut self, key: StateId, now: MonoTime) {
        let until = now.plus(TENTATIVE_FOR);
        if self.next_sweep.is_none_or(|due| due <= now) {
            self.until.retain(|_, until| *until > now);
            self.next_sweep = Some(until);
        }
        self.until.insert(key, until);
    }

    pub(super) fn contains(&self, key: StateId, now: MonoTime) -> bool {
        self.until.get(&key).is_some_and(|&until| until > now)
    }
}
