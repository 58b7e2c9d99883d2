//! Turns the policy and key that a request names into a query for the table.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use ratelimit_algorithm::KeyNameRef;
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::descriptors::DescriptorRules;
use ratelimit_core::policy::{Durability, PolicySet, RawLimit};
use ratelimit_core::protocol::client::{CheckRequest, PolicyKey, PolicyRef};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{KeyHash, RawKeyHash, Slot, validate_key};

use crate::options::NodeInfo;
use crate::policy::credentials::{CredentialMarks, CredentialPolicies};
use crate::policy::inline::InlinePolicies;
use crate::policy::registry::{ActivePolicy, PolicyRegistry};
use crate::state::quarantine::QuarantineManager;
use crate::state::state_store::StateStore;
use crate::storage::store::StoreError;
use crate::table::KeyQuery;

/// Finds policies, configured or inline, and hashes keys. It never reads a key's state.
#[derive(Debug)]
pub struct Resolver {
    policies: PolicyRegistry,
    inline: InlinePolicies,
    credential_policies: CredentialPolicies,
    /// The [`Ipv6Prefix`] of the active policies.
    ipv6_prefix: AtomicU8,
    /// Whether the node has a data directory.
    is_persistent: bool,
}

impl Resolver {
    /// Creates a resolver that knows no policy until [`Self::activate`] is called.
    pub(crate) fn new(
        info: &NodeInfo,
        states: &Arc<StateStore>,
        quarantine: &Arc<QuarantineManager>,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            policies: PolicyRegistry::new(KeyHasher::new(&info.key_secret)),
            inline: InlinePolicies::new(Arc::clone(quarantine)),
            credential_policies: CredentialPolicies::load(states)?,
            ipv6_prefix: AtomicU8::new(Ipv6Prefix::default().bits()),
            is_persistent: info.persistent,
        })
    }

    /// Replaces the configured policies.
    pub(crate) fn activate(&self, set: &PolicySet) {
        self.policies.replace(set, &self.credential_policies);
        self.ipv6_prefix
            .store(set.ipv6_prefix.bits(), Ordering::Relaxed);
    }

    pub const fn policies(&self) -> &PolicyRegistry {
        &self.policies
    }

    /// The marks that this node knows. The result is the same `Arc` until one is added.
    pub fn credential_marks(&self) -> Arc<CredentialMarks> {
        self.credential_policies.marks()
    }

    /// Makes the keys of the marked policies secret. Blocks for a synced write if any mark is new.
    pub fn add_credential_marks(&self, marks: &CredentialMarks) {
        let credentials = &self.credential_policies;
        let apply = || self.policies.apply_marks(credentials);
        credentials.add(marks, self.policies.hasher(), apply);
    }

    /// Resolves once a mark has been added. For one waiter. Cancel safe.
    pub async fn credential_marks_changed(&self) {
        self.credential_policies.changed().await;
    }

    /// How keys that are IPv6 addresses are grouped.
    #[inline]
    pub fn ipv6_prefix(&self) -> Ipv6Prefix {
        Ipv6Prefix::new(self.ipv6_prefix.load(Ordering::Relaxed)).unwrap_or_default()
    }

    /// The rules that map Envoy's descriptors to policies.
    pub fn descriptor_rules(&self) -> Arc<DescriptorRules> {
        Arc::clone(self.policies.current().descriptors())
    }

    pub fn slot_of(&self, key: &str) -> Slot {
        self.hash_of(key).slot()
    }

    /// The same for all keys that share their counts, such as the addresses of an IPv6 network.
    pub fn hash_of(&self, key: &str) -> RawKeyHash {
        let key = self.ipv6_prefix().group(key);
        self.policies.hasher().key(&key)
    }

    pub fn slot_of_target(&self, target: &PolicyKey<'_>) -> Slot {
        target.slot(|key| self.slot_of(key))
    }

    /// The hash of a key, whether it is named by that or by its text.
    pub(crate) fn key_hash(&self, target: &PolicyKey<'_>) -> Result<RawKeyHash, WireError> {
        let hasher = self.policies.hasher();
        if target.is_by_hash() {
            return Ok(hasher.parse(target.key)?);
        }
        Ok(hasher.key(&self.ipv6_prefix().group(target.key)))
    }

    /// Returns the hash that is shown instead of the key of a command, unless its text may be
    /// shown. The command need not be valid.
    pub fn shown_hash(&self, target: &PolicyKey<'_>) -> Option<KeyHash> {
        if target.is_by_hash()
            && let Ok(hash) = target.key.parse()
        {
            return Some(hash);
        }
        let policies = self.policies.current();
        let is_secret = policies.is_secret(&target.policy, target.key);
        let hasher = self.policies.hasher();
        (is_secret || KeyHash::matches(target.key))
            .then(|| hasher.show(hasher.key(&self.ipv6_prefix().group(target.key))))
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
        let limits = policy.limits_for(&key);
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

    /// Returns whether a plain check is the wrong first try for a key that may have a concurrency
    /// limit. Either the policy has such limits, or the check would pass without revealing one, as
    /// it does in shadow mode and at a cost of 0.
    pub fn may_need_reservation(&self, check: &CheckRequest<'_>) -> bool {
        let policy = self.find_policy(&check.target.policy);
        check.cost == 0
            || policy.is_ok_and(|active| active.has_concurrency_limit || active.policy.shadow)
    }

    pub fn has_policy(&self, name: &str) -> bool {
        self.policies.current().named(name).is_ok()
    }

    /// Returns whether the policy file gives any key of the policy `name` a concurrency limit.
    pub fn has_concurrency_limit(&self, name: &str) -> Result<bool, WireError> {
        Ok(self.policies.current().named(name)?.has_concurrency_limit)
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
            } => self
                .inline
                .resolve(*namespace, name, limits, &self.policies),
        }
    }

    /// Like [`Self::find_policy`], for a reset or an unblock. These count nothing, so an inline
    /// policy may leave out its limits, and any limit can stand in for them.
    pub(crate) fn find_policy_to_clear(
        &self,
        target: &PolicyKey<'_>,
    ) -> Result<Arc<ActivePolicy>, WireError> {
        let mut policy = target.plain_policy();
        if let PolicyRef::Inline { limits, .. } = &mut policy
            && limits.is_empty()
        {
            limits.push(RawLimit::window(1, 1));
        }
        self.find_policy(&policy)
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

    /// Like [`Self::key_query`], for a command, which may name its key by its hash.
    pub(crate) fn command_query<'a>(
        &self,
        policy: &'a ActivePolicy,
        target: &PolicyKey<'a>,
    ) -> Result<KeyQuery<'a>, WireError> {
        // Addresses are listed as text, so assume that a hash is in no range. In case it is,
        // `needs_text_to_convert` keeps its counts from being converted.
        if target.is_by_hash() {
            policy.require_limits_by_hash()?;
        }
        self.query_ignoring_limits(policy, target)
    }

    /// Like [`Self::command_query`], for a command that reports none of the key's limits. It accepts
    /// a hash under any policy, so the limits in the query may not be those of the key.
    pub(crate) fn query_ignoring_limits<'a>(
        &self,
        policy: &'a ActivePolicy,
        target: &PolicyKey<'a>,
    ) -> Result<KeyQuery<'a>, WireError> {
        if !target.is_by_hash() {
            return self.key_query(policy, target.key, 0);
        }
        let hash = self.key_hash(target)?;
        let mut query = self.key_query(policy, target.key, 0)?;
        query.id = hash.state_id(policy.hash);
        query.name.hash = Some(self.policies.hasher().show(hash));
        query.limits = policy.limits_for_hash(hash);
        Ok(query)
    }

    /// Like [`Self::key_query`], for a check. Blocks for a synced write if its key is the first
    /// credential under its policy.
    #[inline]
    pub(crate) fn check_query<'a>(
        &self,
        policy: &'a ActivePolicy,
        check: &CheckRequest<'a>,
    ) -> Result<KeyQuery<'a>, WireError> {
        // There is no bound on the names of inline policies.
        if check.is_credential && policy.policy.secret_keys.is_none() && !policy.is_inline {
            self.add_credential_marks(&CredentialMarks {
                secret: [policy.name.clone()].into(),
                ..CredentialMarks::default()
            });
        }
        self.query(policy, check.target.key, check.cost, check.is_credential)
    }

    /// Validates, groups and hashes `key`, and builds the table query for it.
    #[inline]
    pub fn key_query<'a>(
        &self,
        policy: &'a ActivePolicy,
        key: &'a str,
        cost: u64,
    ) -> Result<KeyQuery<'a>, WireError> {
        self.query(policy, key, cost, false)
    }

    #[inline]
    fn query<'a>(
        &self,
        policy: &'a ActivePolicy,
        key: &'a str,
        cost: u64,
        is_credential: bool,
    ) -> Result<KeyQuery<'a>, WireError> {
        validate_key(key)?;
        let ipv6_prefix = self.ipv6_prefix();
        let grouped = &*ipv6_prefix.group(key);
        let hasher = self.policies.hasher();
        let hash = hasher.key(grouped);
        let is_secret = if is_credential {
            policy.policy.hides_credential(key)
        } else {
            policy.policy.is_secret(key)
        };
        let shows_hash = is_secret || KeyHash::matches(key);
        let name = KeyNameRef {
            policy: &policy.name,
            key,
            ipv6_prefix,
            hash: shows_hash.then(|| hasher.show(hash)),
        };
        Ok(KeyQuery {
            id: hash.state_id(policy.hash),
            name,
            policy: &policy.policy,
            limits: policy.limits_for(grouped),
            budget: &policy.bounds.key_budget,
            held_tolerance: &policy.bounds.held_tolerance,
            cost,
            journaled: self.is_persistent && policy.policy.durability != Some(Durability::None),
            is_inline: policy.is_inline,
            trial_started_ms: policy.trial_started_ms,
            absent_at: None,
        })
    }
}
