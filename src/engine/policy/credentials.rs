//! Marks the policies under which a credential from a request's header has been checked.
//!
//! A policy file need not say which those are, because a proxy chooses the policy. A marked policy
//! behaves as if it had `secret_keys = true`, unless it has that setting itself.
//!
//! A mark is never removed. So nodes need not agree on an order: each stores the marks that it
//! knows, and passes them on to its peers and to backups.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{Slot, StateId, policy_tag};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::state::state_store::StateStore;
use crate::storage::store::StoreError;
use crate::table::{IndexQuery, Property, SlotReader};

/// The metadata key of the [encoded](CredentialMarks::encode) marks.
pub(crate) const META_KEY: &str = "credential_policies";

/// No policy has a space in its name, so a release that expects only names ignores such a line.
const EXPOSED_SUFFIX: &str = " exposed";

/// What is known about the credentials of configured policies, by their names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialMarks {
    /// The policies under which a credential has been checked.
    pub(crate) secret: BTreeSet<String>,
    /// The policies that had stored the text of some keys when those became secret.
    pub(crate) exposed: BTreeSet<String>,
}

impl CredentialMarks {
    pub fn is_empty(&self) -> bool {
        self.secret.is_empty() && self.exposed.is_empty()
    }

    fn includes(&self, other: &Self) -> bool {
        self.secret.is_superset(&other.secret) && self.exposed.is_superset(&other.exposed)
    }

    /// One line for each mark, such as `api` or `api exposed`.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let secret = self.secret.iter().cloned();
        let exposed = self.exposed.iter();
        let exposed = exposed.map(|name| format!("{name}{EXPOSED_SUFFIX}"));
        let lines: Vec<String> = secret.chain(exposed).collect();
        lines.join("\n").into_bytes()
    }

    fn decode(bytes: &[u8]) -> Self {
        let mut marks = Self::default();
        for line in String::from_utf8_lossy(bytes).lines() {
            match line.strip_suffix(EXPOSED_SUFFIX) {
                Some(name) => marks.exposed.insert(name.to_owned()),
                None => marks.secret.insert(line.to_owned()),
            };
        }
        marks
    }
}

/// The marks that this node knows. They survive a restart.
#[derive(Debug)]
pub(crate) struct CredentialPolicies {
    marks: ArcSwap<CredentialMarks>,
    write_lock: Mutex<()>,
    changed: Notify,
    states: Arc<StateStore>,
}

impl CredentialPolicies {
    pub(crate) fn load(states: &Arc<StateStore>) -> Result<Self, StoreError> {
        let stored = states.store().meta(META_KEY)?.unwrap_or_default();
        Ok(Self {
            marks: ArcSwap::from_pointee(CredentialMarks::decode(&stored)),
            write_lock: Mutex::default(),
            changed: Notify::new(),
            states: Arc::clone(states),
        })
    }

    pub(crate) fn marks(&self) -> Arc<CredentialMarks> {
        self.marks.load_full()
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Adds marks. If any is new, calls `apply` and then blocks for a synced write.
    #[cold]
    pub(crate) fn add(&self, new: &CredentialMarks, hasher: &KeyHasher, apply: impl FnOnce()) {
        if self.marks().includes(new) {
            return;
        }
        let _guard = self.write_lock.lock();
        let old = self.marks();
        if old.includes(new) {
            return;
        }

        let mut marks = CredentialMarks {
            secret: &old.secret | &new.secret,
            exposed: &old.exposed | &new.exposed,
        };
        // This cannot wait for the background search, because a check hides its key at once.
        for name in new.secret.difference(&old.secret) {
            if self.stores_text(hasher.policy(name)) {
                marks.exposed.insert(name.clone());
            }
        }

        let encoded = marks.encode();
        self.marks.store(Arc::new(marks));
        apply();
        self.changed.notify_one();
        // The fail-stop latch logs any failure, and the check then reports it.
        self.states.put_meta(META_KEY, &encoded).ok();
    }

    /// Whether a slot that is served here has the text of a key of this policy. Reads no row.
    fn stores_text(&self, policy_hash: u64) -> bool {
        let with_text = IndexQuery {
            properties: vec![Property::Text],
            policy_tag: Some(policy_tag(policy_hash)),
        };
        let now = self.states.now();
        Slot::all().any(|slot| {
            let reader = SlotReader::open(self.states.table(), &with_text, slot, now);
            reader.is_some_and(|it| !it.candidates(StateId::first_in_slot(slot)).is_empty())
        })
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_golden::assert_golden;

    use super::*;

    #[test]
    fn the_encoding_matches_its_golden_vector() {
        let marks = CredentialMarks {
            secret: ["a".to_owned(), "b".to_owned()].into(),
            exposed: ["b".to_owned()].into(),
        };
        assert_golden("disk/credential-marks", "marks", &marks.encode());
        assert_eq!(CredentialMarks::decode(&marks.encode()), marks);
    }
}
