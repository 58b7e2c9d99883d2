//! Turns the policy and key that a request names into a query for the table.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use ratelimit_algorithm::KeyNameRef;
use ratelimit_algorithm::layout::LayoutRegistry;
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::{Durability, PolicySet};
use ratelimit_core::protocol::client::{CheckRequest, PolicyRef};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{Slot, validate_key};

use crate::options::NodeInfo;
use crate::policy::inline::InlinePolicies;
use crate::policy::registry::{ActivePolicy, PolicyRegistry};
use crate::state::quarantine::QuarantineManager;
use crate::table::KeyQuery;

/// Finds policies, configured or inline, and hashes keys. It never reads a key's state.
#[derive(Debug)]
pub struct Resolver {
    policies: PolicyRegistry,
    inline: InlinePolicies,
    /// The [`Ipv6Prefix`] of the active policies.
    ipv6_prefix: AtomicU8,
    layouts: Arc<LayoutRegistry>,
    /// Whether the node has a data directory.
    is_persistent: bool,
}

impl Resolver {
    /// Creates a resolver that knows no policy until [`Self::activate`] is called.
    pub(crate) fn new(
        info: &NodeInfo,
        layouts: &Arc<LayoutRegistry>,
        quarantine: &Arc<QuarantineManager>,
    ) -> Self {
        Self {
            policies: PolicyRegistry::new(KeyHasher::new(&info.key_secret)),
            inline: InlinePolicies::new(Arc::clone(quarantine)),
            ipv6_prefix: AtomicU8::new(Ipv6Prefix::default().bits()),
            layouts: Arc::clone(layouts),
            is_persistent: info.persistent,
        }
    }

    /// Replaces the configured policies.
    pub(crate) fn activate(&self, set: &PolicySet) {
        self.policies.replace(set, &self.layouts);
        self.ipv6_prefix
            .store(set.ipv6_prefix.bits(), Ordering::Relaxed);
    }

    pub(crate) const fn policies(&self) -> &PolicyRegistry {
        &self.policies
    }

    pub(crate) const fn inline(&self) -> &InlinePolicies {
        &self.inline
    }

    /// How keys that are IPv6 addresses are grouped.
    #[inline]
    pub fn ipv6_prefix(&self) -> Ipv6Prefix {
        Ipv6Prefix::new(self.ipv6_prefix.load(Ordering::Relaxed)).unwrap_or_default()
    }

    pub fn slot_of(&self, key: &str) -> Slot {
        let key = self.ipv6_prefix().group(key);
        self.policies.hasher().key(&key).slot()
    }

    /// Fails with the error that deciding `check` would give whatever its key's state is.
    pub fn validate(&self, check: &CheckRequest<'_>) -> Result<(), WireError> {
        let snapshot;
        let inline;
        // Unlike `find_policy`, this touches no shared reference count for a configured policy.
        let policy = if let PolicyRef::Named(name) = check.target.policy {
            snapshot = self.policies.current();
            snapshot.named(name)?
        } else {
            inline = self.find_policy(&check.target.policy)?;
            &inline
        };

        validate_key(check.target.key)?;
        let key = self.ipv6_prefix().group(check.target.key);
        let limits = &policy.limits_for(&key).limits;
        let cost = check.cost;
        let limit = limits.min_permits();
        if cost > limit && policy.is_inline {
            return Err(WireError::CostAboveLimit { cost, limit });
        }
        Ok(())
    }

    /// Returns `false` if `policy` is in shadow mode.
    pub fn is_enforced(&self, policy: &PolicyRef<'_>) -> Result<bool, WireError> {
        Ok(!self.find_policy(policy)?.policy.shadow)
    }

    /// Returns whether `policy` allows a request whose key's counts are unavailable.
    pub fn fails_open(&self, policy: &PolicyRef<'_>) -> Result<bool, WireError> {
        Ok(self.find_policy(policy)?.policy.fails_open())
    }

    /// Returns the longest pause that `policy` allows a client, if it allows any.
    pub fn max_pause(&self, policy: &PolicyRef<'_>) -> Result<Option<Duration>, WireError> {
        let active = self.find_policy(policy)?;
        if active.is_inline {
            return Ok(self.policies.current().max_inline_pause());
        }
        Ok(active.policy.max_pause)
    }

    pub(crate) fn find_policy(
        &self,
        policy: &PolicyRef<'_>,
    ) -> Result<Arc<ActivePolicy>, WireError> {
        match policy {
            PolicyRef::Named(name) => self.policies.current().named(name).cloned(),
            PolicyRef::Inline {
                namespace,
                name,
                limits,
            } => {
                let layouts = &self.layouts;
                self.inline
                    .resolve(*namespace, name, limits, &self.policies, layouts)
            }
        }
    }

    /// Resolves the inline policies of a batch: one entry per inline request, in order.
    pub(crate) fn inline_policies(
        &self,
        requests: &[CheckRequest<'_>],
    ) -> Vec<Result<Arc<ActivePolicy>, WireError>> {
        let mut resolved: Vec<Result<_, _>> = Vec::new();
        let mut previous = None;
        for policy in requests.iter().map(|request| &request.target.policy) {
            if matches!(policy, PolicyRef::Named(_)) {
                continue;
            }
            // Most batches repeat a single policy.
            let entry = match resolved.last() {
                Some(last) if previous == Some(policy) => last.clone(),
                _ => self.find_policy(policy),
            };
            resolved.push(entry);
            previous = Some(policy);
        }
        resolved
    }

    /// Validates, groups and hashes `key`, and builds the table query for it.
    #[inline]
    pub fn key_query<'a>(
        &self,
        policy: &'a ActivePolicy,
        key: &'a str,
        cost: u64,
    ) -> Result<KeyQuery<'a>, WireError> {
        validate_key(key)?;
        let name = KeyNameRef {
            policy: &policy.name,
            key,
            ipv6_prefix: self.ipv6_prefix(),
        };
        let key = &*name.ipv6_prefix.group(key);
        let resolved = policy.limits_for(key);
        Ok(KeyQuery {
            id: self.policies.hasher().key(key).state_id(policy.hash),
            name,
            policy: &policy.policy,
            limits: &resolved.limits,
            layout: resolved.layout,
            budget: &policy.counters.key_budget,
            cost,
            journaled: self.is_persistent && policy.policy.durability != Durability::None,
            is_inline: policy.is_inline,
            trial_started_ms: policy.trial_started_ms,
            absent_at: None,
        })
    }
}
