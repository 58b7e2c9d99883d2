//! The active policies, configured and inline, with everything a check needs precomputed.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;

use super::metrics::{PolicyCounters, PolicyMetrics};
use super::response::CommitBarrier;
use crate::algorithm::layout::{
    LayoutId, LayoutPins, LayoutRegistry, TooManyLayouts, WindowLayout,
};
use crate::policy::address::{AddressRange, longest_range};
use crate::policy::descriptors::DescriptorRules;
use crate::policy::longest_prefix::longest_prefix;
use crate::policy::{
    Durability, Limit, Limits, MAX_POLICY_NAME_BYTES, Policy, PolicySet, is_policy_name,
};
use crate::protocol::error::WireError;
use crate::routing::KeyHasher;
use crate::types::Slot;

/// The metric label that all inline policies share. It is not a valid policy name.
pub(super) const INLINE_POLICIES_LABEL: &str = "(from requests)";

/// Limits together with their interned window layout.
#[derive(Debug, Clone)]
pub(crate) struct ResolvedLimits {
    pub(crate) limits: Limits,
    pub(crate) layout: LayoutId,
}

/// A policy that is ready for checks.
#[derive(Debug)]
pub(crate) struct ActivePolicy {
    pub(crate) name: String,
    /// Hash of the name, which is mixed into state IDs.
    pub(crate) hash: u64,
    pub(crate) policy: Policy,
    /// Whether a request defined this policy.
    pub(crate) is_inline: bool,
    /// All inline policies share one set of counters.
    pub(crate) counters: Arc<PolicyCounters>,
    default_limits: ResolvedLimits,
    exact: HashMap<String, ResolvedLimits>,
    ranges: BTreeMap<AddressRange, ResolvedLimits>,
    prefixes: BTreeMap<String, ResolvedLimits>,
    /// Keeps the layouts registered for as long as the policy exists.
    _pins: LayoutPins,
}

impl ActivePolicy {
    fn new(
        name: &str,
        policy: Policy,
        is_inline: bool,
        hasher: &KeyHasher,
        layouts: &LayoutRegistry,
    ) -> Result<Self, TooManyLayouts> {
        let mut pins = LayoutPins::default();
        let mut resolve = |limits: &Limits| -> Result<ResolvedLimits, TooManyLayouts> {
            Ok(ResolvedLimits {
                limits: limits.clone(),
                layout: layouts.intern_pinned(WindowLayout::from_limits(limits), &mut pins)?,
            })
        };
        let exact = policy
            .exact
            .iter()
            .map(|(key, limits)| Ok((key.clone(), resolve(limits)?)))
            .collect::<Result<_, _>>()?;
        let ranges = policy
            .ranges
            .iter()
            .map(|(&range, limits)| Ok((range, resolve(limits)?)))
            .collect::<Result<_, _>>()?;
        let prefixes = policy
            .prefixes
            .iter()
            .map(|(prefix, limits)| Ok((prefix.clone(), resolve(limits)?)))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            name: name.to_owned(),
            hash: hasher.policy(name),
            default_limits: resolve(&policy.limits)?,
            policy,
            is_inline,
            counters: Arc::default(),
            exact,
            ranges,
            prefixes,
            _pins: pins,
        })
    }

    /// Like [`Policy::limits_for`], but with the layout, which is empty and must not reach the
    /// table unless the limits are [counted](Limits::is_counted).
    #[inline]
    pub(crate) fn limits_for(&self, key: &str) -> &ResolvedLimits {
        if self.exact.is_empty() && self.ranges.is_empty() && self.prefixes.is_empty() {
            return &self.default_limits;
        }
        self.override_for(key).unwrap_or(&self.default_limits)
    }

    fn override_for(&self, key: &str) -> Option<&ResolvedLimits> {
        self.exact
            .get(key)
            .or_else(|| longest_range(&self.ranges, key))
            .or_else(|| longest_prefix(&self.prefixes, key))
    }

    /// The barrier for a change under this policy that goes into commit `commit_seq`.
    ///
    /// A policy with durability `none` gets a commit only if its slot is replicated, and then waits
    /// like `process`.
    pub(super) fn barrier(&self, commit_seq: u64, slot: Slot) -> CommitBarrier {
        CommitBarrier {
            commit: commit_seq,
            durability: self.policy.durability.max(Durability::Process),
            slot,
        }
    }
}

/// A persistent map, because every request may add an inline policy and that must not copy the
/// others.
type PolicyMap = RedBlackTreeMapSync<String, Arc<ActivePolicy>>;

/// An immutable snapshot of the active policies.
#[derive(Debug, Default)]
pub(crate) struct PolicySnapshot {
    by_name: PolicyMap,
    max_policies: usize,
    /// `max_policies` minus the configured policies.
    max_inline: usize,
    allow_request_limits: bool,
    descriptors: Arc<DescriptorRules>,
}

impl PolicySnapshot {
    pub(crate) fn named(&self, name: &str) -> Result<&Arc<ActivePolicy>, WireError> {
        self.by_name
            .get(name)
            .ok_or_else(|| WireError::UnknownPolicy {
                name: truncate_name(name),
            })
    }

    /// Checks that a request may define an inline policy with this name.
    fn check_inline_allowed(&self, name: &str) -> Result<(), WireError> {
        if !self.allow_request_limits {
            return Err(WireError::InlineLimitsDisabled);
        }
        match self.by_name.get(name) {
            Some(existing) if existing.is_inline => Ok(()),
            Some(_) => {
                let reason = "a configured policy has this name; choose another";
                Err(invalid_inline_limit(name, reason))
            }
            None if self.max_inline == 0 => Err(WireError::TooManyPolicies {
                max: self.max_policies as u64,
            }),
            None => Ok(()),
        }
    }

    /// All policies, sorted by name.
    pub(crate) fn all(&self) -> impl ExactSizeIterator<Item = &Arc<ActivePolicy>> {
        self.by_name.values()
    }

    /// The rules that map Envoy descriptors to policies.
    pub(crate) const fn descriptors(&self) -> &Arc<DescriptorRules> {
        &self.descriptors
    }

    pub(crate) const fn max_policies(&self) -> usize {
        self.max_policies
    }
}

/// Remembers the last policy looked up in a snapshot, since most batches use only one.
pub(super) struct PolicyCache<'a, 'name> {
    snapshot: &'a PolicySnapshot,
    last: Option<(&'name str, &'a ActivePolicy)>,
}

impl<'a, 'name> PolicyCache<'a, 'name> {
    pub(super) const fn new(snapshot: &'a PolicySnapshot) -> Self {
        Self {
            snapshot,
            last: None,
        }
    }

    #[inline]
    pub(super) fn get(&mut self, name: &'name str) -> Result<&'a ActivePolicy, WireError> {
        match self.last {
            // Callers of the embedded limiter usually pass the very same string.
            Some((last, policy)) if std::ptr::eq(last, name) || last == name => Ok(policy),
            _ => Ok(self.last.insert((name, self.snapshot.named(name)?)).1),
        }
    }
}

/// Holds the current [`PolicySnapshot`] and replaces it atomically.
#[derive(Debug)]
pub(crate) struct PolicyRegistry {
    hasher: KeyHasher,
    current: ArcSwap<PolicySnapshot>,
    /// Names of the inline policies, oldest first. This lock also serializes all writers of
    /// `current`; readers never take it.
    inline_names: Mutex<VecDeque<String>>,
    /// Shared by all inline policies, because there is no bound on their names.
    inline_counters: Arc<PolicyCounters>,
}

impl PolicyRegistry {
    pub(super) fn new(hasher: KeyHasher) -> Self {
        Self {
            hasher,
            current: ArcSwap::default(),
            inline_names: Mutex::default(),
            inline_counters: Arc::default(),
        }
    }

    /// Every batch on every thread calls this, so it takes no lock and touches no shared reference
    /// count.
    pub(crate) fn current(&self) -> Guard<Arc<PolicySnapshot>> {
        self.current.load()
    }

    pub(super) const fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    /// Replaces the configured policies. The newest inline policies stay, as far as the new set
    /// leaves capacity for them.
    pub(super) fn replace(
        &self,
        set: &PolicySet,
        layouts: &LayoutRegistry,
    ) -> Result<(), TooManyLayouts> {
        let previous = self.current();
        let mut by_name = PolicyMap::default();
        for (name, policy) in &set.policies {
            let mut active = ActivePolicy::new(name, policy.clone(), false, &self.hasher, layouts)?;
            if let Some(old) = previous.by_name.get(name).filter(|old| !old.is_inline) {
                active.counters = Arc::clone(&old.counters);
            }
            by_name.insert_mut(name.clone(), Arc::new(active));
        }
        let max_inline = set.max_policies.saturating_sub(by_name.size());
        let mut inline_names = self.inline_names.lock();
        let current = self.current();
        inline_names.retain(|name| set.allow_request_limits && !by_name.contains_key(name));
        let excess = inline_names.len().saturating_sub(max_inline);
        inline_names.drain(..excess);
        for name in inline_names.iter() {
            if let Some(policy) = current.by_name.get(name) {
                by_name.insert_mut(name.clone(), Arc::clone(policy));
            }
        }
        self.current.store(Arc::new(PolicySnapshot {
            by_name,
            max_policies: set.max_policies,
            max_inline,
            allow_request_limits: set.allow_request_limits,
            descriptors: Arc::new(set.descriptors.clone()),
        }));
        Ok(())
    }

    /// Returns the inline policy with these `(permits, window_ms)` limits. If it is new, calls
    /// `record_window` with its longest window and then activates it.
    pub(super) fn get_or_insert_inline(
        &self,
        name: &str,
        limits: &[(u64, u64)],
        layouts: &LayoutRegistry,
        record_window: impl FnOnce(u64) -> Result<(), WireError>,
    ) -> Result<Arc<ActivePolicy>, WireError> {
        let invalid = |reason: &str| invalid_inline_limit(name, reason);
        let snapshot = self.current();
        snapshot.check_inline_allowed(name)?;
        let limits: Option<Vec<Limit>> = limits
            .iter()
            .map(|&(permits, window_ms)| Limit::from_millis(permits, window_ms))
            .collect();
        let limits = limits.and_then(Limits::new).ok_or_else(|| {
            invalid(
                "send one to four limits of at least 1 permit, with windows of 1 ms to 366 days",
            )
        })?;
        if let Some(existing) = snapshot.by_name.get(name)
            && existing.policy.limits == limits
        {
            return Ok(Arc::clone(existing));
        }
        if !is_policy_name(name) {
            return Err(invalid(
                "a name must have 1 to 64 letters, digits, `-`, `_`, `.` or `:`",
            ));
        }
        let too_many_layouts = |error: TooManyLayouts| invalid(&error.to_string());
        if let Err(error) = layouts.intern_inline(WindowLayout::from_limits(&limits)) {
            self.evict_oldest_inline();
            return Err(too_many_layouts(error));
        }
        record_window(limits.longest_window_ms())?;
        let policy = ActivePolicy::new(name, Policy::new(limits), true, &self.hasher, layouts);
        self.insert_inline(policy.map_err(too_many_layouts)?)
    }

    /// Activates an inline policy, evicting the oldest one if the limit is reached. The evicted
    /// policy's counts remain, because they are keyed by the hash of its name.
    fn insert_inline(&self, mut policy: ActivePolicy) -> Result<Arc<ActivePolicy>, WireError> {
        let mut inline_names = self.inline_names.lock();
        // The configured policies may have changed since the caller checked.
        let current = self.current();
        current.check_inline_allowed(&policy.name)?;
        policy.counters = Arc::clone(&self.inline_counters);
        let mut by_name = current.by_name.clone();
        if !by_name.contains_key(&policy.name) {
            if inline_names.len() >= current.max_inline
                && let Some(oldest) = inline_names.pop_front()
            {
                by_name.remove_mut(&oldest);
            }
            inline_names.push_back(policy.name.clone());
        }
        let policy = Arc::new(policy);
        by_name.insert_mut(policy.name.clone(), Arc::clone(&policy));
        self.publish(&current, by_name);
        Ok(policy)
    }

    /// Evicts the oldest inline policy, so that its layout can be released once its counts expire.
    /// A policy that is still in use comes back with its next request.
    fn evict_oldest_inline(&self) {
        let mut inline_names = self.inline_names.lock();
        let Some(oldest) = inline_names.pop_front() else {
            return;
        };
        let current = self.current();
        self.publish(&current, current.by_name.remove(&oldest));
    }

    /// Publishes a copy of `current` with different policies. The caller must hold `inline_names`.
    fn publish(&self, current: &PolicySnapshot, by_name: PolicyMap) {
        self.current.store(Arc::new(PolicySnapshot {
            by_name,
            descriptors: Arc::clone(&current.descriptors),
            ..*current
        }));
    }

    /// The metrics of all policies, sorted by name.
    pub(crate) fn metrics(&self) -> Vec<PolicyMetrics> {
        let snapshot = self.current();
        let inline = snapshot
            .allow_request_limits
            .then(|| self.inline_counters.snapshot(INLINE_POLICIES_LABEL));
        let configured = snapshot
            .all()
            .filter(|policy| !policy.is_inline)
            .map(|policy| policy.counters.snapshot(&policy.name));
        inline.into_iter().chain(configured).collect()
    }
}

/// The longest window of any policy or override in `set`.
pub(super) fn longest_window_ms(set: &PolicySet) -> u64 {
    let policies = set.policies.values();
    let limits = policies.flat_map(|policy| policy.overrides().chain([&policy.limits]));
    limits.map(Limits::longest_window_ms).max().unwrap_or(0)
}

fn invalid_inline_limit(name: &str, reason: &str) -> WireError {
    WireError::InvalidInlineLimit {
        name: truncate_name(name),
        reason: reason.to_owned(),
    }
}

/// Bounds a client-supplied name that is echoed in an error.
fn truncate_name(name: &str) -> String {
    name.chars().take(MAX_POLICY_NAME_BYTES).collect()
}

#[cfg(test)]
mod tests;
