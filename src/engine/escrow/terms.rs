//! [`Terms`]: what the nodes must agree on before one of them answers from memory.

use std::collections::BTreeMap;

use ratelimit_core::policy::{Limits, Policy, PolicySet, Tolerance};
use serde::{Deserialize, Serialize};

/// How large a policy's reserve is, and how long it must outlast an answer from memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Terms {
    pub(crate) tolerance: Tolerance,
    /// The longest window of any key that is answered from memory.
    pub(crate) window_ms: u64,
}

impl Terms {
    /// Returns `None` if no check of `policy` is answered from memory. Only the owner can count
    /// under a limit that is on trial, or start a block.
    pub(crate) fn of(policy: &Policy) -> Option<Self> {
        let tolerance = policy.tolerance?;
        let is_on_trial = policy.shadow
            || policy.shadow_limits.is_some()
            || !policy.tier_shadow_limits.is_empty();
        if is_on_trial || policy.block_for.is_some() {
            return None;
        }
        let eligible = policy
            .all_limits()
            .filter(|limits| limits.is_windows_only());
        Some(Self {
            tolerance,
            window_ms: eligible.map(Limits::longest_window_ms).max()?,
        })
    }

    /// The least terms that cover both.
    pub(super) fn join(self, other: Self) -> Self {
        Self {
            tolerance: self.tolerance.max(other.tolerance),
            window_ms: self.window_ms.max(other.window_ms),
        }
    }
}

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
        self.0
            .get(policy)
            .is_some_and(|&own| own.join(terms) == own)
    }

    /// Raises its terms until they cover those of `other`.
    pub(super) fn join(&mut self, other: &Self) {
        for (policy, &terms) in &other.0 {
            let own = self.0.entry(policy.clone()).or_insert(terms);
            *own = own.join(terms);
        }
    }
}
