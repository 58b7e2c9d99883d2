//! Who or what has made a decision.

use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};

/// Where a [`Decision`](crate::decision::Decision) came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
#[derive(Display, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Source {
    /// The key's owner, contacted directly. Under a policy with a `tolerance`, it may be any of the
    /// key's replicas.
    Owner,
    /// The key's owner, reached through another node.
    Forwarded,
    /// The client's cache of denials that are still valid.
    Cached,
    /// A fallback, because the key's counts were unavailable: the policy's `on_failure` or the
    /// client's `OnUnavailable`.
    Degraded,
    /// The policy or an override exempts the key, and nothing was counted. `limit` and `remaining`
    /// are 2<sup>53</sup> - 1, the largest integer that every JSON parser can hold.
    Unlimited,
    /// The policy or an override blocks the key, and `limit` is 0. `retry_after` is the time until
    /// the override expires, or a minute if the block has no expiry. A `block_for` block is
    /// reported as an ordinary denial instead.
    Blocked,
    /// The client's lease: permits that the owner counted in
    /// advance. `remaining` is what the owner had left at that time, plus the rest of the lease.
    Leased,
}

impl Source {
    /// Returns the name used in command output and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
