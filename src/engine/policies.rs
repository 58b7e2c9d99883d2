//! The policies in force: the configured set and those that requests bring along, each with what a
//! check needs of it worked out beforehand.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;

use super::Engine;
use super::metrics::PolicyCounters;
use crate::algorithm::layout::{
    LayoutId, LayoutPins, LayoutRegistry, TooManyLayouts, WindowLayout,
};
use crate::algorithm::slot_to_real_ms;
use crate::node::StartError;
use crate::policy::descriptors::DescriptorRules;
use crate::policy::longest_prefix::longest_prefix;
use crate::policy::{Limit, Limits, Policy, PolicySet, is_policy_name};
use crate::protocol::client::PolicyRef;
use crate::protocol::error::WireError;
use crate::routing::KeyHasher;
use crate::server::PolicyMetrics;

/// How metrics call all policies together that requests bring along. No policy can have this name.
pub(crate) const INLINE_POLICIES_LABEL: &str = "(from requests)";

/// Limits of some keys, ready for the table.
#[derive(Debug, Clone)]
pub(crate) struct ResolvedLimits {
    /// The limits.
    pub(crate) limits: Limits,
    /// Their shape.
    pub(crate) shape: LayoutId,
}

/// A policy in force.
#[derive(Debug)]
pub(crate) struct ActivePolicy {
    /// Its name.
    pub(crate) name: String,
    /// Mixed into key hashes.
    pub(crate) hash: u64,
    /// What it says.
    pub(crate) policy: Policy,
    /// Whether a request brought it along.
    pub(crate) is_inline: bool,
    /// How its checks were answered; one for all that requests bring along.
    pub(crate) counters: Arc<PolicyCounters>,
    plan: ResolvedLimits,
    exact: HashMap<String, ResolvedLimits>,
    prefixes: BTreeMap<String, ResolvedLimits>,
    /// Of the plans' shapes.
    _pins: LayoutPins,
}

impl ActivePolicy {
    fn new(
        name: &str,
        policy: Policy,
        carried: bool,
        hasher: &KeyHasher,
        shapes: &LayoutRegistry,
    ) -> Result<Self, TooManyLayouts> {
        let mut pins = LayoutPins::default();
        let mut plan = |limits: &Limits| -> Result<ResolvedLimits, TooManyLayouts> {
            Ok(ResolvedLimits {
                limits: limits.clone(),
                shape: shapes.intern_pinned(WindowLayout::from_limits(limits), &mut pins)?,
            })
        };
        let exact = policy
            .exact
            .iter()
            .map(|(key, limits)| Ok((key.clone(), plan(limits)?)));
        let exact = exact.collect::<Result<_, _>>()?;
        let prefixes = policy
            .prefixes
            .iter()
            .map(|(key, limits)| Ok((key.clone(), plan(limits)?)));
        let prefixes = prefixes.collect::<Result<_, _>>()?;
        Ok(Self {
            name: name.to_owned(),
            hash: hasher.policy(name),
            plan: plan(&policy.limits)?,
            policy,
            is_inline: carried,
            counters: Arc::default(),
            exact,
            prefixes,
            _pins: pins,
        })
    }

    /// What holds for `key`: the limits that [`Policy::limits_for`] finds, with their shape.
    #[inline]
    pub(crate) fn limits_for(&self, key: &str) -> &ResolvedLimits {
        if self.exact.is_empty() && self.prefixes.is_empty() {
            return &self.plan;
        }
        self.override_for(key).unwrap_or(&self.plan)
    }

    fn override_for(&self, key: &str) -> Option<&ResolvedLimits> {
        self.exact
            .get(key)
            .or_else(|| longest_prefix(&self.prefixes, key))
    }
}

/// A copy shares all but the few nodes on the way to what is changed in it: a request may bring a new
/// policy along with every check.
type ByName = RedBlackTreeMapSync<String, Arc<ActivePolicy>>;

/// All policies in force at one time.
#[derive(Debug, Default)]
pub(crate) struct PolicySnapshot {
    by_name: ByName,
    max_policies: usize,
    /// How many of them requests may bring along: what the configured ones leave.
    max_inline: usize,
    allow_request_limits: bool,
    descriptors: Arc<DescriptorRules>,
}

/// The policies in force, replaced as a whole.
#[derive(Debug)]
pub(crate) struct PolicyRegistry {
    hasher: KeyHasher,
    current: ArcSwap<PolicySnapshot>,
    /// The names that requests brought along and that are in force, in the order in which they came.
    /// Locked by whoever replaces the set, so that no check waits while the next one is made.
    inline_names: Mutex<VecDeque<String>>,
    /// Of all that requests ever brought along: there is no end of their names.
    inline_counters: Arc<PolicyCounters>,
}

impl PolicyRegistry {
    /// No policies yet; names are hashed with `hasher`.
    pub(crate) fn new(hasher: KeyHasher) -> Self {
        Self {
            hasher,
            current: ArcSwap::default(),
            inline_names: Mutex::default(),
            inline_counters: Arc::default(),
        }
    }

    /// The policies in force now. Every batch of every thread asks for them: a lock, or a count of who
    /// uses them, would have all cores write to the same memory in turn.
    pub(crate) fn current(&self) -> Guard<Arc<PolicySnapshot>> {
        self.current.load()
    }

    /// Puts a new configured set in force. Counts stay with the names. Of the policies that requests
    /// brought along, those that came last stay, as many as the new set has room for.
    pub(crate) fn replace(
        &self,
        set: &PolicySet,
        shapes: &LayoutRegistry,
    ) -> Result<(), TooManyLayouts> {
        let before = self.current();
        let mut by_name = ByName::default();
        for (name, policy) in &set.policies {
            let mut active = ActivePolicy::new(name, policy.clone(), false, &self.hasher, shapes)?;
            if let Some(earlier) = before.by_name.get(name).filter(|it| !it.is_inline) {
                active.counters = Arc::clone(&earlier.counters);
            }
            by_name.insert_mut(name.clone(), Arc::new(active));
        }
        let max_carried = set.max_policies.saturating_sub(by_name.size());
        let mut carried = self.inline_names.lock();
        let current = self.current();
        carried.retain(|name| set.allow_request_limits && !by_name.contains_key(name));
        let surplus = carried.len().saturating_sub(max_carried);
        carried.drain(..surplus);
        for name in carried.iter() {
            if let Some(policy) = current.by_name.get(name) {
                by_name.insert_mut(name.clone(), Arc::clone(policy));
            }
        }
        self.current.store(Arc::new(PolicySnapshot {
            by_name,
            max_policies: set.max_policies,
            max_inline: max_carried,
            allow_request_limits: set.allow_request_limits,
            descriptors: Arc::new(set.descriptors.clone()),
        }));
        Ok(())
    }

    /// The policy that a request brings along, put in force if it is new; its longest window in
    /// milliseconds is told to `expect` before.
    pub(crate) fn get_or_insert_inline(
        &self,
        name: &str,
        limits: &[(u64, u64)],
        shapes: &LayoutRegistry,
        expect: impl FnOnce(u64) -> Result<(), WireError>,
    ) -> Result<Arc<ActivePolicy>, WireError> {
        let bad = |reason: &str| bad_request_limit(name, reason);
        let set = self.current();
        set.check_inline_allowed(name)?;
        let limits: Option<Vec<Limit>> = limits
            .iter()
            .map(|&(permits, window_ms)| Limit::from_millis(permits, window_ms))
            .collect();
        let limits = limits.and_then(Limits::new).ok_or_else(|| {
            bad("send one to four limits of at least 1 permit, with windows of 1 ms to 366 days")
        })?;
        if let Some(known) = set.by_name.get(name)
            && known.policy.limits == limits
        {
            return Ok(Arc::clone(known));
        }
        if !is_policy_name(name) {
            return Err(bad(
                "a name has 1 to 64 letters, digits, `-`, `_`, `.` or `:`",
            ));
        }
        let too_many = |error: TooManyLayouts| bad(&error.to_string());
        if let Err(error) = shapes.intern_inline(WindowLayout::from_limits(&limits)) {
            self.evict_oldest_inline();
            return Err(too_many(error));
        }
        expect(limits.longest_window_ms())?;
        let policy = ActivePolicy::new(name, Policy::new(limits), true, &self.hasher, shapes);
        self.insert_inline(policy.map_err(too_many)?)
    }

    /// Puts a policy that a request brought along in force. If its name is new and there is no room, the
    /// name that came first gives way: its counts stay, since they hang on its hash.
    fn insert_inline(&self, mut policy: ActivePolicy) -> Result<Arc<ActivePolicy>, WireError> {
        let mut carried = self.inline_names.lock();
        // Another set may have been put in force meanwhile.
        let current = self.current();
        current.check_inline_allowed(&policy.name)?;
        policy.counters = Arc::clone(&self.inline_counters);
        let mut by_name = current.by_name.clone();
        if !by_name.contains_key(&policy.name) {
            if carried.len() >= current.max_inline
                && let Some(first) = carried.pop_front()
            {
                by_name.remove_mut(&first);
            }
            carried.push_back(policy.name.clone());
        }
        let policy = Arc::new(policy);
        by_name.insert_mut(policy.name.clone(), Arc::clone(&policy));
        self.publish(&current, by_name);
        Ok(policy)
    }

    /// Has the name that a request brought first give way, so that its windows make room for others once
    /// nothing is counted under them. Names that are still asked for come again.
    fn evict_oldest_inline(&self) {
        let mut carried = self.inline_names.lock();
        let Some(first) = carried.pop_front() else {
            return;
        };
        let current = self.current();
        let mut by_name = current.by_name.clone();
        by_name.remove_mut(&first);
        self.publish(&current, by_name);
    }

    /// Puts `current` in force with other policies; the names that requests brought are locked.
    fn publish(&self, current: &PolicySnapshot, by_name: ByName) {
        self.current.store(Arc::new(PolicySnapshot {
            by_name,
            descriptors: Arc::clone(&current.descriptors),
            ..*current
        }));
    }

    /// What was counted, in order of name.
    pub(crate) fn metrics(&self) -> Vec<PolicyMetrics> {
        let set = self.current();
        let carried = || self.inline_counters.figures(INLINE_POLICIES_LABEL);
        let carried = set.allow_request_limits.then(carried);
        let configured = set.all().filter(|policy| !policy.is_inline);
        let configured = configured.map(|policy| policy.counters.figures(&policy.name));
        carried.into_iter().chain(configured).collect()
    }

    /// The hasher of keys and names.
    pub(crate) const fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }
}

impl PolicySnapshot {
    /// The policy of this name.
    pub(crate) fn named(&self, name: &str) -> Result<&Arc<ActivePolicy>, WireError> {
        self.by_name
            .get(name)
            .ok_or_else(|| WireError::UnknownPolicy {
                name: name.chars().take(64).collect(),
            })
    }

    /// Whether a request may bring limits along under this name.
    fn check_inline_allowed(&self, name: &str) -> Result<(), WireError> {
        if !self.allow_request_limits {
            return Err(WireError::InlineLimitsDisabled);
        }
        match self.by_name.get(name) {
            Some(known) if known.is_inline => Ok(()),
            Some(_) => {
                let reason = "a configured policy has this name; choose another";
                Err(bad_request_limit(name, reason))
            }
            None if self.max_inline == 0 => Err(WireError::TooManyPolicies {
                max: self.max_policies as u64,
            }),
            None => Ok(()),
        }
    }

    /// All policies, in order of name.
    pub(crate) fn all(&self) -> impl ExactSizeIterator<Item = &Arc<ActivePolicy>> {
        self.by_name.values()
    }

    /// Which policies Envoy's descriptors are held to.
    pub(crate) const fn descriptors(&self) -> &Arc<DescriptorRules> {
        &self.descriptors
    }

    /// Most policies at once.
    pub(crate) const fn max_policies(&self) -> usize {
        self.max_policies
    }
}

impl Engine {
    /// Puts a set of policies in force.
    ///
    /// # Errors
    /// [`StartError`]; the old set stays in force.
    pub(crate) fn activate_policies(&self, set: &PolicySet) -> Result<(), StartError> {
        let longest_ms = longest_window_ms(set);
        self.record_window(longest_ms)?;
        self.policies.replace(set, &self.table.layouts)?;
        let (slots, left_ms) = self.table.quarantined_slots(self.now(), longest_ms);
        if slots > 0 {
            tracing::warn!(
                slots,
                left_s = slot_to_real_ms(left_ms).div_ceil(1000),
                "counts of these slots were lost, and their keys are denied until their window has \
                 passed since; if no window was as long then, `ratelimitctl cluster end-quarantine` \
                 ends that sooner"
            );
        }
        Ok(())
    }

    /// The policy that a request brings along.
    pub(crate) fn inline_policy(
        &self,
        name: &str,
        limits: &[(u64, u64)],
    ) -> Result<Arc<ActivePolicy>, WireError> {
        let expect = |window_ms: u64| {
            // Rounded up: else ever longer ones would each be synced while all others of the thread wait.
            let expected = self.record_window(window_ms.next_power_of_two());
            expected.map_err(|_| WireError::StorageFailed)
        };
        self.policies
            .get_or_insert_inline(name, limits, &self.table.layouts, expect)
    }

    /// The policy that a request names or brings along.
    pub(crate) fn find_policy(
        &self,
        policy: &PolicyRef<'_>,
    ) -> Result<Arc<ActivePolicy>, WireError> {
        match policy {
            PolicyRef::Named(name) => self.policies.current().named(name).cloned(),
            PolicyRef::Inline { name, limits } => self.inline_policy(name, limits),
        }
    }
}

/// The longest window of any policy of a set, in milliseconds.
fn longest_window_ms(set: &PolicySet) -> u64 {
    let all = set.policies.values().flat_map(|policy| {
        let overrides = policy.exact.values().chain(policy.prefixes.values());
        overrides.chain([&policy.limits])
    });
    all.map(Limits::longest_window_ms).max().unwrap_or(0)
}

fn bad_request_limit(name: &str, reason: &str) -> WireError {
    WireError::InvalidInlineLimit {
        name: name.chars().take(64).collect(),
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
#[path = "policies_tests.rs"]
mod tests;
