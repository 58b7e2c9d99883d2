//! The configured policies, with everything a check needs precomputed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use ratelimit_core::policy::address::{is_address, longest_range};
use ratelimit_core::policy::descriptors::{DescriptorRule, DescriptorRules, RuleAction};
use ratelimit_core::policy::longest_prefix::longest_prefix;
use ratelimit_core::policy::{
    Durability, Limits, MAX_POLICY_NAME_BYTES, Policy, PolicySet, Tolerance,
};
use ratelimit_core::protocol::client::{Namespace, PolicyRef};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{ClusterVersion, KeyHash, RawKeyHash, Slot};

use crate::clock::boot_now_ms;
use crate::policy::credentials::{CredentialMarks, CredentialPolicies};
use crate::policy::terms::Terms;
use crate::response::{CommitBarrier, FailsOpen};
use crate::table::{HeldTolerance, KeyBudget};
use crate::telemetry::metrics::{PolicyCounters, PolicyMetrics};

/// The metric label that all inline policies share. It is not a valid policy name.
pub const INLINE_POLICIES_LABEL: &str = "(inline)";

/// What bounds the decisions of a policy, besides its limits. It changes while the policy is active,
/// and survives reloads, so a check that still uses an old snapshot sees every change.
#[derive(Debug, Default)]
pub(crate) struct PolicyBounds {
    pub(crate) key_budget: KeyBudget,
    pub(crate) held_tolerance: HeldTolerance,
}

/// A policy that is ready for checks.
#[derive(Debug, Clone)]
pub struct ActivePolicy {
    pub(crate) name: String,
    /// Hash of the name, which is mixed into state IDs.
    pub(crate) hash: u64,
    pub(crate) policy: Policy,
    /// Whether a request defined this policy.
    pub(crate) is_inline: bool,
    /// Since when the policy and its tiers have had their present shadow limits on this node, by the
    /// boot clock. `None` if they have none.
    pub(crate) trial_started_ms: Option<u64>,
    /// Whether the policy, a tier or a file override has a concurrency limit.
    pub(crate) has_concurrency_limit: bool,
    /// `None` unless its checks may be answered from memory.
    pub(crate) terms: Option<Terms>,
    /// Whether `secret_keys` is on only because of a mark, or an Envoy rule that counts credentials.
    pub(crate) is_secret_by_default: bool,
    /// The cluster version from which the text of stored keys is replaced if they are secret.
    ///
    /// That cannot be undone, so it waits until no release can come back that shows these keys. One
    /// at version 2 hides only some keys of a marked policy, and one at version 1 may have lost a
    /// `secret_keys = false`, which returns during the upgrade.
    pub(crate) conceals_from: ClusterVersion,
    /// All inline policies share the same bounds.
    pub(crate) bounds: Arc<PolicyBounds>,
    /// All inline policies share one set of counters.
    pub(crate) counters: Arc<PolicyCounters>,
    /// A copy of the policy's exact file overrides, in which a key is found faster if they are many.
    exact: HashMap<String, Limits>,
    /// The keys of `exact`, for commands that name a key by its hash.
    exact_keys: HashMap<RawKeyHash, String>,
}

impl ActivePolicy {
    fn new(name: &str, policy: Policy, is_inline: bool, hasher: &KeyHasher) -> Self {
        let exact = policy.exact.clone().into_iter().collect();
        let with_hash = |key: &String| (hasher.key(key), key.clone());
        let exact_keys = policy.exact.keys().map(with_hash).collect();
        let has_concurrency_limit = policy.all_limits().any(Limits::needs_reservation);
        let has_shadow_limits =
            policy.shadow_limits.is_some() || !policy.tier_shadow_limits.is_empty();
        Self {
            name: name.to_owned(),
            hash: hasher.policy(name),
            trial_started_ms: has_shadow_limits.then(boot_now_ms),
            terms: Terms::of(&policy),
            policy,
            is_inline,
            has_concurrency_limit,
            is_secret_by_default: false,
            conceals_from: ClusterVersion::OLDEST,
            bounds: Arc::default(),
            counters: Arc::default(),
            exact,
            exact_keys,
        }
    }

    /// Like [`Self::limits_for`], but cannot find the file override of a range or a prefix.
    pub(crate) fn limits_for_hash(&self, hash: RawKeyHash) -> &Limits {
        let key = self.exact_key(hash);
        key.map_or(&self.policy.limits, |key| self.limits_for(key))
    }

    /// The text of the key with this hash, if it has a file override of its own.
    pub(crate) fn exact_key(&self, hash: RawKeyHash) -> Option<&str> {
        self.exact_keys.get(&hash).map(String::as_str)
    }

    /// Fails if [`Self::limits_for_hash`] may miss a key's file override.
    pub(crate) fn require_limits_by_hash(&self) -> Result<(), WireError> {
        if self.policy.prefixes.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "policy `{}` has file overrides for prefixes, so a key's limits depend on its text; \
             name the key by its text, or give the keys a tier instead of a prefix",
            self.name
        );
        Err(WireError::InvalidArgument { reason })
    }

    /// A faster [`Policy::limits_for`].
    #[inline]
    pub(crate) fn limits_for(&self, key: &str) -> &Limits {
        if self.exact.is_empty() && self.policy.ranges.is_empty() && self.policy.prefixes.is_empty()
        {
            return &self.policy.limits;
        }
        self.file_override_for(key).unwrap_or(&self.policy.limits)
    }

    fn file_override_for(&self, key: &str) -> Option<&Limits> {
        self.exact
            .get(key)
            .or_else(|| longest_range(&self.policy.ranges, key))
            .or_else(|| longest_prefix(&self.policy.prefixes, key))
    }

    /// The barrier for a change under this policy that goes into commit `commit_seq`, and must have
    /// [`durability`](Policy::durability_for).
    ///
    /// A policy with durability `none` gets a commit only if its slot is replicated, and then waits
    /// like `process`.
    pub(crate) fn barrier(
        &self,
        commit_seq: u64,
        durability: Durability,
        slot: Slot,
    ) -> CommitBarrier {
        CommitBarrier {
            commit: commit_seq,
            durability: durability.max(Durability::Process),
            slot,
            fails_open: FailsOpen::of(&self.policy),
        }
    }
}

/// A snapshot of the configured policies.
#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts about the policies"
)]
pub struct PolicySnapshot {
    by_name: BTreeMap<String, Arc<ActivePolicy>>,
    max_policies: usize,
    allow_inline_limits: bool,
    max_inline_pause: Option<Duration>,
    descriptors: Arc<DescriptorRules>,
    has_shadow_limits: bool,
    has_tolerance: bool,
    /// Whether any Envoy rule names a policy whose keys are all secret.
    has_secret_descriptors: bool,
    marks: Arc<CredentialMarks>,
    /// Whether the cluster may have newer policies. A new mark does not change that.
    is_stale: Arc<AtomicBool>,
}

impl PolicySnapshot {
    pub fn named(&self, name: &str) -> Result<&Arc<ActivePolicy>, WireError> {
        self.by_name.get(name).ok_or_else(|| {
            let name = truncate_name(name);
            self.refusal(WireError::UnknownPolicy { name })
        })
    }

    /// The [`Policy::secret_keys`] of the policy `name`. Only an inline policy has a `namespace`.
    ///
    /// An inline policy follows the configured policy of its name, because its callers send the same
    /// keys. Envoy's are named after a unit of time and shared by all rules, so their keys are secret
    /// if those of any rule are.
    pub(crate) fn secret_keys(&self, namespace: Option<Namespace>, name: &str) -> Option<bool> {
        if namespace == Some(Namespace::Envoy) {
            return self.has_secret_descriptors.then_some(true);
        }
        self.by_name.get(name)?.policy.secret_keys
    }

    /// Whether the text of a command's `key` must be hidden under `policy`, which need not exist.
    pub(crate) fn is_secret(&self, policy: &PolicyRef<'_>, key: &str) -> bool {
        // A mark outlives its policy.
        let hides_keys = |namespace, name: &str| {
            let setting = self.secret_keys(namespace, name);
            setting.unwrap_or_else(|| self.marks.secret.contains(name))
        };
        let has_secret_keys = match *policy {
            PolicyRef::Inline {
                namespace, name, ..
            } => hides_keys(Some(namespace), name),
            PolicyRef::Named(name) => match Namespace::split(name) {
                // A name with a namespace, such as `http/api`, is that of an inline limit.
                Some((namespace, name)) => hides_keys(Some(namespace), name),
                None if self.by_name.contains_key(name) => hides_keys(None, name),
                None if self.marks.secret.contains(name) => true,
                // A misspelt name must not put a secret in the log.
                None => self.all().any(|active| hides_keys(None, &active.name)),
            },
        };
        has_secret_keys && !is_address(key)
    }

    /// Turns on `secret_keys` in the policies that count credentials, and lack that setting.
    fn hide_credentials(&mut self) {
        let in_rules: BTreeSet<&str> = counting_rules(&self.descriptors)
            .filter_map(|(policy, rule)| rule.counts_credentials().then_some(policy))
            .collect();
        for (name, active) in &mut self.by_name {
            let is_in_rule = in_rules.contains(name.as_str());
            let has_credentials = is_in_rule || self.marks.secret.contains(name);
            if has_credentials && active.policy.secret_keys.is_none() {
                let active = Arc::make_mut(active);
                active.policy.secret_keys = Some(true);
                active.is_secret_by_default = true;
                active.conceals_from = if is_in_rule {
                    ClusterVersion::V2
                } else {
                    ClusterVersion::V3
                };
            }
        }
        let has_secret_descriptors = counting_rules(&self.descriptors)
            .any(|(policy, _)| self.secret_keys(None, policy) == Some(true));
        self.has_secret_descriptors = has_secret_descriptors;
    }

    pub fn set_stale(&self, is_stale: bool) {
        self.is_stale.store(is_stale, Ordering::Relaxed);
    }

    /// The error for a request that needs something which these policies lack. If newer ones may
    /// have it, the request is not at fault, and is retried by its client or a forwarding node.
    pub(crate) fn refusal(&self, missing: WireError) -> WireError {
        if self.is_stale.load(Ordering::Relaxed) {
            WireError::Unavailable
        } else {
            missing
        }
    }

    pub(crate) const fn allows_inline(&self) -> bool {
        self.allow_inline_limits
    }

    pub(crate) const fn max_inline_pause(&self) -> Option<Duration> {
        self.max_inline_pause
    }

    /// Whether any policy or tier has a shadow limit.
    pub(crate) const fn has_shadow_limits(&self) -> bool {
        self.has_shadow_limits
    }

    /// Whether the checks of any policy may be answered from memory.
    pub const fn has_tolerance(&self) -> bool {
        self.has_tolerance
    }

    /// All policies, sorted by name.
    pub fn all(&self) -> impl ExactSizeIterator<Item = &Arc<ActivePolicy>> {
        self.by_name.values()
    }

    /// The rules that map Envoy descriptors to policies.
    pub const fn descriptors(&self) -> &Arc<DescriptorRules> {
        &self.descriptors
    }

    pub(crate) const fn max_policies(&self) -> usize {
        self.max_policies
    }
}

/// Remembers the last policy looked up in a snapshot, since most batches use only one.
pub(crate) struct PolicyCache<'a, 'name> {
    snapshot: &'a PolicySnapshot,
    last: Option<(&'name str, &'a ActivePolicy)>,
}

impl<'a, 'name> PolicyCache<'a, 'name> {
    pub(crate) const fn new(snapshot: &'a PolicySnapshot) -> Self {
        Self {
            snapshot,
            last: None,
        }
    }

    #[inline]
    pub(crate) fn get(&mut self, name: &'name str) -> Result<&'a ActivePolicy, WireError> {
        match self.last {
            // Callers of the embedded limiter usually pass the very same string.
            Some((last, policy)) if std::ptr::eq(last, name) || last == name => Ok(policy),
            _ => {
                let policy = self.snapshot.named(name)?;
                self.last = Some((name, policy));
                Ok(policy)
            }
        }
    }
}

/// Holds the current [`PolicySnapshot`] and replaces it atomically.
#[derive(Debug)]
pub struct PolicyRegistry {
    hasher: KeyHasher,
    current: ArcSwap<PolicySnapshot>,
    /// Shared by all inline policies, because there is no bound on their names.
    inline_bounds: Arc<PolicyBounds>,
    /// Shared in the same way.
    inline_counters: Arc<PolicyCounters>,
    /// By name, even if no such policy is active. Locked while the policies are replaced.
    held_tolerances: Mutex<BTreeMap<String, Tolerance>>,
}

impl PolicyRegistry {
    pub(crate) fn new(hasher: KeyHasher) -> Self {
        Self {
            hasher,
            current: ArcSwap::default(),
            inline_bounds: Arc::default(),
            inline_counters: Arc::default(),
            held_tolerances: Mutex::default(),
        }
    }

    /// Every batch on every thread calls this, so it takes no lock and touches no shared reference
    /// count.
    pub fn current(&self) -> Guard<Arc<PolicySnapshot>> {
        self.current.load()
    }

    pub(crate) const fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    /// Replaces a recorded key with its hash, if `policy` has got `secret_keys` since. For an inline
    /// limit, `policy` includes the namespace.
    pub(crate) fn conceal(&self, policy: &str, key: &mut String) {
        let snapshot = self.current();
        let secret_keys = match Namespace::split(policy) {
            Some((namespace, name)) => snapshot.secret_keys(Some(namespace), name),
            None => snapshot.secret_keys(None, policy),
        };
        if secret_keys == Some(true) && !is_address(key) && !KeyHash::matches(key) {
            *key = self.hasher.show(self.hasher.key(key)).to_string();
        }
    }

    /// Sets the tolerances whose reserves the policies of these names keep, now or once they exist.
    pub(crate) fn set_held_tolerances(&self, tolerances: BTreeMap<String, Tolerance>) {
        let mut held = self.held_tolerances.lock();
        *held = tolerances;
        for active in self.current().all() {
            let tolerance = held.get(&active.name).copied();
            active.bounds.held_tolerance.set(tolerance);
        }
    }

    /// Replaces the configured policies.
    pub(crate) fn replace(&self, set: &PolicySet, credentials: &CredentialPolicies) {
        let held = self.held_tolerances.lock();
        let previous = self.current();
        let mut by_name = BTreeMap::new();
        for (name, policy) in &set.policies {
            let mut active = ActivePolicy::new(name, policy.clone(), false, &self.hasher);
            if let Some(old) = previous.by_name.get(name) {
                active.bounds = Arc::clone(&old.bounds);
                active.counters = Arc::clone(&old.counters);
                if old.policy.shadow_limits == policy.shadow_limits
                    && old.policy.tier_shadow_limits == policy.tier_shadow_limits
                {
                    active.trial_started_ms = old.trial_started_ms;
                }
            }
            active.bounds.held_tolerance.set(held.get(name).copied());
            by_name.insert(name.clone(), Arc::new(active));
        }
        let mut snapshot = PolicySnapshot {
            has_shadow_limits: by_name
                .values()
                .any(|policy| policy.trial_started_ms.is_some()),
            has_tolerance: by_name.values().any(|policy| policy.terms.is_some()),
            has_secret_descriptors: false,
            by_name,
            max_policies: set.max_policies,
            allow_inline_limits: set.allow_inline_limits,
            max_inline_pause: set.max_inline_pause,
            descriptors: Arc::new(set.descriptors.clone()),
            marks: credentials.marks(),
            is_stale: Arc::default(),
        };
        snapshot.hide_credentials();
        self.current.store(Arc::new(snapshot));
    }

    /// Makes the keys of the marked policies secret.
    pub(crate) fn apply_marks(&self, credentials: &CredentialPolicies) {
        let _guard = self.held_tolerances.lock();
        let mut snapshot = PolicySnapshot::clone(&self.current());
        snapshot.marks = credentials.marks();
        snapshot.hide_credentials();
        self.current.store(Arc::new(snapshot));
    }

    /// Creates an inline policy. It is not registered, so no request can find it by name.
    pub(crate) fn new_inline(&self, name: &str, policy: Policy) -> Arc<ActivePolicy> {
        let mut active = ActivePolicy::new(name, policy, true, &self.hasher);
        active.bounds = Arc::clone(&self.inline_bounds);
        active.counters = Arc::clone(&self.inline_counters);
        Arc::new(active)
    }

    /// The bounds that all inline policies share.
    pub(crate) const fn inline_bounds(&self) -> &Arc<PolicyBounds> {
        &self.inline_bounds
    }

    /// The counters that all inline policies share.
    pub(crate) const fn inline_counters(&self) -> &Arc<PolicyCounters> {
        &self.inline_counters
    }

    /// The metrics of all policies, sorted by name.
    pub fn metrics(&self) -> Vec<PolicyMetrics> {
        let snapshot = self.current();
        let inline = snapshot
            .allow_inline_limits
            .then(|| self.inline_counters.snapshot(INLINE_POLICIES_LABEL));
        let configured = snapshot
            .all()
            .map(|policy| policy.counters.snapshot(&policy.name));
        inline.into_iter().chain(configured).collect()
    }
}

/// The Envoy rules that name a policy, each with that name.
fn counting_rules(descriptors: &DescriptorRules) -> impl Iterator<Item = (&str, &DescriptorRule)> {
    let domains = descriptors.domains();
    let rules = domains.flat_map(|(_, domain)| domain.rules());
    rules.filter_map(|rule| match &rule.action {
        RuleAction::Limit { policy, .. } => Some((policy.as_str(), rule)),
        RuleAction::Unlimited | RuleAction::Blocked => None,
    })
}

/// The longest window of any policy, file override or tier in `set`.
pub(crate) fn longest_window_ms(set: &PolicySet) -> u64 {
    let limits = set.policies.values().flat_map(Policy::all_limits);
    limits.map(Limits::longest_window_ms).max().unwrap_or(0)
}

/// Bounds a client-supplied name that is echoed in an error.
pub(crate) fn truncate_name(name: &str) -> String {
    name.chars().take(MAX_POLICY_NAME_BYTES).collect()
}

#[cfg(test)]
mod tests;
