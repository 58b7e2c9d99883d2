//! Inline policies: limits that a request supplies instead of naming a configured policy.
//!
//! Such a policy is called `NAMESPACE/NAME`, which no configured policy can be, and its counts
//! belong to that name. Everything else is derived from the request, so any node can resolve it and
//! forgetting it loses nothing.

use std::sync::Arc;

use quick_cache::sync::Cache;
use ratelimit_core::policy::{Limit, LimitError, Limits, Policy, RawLimit, is_policy_name};
use ratelimit_core::protocol::client::Namespace;
use ratelimit_core::protocol::error::WireError;

use crate::policy::registry::{ActivePolicy, PolicyRegistry, truncate_name};
use crate::state::quarantine::QuarantineManager;

/// About 4 MB. A miss costs only a few allocations.
const CACHE_CAPACITY: usize = 4096;

/// The configured policy `inline:NAME` chooses the durability of the inline limits called `NAME`.
const SETTINGS_PREFIX: &str = "inline:";

/// Resolves inline policies, and caches those in use.
#[derive(Debug)]
pub(crate) struct InlinePolicies {
    /// By namespace, hash of the name, and requested limits.
    cache: Cache<(Namespace, u64, Limits), Arc<ActivePolicy>>,
    quarantine: Arc<QuarantineManager>,
}

impl InlinePolicies {
    pub(crate) fn new(quarantine: Arc<QuarantineManager>) -> Self {
        Self {
            cache: Cache::new(CACHE_CAPACITY),
            quarantine,
        }
    }

    /// Returns the policy with these limits. Blocks for a synced write if its window is far longer
    /// than any before.
    pub(crate) fn resolve(
        &self,
        namespace: Namespace,
        name: &str,
        limits: &[RawLimit],
        registry: &PolicyRegistry,
    ) -> Result<Arc<ActivePolicy>, WireError> {
        let policies = registry.current();
        if !policies.allows_inline() {
            return Err(policies.refusal(WireError::InlineLimitsDisabled));
        }

        let invalid = |reason: &str| WireError::InvalidInlineLimit {
            name: truncate_name(name),
            reason: reason.to_owned(),
        };
        if !is_policy_name(name) {
            return Err(invalid(
                "a name must have 1 to 64 letters, digits, `-`, `_`, `.` or `:`",
            ));
        }

        let count = limits.len();
        let limits = limits
            .iter()
            .map(|&raw| Limit::try_from(raw))
            .collect::<Result<Vec<_>, _>>()
            .and_then(|limits| Limits::new(limits).ok_or(LimitError::Count { count }))
            .map_err(|error| invalid(&error.to_string()))?;

        let key = (namespace, registry.hasher().policy(name), limits.clone());
        let secret_keys = policies.secret_keys(Some(namespace), name);
        let settings = policies.named(&format!("{SETTINGS_PREFIX}{name}")).ok();
        let durability = settings.and_then(|named| named.policy.durability);
        if let Some(cached) = self.cache.get(&key)
            && cached.policy.durability == durability
            && cached.policy.secret_keys == secret_keys
        {
            return Ok(cached);
        }

        // Rounded up, or a client could force one blocking sync after another with slowly growing
        // windows.
        self.quarantine
            .record_window(limits.longest_window_ms().next_power_of_two())
            .map_err(|_| WireError::StorageFailed)?;
        let mut policy = Policy::new(limits);
        policy.secret_keys = secret_keys;
        policy.durability = durability;
        let policy = registry.new_inline(&format!("{}/{name}", namespace.as_str()), policy);
        self.cache.insert(key, Arc::clone(&policy));
        Ok(policy)
    }
}

#[cfg(test)]
mod tests;
