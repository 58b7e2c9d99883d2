//! [`Terms`]: what the nodes must agree on before one of them answers from memory.

use ratelimit_core::policy::{Limits, Policy, Tolerance};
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

    /// Whether they are at least `other`.
    pub(crate) fn covers(self, other: Self) -> bool {
        self.join(other) == self
    }

    /// The least terms that cover both.
    pub(crate) fn join(self, other: Self) -> Self {
        Self {
            tolerance: self.tolerance.max(other.tolerance),
            window_ms: self.window_ms.max(other.window_ms),
        }
    }
}
