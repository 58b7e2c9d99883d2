//! [`TermsByPolicy`]: the [`Terms`] that a node claims, or for which it holds reserves.

use std::collections::BTreeMap;

use ratelimit_core::policy::PolicySet;
use serde::{Deserialize, Serialize};

use crate::policy::terms::Terms;

/// The terms of some policies, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermsByPolicy(pub(super) BTreeMap<String, Terms>);

impl TermsByPolicy {
    pub fn of(set: &PolicySet) -> Self {
        let named = |(name, policy): (&String, _)| Terms::of(policy).map(|it| (name.clone(), it));
        Self(set.policies.iter().filter_map(named).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it has `terms` for `policy`, or greater ones.
    pub(super) fn covers(&self, policy: &str, terms: Terms) -> bool {
        self.0.get(policy).is_some_and(|own| own.covers(terms))
    }

    /// Raises its terms until they cover those of `other`.
    pub(super) fn join(&mut self, other: &Self) {
        for (policy, &terms) in &other.0 {
            let own = self.0.entry(policy.clone()).or_insert(terms);
            *own = own.join(terms);
        }
    }
}
